//! What carries frames between machines of this host and its switch: one trait, two
//! implementations.
//!
//! ```text
//! machine ─ Driver ─► Wires::take_from_machine ─► Fabric says whereto ─► Driver::give ─► machine
//! ```
//! [`super::sockets`] needs no rights. [`super::kernel`] lets the kernel carry what it can.
//!
//! Promises: a machine that takes nothing holds up nobody. Does not: decide; that is [`Fabric`]'s.

use super::fabric::{Fabric, Lost, Way};
use std::collections::BTreeMap;
use std::sync::Arc;

/// One that serves a machine has it alone: whichever comes first in [`super::wires::Wires::drive`].
pub trait Driver: Send + Sync {
    /// Serves its cables of this state and no others. Called again each second: what failed is
    /// tried again.
    fn follow(&self, fabric: &Arc<Fabric>);

    /// Whether the machine with this word is its own.
    fn serves(&self, word: &str) -> bool;

    /// Gives a frame to a machine, tagged as its NIC wants it. Never waits.
    fn give(&self, word: &str, frame: Vec<u8>) -> Result<(), Lost>;

    /// Whether a frame that this machine sent, from its NIC `slot`, went there without the switch.
    fn has_carried(&self, from: &str, slot: u8, way: &Way) -> bool;

    /// Frames that it dropped and the switch never saw, since it began: by one of
    /// [`berth_metrics::node::SWITCH_LOSSES`].
    fn dropped(&self) -> BTreeMap<String, u64>;
}
