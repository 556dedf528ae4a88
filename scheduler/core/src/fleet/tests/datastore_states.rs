//! Datastores that are gone, read-only or slow: their alarms, which placements they still accept,
//! and how a permanently lost datastore is forgotten.

use super::super::testing::*;
use berth_model::DatastoreFault::{self, Gone, ReadOnly, Slow};
use berth_model::change::Change;
use berth_model::command::{CommandBody, Decision};
use berth_model::volume::StorePlace;
use berth_model::{
    Bytes, HostFacts, JobReport, JobState, PlacementRefusal, Rejection, VolumeState, VolumeWork,
};
use std::collections::BTreeSet;

/// Facts of a host that reports these datastore faults.
fn facts_with_faults(n: u8, reached: &[u8], faults: &[(u8, DatastoreFault)]) -> HostFacts {
    let mut facts = storing(n, reached);
    facts.labels.extend(faults.iter().map(|(store, found)| problem_label(*store, *found)));
    facts
}

fn alarm(cell: &Cell, n: u8) -> Option<String> {
    let datastore = cell.fleet.datastore(store_id(n)).unwrap();
    cell.fleet.datastore_alarm(datastore, &cell.fleet.datastore_problems())
}

fn forget(cell: &mut Cell, n: u8) -> Result<Change, Rejection> {
    cell.apply_as_system(CommandBody::ForgetDatastore { datastore: store_id(n) })
}

/// Tries to remove the record of datastore `n`, and returns the description of the object that
/// blocks the removal.
fn forget_blocker(cell: &mut Cell, n: u8) -> String {
    match forget(cell, n) {
        Err(Rejection::InUse { what, by }) => {
            assert_eq!(what, format!("datastore store-{n}"));
            by
        }
        other => panic!("{other:?}"),
    }
}

#[test]
fn datastore_fault_on_connected_host_raises_alarm_until_cleared() {
    let mut cell = Cell::with_volumes(3);
    assert_eq!(alarm(&cell, 100), None);
    cell.host(2, facts_with_faults(2, &[102], &[(100, ReadOnly)]));
    cell.host(3, facts_with_faults(3, &[100, 103], &[(100, Slow)]));
    let both = "host-2 reports it as read-only; host-3 reports it as slow";
    assert_eq!(alarm(&cell, 100).unwrap(), both);
    assert_eq!(alarm(&cell, 102), None);
    cell.apply(CommandBody::HostSilent { host: host_id(2) }).unwrap();
    assert_eq!(alarm(&cell, 100).unwrap(), "host-3 reports it as slow");
    for n in 1..=3 {
        cell.host(n, facts_with_faults(n, &[100 + n], &[(100, Gone)]));
    }
    let gone = "no host can reach it: host-1, host-2, host-3 report it as gone";
    assert_eq!(alarm(&cell, 100).unwrap(), gone);
    for n in 1..=3 {
        cell.host(n, storing(n, &[100, 100 + n]));
    }
    assert_eq!(alarm(&cell, 100), None);
    for n in 1..=6 {
        cell.host(n, facts_with_faults(n, &[100], &[(100, Slow)]));
    }
    let many = "host-1, host-2, host-3, host-4 and 2 more report it as slow";
    assert_eq!(alarm(&cell, 100).unwrap(), many);
}

#[test]
fn slow_datastore_allows_starts_but_refuses_new_disks() {
    let mut cell = Cell::with_volumes(1);
    cell.create_volume(new_volume(1, 100)).unwrap();
    cell.create_spec(1, 100, mounting(&[(1, true)]));
    cell.host(1, facts_with_faults(1, &[100, 101], &[(100, Slow)]));
    cell.run(1, 1);

    let short = PlacementRefusal::DiskShort { needed: Bytes::gib(10), free: Bytes::ZERO };
    let refused = Rejection::DatastoreRefuses(short);
    cell.apply(new_container(2, spec(demand()))).unwrap();
    assert_eq!(cell.place(2, Decision::Datastore(store_id(100))), Err(refused.clone()));
    cell.place(2, Decision::Datastore(store_id(101))).unwrap();
    assert_eq!(cell.create_volume(new_volume(2, 100)), Err(refused));
    cell.create_volume(new_volume(2, 101)).unwrap();

    // A second host reports no fault, so the datastore accepts new disks again.
    cell.host(2, storing(2, &[100]));
    cell.create_volume(new_volume(3, 100)).unwrap();
    cell.create(3, 100, demand());

    // At the first feature level, a slow datastore still accepts new disks. The first release
    // behaved that way, and its logs must always replay with the same result.
    let mut cell = Cell::shared(1);
    cell.host(1, facts_with_faults(1, &[100], &[(100, Slow)]));
    cell.create(1, 100, demand());
}

