//! The hypervisor operations for live migration.
//!
//! ```text
//!  source:  send ─── state ───►  Hypervisor::receive  :target
//!           gone_out             came_in       both are paused, and neither holds the disks
//!                   go_on on one of them; the other is powered off
//! ```

use super::{GuestStream, MonitorError, RunningVm};
use berth_model::handover::MachineModel;
use berth_model::migration::Progress;
use berth_model::{Bytes, Timestamp, VolumeId};
use std::sync::Arc;

/// A VM that waits for incoming state. It stays paused until [`Migratable::go_on`], even across a node
/// restart.
pub struct IncomingVm {
    pub machine: Arc<dyn RunningVm>,
    /// Takes what [`Migratable::send`] gives, and is shut down behind it.
    pub state: Box<dyn GuestStream>,
}

/// The live migration operations of a VM.
#[async_trait::async_trait]
pub trait Migratable: Send + Sync {
    /// Whether its guest has a device to give memory back with.
    async fn has_balloon(&self) -> Result<bool, MonitorError>;

    /// What its guest sees of it; `None` if all machines of this hypervisor are alike.
    async fn model(&self) -> Result<Option<MachineModel>, MonitorError> {
        Ok(None)
    }

    /// Begins to give out its state while it runs, at most `bandwidth` a second, and halts for the last of it. Where
    /// the stream is dropped before that is out, it goes on by itself.
    async fn send(&self, bandwidth: Option<Bytes>) -> Result<Box<dyn GuestStream>, MonitorError>;

    /// After [`Migratable::send`]: waits until all is out and it stays halted; answers since when it is.
    async fn gone_out(&self) -> Result<Timestamp, MonitorError>;

    /// Waits until all of another's state is in it.
    async fn came_in(&self) -> Result<(), MonitorError>;

    /// Ends what it gives out, takes its disks and runs. Repeating it is harmless.
    async fn go_on(&self) -> Result<(), MonitorError>;

    /// Has its guest tell its neighbours where it is now.
    async fn announce(&self) -> Result<(), MonitorError>;

    /// How far its disks and its `memory` have gone out, if it can say.
    async fn progress(&self, _memory: Bytes) -> Option<Progress> {
        None
    }

    /// `None` if it cannot take disks along.
    fn mirroring(&self) -> Option<&dyn Mirroring> {
        None
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CopiedDisk {
    Delta,
    Volume(VolumeId),
}

/// What a machine does for disks that the other does not reach. [`Migratable::go_on`] ends all of it.
#[async_trait::async_trait]
pub trait Mirroring: Send + Sync {
    /// Of one that waits: for each of these a stream by which the other machine writes it.
    async fn take(&self, disks: &[CopiedDisk]) -> Result<Vec<Box<dyn GuestStream>>, MonitorError>;

    /// After [`Migratable::came_in`]: nobody writes them any more.
    async fn has_taken(&self) -> Result<(), MonitorError>;

    /// Begins to copy each through its stream, at most `bandwidth` a second beside what its guest writes.
    async fn mirror(
        &self,
        disks: Vec<(CopiedDisk, Box<dyn GuestStream>)>,
        bandwidth: Option<Bytes>,
    ) -> Result<(), MonitorError>;

    /// Whether every copy has all, and gets what is written. An error if one broke off.
    async fn is_in_step(&self) -> Result<bool, MonitorError>;

    /// After [`Migratable::send`]: waits for the halt, makes the copies complete, and lets the last of its state go.
    async fn switch_over(&self) -> Result<(), MonitorError>;
}
