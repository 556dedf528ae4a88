//! Docker clients that stay active while their container migrates.

use std::fs::{self, File};
use std::io::{Read as _, Write as _};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{self, Sender, TryRecvError};
use std::thread::JoinHandle;

use berth_tests::cell::Cell;
use berth_tests::docker::{self, Docker, Outcome, finish};
use berth_tests::wait;
use serde_json::{Value, json};

use super::TIMEOUT;

/// A client whose output goes to a file.
pub struct Reader {
    pub client: Child,
    file: PathBuf,
}

/// An exec that continuously receives numbered lines and echoes each to stdout and stderr.
pub struct Echo {
    client: Child,
    files: [PathBuf; 2],
    /// The thread that writes lines until the sender is dropped. It returns all the text that it
    /// wrote.
    writer: (Sender<()>, JoinHandle<String>),
}

/// A detached `docker exec` with a terminal. It exits once the test resizes the terminal to an
/// agreed size.
pub struct Terminal {
    url: String,
}

/// A `docker cp` out of the container. Only the start of the archive is read until `finish` is
/// called.
pub struct Download {
    client: Child,
}

impl Reader {
    pub fn start(cell: &Cell, docker: &Docker, arguments: &[&str]) -> Reader {
        let file = cell.state.path().join(format!("{}.out", arguments[0]));
        let mut command = docker.command(arguments);
        let output = File::create(&file).expect("a file in the state directory");
        command.stdin(Stdio::piped()).stdout(output);
        Reader { client: command.spawn().expect("the `docker` client is on PATH"), file }
    }

    pub fn await_line(&self, line: &str) {
        wait::until(TIMEOUT, &format!("the container prints `{line}`"), || {
            let text = fs::read_to_string(&self.file).map_err(|error| error.to_string())?;
            if text.lines().any(|output_line| output_line == line) { Ok(()) } else { Err(text) }
        });
    }

    /// Waits for the client to exit after the container has stopped, and returns the client's
    /// output.
    pub fn finish(self) -> String {
        finish(self.client, "a client that reads output");
        fs::read_to_string(&self.file).expect("the client's output file")
    }
}

impl Echo {
    pub fn start(cell: &Cell, docker: &Docker, container: &str) -> Echo {
        let files = ["exec.out", "exec.err"].map(|name| cell.state.path().join(name));
        let [out, err] = files.each_ref().map(|file| File::create(file).expect("a file"));
        let script = "tee /dev/stderr; exit 7";
        let mut command = docker.command(&["exec", "-i", container, "sh", "-c", script]);
        command.stdin(Stdio::piped()).stdout(out).stderr(err);
        let mut client = command.spawn().expect("the `docker` client is on PATH");
        let mut input = client.stdin.take().expect("stdin is piped");
        let (keep_running, stop_signal) = mpsc::channel();
        let writer = std::thread::spawn(move || {
            let mut sent = String::new();
            for number in
                (0_u64..).take_while(|_| stop_signal.try_recv() == Err(TryRecvError::Empty))
            {
                let line = format!("line {number}\n");
                input.write_all(line.as_bytes()).expect("the exec is attached");
                sent += &line;
                wait::pause();
            }
            sent
        });
        Echo { client, files, writer: (keep_running, writer) }
    }

    pub fn await_more(&self) {
        let length = || fs::metadata(&self.files[0]).expect("a file").len();
        let before = length();
        wait::until(TIMEOUT, "the exec writes more output", || {
            if length() > before { Ok(()) } else { Err(self.last_stderr_line()) }
        });
    }

    pub fn finish(self) {
        let last_stderr_line = self.last_stderr_line();
        let (keep_running, writer) = self.writer;
        drop(keep_running);
        let sent = writer.join().expect("the exec accepts all input");
        assert_eq!(finish(self.client, "an attached exec").code, Some(7), "{last_stderr_line}");
        for file in self.files {
            let received = fs::read_to_string(&file).expect("the client's output file");
            let differs =
                received.lines().zip(sent.lines()).find(|(received, sent)| received != sent);
            assert_eq!((differs, received.len()), (None, sent.len()), "{}", file.display());
        }
        eprintln!("through an exec: {} lines", sent.lines().count());
    }

    fn last_stderr_line(&self) -> String {
        let text = fs::read_to_string(&self.files[1]).unwrap_or_default();
        text.lines().last().unwrap_or_default().to_owned()
    }
}

