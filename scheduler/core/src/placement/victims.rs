//! Chooses preemption victims, if the cluster's policy lets a request preempt lower priorities.
//!
//! It prefers the fewest victims on any host, then the lowest priority (the highest among the
//! victims counts), then the smallest (memory, then CPU), then host order. On one host this is a
//! covering problem in a few dimensions. It is searched exhaustively by number of victims for up to
//! [`STEPS_MAX`] steps, after which the largest are chosen first.
//!
//! Guarantees: without the victims, the host passes every filter, admission control included.
//!
//! Does not: preempt for anything but capacity (CPU, memory, reserved memory, countable resources,
//! NUMA nodes). A reservation never preempts container VMs, because it could not wait for them to
//! stop.

use super::failover_capacity::FailoverCapacity;
use super::{Delta, PlacementQuery, datastore, score};
use crate::fleet::Fleet;
use crate::fleet::rules::MatchedRules;
use berth_model::placement::explanation::PlacementRefusal;
use berth_model::placement::reservation::{Placement, Victim};
use berth_model::{Demand, Filter, Host, NumaNodes, Reservation, VmState};
use std::cell::Cell;

/// Maximum number of steps per host in the exhaustive search for preemption victims.
const STEPS_MAX: u32 = 20_000;
/// Maximum number of victims per request.
const VICTIMS_MAX: usize = 16;
/// Maximum number of candidate sets of preemption victims that are verified against the placement
/// filters, cheapest set first.
const TRIES_MAX: usize = 64;

/// Maximum number of victim sets checked by admission control. Each check rebuilds a cluster's
/// restart plan.
const ADMISSION_CHECKS_MAX: u32 = 16;

/// A possible preemption victim, and its allocation of each resource that the host lacks.
#[derive(Clone, Debug)]
struct VictimCandidate {
    victim: Victim,
    priority: i16,
    memory: u64,
    cpu: u64,
    holds: Vec<u64>,
}

/// The cost of preempting a set of victims. Smaller is better.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct PreemptionCost {
    count: usize,
    priority: i16,
    memory: u64,
    cpu: u64,
}

pub fn displace(fleet: &Fleet, query: &PlacementQuery<'_>) -> Option<(Placement, Vec<Victim>)> {
    // Refusals are frequent in a nearly full cell, so skip the search unless some cluster allows
    // preemption.
    if fleet.clusters().all(|cluster| !cluster.policy.preemption) {
        return None;
    }
    let matched = query.matched(fleet);
    let reservations = fleet.reservations_by_host();
    let mut found: Vec<(PreemptionCost, &Host, Vec<Victim>)> = Vec::new();
    let mut victims_max = VICTIMS_MAX;
    for host in fleet.hosts_allowed(query.endpoint).filter(|host| preempts(fleet, host)) {
        let Err(refusal) = fleet.admit(host, &query.admission_request(&matched)) else { continue };
        if refusal.filter() != Filter::Capacity {
            continue;
        }
        for (cost, victims) in
            sets(fleet, (host, reservations.on(host)), query, &refusal, victims_max)
        {
            victims_max = victims_max.min(cost.count.max(1));
            found.push((cost, host, victims));
        }
    }
    found.sort_by(|a, b| (a.0, score::host_order(a.1)).cmp(&(b.0, score::host_order(b.1))));
    found.truncate(TRIES_MAX);
    let checks_left = Cell::new(ADMISSION_CHECKS_MAX);
    let attempt = |host, victims: Vec<Victim>| {
        Some((place_without(fleet, host, query, &matched, &victims, &checks_left)?, victims))
    };
    // Fallback if no cheapest victim set works: try preempting each candidate alone. A rule, a
    // quota or a full NUMA node may block the request until a specific, more costly victim is
    // removed.
    let any_single = || {
        found.iter().find_map(|(_, host, _)| {
            let singles = candidates(fleet, (host, reservations.on(host)), query).into_iter();
            singles.take(TRIES_MAX).find_map(|one| attempt(host, vec![one.victim]))
        })
    };
    found.iter().find_map(|(_, host, victims)| attempt(host, victims.clone())).or_else(any_single)
}

fn preempts(fleet: &Fleet, host: &Host) -> bool {
    fleet.cluster(host.cluster).is_some_and(|cluster| cluster.policy.preemption)
}

/// Returns the victim sets on one host that would free enough capacity, best first. If capacity is
/// lacking only on individual NUMA nodes, each candidate forms its own set, because the freed NUMA
/// node is known only after the candidate is removed.
fn sets(
    fleet: &Fleet,
    (host, held): (&Host, &[&Reservation]),
    query: &PlacementQuery<'_>,
    refusal: &PlacementRefusal,
    victims_max: usize,
) -> Vec<(PreemptionCost, Vec<Victim>)> {
    let short = shortage(fleet, host, query.demand);
    let candidates = candidates(fleet, (host, held), query);
    if let PlacementRefusal::NumaShort { .. } = refusal
        && short.iter().all(|short| *short == 0)
    {
        let alone = candidates.iter().map(|one| (preemption_cost(&[one]), vec![one.victim]));
        return alone.collect();
    }
    let chosen = cover(&candidates, &short, victims_max);
    chosen
        .into_iter()
        .map(|chosen| {
            let cost = preemption_cost(&chosen);
            (cost, chosen.into_iter().map(|one| one.victim).collect())
        })
        .collect()
}

