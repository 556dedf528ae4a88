//! Restart policies: whether and when an exited container VM starts again.
//!
//! ```text
//!  VmExited ── next() ──► Exited { due } ── fleet time reaches `due` ──► Waiting ──► normal start
//! ```
//!
//! Guarantees: the decision is made when the exit is applied, from facts alone, so it survives a
//! change of leader. The delay is Docker's: 100 ms, doubled up to a minute, and reset after a run
//! of ten seconds. If labels limit restarts and relocations, ended runs are counted per host until
//! one succeeds.
//!
//! Does not: choose a host, or start anything during a roll call.

use crate::fleet::stored_text::stored_text;
use crate::fleet::{ApplyContext, Fleet};
use berth_model::availability::HaPolicy;
use berth_model::container::FinishedRun;
use berth_model::{
    ContainerId, ContainerVm, EndpointId, Exit, FeatureLevel, HostId, Rejection, RestartPolicy,
    Restarts, Timestamp, VmState,
};

pub(in crate::fleet) const PAUSE_MIN_MS: u32 = 100;
const PAUSE_MAX_MS: u32 = 60_000;
/// A sentinel value of the restart delay, which marks a VM that berth itself is restarting without
/// a client's request. The mark stays until the VM runs again. If such a start fails, no client
/// receives the error, so the restart policy retries it. Doubling this value gives the first
/// regular delay.
pub(in crate::fleet) const PAUSE_UNASKED_MS: u32 = PAUSE_MIN_MS / 2;
/// A run that lasts at least this long counts as a successful start.
const STEADY_MS: u64 = 10_000;
/// Docker's exit code for a container that could not be started.
const NOT_STARTED: i32 = 128;
/// Maximum number of hosts recorded in `ContainerVm::failed_on`. Exceeds the highest limit that the
/// label `berth.ha.relocations` can set.
const FAILED_HOSTS_MAX: usize = 101;

/// The facts about the end of a run that its restart policy needs.
#[derive(Clone, Copy, Debug)]
pub(in crate::fleet) struct RunEnd {
    pub code: i32,
    /// Duration of the run, or `None` if the process never started.
    pub lasted_ms: Option<u64>,
    /// Whether a client requested the stop.
    pub stop_requested: bool,
}

/// Returns the restart state after a run has ended at `now`. The VM is restarted if the result has
/// `due` set.
pub(in crate::fleet) fn next(
    policy: RestartPolicy,
    before: Restarts,
    end: RunEnd,
    now: Timestamp,
) -> Restarts {
    let again = match policy {
        RestartPolicy::No => false,
        RestartPolicy::OnFailure { most } => {
            end.code != 0 && most.is_none_or(|most| before.count < most)
        }
        RestartPolicy::Always | RestartPolicy::UnlessStopped => true,
    };
    // The failure of a start that a client requested is reported to that client, and not retried.
    let is_reported_to_client =
        end.lasted_ms.is_none() && before.count == 0 && before.pause_ms != PAUSE_UNASKED_MS;
    if !again || end.stop_requested || is_reported_to_client {
        return Restarts { due: None, ..before };
    }
    let steady = end.lasted_ms.is_some_and(|lasted| lasted >= STEADY_MS);
    let pause_ms = match before.pause_ms {
        _ if steady => PAUSE_MIN_MS,
        0 => PAUSE_MIN_MS,
        pause => pause.saturating_mul(2).min(PAUSE_MAX_MS),
    };
    Restarts {
        count: before.count.saturating_add(1),
        pause_ms,
        due: Some(Timestamp(now.0.saturating_add(pause_ms.into()))),
        held: false,
    }
}

/// Returns the reset restart state for a VM that was stopped only in order to start again.
pub(in crate::fleet) fn after_planned_stop(before: Restarts) -> Restarts {
    let pause_ms = if before.pause_ms == PAUSE_UNASKED_MS { PAUSE_UNASKED_MS } else { 0 };
    Restarts { pause_ms, ..Restarts::default() }
}

