//! Tests of cold migrations that copy disks, of moves of stopped container VMs and unused volumes, and of
//! their use by a cluster's drain.

use super::super::Fleet;
use super::super::testing::*;
use crate::mobility::{
    EvacuationStep, Mover, StoredObject, Usage, moves_to_cluster, moves_to_datastore,
    plan_evacuation,
};
use crate::planner::Planner;
use berth_model::command::Decision;
use berth_model::disk_copy::{
    COPIES_DISKS_LABEL, DiskCopyReport, failed_copy_epoch, migration_token,
};
use berth_model::migration::MIRRORS_LABEL;
use berth_model::mobility::MigrationMode::{Cold, Live};
use berth_model::mobility::{Cause, DiskMove, MigrationReason};
use berth_model::volume::DEFAULT_STORE;
use berth_model::{
    Bytes, Change, CommandBody, ContainerSpec, Demand, Epoch, FeatureLevel, JobReport, JobState,
    Timestamp, VolumeSnapshot, VolumeWork,
};
use std::sync::Arc;

/// Host 1 of `main` has the datastore 101, and host 2 of `side` has 102. Container VM 1 runs on host 1
/// with volume 1, which has a snapshot.
fn running() -> Cell {
    let mut cell = Cell::new();
    cell.raise_level(FeatureLevel::NEWEST);
    for (n, cluster) in [(1, "main"), (2, "side")] {
        let mut facts = migrating(storing(n, &[100 + n]));
        facts.cluster = cluster.to_owned();
        facts
            .labels
            .extend([MIRRORS_LABEL, COPIES_DISKS_LABEL].map(|it| (it.to_owned(), "1".to_owned())));
        cell.host(n, facts);
    }
    cell.apply(new_image(&["busybox:latest"], 101)).unwrap();
    cell.apply_as_system(set_store(DEFAULT_STORE, Some(any_datastore()))).unwrap();
    let mut volume = new_volume(1, 101);
    volume.snapshots.push(VolumeSnapshot { name: "a".to_owned(), taken_at: Timestamp(1) });
    cell.create_volume(volume).unwrap();
    cell.create_spec(1, 101, mounting(&[(1, true)]));
    cell.run(1, 1);
    cell
}

fn stopped() -> Cell {
    let mut cell = running();
    cell.exited(1, 1, Epoch(1), 0);
    cell
}

impl Cell {
    fn begin_move(&mut self) {
        let disks = DiskMove { container: vm_id(1), to: store_id(102), with_volumes: true };
        let moves = moves_to_datastore(&self.fleet, disks, (None, None), true).unwrap();
        let reason = MigrationReason::new(Cause::Operator, "");
        self.apply_as_system(CommandBody::MigrateDisks { moves, reason, disks }).unwrap();
    }

    fn copied(&self, n: u8) -> CommandBody {
        let (container, number) = (vm_id(n), self.fleet.migration_of(vm_id(n)).unwrap().number);
        CommandBody::ReportDiskCopy(DiskCopyReport::Copied { container, number, sent: Bytes(1) })
    }

    fn finish_volume_jobs(&mut self) {
        for volume in self.fleet.clone().busy_volumes() {
            let report = Box::new(JobReport {
                state: JobState::Done { note: String::new() },
                snapshots: None,
            });
            let since = volume.job.as_ref().unwrap().since;
            self.apply_as_system(CommandBody::TellVolumeJob { id: volume.id, since, report })
                .unwrap();
        }
    }

    /// Returns the datastores of VM 1's delta disk and of volume 1.
    fn places(&self) -> [u8; 2] {
        let (vm, volume) = (self.fleet.container(vm_id(1)), self.fleet.volume(volume_id(1)));
        [vm.unwrap().datastore, volume.unwrap().datastore()].map(|id| id.unwrap().as_bytes()[0])
    }

    fn charges(&self) -> [Bytes; 2] {
        [101, 102].map(|n| self.fleet.datastore(store_id(n)).unwrap().charged)
    }

