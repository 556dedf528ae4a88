//! Naive reference checks for one step of the fleet: no charge rises above its limit, no new
//! placement violates a required rule, and `diff` reports the actual changes.

use super::super::Fleet;
use super::super::admit::AdmissionRequest;
use super::super::rules::{Bucket, RuleMatch, datastore_matches, host_matches};
use berth_model::{
    Bytes, DatastoreId, Demand, EndpointId, Host, HostId, MilliCpus, RuleKind, RuleSpec, Scope,
    Selector, Strength,
};
use proptest::prelude::*;
use std::collections::{BTreeMap, BTreeSet};

/// A container VM or reservation, with the properties that rules evaluate.
struct Occupant<'a> {
    owner: EndpointId,
    labels: &'a BTreeMap<String, String>,
    demand: &'a Demand,
    host: Option<HostId>,
    stores: BTreeSet<DatastoreId>,
    /// Whether the command under test placed this VM or reservation on its host, and whether it
    /// placed the disks on their datastores.
    newly_placed: (bool, bool),
}

type Outcome = Result<(), TestCaseError>;

pub(super) fn check_step(before: &Fleet, after: &Fleet) -> Outcome {
    check_limits(before, after)?;
    check_quotas(before, after)?;
    check_diff(before, after)?;
    check_rule_matching(after)
}

fn check_limits(before: &Fleet, after: &Fleet) -> Outcome {
    for host in after.hosts() {
        let was = before.host(host.id);
        let load_before = was.map(|host| before.load_of_host(host)).unwrap_or_default();
        let (load, limit) = (after.load_of_host(host), after.limit_of_host(host));
        prop_assert!(load.charged.cpu <= load_before.charged.cpu.max(limit.cpu));
        prop_assert!(load.charged.memory <= load_before.charged.memory.max(limit.memory));
        let held = was.map(|host| host.held.clone()).unwrap_or_default();
        let reservable = after.reservable_on_host(host);
        prop_assert!(load.reserved <= load_before.reserved.max(reservable));
        for (name, amount) in &host.held.resources {
            let was = held.resources.get(name).copied().unwrap_or(0);
            let supply = host.facts.supply.resources.get(name).copied().unwrap_or(0);
            prop_assert!(*amount <= was.max(supply));
        }
        for (position, bound) in host.held.numa.iter().enumerate() {
            let was = held.numa.get(position).copied().unwrap_or_default();
            let node = host.facts.supply.numa.get(position);
            let most = node.map_or(MilliCpus(0), |node| {
                node.capacity.cpu.permille(berth_model::Permille(4000))
            });
            prop_assert!(bound.cpu <= was.cpu.max(most));
        }
    }
    for store in after.datastores() {
        let was = before.datastore(store.id).map_or(Bytes::ZERO, |store| store.charged);
        // A datastore in maintenance still allows snapshots of the volumes that it stores.
        let limit = match store.maintenance {
            true => after.limit_by_policy(store),
            false => after.limit_of_datastore(store),
        };
        prop_assert!(store.charged <= was.max(limit));
    }
    Ok(())
}

fn check_quotas(before: &Fleet, after: &Fleet) -> Outcome {
    for endpoint in after.endpoints() {
        let (was, is) = (before.usage(endpoint.id), after.usage(endpoint.id));
        let quota = &endpoint.quota;
        prop_assert!(quota.cpu.is_none_or(|most| is.cpu <= was.cpu.max(most)));
        prop_assert!(quota.memory.is_none_or(|most| is.memory <= was.memory.max(most)));
        prop_assert!(quota.disk.is_none_or(|most| is.disk <= was.disk.max(most)));
        prop_assert!(quota.containers.is_none_or(|most| is.containers <= was.containers.max(most)));
        let (id, policy) = (endpoint.id, &endpoint.policy);
        let within =
            |most: Option<u32>, was: u64, is| most.is_none_or(|it| is <= was.max(it.into()));
        prop_assert!(within(policy.max_images, before.image_usage(id).0, after.image_usage(id).0));
        prop_assert!(within(
            policy.max_networks,
            before.network_usage(id),
            after.network_usage(id)
        ));
    }
    Ok(())
}

/// Checks the result of `diff` against a direct comparison of the two fleets.
fn check_diff(before: &Fleet, after: &Fleet) -> Outcome {
    let diff = after.diff(before);
    let hosts: BTreeSet<HostId> = before.hosts().chain(after.hosts()).map(|host| host.id).collect();
    let changed: Vec<HostId> =
        hosts.into_iter().filter(|id| before.host(*id) != after.host(*id)).collect();
    prop_assert_eq!(diff.hosts, changed);
    for host in after.hosts() {
        let was = before.host(host.id).map(|host| before.load_of_host(host)).unwrap_or_default();
        let load = after.load_of_host(host);
        let reported = diff.loads.iter().find(|change| change.host == host.id);
        if load != was {
            prop_assert_eq!(reported.map(|change| (change.before, change.now)), Some((was, load)));
        }
    }
    let stores: BTreeSet<DatastoreId> =
        before.datastores().chain(after.datastores()).map(|store| store.id).collect();
    let changed: Vec<DatastoreId> =
        stores.into_iter().filter(|id| before.datastore(*id) != after.datastore(*id)).collect();
    prop_assert_eq!(diff.datastores, changed);
    let endpoints = diff.endpoints;
    for endpoint in after.endpoints().map(|endpoint| endpoint.id) {
        let same = before.usage(endpoint) == after.usage(endpoint)
            && before.endpoint(endpoint) == after.endpoint(endpoint);
        prop_assert_eq!(endpoints.contains(&endpoint), !same);
    }
    for key in &diff.groups {
        prop_assert!(before.group(key) != after.group(key));
    }
    Ok(())
}

