//! Decides whether taps use vhost-net, which moves frames in the host's kernel instead of in QEMU.

use std::fs::File;
use std::io;

const DEVICE: &str = "/dev/vhost-net";

/// Whether this host can use vhost-net. QEMU opens the device itself, before it enters its jail.
pub fn check() -> io::Result<()> {
    if !is_supported(&rustix::system::uname().release().to_string_lossy()) {
        return Err(io::Error::other("vhost-net is used with Linux 6.4 or newer"));
    }
    let opened = File::options().read(true).write(true).open(DEVICE);
    opened.map(drop).map_err(|error| io::Error::other(format!("cannot open {DEVICE}: {error}")))
}

/// Whether this kernel release is at least 6.4, which berth requires for vhost-net. In older
/// kernels, the vhost worker is a kernel thread: it is not moved when a spare VM joins its run's
/// control group, and it keeps running when the VM's control group is frozen. Those kernels may
/// also lack the virtio feature "ring reset", without which a VM cannot migrate to this host from a
/// host that does not use vhost-net.
fn is_supported(release: &str) -> bool {
    let numbers = release.split(['.', '-']).map_while(|number| number.parse::<u32>().ok());
    numbers.ge([6, 4])
}

#[cfg(test)]
mod tests {
    #[test]
    fn kernel_releases_are_compared_numerically() {
        let releases = ["6.4.0", "6.12.43+deb13-amd64", "7.0-rc1", "6.1.0-48-amd64", "5.14.0", ""];
        assert_eq!(releases.map(super::is_supported), [true, true, true, false, false, false]);
    }
}
