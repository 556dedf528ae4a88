//! The placement filters: whether a host may take a container VM. The planner and apply share one
//! list.
//!
//! Placement runs the filters before it proposes. Apply runs them again on the current fleet.
//!
//! Guarantees: an admitted placement exceeds no quota, violates no required rule, and keeps each
//! allocation within (capacity minus reserve) times overcommit.
//!
//! Does not: rank hosts; the scores in `placement` do. It also does not prove that the container
//! VMs of a lost host could restart: only the cheap parts of the cluster's admission policy are
//! checked here.

mod admitted;
mod capacity;
mod demand;
mod disks;
mod numa;
mod quota;

pub(super) use demand::{check_shape, invalid};
pub use disks::{DiskAssignment, Disks};
pub use numa::numa_share;

use super::Fleet;
use super::rules::MatchedRules;
use berth_model::placement::explanation::PlacementRefusal;
use berth_model::{
    Admission, Bytes, Datastore, DatastoreId, Demand, EndpointId, FeatureLevel, Host, HostId,
    HostState, NumaNodes, Permille, RuleKind,
};
use std::collections::BTreeSet;

/// A placement request, in the form that the placement filters check against a host.
#[derive(Clone, Copy, Debug)]
pub struct AdmissionRequest<'a> {
    /// The endpoint whose quota is checked.
    pub endpoint: EndpointId,
    pub demand: &'a Demand,
    /// The placement rules that apply to this request; see [`Fleet::matched`].
    pub matched: &'a MatchedRules,
    /// Datastores that hold the image's base disk. `None` skips the image check.
    pub image: Option<&'a BTreeSet<DatastoreId>>,
    pub delta: Delta,
    pub disks: Disks<'a>,
    /// The NUMA nodes already chosen for the VM. `None` accepts any NUMA nodes with enough
    /// capacity.
    pub numa: Option<NumaNodes>,
    pub load: LoadBasis,
    /// The work was admitted earlier, so it may use the cluster's failover capacity.
    pub recovers: bool,
    /// The VM's current host, if this is a migration. A placement rule that the VM already violates
    /// on that host allows any target host that does not make the violation worse.
    pub origin: Option<Origin>,
    pub anchor: Anchor,
}

/// The source host of a migration, and the facts that placement rules need about VMs that migrate
/// as a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Origin {
    pub host: HostId,
    /// False if the VMs that migrate as a group have different target hosts. This may break a
    /// `together` or `near` rule, and the rules' member counts cannot show that because they omit
    /// migrating VMs.
    pub stays_together: bool,
    /// Whether, for each `near` rule of the VM, a VM that it must be near migrates to the same
    /// target host.
    pub brings_peers: bool,
}

/// Selects which disks of a request already hold data and so tie the VM to their datastores. A
/// `spread` rule ignores hosts that cannot reach those datastores.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Anchor {
    #[default]
    None,
    Volumes,
    AllDisks,
}

/// The existing or planned location of the delta disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Delta {
    /// Create the delta disk on any datastore with space for it. Also used if the demand has no
    /// delta disk.
    Anywhere,
    /// Create the delta disk on this datastore.
    New(DatastoreId),
    /// The delta disk already exists on this datastore, and its space is already allocated.
    Placed(DatastoreId),
}

/// Selects which of a host's CPU and memory counts as free.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LoadBasis {
    /// Only the capacity that is not currently allocated.
    Now,
    /// The host's full capacity, ignoring current allocations. Creating a container VM requires
    /// only that some host could run the VM if that host were empty.
    Ever,
}

