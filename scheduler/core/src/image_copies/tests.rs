//! Tests of the copies that images need, together with apply and the planner.

use super::*;
use crate::fleet::testing::*;
use crate::planner::Planner;
use berth_model::availability::{Finding, Proof};
use berth_model::change::Answer;
use berth_model::command::{Planned, RemovedImage};
use berth_model::protection::ProtectionCommand;
use berth_model::recovery::RecoveryCommand;
use berth_model::report::Fact;
use berth_model::{CommandBody, Demand, Exit, FeatureLevel, HostFacts, MilliCpus};
use proptest::prelude::*;
use std::sync::Arc;

/// Host `n` reaches only datastore `n`. Container VM 1 runs on host 1, which has the image.
fn local(hosts: u8, change: impl Fn(u8, &mut HostFacts)) -> Cell {
    let mut cell = Cell::new();
    cell.raise_level(FeatureLevel::NEWEST);
    for n in 1..=hosts {
        let mut facts = facts(n, "main", &[n]);
        change(n, &mut facts);
        cell.host(n, facts);
    }
    cell.apply(new_image(&[], 1)).unwrap();
    cell.run_labelled(1, 1, 1, "");
    cell
}

fn submit(cell: &mut Cell, command: ProtectionCommand) -> Answer {
    cell.apply_as_system(CommandBody::Protection(Box::new(command)))
}

fn numbers(copies: impl IntoIterator<Item = ImageCopy>) -> Vec<u8> {
    let all = BTreeSet::from_iter(copies.into_iter().map(|it| it.datastore.as_bytes()[0]));
    Vec::from_iter(all)
}

/// Makes the missing copies, and returns their datastores.
fn copy(cell: &mut Cell) -> Vec<u8> {
    let copies = missing(&cell.fleet, &BTreeSet::new(), &BTreeSet::new(), 0);
    for copy in &copies {
        submit(cell, ProtectionCommand::RecordImageCopy(*copy)).unwrap();
    }
    assert_eq!(missing(&cell.fleet, &BTreeSet::new(), &BTreeSet::new(), 0), []);
    numbers(copies)
}

/// Loses the host, and returns the host on which container VM 1 is placed afterwards.
fn fail_over(cell: &mut Cell, host: u8) -> Option<u8> {
    let incident = cell.fence(host, Finding::Unheard);
    cell.confirm(incident, Proof::Timer);
    place(cell)
}

fn place(cell: &mut Cell) -> Option<u8> {
    for _ in 0..3 {
        let items = Planner::default().plan(&Arc::new(cell.fleet.clone()), 0).items;
        cell.apply(CommandBody::Place { planned: Planned { at: cell.index, by: 0 }, items })
            .unwrap();
    }
    cell.host_of(1)
}

fn remove_container(cell: &mut Cell) {
    let epoch = cell.fleet.container(vm_id(1)).unwrap().epoch;
    cell.exited(1, 1, epoch, 0);
    cell.apply(CommandBody::RemoveContainer { id: vm_id(1), force: true }).unwrap();
    cell.discarded(1, 1);
}

#[test]
fn copy_is_doubted_after_a_failed_start_and_is_forgotten_if_it_is_missing() {
    let mut cell = local(3, |_, _| ());
    assert_eq!(doubts(&cell.fleet), BTreeMap::new());
    assert_eq!(copy(&mut cell), [2, 3]);
    assert_eq!(Vec::from_iter(doubts(&cell.fleet).into_keys()), [1, 2, 3].map(store_id));

    let host = fail_over(&mut cell, 1).unwrap();
    let (epoch, datastore) = (cell.fleet.container(vm_id(1)).unwrap().epoch, store_id(host));
    let before = doubts(&cell.fleet)[&datastore];
    let error = "base disk /d/base.squashfs is missing; load the image again".to_owned();
    let (exit, finished_at) = (Exit { code: 128, oom_killed: false, error }, Timestamp(cell.time));
    cell.observe(host, Fact::VmStartFailed { container: vm_id(1), epoch, exit, finished_at });
    assert!(doubts(&cell.fleet)[&datastore] > before);

    let command = RecoveryCommand::ImagesMissing { datastore, images: vec![IMAGE] };
    cell.apply_as_system(CommandBody::Recovery(Box::new(command))).unwrap();
    assert!(!cell.fleet.image(ENDPOINT, IMAGE).unwrap().datastores.contains(&datastore));
}

#[test]
fn image_in_use_gets_three_readers_and_regains_them_after_a_loss() {
    let mut cell = local(5, |_, _| ());
    assert_eq!(copy(&mut cell), [4, 5]);
    assert!(matches!(fail_over(&mut cell, 1), Some(4 | 5)));
    assert_eq!(copy(&mut cell), [3]);
}

proptest! {
    #[test]
    fn vm_survives_any_series_of_losses_of_up_to_two_hosts(
        order in (3..9_u8).prop_flat_map(|n| Just(Vec::from_iter(1..=n)).prop_shuffle()),
        together in prop::collection::vec(1..3_usize, 8),
    ) {
        let (mut cell, mut live) = (local(order.len() as u8, |_, _| ()), order);
        for count in together {
            copy(&mut cell);
            let home = cell.host_of(1).unwrap();
            let lost = live.split_off(live.len().saturating_sub(count).max(1));
            for host in lost.iter().filter(|it| **it != home) {
                cell.silence(*host);
                // Losses that are over a minute apart do not engage the brake.
                cell.time += 61_000;
            }
            if lost.contains(&home) {
                let host = fail_over(&mut cell, home).filter(|it| live.contains(it));
                prop_assert!(host.is_some(), "lost {lost:?}, and {live:?} are left");
                cell.started(1, host.unwrap(), cell.fleet.container(vm_id(1)).unwrap().epoch);
                cell.time += 61_000;
            }
        }
    }
}

