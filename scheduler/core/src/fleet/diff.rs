//! Computes the difference between two states of a fleet, without visiting unchanged parts.
//!
//! The maps are persistent trees that share unchanged nodes, and imbl's diff skips nodes that are
//! shared by pointer. The cost therefore grows with the number of changes, not with the size of the
//! fleet. Two fleets that share no nodes give the same result, more slowly.

use super::rules::GroupKey;
use super::{Fleet, LoadChange};
use berth_model::{
    ContainerId, ContainerVm, DatastoreId, EndpointId, HostId, Reservation, ReservationId,
};
use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use std::collections::BTreeSet;

/// Ids of the objects that were added, removed or changed, in ascending order and without
/// duplicates.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Diff {
    /// Changed hosts, excluding those on which only the load changed.
    pub hosts: Vec<HostId>,
    /// Changes of host loads, ordered by row in the host load table.
    pub loads: Vec<LoadChange>,
    pub datastores: Vec<DatastoreId>,
    /// The placement rule groups in which the number of placed members changed.
    pub groups: Vec<GroupKey>,
    /// Endpoints whose usage or quota changed.
    pub endpoints: Vec<EndpointId>,
    /// Whether hosts were added or removed, a host's connectivity, maintenance mode, labels or
    /// position changed, or policies or rules changed. If so, all data derived from the topology is
    /// stale.
    pub topology: bool,
}

impl Diff {
    pub fn is_empty(&self) -> bool {
        *self == Diff::default()
    }
}

impl Fleet {
    /// Returns the changes from `older` to `self`.
    pub fn diff(&self, older: &Fleet) -> Diff {
        let endpoints: BTreeSet<EndpointId> = changed(&older.indexes.usage, &self.indexes.usage)
            .chain(changed(&older.endpoints, &self.endpoints))
            .collect();
        Diff {
            hosts: self.changed_hosts(older),
            loads: self.host_loads.changed(&older.host_loads),
            datastores: changed(&older.datastores, &self.datastores).collect(),
            groups: changed(&older.groups, &self.groups).collect(),
            endpoints: endpoints.into_iter().collect(),
            topology: older.indexes.topology != self.indexes.topology,
        }
    }

    /// Returns the container VMs that were added, removed or changed since `older`, each with its
    /// current state, or `None` if it was removed.
    pub fn containers_changed<'a>(
        &'a self,
        older: &'a Fleet,
    ) -> impl Iterator<Item = (ContainerId, Option<&'a ContainerVm>)> {
        changed(&older.containers, &self.containers).map(|id| (id, self.container(id)))
    }

    /// Like [`Self::containers_changed`], for reservations.
    pub fn reservations_changed<'a>(
        &'a self,
        older: &'a Fleet,
    ) -> impl Iterator<Item = (ReservationId, Option<&'a Reservation>)> {
        changed(&older.reservations, &self.reservations).map(|id| (id, self.reservation(id)))
    }

    /// Whether the images or their locations differ from those in `older`.
    pub fn has_other_images(&self, older: &Fleet) -> bool {
        !self.images.ptr_eq(&older.images)
    }
}

impl Fleet {
    /// Returns the hosts whose record differs from `older`. Ignores changes that affect only a
    /// host's list of VMs or the log index of its last assignment change.
    fn changed_hosts(&self, older: &Fleet) -> Vec<HostId> {
        if older.hosts.ptr_eq(&self.hosts) {
            return Vec::new();
        }
        let changed = older.hosts.diff(&self.hosts).filter_map(|item| match item {
            DiffItem::Add(id, _) | DiffItem::Remove(id, _) => Some(*id),
            DiffItem::Update { old: (_, old), new: (id, new) } => {
                (old.host != new.host).then_some(*id)
            }
        });
        changed.collect()
    }
}

fn changed<'a, K: Ord + Clone, V: PartialEq>(
    older: &'a OrdMap<K, V>,
    newer: &'a OrdMap<K, V>,
) -> impl Iterator<Item = K> + 'a {
    let same = older.ptr_eq(newer);
    let items = (!same).then(|| older.diff(newer));
    items.into_iter().flatten().map(|item| match item {
        DiffItem::Add(key, _) | DiffItem::Remove(key, _) => key.clone(),
        DiffItem::Update { new: (key, _), .. } => key.clone(),
    })
}
