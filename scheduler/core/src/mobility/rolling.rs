//! The leader's part of [rolling maintenance](berth_model::rolling): chooses the next hosts to drain,
//! returns hosts to service, and watches the timeouts.
//!
//! Guarantees: a host is drained beside others only if a simulation of all these drains empties it,
//! and leaves the cluster its failover capacity. Only one host with a scheduler replica is out of
//! service at a time. State kept between calls can safely be lost.
//!
//! Does not: move container VMs. The drains of `Mover::plan` do.

use super::advice::{Leaving, drain_status};
use super::history::MigrationHistory;
use super::later;
use super::move_group::{MoveInitiator, migration_mode};
use super::round::{MoveAttempt, Round, in_drain_order};
use crate::fleet::{Fleet, immovable};
use crate::placement::failover_capacity;
use berth_model::cluster::datastore::DatastoreFault;
use berth_model::network::{CONNECTIONS_RESET_LABEL, RESETS_CONNECTIONS_LABEL};
use berth_model::rolling::{
    HostPhase, HostStep, RollingHost, RollingMaintenance, RollingOptions, RollingState, RollingStep,
};
use berth_model::{Admission, Scope, VmState};
use berth_model::{Cluster, ClusterId, CommandBody, Host, HostId, HostState, Rejection, Timestamp};
use std::collections::BTreeMap;

/// Maximum number of drains that one call simulates in a cluster, and how many of them may fail.
const TRIALS_MAX: usize = 16;
const REFUSALS_MAX: usize = 4;
/// Delay before the next trials, while hosts are active and no further host can be drained.
const RETRY_MS: u64 = 2000;
/// The longest wait between two turns for container VMs that are starting.
const START_WAIT_MS: u64 = 30_000;

#[derive(Debug, Default)]
pub(super) struct RollingPlanner {
    clusters: BTreeMap<ClusterId, Trials>,
}

/// The outcome of the simulated drains in one cluster since its maintenance was started or resumed.
#[derive(Debug, Default)]
struct Trials {
    resumed_at: Timestamp,
    next_at: Timestamp,
    /// Hosts with fewer refusals are tried first, so that a few cannot use up all trials.
    refusals: BTreeMap<HostId, u32>,
    /// The hosts that could not be drained although no other host was active, each with the reason.
    blocked: BTreeMap<HostId, String>,
}

impl RollingPlanner {
    pub fn plan(
        &mut self,
        fleet: &Fleet,
        history: &MigrationHistory,
        now: Timestamp,
    ) -> Vec<CommandBody> {
        let (mut commands, mut trials) = (Vec::new(), std::mem::take(&mut self.clusters));
        let all =
            || fleet.clusters().filter_map(|it| Some((it, fleet.rolling_maintenance(it.id)?)));
        let mut replicas = Replicas { hosts: fleet.hosts_of_replicas(), is_one_out: false };
        let mut active = all().flat_map(|(_, rolling)| rolling.active());
        replicas.is_one_out = active.any(|host| replicas.is_on(host.id));
        for (cluster, rolling) in all() {
            let next = |host: &RollingHost| {
                let step = next_step(fleet, cluster.id, rolling, host, now)?;
                Some(RollingStep::Host { host: host.id, step })
            };
            let mut steps: Vec<RollingStep> = rolling.hosts.iter().filter_map(next).collect();
            let has_failure = |step: &RollingStep| {
                matches!(
                    step,
                    RollingStep::Host { step: HostStep::Fail { .. } | HostStep::Skip, .. }
                )
            };
            if rolling.state == RollingState::Running && !steps.iter().any(has_failure) {
                let resumed_at = rolling.resumed_at;
                let own = trials.remove(&cluster.id).filter(|it| it.resumed_at == resumed_at);
                let mut own = own.unwrap_or(Trials { resumed_at, ..Trials::default() });
                if let Some(host) = fleet.lost_during(cluster.id, rolling) {
                    let reason = format!("host {} has become unresponsive", host.facts.name);
                    steps.push(RollingStep::Stop { reason });
                } else {
                    steps.extend(own.choose(
                        (fleet, history, now),
                        cluster,
                        rolling,
                        &mut replicas,
                    ));
                }
                self.clusters.insert(cluster.id, own);
            }
            commands.extend(
                steps
                    .into_iter()
                    .map(|step| CommandBody::RollMaintenance { cluster: cluster.id, step }),
            );
        }
        commands
    }
}

