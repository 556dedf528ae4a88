//! Chooses the old tasks that a rollout replaces next.

use super::slot::TaskVm;
use super::status::refusal;
use super::{HELD, Planner, REFUSED_MAX};
use crate::fleet::Obstacle;
use berth_model::service::UpdateOrder;
use berth_model::{Timestamp, Usage};
use std::collections::BTreeSet;

/// HA gets this long to restart the tasks of an unresponsive host, before a rollout goes on without them.
const FAILOVER_MS: u64 = 180_000;
/// If a batch cannot be replaced, single tasks of up to this many hosts are tried.
const TRIED_MAX: usize = 16;

impl<'a> Planner<'a> {
    /// Returns the slots that cannot run, and so must not hold up the others.
    pub(super) fn find_stuck(&mut self, tasks: &[TaskVm<'a>]) -> BTreeSet<u32> {
        let mut all = self.fleet.stuck_slots(self.service);
        // Any other failure to create a task may hit the next slot too.
        let lacks_quota = tasks.first().is_some_and(|TaskVm { vm, .. }| {
            let more =
                Usage { disk: vm.spec.demand.disk_total(), containers: 1, ..Usage::default() };
            self.fleet.quota_short(vm.endpoint(), more).is_some()
                && tasks.iter().all(|it| it.is_active() || it.vm.extension.outside_quota())
        });
        let lacks_hosts = all.values().filter(|it| **it == Obstacle::NoHost).count() >= REFUSED_MAX;
        all.retain(|_, obstacle| match obstacle {
            Obstacle::NoHost => true,
            Obstacle::Unresponsive(since) => {
                self.has_passed(Timestamp(since.0.saturating_add(FAILOVER_MS)))
            }
            Obstacle::Vacant => lacks_quota || lacks_hosts,
        });
        all.into_keys().collect()
    }

    /// Updates the slots whose old task has ended. While the new template cannot run, they restart
    /// with their own.
    pub(super) fn update_ended(&mut self) {
        let ended = std::mem::take(&mut self.ended);
        let Some(first) = ended.first() else { return };
        let obstacle = (!self.is_paused).then(|| self.check_successors(&[*first]).err()).flatten();
        if let Some(reason) = &obstacle {
            self.hold(&format!("its successor could not start: {reason}"));
        }
        let keeps_version = self.is_paused || obstacle.is_some();
        for old in ended {
            let is_known = self.service.template(old.task.template).is_some();
            if !(keeps_version && is_known && (self.replace(old) || self.is_paused)) {
                self.in_flight += 1;
                self.retire(old.vm);
            }
            self.emptied.insert(old.task.slot);
        }
    }

    /// Begins the update of as many slots as the policy allows. Tasks that do not serve come first.
    /// Tasks on unresponsive hosts come last, because their stop has to wait for the host.
    pub(super) fn begin_updates(&mut self) {
        let in_the_way = std::mem::take(&mut self.in_the_way);
        self.stop_for_successors(&in_the_way, in_the_way.len());
        let mut free = self.policy.batch(self.service.spec.replicas).saturating_sub(self.in_flight);
        if self.is_paused || free == 0 {
            return;
        }
        let (mut outdated, fleet) = (std::mem::take(&mut self.outdated), self.fleet);
        outdated.sort_by_cached_key(|old| {
            (refusal(old.vm).is_none(), old.vm.is_serving(), !fleet.is_ready(old.vm))
        });
        let refused = outdated.partition_point(|old| refusal(old.vm).is_some());
        for old in outdated.drain(..refused).take(free as usize) {
            self.retire(old.vm);
            free -= 1;
        }
        let is_start_first = self.policy.order == UpdateOrder::StartFirst;
        let (kept, stopped): (Vec<_>, Vec<_>) =
            outdated.into_iter().partition(|old| is_start_first && old.vm.is_serving());
        let left = free as usize - self.stop_for_successors(&stopped, free as usize);
        kept.iter().take(left).for_each(|old| self.add_first(old.task.slot));
    }

    /// Stops up to `count` of the tasks, as far as the service can spare them and their successors can
    /// be placed. Returns their number.
    fn stop_for_successors(&mut self, tasks: &[TaskVm<'a>], count: usize) -> usize {
        if tasks.is_empty() || count == 0 {
            return 0;
        }
        let mut ready = self.ready;
        let spare = tasks.iter().copied().filter(|it| self.take_spare(it.vm, &mut ready));
        let mut batch = Vec::from_iter(spare.take(count));
        if batch.is_empty() {
            if self.ready == 1 && !self.stuck.is_empty() {
                self.hold("only one replica is ready; use the order start-first, or the label berth.min-ready=0");
            }
        } else if let Err(mut reason) = self.check_successors(&batch) {
            let mut hosts = BTreeSet::new();
            let singles = tasks.iter().copied().filter(|it| {
                self.take_spare(it.vm, &mut { self.ready }) && hosts.insert(it.vm.last_host)
            });
            let singles = Vec::from_iter(singles.take(TRIED_MAX));
            let found = singles
                .into_iter()
                .find(|it| self.check_successors(&[*it]).map_err(|why| reason = why).is_ok());
            batch = Vec::from_iter(found);
            if batch.is_empty() {
                self.hold(&format!("its successor could not start: {reason}"));
            }
        }
        for old in &batch {
            self.retire(old.vm);
            self.emptied.insert(old.task.slot);
        }
        batch.len()
    }

    fn check_successors(&mut self, old: &[TaskVm<'a>]) -> Result<(), String> {
        match &self.successors {
            Some(Ok(successors)) => successors.check(old, &self.emptied),
            Some(Err(reason)) => Err((*reason).to_owned()),
            None => {
                self.plan.needs_sample = true;
                Ok(())
            }
        }
    }

    /// Reports why no task is stopped, unless the rollout has other work.
    fn hold(&mut self, reason: &str) {
        if self.in_flight == 0 {
            self.plan.problem = Some(format!("{HELD} {reason}").chars().take(1000).collect());
        }
    }
}
