//! The assignment of a node: the complete set of container VMs that it should run, versioned by a
//! generation number. The leader sends it as a diff, with a hash of the result.

use crate::container::{ContainerSpec, StopOrder};
use crate::ids::{ContainerId, DatastoreId, EndpointId, Epoch, Generation};
use crate::migration::MigrationOrder;
use crate::set_digest::SetDigest;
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
    /// Digest of the resulting assignment: [`HashedAssignment::digest`], or [`Assignment::digest`] if
    /// either side is of an earlier release.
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

/// An assignment whose digest follows each update at the cost of the changed orders.
#[derive(Clone, Debug, Default)]
pub struct HashedAssignment {
    assignment: Assignment,
    digest: SetDigest,
}

impl HashedAssignment {
    pub fn get(&self) -> &Assignment {
        &self.assignment
    }

    pub fn digest(&self) -> SetDigest {
        self.digest
    }

    /// Replaces the assignment that was `sent`, and returns the update for the node.
    pub fn advance(
        sent: &mut Option<HashedAssignment>,
        next: Assignment,
        encode: impl Fn(&ContainerId, &VmOrder) -> Vec<u8>,
    ) -> AssignmentUpdate {
        let update = next.changes_from(sent.as_ref().map(HashedAssignment::get));
        let digest = sent.take().unwrap_or_default().digest_after(&update, encode);
        *sent = Some(HashedAssignment { assignment: next, digest });
        AssignmentUpdate { digest: digest.0, ..update }
    }

    /// Applies an update with either kind of digest. An error changes nothing.
    pub fn apply(
        &mut self,
        update: &AssignmentUpdate,
        encode: impl Fn(&ContainerId, &VmOrder) -> Vec<u8>,
    ) -> Result<(), UpdateError> {
        self.assignment.check_base(update)?;
        let digest = self.digest_after(update, &encode);
        if digest.0 == update.digest {
            self.assignment.apply_changes(update);
        } else {
            self.assignment = self.assignment.updated(update, encode)?;
        }
        self.digest = digest;
        Ok(())
    }

    fn digest_after(
        &self,
        update: &AssignmentUpdate,
        encode: impl Fn(&ContainerId, &VmOrder) -> Vec<u8>,
    ) -> SetDigest {
        let entry = |id, order| SetDigest::of_entry(&encode(id, order));
        let added =
            update.set.iter().fold(SetDigest::default(), |sum, it| sum + entry(&it.0, &it.1));
        if update.base.is_none() {
            return added;
        }
        let changed = update.unset.iter().chain(update.set.iter().map(|(id, _)| id));
        let replaced = changed.filter_map(|id| self.assignment.vms.get_key_value(id));
        replaced.fold(self.digest + added, |sum, (id, order)| sum - entry(id, order))
    }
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
        AssignmentUpdate { digest: self.digest(encode), ..self.changes_from(base) }
    }

    /// Like [`Self::update_from`], but without the digest.
    fn changes_from(&self, base: Option<&Assignment>) -> AssignmentUpdate {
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
            digest: [0; 32],
        }
    }

    /// Returns the assignment that results from applying `update`. `self` is not modified.
    pub fn updated(
        &self,
        update: &AssignmentUpdate,
        encode: impl Fn(&ContainerId, &VmOrder) -> Vec<u8>,
    ) -> Result<Assignment, UpdateError> {
        self.check_base(update)?;
        let mut next = self.clone();
        next.apply_changes(update);
        if next.digest(encode) == update.digest {
            Ok(next)
        } else {
            Err(UpdateError::Digest(update.generation))
        }
    }

    fn check_base(&self, update: &AssignmentUpdate) -> Result<(), UpdateError> {
        let (held, offered) = (self.generation, update.generation);
        match update.base {
            _ if offered < held => Err(UpdateError::Older { held, offered }),
            Some(base) if base != held => Err(UpdateError::OtherBase { held, base }),
            Some(_) | None => Ok(()),
        }
    }

    fn apply_changes(&mut self, update: &AssignmentUpdate) {
        if update.base.is_none() {
            self.vms.clear();
        }
        for id in &update.unset {
            self.vms.remove(id);
        }
        self.vms.extend(update.set.iter().cloned());
        self.generation = update.generation;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;

    fn assignment(generation: u64, containers: impl Iterator<Item = u8>) -> Assignment {
        let order = |number| {
            let (epoch, datastore) = (Epoch(1), DatastoreId::from_bytes([2; 16]));
            (
                ContainerId::from_bytes([number; 32]),
                VmOrder { epoch, datastore, want: Want::Discard },
            )
        };
        Assignment { generation: Generation(generation), vms: containers.map(order).collect() }
    }

    fn encode(id: &ContainerId, order: &VmOrder) -> Vec<u8> {
        berth_wire::codec::encode(&(id, order))
    }

    #[test]
    fn update_hashes_only_the_changed_orders_on_both_sides() {
        for size in [10, 200] {
            let (mut sent, mut held) = (None, HashedAssignment::default());
            let whole = HashedAssignment::advance(&mut sent, assignment(1, 0..size), encode);
            held.apply(&whole, encode).unwrap();
            let mut next = assignment(2, 1..=size);
            next.vms.values_mut().next().unwrap().epoch = Epoch(2);
            let hashed = Cell::new(0);
            let counting = |id: &_, order: &_| {
                hashed.set(hashed.get() + 1);
                encode(id, order)
            };
            let update = HashedAssignment::advance(&mut sent, next.clone(), counting);
            held.apply(&update, counting).unwrap();
            assert_eq!((held.get(), hashed.get()), (&next, 8));
            assert_eq!(update.digest, HashedAssignment::advance(&mut None, next, encode).digest);
        }
    }

    #[test]
    fn digest_of_an_earlier_release_is_accepted_and_a_wrong_one_changes_nothing() {
        let (first, second) = (assignment(1, 0..3), assignment(2, 1..4));
        let mut held = HashedAssignment::default();
        held.apply(&first.update_from(None, encode), encode).unwrap();
        let mut sent = None;
        HashedAssignment::advance(&mut sent, first.clone(), encode);
        let update = HashedAssignment::advance(&mut sent, second.clone(), encode);
        let damaged = AssignmentUpdate { unset: Vec::new(), ..update.clone() };
        assert_eq!(held.apply(&damaged, encode), Err(UpdateError::Digest(Generation(2))));
        assert_eq!(held.get(), &first);
        held.apply(&update, encode).unwrap();
        assert_eq!(held.get(), &second);
    }
}
