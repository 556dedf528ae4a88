//! Counts a service's replicas, and explains why it has not converged.

use super::slot::{Slot, TaskVm, slots_of};
use crate::fleet::Fleet;
use berth_model::placement::explanation::Relaxation;
use berth_model::placement::rule::Term;
use berth_model::service::{Service, TaskPhase, UpdateOrder};
use berth_model::{
    ContainerVm, EndpointId, Explanation, Health, HostState, RuleKind, Timestamp, VmState,
};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceStatus {
    /// The slots that have a ready task of any template.
    pub ready: u32,
    /// The required slots that have a ready task of the current template.
    pub up_to_date: u32,
    /// Whether every required slot is up to date, no other task fills a slot, and no rollout is open.
    pub is_converged: bool,
    /// The reason why the service does not converge. `None` while it only needs time.
    pub problem: Option<String>,
}

/// The state of a service that needs attention.
pub struct Degradation {
    pub problem: Option<String>,
    pub is_critical: bool,
}

/// Age from which a task that has never been ready is a problem.
const STALLED_MS: u64 = 300_000;

pub fn status(fleet: &Fleet, service: &Service) -> ServiceStatus {
    let tasks: Vec<TaskVm<'_>> = fleet.tasks_of(service.id).filter_map(TaskVm::of).collect();
    let (slots, replicas) = (slots_of(fleet, service, &tasks), service.spec.replicas);
    let is_done = |slot: &&Slot<'_>| slot.current.is_some_and(|it| fleet.is_ready(it.vm));
    let required = &slots[..replicas as usize];
    let up_to_date = required.iter().filter(is_done).count() as u32;
    let is_open = service.state().is_some_and(|state| state.is_running() || state.is_paused());
    let active = tasks.iter().filter(|it| it.is_active()).count();
    let is_converged = up_to_date == replicas
        && active == replicas as usize
        && !is_open
        && !is_held(fleet, service);
    let problem = (!is_converged).then(|| problem(fleet, service, &tasks, required)).flatten();
    ServiceStatus { ready: fleet.ready_replicas(service.id), up_to_date, is_converged, problem }
}

/// Returns `None` if the service has all its replicas, or if its rollout only needs time.
pub fn degradation(fleet: &Fleet, service: &Service, now: Timestamp) -> Option<Degradation> {
    let (ready, wanted) = (fleet.ready_replicas(service.id), service.spec.replicas);
    let is_rolling = service.state().is_some_and(|it| it.is_running());
    if ready >= wanted && !is_rolling && !service.state().is_some_and(|it| it.is_paused()) {
        return None;
    }
    let is_stalled = |vm: &ContainerVm| {
        vm.task().is_some_and(|it| it.ready_at.is_none())
            && !vm.has_ended()
            && vm.meta.created_at.0 + STALLED_MS < now.0
    };
    let stall = || {
        fleet
            .tasks_of(service.id)
            .any(is_stalled)
            .then(|| "a task does not become ready".to_owned())
    };
    let (problem, is_down) =
        (status(fleet, service).problem.or_else(stall), ready == 0 && wanted > 0);
    let is_critical = problem.is_some() && (is_down || ready < service.spec.minimum());
    // A stop-first rollout lacks replicas by design.
    (!is_rolling || problem.is_some() || is_down).then_some(Degradation { problem, is_critical })
}

fn is_held(fleet: &Fleet, service: &Service) -> bool {
    fleet.hold_on(&berth_model::Record::Service(service.id)).is_some()
}

/// `slots` are the slots that the spec requires.
fn problem(
    fleet: &Fleet,
    service: &Service,
    tasks: &[TaskVm<'_>],
    slots: &[Slot<'_>],
) -> Option<String> {
    if is_held(fleet, service) {
        return Some("it is held after a restore of the cell; see `berth status`".to_owned());
    }
    if let Some(rollout) = service.rollout.as_ref().filter(|it| it.state.is_paused()) {
        return Some(format!(
            "the rollout is paused because {}; update the service to resume it, or roll it back",
            rollout.reason
        ));
    }
    let describe =
        |it: &TaskVm<'_>| Some(format!("task {}: {}", it.vm.name, task_problem(fleet, it.vm)?));
    // A task that has left its slot matters only if it cannot stop.
    let mut present = tasks.iter().filter(|it| it.is_active() || it.vm.state.is_stopping());
    let is_retried = |failed: &&TaskVm<'_>| {
        let is_successor = |it: &TaskVm<'_>| {
            it.task.attempt > 0
                && it.task.template == failed.task.template
                && !fleet.is_ready(it.vm)
        };
        let slot = fleet.slots(service).position(failed.task.slot).and_then(|at| slots.get(at));
        failed.task.phase == TaskPhase::Failed
            && slot.is_some_and(|slot| slot.active().any(is_successor))
    };
    let newest_failure = || tasks.iter().filter(is_retried).max_by_key(|it| it.vm.meta.created);
    service
        .problem
        .clone()
        .or_else(|| present.find_map(describe))
        .or_else(|| describe(newest_failure()?))
        .or_else(|| minimum_problem(fleet, service, slots))
}

