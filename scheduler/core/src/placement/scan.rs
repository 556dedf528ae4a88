//! The full scan, which checks every host that a request may use. It is the reference for the
//! placement index.
//!
//! Guarantees: it uses the same filters as apply and the same scores as the placement index.
//!
//! Does not: keep any state.

use super::AdmissionRequest;
use super::datastore::{self, ChosenDatastores};
use super::failover_capacity::FailoverCapacity;
use super::score::{self, HostFill, Score};
use super::{DatastoreScore, Delta, Guides, LoadBasis, PlacementQuery};
use crate::fleet::rules::{MatchedRules, cost};
use crate::fleet::{Fleet, HostLoad};
use berth_model::cluster::Strategy;
use berth_model::cluster::host::NumaNodes;
use berth_model::placement::reservation::{Placement, Victim};
use berth_model::{Cluster, Datastore, DatastoreId, Host, HostId, Reservation, Resources};
use std::cmp::Reverse;
use std::collections::BTreeSet;

/// Chooses the best host and its best datastores. A request that takes over a reservation gets the
/// reserved host, or the best other host if the reserved host refuses it.
pub fn decide(fleet: &Fleet, guides: &Guides, query: &PlacementQuery<'_>) -> Option<Placement> {
    if let Some(id) = query.instead_of.filter(|id| fleet.reservation(*id).is_some()) {
        let freed = fleet.without(&[Victim::Reservation(id)]);
        let reserved = fleet
            .reservation(id)
            .and_then(|reservation| decide_on_reservation(&freed, query, reservation));
        return reserved.or_else(|| decide_among(&freed, guides, query, |_| true));
    }
    decide_among(fleet, guides, query, |_| true)
}

/// Chooses the best host that `wanted` accepts. Ignores the query's reservation.
pub fn decide_among(
    fleet: &Fleet,
    guides: &Guides,
    query: &PlacementQuery<'_>,
    wanted: impl Fn(HostId) -> bool,
) -> Option<Placement> {
    let is_open = |host: &Host| !(query.recovers && fleet.is_reserved_for_failover(host));
    best_of(fleet, guides, query, |host| wanted(host.id) && is_open(host))
}

/// Chooses one of the failover hosts that the other searches leave free.
pub(crate) fn decide_last_resort(fleet: &Fleet, query: &PlacementQuery<'_>) -> Option<Placement> {
    let fleet = &fleet.without(&Vec::from_iter(query.instead_of.map(Victim::Reservation)));
    best_of(fleet, &Guides::default(), query, |host| fleet.is_reserved_for_failover(host))
}

fn best_of(
    fleet: &Fleet,
    guides: &Guides,
    query: &PlacementQuery<'_>,
    wanted: impl Fn(&Host) -> bool,
) -> Option<Placement> {
    let matched = query.matched(fleet);
    let request = query.admission_request(&matched);
    let hosts = fleet.hosts_in(fleet.admission_bound(&request, query.within));
    let hosts = hosts.filter(|host| query.within.is_none_or(|only| only == host.cluster));
    let admitted = hosts.filter(|host| wanted(host) && fleet.admit(host, &request).is_ok());
    let scored = admitted.filter_map(|host| {
        let chosen = datastore::choose(fleet, host, query, &matched)?;
        let score = host_score(fleet, guides, host, query, &matched, &chosen);
        Some((score.key(), score::host_order(host), host, chosen))
    });
    let is_tracked = |it: &Cluster| FailoverCapacity::is_needed_for(&it.policy.admission);
    let checks_failover = query.is_under_admission() && fleet.clusters().any(is_tracked);
    let (_, _, host, chosen) = if !checks_failover {
        scored.min_by_key(|(key, order, ..)| (*key, *order))?
    } else {
        let mut scored: Vec<_> = scored.collect();
        scored.sort_by_key(|(key, order, ..)| (*key, *order));
        let mut failover_capacity = FailoverCapacity::default();
        scored.into_iter().find(|(_, _, host, chosen)| {
            failover_capacity.track(fleet, host.cluster);
            let overhead = host.facts.vm_overhead;
            let newcomer = query.newcomer(overhead, chosen.delta, &chosen.disks);
            failover_capacity.admits(fleet, host, &newcomer)
        })?
    };
    let numa = match query.load {
        LoadBasis::Now => fleet.choose_numa(host, query.demand)?,
        LoadBasis::Ever => NumaNodes::NONE,
    };
    Some(Placement { host: host.id, numa, delta: chosen.delta, disks: chosen.disks })
}

/// Returns a placement on the host that `reservation` reserved, if that host admits the request.
/// `freed` is the fleet without the reservation.
fn decide_on_reservation(
    freed: &Fleet,
    query: &PlacementQuery<'_>,
    reservation: &Reservation,
) -> Option<Placement> {
    let (host, matched) = (freed.host(reservation.place.host)?, query.matched(freed));
    let remaining = freed.rules_for_takeover(reservation, &matched);
    let request = match freed.is_takeover(reservation, query.demand) {
        true => query.admission_request(&remaining).already_allocated(),
        false => query.admission_request(&matched),
    };
    let admits = |numa: &NumaNodes| {
        freed.admit(host, &AdmissionRequest { numa: Some(*numa), ..request }).is_ok()
    };
    // Try the reserved NUMA nodes first, then others. If the overcommit ratio was lowered since the
    // reservation, the reserved nodes may be too full while others have free capacity.
    let numa = [reservation.place.numa]
        .into_iter()
        .chain(freed.choose_numa(host, query.demand))
        .find(admits)?;
    let delta = match query.delta {
        Delta::Placed(id) | Delta::New(id) => Some(id),
        Delta::Anywhere => reservation.place.delta,
    };
    Some(Placement { numa, delta, ..reservation.place.clone() })
}

