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

/// A request for a placement: the resource demand to place, and the endpoint that owns it.
#[derive(Clone, Copy, Debug)]
pub struct PlacementQuery<'a> {
    /// The endpoint whose quota and rules apply.
    pub endpoint: EndpointId,
    pub demand: &'a Demand,
    /// Labels of the container VM or reservation. The selectors of placement rules match against
    /// them.
    pub labels: &'a BTreeMap<String, String>,
    /// Datastores that hold the image's base disk. `None` ignores image availability.
    pub image: Option<&'a BTreeSet<DatastoreId>>,
    pub delta: Delta,
    pub load: LoadBasis,
    /// The reservation whose capacity the request takes over.
    pub instead_of: Option<ReservationId>,
    /// First eight bytes of the id of the container VM or reservation. Selects the host at which
    /// the restart planner starts to search for failover capacity.
    pub seed: u64,
    /// The work was admitted earlier, so it may use the cluster's failover capacity.
    pub recovers: bool,
    /// The endpoint's usage already includes the request.
    pub holds_quota: bool,
    /// The cluster in which the container VM's host failed. That cluster's failover policy applies.
    pub lost_in: Option<ClusterId>,
    /// Limits the search for a host to this cluster. Unlike a cluster pin, the limit does not
    /// change which hosts or fault domains a `spread` rule compares. So `Fleet::apply`, which does
    /// not know the limit, evaluates the rule as the search did.
    pub within: Option<ClusterId>,
    pub anchor: Anchor,
}

impl<'a> PlacementQuery<'a> {
    /// Query for a reservation: a host and datastores with enough free capacity under the current
    /// load.
    pub fn hold(endpoint: EndpointId, spec: &'a PlacementSpec) -> PlacementQuery<'a> {
        let PlacementSpec { demand, labels } = spec;
        let pinned = demand.datastore.filter(|_| demand.disk > Bytes::ZERO);
        let delta = pinned.map_or(Delta::Anywhere, Delta::New);
        PlacementQuery { delta, ..PlacementQuery::run(endpoint, demand, labels, None) }
    }

    /// Query for a container create: a datastore, and a host that could run the container VM if the
    /// host were empty.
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
            holds_quota: false,
            lost_in: None,
            within: None,
            anchor: Anchor::None,
        }
    }

    /// Query for a container start: a host that reaches the delta disk on `datastore`.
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

    /// Query for a create and an immediate start: both a datastore and a host.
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

    /// Query for a container VM's next step: a datastore if it has none yet, otherwise a host.
    pub fn of_container(fleet: &'a Fleet, vm: &'a ContainerVm) -> PlacementQuery<'a> {
        let (endpoint, demand, labels) = (vm.endpoint(), &vm.spec.demand, vm.labels());
        let image = fleet.image_datastores(vm);
        let query = match vm.datastore {
            None => PlacementQuery::create(endpoint, demand, labels, image),
            Some(datastore) => PlacementQuery::start(endpoint, demand, labels, image, datastore),
        };
        let (recovers, lost_in) = (fleet.is_admitted(vm), fleet.lost_in(vm.id));
        let (anchor, holds_quota) = (fleet.anchor_of(vm), vm.extension.quota_claim().is_some());
        PlacementQuery {
            holds_quota,
            instead_of: vm.reservation,
            recovers,
            lost_in,
            anchor,
            ..query
        }
        .with_id(vm.id.as_bytes())
    }

    /// The cluster to which the search is restricted, if any.
    pub fn cluster(&self) -> Option<ClusterId> {
        self.demand.cluster.or(self.within)
    }

    /// Whether the placement must preserve the clusters' failover capacity.
    pub fn is_under_admission(&self) -> bool {
        self.load == LoadBasis::Now && !self.recovers
    }

    /// Derives `seed` from the id of the container VM or reservation.
    pub fn with_id(self, id: &[u8]) -> PlacementQuery<'a> {
        PlacementQuery { seed: seed_of(id), ..self }
    }

    /// Describes the VM to be placed as an input of the failover capacity check, given the VM's
    /// datastores and the hypervisor memory `overhead` of its host.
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

    /// Returns the placement rules whose selectors match this query.
    pub fn matched(&self, fleet: &Fleet) -> MatchedRules {
        fleet.with_failover_scope(fleet.matched(self.endpoint, self.labels), self.lost_in)
    }

    /// Converts the query to the input of the placement filters.
    pub fn admission_request(&self, matched: &'a MatchedRules) -> AdmissionRequest<'a> {
        AdmissionRequest {
            endpoint: if self.holds_quota { EndpointId::SYSTEM } else { self.endpoint },
            demand: self.demand,
            matched,
            image: self.image,
            delta: self.delta,
            disks: Disks::Anywhere,
            numa: None,
            load: self.load,
            recovers: self.recovers && self.load == LoadBasis::Now,
            origin: None,
            anchor: self.anchor,
        }
    }
}
