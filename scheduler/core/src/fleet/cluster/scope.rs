//! The clusters in which a container VM may be placed: its endpoint's clusters and, after a host
//! failure, the failover clusters of the cluster that it ran in.
//!
//! Each limit becomes a required host rule that is derived, never stored or listed. The filters,
//! the placement index and migrations therefore enforce it like any other rule.

use crate::fleet::rules::{MatchedRules, RuleMatch};
use crate::fleet::{ApplyContext, Fleet, hash};
use berth_model::change::Answer;
use berth_model::placement::rule::HostSelector;
use berth_model::{
    Change, ChangedPart, Cluster, ClusterId, ContainerId, ContainerVm, DatastoreId, EndpointId,
    FeatureLevel, Meta, Rejection, Rule, RuleId, RuleKind, RuleSpec, Selector, Strength, Subject,
    Timestamp,
};
use sha2::{Digest, Sha256};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Returns whether the rule was derived internally to limit a VM to certain clusters. Only such
/// rules have an empty name.
pub(crate) fn is_scope(rule: &Rule) -> bool {
    rule.name.is_empty()
}

impl Fleet {
    /// Builds a placement rule that allows only the given clusters. The rule's id is a hash of the
    /// cluster names, so the placement index can group requests that are limited to the same
    /// clusters.
    pub(in crate::fleet) fn cluster_scope(&self, ids: &BTreeSet<ClusterId>) -> RuleMatch {
        let names = ids.iter().filter_map(|id| self.cluster(*id)).map(|it| it.name.clone());
        let within = HostSelector { clusters: names.collect(), ..HostSelector::default() };
        let mut id = [0; 16];
        id.copy_from_slice(&Sha256::digest(berth_wire::codec::encode(&within.clusters))[..16]);
        let rule = Rule {
            id: RuleId::from_bytes(id),
            name: String::new(),
            spec: RuleSpec {
                selector: Selector::default(),
                each: None,
                strength: Strength::Required,
                kind: RuleKind::Hosts { within, not: false },
            },
            meta: Meta {
                endpoint: EndpointId::SYSTEM,
                created: 0,
                modified: 0,
                created_at: Timestamp(0),
                labels: BTreeMap::new(),
            },
        };
        RuleMatch {
            rule: Arc::new(rule),
            value: Arc::default(),
            subject: true,
            peer: false,
            same: None,
        }
    }

    /// For a container VM whose host failed in the cluster `lost_in`, adds a rule to `matched` that
    /// allows only that cluster and its failover clusters. Adds nothing if the cluster does not
    /// list failover clusters.
    pub fn with_failover_scope(
        &self,
        mut matched: MatchedRules,
        lost_in: Option<ClusterId>,
    ) -> MatchedRules {
        let home = lost_in.and_then(|id| self.cluster(id));
        if let Some(Cluster { id, failover_clusters: Some(others), .. }) = home {
            let allowed = others.iter().copied().chain([*id]).collect();
            matched.required.insert(0, self.cluster_scope(&allowed));
        }
        matched
    }

    /// While the container VM is failing over, returns the cluster of its failed host.
    pub fn lost_in(&self, id: ContainerId) -> Option<ClusterId> {
        self.casualty(id).map(|(incident, _)| incident.cluster)
    }

    /// Whether a container VM that ran in the cluster `home` may fail over to the cluster `to`.
    pub(crate) fn may_fail_over(&self, vm: &ContainerVm, home: ClusterId, to: ClusterId) -> bool {
        let others = self.cluster(home).and_then(|home| home.failover_clusters.as_ref());
        self.feature_level < FeatureLevel::TENANTS
            || self.allows_cluster(vm.endpoint(), to)
                && vm.spec.demand.cluster.is_none_or(|pinned| pinned == to)
                && (to == home || others.is_none_or(|others| others.contains(&to)))
    }

    /// The clusters that the endpoint may use.
    pub fn clusters_of(&self, endpoint: EndpointId) -> impl Iterator<Item = &Cluster> {
        let own = self.endpoint(endpoint).map(|it| &it.policy.clusters).filter(|it| !it.is_empty());
        let all = own.is_none().then(|| self.clusters()).into_iter().flatten();
        all.chain(own.into_iter().flatten().filter_map(|id| self.cluster(*id)))
    }