#[test]
fn datastore_can_be_forgotten_only_when_unused() {
    let mut cell = Cell::with_volumes(2);
    assert_eq!(forget(&mut cell, 9), Err(Rejection::NoSuchDatastore(store_id(9))));
    let place = StorePlace::Datastore { datastore: store_id(102), folder: "main".to_owned() };
    cell.apply_as_system(set_store("fast", Some(place))).unwrap();
    cell.create_volume(new_volume(1, 102)).unwrap();
    cell.create_spec(1, 102, mounting(&[(1, true)]));
    let epoch = cell.run(1, 2);
    cell.exited(1, 2, epoch, 0);
    cell.apply(new_image(&[], 102)).unwrap();
    assert_eq!(forget_blocker(&mut cell, 102), "host host-2, which is connected to it");

    cell.host(2, storing(2, &[100]));
    assert_eq!(forget_blocker(&mut cell, 102), "container VM vm-1");
    cell.apply(CommandBody::RemoveContainer { id: vm_id(1), force: false }).unwrap();
    assert_eq!(forget_blocker(&mut cell, 102), "volume data-1");
    cell.apply(CommandBody::RemoveVolume { id: volume_id(1), keep: false }).unwrap();
    assert_eq!(forget_blocker(&mut cell, 102), "volume store fast of endpoint default");
    cell.apply_as_system(set_store("fast", None)).unwrap();
    // The removals of the container and the volume stay pending, because no host reaches the lost
    // datastore to delete their files.
    assert_eq!((cell.state_name(1), cell.fleet.volumes().count()), ("removing", 1));
    forget(&mut cell, 102).unwrap();
    assert_eq!((cell.state_name(1), cell.fleet.volumes().count()), ("gone", 0));
    assert!(cell.fleet.datastore(store_id(102)).is_none());
    let image = cell.fleet.image(ENDPOINT, IMAGE).unwrap();
    assert_eq!(image.datastores, BTreeSet::from([store_id(100)]));

    for n in 1..=2 {
        cell.host(n, storing(n, &[]));
    }
    let image = format!("image {}, which is on no other datastore", IMAGE.short());
    assert_eq!(forget_blocker(&mut cell, 100), image);

    // If a host reports the datastore again after its record was removed, it is registered with no
    // allocated space.
    cell.host(2, storing(2, &[102]));
    assert_eq!(cell.fleet.datastore(store_id(102)).unwrap().charged, Bytes::ZERO);
}

/// The name of a removed volume can be reused, so the operator must use the volume's id to cancel
/// the pending deletion of its files.
#[test]
fn cleanup_of_removed_volume_on_lost_datastore_is_cancelled_by_id() {
    let mut cell = Cell::with_volumes(1);
    let id = volume_id(1);
    cell.create_volume(new_volume(1, 101)).unwrap();
    let work = Box::new(VolumeWork::Move { to: store_id(100) });
    cell.apply(CommandBody::StartVolumeJob { id, work }).unwrap();
    let since = cell.fleet.volume(id).unwrap().job.as_ref().unwrap().since;
    let report_job = |state| {
        let report = Box::new(JobReport { state, snapshots: None });
        CommandBody::TellVolumeJob { id, since, report }
    };
    cell.apply(report_job(JobState::Done { note: String::new() })).unwrap();
    cell.apply(CommandBody::RemoveVolume { id, keep: false }).unwrap();
    cell.host(1, storing(1, &[100]));
    assert_eq!(cell.fleet.volume(id).unwrap().state, VolumeState::Removing);
    assert_eq!(forget_blocker(&mut cell, 101), format!("the clean-up of volume {id}"));
    cell.apply_as_system(report_job(JobState::Cancelled)).unwrap();
    forget(&mut cell, 101).unwrap();
}
