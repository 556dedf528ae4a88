//! Chooses the slots that a service keeps when its replica count changes.
//!
//! Guarantees: a scale-down keeps ready slots before all others, and among equal slots the spread. If
//! slots have their own volumes, a replica count always means the same slots.

use super::tasks::is_active;
use crate::fleet::{ApplyContext, Fleet};
use berth_model::service::{Service, Slots};
use berth_model::{ContainerVm, Host, Record, Scope, Setting, SettingKind};
use std::collections::{BTreeMap, BTreeSet};

/// The states of a slot, from the best to the worst. An empty slot is `Waiting`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Standing {
    Ready,
    /// Ready, but in a version that has not completed, and not yet for the monitor time.
    Unproven,
    Placed,
    Waiting,
    Ended,
}

type Candidate<'a> = (u32, (Standing, Option<&'a Host>));

impl Fleet {
    pub fn slots(&self, service: &Service) -> Slots<'_> {
        let skipped = self.extension(&Record::Service(service.id)).skipped_slots();
        Slots { count: service.spec.replicas, skipped }
    }

    /// Call this before the changed `service` is stored.
    pub(super) fn choose_slots(&mut self, at: ApplyContext, service: &Service) {
        let (record, count) = (Record::Service(service.id), service.spec.replicas);
        let Some(before) = self.service(service.id).filter(|_| self.has_safeguards()) else {
            return;
        };
        // After a restore, the running tasks may be in other slots than the backup has.
        let is_settled = before.spec.replicas == count && self.hold_on(&record).is_none();
        if is_settled
            || service.specs().chain([&before.spec]).any(|it| it.template.has_slot_mounts())
        {
            return;
        }
        let mut ranked = self.slot_candidates(before);
        // The last sort has the most weight.
        for scope in service.spec.template.placement.spread.iter().chain([&Scope::Host]).rev() {
            ranked = interleave(ranked, scope);
        }
        let mut kept = BTreeSet::new();
        for slot in ranked.into_iter().map(|(slot, _)| slot).chain(1..) {
            if kept.len() == count as usize {
                break;
            }
            kept.insert(slot);
        }
        let skipped =
            Vec::from_iter((1..kept.last().copied().unwrap_or(0)).filter(|it| !kept.contains(it)));
        self.change_extension(at, record, |it| match skipped.is_empty() {
            true => it.remove(SettingKind::SkippedSlots),
            false => it.set(Setting::SkippedSlots(skipped.into())),
        });
    }

    /// Returns the service's slots, and the surplus slots whose task has not been stopped yet.
    fn slot_candidates(&self, service: &Service) -> Vec<Candidate<'_>> {
        let mut all = BTreeMap::new();
        for vm in self.tasks_of(service.id).filter(|vm| is_active(vm)) {
            let (Some(task), own) = (vm.task(), self.standing(service, vm)) else { continue };
            let best = all.entry(task.slot).or_insert(own);
            *best = std::cmp::min_by_key(*best, own, |it| it.0);
        }
        for slot in self.slots(service).iter() {
            all.entry(slot).or_insert((Standing::Waiting, None));
        }
        all.into_iter().collect()
    }

    fn standing(&self, service: &Service, vm: &ContainerVm) -> (Standing, Option<&Host>) {
        let new = vm.task().filter(|it| it.template == service.spec.template.id);
        let is_unproven = new.and_then(|it| it.ready_at).is_some_and(|at| {
            super::unfinished(service).is_some()
                && self.time().0 < at.0.saturating_add(service.policy().monitor_ms)
        });
        let host = vm.state.charged().and_then(|(host, _)| self.host(host));
        match host.filter(|it| it.is_connected()) {
            _ if vm.has_ended() || vm.state.is_stopping() => (Standing::Ended, None),
            Some(_) if self.is_ready(vm) && is_unproven => (Standing::Unproven, host),
            Some(_) if self.is_ready(vm) => (Standing::Ready, host),
            Some(_) => (Standing::Placed, host),
            None => (Standing::Waiting, None),
        }
    }
}

/// Orders slots of equal standing so that the hosts, clusters or fault domains take turns.
fn interleave<'a>(mut slots: Vec<Candidate<'a>>, scope: &Scope) -> Vec<Candidate<'a>> {
    let place = |host: &'a Host| match scope {
        Scope::Host | Scope::Datastore => (Some(host.id), None, None),
        Scope::Cluster => (None, Some(host.cluster), None),
        Scope::Domain(level) => {
            let path = &host.facts.supply.domain;
            (None, None, path.iter().position(|(name, _)| name == level).map(|at| &path[..=at]))
        }
    };
    slots.sort_by_key(|(_, (standing, _))| *standing);
    let (mut counts, mut turns) = (BTreeMap::new(), Vec::new());
    for slot @ (_, (standing, host)) in slots {
        let count: &mut u32 = counts.entry(host.map(place)).or_default();
        *count += 1;
        turns.push(((standing, *count), slot));
    }
    turns.sort_by_key(|(turn, _)| *turn);
    turns.into_iter().map(|(_, slot)| slot).collect()
}