/// Returns how much the host lacks for `demand` of each resource: CPU, memory, reserved memory,
/// then countable resources ordered by name.
fn shortage(fleet: &Fleet, host: &Host, demand: &Demand) -> Vec<u64> {
    let (limit, charge) = (fleet.limit_of_host(host), demand.charge(host.facts.vm_overhead));
    let short = |held: u64, needed: u64, limit: u64| match needed {
        0 => 0,
        needed => held.saturating_add(needed).saturating_sub(limit),
    };
    let load = fleet.load_of_host(host);
    let mut all = vec![
        short(load.charged.cpu.0, charge.cpu.0, limit.cpu.0),
        short(load.charged.memory.0, charge.memory.0, limit.memory.0),
        short(load.reserved.0, demand.memory_reservation.0, fleet.reservable_on_host(host).0),
    ];
    all.extend(demand.resources.iter().map(|(name, needed)| {
        let held = host.held.resources.get(name).copied().unwrap_or(0);
        let supply = host.facts.supply.resources.get(name).copied().unwrap_or(0);
        short(held, *needed, supply)
    }));
    all
}

/// Returns the host's lower-priority container VMs and reservations that are not already stopping,
/// sorted by priority and then size.
fn candidates(
    fleet: &Fleet,
    (host, held): (&Host, &[&Reservation]),
    query: &PlacementQuery<'_>,
) -> Vec<VictimCandidate> {
    let candidate = |victim, demand: &Demand, charge: berth_model::Resources| {
        let mut holds = vec![charge.cpu.0, charge.memory.0, demand.memory_reservation.0];
        let resource_names = query.demand.resources.keys();
        holds.extend(resource_names.map(|name| demand.resources.get(name).copied().unwrap_or(0)));
        let (memory, cpu) = (charge.memory.0, charge.cpu.0);
        VictimCandidate { victim, priority: demand.priority, memory, cpu, holds }
    };
    // A client that preempted its own server would wait for it, and then preempt it again.
    let unneeded = fleet.placed_on(host.id).filter(|vm| {
        !fleet.is_needed(vm) && fleet.waiting_client_priority(vm) < Some(query.demand.priority)
    });
    let running = unneeded.filter_map(|vm| match &vm.state {
        VmState::Starting { charge, stop: None, .. }
        | VmState::Running { charge, stop: None, .. } => {
            Some(candidate(Victim::ContainerVm(vm.id), &vm.spec.demand, *charge))
        }
        VmState::Starting { .. }
        | VmState::Running { .. }
        | VmState::Pending { .. }
        | VmState::Created
        | VmState::Waiting { .. }
        | VmState::Exited { .. }
        | VmState::Removing { .. } => None,
    });
    let held = held
        .iter()
        .map(|held| candidate(Victim::Reservation(held.id), &held.wish.demand, held.charge));
    let can_wait = matches!(query.delta, Delta::Placed(_));
    let running = running.filter(|_| can_wait);
    let mut all: Vec<VictimCandidate> =
        running.chain(held).filter(|one| one.priority < query.demand.priority).collect();
    all.sort_by_key(|one| (one.priority, one.memory, one.cpu, one.victim));
    // Offer no more ready tasks of a service than it can spare.
    let mut offered = std::collections::BTreeMap::new();
    all.retain(|one| {
        let Victim::ContainerVm(id) = one.victim else { return true };
        let spare = fleet.container(id).and_then(|vm| fleet.spare_replicas(vm));
        spare.is_none_or(|(service, spare)| {
            let count = offered.entry(service.id).or_insert(0);
            *count += 1;
            *count <= spare
        })
    });
    all
}

fn preemption_cost(chosen: &[&VictimCandidate]) -> PreemptionCost {
    PreemptionCost {
        count: chosen.len(),
        priority: chosen.iter().map(|one| one.priority).max().unwrap_or(i16::MIN),
        memory: chosen.iter().map(|one| one.memory).sum(),
        cpu: chosen.iter().map(|one| one.cpu).sum(),
    }
}

/// Returns the cheapest set of preemption candidates that frees the resources that the host lacks,
/// or `None` if that takes more than `victims_max` victims.
fn cover<'a>(
    candidates: &'a [VictimCandidate],
    short: &[u64],
    victims_max: usize,
) -> Option<Vec<&'a VictimCandidate>> {
    if short.iter().all(|short| *short == 0) {
        return None;
    }
    let fewest = fewest(candidates, short)?;
    let mut search = VictimSearch { candidates, best: None, steps: 0, chosen: Vec::new() };
    for count in fewest..=victims_max.min(candidates.len()) {
        search.choose(0, count, short);
        if let Some((_, best)) = search.best {
            return Some(best);
        }
        if search.steps > STEPS_MAX {
            return largest_first(candidates, short, victims_max);
        }
    }
    None
}