/// Checks the indexed rule lookup against a linear scan of all rules.
fn check_rule_matching(fleet: &Fleet) -> Outcome {
    for vm in fleet.containers() {
        let found = fleet.matched(vm.endpoint(), vm.labels());
        let in_rule_scope =
            |owner: EndpointId| owner == EndpointId::SYSTEM || owner == vm.endpoint();
        let all = fleet.rules().filter(|rule| in_rule_scope(rule.meta.endpoint));
        let (mut required, preferred): (Vec<RuleMatch>, Vec<RuleMatch>) = all
            .filter_map(|rule| RuleMatch::of(rule, vm.labels()))
            .partition(|rule_match| rule_match.rule.spec.strength == Strength::Required);
        let clusters = fleet.endpoint(vm.endpoint()).map(|endpoint| &endpoint.policy.clusters);
        if let Some(clusters) = clusters.filter(|clusters| !clusters.is_empty()) {
            required.insert(0, fleet.cluster_scope(clusters));
        }
        prop_assert_eq!(&found.required, &required);
        prop_assert_eq!(&found.preferred, &preferred);
    }
    Ok(())
}

/// Checks, by comparing all pairs of placements, that no placement made between `before` and
/// `after` violates a required rule. `alone` is true if only one placement was made in that step,
/// and none ended.
pub(super) fn check_rules(before: &Fleet, after: &Fleet, alone: bool) -> Outcome {
    prop_assert_eq!(violated_rule(before, after, after, alone), None);
    Ok(())
}

/// Describes the first required rule that is violated by a placement made between `before` and
/// `after`. The rules are taken from the fleet `judge`. All three fleets must have the same hosts.
pub(super) fn violated_rule(
    before: &Fleet,
    after: &Fleet,
    judge: &Fleet,
    alone: bool,
) -> Option<String> {
    let all = occupants(before, after);
    for occupant in all.iter().filter(|occupant| occupant.newly_placed.0 || occupant.newly_placed.1)
    {
        for rule in judge.rules().filter(|rule| rule.spec.strength == Strength::Required) {
            let in_rule_scope = |other: &Occupant<'_>| {
                let owner = rule.meta.endpoint;
                owner == EndpointId::SYSTEM || owner == other.owner
            };
            let value = |other: &Occupant<'_>| {
                rule.spec.each.as_ref().map(|each| other.labels.get(each).cloned())
            };
            if !in_rule_scope(occupant) || value(occupant) == Some(None) {
                continue;
            }
            let others: Vec<&Occupant<'_>> = all
                .iter()
                .filter(|other| !std::ptr::eq(*other, occupant))
                .filter(|other| in_rule_scope(other) && value(other) == value(occupant))
                .collect();
            if !satisfies_rule(judge, &rule.spec, occupant, &others, alone) {
                return Some(format!("{rule:?} on {:?} {:?}", occupant.host, occupant.stores));
            }
        }
    }
    None
}

