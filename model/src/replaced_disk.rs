//! Disks that a failover or a restore has replaced. They stay on their datastore for a while.
//!
//! The fleet has no record of them, so they also outlive a restore of the cell.

use crate::{Bytes, ContainerId, ContainerVm, Epoch, Timestamp, VmState, VolumeId};
use serde::{Deserialize, Serialize};

use std::fmt;

pub const RETENTION_DAYS: u64 = 7;
/// The epoch of a discard order that keeps the delta disk as a replaced disk.
pub const KEEP_EPOCH: Epoch = Epoch(u64::MAX >> 1);
/// Label in a node's copy of a spec, if the node must not create the delta disk. It is a label
/// because released nodes decode orders by position.
pub const HAS_DELTA_LABEL: &str = "berth.has-delta";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum DiskOwner {
    Container(ContainerId),
    Volume(VolumeId),
}

/// The text form is the name of the disk's directory. IDs sort by age.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ReplacedDiskId {
    pub replaced_at: Timestamp,
    pub owner: DiskOwner,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplacedDisk {
    pub id: ReplacedDiskId,
    /// The space that its files occupy.
    pub size: Bytes,
}

/// The fleet's record of a container VM's delta disks, beyond the VM's state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeltaHistory {
    /// Whether a failover has replaced the disk, and no run has started on the new one.
    pub is_blank: bool,
    /// The disk's epoch at the scan after the last restore.
    pub found: Option<Epoch>,
    /// Whether an operator has chosen the disk since a failover last replaced it.
    pub is_chosen: bool,
}

impl ReplacedDiskId {
    pub fn parse(text: &str) -> Option<ReplacedDiskId> {
        let (time, owner) = text.split_once('-')?;
        let volume = owner.parse().ok().map(DiskOwner::Volume);
        let owner = volume.or_else(|| owner.parse().ok().map(DiskOwner::Container))?;
        let id = ReplacedDiskId { replaced_at: Timestamp(time.parse().ok()?), owner };
        (id.to_string() == text).then_some(id)
    }

    pub const fn expires_at(self) -> Timestamp {
        Timestamp(self.replaced_at.0.saturating_add(RETENTION_DAYS * 24 * 3600 * 1000))
    }
}

impl fmt::Display for ReplacedDiskId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.owner {
            DiskOwner::Container(id) => write!(f, "{}-{id}", self.replaced_at.0),
            DiskOwner::Volume(id) => write!(f, "{}-{id}", self.replaced_at.0),
        }
    }
}

impl ContainerVm {
    /// Whether an earlier run has used the current delta disk. The disk of a system VM holds no
    /// data, and never counts.
    pub fn has_used_delta(&self) -> bool {
        let history = self.extension.delta_history();
        let has_run = self.ended_before.is_some()
            || history.is_some_and(|it| it.found.is_some())
            || matches!(self.state, VmState::Exited { started_at: Some(_), .. })
            || matches!(&self.state, VmState::Waiting { ended: Some(run), .. } if run.started_at.is_some());
        has_run && !history.is_some_and(|it| it.is_blank) && !self.is_system_vm()
    }
}
