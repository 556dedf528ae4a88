//! Identifies a process after the program that started it has exited.
//!
//! Guarantees: a [`ProcessIdentity`] matches only the process that it was taken from. A reused pid has a
//! different start time, nothing matches after a reboot, and a zombie does not match.

use anyhow::{Context, Result};
use berth_cli_base::files::replace_file;
use rustix::event::{PollFd, PollFlags};
use serde::{Deserialize, Serialize};
use std::path::Path;
use std::time::Duration;

/// The pid, start time and boot ID of a process, as stored in its pid file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ProcessIdentity {
    pub pid: u32,
    /// Clock ticks between boot and the start of the process.
    pub start_ticks: u64,
    pub boot_id: String,
}

impl ProcessIdentity {
    /// Returns the identity of the live process `pid`, or `None` if there is no such process.
    pub fn of(pid: u32) -> Result<Option<ProcessIdentity>> {
        let Ok(text) = std::fs::read_to_string(format!("/proc/{pid}/stat")) else {
            return Ok(None);
        };
        match start_ticks(&text) {
            Some(start_ticks) => {
                Ok(Some(ProcessIdentity { pid, start_ticks, boot_id: boot_id()? }))
            }
            None => Ok(None),
        }
    }

    /// Returns true if the identified process is still running.
    pub fn is_alive(&self) -> bool {
        matches!(ProcessIdentity::of(self.pid), Ok(Some(now)) if now == *self)
    }

    pub fn read(path: &Path) -> Option<ProcessIdentity> {
        serde_json::from_slice(&std::fs::read(path).ok()?).ok()
    }

    pub fn write(&self, path: &Path) -> Result<()> {
        replace_file(path, serde_json::to_string(self)?.as_bytes())
    }

    /// Sends a signal to the process. Returns false if the process has already exited.
    pub fn signal(&self, signal: rustix::process::Signal) -> Result<bool> {
        let Some(pidfd) = self.pidfd()? else { return Ok(false) };
        match rustix::process::pidfd_send_signal(&pidfd, signal) {
            Ok(()) => Ok(true),
            Err(rustix::io::Errno::SRCH) => Ok(false),
            Err(error) => {
                Err(error).with_context(|| format!("cannot send a signal to process {}", self.pid))
            }
        }
    }

    /// Blocks until the process exits, whether or not it is a child. Returns false on timeout.
    pub fn wait(&self, limit: Option<Duration>) -> Result<bool> {
        let Some(pidfd) = self.pidfd()? else { return Ok(true) };
        let limit = limit.map(rustix::time::Timespec::try_from).transpose()?;
        let mut polled = [PollFd::new(&pidfd, PollFlags::IN)];
        loop {
            match rustix::event::poll(&mut polled, limit.as_ref()) {
                Ok(ready) => return Ok(ready > 0),
                // Retry after EINTR.
                Err(rustix::io::Errno::INTR) => {}
                Err(error) => {
                    return Err(error)
                        .with_context(|| format!("cannot wait for process {}", self.pid));
                }
            }
        }
    }

    /// Opens a pidfd, which becomes readable when the process exits. Returns `None` if it has
    /// already exited.
    fn pidfd(&self) -> Result<Option<std::os::fd::OwnedFd>> {
        let Some(pid) = i32::try_from(self.pid).ok().and_then(rustix::process::Pid::from_raw)
        else {
            return Ok(None);
        };
        match rustix::process::pidfd_open(pid, rustix::process::PidfdFlags::NONBLOCK) {
            // Verify the process's identity only after opening the pidfd. The pid may already
            // belong to another process, but once open, the pidfd stays bound to the process that
            // is verified.
            Ok(pidfd) => Ok(self.is_alive().then_some(pidfd)),
            Err(rustix::io::Errno::SRCH) => Ok(None),
            Err(error) => Err(error).with_context(|| format!("cannot watch process {}", self.pid)),
        }
    }
}

fn boot_id() -> Result<String> {
    let path = "/proc/sys/kernel/random/boot_id";
    let text = std::fs::read_to_string(path).with_context(|| format!("cannot read {path}"))?;
    Ok(text.trim().to_owned())
}

/// Parses the start time from `/proc/<pid>/stat`. Returns `None` for a zombie or malformed input.
/// The parenthesized command name may itself contain parentheses and spaces.
fn start_ticks(stat: &str) -> Option<u64> {
    let (_, rest) = stat.rsplit_once(')')?;
    let mut fields = rest.split_whitespace();
    let state = fields.next()?;
    if state == "Z" || state == "X" {
        return None;
    }
    // The start time is field 22 of `/proc/<pid>/stat`. The iterator has already consumed field 3,
    // the state.
    fields.nth(18)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn identity_does_not_match_reused_pid_or_other_boot() {
        let own = ProcessIdentity::of(std::process::id()).unwrap().unwrap();
        assert!(own.is_alive());
        let earlier = ProcessIdentity { start_ticks: own.start_ticks - 1, ..own.clone() };
        assert!(!earlier.is_alive());
        let before_reboot = ProcessIdentity { boot_id: "other".to_owned(), ..own };
        assert!(!before_reboot.is_alive());
    }

    #[test]
    fn zombie_and_reaped_processes_are_not_alive() {
        let mut child = std::process::Command::new("sleep").arg("100").spawn().unwrap();
        let identity = ProcessIdentity::of(child.id()).unwrap().unwrap();
        assert!(identity.is_alive());
        assert!(!identity.wait(Some(Duration::ZERO)).unwrap());
        child.kill().unwrap();
        assert!(identity.wait(None).unwrap());
        assert!(!identity.is_alive(), "a zombie process does not count as alive");
        child.wait().unwrap();
        assert!(!identity.is_alive());
        assert!(!identity.signal(rustix::process::Signal::TERM).unwrap());
    }

    #[test]
    fn parentheses_in_command_name_do_not_shift_stat_fields() {
        let fields: Vec<String> = (4..=22).map(|number| number.to_string()).collect();
        let line = format!("12 (a) b (c)) S {}", fields.join(" "));
        assert_eq!(start_ticks(&line), Some(22));
        assert_eq!(start_ticks(&line.replace(" S ", " Z ")), None);
        assert_eq!(start_ticks("nonsense"), None);
    }

    #[test]
    fn identity_round_trips_through_pid_file() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("pid.json");
        let own = ProcessIdentity::of(std::process::id()).unwrap().unwrap();
        own.write(&path).unwrap();
        assert_eq!(ProcessIdentity::read(&path), Some(own));
        std::fs::write(&path, "{").unwrap();
        assert_eq!(ProcessIdentity::read(&path), None);
    }
}
