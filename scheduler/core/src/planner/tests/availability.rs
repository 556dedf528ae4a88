//! Tests of placement for failover, affinity groups and repeatedly failing container VMs.

use super::*;
use berth_model::{Admission, ContainerSpec, RestartPolicy, VmState};

#[test]
fn what_was_lost_with_a_host_may_take_what_was_kept_for_that() {
    let (most, large) = (Permille(900), Demand { memory: Bytes::gib(3), ..demand() });
    let policies =
        [Admission::Percentage { cpu: most, memory: most }, Admission::HostFailures { count: 1 }];
    for admission in policies {
        let mut story = Story::of(Cell::guarded(2));
        story.cell.create(1, 100, large.clone());
        story.cell.run(1, 1);
        let policy = ClusterPolicy { admission, ..ClusterPolicy::default() };
        story.cell.apply(CommandBody::SetPolicy { cluster: CLUSTER, policy }).unwrap();
        story.cell.silence(1);
        wait(&mut story.cell, 2, large.clone());
        assert!(story.step().contains("1 refused by admission"));
        story.cell.lose(1);
        let planned = story.step();
        assert!(planned.contains("vm-1: host 2 epoch 2\n"), "{planned}");
        assert_eq!(story.cell.state_name(2), "waiting");
    }
}

#[test]
fn a_delta_goes_to_a_shared_datastore_also_while_the_other_hosts_are_away() {
    let mut story = Story::of(Cell::guarded(2));
    story.cell.create_volume(new_volume(1, 100)).unwrap();
    story.cell.silence(2);
    story.cell.apply(new_container(1, mounting(&[(1, true)]))).unwrap();
    story.cell.apply(new_container(2, spec(demand()))).unwrap();
    assert_eq!(story.step(), "vm-1: datastore 100\nvm-2: datastore 100\n");
}

#[test]
fn those_that_must_share_a_host_go_to_one_that_takes_them_all() {
    let mut story = Story::of(Cell::guarded(2));
    story.cell.apply(rule(1, "shop=a", RuleKind::Together { scope: Scope::Host })).unwrap();
    let apart = RuleKind::Apart { scope: Scope::Host, unless_same: None };
    story.cell.apply(rule(2, "db=a", apart)).unwrap();
    story.cell.run_labelled(1, 1, 100, "db=a");
    story.cell.run(2, 2);
    story.cell.run(3, 2);
    for (n, text) in [(4, "shop=a"), (5, ""), (6, "shop=a,db=a")] {
        story.cell.create_spec(n, 100, ContainerSpec { labels: labels(text), ..spec(demand()) });
        story.cell.apply(CommandBody::StartContainer { id: vm_id(n) }).unwrap();
    }
    assert_eq!(story.step(), "vm-4: host 2 epoch 1\nvm-6: host 2 epoch 1\nvm-5: host 1 epoch 1\n");
    assert_eq!(story.step(), "");
}

/// Fails a container VM repeatedly, starting on host 2. `durations_ms` gives the length of each
/// run. Returns the host of each run, and the final error if the VM stays down.
fn check_hosts(hosts: u8, text: &str, lasting: &[u64]) -> (Vec<u8>, String) {
    let mut story = Story::of(Cell::guarded(hosts));
    let (restart, labels) = (RestartPolicy::Always, labels(text));
    story.cell.create_spec(1, 100, ContainerSpec { restart, labels, ..spec(demand()) });
    story.cell.start(1, 2);
    let mut ran = Vec::new();
    for lasted in lasting {
        let VmState::Starting { host, .. } = story.cell.state(1) else { break };
        let (host, cell) = (host.as_bytes()[0], &mut story.cell);
        let epoch = cell.fleet.container(vm_id(1)).unwrap().epoch;
        cell.started(1, host, epoch);
        cell.time += lasted;
        cell.exited(1, host, epoch, 1);
        assert_eq!(
            Fleet::decode(&cell.fleet.encode()).unwrap().state_hash(),
            cell.fleet.state_hash()
        );
        cell.time += 60_000;
        cell.apply(CommandBody::Release { ids: Vec::new() }).unwrap();
        story.step();
        ran.push(host);
    }
    let VmState::Exited { exit, .. } = story.cell.state(1) else { return (ran, String::new()) };
    (ran, exit.error)
}

const ONCE_AND_TWICE: &str = "berth.ha.restarts=1,berth.ha.relocations=2";

#[test]
fn one_that_keeps_failing_is_restarted_in_place_then_relocated_then_left_down() {
    let error = "it stays down: berth.ha.restarts=1 and berth.ha.relocations=2 are used up";
    assert_eq!(check_hosts(4, ONCE_AND_TWICE, &[1; 9]), (vec![2, 2, 1, 1, 3, 3], error.to_owned()));
}

#[test]
fn with_no_other_host_left_it_has_its_tries_where_it_is() {
    assert_eq!(check_hosts(2, ONCE_AND_TWICE, &[1; 9]).0, [2, 2, 1, 1, 1, 1]);
}

#[test]
fn a_steady_run_begins_the_count_anew() {
    let lasting = [1, 1, 1, 10_000, 1, 1, 1, 1, 1, 1];
    assert_eq!(check_hosts(3, ONCE_AND_TWICE, &lasting).0, [2, 2, 1, 1, 1, 2, 2, 3, 3]);
}

#[test]
fn without_those_labels_nothing_is_counted() {
    assert_eq!(check_hosts(3, "", &[1; 4]), (vec![2, 1, 1, 1], String::new()));
}
