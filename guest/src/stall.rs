//! Kills a container that thrashes at its memory limit, as if it had run out of memory.
//!
//! Near its limit, a container can thrash forever. The kernel evicts pages of the image that are
//! needed again immediately. Each round frees some memory, so the OOM killer never runs. The
//! kernel's pressure stall information ("full") measures how long all processes of a cgroup wait
//! for memory at once. The largest process is killed when that share is high for [`ROUNDS`]
//! consecutive windows and almost no memory is reclaimable.
//!
//! Measured in a thrashing guest under TCG: a constant 38 to 47 % of stall, with 12 file pages left
//! of 32 MiB, and 5,000 pages read again per second. A container that merely reads a lot also
//! stalls, but it has reclaimable pages.
//!
//! Does not: replace the kernel's OOM killer, which acts immediately when nothing can be reclaimed.
//! On a kernel without pressure stall information only the OOM killer applies, and the agent logs
//! this on the console.

use crate::cgroup;
use crate::error::{AgentError, ErrorContext as _};
use crate::power::log_to_console;
use crate::source::{Poller, Token};
use rustix::fs::{Mode, OFlags};
use rustix::process::{Pid, Signal};

const SECOND: u64 = 1_000_000_000;
/// Length of the window over which the kernel's pressure stall information (PSI) trigger measures
/// memory stalls. The kernel's maximum is 10 s.
const WINDOW_NS: u64 = 10 * SECOND;
/// The PSI trigger, in microseconds: 2.5 s of full stall per 10 s window.
const TRIGGER: &[u8] = b"full 2500000 10000000\0";
/// Number of consecutive stalled windows after which a process is killed.
const ROUNDS: u32 = 3;

/// Counts consecutive PSI windows in which the container stalled on memory. Performs no I/O.
#[derive(Debug, Default, PartialEq, Eq)]
struct Streak {
    rounds: u32,
    latest_ns: u64,
}

impl Streak {
    /// Records a PSI window in which the container stalled on memory. Returns whether [`ROUNDS`]
    /// consecutive windows have stalled. The kernel notifies at most once per window, so a gap of
    /// two windows between notifications means that the container made progress, and the count
    /// restarts.
    fn extend(&mut self, now_ns: u64) -> bool {
        let follows = now_ns.saturating_sub(self.latest_ns) < 2 * WINDOW_NS;
        self.rounds = if self.rounds > 0 && follows { self.rounds + 1 } else { 1 };
        self.latest_ns = now_ns;
        self.rounds >= ROUNDS
    }
}

/// A PSI trigger on the container's cgroup. Closing the descriptor removes the trigger.
pub struct StallWatch {
    _trigger: rustix::fd::OwnedFd,
    streak: Streak,
    /// Whether a process was killed because of memory stalls.
    pub killed: bool,
}

impl StallWatch {
    pub fn set(poller: &Poller) -> Result<StallWatch, AgentError> {
        let path = format!("{}/memory.pressure", cgroup::CONTAINER);
        let flags = OFlags::RDWR | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let trigger = rustix::fs::open(&path, flags, Mode::empty())
            .during(|| format!("open {path} to watch for memory stalls"))?;
        rustix::io::write(&trigger, TRIGGER).during(|| format!("set a trigger on {path}"))?;
        poller.add_notification(Token::MemoryStall, &trigger)?;
        Ok(StallWatch { _trigger: trigger, streak: Streak::default(), killed: false })
    }

    /// Handles the kernel's notification that the container stalled on memory during a PSI window.
    pub fn woken(&mut self, now_ns: u64) {
        if !cgroup::memory_exhausted() {
            self.streak = Streak::default();
            return;
        }
        if !self.streak.extend(now_ns) {
            return;
        }
        self.streak = Streak::default();
        let Some(pid) = cgroup::largest_process() else { return };
        let seconds = u64::from(ROUNDS) * WINDOW_NS / SECOND;
        let number = raw_pid(pid);
        log_to_console(&format!(
            "killing process {number}: the container has been stalled on memory for \
             {seconds} s"
        ));
        match rustix::process::kill_process(pid, Signal::KILL) {
            Ok(()) => self.killed = true,
            // The process has already exited.
            Err(rustix::io::Errno::SRCH) => {}
            Err(error) => log_to_console(&format!("cannot kill process {number}: {error}")),
        }
    }
}

fn raw_pid(pid: Pid) -> i32 {
    pid.as_raw_nonzero().get()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn three_consecutive_memory_stalls_reach_kill_threshold() {
        let mut streak = Streak::default();
        assert!(!streak.extend(100 * SECOND));
        assert!(!streak.extend(110 * SECOND));
        assert!(streak.extend(121 * SECOND));
    }

    #[test]
    fn gap_between_memory_stalls_resets_count() {
        let mut streak = Streak::default();
        assert!(!streak.extend(0));
        assert!(!streak.extend(10 * SECOND));
        assert!(!streak.extend(30 * SECOND));
        assert!(!streak.extend(40 * SECOND));
        assert!(streak.extend(50 * SECOND));
    }
}
