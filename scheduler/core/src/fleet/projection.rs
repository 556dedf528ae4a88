//! Projections of a fleet: with pending decisions counted in its sums, without preemption victims,
//! or with one more host.
//!
//! Guarantees: everything else equals the original fleet.
//!
//! Does not: follow the log. A projection is only queried, and commands are never applied to it.

use super::rules::{GroupCounts, GroupKey};
use super::{ApplyContext, Fleet, HostLoad};
use berth_model::event::FleetEventKind;
use berth_model::{
    Admission, Bytes, ClusterId, ClusterPolicy, DatastoreId, EndpointId, HostAllocations,
    HostFacts, HostId, ImageId, Resources, Usage, Victim, VmState,
};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The load that one host will have once the planner's uncommitted placement decisions are applied.
pub(crate) struct ProjectedHostLoad {
    pub id: HostId,
    pub load: HostLoad,
    pub held: HostAllocations,
}

impl Fleet {
    /// A copy in which no cluster has dedicated failover hosts.
    pub(crate) fn without_failover_hosts(&self) -> Fleet {
        let mut fleet = self.clone();
        for cluster in self.clusters() {
            if matches!(cluster.policy.admission, Admission::FailoverHosts { .. }) {
                let policy = ClusterPolicy { admission: Admission::Off, ..cluster.policy.clone() };
                // `set_policy` cannot fail: this only turns admission control off in a cluster
                // policy that has already been validated.
                let _ = fleet.set_policy(self.at_present(), cluster.id, policy, None);
            }
        }
        fleet
    }

    /// Saves work in a copy that only predicts placements. Its hash and its Docker events become meaningless.
    pub(crate) fn into_scratch(mut self) -> Fleet {
        self.is_scratch = true;
        self.availability.stop_hashing();
        self
    }

    pub(crate) fn project_hosts(&mut self, hosts: impl IntoIterator<Item = ProjectedHostLoad>) {
        for projected in hosts {
            let ProjectedHostLoad { id, load, held } = projected;
            let Some(host) = self.hosts.get(&id) else { continue };
            self.host_loads.change(host.row, |row| *row = load);
            if host.held != held
                && let Some(host) = self.hosts.get_mut(&id)
            {
                Arc::make_mut(host).held = held;
            }
        }
    }

    pub(crate) fn project_datastores(
        &mut self,
        charged: impl IntoIterator<Item = (DatastoreId, Bytes)>,
    ) {
        for (id, charged) in charged {
            if let Some(datastore) = self.datastores.get_mut(&id) {
                Arc::make_mut(datastore).charged = charged;
            }
        }
    }

    pub(crate) fn project_counts(
        &mut self,
        groups: impl IntoIterator<Item = (GroupKey, GroupCounts)>,
    ) {
        for (key, group) in groups {
            self.groups.insert(key, Arc::new(group));
        }
    }

    /// Adds the resources of uncommitted placement decisions to the endpoints' quota usage and to
    /// the clusters' loads.
    pub(crate) fn project_added_usage<'a>(
        &mut self,
        usage: impl IntoIterator<Item = (&'a EndpointId, &'a Usage)>,
        loads: impl IntoIterator<Item = (ClusterId, Resources)>,
    ) {
        for (endpoint, more) in usage {
            let usage = self.indexes.usage.entry(*endpoint).or_default();
            usage.cpu += more.cpu;
            usage.memory += more.memory;
            usage.disk += more.disk;
            usage.containers += more.containers;
        }
        for (cluster, more) in loads {
            if let Some(load) = self.indexes.loads.get_mut(&cluster) {
                load.charged = load.charged + more;
            }
        }
    }

    /// Returns the fleet as it will be once the victims have been preempted.
    pub(crate) fn without(&self, victims: &[Victim]) -> Fleet {
        let mut fleet = self.clone();
        let at = ApplyContext { index: self.index, time: self.time, endpoint: EndpointId::SYSTEM };
        for victim in victims {
            match victim {
                Victim::Reservation(id) => {
                    fleet.end_reservation(at, *id, FleetEventKind::Displaced)
                }
                Victim::ContainerVm(id) => fleet.set_state(at, *id, VmState::Created),
            }
        }
        fleet
    }

    /// Returns a copy in which the image is on every datastore, because it would be copied to
    /// wherever it is needed.
    pub(crate) fn with_image_everywhere(&self, endpoint: EndpointId, id: ImageId) -> Fleet {
        let mut fleet = self.clone();
        let owner = self.image(endpoint, id).map(|image| image.meta.endpoint);
        if let Some(image) = owner.and_then(|owner| fleet.images.get_mut(&(id, owner))) {
            Arc::make_mut(image).datastores = self.datastores.keys().copied().collect();
        }
        fleet
    }

    /// Returns a copy with an additional empty host modelled on the host `like`: in the same
    /// cluster and fault domains, on the same shared datastores, and with new datastores in place
    /// of the local datastores. Returns `None` if `like` does not exist or the new host is
    /// rejected.
    pub(crate) fn with_additional_host(&self, like: HostId) -> Option<(Fleet, HostId)> {
        let host = self.host(like)?;
        let fresh = |mut bytes: [u8; 16]| {
            bytes.iter_mut().for_each(|byte| *byte = !*byte);
            bytes
        };
        let id = HostId::from_bytes(fresh(*like.as_bytes()));
        let mut datastores = BTreeMap::new();
        for (store, facts) in &host.facts.datastores {
            let mut facts = facts.clone();
            let shared = self.datastore(*store).is_some_and(|store| store.hosts.len() > 1);
            let store = if shared {
                *store
            } else {
                facts.name = format!("{}-another", facts.name);
                DatastoreId::from_bytes(fresh(*store.as_bytes()))
            };
            datastores.insert(store, facts);
        }
        let name = format!("{}-another", host.facts.name);
        let facts = HostFacts { name, datastores, ..HostFacts::clone(&host.facts) };
        let at = ApplyContext { index: self.index, time: self.time, endpoint: EndpointId::SYSTEM };
        let mut fleet = self.clone();
        fleet.host_seen(at, id, facts).ok()?;
        Some((fleet, id))
    }
}
