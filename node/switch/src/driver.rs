//! The driver interface, which moves frames between this host's VMs and the switch.
//!
//! ```text
//! VM ─ driver ─► datapath ─► the fabric selects destinations ─► Driver::give ─► VM
//! ```
//!
//! There are two implementations. [`super::sockets`] needs no privileges. [`super::kernel`] lets
//! the kernel forward as much as possible.
//!
//! A VM that does not read its frames blocks no other VM. [`Fabric`] makes all forwarding
//! decisions.

use super::fabric::{DropReason, Fabric, FrameRoute};
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::sync::watch;

/// Longer frames from a VM are dropped, unless they are to be segmented.
pub const FRAME_MAX: usize = 4096;

/// One that serves a machine has it alone: whichever comes first in [`super::datapath::Datapath::drive`].
pub trait Driver: Send + Sync {
    /// Serves exactly this driver's NIC sockets in the state. Called every second, so failures are
    /// retried.
    fn follow(&self, fabric: &Arc<Fabric>);

    /// For a driver that follows in the background: turns true when it has finished or failed.
    fn progress(&self) -> Option<watch::Receiver<bool>> {
        None
    }

    /// Whether the gateway keeps the connections of its VMs in user space too.
    fn is_in_user_space(&self) -> bool {
        false
    }

    /// Whether the machine with this word is its own.
    fn serves(&self, word: &str) -> bool;

    /// Gives a frame to a machine, tagged as its NIC wants it. Never waits.
    fn give(&self, word: &str, frame: Vec<u8>) -> Result<(), DropReason>;

    /// Whether a frame that this machine sent, from its NIC `slot`, went there without the switch.
    fn has_carried(&self, from: &str, slot: u8, way: &FrameRoute) -> bool;

    /// Frames that it dropped and the switch never saw, since it began: by one of
    /// [`berth_metrics::node::SWITCH_LOSSES`].
    fn dropped(&self) -> BTreeMap<String, u64>;
}