/// Chooses the best datastore for a new container VM's delta disk. With a reservation, prefers the
/// reserved datastore, and then the datastores that the reserved host reaches.
pub fn decide_datastore(fleet: &Fleet, query: &PlacementQuery<'_>) -> Option<DatastoreId> {
    let reservation = query.instead_of.and_then(|id| fleet.reservation(id));
    let freed =
        reservation.map(|reservation| fleet.without(&[Victim::Reservation(reservation.id)]));
    let fleet = freed.as_ref().unwrap_or(fleet);
    let matched = query.matched(fleet);
    let pinned = match query.delta {
        Delta::New(datastore) | Delta::Placed(datastore) => Some(datastore),
        Delta::Anywhere => None,
    };
    let rank = |datastore: &Datastore| {
        let distance = reservation.map(|Reservation { place, .. }| {
            (place.delta != Some(datastore.id), !datastore.hosts.contains(&place.host))
        });
        Some((distance, datastore_score(fleet, datastore, query, &matched)?))
    };
    let best = |ids: BTreeSet<DatastoreId>| {
        let ids = ids.into_iter().filter(|id| pinned.is_none_or(|pinned| pinned == *id));
        ids.filter_map(|id| rank(fleet.datastore(id)?)).min().map(|(_, score)| score.datastore)
    };
    best(reservation.and_then(|it| it.place.delta).into_iter().collect()).or_else(|| {
        let hosts = fleet.hosts_in(fleet.admission_bound(&query.admission_request(&matched), None));
        best(hosts.flat_map(|host| host.facts.datastores.keys().copied()).collect())
    })
}

fn host_score(
    fleet: &Fleet,
    guides: &Guides,
    host: &Host,
    query: &PlacementQuery<'_>,
    matched: &MatchedRules,
    chosen: &ChosenDatastores,
) -> Score {
    let score = fill_score(fleet, guides, host, query.demand.charge(host.facts.vm_overhead));
    let rule_penalty = penalty(fleet, host, query, matched).saturating_add(chosen.penalty);
    Score { rule_penalty, ..score }
}

/// Scores a host by its cluster's strategy only, without rule penalties.
pub(crate) fn fill_score(fleet: &Fleet, guides: &Guides, host: &Host, charge: Resources) -> Score {
    let strategy = fleet.cluster(host.cluster).map(|cluster| cluster.policy.strategy);
    let HostLoad { charged, placed, .. } = fleet.load_of_host(host);
    let fill = HostFill { limit: fleet.limit_of_host(host), charged, placed };
    let rank = strategy.unwrap_or(Strategy::Spread).into();
    Score::of(rank, guides.of(host.cluster), &fill, charge)
}

/// Returns a host's penalty for violating preferred rules, excluding the penalties of its
/// datastores. For a container create, rules that count VMs, such as `spread`, are ignored.
pub(crate) fn penalty(
    fleet: &Fleet,
    host: &Host,
    query: &PlacementQuery<'_>,
    matched: &MatchedRules,
) -> u32 {
    let request = query.admission_request(matched);
    let rules = matched.preferred.iter();
    let rules = rules.filter(|rule| query.load == LoadBasis::Now || rule.scope().is_none());
    rules.map(|rule| cost(rule, fleet.breaks_on(host, rule, &request))).fold(0, u32::saturating_add)
}

fn datastore_score(
    fleet: &Fleet,
    datastore: &Datastore,
    query: &PlacementQuery<'_>,
    matched: &MatchedRules,
) -> Option<DatastoreScore> {
    let query = PlacementQuery { delta: Delta::New(datastore.id), load: LoadBasis::Ever, ..*query };
    let request = query.admission_request(matched);
    let (mut hosts, mut crowded) = (0_u32, true);
    for host in datastore.hosts.iter().filter_map(|id| fleet.host(*id)) {
        if fleet.admit(host, &request).is_ok() {
            hosts += 1;
            crowded = crowded && !has_room(fleet, host, &query);
        }
    }
    let charged = (datastore.charged + query.demand.disk).0;
    let limit = fleet.limit_of_datastore(datastore).0;
    let shared = query.demand.host.is_none() && DatastoreScore::is_shared(fleet, datastore);
    (hosts > 0).then(|| DatastoreScore {
        rule_penalty: datastore::penalty(fleet, datastore, &request),
        crowded,
        hosts: Reverse(hosts + u32::from(shared)),
        load: DatastoreScore::load(charged, limit),
        datastore: datastore.id,
    })
}

/// Whether the host currently has enough free CPU and memory.
fn has_room(fleet: &Fleet, host: &Host, query: &PlacementQuery<'_>) -> bool {
    let (free, charge) = (fleet.free_on_host(host), query.demand.charge(host.facts.vm_overhead));
    charge.cpu <= free.cpu && charge.memory <= free.memory
}
