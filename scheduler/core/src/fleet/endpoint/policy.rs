//! An endpoint's policy: setting it, and its quotas for images and networks.
//!
//! Guarantees: the port ranges of different endpoints never overlap. A new policy affects only later
//! requests, except that published ports are served in its clusters at once.

use crate::fleet::admit::invalid;
use crate::fleet::{ApplyContext, Fleet};
use berth_model::change::Answer;
use berth_model::rejection::QuotaKind;
use berth_model::{
    Bytes, Change, ClusterId, ContainerVm, DatastoreId, Endpoint, EndpointId, EndpointPolicy,
    PortRange, Rejection,
};

impl Fleet {
    pub(in crate::fleet) fn set_endpoint_policy(
        &mut self,
        at: ApplyContext,
        id: EndpointId,
        policy: EndpointPolicy,
        image_store: Option<DatastoreId>,
    ) -> Answer {
        let before = self.endpoints.get(&id).filter(|_| at.endpoint == EndpointId::SYSTEM);
        let before = before.cloned().ok_or(Rejection::NoSuchEndpoint)?;
        self.check_endpoint_policy(id, &policy)?;
        if let Some(unknown) = image_store.filter(|id| self.datastore(*id).is_none()) {
            return Err(Rejection::NoSuchDatastore(unknown));
        }
        let has_other_clusters = policy.clusters != before.policy.clusters;
        let change = self.change_endpoint(at, id, |endpoint| {
            (endpoint.policy, endpoint.image_store) = (policy, image_store);
        })?;
        if change == Change::Nothing {
            return Ok(change);
        }
        self.unindex_policy(&before);
        self.index_policy(id);
        if has_other_clusters {
            let vms: Vec<ContainerVm> = self.owned_containers(id).cloned().collect();
            for vm in &vms {
                self.withdraw(vm);
                self.announce(vm);
            }
            self.republish_services();
            self.topology_changed();
        }
        Ok(change)
    }

    fn check_endpoint_policy(
        &self,
        id: EndpointId,
        policy: &EndpointPolicy,
    ) -> Result<(), Rejection> {
        policy.validate()?;
        self.check_clusters(policy.clusters.iter().chain(&policy.default_cluster))?;
        if let Some(cluster) = policy.default_cluster.filter(|id| !policy.allows_cluster(*id)) {
            let name = self.cluster(cluster).map_or("", |cluster| &cluster.name);
            return Err(invalid("default cluster", name, "must be one of the endpoint's clusters"));
        }
        for range in &policy.ports {
            let mut reserved = self.indexes.port_ranges.iter();
            let taken = reserved.find(|(other, owner)| **owner != id && other.overlaps(*range));
            if let Some((other, owner)) = taken {
                let owner = self.endpoint(*owner).map_or("", |endpoint| &endpoint.name);
                let rule = format!("it overlaps {other} of endpoint {owner}");
                return Err(invalid("port range", &range.to_string(), &rule));
            }
            let published = self.indexes.published.iter().filter(|(it, _)| range.contains(it.port));
            let mut holders = published.filter_map(|(_, it)| self.container(it.container));
            if let Some(vm) = holders.find(|vm| vm.endpoint() != id) {
                let owner =
                    self.endpoint(vm.endpoint()).map_or("system", |endpoint| &endpoint.name);
                let rule = format!(
                    "container {owner}/{} publishes a port in it; stop that first",
                    vm.name
                );
                return Err(invalid("port range", &range.to_string(), &rule));
            }
        }
        Ok(())
    }

    pub(in crate::fleet) fn index_policy(&mut self, id: EndpointId) {
        let Some(endpoint) = self.endpoints.get(&id).cloned() else { return };
        self.indexes.port_ranges.extend(endpoint.policy.ports.iter().map(|range| (*range, id)));
        if !endpoint.policy.clusters.is_empty() {
            let scope = self.cluster_scope(&endpoint.policy.clusters);
            self.indexes.endpoint_scopes.insert(id, scope);
        }
    }

    pub(super) fn unindex_policy(&mut self, endpoint: &Endpoint) {
        for range in &endpoint.policy.ports {
            self.indexes.port_ranges.remove(range);
        }
        self.indexes.endpoint_scopes.remove(&endpoint.id);
    }

    /// The endpoint that has reserved the host port.
    pub(in crate::fleet) fn port_reserved_by(&self, port: u16) -> Option<EndpointId> {
        let last_candidate = PortRange { first: port, last: u16::MAX };
        let (range, owner) = self.indexes.port_ranges.get_prev(&last_candidate)?;
        range.contains(port).then_some(*owner)
    }

    pub fn allows_cluster(&self, endpoint: EndpointId, cluster: ClusterId) -> bool {
        self.endpoint(endpoint).is_none_or(|endpoint| endpoint.policy.allows_cluster(cluster))
    }

    /// The number and size of the endpoint's images. A removed image counts while containers use it.
    pub fn image_usage(&self, endpoint: EndpointId) -> (u64, Bytes) {
        let images = self.owned_images(endpoint);
        images.fold((0, Bytes::ZERO), |(count, size), image| (count + 1, size + image.size))
    }

    /// The number of the endpoint's networks, without the default network and container networks.
    pub fn network_usage(&self, endpoint: EndpointId) -> u64 {
        self.networks_of(endpoint).filter(|it| !it.is_default() && it.outer.is_none()).count()
            as u64
    }

    /// Whether the endpoint may add an image of this size.
    pub fn check_image_quota(&self, id: EndpointId, size: Bytes) -> Result<(), Rejection> {
        let Some(Endpoint { policy, .. }) = self.endpoint(id) else { return Ok(()) };
        let (count, used) = self.image_usage(id);
        within(QuotaKind::Images, policy.max_images.map(u64::from), count, 1)?;
        within(QuotaKind::ImageBytes, policy.max_image_bytes.map(|it| it.0), used.0, size.0)
    }

    pub(in crate::fleet) fn check_network_quota(&self, id: EndpointId) -> Result<(), Rejection> {
        let limit = self.endpoint(id).and_then(|endpoint| endpoint.policy.max_networks);
        within(QuotaKind::Networks, limit.map(u64::from), self.network_usage(id), 1)
    }
}

fn within(what: QuotaKind, limit: Option<u64>, used: u64, needed: u64) -> Result<(), Rejection> {
    match limit.filter(|limit| used.saturating_add(needed) > *limit) {
        Some(limit) => Err(Rejection::QuotaExceeded { what, limit, used, needed }),
        None => Ok(()),
    }
}