/// One check that can refuse a host. A host is admitted if all filters return `Ok`.
pub type HostFilter = fn(&Fleet, &Host, &AdmissionRequest<'_>) -> Result<(), PlacementRefusal>;

/// All filters, in the order of `model::Filter::ALL`. A refused host is counted under the first
/// filter that refuses it.
pub const FILTERS: &[HostFilter] = &[
    availability,
    rules,
    capacity::capacity,
    disks::datastores,
    networks,
    quota::quota,
    admission,
];

impl<'a> AdmissionRequest<'a> {
    /// Builds the request to create a container VM, which needs only a datastore. No quota or rules
    /// apply unless set with [`Self::by`].
    pub fn create(demand: &'a Demand, image: Option<&'a BTreeSet<DatastoreId>>) -> Self {
        Self {
            endpoint: EndpointId::SYSTEM,
            demand,
            matched: MatchedRules::NONE,
            image,
            delta: demand.datastore.map_or(Delta::Anywhere, Delta::New),
            disks: Disks::Anywhere,
            numa: None,
            load: LoadBasis::Ever,
            recovers: false,
            origin: None,
            anchor: Anchor::None,
        }
    }

    /// Builds the request to start a container VM, which needs a host that reaches `datastore`.
    pub fn start(
        demand: &'a Demand,
        image: Option<&'a BTreeSet<DatastoreId>>,
        datastore: DatastoreId,
    ) -> Self {
        let delta = Delta::Placed(datastore);
        Self { delta, load: LoadBasis::Now, ..Self::create(demand, image) }
    }

    /// Builds the request for a combined create and start, which needs both a datastore and a host
    /// now.
    pub fn run(demand: &'a Demand, image: Option<&'a BTreeSet<DatastoreId>>) -> Self {
        Self { load: LoadBasis::Now, ..Self::create(demand, image) }
    }

    /// Sets the endpoint whose quota applies and the rules that select the request.
    pub fn by(self, endpoint: EndpointId, matched: &'a MatchedRules) -> Self {
        Self { endpoint, matched, ..self }
    }

    /// Returns whether the request's disks are not yet charged to datastores.
    pub fn is_new(&self) -> bool {
        match self.delta {
            Delta::Anywhere | Delta::New(_) => true,
            Delta::Placed(_) => false,
        }
    }

    /// Returns the datastores of the disks that the request's [`Anchor`] selects.
    pub fn anchors(&self) -> impl Iterator<Item = DatastoreId> + use<'a> {
        let delta = match (self.anchor, self.delta) {
            (Anchor::AllDisks, Delta::Placed(datastore)) => Some(datastore),
            _ => None,
        };
        let volumes = if self.anchor == Anchor::None { &[] } else { &self.demand.disks[..] };
        delta.into_iter().chain(volumes.iter().filter_map(|disk| disk.datastore))
    }

    /// Marks the request as taking over capacity that is already allocated to it, so that quota and
    /// admission control are not applied twice.
    pub fn already_allocated(self) -> Self {
        Self { endpoint: EndpointId::SYSTEM, recovers: true, ..self }
    }

    /// Returns whether the request limits the eligible hosts by a host, cluster, label, network or
    /// placement rule.
    pub fn picks_hosts(&self) -> bool {
        let demand = self.demand;
        demand.host.is_some()
            || demand.cluster.is_some()
            || !demand.host_labels.is_empty()
            || !demand.networks.is_empty()
            || self.has_host_rules()
    }

    pub(super) fn has_host_rules(&self) -> bool {
        self.matched.required.iter().any(|matched| match matched.kind() {
            RuleKind::Hosts { .. } => matched.subject,
            RuleKind::Together { .. }
            | RuleKind::Apart { .. }
            | RuleKind::AtMost { .. }
            | RuleKind::Spread { .. }
            | RuleKind::Near { .. }
            | RuleKind::Away { .. }
            | RuleKind::Datastores { .. } => false,
        })
    }

    /// Returns whether `host` matches the demand's cluster, host, label and network constraints.
    pub fn is_demanded(&self, host: &Host) -> bool {
        check_host_constraints(host, self).is_ok() && unreachable_network(host, self).is_none()
    }
}

impl Fleet {
    /// Runs all filters and returns the first refusal.
    pub fn admit(
        &self,
        host: &Host,
        request: &AdmissionRequest<'_>,
    ) -> Result<(), PlacementRefusal> {
        FILTERS.iter().try_for_each(|filter| filter(self, host, request))
    }

