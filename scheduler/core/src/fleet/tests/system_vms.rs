//! Tests of system VMs. A file server starts before its clients and stops after them, a lease keeps
//! it running, and a run that ends without a flush is reported.

use super::super::format::{decode_command, encode_command};
use super::super::testing::*;
use super::shared_volumes::{RECONCILE, place, run_server, server, shared};
use crate::assignment::assignment_for;
use crate::mobility::{Leaving, Mover, Usage, drain_status};
use crate::planner::Planner;
use berth_model::availability::{FENCES_LABEL, FENCES_WEAK};
use berth_model::cluster::ClusterPolicy;
use berth_model::command::{CommandBody, Decision, PlaceItem};
use berth_model::report::Fact;
use berth_model::shared_volume::SHARED_VOLUMES_LABEL;
use berth_model::system_vm::{DRAIN_WAIT_MS, LEASE_MS};
use berth_model::volume::KNOWN;
use berth_model::{
    ContainerId, Epoch, Exit, FeatureLevel, FleetEventKind, Rejection, Timestamp, Victim, VmState,
    Want,
};
use std::sync::Arc;

/// Returns a cell with two hosts. Volume 1 is shared and volume 2 is not. Both are on the datastore
/// that both hosts mount.
fn cell() -> Cell {
    let mut cell = Cell::with_volumes(2);
    cell.raise_level(FeatureLevel::NEWEST);
    for n in 1..=2 {
        let mut facts = Cell::mobile_facts(n);
        facts.labels.insert(SHARED_VOLUMES_LABEL.to_owned(), KNOWN.to_owned());
        facts.labels.insert(FENCES_LABEL.to_owned(), FENCES_WEAK.to_owned());
        cell.host(n, facts);
    }
    cell.create_volume(shared(1, 100)).unwrap();
    cell.create_volume(new_volume(2, 100)).unwrap();
    cell
}

/// Returns a cell in which container 1 runs on `host` and the file server of its shared volume runs
/// on host 1. Also returns the container's epoch and the file server's ID.
fn with_client(host: u8) -> (Cell, Epoch, ContainerId) {
    let mut cell = cell();
    cell.create_spec(1, 100, mounting(&[(1, true)]));
    let epoch = cell.run(1, host);
    run_server(&mut cell);
    let server = server(&cell).id;
    (cell, epoch, server)
}

fn order_kind(cell: &Cell, host: u8, id: ContainerId) -> &'static str {
    match assignment_for(&cell.fleet, host_id(host)).vms[&id].want {
        Want::Run(_) => "run",
        Want::Pause(_) | Want::Send { .. } | Want::Receive { .. } => "other",
        Want::Stop { .. } => "stop",
        Want::Discard => "discard",
    }
}

fn stop(id: ContainerId) -> CommandBody {
    CommandBody::StopContainer { id, order: None }
}

fn remove(id: ContainerId) -> CommandBody {
    CommandBody::RemoveContainer { id, force: true }
}

fn write_loss_events(cell: &Cell) -> usize {
    let events = cell.fleet.events_after(0).unwrap();
    events.filter(|event| event.what == FleetEventKind::WritesMayBeLost).count()
}

/// Plans and applies placements until the planner returns nothing. Returns the decisions in order.
fn settle(cell: &mut Cell) -> Vec<PlaceItem> {
    let mut decided = Vec::new();
    loop {
        let items = Planner::default().plan(&Arc::new(cell.fleet.clone()), 0).items;
        if items.is_empty() {
            return decided;
        }
        assert!(decided.len() < 20, "{decided:?}");
        items.iter().for_each(|item| place(cell, item.container, item.decision.clone()));
        decided.extend(items);
    }
}

#[test]
fn forced_removal_skips_clean_stop_only_without_writable_volumes() {
    for (mounts, wanted) in [
        (&[][..], "discard"),
        (&[(2, false)], "discard"),
        (&[(2, true)], "stop"),
        (&[(1, true)], "stop"),
    ] {
        let mut cell = cell();
        cell.create_spec(1, 100, mounting(mounts));
        let epoch = cell.run(1, 2);
        cell.apply(remove(vm_id(1))).unwrap();
        assert_eq!(order_kind(&cell, 2, vm_id(1)), wanted, "{mounts:?}");
        cell.exited(1, 2, epoch, 137);
        assert_eq!(
            (order_kind(&cell, 2, vm_id(1)), write_loss_events(&cell)),
            ("discard", 0),
            "{mounts:?}"
        );
    }
}

#[test]
fn unflushed_exit_and_fenced_run_both_report_possible_write_loss() {
    let (mut cell, epoch, _) = with_client(2);
    let exit = Exit::not_flushed(exit(137), "a deadline passed");
    let finished_at = Timestamp(cell.time);
    cell.observe(2, Fact::VmExited { container: vm_id(1), epoch, exit, finished_at });
    assert_eq!(write_loss_events(&cell), 1);
    cell.run(1, 2);
    cell.lose(2);
    assert_eq!(write_loss_events(&cell), 2);
}

#[test]
fn file_server_runs_until_stopping_clients_have_exited() {
    for end_client in [stop, remove] {
        for end_server in [stop, remove] {
            let (mut cell, epoch, server) = with_client(2);
            cell.apply(end_client(vm_id(1))).unwrap();
            cell.apply_as_system(end_server(server)).unwrap();
            assert_eq!(
                (order_kind(&cell, 2, vm_id(1)), order_kind(&cell, 1, server)),
                ("stop", "run")
            );
            assert_eq!(
                cell.fleet.network_locations().neighbours.len(),
                2,
                "the client and the file server can still reach each other"
            );
            let before = cell.index;
            cell.exited(1, 2, epoch, 0);
            assert_eq!(order_kind(&cell, 1, server), "stop");
            assert!(cell.fleet.hosts_changed_since(before).any(|host| host == host_id(1)));
        }
    }
}

