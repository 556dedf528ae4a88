//! Defers signals until the main process has installed handlers for them.
//!
//! The main process is PID 1 of its namespace, so the kernel drops signals that it has no handler
//! for. A program installs its handlers shortly after it starts, which takes seconds under TCG. A
//! `docker stop` in that window would be lost, and the container would be killed at the stop
//! timeout. A signal is therefore held until the process handles it or the startup window ends.
//! After that, the kernel's rule applies.

use super::{Agent, Phase, SECOND, SIGKILL, STUCK_AFTER, log_failure};
use crate::clock;

/// After so long a process that has no handler wants none.
const STARTUP_WINDOW: u64 = 30 * SECOND;
/// Between two looks at whether a signal that waits would be heard.
const PAUSE: u64 = SECOND / 20;
/// SIGKILL, SIGCONT and SIGSTOP need no handler.
const ALWAYS_DELIVERED: [u8; 3] = [9, 18, 19];
/// Signal 32 is the C library's own. Only the library keeps it for later, with all others, and only while it
/// starts a process or a thread: afterwards the kernel drops what has no handler all the same.
const LIBC_SIGNAL: u64 = 1 << 31;

/// Signals that wait for the main process to install handlers.
#[derive(Debug, Default)]
pub(super) struct DeferredSignals {
    signals: Vec<u8>,
    /// By the uptime.
    next_look: u64,
    young_until: u64,
}

impl DeferredSignals {
    pub fn deadline(&self) -> Option<u64> {
        (!self.signals.is_empty()).then_some(self.next_look)
    }

    /// The main process has become its program.
    pub fn program_began(&mut self, now: u64) {
        self.young_until = now + STARTUP_WINDOW;
        self.next_look = now;
    }

    /// Of one kind one waits, as in the kernel.
    fn add(&mut self, signal: u8) {
        if !self.signals.contains(&signal) {
            self.signals.push(signal);
        }
        self.next_look = 0;
    }

    /// Those that are in `heard`, which has a bit for each signal; the others go on waiting.
    fn take(&mut self, heard: u64) -> Vec<u8> {
        let signals = std::mem::take(&mut self.signals).into_iter();
        let (taken, waiting) = signals.partition(|signal| is_deliverable(*signal, heard));
        self.signals = waiting;
        taken
    }
}

impl Agent {
    /// To the main process as soon as it hears it, unless it is gone by then.
    pub(super) fn signal(&mut self, number: u8) {
        if number == SIGKILL && matches!(self.phase, Phase::Running { .. }) {
            self.stuck_at = Some(clock::uptime_ns() + STUCK_AFTER);
        }
        self.unheard.add(number);
        self.pass_signals();
    }

    /// Sends those of the signals that are heard by now.
    pub(super) fn pass_signals(&mut self) {
        let now = clock::uptime_ns();
        let (container, started) = match &self.phase {
            Phase::Starting { container, .. } => (container, false),
            Phase::Running { container, .. } => (container, true),
            Phase::Idle | Phase::Ending { .. } | Phase::Closed { .. } => {
                self.unheard.signals.clear();
                return;
            }
        };
        if self.unheard.deadline().is_none_or(|next| now < next) {
            return;
        }
        self.unheard.next_look = now + PAUSE;
        let heard = if !started {
            0
        } else if now < self.unheard.young_until {
            deliverable_to(container.pid)
        } else {
            u64::MAX
        };
        for signal in self.unheard.take(heard) {
            log_failure(container.kill(signal));
        }
    }
}

/// Numbers that are no signal's are the kernel's to refuse.
fn is_deliverable(signal: u8, heard: u64) -> bool {
    let bit = u32::from(signal).checked_sub(1).and_then(|place| 1_u64.checked_shl(place));
    ALWAYS_DELIVERED.contains(&signal) || bit.is_none_or(|bit| heard & bit != 0)
}

/// Everything, if nobody can tell.
fn deliverable_to(pid: u32) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"));
    status.map_or(u64::MAX, |status| masks(&status))
}

/// What a process keeps for later, ignores or has a handler for, by its `/proc/<pid>/status`.
fn masks(status: &str) -> u64 {
    let of_line = |line: &str| {
        let (name, mask) = line.split_once(':')?;
        let mask = u64::from_str_radix(mask.trim(), 16).ok()?;
        let told = match name {
            "SigBlk" => mask & LIBC_SIGNAL == 0,
            "SigIgn" | "SigCgt" => true,
            _ => false,
        };
        told.then_some(mask)
    };
    status.lines().filter_map(of_line).fold(0, |all, mask| all | mask)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_signal_waits_until_there_is_a_handler() {
        let mut unheard = DeferredSignals::default();
        for signal in [15, 1, 15, 9] {
            unheard.add(signal);
        }
        assert_eq!(unheard.take(0), [9], "nobody can help hearing that");
        assert_eq!(unheard.take(1 << 14), [15]);
        assert!(unheard.deadline().is_some(), "one waits");
        assert_eq!(unheard.take(u64::MAX), [1]);
        assert_eq!(unheard.deadline(), None);
    }

    #[test]
    fn numbers_that_no_signal_has_do_not_wait() {
        assert!(is_deliverable(0, 0) && is_deliverable(65, 0));
        assert!(!is_deliverable(64, 0) && is_deliverable(64, 1 << 63));
    }

    #[test]
    fn what_a_process_hears_stands_in_its_status() {
        let status = "Name:\ttop\nSigPnd:\t0000000000000100\nSigBlk:\t0000000000010000\n\
                      SigIgn:\t0000000000000004\nSigCgt:\t0000000000004000\nCapInh:\tffffffffffffffff\n";
        assert_eq!(masks(status), 0x14004);
        assert_eq!(masks("SigBlk:\tfffffffffffbfeff\nSigCgt:\t0000000000000002\n"), 2);
        assert_eq!(deliverable_to(0), u64::MAX);
    }
}