    fn drain_main(&mut self, move_pinned: bool) {
        self.apply_as_system(CommandBody::DrainCluster { cluster: CLUSTER, to: None, move_pinned })
            .unwrap();
    }

    fn evacuation(&self) -> Vec<(StoredObject, EvacuationStep)> {
        plan_evacuation(&self.fleet, CLUSTER, Timestamp(self.time))
    }
}

#[test]
fn disks_of_stopped_container_switch_together_and_take_no_host_capacity() {
    let mut cell = stopped();
    let [all, _] = cell.charges();
    cell.begin_move();
    assert_eq!((cell.places(), cell.charges()), ([101; 2], [all; 2]));
    assert_eq!(
        cell.fleet.load_of_host(cell.fleet.host(host_id(2)).unwrap()).charged,
        Default::default()
    );
    assert_eq!(Fleet::decode(&cell.fleet.encode()).unwrap().state_hash(), cell.fleet.state_hash());
    let snapshot = Box::new(VolumeWork::Snapshot { name: "b".to_owned(), keep: 0 });
    for refused in [
        CommandBody::VisitContainer { id: vm_id(1) },
        CommandBody::StartVolumeJob { id: volume_id(1), work: snapshot },
    ] {
        assert!(cell.apply(refused).unwrap_err().to_string().contains("migrat"));
    }
    cell.apply_as_system(cell.copied(1)).unwrap();
    assert_eq!((cell.places(), cell.state_name(1)), ([102; 2], "exited"));
    assert_eq!(
        cell.fleet.leftovers_on(host_id(1)).collect::<Vec<_>>(),
        [(vm_id(1), store_id(101))]
    );
    cell.finish_volume_jobs();
    assert_eq!(cell.charges(), [Bytes::ZERO, all]);
    cell.run(1, 2);
}

#[test]
fn interrupted_move_keeps_the_source_deletes_the_copies_and_ignores_a_late_result() {
    let interruptions: [fn(&mut Cell); 6] = [
        |cell| drop(cell.apply(CommandBody::CancelMigration { container: vm_id(1) }).unwrap()),
        |cell| drop(cell.apply(CommandBody::StartContainer { id: vm_id(1) }).unwrap()),
        |cell| {
            drop(cell.apply(CommandBody::RemoveContainer { id: vm_id(1), force: false }).unwrap())
        },
        |cell| drop(cell.apply_as_system(CommandBody::HostSilent { host: host_id(1) }).unwrap()),
        |cell| {
            cell.create_spec(2, 101, mounting(&[(1, false)]));
            cell.start(2, 1);
        },
        |cell| {
            let (container, number) = (vm_id(1), cell.fleet.migration_of(vm_id(1)).unwrap().number);
            let failed = DiskCopyReport::Failed { container, number, why: "full".to_owned() };
            cell.apply_as_system(CommandBody::ReportDiskCopy(failed)).unwrap();
        },
    ];
    for (case, interrupt) in interruptions.into_iter().enumerate() {
        let mut cell = stopped();
        cell.begin_move();
        let late = cell.copied(1);
        interrupt(&mut cell);
        assert_eq!(cell.apply_as_system(late), Ok(Change::Nothing), "{case}");
        assert_eq!(cell.places(), [101; 2], "{case}");
        assert_eq!(
            cell.fleet.leftovers_on(host_id(2)).collect::<Vec<_>>(),
            [(vm_id(1), store_id(102))],
            "{case}"
        );
        let work = cell.fleet.volume(volume_id(1)).unwrap().work();
        assert!(
            matches!(work, Some(VolumeWork::Clear { datastore, .. }) if *datastore == store_id(102)),
            "{case}"
        );
        cell.finish_volume_jobs();
        assert_eq!(cell.charges()[1], Bytes::ZERO, "{case}");
    }
}

