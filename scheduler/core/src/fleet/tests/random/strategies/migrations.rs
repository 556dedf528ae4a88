//! Proptest strategies for migration and drain commands.

use super::*;
use crate::fleet::Fleet;
use berth_model::Incarnation;
use berth_model::availability::ShutdownPolicy;
use berth_model::disk_copy::DiskCopyReport;
use berth_model::migration::{MigrationCost, MigrationNumber};
use berth_model::mobility::MigrationMode;
use berth_model::rolling::{HostStep, RollingOptions, RollingStep};

pub fn migration_commands() -> impl Strategy<Value = CommandBody> {
    let mode = prop_oneof![3 => Just(MigrationMode::Live), 1 => Just(MigrationMode::Cold)];
    let hosts = || prop::collection::btree_set(host().prop_map(host_id), 1..3);
    let policy = prop::option::of(Just(ShutdownPolicy::Migrate));
    prop_oneof![
        6 => (prop::collection::vec((vm(), host()), 1..3), mode.clone())
            .prop_map(|(moves, mode)| migrate(&moves, mode)),
        1 => vm().prop_map(|n| CommandBody::CancelMigration { container: vm_id(n) }),
        1 => host().prop_map(|n| CommandBody::DrainHost { host: host_id(n) }),
        1 => hosts().prop_map(|hosts| CommandBody::DrainHosts { hosts }),
        1 => (hosts(), any::<Option<bool>>(), any::<bool>()).prop_map(|(hosts, maintenance, is_set)| {
            let labels = [("tier".to_owned(), is_set.then(|| "gold".to_owned()))].into();
            CommandBody::ChangeHosts { hosts, maintenance, labels }
        }),
        2 => (host(), 0..8_u8).prop_map(|(n, choice)| {
            let (host, worker) = (host_id(n), "tool".to_owned());
            let step = match choice {
                0 | 1 => RollingStep::Start { hosts: vec![host], options: RollingOptions::DEFAULT, reopens_first: false },
                2 | 3 => RollingStep::Host { host, step: HostStep::Drain },
                4 => RollingStep::Host { host, step: HostStep::Offer },
                5 => RollingStep::Host { host, step: HostStep::Claim { worker } },
                6 => RollingStep::Change { paused: Some(false), parallel: None },
                _ => RollingStep::Cancel,
            };
            CommandBody::RollMaintenance { cluster: CLUSTER, step }
        }),
        2 => (vm(), any::<bool>()).prop_map(|(n, is_done)| {
            let (container, number) = (vm_id(n), MigrationNumber { incarnation: Incarnation(0), count: 0 });
            CommandBody::ReportDiskCopy(match is_done {
                true => DiskCopyReport::Copied { container, number, sent: berth_model::Bytes::ZERO },
                false => DiskCopyReport::Failed { container, number, why: "x".to_owned() },
            })
        }),
        4 => (vm(), host(), 100..103_u8, any::<bool>(), mode).prop_map(|(n, to, store, with_volumes, mode)| {
            let disks = berth_model::mobility::DiskMove { container: vm_id(n), to: store_id(store), with_volumes };
            let CommandBody::Migrate { moves, reason } = migrate(&[(n, to)], mode) else { unreachable!() };
            CommandBody::MigrateDisks { moves, reason, disks }
        }),
        1 => (host(), any::<bool>(), policy).prop_map(|(n, reboot, policy)| {
            CommandBody::ShutDownHost { host: host_id(n), reboot, policy }
        }),
        6 => (host(), vm(), any::<bool>()).prop_map(|(host, n, moved)| {
            let container = vm_id(n);
            let number = MigrationNumber { incarnation: Incarnation(0), count: 0 };
            let fact = match moved {
                true => Fact::VmMoved { container, number, cost: MigrationCost::default() },
                false => Fact::VmStayed { container, number, reason: "x".to_owned() },
            };
            CommandBody::Observe { host: host_id(host), facts: vec![fact] }
        }),
    ]
}

/// Sets the migration number in each reported outcome to that of the VM's open migration, as a real
/// node would.
pub fn with_migration_number(fleet: &Fleet, mut command: Command) -> Command {
    if let CommandBody::ReportDiskCopy(
        DiskCopyReport::Copied { container, number, .. }
        | DiskCopyReport::Failed { container, number, .. },
    ) = &mut command.body
        && let Some(open) = fleet.offline_copies().next()
    {
        (*container, *number) = (open.container, open.number);
    }
    if let CommandBody::Observe { facts, .. } = &mut command.body {
        for fact in facts {
            if let Fact::VmMoved { container, number, .. }
            | Fact::VmStayed { container, number, .. } = fact
                && let Some(open) = fleet.migration_of(*container)
            {
                *number = open.number;
            }
        }
    }
    command
}