    /// The clusters whose hosts reach the datastore.
    pub fn clusters_at(&self, datastore: DatastoreId) -> impl Iterator<Item = ClusterId> {
        self.levels.clusters_at(datastore)
    }

    /// Returns the cluster of the container VM's current or last host. Before the first start,
    /// returns the cluster that the VM is pinned to, or the only cluster that reaches its delta
    /// disk.
    pub fn cluster_of(&self, vm: &ContainerVm) -> Option<&Cluster> {
        let host = vm.state.charged().map(|(host, _)| host).or(vm.last_host);
        let by_host = host.and_then(|id| self.host(id)).map(|host| host.cluster);
        let by_delta = || {
            let allowed = |id: &ClusterId| self.allows_cluster(vm.endpoint(), *id);
            let mut clusters = self.clusters_at(vm.datastore?).filter(allowed);
            clusters.next().filter(|_| clusters.next().is_none())
        };
        self.cluster(by_host.or(vm.spec.demand.cluster).or_else(by_delta)?)
    }

    pub(in crate::fleet) fn set_failover_clusters(
        &mut self,
        at: ApplyContext,
        id: ClusterId,
        mut clusters: Option<BTreeSet<ClusterId>>,
    ) -> Answer {
        self.check_clusters(clusters.iter().flatten())?;
        if let Some(clusters) = &mut clusters {
            clusters.remove(&id);
        }
        self.change_cluster(at, id, ChangedPart::FailoverClusters, |it| {
            it.failover_clusters = clusters
        })
    }

    pub(super) fn change_cluster(
        &mut self,
        at: ApplyContext,
        id: ClusterId,
        part: ChangedPart,
        change: impl FnOnce(&mut Cluster),
    ) -> Answer {
        let before = self.cluster(id).ok_or_else(|| Rejection::NoSuchCluster(id.to_string()))?;
        let mut cluster = before.clone();
        change(&mut cluster);
        if cluster == *before {
            return Ok(Change::Nothing);
        }
        cluster.meta.modified = at.index;
        self.put_cluster(cluster);
        self.topology_changed();
        self.emit_cell_change(at, Subject::Cluster(id), part);
        Ok(Change::PolicySet { cluster: id })
    }

    pub(in crate::fleet) fn check_clusters<'a>(
        &self,
        mut ids: impl Iterator<Item = &'a ClusterId>,
    ) -> Result<(), Rejection> {
        let unknown = ids.find(|id| self.cluster(**id).is_none());
        unknown.map_or(Ok(()), |id| Err(Rejection::NoSuchCluster(id.to_string())))
    }

    /// Describes a setting that refers to the cluster and so prevents its removal.
    pub(super) fn cluster_named_by(&self, id: ClusterId) -> Option<String> {
        let endpoint = self.endpoints().find(|endpoint| {
            endpoint.policy.clusters.contains(&id) || endpoint.policy.default_cluster == Some(id)
        });
        let cluster = self.clusters().find(|cluster| {
            cluster.failover_clusters.as_ref().is_some_and(|others| others.contains(&id))
                || cluster.drain.as_ref().is_some_and(|drain| drain.to == Some(id))
        });
        endpoint.map(|it| format!("the policy of endpoint {}", it.name)).or_else(|| {
            cluster.map(|it| format!("the failover or drain target of cluster {}", it.name))
        })
    }

    /// If a container VM is pinned to a cluster, pins it to `to` instead, the cluster of its
    /// migration's target host.
    pub(in crate::fleet) fn repin(&mut self, at: ApplyContext, id: ContainerId, to: ClusterId) {
        let is_elsewhere = |vm: &&ContainerVm| vm.spec.demand.cluster.is_some_and(|own| own != to);
        let vm = self.container(id).filter(|_| self.feature_level >= FeatureLevel::TENANTS);
        let Some(before) = vm.filter(is_elsewhere).map(hash::container_creation) else { return };
        self.hash.take(before);
        self.change_container(at, id, |vm| Arc::make_mut(&mut vm.spec).demand.cluster = Some(to));
        if let Some(after) = self.container(id).map(hash::container_creation) {
            self.hash.add(after);
        }
    }
}