#[test]
fn cold_migration_holds_the_stopped_vm_until_its_disks_have_arrived() {
    let mut cell = running();
    let live =
        moves_to_cluster(&cell.fleet, vm_id(1), OTHER_CLUSTER, false).unwrap_err().to_string();
    assert!(live.contains("has snapshots") && live.contains("use a cold migration"), "{live}");
    assert!(cell.apply(migrate(&[(1, 2)], Live)).is_err());
    cell.apply(migrate(&[(1, 2)], Cold)).unwrap();
    assert_eq!(cell.apply_as_system(cell.copied(1)), Ok(Change::Nothing), "the VM still runs");
    cell.exited(1, 1, Epoch(1), 0);
    let mut planner = Planner::default();
    assert_eq!(planner.plan(&Arc::new(cell.fleet.clone()), 0).items, []);
    assert!(cell.place(1, Decision::Host { host: host_id(1), epoch: Epoch(2) }).is_err());

    let mut cancelled = Cell { fleet: cell.fleet.clone(), ..running() };
    (cancelled.index, cancelled.time) = (cell.index, cell.time);
    cancelled.apply(CommandBody::CancelMigration { container: vm_id(1) }).unwrap();
    assert_eq!(
        planner.plan(&Arc::new(cancelled.fleet.clone()), 1).items,
        [],
        "the copy is deleted first"
    );
    cancelled.discarded(1, 2);
    let items = planner.plan(&Arc::new(cancelled.fleet.clone()), 1).items;
    assert_eq!(items[0].decision, Decision::Host { host: host_id(1), epoch: Epoch(2) });

    cell.apply_as_system(cell.copied(1)).unwrap();
    assert_eq!(
        (cell.places(), cell.state_name(1), cell.host_of(1)),
        ([102; 2], "starting", Some(2))
    );
}

#[test]
fn cold_move_to_a_datastore_needs_no_second_host() {
    let mut cell = running();
    let mut facts = migrating(storing(1, &[101, 102]));
    facts.labels.insert(COPIES_DISKS_LABEL.to_owned(), "1".to_owned());
    cell.host(1, facts);
    let disks = DiskMove { container: vm_id(1), to: store_id(102), with_volumes: true };
    let live = moves_to_datastore(&cell.fleet, disks, (None, None), false).unwrap_err().to_string();
    assert!(live.contains("--cold"), "{live}");
    assert!(cell.apply(migrate(&[(1, 1)], Cold)).unwrap_err().to_string().contains("already on"));
    cell.begin_move();
    assert!(cell.state(1).is_stopping());
    cell.exited(1, 1, Epoch(1), 0);
    cell.apply_as_system(cell.copied(1)).unwrap();
    assert_eq!((cell.places(), cell.fleet.awaits_disks(vm_id(1))), ([102; 2], true));
    cell.discarded(1, 1);
    assert_eq!(Planner::default().plan(&Arc::new(cell.fleet.clone()), 0).items.len(), 1);
}

#[test]
fn order_to_discard_a_failed_copy_identifies_its_move() {
    let mut cell = stopped();
    cell.begin_move();
    let token = migration_token(cell.fleet.migration_of(vm_id(1)).unwrap().number);
    cell.apply(CommandBody::CancelMigration { container: vm_id(1) }).unwrap();
    let order = &crate::assignment::assignment_for(&cell.fleet, host_id(2)).vms[&vm_id(1)];
    assert_eq!(order.epoch, failed_copy_epoch(token.as_bytes()));
}

#[test]
fn move_is_refused_if_it_would_strand_another_user_of_a_volume() {
    let mut cell = stopped();
    cell.create_spec(2, 101, mounting(&[(1, true)]));
    let refusal = cell.apply(migrate(&[(1, 2)], Cold)).unwrap_err().to_string();
    assert!(refusal.contains("whose other disks would be out of reach"), "{refusal}");
}

