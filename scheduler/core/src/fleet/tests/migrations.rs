//! Tests of migrations: blockers, capacity held on the target, orders sent to the nodes, and
//! outcomes.

use super::super::Fleet;
use super::super::testing::*;
use crate::assignment::{assignment_for, run_order};
use crate::directory::directory_for;
use berth_model::endpoint::EndpointDefaults;
use berth_model::migration::MigrationCost;
use berth_model::mobility::MigrationMode::{Cold, Live};
use berth_model::mobility::{Cause, MigrationBlocker, MigrationOutcome};
use berth_model::volume::DEFAULT_STORE;
use berth_model::{
    Bytes, Change, CommandBody, Epoch, Fact, FeatureLevel, FoundVm, Incarnation, MilliCpus,
    PlacementRefusal, Quota, Rejection, RuleKind, Scope, Timestamp, VolumeWork, Want,
};

fn blocker(cell: &mut Cell, body: CommandBody) -> MigrationBlocker {
    let before = cell.fleet.migrations().len();
    let Err(Rejection::Immovable { why, .. }) = cell.apply(body) else {
        panic!("expected the rejection Immovable")
    };
    assert_eq!(cell.fleet.migrations().len(), before);
    *why
}

fn order_kind(cell: &Cell, host: u8) -> &'static str {
    let assignment = assignment_for(&cell.fleet, host_id(host));
    match assignment.vms.get(&vm_id(1)).map(|order| &order.want) {
        None => "nothing",
        Some(Want::Run(_) | Want::Pause(_)) => "run",
        Some(Want::Stop { .. }) => "stop",
        Some(Want::Discard) => "discard",
        Some(Want::Send { order, .. } | Want::Receive { order, .. }) if order.cancelled => "cancel",
        Some(Want::Send { .. }) => "send",
        Some(Want::Receive { .. }) => "receive",
    }
}

fn outcome(cell: &Cell) -> &MigrationOutcome {
    cell.fleet.ended_migrations().next_back().unwrap().outcome().unwrap()
}

fn placed(cell: &Cell, host: u8) -> u32 {
    cell.fleet.load_of_host(cell.fleet.host(host_id(host)).unwrap()).placed
}

/// Returns a three-host cell in which container VM 1 is live-migrating from host 1 to host 2.
fn migrating_cell() -> Cell {
    let mut cell = Cell::mobile(3);
    cell.run(1, 1);
    cell.apply(migrate(&[(1, 2)], Live)).unwrap();
    cell
}

#[test]
fn only_source_or_target_can_report_live_migration_outcome() {
    for reporter in [1, 2] {
        let mut cell = migrating_cell();
        let number = cell.fleet.migration_of(vm_id(1)).unwrap().number;
        assert_eq!([1, 2, 3].map(|host| order_kind(&cell, host)), ["send", "receive", "nothing"]);
        assert_eq!(cell.moved(1, 3), Change::Nothing);
        let since = cell.index;
        cell.moved(1, reporter);
        assert_eq!(cell.fleet.hosts_changed_since(since).count(), 2);
        assert_eq!([1, 2].map(|host| order_kind(&cell, host)), ["nothing", "run"]);
        assert_eq!([1, 2].map(|host| placed(&cell, host)), [0, 1]);
        assert_eq!(cell.fleet.container(vm_id(1)).unwrap().epoch, Epoch(1));
        assert_eq!(outcome(&cell).name(), "moved");
        // Both hosts report a migration's outcome. The second host's late report of the first
        // migration must not complete the VM's next migration.
        cell.apply(migrate(&[(1, 1)], Live)).unwrap();
        let late = Fact::VmMoved { container: vm_id(1), number, cost: MigrationCost::default() };
        assert_eq!(cell.observe(3 - reporter, late), Change::Nothing);
        cell.stayed(1, reporter);
        assert_eq!((cell.host_of(1), placed(&cell, 1)), (Some(2), 0));
        assert_eq!(outcome(&cell), &MigrationOutcome::Failed { why: "the link broke".to_owned() });
    }
}

