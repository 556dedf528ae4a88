//! Property test that applies random commands to a cell with running VMs and an active migration
//! planner. Random commands that start from an empty cell rarely reach such a state.

use super::super::Fleet;
use super::super::testing::*;
use super::oracle;
use super::random::drawing::{about_migrations, about_tenants, aimed, numbered, step};
use crate::mobility::{Mover, Usage, advise, drain_status};
use berth_model::availability::BalancingMode;
use berth_model::command::Command;
use berth_model::{CommandBody, EndpointId, HostFacts, Timestamp};
use proptest::prelude::*;

fn focused() -> impl Strategy<Value = Command> {
    prop_oneof![
        5 => about_migrations().prop_map(|body| command(ENDPOINT, body)),
        1 => about_tenants().prop_map(|body| command(EndpointId::SYSTEM, body)),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]

    #[test]
    fn whatever_comes_while_things_move_the_fleet_stays_whole_and_takes_what_is_planned(
        steps in prop::collection::vec((step(), prop::option::of(focused())), 1..50),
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
        for ((drawn, pass, plans), moving) in steps {
            let drawn = moving.unwrap_or(drawn);
            let drawn = numbered(&cell.fleet, aimed(&cell.fleet, drawn));
            cell.time += pass;
            let (before, mut idle) = (cell.fleet.clone(), cell.fleet.clone());
            if cell.apply_command(drawn).is_err() {
                idle.advance(cell.index, Timestamp(cell.time));
                prop_assert_eq!(idle.encode(), cell.fleet.encode());
            }
            oracle::check_step(&before, &cell.fleet)?;
            let now = Timestamp(cell.time);
            for proposal in if plans { mover.plan(&cell.fleet, &usage, now) } else { Vec::new() } {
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