impl Fleet {
    /// Returns the VM's updated failure counts per host (`ContainerVm::failed_on`) after a run has
    /// ended on `host`. If the VM's `berth.ha` labels allow no further attempt, cancels the restart
    /// (`restarts.due`) and adds the reason to `exit`.
    pub(in crate::fleet) fn count_failure(
        &self,
        vm: &ContainerVm,
        host: HostId,
        end: RunEnd,
        restarts: &mut Restarts,
        exit: &mut Exit,
    ) -> Box<[(HostId, u32)]> {
        // Do not count failed starts during a failover. They have a separate limit, because they
        // keep failing until the failed host's disk locks are released.
        let counts = self.feature_level >= FeatureLevel::AVAILABILITY && !self.is_recovering(vm.id);
        let policy = restarts.due.filter(|_| counts).map(|_| HaPolicy::of(&vm.spec));
        let Some(policy) = policy.filter(|policy| policy.restarts.or(policy.relocations).is_some())
        else {
            return Box::default();
        };
        let steady = end.lasted_ms.is_some_and(|lasted| lasted >= STEADY_MS);
        let mut failed_on = if steady { Vec::new() } else { vm.failed_on.to_vec() };
        let max = policy.restarts.unwrap_or(0);
        let here = failed_on.pop_if(|(last, failures)| *last == host && *failures <= max);
        let failures = here.map_or(1, |(_, failures)| failures + 1);
        failed_on.push((host, failures));
        if let Some(relocations) = policy.relocations
            && failures > max
            && failed_on.len() > relocations as usize
        {
            *restarts = Restarts { due: None, ..vm.restarts };
            let before = if exit.error.is_empty() { "" } else { "; " };
            exit.error = format!(
                "{}{before}it stays down: berth.ha.restarts={max} and berth.ha.relocations={relocations} \
                 are used up",
                exit.error
            );
            return Box::default();
        }
        failed_on[failed_on.len().saturating_sub(FAILED_HOSTS_MAX)..].into()
    }

    /// Moves the VMs whose restart delay has expired to `Waiting`.
    pub(in crate::fleet) fn restart_due(&mut self) {
        while self.roll_call.is_none()
            && let Some((due, id)) = self.indexes.restarts.get_min().copied()
            && due <= self.time
        {
            let at =
                ApplyContext { index: self.index, time: self.time, endpoint: EndpointId::SYSTEM };
            let exited = self.container(id).filter(|vm| matches!(vm.state, VmState::Exited { .. }));
            let checked = exited.map(|vm| self.check_volumes(vm));
            let taken = checked.map(|checked| checked.and_then(|()| self.take_ports(at, id)));
            if let Some(Err(refused)) = taken {
                self.fail_restart(at, id, &refused);
                continue;
            }
            self.change_container(at, id, |vm| {
                vm.restarts.due = None;
                if let VmState::Exited { exit, started_at, finished_at } = &vm.state {
                    let (exit, started_at, finished_at) = (exit.clone(), *started_at, *finished_at);
                    let ended = Some(FinishedRun { exit, started_at, finished_at });
                    vm.state = VmState::Waiting { refused: None, ended };
                }
            });
        }
    }

