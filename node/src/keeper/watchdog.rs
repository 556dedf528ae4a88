//! The kernel watchdog, which resets the host if the keeper cannot honour its leases.
//!
//! Guarantees:
//! - Each feed sets the timeout so that it expires before any lease that an executing run depends
//!   on.
//! - A device whose timeout cannot be set that way is still fed, but fences stay weak.
//! - Only [`Watchdog::disarm`] disarms it, so a crashed keeper must restart within seconds.

use super::KeeperError;
use berth_node_base::clock::{Millis, since_boot_ms};
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::fd::AsRawFd as _;
use std::path::Path;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread::JoinHandle;

/// `WDIOC_SETTIMEOUT`, which feeds it too.
const SET_TIMEOUT: u32 = 0xc004_5706;
/// A device has to take so short a timeout, in seconds: no more may be left of the shortest lease.
const SECONDS_SHORT: u64 = 3;
/// With less it is not fed; what was set before runs out.
const SECONDS_MIN: u64 = 2;
const SECONDS_MAX: u64 = 60;
/// Between feedings that only put the reset off.
const PERIOD: Millis = 500;

pub(super) struct Watchdog {
    orders: SyncSender<WatchdogCommand>,
    thread: JoinHandle<()>,
    /// Whether it resets the host in time.
    pub is_strong: bool,
}

/// A command for the watchdog thread.
enum WatchdogCommand {
    ResetAt(Millis),
    Disarm,
}

impl Watchdog {
    /// Arms it.
    pub fn open(path: &Path) -> Result<Watchdog, KeeperError> {
        // Such a device resets the host whenever its keeper ends.
        if attribute(path, "nowayout") == "1" {
            return Err(KeeperError::NoWayOut(path.to_owned()));
        }
        let device = File::options().write(true).open(path);
        let device =
            device.map_err(|source| KeeperError::Watchdog { path: path.to_owned(), source })?;
        let is_short = set_timeout(&device, SECONDS_SHORT).is_ok_and(|set| set <= SECONDS_SHORT);
        let is_strong = is_short && resets_in_time(&attribute(path, "identity"));
        if !is_strong {
            tracing::warn!(device = %path.display(), "the watchdog does not guarantee a reset \
                within {SECONDS_SHORT} s; fences are weak");
        }
        let (orders, given) = sync_channel(4);
        let thread = super::thread("watchdog", move || run_watchdog(&device, is_strong, &given))?;
        Ok(Watchdog { orders, thread, is_strong })
    }

    /// Never waits: a device that hangs is not fed.
    pub fn reset_at(&self, at: Millis) {
        let _ = self.orders.try_send(WatchdogCommand::ResetAt(at));
    }

    /// Blocks for as long as the device does.
    pub fn disarm(self) {
        if self.orders.send(WatchdogCommand::Disarm).is_err() || self.thread.join().is_err() {
            tracing::error!("cannot disarm the watchdog");
        }
    }
}

fn run_watchdog(mut device: &File, is_strong: bool, orders: &Receiver<WatchdogCommand>) {
    let (mut fed, mut runs_out, mut starves) = (0, since_boot_ms() + SECONDS_SHORT * 1000, false);
    while let Ok(order) = orders.recv() {
        let WatchdogCommand::ResetAt(at) = order else {
            if let Err(error) = device.write_all(b"V") {
                tracing::error!(%error, "cannot disarm the watchdog");
            }
            return;
        };
        let now = since_boot_ms();
        if at >= runs_out && now < fed + PERIOD {
            continue;
        }
        let seconds = (at.saturating_sub(now) / 1000).min(SECONDS_MAX);
        // What was set while nothing depended on it may be far too long.
        let is_overdue =
            is_strong && seconds < SECONDS_MIN && runs_out > now + SECONDS_SHORT * 1000;
        match feed(device, is_strong, if is_overdue { SECONDS_SHORT } else { seconds }) {
            Some(seconds) => (fed, runs_out, starves) = (now, now + seconds * 1000, false),
            None if std::mem::replace(&mut starves, true) => {}
            None => {
                tracing::warn!(
                    "not feeding the watchdog; it will reset the host unless feeding resumes"
                )
            }
        }
    }
}

/// For at most so many seconds; answers for how many.
fn feed(mut device: &File, is_strong: bool, seconds: u64) -> Option<u64> {
    // Devices have a longest timeout of their own.
    let halves = std::iter::successors(Some(seconds), |seconds| Some(seconds / 2));
    halves.take_while(|seconds| *seconds >= SECONDS_MIN).find(|seconds| {
        if is_strong {
            set_timeout(device, *seconds).is_ok()
        } else {
            device.write_all(b".").is_ok()
        }
    })
}

/// Answers what the device made of it.
fn set_timeout(device: &File, seconds: u64) -> io::Result<u64> {
    let mut seconds = libc::c_int::try_from(seconds).map_err(io::Error::other)?;
    // SAFETY: the request reads and writes one int, which lives until the call returns.
    #[expect(unsafe_code, reason = "watchdogs have no safe interface")]
    let answer = unsafe { libc::ioctl(device.as_raw_fd(), SET_TIMEOUT as _, &raw mut seconds) };
    if answer < 0 {
        return Err(io::Error::last_os_error());
    }
    u64::try_from(seconds).map_err(io::Error::other)
}

/// Intel's TCO timer resets the host at its first or its second expiry, depending on the firmware. Half the timeout
/// would reset the former kind while a run is still being frozen.
pub fn resets_in_time(identity: &str) -> bool {
    !identity.starts_with("iTCO")
}

/// What sysfs says of the watchdog at `path`; empty if nothing.
pub fn attribute(path: &Path, attribute: &str) -> String {
    let path = fs::canonicalize(path).unwrap_or_default();
    let Ok(name) = path.strip_prefix("/dev") else { return String::new() };
    let name = if name == Path::new("watchdog") { Path::new("watchdog0") } else { name };
    let said = fs::read_to_string(Path::new("/sys/class/watchdog").join(name).join(attribute));
    said.unwrap_or_default().trim().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_is_fed_only_while_there_is_time_and_disarmed_only_on_purpose() {
        let check = |left: Millis, disarms: bool| {
            let file = tempfile::NamedTempFile::new().unwrap();
            let watchdog = Watchdog::open(file.path()).unwrap();
            assert!(!watchdog.is_strong, "a file takes no timeout");
            watchdog.reset_at(since_boot_ms() + left);
            if disarms {
                watchdog.disarm();
            } else {
                drop(watchdog.orders);
                watchdog.thread.join().unwrap();
            }
            fs::read_to_string(file.path()).unwrap()
        };
        assert_eq!(check(60_000, true), ".V");
        assert_eq!(check(60_000, false), ".");
        assert_eq!(check(1_500, false), "");
    }
}
