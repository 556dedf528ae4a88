//! Defers signals until the main process has installed handlers for them.
//!
//! The main process is PID 1 of its namespace, so the kernel drops signals that it has no handler
//! for. A program installs its handlers shortly after it starts, which takes seconds under TCG. A
//! `docker stop` in that window would be lost, and the container would be killed at the stop
//! timeout. A signal is therefore held until the process handles it or the startup window ends.
//! After that, the kernel's rule applies.

use super::{Agent, Phase, SECOND, SIGKILL, STUCK_AFTER, log_failure};
use crate::clock;

/// Time that the container's main process has to install its signal handlers. During this time, the
/// agent holds back signals that the process does not handle yet.
const STARTUP_WINDOW: u64 = 30 * SECOND;
/// Interval at which the agent checks whether the container's main process has installed a handler
/// for a deferred signal.
const POLL_INTERVAL: u64 = SECOND / 20;
/// SIGKILL, SIGCONT and SIGSTOP need no handler.
const ALWAYS_DELIVERED: [u8; 3] = [9, 18, 19];
/// The bit of signal 32 in a signal mask. That signal is reserved for the C library, which blocks
/// it, along with all other signals, only briefly while it starts a process or thread. Blocked
/// signals in a mask with this bit must not count as deliverable: once they are unblocked, the
/// kernel still drops those without a handler.
const LIBC_SIGNAL: u64 = 1 << 31;

/// Signals that wait for the main process to install handlers.
#[derive(Debug, Default)]
pub(super) struct DeferredSignals {
    signals: Vec<u8>,
    /// Guest uptime, in nanoseconds, at which the agent next checks whether a deferred signal can
    /// be delivered.
    next_check: u64,
    startup_ends_at: u64,
}

impl DeferredSignals {
    pub fn deadline(&self) -> Option<u64> {
        (!self.signals.is_empty()).then_some(self.next_check)
    }

    /// Starts the period in which signals without a handler are deferred. Called once the main
    /// process has executed its program.
    pub fn program_started(&mut self, now: u64) {
        self.startup_ends_at = now + STARTUP_WINDOW;
        self.next_check = now;
    }

    /// Queues `signal`. As in the kernel, duplicates of a pending signal are merged.
    fn add(&mut self, signal: u8) {
        if !self.signals.contains(&signal) {
            self.signals.push(signal);
        }
        self.next_check = 0;
    }

    /// Removes and returns the signals that are deliverable under `mask`, which has one bit per
    /// signal.
    fn take(&mut self, mask: u64) -> Vec<u8> {
        let signals = std::mem::take(&mut self.signals).into_iter();
        let (taken, waiting) = signals.partition(|signal| is_deliverable(*signal, mask));
        self.signals = waiting;
        taken
    }
}

impl Agent {
    /// Sends a signal to the main process as soon as the process can receive it. The signal is
    /// dropped if the process exits first.
    pub(super) fn signal(&mut self, number: u8) {
        if number == SIGKILL && matches!(self.phase, Phase::Running { .. }) {
            self.stuck_at = Some(clock::uptime_ns() + STUCK_AFTER);
        }
        self.deferred_signals.add(number);
        self.deliver_signals();
    }

    /// Sends the deferred signals that have become deliverable.
    pub(super) fn deliver_signals(&mut self) {
        let now = clock::uptime_ns();
        let (container, started) = match &self.phase {
            Phase::Starting { container, .. } => (container, false),
            Phase::Running { container, .. } => (container, true),
            Phase::Idle | Phase::Ending { .. } | Phase::Closed { .. } => {
                self.deferred_signals.signals.clear();
                return;
            }
        };
        if self.deferred_signals.deadline().is_none_or(|next| now < next) {
            return;
        }
        self.deferred_signals.next_check = now + POLL_INTERVAL;
        let mask = if !started {
            0
        } else if now < self.deferred_signals.startup_ends_at {
            deliverable_to(container.pid)
        } else {
            u64::MAX
        };
        for signal in self.deferred_signals.take(mask) {
            log_failure(container.kill(signal));
        }
    }
}

/// Invalid signal numbers count as deliverable, so that the kernel rejects them.
fn is_deliverable(signal: u8, mask: u64) -> bool {
    let bit = u32::from(signal).checked_sub(1).and_then(|place| 1_u64.checked_shl(place));
    ALWAYS_DELIVERED.contains(&signal) || bit.is_none_or(|bit| mask & bit != 0)
}

/// Returns the mask of signals that are deliverable to `pid`. If its status is unreadable, all
/// signals count as deliverable.
fn deliverable_to(pid: u32) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"));
    status.map_or(u64::MAX, |status| masks(&status))
}

/// Parses `/proc/<pid>/status` and returns the mask of signals that the process blocks, ignores or
/// catches.
fn masks(status: &str) -> u64 {
    let of_line = |line: &str| {
        let (name, mask) = line.split_once(':')?;
        let mask = u64::from_str_radix(mask.trim(), 16).ok()?;
        let counts = match name {
            "SigBlk" => mask & LIBC_SIGNAL == 0,
            "SigIgn" | "SigCgt" => true,
            _ => false,
        };
        counts.then_some(mask)
    };
    status.lines().filter_map(of_line).fold(0, |all, mask| all | mask)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signal_is_deferred_until_handler_is_installed() {
        let mut deferred = DeferredSignals::default();
        for signal in [15, 1, 15, 9] {
            deferred.add(signal);
        }
        assert_eq!(deferred.take(0), [9], "SIGKILL needs no handler, so it is never deferred");
        assert_eq!(deferred.take(1 << 14), [15]);
        assert!(deferred.deadline().is_some(), "SIGHUP is still deferred");
        assert_eq!(deferred.take(u64::MAX), [1]);
        assert_eq!(deferred.deadline(), None);
    }

    #[test]
    fn invalid_signal_numbers_are_not_deferred() {
        assert!(is_deliverable(0, 0) && is_deliverable(65, 0));
        assert!(!is_deliverable(64, 0) && is_deliverable(64, 1 << 63));
    }

    #[test]
    fn deliverable_mask_is_parsed_from_proc_status() {
        let status = "Name:\ttop\nSigPnd:\t0000000000000100\nSigBlk:\t0000000000010000\n\
                      SigIgn:\t0000000000000004\nSigCgt:\t0000000000004000\nCapInh:\tffffffffffffffff\n";
        assert_eq!(masks(status), 0x14004);
        assert_eq!(masks("SigBlk:\tfffffffffffbfeff\nSigCgt:\t0000000000000002\n"), 2);
        assert_eq!(deliverable_to(0), u64::MAX);
    }
}