    /// Checks that `datastore` has space for a new delta disk, and that some host that reaches it
    /// admits the request.
    pub fn admit_delta(
        &self,
        datastore: &Datastore,
        request: &AdmissionRequest<'_>,
    ) -> Result<(), PlacementRefusal> {
        let needed = request.demand.disk;
        let free = self.free_on_datastore(datastore);
        if needed > free {
            return Err(self.lack_of_space(datastore, needed, free));
        }
        let request = AdmissionRequest { delta: Delta::New(datastore.id), ..*request };
        let mut refusal = PlacementRefusal::NoDatastore;
        for host in datastore.hosts.iter().filter_map(|id| self.host(*id)) {
            match self.admit(host, &request) {
                Ok(()) => return Ok(()),
                Err(refused) => refusal = refused,
            }
        }
        Err(refusal)
    }

    /// Returns whether the cluster keeps `host` free as a dedicated failover host. All failover
    /// hosts accept placements once an ordinary host of the cluster is unresponsive outside its
    /// maintenance. Until then, they are the last resort of admitted work.
    pub fn is_reserved_for_failover(&self, host: &Host) -> bool {
        let Some(cluster) = self.cluster(host.cluster) else { return false };
        let Admission::FailoverHosts { hosts } = &cluster.policy.admission else { return false };
        hosts.contains(&host.id)
            && !self.hosts_of(host.cluster).any(|other| {
                !hosts.contains(&other.id)
                    && is_silent(other)
                    && !(other.maintenance && self.has_safeguards())
            })
    }

    /// Returns the allocatable size of a datastore. This is zero in maintenance, and when the
    /// datastore is physically full, regardless of overcommit. If several clusters reach the
    /// datastore, the lowest overcommit and the largest reserve apply.
    pub fn limit_of_datastore(&self, datastore: &Datastore) -> Bytes {
        let is_closed = datastore.maintenance || datastore.free == Bytes::ZERO;
        if is_closed && self.feature_level >= FeatureLevel::VOLUMES {
            return Bytes::ZERO;
        }
        self.limit_by_policy(datastore)
    }

    /// Like [`Self::limit_of_datastore`], but ignores maintenance and physical free space.
    pub fn limit_by_policy(&self, datastore: &Datastore) -> Bytes {
        let (overcommit, reserve) = self.disk_policy(datastore.id);
        datastore.capacity.permille(left_after(reserve)).permille(overcommit)
    }

    pub fn free_on_datastore(&self, datastore: &Datastore) -> Bytes {
        self.limit_of_datastore(datastore).saturating_sub(datastore.charged)
    }

    /// Returns the lowest overcommit and the largest reserve among the clusters that reach the
    /// datastore.
    fn disk_policy(&self, id: DatastoreId) -> (Permille, Permille) {
        let mut policy: Option<(Permille, Permille)> = None;
        for cluster in self.levels.clusters_at(id).filter_map(|id| self.cluster(id)) {
            let own = (cluster.policy.disk_overcommit, cluster.policy.disk_reserve);
            policy =
                Some(policy.map_or(own, |(overcommit, reserve)| {
                    (overcommit.min(own.0), reserve.max(own.1))
                }));
        }
        policy.unwrap_or((Permille(1000), Permille(0)))
    }
}

fn left_after(reserve: Permille) -> Permille {
    Permille(1000_u32.saturating_sub(reserve.0))
}

fn is_silent(host: &Host) -> bool {
    match host.state {
        HostState::Silent { .. } => true,
        HostState::Connected { .. } => false,
    }
}

fn availability(_: &Fleet, host: &Host, _: &AdmissionRequest<'_>) -> Result<(), PlacementRefusal> {
    if is_silent(host) {
        Err(PlacementRefusal::Silent)
    } else if host.maintenance {
        Err(PlacementRefusal::Maintenance)
    } else {
        Ok(())
    }
}

