//! The fleet's state during drains and shutdowns. The resulting migrations are tested in
//! `mobility`.

use super::super::Fleet;
use super::super::testing::*;
use berth_model::availability::ShutdownPolicy;
use berth_model::mobility::MigrationMode;
use berth_model::{Change, CommandBody, Epoch, HostFacts};

fn shut_down(reboot: bool, policy: Option<ShutdownPolicy>) -> CommandBody {
    CommandBody::ShutDownHost { host: host_id(1), reboot, policy }
}

fn maintenance(maintenance: bool) -> CommandBody {
    CommandBody::SetMaintenance { host: host_id(1), maintenance }
}

fn boot(cell: &mut Cell) {
    cell.host(1, HostFacts { boot_id: "another".to_owned(), ..Cell::mobile_facts(1) });
}

/// Whether host 1 is in maintenance, and whether it is drained.
fn maintenance_and_drain(cell: &Cell) -> (bool, bool) {
    (cell.fleet.host(host_id(1)).unwrap().maintenance, cell.fleet.drain_of(host_id(1)).is_some())
}

#[test]
fn drain_cancels_incoming_migrations_and_ends_with_maintenance() {
    let mut cell = Cell::mobile(2);
    cell.run(1, 2);
    cell.apply(migrate(&[(1, 1)], MigrationMode::Live)).unwrap();
    cell.apply(maintenance(true)).unwrap();
    assert_eq!(maintenance_and_drain(&cell), (true, false));
    cell.apply(CommandBody::DrainHost { host: host_id(1) }).unwrap();
    assert!(cell.fleet.migration_of(vm_id(1)).unwrap().cancelled.is_some());
    assert_eq!(cell.apply(CommandBody::DrainHost { host: host_id(1) }), Ok(Change::Nothing));
    boot(&mut cell);
    assert_eq!(maintenance_and_drain(&cell), (true, true));
    cell.apply(maintenance(false)).unwrap();
    assert_eq!(maintenance_and_drain(&cell), (false, false));
}

#[test]
fn vms_stopped_by_host_shutdown_restart_after_reboot_unless_user_stops_them() {
    let mut cell = Cell::mobile(2);
    (1..=3).for_each(|n| _ = cell.run(n, 1));
    cell.apply(shut_down(true, None)).unwrap();
    (1..=2).for_each(|n| _ = cell.exited(n, 1, Epoch(1), 143));
    cell.apply(CommandBody::StopContainer { id: vm_id(2), order: None }).unwrap();
    cell.host(1, Cell::mobile_facts(1));
    assert_eq!((cell.state_name(1), maintenance_and_drain(&cell)), ("exited", (true, true)));
    cell.fleet = Fleet::decode(&cell.fleet.encode()).unwrap();
    boot(&mut cell);
    // VM 3's exit is reported only after the host has rebooted, because the node had no time to
    // report it during the shutdown.
    cell.exited(3, 1, Epoch(1), 255);
    assert_eq!([1, 2, 3].map(|n| cell.host_of(n)), [Some(1), None, Some(1)]);
    assert_eq!(
        (maintenance_and_drain(&cell), cell.fleet.frozen_on(host_id(1)).count()),
        ((false, false), 0)
    );
}

#[test]
fn host_shutdown_fails_vms_over_unless_ha_is_off() {
    let mut cell = Cell::mobile(2);
    cell.run(1, 1);
    cell.run_under(2, 1, "berth.ha=off");
    cell.apply(shut_down(false, None)).unwrap();
    (1..=2).for_each(|n| _ = cell.exited(n, 1, Epoch(1), 143));
    assert_eq!([1, 2].map(|n| cell.state_name(n)), ["waiting", "exited"]);
    cell.apply(CommandBody::HostSilent { host: host_id(1) }).unwrap();
    cell.host(1, Cell::mobile_facts(1));
    assert_eq!((cell.host_of(2), maintenance_and_drain(&cell)), (Some(1), (false, false)));
}

#[test]
fn maintenance_set_before_shutdown_survives_reboot() {
    let mut cell = Cell::mobile(2);
    cell.run(1, 1);
    cell.apply(maintenance(true)).unwrap();
    cell.apply(shut_down(false, Some(ShutdownPolicy::Migrate))).unwrap();
    assert!(
        cell.fleet.may_leave(cell.fleet.container(vm_id(1)).unwrap()).is_ok(),
        "the VM is not being stopped"
    );
    boot(&mut cell);
    assert_eq!(maintenance_and_drain(&cell), (true, false));
}

#[test]
fn vm_stopped_by_host_shutdown_starts_elsewhere_when_host_is_removed() {
    let mut cell = Cell::mobile(2);
    let epoch = cell.run(1, 1);
    cell.apply(shut_down(false, Some(ShutdownPolicy::Freeze))).unwrap();
    cell.exited(1, 1, epoch, 143);
    cell.apply(CommandBody::HostSilent { host: host_id(1) }).unwrap();
    assert_eq!(cell.state_name(1), "exited");
    cell.apply(CommandBody::RemoveHost { host: host_id(1) }).unwrap();
    assert_eq!((cell.state_name(1), cell.fleet.drains().count()), ("waiting", 0));
}
