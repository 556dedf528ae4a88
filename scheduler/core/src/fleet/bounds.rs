//! Narrows a search for a host to the part of the cell that a request may use.
//!
//! Guarantees: the filters refuse every host outside a bound. The work does not depend on the number
//! of hosts in the cell.
//!
//! Does not: bound a migration, whose target may violate a rule that its source violates too.

use super::Fleet;
use super::admit::{AdmissionRequest, Delta};
use super::rules::RuleMatch;
use berth_model::{ClusterId, DatastoreId, EndpointId, Host, HostId, RuleKind};

/// A superset of the hosts that a request may use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum HostBound {
    Cell,
    Host(HostId),
    Clusters(Vec<ClusterId>),
    /// The hosts that reach the datastore.
    Datastore(DatastoreId),
}

impl Fleet {
    /// Bounds the hosts for which [`Fleet::could_take`] holds.
    pub(crate) fn constraint_bound(&self, request: &AdmissionRequest<'_>) -> HostBound {
        self.narrowest(request, request.anchors().map(HostBound::Datastore))
    }

    /// Bounds the hosts that [`Fleet::admit`] admits, and that are in the cluster `within`.
    pub(crate) fn admission_bound(
        &self,
        request: &AdmissionRequest<'_>,
        within: Option<ClusterId>,
    ) -> HostBound {
        let delta = match request.delta {
            Delta::New(id) | Delta::Placed(id) => Some(id),
            Delta::Anywhere => None,
        };
        let disks = request.demand.disks.iter().filter_map(|disk| disk.datastore);
        let within = within.map(|cluster| HostBound::Clusters(vec![cluster]));
        self.narrowest(request, disks.chain(delta).map(HostBound::Datastore).chain(within))
    }

    fn narrowest(
        &self,
        request: &AdmissionRequest<'_>,
        others: impl Iterator<Item = HostBound>,
    ) -> HostBound {
        if let Some(host) = request.demand.host {
            return HostBound::Host(host);
        }
        let pin = request.demand.cluster.map(|cluster| HostBound::Clusters(vec![cluster]));
        let rules = request.matched.required.iter().filter_map(|rule| self.rule_bound(rule));
        let bounds = [HostBound::Cell].into_iter().chain(others).chain(pin).chain(rules);
        bounds.min_by_key(|bound| self.size_of(bound)).unwrap_or(HostBound::Cell)
    }

    fn rule_bound(&self, rule: &RuleMatch) -> Option<HostBound> {
        let RuleKind::Hosts { within, not: false } = rule.kind() else { return None };
        let clusters = within.clusters.iter().filter_map(|name| self.cluster_named(name));
        (rule.subject && !within.clusters.is_empty())
            .then(|| HostBound::Clusters(clusters.map(|cluster| cluster.id).collect()))
    }

    /// Returns the number of hosts within a bound.
    pub(crate) fn size_of(&self, bound: &HostBound) -> usize {
        match bound {
            HostBound::Cell => self.hosts.len(),
            HostBound::Host(_) => 1,
            HostBound::Clusters(ids) => ids.iter().map(|id| self.levels.host_count(*id)).sum(),
            HostBound::Datastore(id) => self.datastore(*id).map_or(0, |it| it.hosts.len()),
        }
    }

    pub(crate) fn hosts_in(&self, bound: HostBound) -> Box<dyn Iterator<Item = &Host> + '_> {
        match bound {
            HostBound::Cell => Box::new(self.hosts()),
            HostBound::Host(id) => Box::new(self.host(id).into_iter()),
            HostBound::Clusters(ids) => Box::new(ids.into_iter().flat_map(|id| self.hosts_of(id))),
            HostBound::Datastore(id) => Box::new(self.hosts_at(id)),
        }
    }

    /// The hosts of the clusters that an endpoint may use, in the order of their ids.
    pub fn hosts_allowed(&self, endpoint: EndpointId) -> Box<dyn Iterator<Item = &Host> + '_> {
        if self.endpoint(endpoint).is_none_or(|it| it.policy.clusters.is_empty()) {
            return Box::new(self.hosts());
        }
        let hosts = self.clusters_of(endpoint).flat_map(|cluster| self.hosts_of(cluster.id));
        let mut hosts: Vec<&Host> = hosts.collect();
        hosts.sort_unstable_by_key(|host| host.id);
        Box::new(hosts.into_iter())
    }

    /// The hosts that reach a datastore, in the order of their ids.
    pub fn hosts_at(&self, datastore: DatastoreId) -> impl Iterator<Item = &Host> {
        let ids = self.datastore(datastore).into_iter().flat_map(|it| it.hosts.iter());
        ids.filter_map(|id| self.host(*id))
    }

    /// Whether one of `datastores` is reached by every host of the cluster.
    pub fn is_any_shared_by(
        &self,
        cluster: ClusterId,
        mut datastores: impl FnMut(&DatastoreId) -> bool,
    ) -> bool {
        let is_shared = |id| self.levels.count_at(id, cluster) == self.levels.host_count(cluster);
        self.hosts_of(cluster).next().is_none_or(|first| {
            first.facts.datastores.keys().any(|id| datastores(id) && is_shared(*id))
        })
    }
}
