//! Tests of tasks that end, of hosts that fail, and of a restore.

use super::*;
use crate::assignment::run_order;
use berth_model::availability::{Proof, ShutdownPolicy};
use berth_model::service::{RestartCondition, TaskRestart};
use berth_model::{Fact, FoundVm, Health, HostFacts, Incarnation, VmState};

fn restarting(labels: &str, restart: TaskRestart) -> ServiceSpec {
    service_spec(1, Template { restart, ..template(1, labels) })
}

#[test]
fn restart_condition_decides_whether_an_ended_task_is_replaced() {
    for (condition, code, is_replaced) in [
        (RestartCondition::Never, 1, false),
        (RestartCondition::OnFailure, 0, false),
        (RestartCondition::OnFailure, 1, true),
        (RestartCondition::Always, 0, true),
    ] {
        let restart = TaskRestart { condition, ..TaskRestart::default() };
        let mut driver = Driver::new(1).deploy(restarting("", restart));
        let (task, due) = (driver.active()[0], Timestamp(driver.cell.time + restart.delay_ms));
        driver.exit(task, code);
        assert!(driver.plan().add.is_empty());
        assert_eq!(driver.plan().wake_at, is_replaced.then_some(due));
        driver.assert_problem(&format!("exited with code {code}"));
        driver.settle();
        assert_eq!(driver.status().is_converged, is_replaced, "{condition:?} after code {code}");
    }
}

#[test]
fn attempts_are_limited_unless_a_task_outlasts_the_window() {
    let restart = TaskRestart { max_attempts: Some(2), ..TaskRestart::default() };
    let driver = Driver::new(1).deploy(restarting("fault=crash", restart));
    assert_eq!((driver.tasks_created, driver.tasks(TaskPhase::Failed).len()), (3, 2));
    driver.assert_problem("exited with code 1");
    let restart = TaskRestart { window_ms: Some(10_000), ..restart };
    let mut driver = Driver::new(1).deploy(restarting("", restart));
    for _ in 0..4 {
        driver.exit(driver.active()[0], 1);
        driver.run(20_000);
        driver.assert_converged();
    }
}

#[test]
fn five_failed_tasks_are_kept_for_a_day() {
    let mut driver = Driver::new(1).deploy(restarting("fault=crash", TaskRestart::default()));
    driver.update(service_spec(1, template(2, "")));
    driver.settle();
    driver.assert_converged();
    assert_eq!(driver.tasks(TaskPhase::Failed).len(), 5);
    driver.cell.time += 24 * 3600 * 1000;
    driver.settle();
    assert_eq!(driver.cell.fleet.containers().len(), 1);
}

#[test]
fn failed_task_is_removed_when_a_cluster_at_its_disk_is_drained() {
    let mut driver = Driver::new(1).deploy(web(1));
    driver.exit(driver.active()[0], 1);
    driver.settle();
    assert_eq!(driver.tasks(TaskPhase::Failed).len(), 1);
    driver.cell.host(2, HostFacts { cluster: "side".to_owned(), ..Cell::mobile_facts(2) });
    let drain = CommandBody::DrainCluster { cluster: CLUSTER, to: None, move_pinned: false };
    driver.apply(drain).unwrap();
    driver.settle();
    assert_eq!((driver.cell.fleet.containers().len(), driver.per_host()), (1, vec![0, 1]));
}

#[test]
fn unhealthy_stopped_and_removed_tasks_are_replaced() {
    let mut driver = Driver::new(3).deploy(web(3));
    let tasks = driver.active();
    let (container, epoch) = (tasks[0], driver.vm(tasks[0]).epoch);
    let facts = vec![Fact::VmChecked { container, epoch, health: Health::Unhealthy }];
    for body in [
        CommandBody::Observe { host: driver.host_of(container), facts },
        CommandBody::StopContainer { id: tasks[1], order: None },
        CommandBody::RemoveContainer { id: tasks[2], force: true },
    ] {
        driver.cell.apply(body).unwrap();
    }
    assert_eq!(driver.status().ready, 0);
    driver.settle();
    driver.assert_converged();
    assert!(driver.active().iter().all(|id| !tasks.contains(id)));
    assert_eq!(driver.tasks(TaskPhase::Failed), [tasks[0]]);
}

#[test]
fn unchecked_task_whose_exit_waits_for_storage_is_not_ready_and_keeps_its_vm() {
    let mut driver = Driver::new(2).deploy(service_spec(2, template(1, "unchecked=1")));
    let container = driver.active()[0];
    let (epoch, host) = (driver.vm(container).epoch, driver.host_of(container));
    let facts = vec![Fact::VmChecked { container, epoch, health: Health::Starting }];
    assert_eq!(driver.status().ready, 2);
    driver.cell.apply(CommandBody::Observe { host, facts }).unwrap();
    driver.settle();
    let vm = driver.vm(container);
    assert!(matches!(vm.state, VmState::Running { stop: None, .. }) && vm.health.is_none());
    let problem = crate::services::task_problem(&driver.cell.fleet, vm);
    assert_eq!(problem.unwrap(), "it has exited, and waits for its storage");
    assert_eq!(driver.status().ready, 1);
    driver.exit(container, 1);
    driver.settle();
    assert_eq!(driver.status().ready, 2);
}