#[test]
fn target_reservation_is_hidden_from_clients_and_exempt_from_quota() {
    let mut cell = Cell::mobile(2);
    (2..=4).for_each(|n| _ = cell.run(n, 2));
    cell.run(1, 1);
    let quota = Quota { cpu: Some(MilliCpus::whole(4)), ..Quota::default() };
    let defaults = EndpointDefaults::default();
    cell.apply(CommandBody::ConfigureEndpoint { id: ENDPOINT, defaults, quota }).unwrap();
    let usage = cell.fleet.usage(ENDPOINT);
    cell.apply(migrate(&[(1, 2)], Live)).unwrap();
    assert_eq!(cell.fleet.usage(ENDPOINT), usage);
    let refused = cell.reserve(1, placement_spec(""), on(2)).unwrap_err();
    assert!(matches!(
        refused,
        Rejection::HostRefuses { refusal: PlacementRefusal::CpuShort { .. }, .. }
    ));
    let id = cell.fleet.reservations().next().unwrap().id;
    assert_eq!(cell.apply_as_system(CommandBody::Release { ids: vec![id] }), Ok(Change::Nothing));
    let expires_at = Some(Timestamp(cell.time + 10));
    assert!(cell.apply(CommandBody::Extend { id, expires_at }).is_err());
    assert_eq!(cell.fleet.reservations_of(ENDPOINT).count(), 0);
}

#[test]
fn refused_migration_reports_its_blocker() {
    let mut cell = Cell::mobile(2);
    cell.host(3, storing(3, &[100]));
    cell.host(4, migrating(storing(4, &[104])));
    cell.create(1, 100, demand());
    let to = |cell: &mut Cell, host| blocker(cell, migrate(&[(1, host)], Live));
    assert_eq!(to(&mut cell, 2), MigrationBlocker::NotRunning);
    let epoch = cell.start(1, 1);
    assert_eq!(to(&mut cell, 2), MigrationBlocker::Starting);
    cell.started(1, 1, epoch);
    assert!(matches!(to(&mut cell, 1), MigrationBlocker::AlreadyThere { .. }));
    assert!(to(&mut cell, 3).to_string().contains("use a cold migration"));
    assert!(to(&mut cell, 4).to_string().starts_with("host-4 cannot reach store-100"));
    cell.apply(CommandBody::PauseContainer { id: vm_id(1), paused: true }).unwrap();
    assert_eq!(to(&mut cell, 2), MigrationBlocker::Paused);
    cell.apply(CommandBody::PauseContainer { id: vm_id(1), paused: false }).unwrap();
    let foreign = cell.apply_command(command(OTHER_ENDPOINT, migrate(&[(1, 2)], Live)));
    assert_eq!(foreign, Err(Rejection::NoSuchContainer(vm_id(1))));
    for moves in [&[][..], &[(1, 2), (1, 2)]] {
        assert!(matches!(cell.apply(migrate(moves, Live)), Err(Rejection::Invalid { .. })));
    }
    cell.apply(CommandBody::HostSilent { host: host_id(1) }).unwrap();
    assert_eq!(to(&mut cell, 2), MigrationBlocker::SourceSilent);
    let mut old = Cell::shared(2);
    let refused = old.apply(migrate(&[(1, 2)], Cold));
    assert!(matches!(
        refused,
        Err(Rejection::LevelTooLow { needed: FeatureLevel::AVAILABILITY, .. })
    ));
}

#[test]
fn rules_count_migrating_vm_on_both_hosts_without_self_conflict() {
    let mut cell = Cell::mobile(3);
    cell.apply(rule(1, "app=a", RuleKind::AtMost { scope: Scope::Cluster, count: 2 })).unwrap();
    cell.apply(rule(2, "app=a", RuleKind::Apart { scope: Scope::Host, unless_same: None }))
        .unwrap();
    cell.run_under(1, 1, "app=a");
    cell.run_under(2, 2, "app=a");
    assert!(blocker(&mut cell, migrate(&[(1, 2)], Live)).to_string().contains("rule-2"));
    // The two VMs may swap hosts, since both hosts have free capacity.
    let mut swapping = Cell { fleet: cell.fleet.clone(), log: Vec::new(), ..cell };
    swapping.apply(migrate(&[(1, 2), (2, 1)], Live)).unwrap();
    cell.apply(migrate(&[(1, 3)], Live)).unwrap();
    assert_eq!(cell.fleet.broken_rules(), []);
    cell.apply(CommandBody::RemoveRule { id: berth_model::RuleId::from_bytes([1; 16]) }).unwrap();
    for host in [1, 3] {
        assert!(blocker(&mut cell, migrate(&[(2, host)], Live)).to_string().contains("rule-2"));
    }
}

