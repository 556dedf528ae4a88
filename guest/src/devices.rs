//! Finds devices by identifier, never by the order in which they appeared.
//!
//! Disks are identified by virtio-blk serial, ports by name, and network interfaces by MAC. A
//! hot-plugged device may appear shortly after it is requested, so lookups wait for the kernel's
//! uevents.

use crate::clock;
use crate::error::{AgentError, ErrorContext as _};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fd::OwnedFd;
use rustix::io::Errno;
use rustix::net::netlink::{self, SocketAddrNetlink};
use rustix::net::{AddressFamily, RecvFlags, SocketFlags, SocketType};
use std::fs;
use std::path::{Path, PathBuf};

/// Timeout for a device to appear. Under load with TCG, a hot-plug can take over a second.
const APPEAR_TIMEOUT_NS: u64 = 20_000_000_000;

pub type Port = OwnedFd;

/// A netlink socket that receives the kernel's uevents.
pub struct Uevents(OwnedFd);

impl Uevents {
    pub fn open() -> Result<Uevents, AgentError> {
        let socket = rustix::net::socket_with(
            AddressFamily::NETLINK,
            SocketType::DGRAM,
            SocketFlags::CLOEXEC | SocketFlags::NONBLOCK,
            Some(netlink::KOBJECT_UEVENT),
        )
        .during(|| "open the uevent socket")?;
        rustix::net::bind(&socket, &SocketAddrNetlink::new(0, 1))
            .during(|| "bind the uevent socket")?;
        Ok(Uevents(socket))
    }

    /// Calls `find` immediately and after each uevent, until it returns a value or the timeout
    /// expires.
    pub fn wait_for<T>(
        &mut self,
        what: &str,
        mut find: impl FnMut() -> Result<Option<T>, AgentError>,
    ) -> Result<T, AgentError> {
        let deadline = clock::uptime_ns() + APPEAR_TIMEOUT_NS;
        loop {
            if let Some(found) = find()? {
                return Ok(found);
            }
            let left = deadline.saturating_sub(clock::uptime_ns());
            if left == 0 {
                return Err(AgentError::new(format!("{what} did not appear")));
            }
            let timeout = Timespec {
                tv_sec: (left / 1_000_000_000) as i64,
                tv_nsec: (left % 1_000_000_000) as i64,
            };
            let mut waiting = [PollFd::new(&self.0, PollFlags::IN)];
            poll(&mut waiting, Some(&timeout)).during(|| "wait for a device")?;
            self.drain();
        }
    }

    /// Discards pending uevents. They only trigger a new search of /sys for a device, so losing
    /// some to a socket overflow (ENOBUFS) is harmless.
    fn drain(&mut self) {
        let mut buffer = [0; 8192];
        while rustix::net::recv(&self.0, &mut buffer, RecvFlags::DONTWAIT).is_ok() {}
    }
}

/// Opens the virtio-serial port called `name` in non-blocking mode.
pub fn open_port(name: &str, uevents: &mut Uevents) -> Result<Port, AgentError> {
    use rustix::fs::{Mode, OFlags, open};
    let device = uevents.wait_for(&format!("virtio-serial port {name}"), || {
        Ok(find_by_attribute("/sys/class/virtio-ports", "name", name)
            .filter(|device| device.exists()))
    })?;
    let flags = OFlags::RDWR | OFlags::NONBLOCK | OFlags::CLOEXEC;
    open(&device, flags, Mode::empty()).during(|| format!("open port {name}"))
}

/// Waits for the block device with this virtio-blk serial.
pub fn disk(serial: &str, uevents: &mut Uevents) -> Result<PathBuf, AgentError> {
    uevents.wait_for(&format!("disk with serial {serial}"), || {
        Ok(find_by_attribute("/sys/block", "serial", serial).filter(|device| has_appeared(device)))
    })
}

/// Whether the disk can be opened. The kernel lists a disk in /sys slightly before it can be
/// opened, and sends a uevent once it can.
fn has_appeared(device: &Path) -> bool {
    match fs::File::open(device) {
        Ok(_) => true,
        Err(error) => {
            let errno = Errno::from_io_error(&error);
            !matches!(errno, Some(Errno::NXIO | Errno::NOENT | Errno::NODEV))
        }
    }
}

/// Waits for a network interface with any of `macs`, and returns its name. Earlier MACs take
/// precedence.
pub fn interface(macs: &[[u8; 6]], uevents: &mut Uevents) -> Result<String, AgentError> {
    let texts: Vec<String> =
        macs.iter().map(|mac| mac.map(|byte| format!("{byte:02x}")).join(":")).collect();
    let text = texts.join(" or ");
    let device = uevents.wait_for(&format!("network interface {text}"), || {
        Ok(texts.iter().find_map(|mac| find_by_attribute("/sys/class/net", "address", mac)))
    })?;
    device
        .file_name()
        .and_then(|name| name.to_str())
        .map(str::to_string)
        .ok_or_else(|| AgentError::new(format!("network interface {text} has no name")))
}

/// Returns `/dev/<entry>` for the entry of the sysfs directory `class` whose `attribute` equals
/// `value`.
fn find_by_attribute(class: &str, attribute: &str, value: &str) -> Option<PathBuf> {
    let entries = fs::read_dir(class).ok()?;
    entries.filter_map(Result::ok).find_map(|entry| {
        let found = fs::read_to_string(entry.path().join(attribute)).ok()?;
        (found.trim() == value).then(|| PathBuf::from("/dev").join(entry.file_name()))
    })
}
