//! Runs the stock `docker` command line against one Docker endpoint.

use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use crate::cell::Cell;
use crate::wait;

/// A Docker client with a configuration directory of its own.
#[derive(Clone)]
pub struct Docker {
    pub host: String,
    pub config: PathBuf,
}

/// The exit code and output of a client command.
#[derive(Debug)]
pub struct Outcome {
    pub code: Option<i32>,
    pub stdout: String,
    pub stderr: String,
}

impl Outcome {
    /// The standard output without surrounding white space.
    ///
    /// # Panics
    /// If the command failed.
    pub fn expect_success(self, what: &str) -> String {
        assert_eq!(self.code, Some(0), "{what}: {self:?}");
        self.stdout.trim().to_owned()
    }
}

impl Docker {
    pub fn command(&self, arguments: &[&str]) -> Command {
        let mut command = self.client("docker");
        command.args(arguments);
        command
    }

    /// Returns a command for `program` with this client's environment variables, for programs that
    /// read them as `docker` does.
    pub fn client(&self, program: &str) -> Command {
        let mut command = Command::new(program);
        command
            .env("DOCKER_HOST", &self.host)
            .env("DOCKER_CONFIG", &self.config)
            .env_remove("DOCKER_CONTEXT")
            .env_remove("DOCKER_TLS_VERIFY");
        command
    }

    /// Installs the Compose and buildx plugins for this client.
    pub fn install_plugins(&self) {
        install_plugins(&self.config);
    }

    /// Loads test images.
    pub fn load(&self, images: &[&str]) {
        for image in images {
            self.ok(&["load", "-i", Cell::image_archive(image).to_str().expect("a text path")]);
        }
    }

    /// Runs a client, such as `berth` or `docker`, in `directory`. The timeout is long enough for
    /// the VM that runs image builds to start.
    pub fn run_in(&self, directory: &Path, program: &str, line: &str) -> Outcome {
        let mut command = self.client(program);
        command.current_dir(directory).args(line.split(' '));
        finish_within(spawn(command), line, Duration::from_secs(600))
    }

    /// Runs the command to completion, with a timeout of 120 s.
    pub fn run(&self, arguments: &[&str]) -> Outcome {
        self.run_with_input(arguments, None)
    }

    /// Like `run`, with `input` on standard input.
    pub fn run_with_input(&self, arguments: &[&str], input: Option<&[u8]>) -> Outcome {
        let mut child = self
            .command(arguments)
            .stdin(if input.is_some() { Stdio::piped() } else { Stdio::null() })
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .expect("the `docker` client is on PATH");
        if let Some(input) = input {
            let mut pipe = child.stdin.take().expect("stdin is piped");
            pipe.write_all(input).expect("the client reads its input");
        }
        finish(child, &format!("docker {}", arguments.join(" ")))
    }

    /// Runs the command and returns its trimmed standard output.
    ///
    /// # Panics
    /// If the command fails.
    pub fn ok(&self, arguments: &[&str]) -> String {
        self.run(arguments).expect_success(&format!("docker {}", arguments.join(" ")))
    }
}

/// Links Compose and buildx into a client's configuration directory.
pub fn install_plugins(config: &Path) {
    let compose = PathBuf::from(crate::from_environment("DOCKER_COMPOSE"));
    let plugins = compose.parent().expect("the directory of the plugins");
    std::os::unix::fs::symlink(plugins, config.join("cli-plugins")).expect("a link");
}

/// Starts a client with no standard input; see [`finish`].
pub fn spawn(mut command: Command) -> Child {
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    command.spawn().expect("the `docker` client is on PATH")
}

/// Collects the stdout and stderr of `child` until it exits. Kills it and panics after 120 s.
pub fn finish(child: Child, what: &str) -> Outcome {
    finish_within(child, what, Duration::from_secs(120))
}

pub fn finish_within(mut child: Child, what: &str, limit: Duration) -> Outcome {
    let stdout = child.stdout.take().map(collect);
    let stderr = child.stderr.take().map(collect);
    let deadline = wait::now() + limit;
    let status = loop {
        if let Some(status) = child.try_wait().expect("the child process can be waited for") {
            break Some(status);
        }
        if wait::now() >= deadline {
            child.kill().expect("the child process can be killed");
            child.wait().expect("the killed child process exits");
            break None;
        }
        wait::pause();
    };
    let text = |reader: Option<std::thread::JoinHandle<Vec<u8>>>| {
        let bytes = reader.map(|r| r.join().expect("the reader thread ends when the pipe closes"));
        String::from_utf8_lossy(&bytes.unwrap_or_default()).into_owned()
    };
    let outcome =
        Outcome { code: status.and_then(|s| s.code()), stdout: text(stdout), stderr: text(stderr) };
    assert!(status.is_some(), "{what}: still running after {limit:?}: {outcome:?}");
    outcome
}

fn collect(mut pipe: impl Read + Send + 'static) -> std::thread::JoinHandle<Vec<u8>> {
    std::thread::spawn(move || {
        let mut bytes = Vec::new();
        pipe.read_to_end(&mut bytes).expect("a pipe of a child can be read");
        bytes
    })
}
