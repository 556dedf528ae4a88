//! Tests of placement for failover, affinity groups and repeatedly failing container VMs.

use super::*;
use berth_model::{Admission, ContainerSpec, RestartPolicy, VmState};

#[test]
fn failover_may_use_reserved_failover_capacity() {
    let (most, large) = (Permille(900), Demand { memory: Bytes::gib(3), ..demand() });
    let policies =
        [Admission::Percentage { cpu: most, memory: most }, Admission::HostFailures { count: 1 }];
    for admission in policies {
        let mut scenario = Scenario::of(Cell::guarded(2));
        scenario.cell.create(1, 100, large.clone());
        scenario.cell.run(1, 1);
        let policy = ClusterPolicy { admission, ..ClusterPolicy::default() };
        scenario.cell.apply(CommandBody::SetPolicy { cluster: CLUSTER, policy }).unwrap();
        scenario.cell.silence(1);
        wait(&mut scenario.cell, 2, large.clone());
        assert!(scenario.step().contains("1 refused by admission"));
        scenario.cell.lose(1);
        let planned = scenario.step();
        assert!(planned.contains("vm-1: host 2 epoch 2\n"), "{planned}");
        assert_eq!(scenario.cell.state_name(2), "waiting");
    }
}

#[test]
fn delta_disk_prefers_shared_datastore_while_other_hosts_are_silent() {
    let mut scenario = Scenario::of(Cell::guarded(2));
    scenario.cell.create_volume(new_volume(1, 100)).unwrap();
    scenario.cell.silence(2);
    scenario.cell.apply(new_container(1, mounting(&[(1, true)]))).unwrap();
    scenario.cell.apply(new_container(2, spec(demand()))).unwrap();
    assert_eq!(scenario.step(), "vm-1: datastore 100\nvm-2: datastore 100\n");
}

#[test]
fn affinity_group_goes_to_host_that_fits_all_members() {
    let mut scenario = Scenario::of(Cell::guarded(2));
    scenario.cell.apply(rule(1, "shop=a", RuleKind::Together { scope: Scope::Host })).unwrap();
    let apart = RuleKind::Apart { scope: Scope::Host, unless_same: None };
    scenario.cell.apply(rule(2, "db=a", apart)).unwrap();
    scenario.cell.run_labelled(1, 1, 100, "db=a");
    scenario.cell.run(2, 2);
    scenario.cell.run(3, 2);
    for (n, text) in [(4, "shop=a"), (5, ""), (6, "shop=a,db=a")] {
        scenario.cell.create_spec(n, 100, ContainerSpec { labels: labels(text), ..spec(demand()) });
        scenario.cell.apply(CommandBody::StartContainer { id: vm_id(n) }).unwrap();
    }
    assert_eq!(
        scenario.step(),
        "vm-4: host 2 epoch 1\nvm-6: host 2 epoch 1\nvm-5: host 1 epoch 1\n"
    );
    assert_eq!(scenario.step(), "");
}

/// Fails a container VM repeatedly, starting on host 2. `durations_ms` gives the length of each
/// run. Returns the host of each run, and the final error if the VM stays down.
fn check_hosts(hosts: u8, text: &str, durations_ms: &[u64]) -> (Vec<u8>, String) {
    let mut scenario = Scenario::of(Cell::guarded(hosts));
    let (restart, labels) = (RestartPolicy::Always, labels(text));
    scenario.cell.create_spec(1, 100, ContainerSpec { restart, labels, ..spec(demand()) });
    scenario.cell.start(1, 2);
    let mut ran = Vec::new();
    for duration_ms in durations_ms {
        let VmState::Starting { host, .. } = scenario.cell.state(1) else { break };
        let (host, cell) = (host.as_bytes()[0], &mut scenario.cell);
        let epoch = cell.fleet.container(vm_id(1)).unwrap().epoch;
        cell.started(1, host, epoch);
        cell.time += duration_ms;
        cell.exited(1, host, epoch, 1);
        assert_eq!(
            Fleet::decode(&cell.fleet.encode()).unwrap().state_hash(),
            cell.fleet.state_hash()
        );
        cell.time += 60_000;
        cell.apply(CommandBody::Release { ids: Vec::new() }).unwrap();
        scenario.step();
        ran.push(host);
    }
    let VmState::Exited { exit, .. } = scenario.cell.state(1) else { return (ran, String::new()) };
    (ran, exit.error)
}

const ONCE_AND_TWICE: &str = "berth.ha.restarts=1,berth.ha.relocations=2";

#[test]
fn failing_vm_is_restarted_in_place_then_relocated_then_left_down() {
    let error = "it stays down: berth.ha.restarts=1 and berth.ha.relocations=2 are used up";
    assert_eq!(check_hosts(4, ONCE_AND_TWICE, &[1; 9]), (vec![2, 2, 1, 1, 3, 3], error.to_owned()));
}

#[test]
fn failing_vm_retries_in_place_if_no_other_host_remains() {
    assert_eq!(check_hosts(2, ONCE_AND_TWICE, &[1; 9]).0, [2, 2, 1, 1, 1, 1]);
}

#[test]
fn stable_run_resets_failure_count() {
    let durations_ms = [1, 1, 1, 10_000, 1, 1, 1, 1, 1, 1];
    assert_eq!(check_hosts(3, ONCE_AND_TWICE, &durations_ms).0, [2, 2, 1, 1, 1, 2, 2, 3, 3]);
}

#[test]
fn restarts_are_not_counted_without_restart_labels() {
    assert_eq!(check_hosts(3, "", &[1; 4]), (vec![2, 1, 1, 1], String::new()));
}
