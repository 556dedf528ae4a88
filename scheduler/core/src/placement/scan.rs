//! The full scan, which checks every host of the fleet. It is the reference for the placement
//! index.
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
use berth_model::{Datastore, DatastoreId, Host, HostId, Reservation, Resources};
use std::cmp::Reverse;

/// Chooses the best host and its best datastores. A request that takes over a reservation gets the
/// reserved host, or the best other host if the reserved host refuses it.
pub fn decide(fleet: &Fleet, guides: &Guides, ask: &PlacementQuery<'_>) -> Option<Placement> {
    if let Some(id) = ask.instead_of.filter(|id| fleet.reservation(*id).is_some()) {
        let freed = fleet.without(&[Victim::Reservation(id)]);
        let reserved =
            fleet.reservation(id).and_then(|held| decide_on_reservation(&freed, ask, held));
        return reserved.or_else(|| decide_among(&freed, guides, ask, |_| true));
    }
    decide_among(fleet, guides, ask, |_| true)
}

/// Chooses the best host that `wanted` accepts. Ignores the query's reservation.
pub fn decide_among(
    fleet: &Fleet,
    guides: &Guides,
    ask: &PlacementQuery<'_>,
    wanted: impl Fn(HostId) -> bool,
) -> Option<Placement> {
    let matched = ask.matched(fleet);
    let wish = ask.wish(&matched);
    let hosts = fleet.hosts().filter(|host| ask.within.is_none_or(|only| only == host.cluster));
    let admitted = hosts.filter(|host| wanted(host.id) && fleet.admit(host, &wish).is_ok());
    let scored = admitted.filter_map(|host| {
        let chosen = datastore::choose(fleet, host, ask, &matched)?;
        let score = host_score(fleet, guides, host, ask, &matched, &chosen);
        Some((score.key(), score::host_order(host), host, chosen))
    });
    let mut keeping = if ask.is_under_admission() {
        FailoverCapacity::of(fleet)
    } else {
        FailoverCapacity::default()
    };
    let (_, _, host, chosen) = if keeping.is_empty() {
        scored.min_by_key(|(key, order, ..)| (*key, *order))?
    } else {
        let mut scored: Vec<_> = scored.collect();
        scored.sort_by_key(|(key, order, ..)| (*key, *order));
        scored.into_iter().find(|(_, _, host, chosen)| {
            let overhead = host.facts.vm_overhead;
            let newcomer = ask.newcomer(overhead, chosen.delta, &chosen.disks);
            keeping.admit(fleet, host, &newcomer).is_ok()
        })?
    };
    let numa = match ask.load {
        LoadBasis::Now => fleet.choose_numa(host, ask.demand)?,
        LoadBasis::Ever => NumaNodes::NONE,
    };
    Some(Placement { host: host.id, numa, delta: chosen.delta, disks: chosen.disks })
}

/// Returns the reserved placement if its host admits the request. `freed` is the fleet without the
/// reservation.
fn decide_on_reservation(
    freed: &Fleet,
    ask: &PlacementQuery<'_>,
    held: &Reservation,
) -> Option<Placement> {
    let (host, matched) = (freed.host(held.place.host)?, ask.matched(freed));
    let remaining = freed.rules_for_takeover(held, &matched);
    let request = match freed.is_takeover(held, ask.demand) {
        true => ask.wish(&remaining).already_allocated(),
        false => ask.wish(&matched),
    };
    let admits = |numa: &NumaNodes| {
        freed.admit(host, &AdmissionRequest { numa: Some(*numa), ..request }).is_ok()
    };
    // A lower overcommit can leave the reserved NUMA nodes too full, while others have room.
    let numa =
        [held.place.numa].into_iter().chain(freed.choose_numa(host, ask.demand)).find(admits)?;
    let delta = match ask.delta {
        Delta::Placed(id) | Delta::New(id) => Some(id),
        Delta::Anywhere => held.place.delta,
    };
    Some(Placement { numa, delta, ..held.place.clone() })
}

