//! Lists the container's processes, because an image may lack `ps`.
//!
//! This process is in the container's PID namespace, so both the cgroup's process list and the
//! container's /proc show it the container's PIDs.

use crate::error::{AgentError, ErrorContext as _};
use crate::{account, cgroup, syscalls};
use berth_model::container::guest_operation::ProcessInfo;
use berth_model::units::Bytes;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fd::OwnedFd;
use rustix::process::{Pid, PidfdFlags, pidfd_open};
use std::fs;

/// Maximum number of command line bytes that are reported.
const COMMAND_MAX: usize = 4096;
/// Maximum time to wait for a process in the middle of `execve` to show its command line, in
/// nanoseconds. After that, the command line is taken to be empty.
const EXEC_TIMEOUT: u64 = 1_000_000_000;
/// Interval between reads of the command line of a process that is in the middle of an exec.
const RETRY_INTERVAL: Timespec = Timespec { tv_sec: 0, tv_nsec: 1_000_000 };

pub fn list(main: &OwnedFd) -> Result<Vec<ProcessInfo>, AgentError> {
    let uptime = crate::clock::uptime_ns();
    let pids = cgroup::processes();
    syscalls::enter_namespaces(main).during(|| "enter the container's namespaces")?;
    // Skip processes that have exited in the meantime.
    let mut found: Vec<ProcessInfo> =
        pids.into_iter().filter_map(|pid| read_process(pid, uptime)).collect();
    let names = account::names().unwrap_or_default();
    for process in &mut found {
        process.user = names.get(&process.uid).cloned().unwrap_or_else(|| process.uid.to_string());
    }
    found.sort_by_key(|process| process.pid);
    Ok(found)
}

fn read_process(pid: u32, uptime: u64) -> Option<ProcessInfo> {
    let status = read(pid, "status")?;
    let uid = status.lines().find_map(|line| line.strip_prefix("Uid:"))?;
    let uid = uid.split_whitespace().nth(1)?.parse().ok()?;
    let arguments = command_line(pid)?;
    let arguments = &arguments[..arguments.len().min(COMMAND_MAX)];
    let words: Vec<_> = arguments
        .split(|byte| *byte == 0)
        .filter(|word| !word.is_empty())
        .map(String::from_utf8_lossy)
        .collect();
    let mut process = parse(&read(pid, "stat")?, uptime)?;
    process.pid = pid;
    process.uid = uid;
    process.command =
        if words.is_empty() { format!("[{}]", process.name) } else { words.join(" ") };
    Some(process)
}

/// Reads a process's command line. The command line is empty during `execve`, and the kernel does
/// not signal when that call completes, so this function polls. Between reads it waits on a pidfd,
/// which signals only the process's exit.
fn command_line(pid: u32) -> Option<Vec<u8>> {
    let deadline = crate::clock::uptime_ns() + EXEC_TIMEOUT;
    loop {
        let line = fs::read(format!("/proc/{pid}/cmdline")).ok()?;
        if !line.is_empty() || crate::clock::uptime_ns() >= deadline {
            return Some(line);
        }
        let process = pidfd_open(Pid::from_raw(i32::try_from(pid).ok()?)?, PidfdFlags::empty());
        let process = process.ok()?;
        let ended =
            poll(&mut [PollFd::new(&process, PollFlags::IN)], Some(&RETRY_INTERVAL)).ok()?;
        if ended > 0 {
            return Some(line);
        }
    }
}

/// Parses a line of /proc/PID/stat. Fields that the line does not provide are left empty.
fn parse(stat: &str, uptime: u64) -> Option<ProcessInfo> {
    /// Nanoseconds per /proc tick (`USER_HZ` is 100).
    const TICK: u64 = 10_000_000;
    const PAGE: u64 = 4096;
    // The name may contain spaces and parentheses.
    let (head, rest) = stat.rsplit_once(')')?;
    let name = head.split_once('(')?.1;
    let fields: Vec<&str> = rest.split_whitespace().collect();
    let number = |at: usize| fields.get(at)?.parse::<u64>().ok();
    let terminal = number(4)?;
    let (major, minor) = (terminal >> 8 & 0xfff, terminal & 0xff | terminal >> 12 & 0xfff00);
    Some(ProcessInfo {
        pid: 0,
        parent: fields.get(1)?.parse().ok()?,
        uid: 0,
        user: String::new(),
        cpu_ns: (number(11)? + number(12)?).saturating_mul(TICK),
        age_ns: uptime.saturating_sub(number(19)?.saturating_mul(TICK)),
        terminal: match major {
            136..=143 => format!("pts/{}", (major - 136) * 256 + minor),
            _ => String::new(),
        },
        state: fields.first()?.chars().next()?,
        nice: fields.get(16)?.parse().ok()?,
        resident: Bytes(number(21)?.saturating_mul(PAGE)),
        size: Bytes(number(20)?),
        name: name.to_string(),
        command: String::new(),
    })
}

fn read(pid: u32, file: &str) -> Option<String> {
    let bytes = fs::read(format!("/proc/{pid}/{file}")).ok()?;
    Some(String::from_utf8_lossy(&bytes).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proc_stat_line_is_parsed() {
        let stat = "87 (a) b) S 12 87 87 34816 90 4194304 100 0 0 0 150 50 0 0 20 5 1 0 300 \
                    4096000 25 18446744073709551615 0 0";
        let process = parse(stat, 10_000_000_000).unwrap();
        assert_eq!((process.name.as_str(), process.parent, process.state), ("a) b", 12, 'S'));
        assert_eq!((process.cpu_ns, process.age_ns), (2_000_000_000, 7_000_000_000));
        assert_eq!((process.terminal.as_str(), process.nice), ("pts/0", 5));
        assert_eq!((process.size, process.resident), (Bytes(4_096_000), Bytes(102_400)));
        assert!(parse("", 0).is_none() && parse("1 (x) S", 0).is_none());
    }
}