#[test]
fn waiting_vm_gets_a_copy_on_the_only_host_with_room() {
    let mut cell = local(4, |_, _| ());
    assert_eq!(copy(&mut cell), [3, 4]);
    for n in [3, 4] {
        cell.create(n, n, Demand { cpu: MilliCpus::whole(4), memory: Bytes::gib(3), ..demand() });
        cell.run(n, n);
    }
    assert_eq!(fail_over(&mut cell, 1), None);
    // The VMs on hosts 3 and 4 must not be the reason for the copy.
    let mut plan = CopyPlan { fleet: &cell.fleet, failed: &BTreeSet::new(), copies: Vec::new() };
    let image = cell.fleet.image(ENDPOINT, IMAGE).unwrap();
    plan.add_for_waiting(cell.fleet.container(vm_id(1)).unwrap(), image);
    assert_eq!(numbers(plan.copies), [2]);
    assert_eq!(copy(&mut cell), [2]);
    assert_eq!(place(&mut cell), Some(2));
}

#[test]
fn copies_span_two_racks_even_if_one_rack_has_enough_readers() {
    let mut cell = local(5, |n, host| {
        host.supply.domain = vec![("rack".to_owned(), if n == 4 { "b" } else { "a" }.to_owned())];
        if n <= 3 {
            host.datastores.extend(facts(n, "main", &[1]).datastores);
        }
    });
    assert_eq!(copy(&mut cell), [4]);
}

#[test]
fn each_failover_cluster_gets_one_copy() {
    let mut cell = local(3, |_, _| ());
    for n in [4, 5] {
        cell.host(n, facts(n, "side", &[n]));
    }
    assert_eq!(copy(&mut cell), [2, 3, 5]);
}

#[test]
fn image_is_not_copied_for_a_vm_that_cannot_fail_over() {
    for labels in ["berth.ha=off", "berth.ha.delta=kept"] {
        let mut cell = local(3, |_, _| ());
        remove_container(&mut cell);
        cell.run_labelled(2, 1, 1, labels);
        assert_eq!(copy(&mut cell), [0; 0], "{labels}");
    }
}

#[test]
fn copy_avoids_full_datastores_failed_targets_and_maintenance() {
    let mut cell = local(6, |n, host| {
        host.datastores.values_mut().filter(|_| n == 6).for_each(|it| it.free = Bytes::gib(9));
    });
    cell.apply_as_system(CommandBody::DrainHost { host: host_id(5) }).unwrap();
    let image = cell.fleet.image(ENDPOINT, IMAGE).unwrap();
    let avoiding = |stores: &[u8]| {
        let failed = stores.iter().map(|n| ImageCopy::of(image, store_id(*n))).collect();
        numbers(missing(&cell.fleet, &BTreeSet::new(), &failed, 0))
    };
    assert_eq!(avoiding(&[4]), [2, 3]);
    assert_eq!(avoiding(&[3, 4]), [2, 5]);
}

#[test]
fn copy_of_a_removed_image_in_use_does_not_undo_the_removal() {
    let mut cell = local(2, |_, _| ());
    let removed = RemovedImage { id: IMAGE, references: Vec::new(), whole: true, force: true };
    cell.apply(CommandBody::RemoveImage(Box::new(removed))).unwrap();
    assert_eq!(copy(&mut cell), [2]);
    assert!(cell.fleet.image(ENDPOINT, IMAGE).unwrap().removed);
}

#[test]
fn unused_image_keeps_two_reachable_copies() {
    let mut cell = local(3, |_, _| ());
    copy(&mut cell);
    let on =
        |cell: &Cell, n| ImageCopy::of(cell.fleet.image(ENDPOINT, IMAGE).unwrap(), store_id(n));
    let (second, third) = (on(&cell, 2), on(&cell, 3));
    assert_eq!(surplus(&cell.fleet), [].into());
    submit(&mut cell, ProtectionCommand::DropImageCopy(third)).unwrap_err();
    remove_container(&mut cell);
    cell.silence(2);
    let image = cell.fleet.image(ENDPOINT, IMAGE).unwrap();
    assert_eq!(stranded_on(&cell.fleet, image, |id| *id != store_id(2)), Some(store_id(1)));
    assert_eq!(stranded_on(&cell.fleet, image, |id| *id == store_id(1)), None);
    assert_eq!(surplus(&cell.fleet), [].into());
    cell.host(2, facts(2, "main", &[2]));
    assert_eq!(surplus(&cell.fleet), [third].into());
    cell.apply_as_system(CommandBody::DrainHost { host: host_id(2) }).unwrap();
    assert_eq!(surplus(&cell.fleet), [second].into());
    submit(&mut cell, ProtectionCommand::DropImageCopy(third)).unwrap();
    assert!(cell.fleet.needed_images(store_id(3)).is_empty());
    submit(&mut cell, ProtectionCommand::DropImageCopy(second)).unwrap_err();
}
