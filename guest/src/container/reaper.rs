//! `--init`: agent code stays PID 1 of the container. It forwards signals to the program, reaps
//! orphaned processes, and exits with the program's status.

use crate::power::say;
use crate::syscalls;
use rustix::fd::OwnedFd;
use rustix::process::{WaitOptions, getpid, setpgid, wait};
use rustix::termios::tcsetpgrp;

const SIGCHLD: i32 = 17;

/// What Docker's engine calls this process.
const NAME: &str = "/sbin/docker-init";

/// Shows this process under that name, with the program's command line behind it. What it becomes later
/// brings a name of its own.
pub fn set_process_name(program: &[String]) {
    let words = [NAME, "--"].into_iter().chain(program.iter().map(String::as_str));
    let line: String = words.flat_map(|word| [word, "\0"]).collect();
    // For as long as the process lives.
    if let Err(error) = syscalls::set_command_line(String::leak(line).as_bytes()) {
        say(&format!("set the name of the container's init process: {error}"));
    }
}

/// Returns in the process that becomes the program, with `verdicts`; the caller never returns.
/// `terminal`: the program's group is the one that the keyboard's signals reach.
pub fn run(terminal: bool, verdicts: OwnedFd) -> std::io::Result<OwnedFd> {
    let signals = syscalls::block_signals()?;
    let program = syscalls::fork()?;
    if program == 0 {
        setpgid(None, None)?;
        if terminal {
            tcsetpgrp(rustix::stdio::stdin(), getpid())?;
        }
        return Ok(verdicts);
    }
    // The program's exec is to close the last of them.
    drop(verdicts);
    loop {
        match syscalls::next_signal(&signals) {
            Ok(SIGCHLD) => {
                if let Some(code) = reap(program) {
                    syscalls::exit_now(code);
                }
            }
            // It may have ended since; then the next signal says so.
            Ok(signal) => drop(u8::try_from(signal).map(|signal| syscalls::kill(program, signal))),
            Err(_) => {}
        }
    }
}

/// The program's exit code once it has ended, as shells count.
fn reap(program: u32) -> Option<i32> {
    let mut code = None;
    while let Ok(Some((pid, status))) = wait(WaitOptions::NOHANG) {
        if i64::from(pid.as_raw_nonzero().get()) == i64::from(program) {
            code = status
                .exit_status()
                .or_else(|| status.terminating_signal().map(|signal| 128 + signal));
        }
    }
    code
}