/// The scheduler replicas, and their hosts.
struct Replicas {
    hosts: BTreeMap<u64, Option<HostId>>,
    is_one_out: bool,
}

impl Replicas {
    fn is_on(&self, host: HostId) -> bool {
        self.hosts.values().any(|own| *own == Some(host))
    }

    /// Fails if the majority needs the host's replica, because the host of another one is down.
    fn check_majority(&self, fleet: &Fleet, host: HostId) -> Result<(), String> {
        let others = self.hosts.values().flatten().filter(|it| **it != host);
        let down: Vec<_> =
            others.filter_map(|it| fleet.host(*it)).filter(|it| !it.is_connected()).collect();
        match down.first() {
            Some(first) if self.is_on(host) && 2 * (down.len() + 1) >= self.hosts.len() => {
                Err(format!("the cell needs its scheduler while host {} is down", first.facts.name))
            }
            Some(_) | None => Ok(()),
        }
    }
}

impl Trials {
    /// Returns the steps that drain the next hosts, or that stop the maintenance if none can be drained.
    fn choose(
        &mut self,
        (fleet, history, now): (&Fleet, &MigrationHistory, Timestamp),
        cluster: &Cluster,
        rolling: &RollingMaintenance,
        replicas: &mut Replicas,
    ) -> Vec<RollingStep> {
        let (mut active, mut steps) = (rolling.active().count(), Vec::new());
        if active > 0 {
            self.blocked.clear();
        }
        let parallel = rolling.options.parallel as usize;
        if active >= parallel || active > 0 && now < self.next_at {
            return steps;
        }
        let pending = rolling.hosts.iter().filter(|host| host.phase == HostPhase::Pending);
        let mut pending: Vec<&Host> = pending.filter_map(|host| fleet.host(host.id)).collect();
        if pending.is_empty() {
            return steps;
        }
        pending.sort_by_key(|host| self.refusals.get(&host.id).copied());
        let mut round = Round::without_limits(fleet, history, now, u32::MAX);
        for host in rolling.active().filter(|host| host.phase == HostPhase::Draining) {
            // VMs that cannot move yet stay in the simulation, and their host times out by itself.
            let _ = empty(&mut round, host.id);
        }
        let mut refused = 0;
        for host in &pending {
            if active >= parallel || refused >= REFUSALS_MAX || refused + steps.len() >= TRIALS_MAX
            {
                break;
            }
            let has_replica = replicas.is_on(host.id);
            if self.blocked.contains_key(&host.id) || has_replica && replicas.is_one_out {
                continue;
            }
            if active == 0 && awaits_start(fleet, rolling, host, now) {
                break;
            }
            let outcome = replicas.check_majority(fleet, host.id);
            let outcome = outcome.and_then(|()| check_movable(fleet, host)).and_then(|()| {
                try_drain(&mut round, cluster, host.id, rolling.options, active == 0).inspect_err(
                    |_| {
                        refused += 1;
                        *self.refusals.entry(host.id).or_default() += 1;
                    },
                )
            });
            match outcome {
                Ok(()) => {
                    (active, replicas.is_one_out) =
                        (active + 1, replicas.is_one_out || has_replica);
                    steps.push(RollingStep::Host { host: host.id, step: HostStep::Drain });
                }
                Err(reason) if active == 0 => drop(self.blocked.insert(host.id, reason)),
                Err(_) => {}
            }
        }
        if steps.is_empty() {
            self.next_at = later(now, RETRY_MS);
        } else {
            // The host's turn may make room for others.
            self.blocked.clear();
        }
        let reasons: Option<Vec<_>> =
            pending.iter().map(|it| Some((it, self.blocked.get(&it.id)?))).collect();
        if let Some((host, reason)) = reasons.iter().flatten().next().filter(|_| active == 0) {
            steps.push(RollingStep::Stop {
                reason: format!("host {} cannot be drained: {reason}", host.facts.name),
            });
        }
        steps
    }
}