#[test]
fn migration_cannot_trade_temporary_rule_violation_for_lasting_violation() {
    let apart = RuleKind::Apart { scope: Scope::Host, unless_same: None };
    for kind in [apart, RuleKind::AtMost { scope: Scope::Host, count: 1 }] {
        let mut cell = Cell::mobile(3);
        cell.raise_level(FeatureLevel::VIOLATED_RULES);
        for (vm, host) in [(1, 1), (2, 1), (3, 2)] {
            cell.run_under(vm, host, "app=a");
        }
        cell.apply(rule(1, "app=a", kind)).unwrap();
        let may_join_the_third = |fleet: &Fleet| {
            let CommandBody::Migrate { moves, .. } = migrate(&[(1, 2)], Live) else {
                unreachable!()
            };
            fleet.after_moves(&moves).is_ok()
        };
        assert!(may_join_the_third(&cell.fleet));
        let before = cell.fleet.clone();
        let remove = CommandBody::RemoveContainer { id: vm_id(2), force: true };
        for departure in [migrate(&[(2, 3)], Live), remove] {
            cell.fleet = before.clone();
            cell.apply(departure).unwrap();
            assert!(!may_join_the_third(&cell.fleet));
        }
    }
}

#[test]
fn colocated_vms_migrate_together_and_may_exceed_concurrency_limit() {
    let mut cell = Cell::mobile(4);
    cell.apply(rule(1, "app=a", RuleKind::Together { scope: Scope::Host })).unwrap();
    (1..=3).for_each(|n| _ = cell.run_under(n, 1, "app=a"));
    (4..=6).for_each(|n| _ = cell.run(n, 3));
    assert!(blocker(&mut cell, migrate(&[(1, 2), (2, 2)], Live)).to_string().contains("rule-1"));
    let limit = |what: &str| MigrationBlocker::Limit { what: what.to_owned(), most: 2 };
    assert_eq!(blocker(&mut cell, migrate(&[(4, 2), (5, 4), (6, 4)], Live)), limit("host host-3"));
    cell.apply(migrate(&[(4, 2)], Live)).unwrap();
    let all = || migrate(&[(1, 2), (2, 2), (3, 2)], Live);
    assert_eq!(blocker(&mut cell, all()), limit("host host-2"));
    cell.moved(4, 2);
    cell.apply(all()).unwrap();
    (1..=3).for_each(|n| _ = cell.moved(n, 2));
    assert_eq!(cell.fleet.broken_rules(), []);
}

#[test]
fn vm_cannot_migrate_without_vms_that_must_stay_near_it() {
    let mut cell = Cell::mobile(2);
    let near = RuleKind::Near { scope: Scope::Host, with: selector("app=db") };
    cell.apply(rule(1, "app=web", near)).unwrap();
    cell.run_under(1, 1, "app=db");
    cell.run_under(2, 1, "app=web");
    let rule = "rule-1".to_owned();
    assert_eq!(
        blocker(&mut cell, migrate(&[(1, 2)], Live)),
        MigrationBlocker::LeavesBehind { rule }
    );
    cell.apply(migrate(&[(2, 2), (1, 2)], Live)).unwrap();
}

