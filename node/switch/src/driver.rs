//! The driver interface, which moves frames between this host's VMs and the switch.
//!
//! ```text
//! VM ─ driver ─► datapath ─► the fabric selects destinations ─► Driver::deliver ─► VM
//! ```
//!
//! There are two implementations. [`super::sockets`] needs no privileges. [`super::kernel`] lets
//! the kernel forward as much as possible.
//!
//! A VM that does not read its frames blocks no other VM. [`Fabric`] makes all forwarding
//! decisions.

use super::fabric::{DropReason, Fabric, FrameRoute};
use super::migration::{Backlog, Mirror};
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use tokio::sync::watch;

/// Maximum frame length. A longer frame from a VM is dropped, unless it is subject to TCP
/// segmentation offload.
pub const FRAME_MAX: usize = 4096;

/// Moves frames between VMs and the switch. Each VM uses only one driver: the first match in the
/// list passed to [`super::datapath::Datapath::set_drivers`].
pub trait Driver: Send + Sync {
    /// Makes the driver serve exactly the NIC sockets that the network state assigns to it. Called
    /// every second, so a socket whose setup failed is retried.
    fn follow(&self, fabric: &Arc<Fabric>);

    /// If the driver applies a new network state in the background, returns a flag that turns true
    /// when that update has finished or failed.
    fn progress(&self) -> Option<watch::Receiver<bool>> {
        None
    }

    /// Whether this driver serves the VM with this NIC socket id.
    fn serves(&self, socket_id: &str) -> bool;

    /// Sends a frame to a VM. The frame must already carry the VLAN tag that selects the VM's
    /// target NIC. Never blocks.
    fn deliver(&self, socket_id: &str, frame: Vec<u8>) -> Result<(), DropReason>;

    /// Starts copying every frame that a VM is given to `mirror`, including frames that do not pass
    /// through the switch.
    fn mirror(&self, _socket_id: &str, _mirror: &Arc<Mirror>) -> io::Result<Box<dyn Backlog>> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Whether frames from NIC `slot` of the VM `from` reach `route` without passing through the
    /// switch.
    fn has_carried(&self, from: &str, slot: u8, route: &FrameRoute) -> bool;

    /// Cumulative counts of frames that the driver dropped before they reached the switch, keyed by
    /// a reason from [`berth_metrics::node::SWITCH_LOSSES`].
    fn dropped(&self) -> BTreeMap<String, u64>;
}
