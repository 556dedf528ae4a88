//! Finds out whether the kernel driver would work on this machine, without changing anything.

use super::filter::{FilterSpec, NftFilter};
use super::packet_socket::PacketSocket;
use rustix::thread::{UnshareFlags, unshare_unsafe};
use std::io;

/// Creates a tap and the driver's nftables rules in a temporary network namespace. Blocks.
pub fn probe_kernel_driver() -> io::Result<()> {
    let probe = std::thread::spawn(|| {
        // SAFETY: `unshare` is unsafe only for the file descriptor table, which stays shared.
        #[expect(unsafe_code, reason = "rustix has no safe unshare")]
        unsafe {
            unshare_unsafe(UnshareFlags::NEWNET)?;
        }
        PacketSocket::open()?;
        berth_node_base::tap::open("probe", true)?;
        NftFilter::open()?.apply(&FilterSpec::default())
    });
    probe.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// Whether the host's iptables rules apply to bridged frames. Docker Engine's rules would drop the
/// frames of container VMs.
pub fn firewall_sees_bridges() -> bool {
    let setting = std::fs::read_to_string("/proc/sys/net/bridge/bridge-nf-call-iptables");
    setting.is_ok_and(|text| text.trim() == "1")
}