    /// Records a refused restart as a failed start, so that the restart policy retries later.
    pub(super) fn fail_restart(&mut self, at: ApplyContext, id: ContainerId, refused: &Rejection) {
        self.change_container(at, id, |vm| {
            let end = RunEnd { code: NOT_STARTED, lasted_ms: None, stop_requested: false };
            vm.restarts = next(vm.spec.restart, vm.restarts, end, at.time);
            // The failed start overwrites the last run's exit, so save the time at which that run
            // ended.
            if let VmState::Exited { started_at: Some(_), finished_at, .. } = &vm.state {
                vm.ended_before = Some(*finished_at);
            }
            let exit = Exit { code: end.code, oom_killed: false, error: stored_text(refused) };
            vm.state = VmState::Exited { exit, started_at: None, finished_at: at.time };
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fleet::testing::*;
    use berth_model::command::CommandBody;
    use berth_model::{ContainerSpec, Epoch, Rejection};

    const NOW: Timestamp = Timestamp(1_000_000);

    /// Returns the restart delay after each run. A run is given as its exit code and its duration
    /// in milliseconds.
    fn restart_delays(policy: RestartPolicy, ends: &[(i32, u64)]) -> Vec<Option<u64>> {
        let mut restarts = Restarts::default();
        let mut pauses = Vec::new();
        for (code, lasted) in ends {
            let end = RunEnd { code: *code, lasted_ms: Some(*lasted), stop_requested: false };
            restarts = next(policy, restarts, end, NOW);
            pauses.push(restarts.due.map(|due| due.0 - NOW.0));
        }
        pauses
    }

    #[test]
    fn backoff_doubles_up_to_a_minute_and_resets_after_long_enough_run() {
        let short = [(1, 5); 11];
        let pauses: Vec<u64> =
            restart_delays(RestartPolicy::Always, &short).into_iter().flatten().collect();
        assert_eq!(pauses[..4], [100, 200, 400, 800]);
        assert_eq!(pauses[9..], [51_200, 60_000]);
        let steady = restart_delays(RestartPolicy::Always, &[(1, 5), (1, 5), (1, 10_000)]);
        assert_eq!(steady[2], Some(100));
    }

    #[test]
    fn on_failure_policy_stops_at_retry_limit() {
        let twice = RestartPolicy::OnFailure { most: Some(2) };
        assert_eq!(restart_delays(twice, &[(1, 5), (1, 5), (1, 5)]), [Some(100), Some(200), None]);
        let any = RestartPolicy::OnFailure { most: None };
        assert_eq!(restart_delays(any, &[(1, 5), (0, 5)]), [Some(100), None]);
        assert_eq!(restart_delays(RestartPolicy::No, &[(1, 5)]), [None]);
    }

    fn run_with_restart_always(cell: &mut Cell) -> Epoch {
        let spec = ContainerSpec { restart: RestartPolicy::Always, ..spec(demand()) };
        cell.create_spec(1, 100, spec);
        cell.run(1, 1)
    }

    #[test]
    fn exited_vm_restarts_when_backoff_expires() {
        let mut cell = Cell::shared(1);
        let epoch = run_with_restart_always(&mut cell);
        cell.exited(1, 1, epoch, 1);
        assert_eq!(cell.state_name(1), "exited");
        assert!(cell.fleet.container(vm_id(1)).unwrap().is_restarting());
        let due = cell.fleet.next_expiry().expect("a restart is scheduled");
        let refused = cell.apply(CommandBody::RemoveContainer { id: vm_id(1), force: false });
        assert_eq!(refused, Err(Rejection::StillRunning(vm_id(1))));
        cell.time = due.0;
        cell.apply(CommandBody::Release { ids: Vec::new() }).unwrap();
        assert_eq!(cell.state_name(1), "waiting");
        let vm = cell.fleet.container(vm_id(1)).unwrap();
        assert_eq!((vm.restarts.count, vm.is_restarting()), (1, true));
    }

    #[test]
    fn manually_stopped_vm_is_not_restarted() {
        let mut cell = Cell::shared(1);
        let epoch = run_with_restart_always(&mut cell);
        cell.apply(CommandBody::StopContainer { id: vm_id(1), order: None }).unwrap();
        cell.exited(1, 1, epoch, 143);
        assert_eq!(cell.fleet.next_expiry(), None);
        let epoch = cell.run(1, 1);
        cell.apply(CommandBody::SignalContainer { id: vm_id(1), signal: 15 }).unwrap();
        cell.exited(1, 1, epoch, 143);
        assert_eq!(cell.fleet.next_expiry(), None);
        // A signal other than the stop signal does not count as a manual stop, so a restart is
        // scheduled. A stop command then cancels that restart.
        let epoch = cell.run(1, 1);
        cell.apply(CommandBody::SignalContainer { id: vm_id(1), signal: 1 }).unwrap();
        cell.exited(1, 1, epoch, 129);
        assert!(cell.fleet.next_expiry().is_some());
        cell.apply(CommandBody::StopContainer { id: vm_id(1), order: None }).unwrap();
        assert_eq!(cell.fleet.next_expiry(), None);
    }
}
