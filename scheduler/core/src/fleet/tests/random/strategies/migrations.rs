//! Proptest strategies for migration and drain commands.

use super::*;
use crate::fleet::Fleet;
use berth_model::Incarnation;
use berth_model::availability::ShutdownPolicy;
use berth_model::migration::{MigrationCost, MigrationNumber};
use berth_model::mobility::Manner;

pub fn migration_commands() -> impl Strategy<Value = CommandBody> {
    let mode = prop_oneof![3 => Just(Manner::Live), 1 => Just(Manner::Cold)];
    let policy = prop::option::of(Just(ShutdownPolicy::Migrate));
    prop_oneof![
        6 => (prop::collection::vec((vm(), host()), 1..3), mode)
            .prop_map(|(moves, mode)| migrate(&moves, mode)),
        1 => vm().prop_map(|n| CommandBody::CancelMigration { container: vm_id(n) }),
        1 => host().prop_map(|n| CommandBody::DrainHost { host: host_id(n) }),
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
