//! Tests that container VMs are placed where their volumes are, and that datastores in maintenance
//! get no new disks.

use super::*;
use berth_model::Admission;

/// Three hosts. Datastore 100 is shared, and datastore 100 + n is local to host n.
fn scenario(volumes: &[(u8, u8)]) -> Scenario {
    let mut cell = Cell::with_volumes(3);
    for (n, datastore) in volumes {
        cell.create_volume(new_volume(*n, *datastore)).unwrap();
    }
    Scenario::of(cell)
}

fn start(scenario: &mut Scenario, n: u8) -> String {
    scenario.cell.apply(CommandBody::StartContainer { id: vm_id(n) }).unwrap();
    scenario.step()
}

#[test]
fn container_runs_on_host_of_local_volume() {
    let mut scenario = scenario(&[(1, 102), (2, 100)]);
    scenario.cell.apply(new_container(1, mounting(&[(1, true), (2, true)]))).unwrap();
    assert_eq!(scenario.step(), "vm-1: datastore 100\n");
    assert_eq!(start(&mut scenario, 1), "vm-1: host 2 epoch 1\n");
}

#[test]
fn volumes_on_different_hosts_are_refused_with_explanation() {
    let mut scenario = scenario(&[(1, 101), (2, 102)]);
    scenario.cell.apply(new_container(1, mounting(&[(1, true), (2, true)]))).unwrap();
    let refused = scenario.step();
    let expected =
        "vm-1: 0 of 3 hosts fit: 3 refused by datastores; main reason: the host cannot reach ";
    assert!(refused.starts_with(expected), "{refused}");
}

/// No other host could restart the container VM, so it needs no failover capacity.
#[test]
fn vm_with_local_volume_needs_no_failover_capacity() {
    let mut scenario = scenario(&[(1, 102)]);
    let admission = Admission::HostFailures { count: 1 };
    let policy = ClusterPolicy { admission, ..ClusterPolicy::default() };
    scenario.cell.apply(CommandBody::SetPolicy { cluster: CLUSTER, policy }).unwrap();
    scenario.cell.create_spec(1, 100, mounting(&[(1, true)]));
    assert_eq!(start(&mut scenario, 1), "vm-1: host 2 epoch 1\n");
}

#[test]
fn planner_skips_datastore_in_maintenance() {
    let mut scenario = scenario(&[]);
    scenario.cell.apply(new_container(1, spec(demand()))).unwrap();
    assert_eq!(scenario.step(), "vm-1: datastore 100\n");
    let datastore = store_id(100);
    let shut = CommandBody::SetDatastoreMaintenance { datastore, maintenance: true };
    scenario.cell.apply_as_system(shut).unwrap();
    scenario.cell.apply(new_container(2, spec(demand()))).unwrap();
    assert_eq!(scenario.step(), "vm-2: datastore 101\n");
}
