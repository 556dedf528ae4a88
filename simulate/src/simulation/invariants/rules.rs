//! No placement violates a required rule. The fleet lists exactly the violations that arose later,
//! from a new rule or changed host labels. Violations are found here by plain counting,
//! independently of the fleet's code.

use super::Step;
use berth_model::{CommandBody, HostId, Rule, RuleId, RuleKind, Selector};
use berth_scheduler::Fleet;
use berth_scheduler_core::fleet::rules::PlacedSubject;
use std::collections::{BTreeMap, BTreeSet};

type Labels = BTreeMap<String, String>;
/// A placed container VM or reservation, with its host and labels.
type RuleSubject<'a> = (PlacedSubject, HostId, &'a Labels);

pub fn check(step: &Step<'_>) -> Option<String> {
    let fleet = step.after;
    let placed_subjects = rule_subjects(fleet);
    let mut violations = BTreeSet::new();
    for rule in fleet.rules() {
        violations
            .extend(violators(fleet, rule, &placed_subjects).map(|subject| (rule.id, subject)));
    }
    let broken = fleet.broken_rules();
    let listed =
        broken.iter().flat_map(|one| one.who.iter().map(|subject| (one.rule.id, *subject)));
    let listed: BTreeSet<(RuleId, PlacedSubject)> = listed.collect();
    if listed != violations {
        return Some(format!(
            "the fleet lists {listed:?} as rule violations, but the actual ones are {violations:?}"
        ));
    }
    // Only `Place` and `Reserve` commands make placements.
    if !matches!(step.command.body, CommandBody::Place { .. } | CommandBody::Reserve(_)) {
        return None;
    }
    let placed = violations.into_iter().find(|(_, subject)| !is_placed(step.before, *subject));
    placed.map(|(rule, subject)| format!("{subject:?} was placed against {rule}"))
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

fn is_placed(fleet: &Fleet, subject: PlacedSubject) -> bool {
    match subject {
        PlacedSubject::ContainerVm(id) => {
            fleet.container(id).is_some_and(|vm| vm.state.charged().is_some())
        }
        PlacedSubject::Reservation(id) => fleet.reservation(id).is_some(),
    }
}

/// Returns the placed container VMs and reservations that violate `rule`. Covers only the kinds of
/// rules that the simulation creates.
fn violators<'a>(
    fleet: &'a Fleet,
    rule: &'a Rule,
    placed_subjects: &'a [RuleSubject<'a>],
) -> impl Iterator<Item = PlacedSubject> + 'a {
    let subjects = &rule.spec.selector;
    placed_subjects.iter().filter_map(move |(subject, host, labels)| {
        let colocated = |selector: &Selector| {
            let here = placed_subjects.iter().filter(|(_, other, _)| other == host);
            here.filter(|(other, _, labels)| other != subject && selector.matches(labels)).count()
        };
        let is_subject = subjects.matches(labels);
        let violates = match &rule.spec.kind {
            RuleKind::Apart { .. } => is_subject && colocated(subjects) > 0,
            RuleKind::AtMost { count, .. } => is_subject && colocated(subjects) >= *count as usize,
            RuleKind::Away { from, .. } => {
                is_subject && colocated(from) > 0 || from.matches(labels) && colocated(subjects) > 0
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
        violates.then_some(*subject)
    })
}