#[test]
fn restarted_renamed_and_paused_tasks_keep_their_slots() {
    let mut driver = Driver::new(3).deploy(web(3));
    let tasks = driver.active();
    for body in [
        CommandBody::RestartContainer { id: tasks[0], order: None },
        CommandBody::RenameContainer { id: tasks[1], name: "other".to_owned() },
        CommandBody::PauseContainer { id: tasks[2], paused: true },
    ] {
        driver.cell.apply(body).unwrap();
    }
    driver.settle();
    assert_eq!(driver.status().ready, 2);
    driver.assert_problem("it is paused");
    driver.cell.apply(CommandBody::PauseContainer { id: tasks[2], paused: false }).unwrap();
    driver.assert_converged();
    assert_eq!(driver.active(), tasks);
}

#[test]
fn task_on_a_lost_host_fails_over_and_is_not_replaced() {
    let mut driver = Driver::new(3).deploy(web(3));
    let (tasks, incident) = (driver.active(), driver.cell.silence(1));
    driver.settle();
    assert_eq!(driver.status().ready, 2);
    driver.assert_problem("host-1 is unresponsive");
    driver.apply(CommandBody::DeclareDead { incident, proof: Proof::Operator }).unwrap();
    driver.settle();
    driver.assert_converged();
    assert_eq!(driver.active(), tasks);
}

#[test]
fn update_at_its_minimum_begins_with_the_task_on_an_unresponsive_host() {
    let mut driver = Driver::new(3).deploy(service_spec(3, template(1, "berth.ha=off")));
    let incident = driver.cell.silence(1);
    driver.update(service_spec(3, template(2, "")));
    driver.settle();
    driver.assert_problem("host-1 is unresponsive");
    driver.apply(CommandBody::DeclareDead { incident, proof: Proof::Operator }).unwrap();
    driver.settle();
    driver.assert_converged();
    assert_eq!(driver.fewest_ready, 2);
}

#[test]
fn task_frozen_for_a_reboot_is_replaced_whatever_the_restart_policy() {
    let restart = TaskRestart { condition: RestartCondition::Never, ..TaskRestart::default() };
    let mut driver = Driver::new(2).deploy(restarting("", restart));
    let (host, policy) = (driver.host_of(driver.active()[0]), Some(ShutdownPolicy::Freeze));
    driver.apply(CommandBody::ShutDownHost { host, reboot: true, policy }).unwrap();
    driver.settle();
    driver.assert_converged();
    assert_ne!(driver.host_of(driver.active()[0]), host);
    assert_eq!(driver.cell.fleet.containers().len(), 1);
}

#[test]
fn task_that_is_newer_than_the_backup_returns_to_its_slot() {
    let mut driver = Driver::new(2).deploy(web(2));
    let backup = driver.cell.fleet.encode();
    driver.exit(driver.active()[0], 1);
    driver.settle();
    let tasks = driver.active();
    let (vm, host) = (driver.vm(tasks[0]), driver.host_of(tasks[0]));
    let found = FoundVm {
        container: vm.id,
        epoch: vm.epoch,
        datastore: store_id(100),
        started_at: Some(driver.now()),
        run: run_order(&driver.cell.fleet, host, vm).unwrap(),
    };
    let mut restored = Fleet::decode(&backup).unwrap();
    restored.start_new_incarnation(driver.cell.index, Incarnation(1_700_000_000));
    driver.elect_leader(restored);
    let refused = driver.apply(service_command(ServiceCommand::Remove { id: WEB }));
    assert_eq!(refused, Err(Rejection::RollCall { awaited: 2 }));
    // The disk of the other task shows that it has not been replaced.
    let disks = vec![berth_model::recovery::FoundDisk::Delta(tasks[1], driver.vm(tasks[1]).epoch)];
    for command in driver.cell.fleet.scan_commands(store_id(100), disks) {
        driver.apply(CommandBody::Recovery(Box::new(command))).unwrap();
    }
    let facts = vec![Fact::VmFound(Box::new(found))];
    driver.apply(CommandBody::Observe { host, facts }).unwrap();
    for n in 1..=2 {
        driver.cell.observe(n, Fact::RollAnswered);
    }
    driver.settle();
    driver.assert_converged();
    assert_eq!((driver.active(), driver.cell.fleet.containers().len()), (tasks, 2));
}

