//! Runs that a node reports as lost before they were fenced: after a quick host reboot, or because
//! their disks did not recover from an NFS outage.
//!
//! The node's report proves that the run has ended, so nothing is fenced, and the restart proceeds
//! even if the cluster is braked or disarmed. Recovery is the same as after a fence.

use super::fences::{fenced, lost_exit};
use super::incidents::note;
use crate::fleet::{ApplyContext, Fleet};
use berth_model::availability::{Finding, HaPolicy, Incident, Milestone, Proof, RecoveryState};
use berth_model::{ContainerId, Epoch, FeatureLevel, HostId, VmState};

/// If a host reports lost runs within this time after its incident has ended, the runs are added to
/// that incident instead of a new one.
const SAME_OUTAGE_MS: u64 = 60_000;

impl Fleet {
    /// Returns whether the VM's current run is known to have started. A later report that such a
    /// run failed to start means that the run was lost: its host rebooted, and the node could not
    /// start the run again because a datastore was not yet mounted. Returns false for runs from
    /// before a restore, which nodes never start again.
    pub(in crate::fleet) fn has_started(&self, id: ContainerId) -> bool {
        self.container(id).is_some_and(|vm| {
            matches!(vm.state, VmState::Running { .. })
                && vm.epoch >= self.incarnation.first_epoch()
        })
    }

    /// Starts the failover of a run that the node of `host` reports as lost: the run was missing
    /// when the node started (`Dead`), or had lost its disks (`DatastoreLost`). Returns false if
    /// the caller must treat the report as an ordinary exit: the run is stale or fenced, or has
    /// `berth.ha=off`.
    pub(in crate::fleet) fn lose_as_reported(
        &mut self,
        at: ApplyContext,
        host: HostId,
        id: ContainerId,
        epoch: Epoch,
        finding: Finding,
    ) -> bool {
        let Some(vm) = self.containers.get(&id).cloned() else { return false };
        let is_placed = vm.epoch == epoch && vm.state.charged().is_some_and(|(on, _)| on == host);
        if !is_placed || self.is_fenced(&vm) || self.feature_level < FeatureLevel::HOST_RESTARTS {
            return false;
        }
        let Some(number) = self.incident_of_report(at, host, id, finding) else { return false };
        self.set_diagnosis(at, number, finding);
        if !HaPolicy::of(&vm.spec).fails_over {
            return false;
        }
        // End any unfinished recovery of the VM from an earlier incident, before adding the VM to
        // this incident.
        self.set_fate(at, id, RecoveryState::Ended);
        self.change_incident(at, number, |incident| {
            incident.casualties.insert(id, fenced(&vm, 0, at.time));
            let runs = take_reported(incident) + 1;
            note(incident, at.time, Milestone::Proved { proof: Proof::Reported, runs });
        });
        let name = self.host(host).map_or("", |host| &host.facts.name);
        let cause = if finding == Finding::Dead { "restarted" } else { "lost a datastore" };
        let exit = lost_exit(name, cause, number);
        self.end_lost_run(at, host, id, Proof::Reported, exit);
        true
    }

    /// Returns the number of the incident to which a lost run reported by `host` belongs. This is
    /// the incident that just ended when the host reconnected, or a new, closed incident if the
    /// outage went undetected.
    fn incident_of_report(
        &mut self,
        at: ApplyContext,
        host: HostId,
        id: ContainerId,
        finding: Finding,
    ) -> Option<u64> {
        let is_datastore_loss = finding == Finding::DatastoreLost;
        let is_same_kind = |one: &&Incident| {
            one.host == host && (one.finding == Finding::DatastoreLost) == is_datastore_loss
        };
        let latest = self.incidents().rev().filter(is_same_kind).find(|one| one.ended.is_some());
        let same = latest.filter(|one| {
            let age = one.ended.map(|ended| at.time.0.saturating_sub(ended.0));
            age <= Some(SAME_OUTAGE_MS) && !one.casualties.contains_key(&id)
        });
        if let Some(same) = same {
            return Some(same.number);
        }
        let mut incident = match is_datastore_loss {
            true => self.new_incident(at, host, finding, Vec::new())?,
            false => {
                self.new_incident(at, host, Finding::Suspect, vec![(at.time, Milestone::Returned)])?
            }
        };
        incident.ended = Some(at.time);
        let number = incident.number;
        self.availability.put_incident(at.index, incident);
        Some(number)
    }
}

