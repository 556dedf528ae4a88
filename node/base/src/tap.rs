//! Tap devices. A tap disappears when the last process closes it, so it needs no clean-up. This
//! module only opens taps; berth's switch process brings them up and connects them to a network.

use crate::readiness::register;
use rustix::ioctl::{IntegerSetter, Opcode, Updater, ioctl, opcode};
use std::collections::HashSet;
use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::OpenOptionsExt as _;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

const DEVICE: &str = "/dev/net/tun";
/// The `TUNSETIFF` ioctl. Its opcode declares an integer argument, but it reads and writes an
/// [`Ifreq`].
const TUNSETIFF: Opcode = opcode::write::<i32>(b'T', 202);
/// The ioctl that sets a tap's offload flags.
const TUNSETOFFLOAD: Opcode = opcode::write::<u32>(b'T', 208);
/// `IFF_TAP | IFF_NO_PI`: Ethernet frames without a packet information prefix.
const TAP_FLAGS: u16 = 0x1002;
/// Prefixes each frame with a `virtio_net_hdr`.
const IFF_VNET_HDR: u16 = 0x4000;

/// The kernel's `struct ifreq`.
#[repr(C)]
struct Ifreq {
    name: [u8; 16],
    flags: u16,
    rest: [u8; 22],
}

/// Creates a tap, or opens an existing tap that is not in use. If `vnet_hdr` is set, each frame is
/// preceded by a `virtio_net_hdr`, as QEMU expects.
pub fn open(name: &str, vnet_hdr: bool) -> io::Result<OwnedFd> {
    let flags = if vnet_hdr { TAP_FLAGS | IFF_VNET_HDR } else { TAP_FLAGS };
    let mut request = Ifreq { name: [0; 16], flags, rest: [0; 22] };
    // The last byte is reserved for the terminating NUL.
    let name_field = request.name[..15].get_mut(..name.len()).ok_or(io::ErrorKind::InvalidInput)?;
    name_field.copy_from_slice(name.as_bytes());
    let mut options = File::options();
    let file = options.read(true).write(true).custom_flags(libc::O_NONBLOCK).open(DEVICE)?;
    // SAFETY: the kernel reads and writes a whole `struct ifreq`, and `Ifreq` has that layout.
    #[expect(unsafe_code, reason = "only an ioctl can attach a file to a tap")]
    unsafe {
        ioctl(&file, Updater::<TUNSETIFF, Ifreq>::new(&mut request))?;
    }
    Ok(file.into())
}

/// Filters `names` to the network interfaces that exist. Needs no privileges.
///
/// Call this before passing interface names to an ioctl. An ioctl on an interface that does not
/// exist is slow, because the kernel runs modprobe twice and waits for it.
pub fn existing(names: impl IntoIterator<Item = String>) -> io::Result<Vec<String>> {
    let mut names = names.into_iter().peekable();
    if names.peek().is_none() {
        return Ok(Vec::new());
    }
    let table = std::fs::read("/proc/thread-self/net/dev")?;
    let table = String::from_utf8_lossy(&table);
    let all: HashSet<&str> =
        table.lines().filter_map(|line| Some(line.split_once(':')?.0.trim_start())).collect();
    Ok(names.filter(|name| all.contains(name.as_str())).collect())
}

/// Returns whether any of the named network interfaces exists. Needs no privileges.
pub fn any_exists(names: impl IntoIterator<Item = String>) -> bool {
    existing(names).is_ok_and(|found| !found.is_empty())
}

/// A tap that this process reads and writes itself.
pub struct Trunk(AsyncFd<OwnedFd>);

impl Trunk {
    /// Opens the tap without `virtio_net_hdr`. Must be called inside a runtime.
    pub fn open(name: &str) -> io::Result<Trunk> {
        Ok(Trunk(register(open(name, false)?)?))
    }

    /// Opens the tap with checksum and TCP segmentation offloads. A `virtio_net_hdr` precedes each
    /// frame in both directions.
    pub fn with_offloads(name: &str) -> io::Result<Trunk> {
        const OFFLOADS: u32 = libc::TUN_F_CSUM | libc::TUN_F_TSO4 | libc::TUN_F_TSO6;
        let tap = open(name, true)?;
        // SAFETY: the argument of this ioctl is a bit mask, not a pointer.
        #[expect(unsafe_code, reason = "only an ioctl enables offloads")]
        unsafe {
            ioctl(&tap, IntegerSetter::<TUNSETOFFLOAD>::new_usize(OFFLOADS as usize))?;
        }
        Ok(Trunk(register(tap)?))
    }

    /// Reads the next frame and returns its length. Cancellation-safe.
    pub async fn read(&self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.async_io(Interest::READABLE, |tap| Ok(rustix::io::read(tap, &mut *buffer)?)).await
    }

    /// Writes one frame without blocking.
    pub fn write(&self, frame: &[u8]) -> io::Result<()> {
        rustix::io::write(self.0.get_ref(), frame)?;
        Ok(())
    }
}

#[doc(hidden)]
pub use crate::compat::in_tap::*;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_existing_interfaces_are_listed() {
        let names = ["l", "lo", "face", "no-such-tap"].map(str::to_owned);
        assert_eq!(existing(names).unwrap(), ["lo"]);
    }
}
