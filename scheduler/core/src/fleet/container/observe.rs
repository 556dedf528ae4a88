//! Applies node reports to the fleet.
//!
//! Guarantees: duplicate and late facts are harmless. A fact whose epoch or host differs from the
//! container VM's changes nothing.

use super::restarts::{self, PAUSE_UNASKED_MS};
use crate::fleet::{ApplyContext, Fleet};
use berth_model::availability::{Finding, HaPolicy, Proof};
use berth_model::change::{Answer, Change};
use berth_model::container::{Exit, FinishedRun};
use berth_model::extension::Setting;
use berth_model::report::Fact;
use berth_model::self_check::{CLOCK_LABEL, CLOCK_TOLERANCE_MS};
use berth_model::{
    ContainerId, DockerAction, EndpointId, Epoch, FeatureLevel, Health, HostId, NumaNodes,
    Rejection, Restarts, Timestamp, VmState,
};
use berth_wire::planted::{self, Bug};
use std::sync::Arc;

impl Fleet {
    pub(in crate::fleet) fn observe(
        &mut self,
        at: ApplyContext,
        host: HostId,
        facts: Vec<Fact>,
    ) -> Answer {
        if !self.hosts.contains_key(&host) {
            return Err(Rejection::NoSuchHost);
        }
        let mut changed = 0;
        for fact in facts {
            changed += u32::from(self.observe_one(at, host, fact));
        }
        Ok(if changed == 0 { Change::Nothing } else { Change::Observed { changed } })
    }

    fn observe_one(&mut self, at: ApplyContext, host: HostId, fact: Fact) -> bool {
        match fact {
            Fact::VmStarted { container, epoch, started_at } => {
                self.vm_started(at, host, container, epoch, started_at)
            }
            Fact::VmExited { container, epoch, exit, finished_at } => {
                let mut lose = |finding| self.lose_as_reported(at, host, container, epoch, finding);
                exit.is_lost_with_host() && lose(Finding::Dead)
                    || exit.is_lost_disk() && lose(Finding::DatastoreLost)
                    || self.vm_ended(at, host, container, epoch, exit, finished_at)
            }
            Fact::VmStartFailed { container, epoch, exit, finished_at } => {
                let vm = self.container(container).filter(|vm| vm.epoch == epoch);
                if vm.is_some_and(
                    |vm| matches!(vm.state, VmState::Starting { host: on, .. } if on == host),
                ) {
                    self.note_failed_start(at, container, &exit);
                }
                self.has_started(container)
                    && self.lose_as_reported(at, host, container, epoch, Finding::Dead)
                    || self.vm_ended(at, host, container, epoch, exit, finished_at)
            }
            Fact::Discarded { container } => {
                self.leftover_discarded(at, host, container) || self.discarded(at, host, container)
            }
            Fact::VmFound(found) => self.vm_found(at, host, *found),
            Fact::VmMoved { container, number, cost } => {
                self.vm_moved(at, host, (container, number), cost)
            }
            Fact::VmStayed { container, number, reason } => {
                self.vm_stayed(at, host, (container, number), &reason)
            }
            Fact::VmMoving { container, number, progress } => {
                self.vm_moving(host, (container, number), progress)
            }
            Fact::RollAnswered => self.roll_answered(at, host),
            Fact::VmChecked { container, epoch, health } => {
                self.vm_checked(at, host, container, epoch, health)
            }
            Fact::ExecEnded { container, exec, code } => {
                let vm = self.containers.get(&container).cloned();
                vm.inspect(|vm| {
                    self.emit_container_event(at, vm, DockerAction::ExecEnded { exec, code })
                })
                .is_some()
            }
            Fact::NicLeased { container, epoch, network, address } => {
                self.nic_leased(at, host, container, epoch, network, address)
            }
        }
    }

    pub(in crate::fleet) fn vm_started(
        &mut self,
        at: ApplyContext,
        host: HostId,
        id: ContainerId,
        epoch: Epoch,
        started_at: Timestamp,
    ) -> bool {
        let Some(vm) = self.container(id).filter(|vm| vm.epoch == epoch) else { return false };
        match vm.state {
            VmState::Starting { host: placed, charge, stop } if placed == host => {
                let spec = Arc::clone(&vm.spec);
                self.change_container(at, id, |vm| {
                    vm.state = VmState::Running { host, charge, started_at, stop };
                    vm.health = vm.spec.health.as_ref().map(|_| Health::Starting);
                    if stop.is_none() && vm.restarts.pause_ms == PAUSE_UNASKED_MS {
                        vm.restarts.pause_ms = 0;
                    }
                });
                self.mark_volumes_ready(at, &spec);
                self.confirm_run(at, id);
                self.confirm_disks(at, id);
                true
            }
            VmState::Starting { .. }
            | VmState::Running { .. }
            | VmState::Pending { .. }
            | VmState::Created
            | VmState::Waiting { .. }
            | VmState::Exited { .. }
            | VmState::Removing { .. } => false,
        }
    }