/// Lower bound on the number of preemption victims needed to free the amounts in `short`. For each
/// resource, counts the victims needed if the largest are taken first.
fn fewest(candidates: &[VictimCandidate], short: &[u64]) -> Option<usize> {
    let mut fewest = 1;
    for (dimension, short) in short.iter().enumerate() {
        let mut holds: Vec<u64> = candidates.iter().map(|one| one.holds[dimension]).collect();
        holds.sort_unstable_by(|a, b| b.cmp(a));
        let (mut left, mut count) = (*short, 0);
        for held in holds {
            if left == 0 {
                break;
            }
            left = left.saturating_sub(held);
            count += 1;
        }
        if left > 0 {
            return None;
        }
        fewest = fewest.max(count);
    }
    Some(fewest)
}

/// The state of the search for victims on one host.
struct VictimSearch<'a> {
    candidates: &'a [VictimCandidate],
    chosen: Vec<&'a VictimCandidate>,
    best: Option<(PreemptionCost, Vec<&'a VictimCandidate>)>,
    steps: u32,
}

impl VictimSearch<'_> {
    /// Tries every way to add `count` more preemption victims from the candidates at index `from`
    /// and later. Records the cheapest set that frees the amounts in `short`.
    fn choose(&mut self, from: usize, count: usize, short: &[u64]) {
        self.steps += 1;
        if self.steps > STEPS_MAX {
            return;
        }
        if count == 0 {
            if short.iter().all(|short| *short == 0) {
                let cost = preemption_cost(&self.chosen);
                if self.best.as_ref().is_none_or(|(best, _)| cost < *best) {
                    self.best = Some((cost, self.chosen.clone()));
                }
            }
            return;
        }
        for position in from..(self.candidates.len() + 1).saturating_sub(count) {
            let one = &self.candidates[position];
            // Candidates are sorted by ascending priority. Once a candidate's priority exceeds that
            // of the best victim set so far, no later candidate can give a cheaper set.
            let worse = self.best.as_ref().is_some_and(|(best, _)| one.priority > best.priority);
            if worse {
                return;
            }
            let left: Vec<u64> =
                short.iter().zip(&one.holds).map(|(s, h)| s.saturating_sub(*h)).collect();
            self.chosen.push(one);
            self.choose(position + 1, count - 1, &left);
            self.chosen.pop();
        }
    }
}

fn largest_first<'a>(
    candidates: &'a [VictimCandidate],
    short: &[u64],
    victims_max: usize,
) -> Option<Vec<&'a VictimCandidate>> {
    let mut by_size: Vec<&VictimCandidate> = candidates.iter().collect();
    by_size.sort_by(|a, b| (b.memory, b.cpu, a.victim).cmp(&(a.memory, a.cpu, b.victim)));
    let mut left = short.to_vec();
    let mut chosen = Vec::new();
    for one in by_size {
        if left.iter().all(|left| *left == 0) {
            break;
        }
        if left.iter().zip(&one.holds).any(|(left, held)| *left > 0 && *held > 0) {
            left.iter_mut().zip(&one.holds).for_each(|(left, held)| {
                *left = left.saturating_sub(*held);
            });
            chosen.push(one);
        }
    }
    (chosen.len() <= victims_max && left.iter().all(|left| *left == 0)).then_some(chosen)
}

/// Returns the placement on `host` after removing `victims`, if the host then admits the request.
fn place_without(
    fleet: &Fleet,
    host: &Host,
    query: &PlacementQuery<'_>,
    matched: &MatchedRules,
    victims: &[Victim],
    checks_left: &Cell<u32>,
) -> Option<Placement> {
    let freed = fleet.without(victims);
    let host = freed.host(host.id)?;
    freed.admit(host, &query.admission_request(matched)).ok()?;
    let chosen = datastore::choose(&freed, host, query, matched)?;
    let cluster = freed
        .cluster(host.cluster)
        .filter(|it| FailoverCapacity::is_needed_for(&it.policy.admission));
    if query.is_under_admission() && cluster.is_some() {
        checks_left.set(checks_left.get().checked_sub(1)?);
        let newcomer = query.newcomer(host.facts.vm_overhead, chosen.delta, &chosen.disks);
        FailoverCapacity::of_clusters(&freed, cluster.into_iter())
            .admit(&freed, host, &newcomer)
            .ok()?;
    }
    let numa = match query.demand.numa {
        Some(_) => freed.choose_numa(host, query.demand)?,
        None => NumaNodes::NONE,
    };
    Some(Placement { host: host.id, numa, delta: chosen.delta, disks: chosen.disks })
}
