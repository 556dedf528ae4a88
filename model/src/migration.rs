//! Live migration: moving a run to another host without stopping it.
//!
//! ```text
//!  Migrate ─► source: Want::Send ─── memory ───► target: Want::Receive
//!                          └─► <container>/migration.<name>: "moved" or "stayed", the first write wins ◄─┘
//!                                   └─► VmMoved or VmStayed, from either node
//! ```
//!
//! A run keeps its epoch, and therefore its log. The target writes "moved" once it has the whole
//! VM, and only then resumes it. Either node writes "stayed" to abort, and only then does the
//! source resume. So the two nodes decide without a leader, and the fleet learns the outcome
//! afterwards. If the delta disk and its directory are copied, the source's directory is
//! authoritative, and the target asks the source to write "moved".

use crate::ids::{DatastoreId, HostId, VolumeId};
use crate::revision::Incarnation;
use crate::stream::ImageTransferOrder;
use crate::units::Bytes;
use serde::{Deserialize, Serialize};
use std::fmt;

/// Label of hosts whose nodes support live migration. Its value identifies the host's hypervisor
/// version and configuration, and VMs can migrate between hosts with the same value.
pub const MIGRATES_LABEL: &str = "berth.migrates";

/// Parses the version from a machine type such as `pc-q35-7.2`.
pub fn q35_version(machine_type: &str) -> Option<(u32, u32)> {
    let (major, minor) = machine_type.strip_prefix("pc-q35-")?.split_once('.')?;
    Some((major.parse().ok()?, minor.parse().ok()?))
}

/// Whether two values of [`MIGRATES_LABEL`] differ only in that the target's QEMU is newer.
pub fn is_upgrade(source: &str, target: &str) -> bool {
    fn parts(label: &str) -> Option<((u32, u32), &str)> {
        let label = label.strip_prefix("qemu.")?;
        let (end, _) = label.match_indices('.').nth(1)?;
        Some((q35_version(&label[..end])?, &label[end..]))
    }
    parts(source).zip(parts(target)).is_some_and(|(from, to)| from.0 < to.0 && from.1 == to.1)
}

/// Like [`is_upgrade`], for RHEL's machine types, such as `pc-q35-rhel9.2.0`.
pub fn is_rhel_upgrade(source: &str, target: &str) -> bool {
    fn parts(label: &str) -> Option<([u32; 3], &str)> {
        let mut parts = label.strip_prefix("qemu.pc-q35-rhel")?.splitn(4, '.');
        let mut number = || parts.next()?.parse().ok();
        Some(([number()?, number()?, number()?], parts.next()?))
    }
    parts(source).zip(parts(target)).is_some_and(|(from, to)| from.0 < to.0 && from.1 == to.1)
}

/// Label of hosts whose nodes support storage migration, which copies disks that the other host
/// cannot reach.
pub const MIRRORS_LABEL: &str = "berth.mirrors";

/// Label of hosts whose nodes can receive a VM that leaves a datastore which they reach.
pub const MOVES_DISKS_LABEL: &str = "berth.moves-disks";

/// Identifies a migration uniquely, even across restores and recoveries of the cell's state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct MigrationNumber {
    pub incarnation: Incarnation,
    /// The migration's sequence number since the cell was created, restored or recovered, starting
    /// at 1.
    pub count: u64,
}

/// The instructions that both nodes of a live migration receive.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MigrationOrder {
    pub number: MigrationNumber,
    pub from: HostId,
    pub to: HostId,
    /// `address:port` of the target's stream listener.
    pub address: String,
    /// Bandwidth limit in bytes per second. `None` means no limit.
    pub bandwidth: Option<Bytes>,
    /// Timeout after which each node aborts the migration.
    pub seconds: u32,
    /// Whether the nodes must abort the migration. This has no effect if they have already decided
    /// on which host the VM continues.
    pub cancelled: bool,
    pub copies: Copies,
}

/// The disks that a migration must copy because the target host cannot reach them, each with the
/// datastore to which it is copied.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Copies {
    /// The destination of the delta disk and the other files in its directory.
    pub delta: Option<DatastoreId>,
    pub volumes: Vec<(VolumeId, DatastoreId)>,
    /// An order to copy the container's image too, so that later starts of the container can use
    /// it. Set only if the migration also copies a disk.
    pub image: Option<ImageTransferOrder>,
}

/// Transfer progress of memory and disks, as known to the source. Guest writes during the migration
/// increase both `left` and `total`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    pub left: Bytes,
    pub total: Bytes,
}

/// The duration, downtime and transferred bytes of a migration, as known to the reporting node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MigrationCost {
    pub total_ms: u64,
    /// Time from the pause on the source until the guest resumed on the target.
    pub downtime_ms: u64,
    pub sent: Bytes,
}

impl Copies {
    pub fn is_empty(&self) -> bool {
        self.delta.is_none() && self.volumes.is_empty()
    }

    /// Returns the datastore to which this volume is copied, if any.
    pub fn of_volume(&self, id: VolumeId) -> Option<DatastoreId> {
        self.volumes.iter().find(|(volume, _)| *volume == id).map(|(_, datastore)| *datastore)
    }
}

/// The displayed migration number is safe to use in a file name.
impl fmt::Display for MigrationNumber {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.incarnation.0, self.count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn upgrade_requires_newer_qemu_with_same_devices() {
        let check =
            |target: &str| is_upgrade("qemu.pc-q35-7.2.kvm.switch", &format!("qemu.{target}"));
        assert!(check("pc-q35-10.0.kvm.switch"));
        for other in ["pc-q35-7.1.kvm.switch", "pc-q35-10.0.tcg.switch", "pc-q35-10.0", "x"] {
            assert!(!check(other), "{other}");
        }
        assert_eq!(q35_version("pc-q35-7.2,firmware=/etc/shadow"), None);
    }

    #[test]
    fn rhel_upgrade_requires_newer_rhel_machine_type() {
        let label = |version: &str| format!("qemu.pc-q35-{version}.kvm.kernel");
        for (from, to, fits) in [
            ("rhel9.2.0", "rhel9.4.0", true),
            ("rhel9.6.0", "rhel10.0.0", true),
            ("rhel9.4.0", "rhel9.2.0", false),
            ("7.2", "rhel9.2.0", false),
            ("rhel9.2.0", "10.0", false),
        ] {
            assert_eq!(is_rhel_upgrade(&label(from), &label(to)), fits, "{from} to {to}");
        }
    }
}
