//! The kernel watchdog, which resets the host if the keeper cannot honour its leases.
//!
//! Guarantees:
//! - Each feed sets the timeout so that it expires before any lease that an executing run depends
//!   on.
//! - Fences are strong only if the timer is known to run, and to reset the host in time. Any other
//!   device is still fed.
//! - Only [`Watchdog::disarm`] disarms it, so a crashed keeper must restart within seconds.

use super::KeeperError;
use berth_node_base::clock::{Millis, since_boot_ms};
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::fd::AsRawFd as _;
use std::path::Path;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread::JoinHandle;

/// The ioctl that sets the watchdog's timeout. With some drivers, it does not start the timer.
const WDIOC_SETTIMEOUT: u32 = 0xc004_5706;
/// Reads the driver's `struct watchdog_info`.
const WDIOC_GETSUPPORT: u32 = 0x8028_5700;
/// Driver option flag: the timer keeps running if the keeper crashes.
const WDIOF_MAGICCLOSE: u32 = 0x100;
/// Identity string of the `ipmi_watchdog` driver, which supports magic close but does not report
/// `WDIOF_MAGICCLOSE` or any other option flag.
const IPMI: &str = "IPMI";
/// A watchdog device must support a timeout this short, in seconds, because a lease of the minimum
/// duration may have only this much time left.
const SECONDS_SHORT: u64 = 3;
/// Shortest watchdog timeout to set, in seconds. With less time left until the reset deadline, the
/// watchdog is not fed, and its previous timeout runs out.
const SECONDS_MIN: u64 = 2;
const SECONDS_MAX: u64 = 60;
/// Minimum interval between watchdog feeds. A feed that moves the reset deadline earlier is exempt.
const PERIOD: Millis = 500;

pub(super) struct Watchdog {
    commands: SyncSender<WatchdogCommand>,
    thread: JoinHandle<()>,
    /// Whether the device is known to reset the host before a lease expires.
    pub is_strong: bool,
}

/// A command for the watchdog thread.
enum WatchdogCommand {
    ResetAt(Millis),
    Disarm,
}

impl Watchdog {
    /// Opens and arms the watchdog.
    pub fn open(path: &Path) -> Result<Watchdog, KeeperError> {
        // With `nowayout`, the device cannot be disarmed and would reset the host whenever the
        // keeper exits.
        if attribute(path, "nowayout") == "1" {
            return Err(KeeperError::NoWayOut(path.to_owned()));
        }
        let device = File::options().write(true).open(path);
        let device =
            device.map_err(|source| KeeperError::Watchdog { path: path.to_owned(), source })?;
        let weakness = match arm(&device, SECONDS_SHORT)
            .and_then(|set| Ok((set, support(&device)?)))
        {
            Err(error) => Some(format!("its timer cannot be set and started: {error}")),
            Ok((set, _)) if set > SECONDS_SHORT => Some(format!("its shortest timeout is {set} s")),
            Ok((_, (options, identity))) if identity != IPMI && options & WDIOF_MAGICCLOSE == 0 => {
                Some(format!("{identity} stops when the keeper crashes"))
            }
            Ok((_, (_, identity))) => weakness(&identity),
        };
        let is_strong = weakness.is_none();
        if let Some(reason) = weakness {
            tracing::warn!(device = %path.display(), reason, "the watchdog does not guarantee a reset \
                within {SECONDS_SHORT} s; fences are weak");
        }
        let (commands, receiver) = sync_channel(4);
        let thread =
            super::thread("watchdog", move || run_watchdog(&device, is_strong, &receiver))?;
        Ok(Watchdog { commands, thread, is_strong })
    }

    /// Sets the reset deadline without blocking. If the device hangs, the request is dropped.
    pub fn reset_at(&self, at: Millis) {
        let _ = self.commands.try_send(WatchdogCommand::ResetAt(at));
    }

    /// Disarms the watchdog. Blocks if the device hangs.
    pub fn disarm(self) {
        if self.commands.send(WatchdogCommand::Disarm).is_err() || self.thread.join().is_err() {
            tracing::error!("cannot disarm the watchdog");
        }
    }
}

