//! Property test that applies random commands to a cell with running VMs and an active migration
//! planner. Random commands that start from an empty cell rarely reach such a state.

use super::super::Fleet;
use super::super::testing::*;
use super::oracle;
use super::random::strategies::{
    migration_commands, step, tenant_commands, with_current_job, with_migration_number,
};
use crate::mobility::{Mover, Usage, advise, drain_status};
use berth_model::availability::BalancingMode;
use berth_model::command::Command;
use berth_model::{CommandBody, EndpointId, HostFacts, Timestamp};
use proptest::prelude::*;

fn migration_command() -> impl Strategy<Value = Command> {
    prop_oneof![
        5 => migration_commands().prop_map(|body| command(ENDPOINT, body)),
        1 => tenant_commands().prop_map(|body| command(EndpointId::SYSTEM, body)),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]

    #[test]
    fn random_commands_during_migrations_preserve_invariants_and_plans_apply(
        steps in prop::collection::vec((step(), prop::option::of(migration_command())), 1..50),
    ) {
        let mut cell = Cell::mobile(3);
        cell.host(4, HostFacts { cluster: "side".to_owned(), ..Cell::mobile_facts(4) });
        for (n, labels) in (1..).zip(["a=x", "a=x,b=y", "b=y", "a=y", "berth.ha.move=cold"]) {
            cell.run_under(n, 1 + n / 4, labels);
        }
        cell.change_availability(|policy| {
            policy.move_back = true;
            policy.balancing.mode = BalancingMode::Automatic;
        });
        let (mut mover, usage) = (Mover::default(), Usage::default());
        for ((random_command, elapsed_ms, run_planner), migration_step) in steps {
            let random_command = migration_step.unwrap_or(random_command);
            let random_command = with_migration_number(&cell.fleet, with_current_job(&cell.fleet, random_command));
            cell.time += elapsed_ms;
            let (before, mut idle) = (cell.fleet.clone(), cell.fleet.clone());
            if cell.apply_command(random_command).is_err() {
                idle.advance(cell.index, Timestamp(cell.time));
                prop_assert_eq!(idle.encode(), cell.fleet.encode());
            }
            oracle::check_step(&before, &cell.fleet)?;
            let now = Timestamp(cell.time);
            for proposal in if run_planner { mover.plan(&cell.fleet, &usage, now) } else { Vec::new() } {
                let (before, body): (_, CommandBody) = (cell.fleet.clone(), proposal.command());
                // Undo the test cell's clock tick, so that nothing expires or restarts between
                // planning and applying.
                cell.time -= 1;
                let answer = cell.apply_as_system(body);
                prop_assert!(answer.is_ok(), "{proposal:?}: {answer:?}");
                oracle::check_step(&before, &cell.fleet)?;
            }
        }
        advise(&cell.fleet, &usage, CLUSTER, Timestamp(cell.time));
        drain_status(&cell.fleet, host_id(1), Timestamp(cell.time));
        let restored = Fleet::decode(&cell.fleet.encode()).unwrap();
        prop_assert_eq!(restored.state_hash(), cell.fleet.state_hash());
    }
}