#[test]
fn client_on_unresponsive_host_does_not_delay_file_server_stop() {
    let (mut cell, _, server) = with_client(2);
    for id in [vm_id(1), server] {
        cell.apply_as_system(stop(id)).unwrap();
    }
    let before = cell.index;
    cell.silence(2);
    assert_eq!(order_kind(&cell, 1, server), "stop");
    assert!(cell.fleet.hosts_changed_since(before).any(|host| host == host_id(1)));
}

#[test]
fn client_is_placed_after_file_server() {
    let mut cell = cell();
    cell.create_spec(1, 100, mounting(&[(1, true)]));
    cell.apply(CommandBody::StartContainer { id: vm_id(1) }).unwrap();
    let hosted = settle(&mut cell).into_iter();
    let hosted = hosted.filter(|item| matches!(item.decision, Decision::Host { .. }));
    assert_eq!(Vec::from_iter(hosted.map(|item| item.container)), [server(&cell).id, vm_id(1)]);
}

#[test]
fn client_waits_while_file_server_cannot_be_placed() {
    let mut cell = cell();
    let mut facts = Arc::unwrap_or_clone(cell.fleet.host(host_id(1)).unwrap().facts.clone());
    facts.datastores = storing(1, &[100, 101]).datastores;
    cell.host(1, facts);
    cell.create_volume(shared(3, 101)).unwrap();
    cell.apply(CommandBody::SetMaintenance { host: host_id(1), maintenance: true }).unwrap();
    cell.create_spec(1, 100, mounting(&[(3, true)]));
    cell.apply(CommandBody::StartContainer { id: vm_id(1) }).unwrap();
    let last = settle(&mut cell).pop().expect("a decision");
    assert!(
        last.container == vm_id(1) && matches!(last.decision, Decision::Nowhere(_)),
        "{last:?}"
    );
    cell.apply(CommandBody::SetMaintenance { host: host_id(1), maintenance: false }).unwrap();
    settle(&mut cell);
    assert_eq!(cell.state_name(1), "starting");
}

#[test]
fn file_server_inherits_client_priority_and_is_not_preempted_while_in_use() {
    let (mut cell, _, server_id) = with_client(2);
    let policy = ClusterPolicy { preemption: true, ..ClusterPolicy::default() };
    cell.apply(CommandBody::SetPolicy { cluster: CLUSTER, policy }).unwrap();
    for (n, mounts, priority) in [(2, &[(1, true)][..], 5), (3, &[], 9)] {
        let mut spec = mounting(mounts);
        spec.demand.priority = priority;
        cell.create_spec(n, 100, spec);
        cell.apply(CommandBody::StartContainer { id: vm_id(n) }).unwrap();
    }
    assert_eq!(server(&cell).spec.demand.priority, 5);
    let victims = vec![Victim::ContainerVm(server_id)];
    let refused = cell.place(3, Decision::Displace { host: host_id(1), victims });
    assert!(matches!(refused, Err(Rejection::NotDisplaceable(_))), "{refused:?}");
}

#[test]
fn lease_keeps_idle_file_server_running_until_expiry() {
    let (mut cell, epoch, id) = with_client(2);
    assert!(cell.apply(CommandBody::KeepInUse { id: vm_id(1) }).is_err(), "not a system VM");
    cell.exited(1, 2, epoch, 0);
    cell.apply(CommandBody::KeepInUse { id }).unwrap();
    for (elapsed_ms, is_stopped) in [(LEASE_MS / 2, false), (LEASE_MS / 2, true)] {
        cell.time += elapsed_ms;
        cell.apply(RECONCILE).unwrap();
        assert_eq!(
            matches!(server(&cell).state, VmState::Running { stop: Some(_), .. }),
            is_stopped
        );
    }
    assert_eq!(cell.apply(CommandBody::KeepInUse { id }), Err(Rejection::NotRunning(id)));

    let command = command(ENDPOINT, CommandBody::KeepInUse { id: vm_id(1) });
    let bytes = encode_command(&command);
    assert_eq!(
        bytes[bytes.len() - 34..][..2],
        [83, 32],
        "expected the variant index and the length of an ID"
    );
    assert_eq!(decode_command(&bytes).unwrap(), command);
}

#[test]
fn drain_waits_for_leased_system_vm_until_deadline() {
    let (mut cell, _, id) = with_client(2);
    cell.time += 60_000;
    cell.apply(CommandBody::DrainHost { host: host_id(1) }).unwrap();
    for (elapsed_ms, waits) in [(0, true), (DRAIN_WAIT_MS - 1000, true), (1000, false)] {
        cell.time += elapsed_ms;
        cell.apply(CommandBody::KeepInUse { id }).unwrap();
        let now = Timestamp(cell.time);
        let left = drain_status(&cell.fleet, host_id(1), now).unwrap().left;
        assert_eq!(matches!(left[..], [(_, Leaving::InUse)]), waits, "{left:?}");
        assert_eq!(Mover::default().plan(&cell.fleet, &Usage::default(), now).is_empty(), waits);
    }
}