fn satisfies_rule(
    fleet: &Fleet,
    spec: &RuleSpec,
    occupant: &Occupant<'_>,
    others: &[&Occupant<'_>],
    alone: bool,
) -> bool {
    let subject = spec.selector.matches(occupant.labels);
    let scope = match &spec.kind {
        RuleKind::Hosts { within, not } => {
            let host = occupant
                .host
                .filter(|_| occupant.newly_placed.0 && subject)
                .and_then(|id| fleet.host(id));
            return host.is_none_or(|host| {
                let cluster = &fleet.cluster(host.cluster).unwrap().name;
                host_matches(within, host, cluster) != *not
            });
        }
        RuleKind::Datastores { within, not } => {
            let mut stores = occupant.stores.iter().filter_map(|id| fleet.datastore(*id));
            return !occupant.newly_placed.1
                || !subject
                || stores.all(|store| datastore_matches(within, store) != *not);
        }
        RuleKind::Together { scope }
        | RuleKind::Apart { scope, .. }
        | RuleKind::AtMost { scope, .. }
        | RuleKind::Spread { scope, .. }
        | RuleKind::Near { scope, .. }
        | RuleKind::Away { scope, .. } => scope,
    };
    let newly_placed =
        if *scope == Scope::Datastore { occupant.newly_placed.1 } else { occupant.newly_placed.0 };
    let own = buckets(fleet, occupant, scope);
    if !newly_placed || (*scope == Scope::Datastore && own.is_empty()) {
        return true;
    }
    let shares_bucket = |other: &&&Occupant<'_>| !buckets(fleet, other, scope).is_disjoint(&own);
    let placed = |other: &&&Occupant<'_>| !buckets(fleet, other, scope).is_empty();
    let subjects = || {
        others
            .iter()
            .copied()
            .filter(|other| spec.selector.matches(other.labels))
            .collect::<Vec<_>>()
    };
    let of = |selector: &Selector| {
        others.iter().copied().filter(|other| selector.matches(other.labels)).collect::<Vec<_>>()
    };
    let has_bucket = !own.is_empty();
    match &spec.kind {
        RuleKind::Together { .. } => {
            let subjects = subjects();
            let alone = !subjects.iter().any(|other| placed(&other));
            !subject || has_bucket && (alone || subjects.iter().any(|other| shares_bucket(&other)))
        }
        RuleKind::Apart { unless_same, .. } => {
            let label = |other: &Occupant<'_>| {
                unless_same.as_ref().and_then(|l| other.labels.get(l).cloned())
            };
            let shares =
                |other: &Occupant<'_>| label(occupant).is_some() && label(other) == label(occupant);
            let together = subjects();
            !subject
                || has_bucket
                    && together
                        .iter()
                        .filter(|other| shares_bucket(other))
                        .all(|other| shares(other))
        }
        RuleKind::AtMost { count, .. } => {
            let most = own.iter().map(|bucket| {
                let held = |other: &&&Occupant<'_>| buckets(fleet, other, scope).contains(bucket);
                1 + subjects().iter().filter(held).count()
            });
            !subject || has_bucket && most.max().unwrap_or(0) <= *count as usize
        }
        RuleKind::Spread { max_skew, .. } => {
            if !subject || !alone {
                return !subject || has_bucket;
            }
            let subjects = subjects();
            let count = |bucket: &Bucket| {
                let held = |other: &&&Occupant<'_>| buckets(fleet, other, scope).contains(bucket);
                subjects.iter().filter(held).count()
            };
            let matched = fleet.matched(occupant.owner, occupant.labels);
            let request = AdmissionRequest::run(occupant.demand, None).by(occupant.owner, &matched);
            let open: Vec<&Host> =
                fleet.hosts().filter(|host| fleet.could_take(host, &request)).collect();
            let least = if *scope == Scope::Datastore {
                let stores = open.iter().flat_map(|host| host.facts.datastores.keys().copied());
                stores.map(|id| count(&Bucket::datastore(id))).min()
            } else {
                open.iter().filter_map(|host| fleet.bucket(host, scope)).map(|b| count(&b)).min()
            };
            let fullest = own.iter().map(count).max().unwrap_or(0) + 1;
            has_bucket && fullest <= least.unwrap_or(0) + *max_skew as usize
        }
        RuleKind::Near { with, .. } => {
            let anchors = of(with);
            let first =
                with.matches(occupant.labels) && !anchors.iter().any(|other| placed(&other));
            !subject || has_bucket && (first || anchors.iter().any(|other| shares_bucket(&other)))
        }
        RuleKind::Away { from, .. } => {
            let peer = from.matches(occupant.labels);
            let far = !subject || !of(from).iter().any(|other| shares_bucket(&other));
            let other_way = !peer || !subjects().iter().any(|other| shares_bucket(&other));
            !(subject || peer) || has_bucket && far && other_way
        }
        RuleKind::Hosts { .. } | RuleKind::Datastores { .. } => true,
    }
}

fn buckets(fleet: &Fleet, occupant: &Occupant<'_>, scope: &Scope) -> BTreeSet<Bucket> {
    if *scope == Scope::Datastore {
        return occupant.stores.iter().copied().map(Bucket::datastore).collect();
    }
    let host = occupant.host.and_then(|id| fleet.host(id));
    host.and_then(|host| fleet.bucket(host, scope)).into_iter().collect()
}

fn occupants<'a>(before: &Fleet, after: &'a Fleet) -> Vec<Occupant<'a>> {
    let vms = after.containers().map(|vm| {
        let host = vm.state.charged().map(|(host, _)| host);
        let was = before.container(vm.id);
        let was_on = was.and_then(|vm| vm.state.charged()).map(|(host, _)| host);
        let stored = was.and_then(|vm| vm.datastore);
        let volumes = vm.spec.demand.disks.iter().filter_map(|disk| disk.datastore);
        let volumes = volumes.filter(|_| vm.datastore.is_some());
        Occupant {
            owner: vm.endpoint(),
            labels: vm.labels(),
            demand: &vm.spec.demand,
            host,
            stores: vm.datastore.into_iter().chain(volumes).collect(),
            newly_placed: (host.is_some() && host != was_on, vm.datastore != stored),
        }
    });
    let held = after.reservations().map(|held| {
        let newly_placed =
            before.reservation(held.id).is_none_or(|was| was.meta.created != held.meta.created);
        Occupant {
            owner: held.meta.endpoint,
            labels: &held.wish.labels,
            demand: &held.wish.demand,
            host: Some(held.place.host),
            stores: held.place.delta.into_iter().chain(held.place.disks.clone()).collect(),
            newly_placed: (newly_placed, newly_placed),
        }
    });
    vms.chain(held).collect()
}