/// If the incident's timeline ends with a `Proof::Reported` entry, removes the entry and returns
/// its number of runs. Consecutive reports of lost runs can then share one entry.
fn take_reported(incident: &mut Incident) -> u32 {
    match incident.timeline[..] {
        [.., (_, Milestone::Proved { proof: Proof::Reported, runs })] => {
            incident.timeline.pop();
            runs
        }
        [.., (_, Milestone::Proved { proof: Proof::Reported, .. }), (_, Milestone::Recovered)] => {
            incident.timeline.pop();
            take_reported(incident)
        }
        _ => 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fleet::testing::*;
    use berth_model::availability::AvailabilityPolicy;
    use berth_model::command::{CommandBody, Decision};
    use berth_model::{ContainerSpec, Exit, Fact, Timestamp};

    fn cell(hosts: u8) -> Cell {
        let mut cell = Cell::guarded(hosts);
        cell.raise_level(FeatureLevel::HOST_RESTARTS);
        cell
    }

    fn report_lost(cell: &mut Cell, host: u8, vms: &[u8]) {
        let lost = |n: &u8| Fact::VmExited {
            container: vm_id(*n),
            epoch: cell.fleet.container(vm_id(*n)).unwrap().epoch,
            exit: Exit::lost_with_host(),
            finished_at: Timestamp(cell.time),
        };
        let facts = vms.iter().map(lost).collect();
        cell.apply(CommandBody::Observe { host: host_id(host), facts }).unwrap();
    }

    fn restart(cell: &mut Cell, n: u8, host: u8) {
        let before = cell.fleet.container(vm_id(n)).unwrap().epoch;
        let epoch = cell.fleet.incarnation().epoch_after(before);
        cell.place(n, Decision::Host { host: host_id(host), epoch }).unwrap();
        cell.started(n, host, epoch);
    }

    fn casualties(cell: &Cell) -> Vec<usize> {
        cell.fleet.incidents().map(|incident| incident.casualties.len()).collect()
    }

    #[test]
    fn vms_lost_in_an_unnoticed_reboot_restart_and_share_one_incident() {
        let mut cell = cell(2);
        cell.run_labelled(1, 1, 100, "berth.ha=exactly-one");
        // No other host reaches this VM's delta disk.
        cell.run_labelled(2, 1, 101, "berth.ha.delta=kept");
        report_lost(&mut cell, 1, &[1]);
        report_lost(&mut cell, 1, &[2, 1]);
        assert_eq!([cell.state_name(1), cell.state_name(2)], ["waiting", "waiting"]);
        restart(&mut cell, 1, 2);
        restart(&mut cell, 2, 1);
        let incident = cell.fleet.incident(1).unwrap();
        let timeline: Vec<Milestone> = incident.timeline.iter().map(|(_, what)| *what).collect();
        let expected = [
            Milestone::Returned,
            Milestone::Found(Finding::Dead),
            Milestone::Proved { proof: Proof::Reported, runs: 2 },
            Milestone::Recovered,
        ];
        assert_eq!((timeline, incident.is_open()), (expected.to_vec(), false));
        assert!(incident.casualties.values().all(|one| !one.fresh_delta));

        report_lost(&mut cell, 1, &[2]);
        assert_eq!((cell.state_name(2), casualties(&cell)), ("waiting", vec![2, 1]));
    }

    #[test]
    fn vm_reported_lost_joins_incident_only_if_incident_ended_recently() {
        for (later_ms, expected) in [(0, vec![1]), (2 * SAME_OUTAGE_MS, vec![0, 1])] {
            let mut cell = cell(2);
            cell.run(1, 1);
            cell.silence(1);
            cell.returns(1);
            cell.time += later_ms;
            report_lost(&mut cell, 1, &[1]);
            assert_eq!((cell.state_name(1), casualties(&cell)), ("waiting", expected));
        }
    }

    #[test]
    fn late_report_of_lost_vm_does_not_mark_unresponsive_host_dead() {
        let mut cell = cell(3);
        cell.run(1, 1);
        cell.silence(1);
        report_lost(&mut cell, 1, &[1]);
        assert_eq!(cell.fleet.incident_of(host_id(1)).unwrap().finding, Finding::Suspect);
        assert_eq!(cell.state_name(1), "waiting");
    }

    #[test]
    fn restart_order_applies_even_while_ha_is_disarmed() {
        let mut cell = cell(2);
        let policy = Box::new(AvailabilityPolicy { armed: false, ..AvailabilityPolicy::DEFAULT });
        cell.apply(CommandBody::SetAvailability { cluster: CLUSTER, policy }).unwrap();
        cell.run_labelled(1, 1, 100, "berth.ha.after=vm-2");
        cell.run(2, 1);
        report_lost(&mut cell, 1, &[1, 2]);
        assert_eq!((cell.fate(1), cell.state_name(2)), (Some(RecoveryState::Queued), "waiting"));
        restart(&mut cell, 2, 1);
        assert_eq!(cell.state_name(1), "waiting");
    }

    #[test]
    fn lost_vm_is_not_restarted_if_stopping_or_auto_removed_or_ha_is_off() {
        let mut cell = cell(2);
        cell.run_labelled(1, 1, 100, "berth.ha=off");
        cell.create_spec(2, 100, ContainerSpec { auto_remove: true, ..spec(demand()) });
        cell.run(2, 1);
        cell.run(3, 1);
        cell.apply(CommandBody::StopContainer { id: vm_id(3), order: None }).unwrap();
        report_lost(&mut cell, 1, &[1, 2, 3]);
        assert_eq!([1, 2, 3].map(|n| cell.state_name(n)), ["exited", "removing", "exited"]);
        let VmState::Exited { exit, .. } = cell.state(3) else {
            panic!("expected the state Exited")
        };
        assert_eq!(exit.error, "its host host-1 restarted; see `berth incident show 1`");
        assert!(!cell.fleet.incident(1).unwrap().is_open());
    }

    #[test]
    fn no_restart_after_plain_exit_or_at_older_feature_level() {
        let mut cell = cell(2);
        let epoch = cell.run(1, 1);
        cell.exited(1, 1, epoch, 255);
        assert_eq!((cell.state_name(1), casualties(&cell)), ("exited", vec![]));

        let mut cell = Cell::shared(2);
        cell.raise_level(FeatureLevel(3));
        cell.run(1, 1);
        report_lost(&mut cell, 1, &[1]);
        assert_eq!((cell.state_name(1), casualties(&cell)), ("exited", vec![]));
    }

    #[test]
    fn failed_start_counts_as_lost_run_only_if_vm_was_running() {
        let mut cell = cell(2);
        cell.create(2, 100, demand());
        for (n, epoch) in [(1, cell.run(1, 1)), (2, cell.start(2, 1))] {
            let (container, finished_at) = (vm_id(n), Timestamp(cell.time));
            cell.observe(1, Fact::VmStartFailed { container, epoch, exit: exit(128), finished_at });
        }
        assert_eq!([cell.state_name(1), cell.state_name(2)], ["waiting", "exited"]);
        assert_eq!(casualties(&cell), [1]);
    }

    #[test]
    fn vm_with_lost_disk_restarts_under_datastore_loss_incident() {
        let mut cell = cell(1);
        let (container, epoch) = (vm_id(1), cell.run(1, 1));
        let (exit, finished_at) = (Exit::lost_disk(), Timestamp(cell.time));
        cell.observe(1, Fact::VmExited { container, epoch, exit, finished_at });
        restart(&mut cell, 1, 1);
        let incident = cell.fleet.incident(1).unwrap();
        assert_eq!((incident.finding, incident.is_open()), (Finding::DatastoreLost, false));
        assert_eq!((cell.state_name(1), casualties(&cell)), ("running", vec![1]));
    }
}