#[test]
fn relayed_volume_move_fails_if_the_volume_was_opened_or_the_job_cancelled() {
    for (interruption, place) in [("none", 102), ("visit", 101), ("start", 101), ("cancel", 101)] {
        let (mut cell, id) = (stopped(), volume_id(1));
        let work = Box::new(VolumeWork::Move { to: store_id(102) });
        cell.apply(CommandBody::StartVolumeJob { id, work }).unwrap();
        let volume = cell.fleet.volume(id).unwrap();
        assert_eq!(cell.fleet.relayed_move_of(volume), Some(store_id(102)));
        let (since, epoch) = (volume.job.as_ref().unwrap().since, volume.epoch);
        let report = Box::new(JobReport { state: JobState::Cancelled, snapshots: None });
        let command = match interruption {
            "visit" => Some(CommandBody::VisitContainer { id: vm_id(1) }),
            "start" => Some(CommandBody::StartContainer { id: vm_id(1) }),
            "cancel" => Some(CommandBody::TellVolumeJob { id, since, report }),
            _ => None,
        };
        command.map(|command| cell.apply(command)).transpose().unwrap();
        let copied = CommandBody::ReportDiskCopy(DiskCopyReport::VolumeCopied { id, since, epoch });
        cell.apply_as_system(copied.clone()).unwrap();
        assert_eq!(cell.places()[1], place, "{interruption}");
        assert_eq!(
            cell.apply_as_system(copied),
            Ok(Change::Nothing),
            "a repeat does not end the clean-up"
        );
    }
}

#[test]
fn cluster_drain_falls_back_to_a_cold_copy() {
    let mut cell = running();
    cell.drain_main(false);
    let plan = Mover::default().plan(&cell.fleet, &Usage::default(), Timestamp(cell.time));
    assert_eq!(plan.iter().map(|it| it.moves[0].manner).collect::<Vec<_>>(), [Cold]);
}

#[test]
fn cluster_drain_copies_cold_to_a_host_that_cannot_mirror() {
    let mut cell = running();
    let mut facts = (*cell.fleet.host(host_id(2)).unwrap().facts).clone();
    facts.labels.remove(MIRRORS_LABEL);
    cell.host(2, facts);
    cell.drain_main(false);
    let plan = Mover::default().plan(&cell.fleet, &Usage::default(), Timestamp(cell.time));
    assert_eq!(plan.iter().map(|it| it.moves[0].manner).collect::<Vec<_>>(), [Cold]);
}

#[test]
fn cluster_drain_moves_every_stored_object_and_pinned_ones_only_on_request() {
    let mut cell = stopped();
    cell.create_spec(2, 101, mounting(&[(1, true)]));
    cell.create_spec(
        3,
        101,
        ContainerSpec { demand: Demand { cluster: Some(CLUSTER), ..demand() }, ..spec(demand()) },
    );
    cell.create_volume(new_volume(2, 101)).unwrap();
    assert_eq!(cell.evacuation(), []);
    let settle = |cell: &mut Cell| {
        for _ in 0..8 {
            for (_, step) in cell.evacuation() {
                if let EvacuationStep::Start(command) = step {
                    cell.apply_as_system(*command).unwrap();
                }
            }
            for open in cell.fleet.clone().offline_copies() {
                cell.apply_as_system(cell.copied(open.container.as_bytes()[0])).unwrap();
            }
            cell.finish_volume_jobs();
        }
    };
    cell.drain_main(false);
    assert_eq!(cell.evacuation().last().unwrap().1, EvacuationStep::CopyImage(store_id(102)));
    settle(&mut cell);
    let left = cell.evacuation();
    assert!(
        matches!(&left[..], [(StoredObject::ContainerVm(id), EvacuationStep::Held(_))] if *id == vm_id(3)),
        "{left:?}"
    );
    cell.drain_main(true);
    settle(&mut cell);
    assert_eq!((cell.evacuation(), cell.charges()[0]), (Vec::new(), Bytes::ZERO));
    for n in [2, 3] {
        cell.run(n, 2);
    }
}