#[test]
fn service_that_changed_after_the_backup_is_held_until_its_spec_matches_its_tasks() {
    for newer in [web(3), service_spec(2, template(7, ""))] {
        let mut driver = Driver::new(2).deploy(web(2));
        let mut restored = driver.cell.fleet.clone();
        driver.update(newer.clone());
        driver.settle();
        let (tasks, lost) = (driver.active(), driver.cell.fleet.clone());
        restored.upgrade_for_restore();
        restored.start_new_incarnation(driver.cell.index, Incarnation(1_700_000_000));
        driver.elect_leader(restored);
        for n in 1..=2 {
            for vm in lost.containers_on(host_id(n)) {
                let (container, epoch, started_at) = (vm.id, vm.epoch, Some(driver.now()));
                let run = run_order(&lost, host_id(n), vm).unwrap();
                let found = FoundVm { container, epoch, datastore: store_id(100), started_at, run };
                driver.cell.observe(n, Fact::VmFound(Box::new(found)));
            }
            driver.cell.observe(n, Fact::RollAnswered);
        }
        driver.update(web(2));
        driver.settle();
        driver.assert_problem("held after a restore");
        driver.update(newer);
        driver.settle();
        driver.assert_converged();
        assert_eq!(driver.active(), tasks);
    }
}

#[test]
fn restored_service_without_running_tasks_starts_none_after_an_unrelated_update() {
    for (replicas, name) in [(0, "data"), (0, "berth-files"), (0, "shared"), (2, "data")] {
        let mut driver = Driver::new(2).deploy(web(replicas));
        driver.apply(set_store("default", Some(any_datastore()))).unwrap();
        let mut volume = new_volume(1, 100);
        if name == "shared" {
            volume.options.insert("shared".to_owned(), "true".to_owned());
        }
        driver.cell.create_volume(volume).unwrap();
        let mut written = driver.cell.fleet.volume(volume_id(1)).unwrap().clone();
        // A file server keeps its epoch while clients come and go.
        written.epoch.0 += u64::from(name != "shared");
        if name == "berth-files" {
            (written.id, written.name) = (volume_id(2), name.to_owned());
            written.meta.created_at.0 = u64::MAX / 2;
        }
        let mut restored = driver.cell.fleet.clone();
        restored.upgrade_for_restore();
        restored.start_new_incarnation(driver.cell.index, Incarnation(1_700_000_000));
        driver.elect_leader(restored);
        let disks = vec![berth_model::recovery::FoundDisk::Volume(Box::new(written))];
        for command in driver.cell.fleet.scan_commands(store_id(100), disks) {
            driver.apply(CommandBody::Recovery(Box::new(command))).unwrap();
        }
        for n in 1..=2 {
            driver.cell.observe(n, Fact::RollAnswered);
        }
        let tasks = driver.active();
        driver.update(service_spec(3, template(7, "team=shop")));
        driver.settle();
        driver.assert_problem("held after a restore");
        assert_eq!(driver.active(), tasks);
    }
}

#[test]
fn task_is_replaced_whether_the_clock_of_the_cell_or_of_its_host_was_ahead() {
    for is_cell_ahead in [true, false] {
        let mut driver = Driver::new(3).deploy(web(2));
        let (now, container) = (driver.now(), driver.active()[0]);
        let (epoch, finished_at) = (driver.vm(container).epoch, Timestamp(now.0 + 86_400_000));
        driver.cell.time = if is_cell_ahead { finished_at.0 } else { now.0 };
        let facts =
            vec![berth_model::Fact::VmExited { container, epoch, exit: exit(1), finished_at }];
        driver.apply(CommandBody::Observe { host: driver.host_of(container), facts }).unwrap();
        if is_cell_ahead {
            driver.cell.fleet.rewind(driver.cell.index, now);
            driver.cell.time = now.0;
        }
        driver.settle();
        driver.assert_converged();
    }
}

#[test]
fn stateless_task_is_replaced_after_one_lease_period_without_evidence_unless_braked() {
    use crate::detection::{Detector, DetectorAction};
    for (lost, replaced_at) in [(&[1][..], Some(10_250)), (&[1, 2], None)] {
        let mut driver = Driver::new(3).deploy(web(3));
        driver.cell.run_under(1, 1, "");
        let task =
            driver.active().into_iter().find(|id| driver.host_of(*id) == host_id(1)).unwrap();
        for host in lost {
            driver.cell.silence(*host);
        }
        let mut detector = Detector::default();
        let found = (0..59_000).step_by(250).find(|now| {
            for action in detector.poll(&driver.cell.fleet, *now, &[], |id| id == host_id(3)) {
                let DetectorAction::Propose(command) = action else { panic!("{action:?}") };
                driver.apply(command).unwrap();
            }
            driver.vm(task).state.charged().is_none()
        });
        assert_eq!((found, driver.cell.state_name(1)), (replaced_at, "running"), "{lost:?}");
        if found.is_some() {
            driver.settle();
            assert_eq!(driver.status().ready, 3);
        }
    }
}
