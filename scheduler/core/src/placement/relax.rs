//! Finds the smallest change to a refused request, or to its constraints, that would admit it.
//!
//! Reductions are compared by their share of the request: a tenth less memory is smaller than a
//! fifth less CPU. [`cost_of`] rates dropping a constraint entirely. Dropping one of the request's
//! own pins counts as a tenth. A change that affects other users (a rule, a quota, failover
//! capacity, an additional host) counts more, depending on its impact.
//!
//! Guarantees: after the change, some host passes every filter.
//!
//! Does not: combine changes. If only a combination would help, there is no result.

use super::{AdmissionRequest, Delta, FILTERS, LoadBasis, PlacementIndex, PlacementQuery};
use crate::fleet::Fleet;
use crate::fleet::is_scope;
use crate::fleet::rules::MatchedRules;
use berth_model::container::device::DEVICES_LABEL;
use berth_model::container::disk_limits::DISK_LIMITS_LABEL;
use berth_model::file_disk::FILE_DISKS_LABEL;
use berth_model::network::NETWORKS_LABEL;
use berth_model::placement::explanation::{PlacementRefusal, Relaxation};
use berth_model::rejection::QuotaKind;
use berth_model::shared_volume::SHARED_VOLUMES_LABEL;
use berth_model::volume::VOLUMES_LABEL;
use berth_model::{Bytes, Demand, EndpointId, Filter, Host, HostId, MilliCpus, Scope};
use std::collections::BTreeMap;
use std::sync::Arc;

/// A reduced version of a refused request: the cost of the reduction, its description for the user,
/// and the smaller resource demand.
type ReducedDemand = (u64, Relaxation, Demand);

/// Maximum number of smaller versions of a refused request that are checked against the cluster's
/// failover capacity. The smallest reductions are checked first.
const REDUCTIONS_TRIED: usize = 8;
/// Number of sample request IDs with which a suggested change to a refused request must pass
/// admission control. The IDs are evenly spaced.
const IDS_TRIED: u64 = 16;
/// Maximum number of (fault domain, cluster) pairs for which adding a host is simulated, to see
/// whether that would admit a refused request.
const DOMAINS_MAX: usize = 32;

/// Cost by which a suggestion to drop a placement constraint is ranked. A cost of 1 equals
/// shrinking the request by a thousandth.
fn cost_of(relaxation: &Relaxation) -> u64 {
    match relaxation {
        Relaxation::AnyHost
        | Relaxation::AnyCluster
        | Relaxation::AnyDatastore
        | Relaxation::AnyNuma => 100,
        Relaxation::WithoutNetwork(_) | Relaxation::WithoutLabel { .. } => 200,
        Relaxation::WithoutRule(_) => 300,
        Relaxation::LargerQuota { .. } => 400,
        Relaxation::WithoutAdmission => 500,
        Relaxation::OneMoreHost { .. } => 600,
        Relaxation::LessCpu(_)
        | Relaxation::LessMemory(_)
        | Relaxation::LessDisk(_)
        | Relaxation::LessReserved(_)
        | Relaxation::LessResource { .. } => 1000,
    }
}