fn run_watchdog(mut device: &File, is_strong: bool, commands: &Receiver<WatchdogCommand>) {
    let (mut fed_at, mut expires_at, mut is_starving) =
        (0, since_boot_ms() + SECONDS_SHORT * 1000, false);
    while let Ok(command) = commands.recv() {
        let WatchdogCommand::ResetAt(at) = command else {
            if let Err(error) = device.write_all(b"V") {
                tracing::error!(%error, "cannot disarm the watchdog");
            }
            return;
        };
        let now = since_boot_ms();
        if at >= expires_at && now < fed_at + PERIOD {
            continue;
        }
        let seconds = (at.saturating_sub(now) / 1000).min(SECONDS_MAX);
        // If the reset deadline is imminent but the device's timer still has long to run, shorten
        // the timer. It may have been set while no run depended on a lease.
        let is_overdue =
            is_strong && seconds < SECONDS_MIN && expires_at > now + SECONDS_SHORT * 1000;
        match feed(device, is_strong, if is_overdue { SECONDS_SHORT } else { seconds }) {
            Some(seconds) => (fed_at, expires_at, is_starving) = (now, now + seconds * 1000, false),
            None if std::mem::replace(&mut is_starving, true) => {}
            None => {
                tracing::warn!(
                    "not feeding the watchdog; it will reset the host unless feeding resumes"
                )
            }
        }
    }
}

/// Feeds the watchdog with a timeout of at most `seconds`. Returns the timeout that was used.
fn feed(mut device: &File, is_strong: bool, seconds: u64) -> Option<u64> {
    // Each device has a maximum timeout, so halve the value until the device accepts it.
    let halves = std::iter::successors(Some(seconds), |seconds| Some(seconds / 2));
    halves.take_while(|seconds| *seconds >= SECONDS_MIN).find(|seconds| {
        if is_strong { arm(device, *seconds).is_ok() } else { device.write_all(b".").is_ok() }
    })
}

/// Sets the timeout, sends a keep-alive, and returns the timeout that the device chose. The
/// keep-alive is needed because `ipmi_watchdog` starts its timer only then, also after a BMC
/// restart. Fails if the BMC refuses the keep-alive.
fn arm(mut device: &File, seconds: u64) -> io::Result<u64> {
    let set = set_timeout(device, seconds)?;
    device.write_all(b".").map(|()| set)
}

/// The driver's option flags and identity.
fn support(device: &File) -> io::Result<(u32, String)> {
    // `struct watchdog_info`: the options, the firmware version and the identity.
    let mut info = [0_u8; 40];
    // SAFETY: the ioctl writes the 40 bytes of `info`, which outlives the call.
    #[expect(unsafe_code, reason = "watchdogs have no safe interface")]
    let result =
        unsafe { libc::ioctl(device.as_raw_fd(), WDIOC_GETSUPPORT as _, info.as_mut_ptr()) };
    if result < 0 {
        return Err(io::Error::last_os_error());
    }
    let [a, b, c, d, _, _, _, _, identity @ ..] = info;
    let identity = String::from_utf8_lossy(&identity).trim_end_matches('\0').to_owned();
    Ok((u32::from_ne_bytes([a, b, c, d]), identity))
}

/// Returns the timeout that the device actually set.
fn set_timeout(device: &File, seconds: u64) -> io::Result<u64> {
    let mut seconds = libc::c_int::try_from(seconds).map_err(io::Error::other)?;
    // SAFETY: the ioctl reads and writes one int, which outlives the call.
    #[expect(unsafe_code, reason = "watchdogs have no safe interface")]
    let result =
        unsafe { libc::ioctl(device.as_raw_fd(), WDIOC_SETTIMEOUT as _, &raw mut seconds) };
    if result < 0 {
        return Err(io::Error::last_os_error());
    }
    u64::try_from(seconds).map_err(io::Error::other)
}

/// Whether the watchdog with this identity resets the host when its timeout expires. `false` for
/// Intel's TCO timer, which resets on the first or second expiry, depending on the firmware.
/// Halving the timeout is no fix: a timer that resets on first expiry would fire while a run is
/// still being frozen.
pub fn resets_in_time(identity: &str) -> bool {
    !identity.starts_with("iTCO")
}