/// A simulated drain finds no target for a starting container VM, so it cannot show that all of them fit.
fn awaits_start(fleet: &Fleet, rolling: &RollingMaintenance, host: &Host, now: Timestamp) -> bool {
    let last_step =
        rolling.hosts.iter().map(|it| it.since).fold(rolling.resumed_at, Timestamp::max);
    now < later(last_step, START_WAIT_MS)
        && host.is_connected()
        && fleet.placed_on(host.id).any(|vm| matches!(vm.state, VmState::Starting { .. }))
}

/// Returns the step that a host is due for without a tool's report.
fn next_step(
    fleet: &Fleet,
    cluster: ClusterId,
    rolling: &RollingMaintenance,
    own: &RollingHost,
    now: Timestamp,
) -> Option<HostStep> {
    if own.phase.has_ended() || rolling.has_ended() && !own.phase.is_active() {
        return None;
    }
    let Some(host) = fleet.host(own.id).filter(|host| host.cluster == cluster) else {
        return Some(HostStep::Skip);
    };
    if !own.phase.is_active() {
        return None;
    }
    let RollingOptions { timeout_seconds: timeout, settle_seconds: settle, .. } = rolling.options;
    let has_passed = |since, seconds: u32| later(since, u64::from(seconds) * 1000) <= now;
    let fail = |reason: String| Some(HostStep::Fail { worker: None, reason });
    let (HostState::Connected { since } | HostState::Silent { since }) = host.state;
    let (since, is_empty) = (since.max(own.since), fleet.is_empty_host(own.id));
    if own.phase == HostPhase::Draining {
        let has = |label| host.facts.labels.contains_key(label);
        let is_relaying = has(RESETS_CONNECTIONS_LABEL) && !has(CONNECTIONS_RESET_LABEL);
        if is_empty && host.is_connected() && (!is_relaying || has_passed(own.since, timeout)) {
            return Some(HostStep::Offer);
        }
        let reason =
            || format!("it was not drained within {timeout} s: {}", obstacle(fleet, host, now));
        return has_passed(own.since, timeout).then(reason).and_then(fail);
    }
    if !is_empty {
        return fail("it runs container VMs again".to_owned());
    }
    let problem = match problem_of(fleet, host) {
        None if own.phase == HostPhase::Returning && has_passed(since, settle) => {
            return Some(HostStep::Release);
        }
        problem => problem,
    };
    let is_late = match own.phase == HostPhase::Returning {
        true => has_passed(own.since, timeout.saturating_add(settle)),
        false => !host.is_connected() && has_passed(since, timeout),
    };
    let problem = problem.unwrap_or_else(|| "it keeps reconnecting".to_owned());
    is_late.then(|| format!("it did not return within {timeout} s: {problem}")).and_then(fail)
}

/// Returns why a host cannot return to service.
fn problem_of(fleet: &Fleet, host: &Host) -> Option<String> {
    if !host.is_connected() {
        return Some("it is unresponsive".to_owned());
    }
    let mut faults = host.facts.datastore_faults();
    let unusable = faults.find(|(_, fault)| *fault != DatastoreFault::Slow);
    unusable
        .map(|(name, _)| format!("it cannot use the datastore {name}"))
        .or_else(|| fleet.cpu_mismatch(host))
}

fn obstacle(fleet: &Fleet, host: &Host, now: Timestamp) -> String {
    let left = drain_status(fleet, host.id, now).into_iter().flat_map(|status| status.left);
    let mut reasons = left.filter_map(|(_, leaving)| match leaving {
        Leaving::Held(rejection) => Some(rejection.to_string()),
        Leaving::Failed { why, .. } => Some(why),
        Leaving::UnderWay(_)
        | Leaving::Next(_)
        | Leaving::Later
        | Leaving::Arriving { .. }
        | Leaving::InUse => None,
    });
    let reason = reasons.next().or_else(|| problem_of(fleet, host));
    reason.unwrap_or_else(|| "its migrations are too slow".to_owned())
}