/// Returns the cheapest change to a refused request or its constraints that admits the request. Set
/// `checks_failover` if some cluster reserves failover capacity with a restart plan or slots, which
/// the placement filters cannot check. Each change is then verified on a placement index.
pub fn smallest(
    fleet: &Fleet,
    query: &PlacementQuery<'_>,
    matched: &MatchedRules,
    checks_failover: bool,
) -> Option<Relaxation> {
    let request = query.admission_request(matched);
    if checks_failover && fits(fleet, &request) && fits_without_admission(fleet, &request) {
        return Some(Relaxation::WithoutAdmission);
    }
    let is_admitted = |fleet: &Fleet, query: &PlacementQuery<'_>| {
        !checks_failover || is_admitted_with_any_id(fleet, query)
    };
    let mut best: Option<(u64, Relaxation)> = None;
    let mut cuts: Vec<ReducedDemand> = fleet
        .hosts_allowed(request.endpoint)
        .flat_map(|host| reductions_for(fleet, host, &request))
        .collect();
    // A stable sort keeps the result deterministic when costs are equal.
    cuts.sort_by_key(|(cost, ..)| *cost);
    let tried = cuts.into_iter().take(REDUCTIONS_TRIED);
    let cut = tried
        .into_iter()
        .find(|(_, _, less)| is_admitted(fleet, &PlacementQuery { demand: less, ..*query }));
    if let Some((cost, relaxation, _)) = cut {
        keep_if_cheaper(&mut best, cost, relaxation);
    }
    for (demand, delta, relaxation) in without_each_constraint(query) {
        let relaxed = AdmissionRequest { demand: &demand, delta, ..request };
        let relaxed_query = PlacementQuery { demand: &demand, delta, ..*query };
        offer(&mut best, relaxation, || {
            fits(fleet, &relaxed) && is_admitted(fleet, &relaxed_query)
        });
    }
    if !checks_failover {
        // Never suggest dropping the implicit rules that restrict a VM to the clusters of its
        // endpoint or failover policy. Users cannot remove these rules.
        let rules = matched.required.iter().enumerate().filter(|(_, it)| !is_scope(&it.rule));
        for (position, rule_match) in rules {
            let mut fewer = matched.clone();
            fewer.required.remove(position);
            let relaxed = AdmissionRequest { matched: &fewer, ..request };
            let relaxation = Relaxation::WithoutRule(rule_match.rule.name.clone());
            offer(&mut best, relaxation, || fits(fleet, &relaxed));
        }
        if let Some(relaxation) = larger_quota(fleet, &request) {
            keep_if_cheaper(&mut best, cost_of(&relaxation), relaxation);
        }
    }
    offer(&mut best, Relaxation::WithoutAdmission, || fits_without_admission(fleet, &request));
    if let Some(relaxation) = one_more_host(fleet, &request, |larger| is_admitted(larger, query)) {
        keep_if_cheaper(&mut best, cost_of(&relaxation), relaxation);
    }
    best.map(|(_, relaxation)| relaxation)
}

/// Whether the request passes admission control with its own ID and with a sample of other IDs. The
/// restart plan depends on the request's ID, and a client that retries with the suggested change
/// sends a new ID.
fn is_admitted_with_any_id(fleet: &Fleet, query: &PlacementQuery<'_>) -> bool {
    let mut index = PlacementIndex::new(Arc::new(fleet.clone()));
    let step = u64::MAX / (IDS_TRIED - 1);
    let mut seeds = [query.seed].into_iter().chain((0..IDS_TRIED).map(|n| n * step));
    seeds.all(|seed| index.decide(&PlacementQuery { seed, ..*query }).is_some())
}

fn keep_if_cheaper(best: &mut Option<(u64, Relaxation)>, cost: u64, relaxation: Relaxation) {
    if best.as_ref().is_none_or(|(least, _)| cost < *least) {
        *best = Some((cost, relaxation));
    }
}

/// Stores `relaxation` in `best` if it costs less than the current `best` and `helps` confirms that
/// it admits the request. `helps` runs only if the cost is lower.
fn offer(
    best: &mut Option<(u64, Relaxation)>,
    relaxation: Relaxation,
    helps: impl FnOnce() -> bool,
) {
    let cost = cost_of(&relaxation);
    if best.as_ref().is_none_or(|(least, _)| cost < *least) && helps() {
        *best = Some((cost, relaxation));
    }
}

fn fits(fleet: &Fleet, request: &AdmissionRequest<'_>) -> bool {
    fleet.hosts_allowed(request.endpoint).any(|host| fleet.admit(host, request).is_ok())
}