/// Chooses the best datastore for a new container VM's delta disk. With a reservation, prefers the
/// reserved datastore, and then the datastores that the reserved host reaches.
pub fn decide_datastore(fleet: &Fleet, ask: &PlacementQuery<'_>) -> Option<DatastoreId> {
    let held = ask.instead_of.and_then(|id| fleet.reservation(id));
    let freed = held.map(|held| fleet.without(&[Victim::Reservation(held.id)]));
    let fleet = freed.as_ref().unwrap_or(fleet);
    let matched = ask.matched(fleet);
    let pinned = match ask.delta {
        Delta::New(datastore) | Delta::Placed(datastore) => Some(datastore),
        Delta::Anywhere => None,
    };
    let rank = |datastore: &Datastore| {
        let distance = held.map(|Reservation { place, .. }| {
            (place.delta != Some(datastore.id), !datastore.hosts.contains(&place.host))
        });
        Some((distance, datastore_score(fleet, datastore, ask, &matched)?))
    };
    let candidates = fleet.datastores().filter(|it| pinned.is_none_or(|pinned| pinned == it.id));
    candidates.filter_map(rank).min().map(|(_, score)| score.datastore)
}

fn host_score(
    fleet: &Fleet,
    guides: &Guides,
    host: &Host,
    ask: &PlacementQuery<'_>,
    matched: &MatchedRules,
    chosen: &ChosenDatastores,
) -> Score {
    let score = fill_score(fleet, guides, host, ask.demand.charge(host.facts.vm_overhead));
    let rule_penalty = penalty(fleet, host, ask, matched).saturating_add(chosen.penalty);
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

/// Penalty of a host from preferred rules, excluding its datastores. For a create, only the rules
/// that do not depend on counts apply.
pub(crate) fn penalty(
    fleet: &Fleet,
    host: &Host,
    ask: &PlacementQuery<'_>,
    matched: &MatchedRules,
) -> u32 {
    let wish = ask.wish(matched);
    let rules = matched.preferred.iter();
    let rules = rules.filter(|rule| ask.load == LoadBasis::Now || rule.scope().is_none());
    rules.map(|rule| cost(rule, fleet.breaks_on(host, rule, &wish))).fold(0, u32::saturating_add)
}

fn datastore_score(
    fleet: &Fleet,
    datastore: &Datastore,
    ask: &PlacementQuery<'_>,
    matched: &MatchedRules,
) -> Option<DatastoreScore> {
    let ask = PlacementQuery { delta: Delta::New(datastore.id), load: LoadBasis::Ever, ..*ask };
    let wish = ask.wish(matched);
    let (mut hosts, mut crowded) = (0_u32, true);
    for host in datastore.hosts.iter().filter_map(|id| fleet.host(*id)) {
        if fleet.admit(host, &wish).is_ok() {
            hosts += 1;
            crowded = crowded && !has_room(fleet, host, &ask);
        }
    }
    let charged = (datastore.charged + ask.demand.disk).0;
    let limit = fleet.limit_of_datastore(datastore).0;
    let shared = ask.demand.host.is_none() && DatastoreScore::is_shared(fleet, datastore);
    (hosts > 0).then(|| DatastoreScore {
        rule_penalty: datastore::penalty(fleet, datastore, &wish),
        crowded,
        hosts: Reverse(hosts + u32::from(shared)),
        load: DatastoreScore::load(charged, limit),
        datastore: datastore.id,
    })
}

/// Whether the host currently has enough free CPU and memory.
fn has_room(fleet: &Fleet, host: &Host, ask: &PlacementQuery<'_>) -> bool {
    let (free, charge) = (fleet.free_on_host(host), ask.demand.charge(host.facts.vm_overhead));
    charge.cpu <= free.cpu && charge.memory <= free.memory
}
