//! Decides whether a running rollout has failed or is complete.

use super::slot::TaskVm;
use super::status::refusal;
use super::{Planner, cannot_create, status, task_problem};
use berth_model::service::{FailureAction, RolloutState, ServiceSpec, ServiceStep};
use berth_model::{Health, Timestamp, VmState};

/// A rollout that waits only for stuck slots is complete after this time.
const STUCK_MS: u64 = 10_000;

impl<'a> Planner<'a> {
    /// Records the rollout's failed tasks, and applies the failure action. Returns true if it added
    /// steps, which must take effect before anything else is planned.
    pub(super) fn judge_failures(&mut self, tasks: &[TaskVm<'a>]) -> bool {
        let (service, policy) = (self.service, self.policy);
        let Some(rollout) = service.rollout.as_ref().filter(|it| it.state.is_running()) else {
            return false;
        };
        let new = tasks.iter().filter(|it| {
            it.is_active()
                && it.task.template == service.spec.template.id
                && it.vm.meta.created >= rollout.index
                && !rollout.failed.contains(&it.task.slot)
        });
        let failed: Vec<_> = new.filter(|it| it.fails(self.fleet, policy, self.now)).collect();
        let Some(first) = failed.first() else { return false };
        let count = (rollout.failed.len() + failed.len()) as u64;
        let allowed = u64::from(policy.max_failure_ratio.0) * u64::from(service.spec.replicas);
        let problem = task_problem(self.fleet, first.vm).unwrap_or_default();
        let reason = format!("task {} failed: {problem}", first.vm.name);
        self.plan.steps =
            match policy.on_failure != FailureAction::Continue && count * 1000 > allowed {
                true => vec![self.failure_step(reason)],
                false => failed.iter().map(|it| ServiceStep::Fail { slot: it.task.slot }).collect(),
            };
        true
    }

    /// Completes the rollout, or fails it if it cannot go on. Call this after all slots are planned.
    pub(super) fn conclude(&mut self, tasks: &[TaskVm<'a>]) {
        let spec = &self.service.spec;
        let progress = tasks.iter().filter_map(|it| self.progress_of(it)).max();
        let since = progress.unwrap_or(0).max(self.service.updated_at.0).max(self.restored_at());
        let after = |ms: u64| Timestamp(since.saturating_add(ms));
        if self.unfinished == 0 && (self.has_proof || spec.replicas == 0) {
            if self.stuck.is_empty() || self.has_passed(after(STUCK_MS)) {
                self.plan.steps.push(ServiceStep::Complete);
            }
            return;
        }
        let places = !(self.plan.add.is_empty() && self.plan.start.is_empty());
        if !self.plan.steps.is_empty()
            || places && !cannot_create(self.service)
            || tasks.iter().any(|it| self.is_in_transition(it))
        {
            return;
        }
        let deadline = spec.deadline_ms().unwrap_or(ServiceSpec::DEADLINE_MS);
        let summary = if self.given_up == spec.replicas {
            "no task of the new version runs".to_owned()
        } else if deadline > 0 && self.has_passed(after(deadline)) {
            format!("there was no progress for {} s", deadline / 1000)
        } else {
            return;
        };
        let problem = self.plan.problem.take().or_else(|| status(self.fleet, self.service).problem);
        let problem = problem.unwrap_or_else(|| "a task does not become ready".to_owned());
        self.plan.steps = vec![self.failure_step(format!("{summary}: {problem}"))];
        (self.plan.add, self.plan.start) = Default::default();
    }

    fn failure_step(&self, reason: String) -> ServiceStep {
        match (self.policy.on_failure, self.service.state()) {
            // The update may have completed after the backup, so a rollback could be a downgrade.
            (FailureAction::RollBack, Some(RolloutState::Updating))
                if self.service.updated_at.0 < self.restored_at() =>
            {
                ServiceStep::Pause {
                    reason: format!(
                        "the cell was restored, so nothing rolls back, although {reason}"
                    ),
                }
            }
            (FailureAction::RollBack, Some(RolloutState::Updating)) => {
                ServiceStep::RollBack { reason }
            }
            _ => ServiceStep::Pause { reason },
        }
    }

    /// Returns the time of the cell's last restore, or 0.
    fn restored_at(&self) -> u64 {
        let at =
            self.fleet.recovered_from().map_or(0, |_| self.fleet.incarnation().first_epoch().0);
        // The cell's time may have been set back since.
        if at <= self.now.0 { at } else { 0 }
    }

    /// Returns the time until which a slot's first new task counts as progress. The waits that the spec
    /// asks for are included.
    fn progress_of(&self, TaskVm { vm, task }: &TaskVm<'_>) -> Option<u64> {
        if task.template != self.service.spec.template.id || task.attempt > 0 {
            return None;
        }
        Some(match (task.ready_at, &vm.state, &vm.spec.health) {
            (Some(at), ..) => at.0.saturating_add(self.policy.monitor_ms.max(self.policy.delay_ms)),
            (None, VmState::Running { started_at, .. }, Some(check))
                if vm.health == Some(Health::Starting) =>
            {
                let is_default =
                    !self.service.spec.labels.contains_key(berth_model::service::DEADLINE_LABEL);
                let first_verdict = check.start_period_ms.saturating_add(check.interval_ms);
                started_at.0.saturating_add(if is_default { first_verdict } else { 0 })
            }
            _ => vm.meta.created_at.0,
        })
    }

    /// Whether a responsive node or the placement planner is about to change the task's state.
    fn is_in_transition(&self, TaskVm { vm, task }: &TaskVm<'_>) -> bool {
        let is_first = task.attempt == 0;
        match vm.state.charged().and_then(|(host, _)| self.fleet.host(host)) {
            Some(host) => {
                host.is_connected()
                    && (vm.state.is_stopping()
                        || is_first && matches!(vm.state, VmState::Starting { .. }))
            }
            None => {
                // A blocked failover records no refusal.
                is_first
                    && matches!(vm.state, VmState::Pending { .. } | VmState::Waiting { .. })
                    && refusal(vm).is_none()
                    && !self.fleet.is_recovering(vm.id)
            }
        }
    }
}