/// Returns reduced versions of the request's demand that would fit on this host.
fn reductions_for(
    fleet: &Fleet,
    host: &Host,
    request: &AdmissionRequest<'_>,
) -> Vec<ReducedDemand> {
    let demand = request.demand;
    let free = match request.load {
        LoadBasis::Now => fleet.free_on_host(host),
        LoadBasis::Ever => fleet.limit_of_host(host),
    };
    let mut cuts = Vec::new();
    let fits =
        |demand: &Demand| fleet.admit(host, &AdmissionRequest { demand, ..*request }).is_ok();

    if MilliCpus::ZERO < free.cpu && free.cpu < demand.cpu {
        let less = Demand { cpu: free.cpu, ..demand.clone() };
        if fits(&less) {
            let cut = demand.cpu.saturating_sub(less.cpu);
            cuts.push((cost(cut.0, demand.cpu.0), Relaxation::LessCpu(cut), less));
        }
    }
    let room = free.memory.saturating_sub(host.facts.vm_overhead);
    if let Some(less) = less_memory(demand, room).filter(fits) {
        let requested = demand.machine_memory.unwrap_or(demand.memory);
        let cut = requested.saturating_sub(less.machine_memory.unwrap_or(less.memory));
        cuts.push((cost(cut.0, requested.0), Relaxation::LessMemory(cut), less));
    }
    let disk = free_disk(fleet, host, request.delta);
    if Bytes::ZERO < disk && disk < demand.disk {
        let less = Demand { disk, ..demand.clone() };
        if fits(&less) {
            let cut = demand.disk.saturating_sub(disk);
            cuts.push((cost(cut.0, demand.disk.0), Relaxation::LessDisk(cut), less));
        }
    }
    for (position, disk) in demand.disks.iter().enumerate() {
        let room = fleet.room_for_disk(host, request, position);
        if Bytes::ZERO < room && room < disk.size {
            let mut less = demand.clone();
            less.disks[position].size = room;
            if fits(&less) {
                let cut = disk.size.saturating_sub(room);
                cuts.push((cost(cut.0, disk.size.0), Relaxation::LessDisk(cut), less));
            }
        }
    }
    if demand.memory_reservation > Bytes::ZERO {
        let held = match request.load {
            LoadBasis::Now => fleet.load_of_host(host).reserved,
            LoadBasis::Ever => Bytes::ZERO,
        };
        let left = fleet.reservable_on_host(host).saturating_sub(held);
        let less = Demand { memory_reservation: left, ..demand.clone() };
        if left < demand.memory_reservation && fits(&less) {
            let cut = demand.memory_reservation.saturating_sub(left);
            cuts.push((
                cost(cut.0, demand.memory_reservation.0),
                Relaxation::LessReserved(cut),
                less,
            ));
        }
    }
    cuts.extend(fewer_resources(fleet, host, request));
    cuts
}

fn fewer_resources(
    fleet: &Fleet,
    host: &Host,
    request: &AdmissionRequest<'_>,
) -> Vec<ReducedDemand> {
    let mut cuts = Vec::new();
    for (name, requested) in &request.demand.resources {
        let all = host.facts.supply.resources.get(name).copied().unwrap_or(0);
        let held = match request.load {
            LoadBasis::Now => host.held.resources.get(name).copied().unwrap_or(0),
            LoadBasis::Ever => 0,
        };
        let left = all.saturating_sub(held);
        if left >= *requested {
            continue;
        }
        let mut less = request.demand.clone();
        match left {
            0 => drop(less.resources.remove(name)),
            left => drop(less.resources.insert(name.clone(), left)),
        }
        if fleet.admit(host, &AdmissionRequest { demand: &less, ..*request }).is_ok() {
            let amount = requested - left;
            let relaxation = Relaxation::LessResource { name: name.clone(), amount };
            cuts.push((cost(amount, *requested), relaxation, less));
        }
    }
    cuts
}

/// Returns `demand` with its memory reduced to fit into `room` bytes of free host memory. Lowers
/// the VM's memory size if the demand sets one, and otherwise the container's memory limit, in
/// whole MiB.
fn less_memory(demand: &Demand, room: Bytes) -> Option<Demand> {
    if let Some(vm_memory) = demand.machine_memory {
        let less = Demand {
            machine_memory: Some(room),
            memory_reservation: demand.memory_reservation.min(room),
            ..demand.clone()
        };
        return (Bytes::ZERO < room && room < vm_memory && less.memory <= room).then_some(less);
    }
    let memory = largest_limit(demand, room).filter(|limit| *limit < demand.memory)?;
    Some(Demand { memory, ..demand.clone() })
}

/// Returns the largest container memory limit, in whole MiB, whose memory class (standard VM size)
/// fits into `room` bytes. The VM size grows with the limit, so a binary search works.
fn largest_limit(demand: &Demand, room: Bytes) -> Option<Bytes> {
    let fits =
        |mib: u64| Demand { memory: Bytes::mib(mib), ..demand.clone() }.memory_class() <= room;
    let (mut low, mut high) = (0, demand.memory.0 >> 20);
    while low < high {
        let middle = low + (high - low).div_ceil(2);
        if fits(middle) {
            low = middle;
        } else {
            high = middle - 1;
        }
    }
    (low > 0).then(|| Bytes::mib(low))
}