impl Terminal {
    pub fn start(docker: &Docker, container: &str) -> Terminal {
        let engine = docker.host.replace("tcp:", "http:");
        let script = "until [ \"$(stty size)\" = '33 101' ]; do sleep 2; done; exit 9";
        let exec = json!({ "Tty": true, "AttachStdin": true, "Cmd": ["sh", "-c", script] });
        let created = post(&format!("{engine}/containers/{container}/exec"), &exec);
        let created: Value = serde_json::from_str(&created).expect("JSON");
        let url = format!("{engine}/exec/{}", created["Id"].as_str().expect("an id"));
        post(&format!("{url}/start"), &json!({ "Detach": true, "Tty": true }));
        Terminal { url }
    }

    pub fn resize_and_await_exit(self) {
        let inspect = || {
            let view =
                berth_tests::cell::fetch(&format!("{}/json", self.url)).expect("the exec exists");
            serde_json::from_str::<Value>(&view).expect("JSON")
        };
        assert_eq!(inspect()["Running"], true);
        post(&format!("{}/resize?h=33&w=101", self.url), &json!({}));
        wait::until(TIMEOUT, "the exec sees the new terminal size and exits", || match inspect() {
            view if view["ExitCode"] == 9 => Ok(()),
            view => Err(view.to_string()),
        });
    }
}

impl Download {
    /// Size of the hole between the markers `first` and `last` in the file that `docker cp`
    /// downloads. It exceeds the connections' buffers, so the download stays in progress until the
    /// test reads it.
    const HOLE_MIB: usize = 24;

    pub fn start(docker: &Docker, container: &str) -> Download {
        let script = format!(
            "printf first > /sparse; printf last | dd of=/sparse bs=1M seek={} conv=notrunc",
            Self::HOLE_MIB
        );
        docker.ok(&["exec", container, "sh", "-c", &script]);
        let mut client =
            docker::spawn(docker.command(&["cp", &format!("{container}:/sparse"), "-"]));
        let output = client.stdout.as_mut().expect("stdout is piped");
        output.read_exact(&mut [0; 512]).expect("the header of the file");
        Download { client }
    }

    pub fn finish(self) {
        let Outcome { code, stdout, stderr } = finish(self.client, "docker cp");
        // After the hole, the tar stream has one padded block with the marker `last`, and two
        // end-of-archive blocks.
        let (hole, length) = (Self::HOLE_MIB << 20, (Self::HOLE_MIB << 20) + 3 * 512);
        let found = (code, stdout.rfind("first"), stdout.find("last"), stdout.len());
        assert_eq!(found, (Some(0), Some(0), Some(hole), length), "{stderr}");
    }
}

/// Runs short execs in a loop during `work`. Each must return its output and exit code, even while
/// the container migrates.
pub fn with_concurrent_execs(docker: &Docker, container: &str, work: impl FnOnce()) {
    let (keep_running, stop_signal) = mpsc::channel::<()>();
    std::thread::scope(|scope| {
        scope.spawn(move || {
            while stop_signal.try_recv() == Err(TryRecvError::Empty) {
                let outcome = docker.run(&["exec", container, "sh", "-c", "echo short; exit 3"]);
                assert_eq!((outcome.code, &*outcome.stdout), (Some(3), "short\n"), "{outcome:?}");
            }
        });
        work();
        drop(keep_running);
    });
}

/// Starts a `docker cp` into the container that has received only the start of an archive and waits
/// for the rest.
pub fn start_upload(docker: &Docker, container: &str) -> Child {
    docker.ok(&["exec", container, "mkdir", "/copied"]);
    let mut command = docker.command(&["cp", "-", &format!("{container}:/copied")]);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut client = command.spawn().expect("the `docker` client is on PATH");
    let archive = File::open(Cell::image_archive("redis")).expect("an archive");
    let input = client.stdin.as_mut().expect("stdin is piped");
    std::io::copy(&mut archive.take(1 << 20), input).expect("docker cp accepts the data");
    wait::until(TIMEOUT, "the copy has started", || {
        let listing = docker.ok(&["exec", container, "ls", "-A", "/copied"]);
        if listing.is_empty() { Err("nothing is there".to_owned()) } else { Ok(()) }
    });
    client
}

fn post(url: &str, body: &Value) -> String {
    let mut curl = Command::new("curl");
    curl.args(["--silent", "--show-error", "--fail-with-body", "--json", &body.to_string(), url]);
    finish(docker::spawn(curl), url).expect_success(url)
}