/// Finds the lasting obstacles that do not depend on a target, without a search.
fn check_movable(fleet: &Fleet, host: &Host) -> Result<(), String> {
    if !host.is_connected() {
        return Err("it is unresponsive; recover it, or skip it".to_owned());
    }
    fleet.placed_on(host.id).try_for_each(|vm| {
        match migration_mode(fleet, vm, MoveInitiator::Drain) {
            Err(why) if !why.is_transient() => Err(immovable(vm, why).to_string()),
            Ok(_) | Err(_) => Ok(()),
        }
    })
}

/// Simulates a host's drain, and keeps it in `round` if the host may be drained.
fn try_drain(
    round: &mut Round<'_>,
    cluster: &Cluster,
    host: HostId,
    options: RollingOptions,
    is_alone: bool,
) -> Result<(), String> {
    let before = round.projected.clone();
    let was_closed =
        before.host(host).is_some_and(|it| it.maintenance) && before.is_empty_host(host);
    let may_use_reserve =
        options.uses_failover_capacity || cluster.policy.admission == Admission::Off;
    round.projected.project_drain(host);
    let outcome = match empty(round, host) {
        Err(rejection) => Err(rejection.to_string()),
        Ok(false) if !is_alone => Err("some of its container VMs cannot move yet".to_owned()),
        Ok(_) if was_closed || is_alone && may_use_reserve => Ok(()),
        Ok(_) if !is_alone && gathers_replicas(&before, &round.projected, host) => {
            Err("one failure could then stop all replicas of a service".to_owned())
        }
        Ok(_) => failover_capacity::check_change(&before, &round.projected, cluster).map_err(|refusal| {
            format!(
                "the cluster would lack its failover capacity; free some capacity, or start again \
                 with --use-failover-capacity ({refusal})"
            )
        }),
    };
    outcome.inspect_err(|_| round.projected = before)
}

/// Whether a host's drain leaves a service on one host, or in one of the domains that it spreads over.
fn gathers_replicas(before: &Fleet, after: &Fleet, host: HostId) -> bool {
    before.placed_on(host).filter_map(|vm| before.service(vm.task()?.service)).any(|service| {
        let is_spread = |fleet: &Fleet, scope| {
            let hosts =
                fleet.tasks_of(service.id).filter_map(|vm| fleet.host(vm.state.charged()?.0));
            let mut buckets = hosts.filter_map(|host| fleet.bucket(host, scope));
            buckets.next().is_some_and(|first| buckets.any(|other| other != first))
        };
        let mut scopes = service.spec.template.placement.spread.iter().chain([&Scope::Host]);
        scopes.any(|scope| is_spread(before, scope) && !is_spread(after, scope))
    })
}

/// Moves a host's container VMs in the simulation. Returns false if some have to wait.
fn empty(round: &mut Round<'_>, host: HostId) -> Result<bool, Rejection> {
    let mut is_complete = true;
    for id in in_drain_order(&round.projected, host) {
        let vm = round.projected.container(id);
        let mode = vm.map(|vm| migration_mode(&round.projected, vm, MoveInitiator::Drain));
        if mode.and_then(Result::err).is_some_and(|why| why.is_transient()) {
            is_complete = false;
            continue;
        }
        match round.drain(id, host) {
            MoveAttempt::Proposed | MoveAttempt::NotNeeded => {}
            MoveAttempt::Stuck(Rejection::Immovable { why, .. }) if why.is_transient() => {
                is_complete = false
            }
            MoveAttempt::Deferred | MoveAttempt::InBackoff => is_complete = false,
            MoveAttempt::Stuck(rejection) => return Err(rejection),
        }
    }
    Ok(is_complete)
}