/// Size of the largest new delta disk that fits on a datastore of this host.
fn free_disk(fleet: &Fleet, host: &Host, delta: Delta) -> Bytes {
    let free = |id| fleet.datastore(id).map(|store| fleet.free_for_host(host, store));
    match delta {
        Delta::Placed(_) => Bytes::ZERO,
        Delta::New(datastore) => free(datastore).unwrap_or(Bytes::ZERO),
        Delta::Anywhere => {
            host.facts.datastores.keys().filter_map(|id| free(*id)).max().unwrap_or(Bytes::ZERO)
        }
    }
}

/// The variants of the request that each drop one constraint.
fn without_each_constraint(query: &PlacementQuery<'_>) -> Vec<(Demand, Delta, Relaxation)> {
    let demand = query.demand;
    let mut relaxed = Vec::new();
    if demand.host.is_some() {
        let demand = Demand { host: None, ..demand.clone() };
        relaxed.push((demand, query.delta, Relaxation::AnyHost));
    }
    if let Some(demand) = on_any_datastore(demand) {
        let delta = match query.delta {
            Delta::New(_) | Delta::Anywhere => Delta::Anywhere,
            placed @ Delta::Placed(_) => placed,
        };
        relaxed.push((demand, delta, Relaxation::AnyDatastore));
    }
    if demand.cluster.is_some() {
        let demand = Demand { cluster: None, ..demand.clone() };
        relaxed.push((demand, query.delta, Relaxation::AnyCluster));
    }
    if demand.numa.is_some() {
        let demand = Demand { numa: None, ..demand.clone() };
        relaxed.push((demand, query.delta, Relaxation::AnyNuma));
    }
    for network in &demand.networks {
        let mut fewer = demand.clone();
        fewer.networks.remove(network);
        relaxed.push((fewer, query.delta, Relaxation::WithoutNetwork(network.clone())));
    }
    // The host labels listed here are derived from the container's volumes, networks and devices,
    // so the user cannot drop them from the request.
    let is_user_label = |name: &&String| {
        ![
            VOLUMES_LABEL,
            NETWORKS_LABEL,
            DEVICES_LABEL,
            SHARED_VOLUMES_LABEL,
            DISK_LIMITS_LABEL,
            FILE_DISKS_LABEL,
            berth_model::secret::SECRET_FILES_LABEL,
            berth_model::docker_socket::DOCKER_SOCKET_LABEL,
        ]
        .contains(&name.as_str())
    };
    for name in demand.host_labels.keys().filter(is_user_label) {
        let mut fewer = demand.clone();
        fewer.host_labels.remove(name);
        relaxed.push((fewer, query.delta, Relaxation::WithoutLabel { name: name.clone() }));
    }
    relaxed
}

/// Returns the demand without its datastore pins and labels, or `None` if it has none. Existing
/// volumes keep their datastores.
fn on_any_datastore(demand: &Demand) -> Option<Demand> {
    let mut relaxed = demand.clone();
    relaxed.datastore = None;
    relaxed.datastore_labels.clear();
    for disk in relaxed.disks.iter_mut().filter(|disk| disk.size > Bytes::ZERO) {
        disk.datastore = None;
        disk.labels.clear();
    }
    (relaxed != *demand).then_some(relaxed)
}

/// Suggests a larger quota if exactly one quota is exceeded and some host would otherwise admit the
/// request.
fn larger_quota(fleet: &Fleet, request: &AdmissionRequest<'_>) -> Option<Relaxation> {
    let unlimited = AdmissionRequest { endpoint: EndpointId::SYSTEM, ..*request };
    let mut least: Option<(u64, Relaxation)> = None;
    for host in fleet.hosts_allowed(request.endpoint) {
        let Err(PlacementRefusal::QuotaExceeded { what, limit, used, needed }) =
            quota(fleet, host, request)
        else {
            continue;
        };
        if fleet.admit(host, &unlimited).is_err() || exceeds_other_quota(fleet, host, request, what)
        {
            continue;
        }
        let amount = used.saturating_add(needed).saturating_sub(limit);
        if least.as_ref().is_none_or(|(least, _)| amount < *least) {
            least = Some((amount, Relaxation::LargerQuota { what, amount }));
        }
    }
    least.map(|(_, relaxation)| relaxation)
}