    fn vm_checked(
        &mut self,
        at: ApplyContext,
        host: HostId,
        id: ContainerId,
        epoch: Epoch,
        health: Health,
    ) -> bool {
        let Some(vm) = self.container(id).filter(|vm| vm.epoch == epoch) else { return false };
        let runs = matches!(&vm.state, VmState::Running { host: on, .. } if *on == host);
        if !runs || vm.health == Some(health) || vm.is_flushing() {
            return false;
        }
        // Without a health check, a node reports only that the process has exited.
        let has_exited = vm.spec.health.is_none() && health == Health::Starting;
        if has_exited && self.feature_level >= FeatureLevel::SAFEGUARDS {
            self.change_container(at, id, |vm| vm.extension.set(Setting::Flushing(epoch)));
            return true;
        }
        let is_to_restart = health == Health::Unhealthy
            && self.feature_level >= FeatureLevel::AVAILABILITY
            && matches!(vm.state, VmState::Running { stop: None, .. })
            && HaPolicy::of(&vm.spec).restarts_unhealthy;
        self.change_container(at, id, |vm| {
            vm.health = Some(health);
            if is_to_restart {
                vm.restarts.pause_ms = PAUSE_UNASKED_MS;
            }
        });
        if is_to_restart {
            // The restart cannot fail: the VM is running, and the default stop signal from its spec
            // is valid.
            let _ = self.restart_container(
                ApplyContext { endpoint: EndpointId::SYSTEM, ..at },
                id,
                None,
            );
        }
        true
    }

    /// Records the end of a run, whether or not its process ever started.
    fn vm_ended(
        &mut self,
        at: ApplyContext,
        host: HostId,
        id: ContainerId,
        epoch: Epoch,
        exit: Exit,
        finished_at: Timestamp,
    ) -> bool {
        let ignores_epoch = planted::is(Bug::EpochUnchecked);
        let placed = self.container(id).filter(|vm| vm.epoch == epoch);
        match placed.filter(|vm| vm.state.charged().is_some_and(|(on, _)| on == host)) {
            Some(vm) if self.is_fenced(vm) => {
                self.end_lost_run(at, host, id, Proof::Reported, exit);
                return true;
            }
            Some(_) => {}
            None => {
                if self.note_overlap(at, host, (id, epoch), &exit, finished_at) {
                    return true;
                }
            }
        }
        let Some(vm) = self.container(id).filter(|vm| ignores_epoch || vm.epoch == epoch) else {
            return false;
        };
        let host = match vm.state.charged() {
            Some((placed, _)) if planted::is(Bug::AnyHostBelieved) => placed,
            Some(_) | None => host,
        };
        let (started_at, stop) = match &vm.state {
            VmState::Starting { host: placed, stop, .. } if *placed == host => (None, stop),
            VmState::Running { host: placed, started_at, stop, .. } if *placed == host => {
                (Some(*started_at), stop)
            }
            VmState::Removing { host: Some(placed), charge: Some(_), .. } if *placed == host => {
                let state = VmState::Removing { host: Some(host), charge: None, exit: Some(exit) };
                self.leave_host(at, id, state);
                return true;
            }
            VmState::Starting { .. }
            | VmState::Running { .. }
            | VmState::Removing { .. }
            | VmState::Pending { .. }
            | VmState::Created
            | VmState::Waiting { .. }
            | VmState::Exited { .. } => return false,
        };
        let end = restarts::RunEnd {
            code: exit.code,
            lasted_ms: started_at.map(|started| finished_at.0.saturating_sub(started.0)),
            stop_requested: stop.is_some() || vm.restarts.held,
        };
        let restarts = restarts::next(vm.spec.restart, vm.restarts, end, at.time);
        // A service compares the end of a task with the cell's time.
        let is_misdated = finished_at.0 > at.time.0.saturating_add(CLOCK_TOLERANCE_MS)
            || self.host(host).is_some_and(|it| it.facts.labels.contains_key(CLOCK_LABEL));
        let (started_at, finished_at) =
            match is_misdated && vm.task().is_some() && self.has_safeguards() {
                true => (end.lasted_ms.map(|ms| Timestamp(at.time.0.saturating_sub(ms))), at.time),
                false => (started_at, finished_at),
            };
        if vm.displaced || vm.comes_back {
            let restarts =
                if vm.comes_back { restarts::after_planned_stop(vm.restarts) } else { vm.restarts };
            let ended = Some(FinishedRun { exit, started_at, finished_at });
            self.leave_host(at, id, VmState::Waiting { refused: None, ended });
            self.change_container(at, id, |vm| vm.restarts = restarts);
        } else if self.removes_at_exit(vm) {
            self.remove_exited(at, id, host, exit);
        } else {
            let (mut exit, mut restarts) = (exit, restarts);
            let failed_on = self.count_failure(vm, host, end, &mut restarts, &mut exit);
            let has_failed = end.lasted_ms.is_none() && !end.stop_requested;
            let retry = has_failed.then(|| self.retry_recovery(at, id, &exit)).flatten();
            self.leave_host(at, id, VmState::Exited { exit, started_at, finished_at });
            self.change_container(at, id, |vm| {
                vm.restarts =
                    retry.map_or(restarts, |due| Restarts { due: Some(due), ..vm.restarts });
                vm.failed_on = failed_on;
            });
        }
        self.review_exit(at, id);
        true
    }

    /// Puts the VM into a state that holds no CPU or memory. Clears its NUMA binding, its
    /// preemption and restart flags, and its failure counts.
    pub(in crate::fleet) fn leave_host(
        &mut self,
        at: ApplyContext,
        id: ContainerId,
        state: VmState,
    ) {
        self.change_container(at, id, |vm| {
            vm.state = state;
            vm.numa = NumaNodes::NONE;
            vm.displaced = false;
            vm.comes_back = false;
            vm.failed_on = Box::default();
        });
    }
}
