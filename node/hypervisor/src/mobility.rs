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

/// The target VM of a live migration, waiting for the source VM's state. It stays paused until
/// [`Migratable::go_on`], even across a node restart.
pub struct IncomingVm {
    pub machine: Arc<dyn RunningVm>,
    /// The caller writes the source VM's state, as produced by [`Migratable::send`], to this
    /// stream, and shuts the stream down after the last byte.
    pub state: Box<dyn GuestStream>,
}

/// The live migration operations of a VM.
#[async_trait::async_trait]
pub trait Migratable: Send + Sync {
    /// Returns whether the guest has a memory balloon device.
    async fn has_balloon(&self) -> Result<bool, MonitorError>;

    /// Returns the number of the VM's vCPUs, including any that the guest does not use, or `None`
    /// if it is always the planned number.
    async fn vcpus(&self) -> Result<Option<u64>, MonitorError> {
        Ok(None)
    }

    /// Returns the machine model that the guest sees, or `None` if all VMs of this hypervisor have
    /// the same model.
    async fn model(&self) -> Result<Option<MachineModel>, MonitorError> {
        Ok(None)
    }

    /// Starts an outgoing live migration and returns the stream of VM state, limited to `bandwidth`
    /// per second. The VM pauses for the final pass. If the stream is dropped before the migration
    /// completes, the VM resumes automatically.
    async fn send(&self, bandwidth: Option<Bytes>) -> Result<Box<dyn GuestStream>, MonitorError>;

    /// On the source, after [`Migratable::send`]: waits until all state has been sent. The VM stays
    /// paused. Returns the time at which it paused.
    async fn gone_out(&self) -> Result<Timestamp, MonitorError>;

    /// On the target: waits until all of the source VM's state has been received.
    async fn came_in(&self) -> Result<(), MonitorError>;

    /// Cancels any outgoing migration, acquires the VM's disks and resumes the guest. Idempotent.
    async fn go_on(&self) -> Result<(), MonitorError>;

    /// Makes the guest announce its new location to the network after a migration.
    async fn announce(&self) -> Result<(), MonitorError>;

    /// Returns how much of the VM's disks and `memory` has been sent, if known.
    async fn progress(&self, _memory: Bytes) -> Option<Progress> {
        None
    }

    /// Returns the storage migration operations, or `None` if this VM's disks cannot be migrated.
    fn mirroring(&self) -> Option<&dyn Mirroring> {
        None
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CopiedDisk {
    Delta,
    Volume(VolumeId),
}

/// Copies the VM's disks that the target host cannot reach, as part of a live migration.
/// [`Migratable::go_on`] stops all such copying.
#[async_trait::async_trait]
pub trait Mirroring: Send + Sync {
    /// On the target VM: returns a stream for each of `disks`, through which the source writes that
    /// disk.
    async fn take(&self, disks: &[CopiedDisk]) -> Result<Vec<Box<dyn GuestStream>>, MonitorError>;

    /// On the target VM, after [`Migratable::came_in`]: stops accepting the source VM's writes to
    /// the copied disks.
    async fn has_taken(&self) -> Result<(), MonitorError>;

    /// On the source VM: starts mirroring each disk through its stream. `bandwidth` per second
    /// limits the bulk copy, but not the guest's own writes.
    async fn mirror(
        &self,
        disks: Vec<(CopiedDisk, Box<dyn GuestStream>)>,
        bandwidth: Option<Bytes>,
    ) -> Result<(), MonitorError>;

    /// Returns whether every mirror has finished its bulk copy and is receiving the guest's writes.
    /// Fails if a mirror has failed.
    async fn is_in_step(&self) -> Result<bool, MonitorError>;

    /// On the source VM, after [`Migratable::send`]: waits for the guest to pause, finishes copying
    /// its disks to the target, and then lets the hypervisor send the final VM state.
    async fn switch_over(&self) -> Result<(), MonitorError>;
}
