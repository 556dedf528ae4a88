//! The kinds of cell that the random users act on.

use berth_tests::cell::Cell;
use berth_tests::command_line;
use berth_tests::install::text;
use rustix::process::{Pid, Signal, kill_process};
use std::path::PathBuf;

pub trait Site: Sync {
    fn replicas(&self) -> u16;
    /// The URLs of a scheduler's `/v1` and Docker API.
    fn urls(&self, replica: u16) -> [String; 2];
    /// The CA's certificate and an admin's token, if the cell has TLS.
    fn login(&self) -> Option<(PathBuf, &str)>;
    /// Kills a process, which then restarts.
    fn kill(&self, kind: &str, number: u16) -> bool;
    fn switch_power(&self, host: &str, is_on: bool) -> bool;
}

impl Site for Cell {
    fn replicas(&self) -> u16 {
        u16::try_from(self.pids("scheduler", None).len()).expect("a few replicas")
    }

    fn urls(&self, replica: u16) -> [String; 2] {
        [self.api(replica), self.docker(replica).host.replace("tcp:", "http:")]
    }

    fn login(&self) -> Option<(PathBuf, &str)> {
        None
    }

    fn kill(&self, kind: &str, number: u16) -> bool {
        let description = self.description();
        let mut processes = description["processes"].as_array().expect("processes").iter();
        let process = processes.find(|it| it["kind"] == kind && it["number"] == number);
        let pid = process.and_then(|it| Pid::from_raw(it["pid"].as_i64()?.try_into().ok()?));
        // Check the process's command line before killing it, because the PID of an exited process may
        // have been reused.
        let state = self.state.path().to_string_lossy();
        let is_ours = |pid: &Pid| {
            let arguments =
                std::fs::read_to_string(format!("/proc/{}/cmdline", pid.as_raw_nonzero()));
            arguments.is_ok_and(|arguments| arguments.contains(&*state))
        };
        pid.filter(is_ours).is_some_and(|pid| kill_process(pid, Signal::KILL).is_ok())
    }

    fn switch_power(&self, host: &str, is_on: bool) -> bool {
        let verb = if is_on { "revive" } else { "kill" };
        command_line::run(self, 1, &["host", verb, host, "--state", text(self.state.path())]).code
            == Some(0)
    }
}
