//! Simulated programs for fake nodes, with output, input and an exit status.

use berth_model::stream::OutputStream;
use std::sync::Mutex;
use tokio::sync::watch;

/// One run of a container VM.
pub struct Run {
    pub records: Mutex<Vec<(OutputStream, u64, Vec<u8>)>>,
    /// Counter that wakes the readers of the program's output. Incremented on each output record
    /// and when the program ends.
    pub changed: watch::Sender<u64>,
    pub ended: Mutex<bool>,
    pub argv: Vec<String>,
}

/// The behaviour of a simulated program when it starts.
pub enum StartOutcome {
    /// Exits immediately with this code.
    Exit(i32),
    /// Exits immediately with code 0, and reports that its disk was not shut down cleanly. The node
    /// sends the start and the exit in one report.
    Unclean,
    /// Runs until it is stopped or its stdin closes.
    Running,
    /// Runs until it is stopped, and reports a successful health check.
    Healthy,
    /// The executable does not exist.
    Missing(String),
}

impl Run {
    pub fn new(words: Vec<String>) -> Run {
        let changed = watch::channel(0).0;
        Run { records: Mutex::default(), changed, ended: Mutex::new(false), argv: words }
    }

    pub fn write(&self, stream: OutputStream, text: impl AsRef<[u8]>) {
        let mut records = self.records.lock().unwrap();
        // Log timestamps are a fixed time plus one nanosecond per record, so that tests do not
        // depend on a clock.
        let time = 1_700_000_000_000_000_000 + records.len() as u64;
        records.push((stream, time, text.as_ref().to_vec()));
        drop(records);
        self.changed.send_modify(|count| *count += 1);
    }

    pub fn end(&self) {
        *self.ended.lock().unwrap() = true;
        self.changed.send_modify(|count| *count += 1);
    }

    pub fn start(&self) -> StartOutcome {
        let words: Vec<&str> = self.argv.iter().map(String::as_str).collect();
        match words.as_slice() {
            ["true"] => StartOutcome::Exit(0),
            ["exit", code] => StartOutcome::Exit(code.parse().unwrap()),
            ["echo", rest @ ..] => {
                self.write(OutputStream::Stdout, format!("{}\n", rest.join(" ")));
                StartOutcome::Exit(0)
            }
            ["both"] => {
                self.write(OutputStream::Stdout, "out\n");
                self.write(OutputStream::Stderr, "err\n");
                StartOutcome::Exit(0)
            }
            ["say-and-sleep"] => {
                self.write(OutputStream::Stdout, "up\n");
                StartOutcome::Running
            }
            ["unclean"] => StartOutcome::Unclean,
            ["well"] => StartOutcome::Healthy,
            // The following commands appear in the recorded Docker CLI and Compose sessions that
            // the `clients` tests replay.
            ["false"] => StartOutcome::Exit(1),
            [program @ ("uname" | "wget"), ..] => {
                self.write(OutputStream::Stdout, format!("output of {program}\n"));
                StartOutcome::Exit(0)
            }
            ["sh", "-c", script] if script.contains("exec httpd") => {
                self.write(OutputStream::Stderr, "output of httpd\n");
                StartOutcome::Healthy
            }
            ["cat" | "sleep" | "terminal", ..] => StartOutcome::Running,
            [program, ..] => StartOutcome::Missing(format!(
                "exec: \"{program}\": executable file not found in $PATH"
            )),
            [] => StartOutcome::Missing("nothing to run".to_owned()),
        }
    }
}
