//! The assignment of a node: the complete set of container VMs that it should run, versioned by a
//! generation number. The leader sends it as a diff, with a hash of the result.

use crate::container::{ContainerSpec, StopOrder};
use crate::ids::{ContainerId, DatastoreId, EndpointId, Epoch, Generation};
use crate::migration::MigrationOrder;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;

/// All container VMs that one node should run or discard. A VM that is not listed must not run on
/// that node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Assignment {
    pub generation: Generation,
    pub vms: BTreeMap<ContainerId, VmOrder>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VmOrder {
    pub epoch: Epoch,
    /// The datastore that holds the container VM's directory.
    pub datastore: DatastoreId,
    /// The desired state of the VM.
    pub want: Want,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Want {
    /// Run the VM. When it exits, report the exit and do not restart it in this epoch.
    Run(Box<RunOrder>),
    /// Stop the VM as `order` specifies. `run` describes the VM, as in `Run`.
    Stop { run: Box<RunOrder>, order: StopOrder },
    /// Kill any running VM immediately, then delete its directory on the datastore.
    Discard,
    /// Run the VM as in `Run`, but with the container's processes paused, as by `docker pause`.
    Pause(Box<RunOrder>),
    /// Keep running the VM while it is live-migrated to another host. After the migration, do not
    /// restart it on this host.
    Send { run: Box<RunOrder>, order: Box<MigrationOrder> },
    /// Receive the VM by live migration from another host, then continue as for `Run`. The VM is
    /// never booted on this host.
    Receive { run: Box<RunOrder>, order: Box<MigrationOrder> },
}

/// Everything that a node needs to start a container VM.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunOrder {
    pub name: String,
    pub spec: Arc<ContainerSpec>,
    /// A datastore that holds the image's base disk and is reachable from the host.
    pub image_datastore: DatastoreId,
    /// The name of a CPU level or of a QEMU CPU model, followed by any flags.
    pub cpu_model: String,
    /// OS indices of the NUMA nodes to which the VM's CPUs and memory are bound, in equal shares.
    pub numa: Vec<u16>,
    /// The endpoint that owns the VM. A cell that has lost its state relearns the owner from the
    /// node.
    pub endpoint: EndpointId,
    /// Whether this run of the VM started before the cell's state was last restored or recovered.
    /// If so, and the node finds no trace of the run, the node treats the run as ended instead of
    /// starting it again.
    pub ran: bool,
}

/// The diff from one assignment to the next.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AssignmentUpdate {
    pub generation: Generation,
    /// The generation of the assignment that the node last acknowledged, to which `set` and `unset`
    /// apply. `None` means a full update: `set` is then the complete assignment.
    pub base: Option<Generation>,
    pub set: Vec<(ContainerId, VmOrder)>,
    pub unset: Vec<ContainerId>,
    /// Digest of the resulting assignment. See [`Assignment::digest`].
    pub digest: [u8; 32],
}

/// The reason why an update does not apply to a node's current assignment. For every variant except
/// `Older`, the node should request the full assignment.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UpdateError {
    #[error("generation {} is older than {}, which is already applied", .offered.0, .held.0)]
    Older { held: Generation, offered: Generation },
    #[error("the update is based on generation {}, but the node has {}", .base.0, .held.0)]
    OtherBase { held: Generation, base: Generation },
    #[error("digest of generation {} does not match its content", .0.0)]
    Digest(Generation),
}

impl Assignment {
    /// Returns the SHA-256 of the assignment's entries, one `VmOrder` per container. `encode`
    /// converts an entry to its wire format.
    pub fn digest(&self, encode: impl Fn(&ContainerId, &VmOrder) -> Vec<u8>) -> [u8; 32] {
        use sha2::Digest as _;
        let mut hash = sha2::Sha256::new();
        for (id, order) in &self.vms {
            let bytes = encode(id, order);
            hash.update((bytes.len() as u64).to_le_bytes());
            hash.update(&bytes);
        }
        hash.finalize().into()
    }

    /// Returns the diff from `base`, the node's last acknowledged assignment if any, to `self`.
    pub fn update_from(
        &self,
        base: Option<&Assignment>,
        encode: impl Fn(&ContainerId, &VmOrder) -> Vec<u8>,
    ) -> AssignmentUpdate {
        let empty = BTreeMap::new();
        let held = base.map_or(&empty, |b| &b.vms);
        AssignmentUpdate {
            generation: self.generation,
            base: base.map(|b| b.generation),
            set: self
                .vms
                .iter()
                .filter(|(id, order)| held.get(*id) != Some(*order))
                .map(|(id, order)| (*id, order.clone()))
                .collect(),
            unset: held.keys().filter(|id| !self.vms.contains_key(*id)).copied().collect(),
            digest: self.digest(encode),
        }
    }

    /// Returns the assignment that results from applying `update`. `self` is not modified.
    pub fn updated(
        &self,
        update: &AssignmentUpdate,
        encode: impl Fn(&ContainerId, &VmOrder) -> Vec<u8>,
    ) -> Result<Assignment, UpdateError> {
        if update.generation < self.generation {
            return Err(UpdateError::Older { held: self.generation, offered: update.generation });
        }
        let mut vms = match update.base {
            None => BTreeMap::new(),
            Some(base) if base == self.generation => self.vms.clone(),
            Some(base) => return Err(UpdateError::OtherBase { held: self.generation, base }),
        };
        for id in &update.unset {
            vms.remove(id);
        }
        vms.extend(update.set.iter().cloned());
        let next = Assignment { generation: update.generation, vms };
        if next.digest(encode) == update.digest {
            Ok(next)
        } else {
            Err(UpdateError::Digest(update.generation))
        }
    }
}