/// Returns the reason why the watchdog driver with this identity may fail to reset the host in time
/// although its timer runs, or `None` if it is reliable.
pub fn weakness(identity: &str) -> Option<String> {
    weakness_in(Path::new("/sys"), identity)
}

fn weakness_in(sys: &Path, identity: &str) -> Option<String> {
    if !resets_in_time(identity) {
        return Some(format!("{identity} may reset after twice its timeout"));
    }
    // Accept only `action=reset` and `pretimeout=0`: `ipmi_watchdog` reports no error if the BMC
    // rejects another action or a pre-timeout.
    let resets =
        ipmi_parameter(sys, "action") == "reset" && ipmi_parameter(sys, "pretimeout") == "0";
    (identity == IPMI && !resets)
        .then(|| "ipmi_watchdog is not loaded with action=reset and pretimeout=0".to_owned())
}

/// Reads a sysfs attribute of the watchdog at `path`. Returns an empty string if the attribute is
/// missing.
pub fn attribute(path: &Path, attribute: &str) -> String {
    let path = fs::canonicalize(path).unwrap_or_default();
    let Ok(name) = path.strip_prefix("/dev") else { return String::new() };
    attribute_in(Path::new("/sys"), name, attribute)
}

fn attribute_in(sys: &Path, name: &Path, attribute: &str) -> String {
    let is_first = name == Path::new("watchdog");
    let class =
        sys.join("class/watchdog").join(if is_first { Path::new("watchdog0") } else { name });
    // `ipmi_watchdog` is not in the sysfs watchdog class. It owns `/dev/watchdog` unless another
    // driver registered first.
    if is_first && !class.exists() && sys.join("module/ipmi_watchdog").exists() {
        return match attribute {
            "identity" => IPMI.to_owned(),
            _ => ipmi_parameter(sys, attribute).replace('Y', "1").replace('N', "0"),
        };
    }
    fs::read_to_string(class.join(attribute)).unwrap_or_default().trim().to_owned()
}

fn ipmi_parameter(sys: &Path, name: &str) -> String {
    let file = sys.join("module/ipmi_watchdog/parameters").join(name);
    fs::read_to_string(file).unwrap_or_default().trim().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ipmi_watchdog_gives_strong_fences_only_with_reset_action_and_no_pretimeout() {
        let sys = tempfile::tempdir().unwrap();
        let set = |file: &str, value: &str| {
            let file = sys.path().join(file);
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, format!("{value}\n")).unwrap();
        };
        let read = |attribute| attribute_in(sys.path(), Path::new("watchdog"), attribute);
        assert!(
            weakness_in(sys.path(), IPMI).is_some(),
            "a watchdog with unknown parameters is weak"
        );
        for (action, pretimeout, is_strong) in
            [("reset", "0", true), ("none", "0", false), ("reset", "5", false)]
        {
            set("module/ipmi_watchdog/parameters/action", action);
            set("module/ipmi_watchdog/parameters/pretimeout", pretimeout);
            assert_eq!(weakness_in(sys.path(), &read("identity")).is_none(), is_strong);
        }
        set("module/ipmi_watchdog/parameters/nowayout", "Y");
        assert_eq!(read("nowayout"), "1");
        set("class/watchdog/watchdog0/identity", "iTCO_wdt");
        assert!(weakness_in(sys.path(), &read("identity")).unwrap().contains("twice"));
    }

    #[test]
    fn watchdog_is_fed_only_before_deadline_and_disarmed_only_explicitly() {
        let check = |left: Millis, disarms: bool| {
            let file = tempfile::NamedTempFile::new().unwrap();
            let watchdog = Watchdog::open(file.path()).unwrap();
            assert!(!watchdog.is_strong, "a regular file does not support a watchdog timeout");
            watchdog.reset_at(since_boot_ms() + left);
            if disarms {
                watchdog.disarm();
            } else {
                drop(watchdog.commands);
                watchdog.thread.join().unwrap();
            }
            fs::read_to_string(file.path()).unwrap()
        };
        assert_eq!(check(60_000, true), ".V");
        assert_eq!(check(60_000, false), ".");
        assert_eq!(check(1_500, false), "");
    }
}
