//! No placement violates a required rule. The fleet lists exactly the violations that arose later,
//! from a new rule or changed host labels. Violations are found here by plain counting,
//! independently of the fleet's code.

use super::Step;
use berth_model::{CommandBody, HostId, Rule, RuleId, RuleKind, Selector};
use berth_scheduler::Fleet;
use berth_scheduler_core::fleet::rules::PlacedSubject;
use std::collections::{BTreeMap, BTreeSet};

type Labels = BTreeMap<String, String>;
/// A placed subject with its host and labels.
type RuleSubject<'a> = (PlacedSubject, HostId, &'a Labels);

pub fn check(step: &Step<'_>) -> Option<String> {
    let fleet = step.after;
    let standing = rule_subjects(fleet);
    let mut against = BTreeSet::new();
    for rule in fleet.rules() {
        against.extend(violators(fleet, rule, &standing).map(|who| (rule.id, who)));
    }
    let broken = fleet.broken_rules();
    let listed = broken.iter().flat_map(|one| one.who.iter().map(|who| (one.rule.id, *who)));
    let listed: BTreeSet<(RuleId, PlacedSubject)> = listed.collect();
    if listed != against {
        return Some(format!(
            "the fleet lists {listed:?} as rule violations, but the actual ones are {against:?}"
        ));
    }
    // Only `Place` and `Reserve` commands make placements.
    if !matches!(step.command.body, CommandBody::Place { .. } | CommandBody::Reserve(_)) {
        return None;
    }
    let placed = against.into_iter().find(|(_, who)| !stood(step.before, *who));
    placed.map(|(rule, who)| format!("{who:?} was placed against {rule}"))
}

fn rule_subjects(fleet: &Fleet) -> Vec<RuleSubject<'_>> {
    let vms = fleet.containers().filter_map(|vm| {
        let (host, _) = vm.state.charged()?;
        Some((PlacedSubject::ContainerVm(vm.id), host, vm.labels()))
    });
    let held = fleet.reservations().filter(|held| !held.is_for_migration());
    let held =
        held.map(|held| (PlacedSubject::Reservation(held.id), held.place.host, &held.wish.labels));
    vms.chain(held).collect()
}

fn stood(fleet: &Fleet, who: PlacedSubject) -> bool {
    match who {
        PlacedSubject::ContainerVm(id) => {
            fleet.container(id).is_some_and(|vm| vm.state.charged().is_some())
        }
        PlacedSubject::Reservation(id) => fleet.reservation(id).is_some(),
    }
}

/// Returns the subjects that violate `rule`. Covers only the kinds of rules that the simulation
/// creates.
fn violators<'a>(
    fleet: &'a Fleet,
    rule: &'a Rule,
    standing: &'a [RuleSubject<'a>],
) -> impl Iterator<Item = PlacedSubject> + 'a {
    let subjects = &rule.spec.selector;
    standing.iter().filter_map(move |(who, host, labels)| {
        let beside = |selector: &Selector| {
            let here = standing.iter().filter(|(_, other, _)| other == host);
            here.filter(|(other, _, labels)| other != who && selector.matches(labels)).count()
        };
        let is_subject = subjects.matches(labels);
        let stands = match &rule.spec.kind {
            RuleKind::Apart { .. } => is_subject && beside(subjects) > 0,
            RuleKind::AtMost { count, .. } => is_subject && beside(subjects) >= *count as usize,
            RuleKind::Away { from, .. } => {
                is_subject && beside(from) > 0 || from.matches(labels) && beside(subjects) > 0
            }
            RuleKind::Hosts { within, .. } => {
                let host = fleet.host(*host);
                is_subject && !host.is_some_and(|host| within.labels.matches(&host.facts.labels))
            }
            RuleKind::Together { .. }
            | RuleKind::Spread { .. }
            | RuleKind::Near { .. }
            | RuleKind::Datastores { .. } => false,
        };
        stands.then_some(*who)
    })
}