fn minimum_problem(fleet: &Fleet, service: &Service, slots: &[Slot<'_>]) -> Option<String> {
    let (spec, policy) = (&service.spec, service.policy());
    let mut outdated = slots.iter().filter(|slot| slot.current.is_none()).flat_map(|it| &it.old);
    let is_stuck = policy.order == UpdateOrder::StopFirst
        && spec.update_minimum(policy) == spec.replicas
        && outdated.any(|old| fleet.is_ready(old.vm));
    is_stuck.then(|| {
        format!(
            "a stop-first rollout cannot keep all {} replicas ready; use the order start-first, or \
             lower berth.min-ready",
            spec.replicas
        )
    })
}

/// Returns the reason why a task cannot run or has ended, unless it only needs time.
pub fn task_problem(fleet: &Fleet, vm: &ContainerVm) -> Option<String> {
    if let Some(explanation) = refusal(vm) {
        return Some(no_host(fleet, vm.endpoint(), explanation));
    }
    let host = vm.state.charged().and_then(|(host, _)| fleet.host(host));
    if let Some(host) = host.filter(|host| matches!(host.state, HostState::Silent { .. })) {
        return Some(format!("its host {} is unresponsive", host.facts.name));
    }
    let is_unhealthy = vm.health == Some(Health::Unhealthy);
    match &vm.state {
        VmState::Running { .. } | VmState::Exited { .. } if is_unhealthy => {
            Some("its health check failed".to_owned())
        }
        VmState::Running { .. } if vm.is_flushing() => {
            Some("it has exited, and waits for its storage".to_owned())
        }
        VmState::Running { .. } if vm.is_paused() => Some("it is paused".to_owned()),
        VmState::Exited { exit, .. } if !exit.error.is_empty() => Some(exit.error.clone()),
        VmState::Exited { exit, .. } if exit.oom_killed => Some("it ran out of memory".to_owned()),
        VmState::Exited { exit, .. } => Some(format!("it exited with code {}", exit.code)),
        VmState::Pending { .. }
        | VmState::Created
        | VmState::Waiting { .. }
        | VmState::Starting { .. }
        | VmState::Running { .. }
        | VmState::Removing { .. } => None,
    }
}

/// Describes a refusal. A service's rule has only a number, so this adds the option behind it.
pub(super) fn no_host(fleet: &Fleet, owner: EndpointId, explanation: &Explanation) -> String {
    let text = format!("no suitable host: {explanation}");
    let Some(Relaxation::WithoutRule(name)) = &explanation.relaxation else { return text };
    let rule = fleet.rule_named(owner, name).filter(|it| fleet.service_of_rule(it.id).is_some());
    match rule.map(|it| &it.spec.kind) {
        Some(RuleKind::Hosts { within, not }) => {
            let labels = within.labels.terms.iter().filter_map(|term| {
                let Term::In(label, values) = term else { return None };
                Some((format!("node.labels.{label}"), values))
            });
            let fixed =
                [("node.hostname", &within.names), ("node.labels.berth.cluster", &within.clusters)];
            let mut all = labels.chain(fixed.map(|(key, values)| (key.to_owned(), values)));
            let sign = if *not { "!=" } else { "==" };
            all.find_map(|(key, values)| {
                Some(format!("{text} (the constraint {key}{sign}{})", values.first()?))
            })
            .unwrap_or(text)
        }
        Some(RuleKind::AtMost { count, .. }) => format!("{text} (--replicas-max-per-node {count})"),
        Some(_) | None => text,
    }
}

/// Returns the reason why the planner could not place the container VM.
pub(super) fn refusal(vm: &ContainerVm) -> Option<&Explanation> {
    if let VmState::Pending { refused } | VmState::Waiting { refused, .. } = &vm.state {
        refused.as_ref()
    } else {
        None
    }
}
