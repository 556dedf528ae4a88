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

/// The request that the filters check against a host.
#[derive(Clone, Copy, Debug)]
pub struct AdmissionRequest<'a> {
    /// Whose quota counts.
    pub endpoint: EndpointId,
    pub demand: &'a Demand,
    /// The rules that speak of it, see [`Fleet::matched`].
    pub matched: &'a MatchedRules,
    /// Datastores that hold the image's base disk; `None` asks regardless of images.
    pub image: Option<&'a BTreeSet<DatastoreId>>,
    pub delta: Delta,
    pub disks: Disks<'a>,
    /// The NUMA nodes that were chosen; `None` asks whether any would do.
    pub numa: Option<NumaNodes>,
    pub load: LoadBasis,
    /// It was lost with a host: what its cluster keeps was kept for it.
    pub recovers: bool,
    /// Where it is now, if it is to move. A rule that is violated there allows a target at which it
    /// is no worse.
    pub origin: Option<Origin>,
    pub anchor: Anchor,
}

/// The source of a move.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Origin {
    pub host: HostId,
    /// False if others move with it to different hosts. The counts omit all that move, so they cannot
    /// show whether such a move breaks `together` or `near`.
    pub stays_together: bool,
    /// Each of its `near` rules has a peer that moves to the same host.
    pub brings_peers: bool,
}

/// The disks of a request that hold data. `spread` ignores the hosts that do not reach them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Anchor {
    #[default]
    None,
    Volumes,
    AllDisks,
}

/// Where the delta disk is, or is to be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Delta {
    /// To be made on any datastore with room for it; none where the demand has no delta.
    Anywhere,
    /// To be made on this one.
    New(DatastoreId),
    /// It lies on this one and is charged there.
    Placed(DatastoreId),
}

/// Selects which of a host's CPU and memory counts as free.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LoadBasis {
    /// What nothing placed there holds.
    Now,
    /// All of it: a create asks only that a host could ever take the container VM.
    Ever,
}

/// One check that can refuse a host. A host is admitted if all filters return `Ok`.
pub type HostFilter = fn(&Fleet, &Host, &AdmissionRequest<'_>) -> Result<(), PlacementRefusal>;

/// In the order of `model::Filter::ALL`: a host is counted under the first that refuses it.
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
    /// For a create: which datastore. Of no endpoint in particular and under no rules, see
    /// [`Self::by`].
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

    /// For a start: which host reaches `datastore`.
    pub fn start(
        demand: &'a Demand,
        image: Option<&'a BTreeSet<DatastoreId>>,
        datastore: DatastoreId,
    ) -> Self {
        let delta = Delta::Placed(datastore);
        Self { delta, load: LoadBasis::Now, ..Self::create(demand, image) }
    }

    /// For both at once: which datastore and which host, were it created and started now.
    pub fn run(demand: &'a Demand, image: Option<&'a BTreeSet<DatastoreId>>) -> Self {
        Self { load: LoadBasis::Now, ..Self::create(demand, image) }
    }

    /// Asked by this endpoint, under these rules.
    pub fn by(self, endpoint: EndpointId, matched: &'a MatchedRules) -> Self {
        Self { endpoint, matched, ..self }
    }

    /// Whether it has disks that are still to be charged.
    pub fn is_new(&self) -> bool {
        match self.delta {
            Delta::Anywhere | Delta::New(_) => true,
            Delta::Placed(_) => false,
        }
    }

    /// The datastores of its [`Anchor`].
    pub fn anchors(&self) -> impl Iterator<Item = DatastoreId> + use<'a> {
        let delta = match (self.anchor, self.delta) {
            (Anchor::AllDisks, Delta::Placed(datastore)) => Some(datastore),
            _ => None,
        };
        let volumes = if self.anchor == Anchor::None { &[] } else { &self.demand.disks[..] };
        delta.into_iter().chain(volumes.iter().filter_map(|disk| disk.datastore))
    }

    /// For capacity that is already allocated to it, and that it only takes over. Its quota and
    /// admission control do not apply again.
    pub fn already_allocated(self) -> Self {
        Self { endpoint: EndpointId::SYSTEM, recovers: true, ..self }
    }

    /// Whether it asks for some hosts rather than any.
    pub fn picks_hosts(&self) -> bool {
        let demand = self.demand;
        demand.host.is_some()
            || demand.cluster.is_some()
            || !demand.host_labels.is_empty()
            || !demand.networks.is_empty()
            || self.has_host_rules()
    }

    pub(super) fn has_host_rules(&self) -> bool {
        self.matched.required.iter().any(|spoken| match spoken.kind() {
            RuleKind::Hosts { .. } => spoken.subject,
            RuleKind::Together { .. }
            | RuleKind::Apart { .. }
            | RuleKind::AtMost { .. }
            | RuleKind::Spread { .. }
            | RuleKind::Near { .. }
            | RuleKind::Away { .. }
            | RuleKind::Datastores { .. } => false,
        })
    }

    /// Whether the host is one of those that it demands: cluster, host, labels and networks.
    pub fn is_demanded(&self, host: &Host) -> bool {
        demanded(host, self).is_ok() && unreached_network(host, self).is_none()
    }
}

impl Fleet {
    /// Asks every filter; the first refusal counts.
    pub fn admit(&self, host: &Host, wish: &AdmissionRequest<'_>) -> Result<(), PlacementRefusal> {
        FILTERS.iter().try_for_each(|filter| filter(self, host, wish))
    }