fn quota(
    fleet: &Fleet,
    host: &Host,
    request: &AdmissionRequest<'_>,
) -> Result<(), PlacementRefusal> {
    let at = Filter::ALL.iter().position(|filter| *filter == Filter::Quota);
    at.and_then(|at| FILTERS.get(at)).map_or(Ok(()), |filter| filter(fleet, host, request))
}

/// Whether the request also exceeds an endpoint quota of a kind other than `what`.
fn exceeds_other_quota(
    fleet: &Fleet,
    host: &Host,
    request: &AdmissionRequest<'_>,
    what: QuotaKind,
) -> bool {
    let Some(endpoint) = fleet.endpoint(request.endpoint) else { return false };
    let used = fleet.usage(request.endpoint);
    let charge = request.demand.charge(host.facts.vm_overhead);
    let (disk, one) =
        if request.is_new() { (request.demand.disk_total(), 1) } else { (Bytes::ZERO, 0) };
    let rows = [
        (QuotaKind::Cpu, endpoint.quota.cpu.map(|q| q.0), used.cpu.0, charge.cpu.0),
        (QuotaKind::Memory, endpoint.quota.memory.map(|q| q.0), used.memory.0, charge.memory.0),
        (QuotaKind::Disk, endpoint.quota.disk.map(|q| q.0), used.disk.0, disk.0),
        (
            QuotaKind::Containers,
            endpoint.quota.containers.map(u64::from),
            u64::from(used.containers),
            one,
        ),
    ];
    rows.into_iter().any(|(kind, limit, used, needed)| {
        kind != what && needed > 0 && limit.is_some_and(|limit| used.saturating_add(needed) > limit)
    })
}

pub(super) fn fits_without_admission(fleet: &Fleet, request: &AdmissionRequest<'_>) -> bool {
    // Without admission control, dedicated failover hosts take VMs too, which changes the hosts and
    // fault domains that `spread` rules compare. So check a copy of the fleet in which no host is
    // dedicated to failover.
    let fleet = &fleet.without_failover_hosts();
    let active = Filter::ALL.iter().zip(FILTERS).filter(|(name, _)| **name != Filter::Admission);
    let filters: Vec<_> = active.map(|(_, filter)| filter).collect();
    fleet
        .hosts_allowed(request.endpoint)
        .any(|host| filters.iter().all(|filter| filter(fleet, host, request).is_ok()))
}

type DomainAndCluster<'a> = (&'a [(String, String)], berth_model::ClusterId);

/// Suggests adding an empty copy of an existing host, in the same fault domain and cluster, if that
/// would admit the request.
fn one_more_host(
    fleet: &Fleet,
    request: &AdmissionRequest<'_>,
    is_admitted: impl Fn(&Fleet) -> bool,
) -> Option<Relaxation> {
    let by_domain = request
        .matched
        .required
        .iter()
        .any(|rule_match| matches!(rule_match.scope(), Some(Scope::Domain(_))));
    let mut tried: BTreeMap<DomainAndCluster<'_>, HostId> = BTreeMap::new();
    // For each (fault domain, cluster) pair, find the largest host. The simulated additional host
    // is a copy of it.
    for host in fleet.hosts_allowed(request.endpoint) {
        let place = (host.facts.supply.domain.as_slice(), host.cluster);
        let size = |id: HostId| {
            fleet.host(id).map(|host| (host.facts.capacity.memory, host.facts.capacity.cpu))
        };
        let known = tried.get(&place).copied();
        if known.is_none_or(|known| size(known) < size(host.id)) {
            tried.insert(place, host.id);
        }
    }
    tried.into_iter().take(DOMAINS_MAX).find_map(|((domain, _), like)| {
        let (larger, id) = fleet.with_additional_host(like)?;
        larger.admit(larger.host(id)?, request).ok().filter(|()| is_admitted(&larger))?;
        let innermost = domain.last().filter(|_| by_domain);
        let domain = innermost.map_or_else(String::new, |(level, name)| format!("{level} {name}"));
        Some(Relaxation::OneMoreHost { domain })
    })
}

/// Cost of a reduction in thousandths of the requested amount, and at least 1.
fn cost(cut: u64, requested: u64) -> u64 {
    let share = u128::from(cut) * 1000 / u128::from(requested.max(1));
    u64::try_from(share).unwrap_or(u64::MAX).max(1)
}
