//! One placement query, in the form that the planner, the API and what-if all use.
//!
//! Does not: own its data. It borrows from a container VM or a placement spec.

use super::failover_capacity::{MemberSpec, seed_of};
use super::{AdmissionRequest, Delta, LoadBasis};
use crate::fleet::Fleet;
use crate::fleet::admit::Anchor;
use crate::fleet::admit::Disks;
use crate::fleet::rules::MatchedRules;
use berth_model::placement::reservation::PlacementSpec;
use berth_model::{Bytes, ClusterId, ContainerVm, DatastoreId, Demand, EndpointId, ReservationId};
use std::collections::{BTreeMap, BTreeSet};

/// The demand to place, and its owner.
#[derive(Clone, Copy, Debug)]
pub struct PlacementQuery<'a> {
    /// Whose quota it takes, and whose rules speak of it.
    pub endpoint: EndpointId,
    pub demand: &'a Demand,
    /// What rules select by.
    pub labels: &'a BTreeMap<String, String>,
    /// Datastores that hold the image's base disk; `None` asks regardless of images.
    pub image: Option<&'a BTreeSet<DatastoreId>>,
    pub delta: Delta,
    pub load: LoadBasis,
    /// It takes over what this reservation holds.
    pub instead_of: Option<ReservationId>,
    /// The first eight bytes of its id: where a restart's search for a host would begin.
    pub seed: u64,
    /// It was lost with a host: what its cluster keeps was kept for it.
    pub recovers: bool,
    /// The cluster in which it was lost, whose failover policy applies.
    pub lost_in: Option<ClusterId>,
    /// Limits the search to this cluster. Unlike a pin, it does not change which buckets `spread`
    /// compares, so apply judges the result in the same way.
    pub within: Option<ClusterId>,
    pub anchor: Anchor,
}

impl<'a> PlacementQuery<'a> {
    /// For what a reservation is to hold: host and datastores, now.
    pub fn hold(endpoint: EndpointId, wish: &'a PlacementSpec) -> PlacementQuery<'a> {
        let PlacementSpec { demand, labels } = wish;
        let pinned = demand.datastore.filter(|_| demand.disk > Bytes::ZERO);
        let delta = pinned.map_or(Delta::Anywhere, Delta::New);
        PlacementQuery { delta, ..PlacementQuery::run(endpoint, demand, labels, None) }
    }

    /// For a create: a datastore, and a host that could ever take it.
    pub fn create(
        endpoint: EndpointId,
        demand: &'a Demand,
        labels: &'a BTreeMap<String, String>,
        image: Option<&'a BTreeSet<DatastoreId>>,
    ) -> PlacementQuery<'a> {
        let delta = demand.datastore.map_or(Delta::Anywhere, Delta::New);
        let (load, recovers) = (LoadBasis::Ever, false);
        PlacementQuery {
            endpoint,
            demand,
            labels,
            image,
            delta,
            load,
            instead_of: None,
            seed: 0,
            recovers,
            lost_in: None,
            within: None,
            anchor: Anchor::None,
        }
    }

    /// For a start: a host that reaches the delta on `datastore`.
    pub fn start(
        endpoint: EndpointId,
        demand: &'a Demand,
        labels: &'a BTreeMap<String, String>,
        image: Option<&'a BTreeSet<DatastoreId>>,
        datastore: DatastoreId,
    ) -> PlacementQuery<'a> {
        PlacementQuery {
            delta: Delta::Placed(datastore),
            ..PlacementQuery::run(endpoint, demand, labels, image)
        }
    }

    /// For both at once: which datastore and which host, were it created and started now.
    pub fn run(
        endpoint: EndpointId,
        demand: &'a Demand,
        labels: &'a BTreeMap<String, String>,
        image: Option<&'a BTreeSet<DatastoreId>>,
    ) -> PlacementQuery<'a> {
        PlacementQuery {
            load: LoadBasis::Now,
            ..PlacementQuery::create(endpoint, demand, labels, image)
        }
    }

    /// For what a container VM waits for: a datastore, or a host if it has that.
    pub fn of_container(fleet: &'a Fleet, vm: &'a ContainerVm) -> PlacementQuery<'a> {
        let (endpoint, demand, labels) = (vm.endpoint(), &vm.spec.demand, vm.labels());
        let image = fleet.image_datastores(vm);
        let ask = match vm.datastore {
            None => PlacementQuery::create(endpoint, demand, labels, image),
            Some(datastore) => PlacementQuery::start(endpoint, demand, labels, image, datastore),
        };
        let (recovers, lost_in) = (fleet.is_recovering(vm.id), fleet.lost_in(vm.id));
        let anchor = fleet.anchor_of(vm);
        PlacementQuery { instead_of: vm.reservation, recovers, lost_in, anchor, ..ask }
            .with_id(vm.id.as_bytes())
    }

    /// The only cluster in which a host is sought.
    pub fn cluster(&self) -> Option<ClusterId> {
        self.demand.cluster.or(self.within)
    }

    /// Whether it must leave alone what clusters keep for the loss of hosts.
    pub fn is_under_admission(&self) -> bool {
        self.load == LoadBasis::Now && !self.recovers
    }

    /// The same, for what has this id.
    pub fn with_id(self, id: &[u8]) -> PlacementQuery<'a> {
        PlacementQuery { seed: seed_of(id), ..self }
    }

    /// As what a cluster keeps is judged by, with its datastores on a host whose hypervisor costs
    /// `overhead`.
    pub fn newcomer(
        &self,
        overhead: Bytes,
        delta: Option<DatastoreId>,
        disks: &[DatastoreId],
    ) -> MemberSpec<'a> {
        let delta = match self.delta {
            Delta::Placed(datastore) => Some(datastore),
            Delta::New(_) | Delta::Anywhere => delta,
        };
        MemberSpec {
            endpoint: self.endpoint,
            demand: self.demand,
            labels: self.labels,
            seed: self.seed,
            charge: self.demand.charge(overhead),
            delta,
            disks: disks.to_vec(),
            bound: self.demand.host.is_some(),
        }
    }

    /// The rules that speak of it.
    pub fn matched(&self, fleet: &Fleet) -> MatchedRules {
        fleet.with_failover_scope(fleet.matched(self.endpoint, self.labels), self.lost_in)
    }

    /// As the filters take it.
    pub fn wish(&self, matched: &'a MatchedRules) -> AdmissionRequest<'a> {
        AdmissionRequest {
            endpoint: self.endpoint,
            demand: self.demand,
            matched,
            image: self.image,
            delta: self.delta,
            disks: Disks::Anywhere,
            numa: None,
            load: self.load,
            recovers: self.recovers,
            origin: None,
            anchor: self.anchor,
        }
    }
}