#[test]
fn interrupted_migration_is_cancelled_and_other_orders_wait_for_its_outcome() {
    let id = vm_id(1);
    for (body, then) in [
        (CommandBody::StopContainer { id, order: None }, "stop"),
        (CommandBody::RestartContainer { id, order: None }, "stop"),
        (CommandBody::RemoveContainer { id, force: true }, "discard"),
        (CommandBody::CancelMigration { container: id }, "run"),
        (CommandBody::HostSilent { host: host_id(1) }, "run"),
        (CommandBody::HostSilent { host: host_id(2) }, "run"),
    ] {
        for moves in [false, true] {
            let mut cell = migrating_cell();
            let since = cell.index;
            cell.apply(body.clone()).unwrap();
            assert_eq!(cell.fleet.hosts_changed_since(since).count(), 2);
            assert_eq!([1, 2].map(|host| order_kind(&cell, host)), ["cancel"; 2], "{body:?}");
            _ = if moves { cell.moved(1, 2) } else { cell.stayed(1, 1) };
            let expected = if moves { ["nothing", then] } else { [then, "nothing"] };
            assert_eq!([1, 2].map(|host| order_kind(&cell, host)), expected, "{body:?}");
            assert_eq!(outcome(&cell).name(), if moves { "moved" } else { "cancelled" });
        }
    }
}

#[test]
fn exit_on_source_fails_migration() {
    let mut cell = migrating_cell();
    cell.exited(1, 1, Epoch(1), 0);
    assert_eq!(
        (outcome(&cell).name(), placed(&cell, 2), order_kind(&cell, 2)),
        ("failed", 0, "nothing")
    );
}

#[test]
fn migration_and_vm_reconfiguration_exclude_each_other() {
    let mut cell = Cell::mobile(2);
    cell.apply_as_system(set_store(DEFAULT_STORE, Some(any_datastore()))).unwrap();
    cell.create_volume(new_volume(1, 100)).unwrap();
    cell.create_spec(1, 100, mounting(&[(1, true)]));
    cell.run(1, 1);
    cell.apply(migrate(&[(1, 2)], Live)).unwrap();
    let (id, work) = (vm_id(1), VolumeWork::Snapshot { name: "one".to_owned(), keep: 0 });
    let snapshot = CommandBody::StartVolumeJob { id: volume_id(1), work: Box::new(work) };
    for body in [
        CommandBody::PauseContainer { id, paused: true },
        CommandBody::UpdateContainer { id, update: Box::default() },
        CommandBody::ConnectContainer { id, nic: Box::new(nic(1)) },
        CommandBody::DisconnectContainer { id, network: network_id(1) },
        CommandBody::ResizeVolume { id: volume_id(1), size: Bytes::gib(50) },
        snapshot.clone(),
    ] {
        assert!(matches!(cell.apply(body.clone()), Err(Rejection::Migrating { .. })), "{body:?}");
    }
    cell.moved(1, 2);
    cell.apply(snapshot).unwrap();
    assert!(matches!(
        blocker(&mut cell, migrate(&[(1, 1)], Live)),
        MigrationBlocker::VolumeBusy { .. }
    ));
}

#[test]
fn target_gets_network_before_migration_and_routes_switch_afterwards() {
    let mut cell = Cell::mobile(2);
    cell.create_network(new_network(1)).unwrap();
    cell.create_spec(1, 100, attached(vec![nic(1)], vec![port(80, 80)]));
    cell.run(1, 1);
    cell.apply(migrate(&[(1, 2)], Live)).unwrap();
    let mut sent = None;
    let before = directory_for(&cell.fleet, host_id(2), &mut sent).unwrap();
    assert_eq!(before.networks.len(), 1);
    assert_eq!(before.neighbours[0].1.as_ref().unwrap().at, switch(1));
    cell.moved(1, 2);
    let after = directory_for(&cell.fleet, host_id(2), &mut sent).unwrap();
    assert_eq!(after.neighbours[0].1.as_ref().unwrap().at, switch(2));
    assert_eq!(after.ports.len(), 1);
}

#[test]
fn cold_migration_restarts_vm_on_target_unless_user_stops_it() {
    let mut cell = Cell::mobile(2);
    let epoch = cell.run(1, 1);
    cell.apply(migrate(&[(1, 2)], Cold)).unwrap();
    assert_eq!(
        ([1, 2].map(|host| order_kind(&cell, host)), placed(&cell, 2)),
        (["stop", "nothing"], 1)
    );
    assert_eq!(cell.moved(1, 2), Change::Nothing);
    cell.exited(1, 1, epoch, 143);
    assert_eq!((cell.state_name(1), cell.host_of(1), placed(&cell, 2)), ("starting", Some(2), 1));
    assert_eq!(outcome(&cell).name(), "moved");
    cell.started(1, 2, epoch.next());
    cell.apply(migrate(&[(1, 1)], Cold)).unwrap();
    cell.apply(CommandBody::StopContainer { id: vm_id(1), order: None }).unwrap();
    cell.exited(1, 2, epoch.next(), 143);
    assert_eq!((cell.state_name(1), outcome(&cell).name()), ("exited", "cancelled"));
}