    /// Whether a delta disk may be made on `datastore`: there is room, and a host for it.
    pub fn admit_delta(
        &self,
        datastore: &Datastore,
        wish: &AdmissionRequest<'_>,
    ) -> Result<(), PlacementRefusal> {
        let needed = wish.demand.disk;
        let free = self.free_on_datastore(datastore);
        if needed > free {
            return Err(self.lack_of_space(datastore, needed, free));
        }
        let wish = AdmissionRequest { delta: Delta::New(datastore.id), ..*wish };
        let mut refusal = PlacementRefusal::NoDatastore;
        for host in datastore.hosts.iter().filter_map(|id| self.host(*id)) {
            match self.admit(host, &wish) {
                Ok(()) => return Ok(()),
                Err(refused) => refusal = refused,
            }
        }
        Err(refusal)
    }

    /// Whether the cluster keeps the host free for the loss of another. Once one is lost that is
    /// not kept itself, none is kept any more.
    pub fn is_kept(&self, host: &Host) -> bool {
        let Some(cluster) = self.cluster(host.cluster) else { return false };
        let Admission::FailoverHosts { hosts } = &cluster.policy.admission else { return false };
        hosts.contains(&host.id)
            && !self
                .hosts_of(host.cluster)
                .any(|other| !hosts.contains(&other.id) && is_silent(other))
    }

    /// All that may be charged on a datastore: nothing more where no space is left, whatever its disks could
    /// still grow to, nor in maintenance. Where hosts of several clusters reach it, the most careful overcommit
    /// and the largest reserve count.
    pub fn limit_of_datastore(&self, datastore: &Datastore) -> Bytes {
        let shut = datastore.maintenance || datastore.free == Bytes::ZERO;
        if shut && self.feature_level >= FeatureLevel::VOLUMES {
            return Bytes::ZERO;
        }
        self.limit_by_policy(datastore)
    }

    /// The same, whatever space is left, and also in maintenance.
    pub fn limit_by_policy(&self, datastore: &Datastore) -> Bytes {
        let (overcommit, reserve) = self.disk_policy(datastore.id);
        datastore.capacity.permille(left_after(reserve)).permille(overcommit)
    }

    pub fn free_on_datastore(&self, datastore: &Datastore) -> Bytes {
        self.limit_of_datastore(datastore).saturating_sub(datastore.charged)
    }

    /// The least overcommit and the largest reserve of the clusters whose hosts reach it.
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

fn rules(fleet: &Fleet, host: &Host, wish: &AdmissionRequest<'_>) -> Result<(), PlacementRefusal> {
    demanded(host, wish)?;
    if wish.matched.required.is_empty() {
        return Ok(());
    }
    fleet.rule_against_host(host, wish, wish.load == LoadBasis::Now)
}

fn demanded(host: &Host, wish: &AdmissionRequest<'_>) -> Result<(), PlacementRefusal> {
    let demand = wish.demand;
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

fn networks(_: &Fleet, host: &Host, wish: &AdmissionRequest<'_>) -> Result<(), PlacementRefusal> {
    match unreached_network(host, wish) {
        Some(network) => Err(PlacementRefusal::NetworkUnreachable { network: network.clone() }),
        None => Ok(()),
    }
}

fn unreached_network<'a>(host: &Host, wish: &AdmissionRequest<'a>) -> Option<&'a String> {
    let reached = &host.facts.supply.networks;
    wish.demand.networks.iter().find(|network| !reached.contains(*network))
}

/// What of the cluster's admission policy can be told from sums.
fn admission(
    fleet: &Fleet,
    host: &Host,
    wish: &AdmissionRequest<'_>,
) -> Result<(), PlacementRefusal> {
    let Some(cluster) = fleet.cluster(host.cluster) else { return Ok(()) };
    match &cluster.policy.admission {
        Admission::Off | Admission::HostFailures { .. } | Admission::Slots { .. } => Ok(()),
        Admission::FailoverHosts { hosts } => {
            if hosts.contains(&host.id) && fleet.is_kept(host) {
                return Err(PlacementRefusal::FailoverHost);
            }
            Ok(())
        }
        Admission::Percentage { cpu, memory } => match wish.load {
            LoadBasis::Ever => Ok(()),
            LoadBasis::Now if wish.recovers || stays_in_cluster(fleet, host, wish) => Ok(()),
            LoadBasis::Now => fleet.kept_share(host, wish, *cpu, *memory),
        },
    }
}

/// Whether it is a move that leaves the load of the cluster's available hosts as it is.
fn stays_in_cluster(fleet: &Fleet, host: &Host, request: &AdmissionRequest<'_>) -> bool {
    let source = request.origin.and_then(|origin| fleet.host(origin.host));
    source.is_some_and(|it| it.cluster == host.cluster && !is_silent(it) && !it.maintenance)
}

/// Names hosts that a failover policy keeps; for the loss of a host none has to be silent.
pub fn kept_hosts(admission: &Admission) -> Option<&BTreeSet<HostId>> {
    match admission {
        Admission::FailoverHosts { hosts } => Some(hosts),
        Admission::Off
        | Admission::HostFailures { .. }
        | Admission::Percentage { .. }
        | Admission::Slots { .. } => None,
    }
}