fn rules(
    fleet: &Fleet,
    host: &Host,
    request: &AdmissionRequest<'_>,
) -> Result<(), PlacementRefusal> {
    check_host_constraints(host, request)?;
    if request.matched.required.is_empty() {
        return Ok(());
    }
    fleet.rule_against_host(host, request, request.load == LoadBasis::Now)
}

fn check_host_constraints(
    host: &Host,
    request: &AdmissionRequest<'_>,
) -> Result<(), PlacementRefusal> {
    let demand = request.demand;
    if demand.cluster.is_some_and(|cluster| cluster != host.cluster) {
        return Err(PlacementRefusal::OtherCluster);
    }
    if demand.host.is_some_and(|wanted| wanted != host.id) {
        return Err(PlacementRefusal::OtherHost);
    }
    for (name, value) in &demand.host_labels {
        if host.facts.labels.get(name) != Some(value) {
            return Err(PlacementRefusal::LabelMissing {
                name: name.clone(),
                value: value.clone(),
            });
        }
    }
    Ok(())
}

fn networks(
    _: &Fleet,
    host: &Host,
    request: &AdmissionRequest<'_>,
) -> Result<(), PlacementRefusal> {
    match unreachable_network(host, request) {
        Some(network) => Err(PlacementRefusal::NetworkUnreachable { network: network.clone() }),
        None => Ok(()),
    }
}

fn unreachable_network<'a>(host: &Host, request: &AdmissionRequest<'a>) -> Option<&'a String> {
    let reachable = &host.facts.supply.networks;
    request.demand.networks.iter().find(|network| !reachable.contains(*network))
}

/// Checks the parts of the cluster's admission policy that need only resource totals.
fn admission(
    fleet: &Fleet,
    host: &Host,
    request: &AdmissionRequest<'_>,
) -> Result<(), PlacementRefusal> {
    let Some(cluster) = fleet.cluster(host.cluster) else { return Ok(()) };
    match &cluster.policy.admission {
        Admission::Off
        | Admission::HostFailures { .. }
        | Admission::DomainFailure { .. }
        | Admission::Slots { .. } => Ok(()),
        Admission::FailoverHosts { hosts } => {
            let source = request.origin.and_then(|origin| fleet.host(origin.host));
            let is_admitted = fleet.has_safeguards()
                && (request.load == LoadBasis::Now || matches!(request.delta, Delta::New(_)))
                && (request.recovers || source.is_some_and(|it| it.maintenance));
            if hosts.contains(&host.id) && !is_admitted && fleet.is_reserved_for_failover(host) {
                return Err(PlacementRefusal::FailoverHost);
            }
            Ok(())
        }
        Admission::Percentage { cpu, memory } => match request.load {
            LoadBasis::Ever => Ok(()),
            LoadBasis::Now if request.recovers || stays_in_cluster(fleet, host, request) => Ok(()),
            LoadBasis::Now => {
                let charge = request.demand.charge(host.facts.vm_overhead);
                fleet.check_failover_share(host.cluster, charge, *cpu, *memory)
            }
        },
    }
}

/// Returns whether the request is a migration within `host`'s cluster, which adds no demand. Below feature
/// level 15, the source must be available.
fn stays_in_cluster(fleet: &Fleet, host: &Host, request: &AdmissionRequest<'_>) -> bool {
    let source = request.origin.and_then(|origin| fleet.host(origin.host));
    source.is_some_and(|it| {
        it.cluster == host.cluster && (fleet.has_safeguards() || !is_silent(it) && !it.maintenance)
    })
}

/// Returns the dedicated failover hosts that an admission policy lists, even if a host failure has
/// opened them to placements.
pub fn failover_hosts(admission: &Admission) -> Option<&BTreeSet<HostId>> {
    match admission {
        Admission::FailoverHosts { hosts } => Some(hosts),
        Admission::Off
        | Admission::HostFailures { .. }
        | Admission::Percentage { .. }
        | Admission::DomainFailure { .. }
        | Admission::Slots { .. } => None,
    }
}

#[doc(hidden)]
pub use crate::compat::in_fleet_admit::*;