#[test]
fn cold_migration_to_unavailable_target_requeues_vm() {
    let mut cell = Cell::mobile(2);
    let epoch = cell.run(1, 1);
    cell.apply(migrate(&[(1, 2)], Cold)).unwrap();
    cell.apply(CommandBody::SetMaintenance { host: host_id(2), maintenance: true }).unwrap();
    cell.exited(1, 1, epoch, 143);
    assert_eq!((cell.state_name(1), outcome(&cell).name()), ("waiting", "failed"));
}

#[test]
fn snapshot_preserves_open_migrations_and_capped_history() {
    let mut cell = migrating_cell();
    let mut fleet = cell.fleet.clone();
    for turn in 0..1100_u64 {
        let open = fleet.migration_of(vm_id(1)).unwrap().clone();
        let (container, number, cost) = (vm_id(1), open.number, MigrationCost::default());
        let facts = vec![Fact::VmMoved { container, number, cost }];
        let back = migrate(&[(1, open.from.as_bytes()[0])], Live);
        for body in [CommandBody::Observe { host: open.to, facts }, back] {
            fleet.apply(cell.index + turn, Timestamp(cell.time), command(ENDPOINT, body)).unwrap();
        }
    }
    assert_eq!((fleet.ended_migrations().count(), fleet.ended_migration_count()), (1024, 1100));
    let counts: Vec<u64> = fleet.migrations_ended_after(1098).map(|one| one.number.count).collect();
    assert_eq!(counts, [1099, 1100]);
    cell.fleet = Fleet::decode(&fleet.encode()).unwrap();
    assert_eq!(
        (cell.fleet.state_hash(), cell.fleet.encode()),
        (fleet.state_hash(), fleet.encode())
    );
    assert_eq!(order_kind(&cell, 2), "receive");
}

#[test]
fn restored_cell_adopts_migrated_run_with_same_epoch() {
    let mut cell = migrating_cell();
    let run = run_order(&cell.fleet, host_id(1), cell.fleet.container(vm_id(1)).unwrap()).unwrap();
    let (container, datastore, started_at) = (vm_id(1), store_id(100), Some(Timestamp(5)));
    let found = FoundVm { container, epoch: Epoch(1), datastore, started_at, run };
    let found = Fact::VmFound(Box::new(found));
    assert_eq!(
        cell.observe(3, found.clone()),
        Change::Nothing,
        "a found VM is ignored unless the cell was restored"
    );
    cell.fleet.start_new_incarnation(cell.index, Incarnation(1_700_000_000));
    assert_eq!((cell.fleet.migrations().len(), placed(&cell, 2)), (0, 0));
    cell.observe(3, found.clone());
    assert_eq!((cell.state_name(1), cell.host_of(1)), ("running", Some(3)));
    assert_eq!(cell.fleet.ended_migrations().next_back().unwrap().reason.cause, Cause::Found);
    assert_eq!(cell.observe(1, found), Change::Nothing, "the source's outdated report is ignored");
}

#[test]
fn restart_policy_retries_failed_start_after_cold_migration() {
    let mut cell = Cell::mobile(2);
    let restart = berth_model::RestartPolicy::Always;
    cell.create_spec(1, 100, berth_model::ContainerSpec { restart, ..spec(demand()) });
    let epoch = cell.run(1, 1);
    cell.apply(migrate(&[(1, 2)], Cold)).unwrap();
    cell.exited(1, 1, epoch, 143);
    cell.exited(1, 2, epoch.next(), 128);
    let restarts = cell.fleet.container(vm_id(1)).unwrap().restarts;
    assert_eq!((restarts.count, restarts.pause_ms, restarts.due.is_some()), (1, 100, true));
}
