//! Tests that container VMs are placed where their volumes are, and that datastores in maintenance
//! get no new disks.

use super::*;
use berth_model::Admission;

/// Three hosts. Datastore 100 is shared, and datastore 100 + n is local to host n.
fn story(volumes: &[(u8, u8)]) -> Story {
    let mut cell = Cell::with_volumes(3);
    for (n, datastore) in volumes {
        cell.create_volume(new_volume(*n, *datastore)).unwrap();
    }
    Story::of(cell)
}

fn start(story: &mut Story, n: u8) -> String {
    story.cell.apply(CommandBody::StartContainer { id: vm_id(n) }).unwrap();
    story.step()
}

#[test]
fn a_container_runs_where_its_local_volume_is() {
    let mut story = story(&[(1, 102), (2, 100)]);
    story.cell.apply(new_container(1, mounting(&[(1, true), (2, true)]))).unwrap();
    assert_eq!(story.step(), "vm-1: datastore 100\n");
    assert_eq!(start(&mut story, 1), "vm-1: host 2 epoch 1\n");
}

#[test]
fn volumes_that_no_host_reaches_together_are_explained() {
    let mut story = story(&[(1, 101), (2, 102)]);
    story.cell.apply(new_container(1, mounting(&[(1, true), (2, true)]))).unwrap();
    let refused = story.step();
    let expected =
        "vm-1: 0 of 3 hosts fit: 3 refused by datastores; first reason: the host cannot reach ";
    assert!(refused.starts_with(expected), "{refused}");
}

/// No other host could restart the container VM, so it needs no failover capacity.
#[test]
fn a_local_volume_is_no_reason_to_refuse_in_a_cluster_that_keeps_room_for_restarts() {
    let mut story = story(&[(1, 102)]);
    let admission = Admission::HostFailures { count: 1 };
    let policy = ClusterPolicy { admission, ..ClusterPolicy::default() };
    story.cell.apply(CommandBody::SetPolicy { cluster: CLUSTER, policy }).unwrap();
    story.cell.create_spec(1, 100, mounting(&[(1, true)]));
    assert_eq!(start(&mut story, 1), "vm-1: host 2 epoch 1\n");
}

#[test]
fn a_planner_leaves_out_a_datastore_from_the_moment_that_it_is_in_maintenance() {
    let mut story = story(&[]);
    story.cell.apply(new_container(1, spec(demand()))).unwrap();
    assert_eq!(story.step(), "vm-1: datastore 100\n");
    let datastore = store_id(100);
    let shut = CommandBody::SetDatastoreMaintenance { datastore, maintenance: true };
    story.cell.apply_as_system(shut).unwrap();
    story.cell.apply(new_container(2, spec(demand()))).unwrap();
    assert_eq!(story.step(), "vm-2: datastore 101\n");
}
