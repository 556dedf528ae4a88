//! Tests of the minimum of ready replicas against migrations, drains and preemption.

use super::*;
use crate::mobility::{Leaving, drain_status};
use crate::whatif::{self, WhatIfQuery, WhatIfResult};
use berth_model::command::Decision;
use berth_model::mobility::{Cause, MigrationBlocker, MigrationMode, MigrationReason, Move};
use berth_model::{ContainerId, Demand, Victim};
use std::sync::Arc;

fn moving_cold(replicas: u32, min_ready: Option<u32>) -> ServiceSpec {
    ServiceSpec { min_ready, ..service_spec(replicas, template(1, "berth.ha.move=cold")) }
}

fn is_minimum(rejection: &Rejection) -> bool {
    matches!(rejection, Rejection::Immovable { why, .. }
        if matches!(**why, MigrationBlocker::MinimumReady { .. }))
}

#[test]
fn live_drain_keeps_every_replica_ready() {
    let mut driver = Driver::new(2).deploy(ServiceSpec { min_ready: Some(4), ..web(4) });
    driver.apply(CommandBody::DrainHost { host: host_id(1) }).unwrap();
    driver.settle();
    assert_eq!((driver.per_host(), driver.fewest_ready), (vec![0, 4], 4));
}

#[test]
fn cold_drain_moves_one_task_after_another_as_predicted() {
    let (mut driver, host) = (Driver::new(2).deploy(moving_cold(4, None)), host_id(1));
    let result = whatif::answer(&Arc::new(driver.cell.fleet.clone()), &WhatIfQuery::Drain { host });
    let WhatIfResult::Moves(predicted) = result else { panic!("a drain yields moves") };
    assert_eq!(predicted.moves.iter().filter(|one| one.to.is_ok()).count(), 2);
    driver.apply(CommandBody::DrainHost { host }).unwrap();
    // The second task follows the first without a backoff.
    driver.run(2 * ServiceSpec::DRAIN_MS + 1_500);
    driver.assert_converged();
    assert_eq!((driver.per_host(), driver.fewest_ready, driver.tasks_created), (vec![0, 4], 3, 4));
}

#[test]
fn blocked_drain_names_the_minimum_and_resumes_when_it_is_lowered() {
    let (mut driver, host) = (Driver::new(2).deploy(moving_cold(2, Some(2))), host_id(1));
    driver.apply(CommandBody::DrainHost { host }).unwrap();
    let index = driver.cell.index;
    driver.settle();
    assert_eq!(driver.cell.index, index, "nothing is proposed");
    let left = drain_status(&driver.cell.fleet, host, driver.now()).unwrap().left;
    assert!(matches!(&left[..], [(_, Leaving::Held(why))] if is_minimum(why)), "{left:?}");
    driver.update(moving_cold(2, Some(1)));
    driver.run(ServiceSpec::DRAIN_MS + 1_000);
    assert_eq!(driver.per_host(), [0, 2]);
}

#[test]
fn cold_drain_during_an_update_keeps_the_minimum() {
    let mut driver = Driver::new(3).deploy(moving_cold(6, None));
    driver.update(service_spec(6, template(2, "berth.ha.move=cold")));
    driver.apply(CommandBody::DrainHost { host: host_id(1) }).unwrap();
    driver.settle();
    driver.assert_converged();
    assert_eq!((driver.per_host()[0], driver.fewest_ready), (0, 5));
}

#[test]
fn cold_moves_of_one_command_count_together() {
    let mut driver = Driver::new(2).deploy(web(2));
    driver.cell.host(3, Cell::mobile_facts(3));
    let cold = |container| Move { container, to: host_id(3), manner: MigrationMode::Cold };
    let moves: Vec<Move> = driver.active().into_iter().map(cold).collect();
    let mut migrate = |moves: &[Move]| {
        let reason = MigrationReason::new(Cause::Operator, "");
        driver.apply(CommandBody::Migrate { moves: moves.to_vec(), reason })
    };
    assert!(is_minimum(&migrate(&moves).unwrap_err()));
    migrate(&moves[..1]).unwrap();
    assert!(is_minimum(&migrate(&moves[1..]).unwrap_err()));
}

#[test]
fn preemption_takes_only_spare_replicas() {
    let spec = |minimum| ServiceSpec { min_ready: Some(minimum), ..web(8) };
    let mut driver = Driver::new(2).with_policy(|policy| policy.preemption = true).deploy(spec(7));
    for n in 1..=2 {
        driver.cell.create(n, 100, Demand { priority: 1, ..demand() });
        driver.cell.apply(CommandBody::StartContainer { id: vm_id(n) }).unwrap();
    }
    driver.settle();
    assert_eq!([1, 2].map(|n| driver.cell.state_name(n)), ["running", "waiting"]);
    assert_eq!(driver.fewest_ready, 7);
    let is_ready = |id: &ContainerId| driver.cell.fleet.is_ready(driver.vm(*id));
    let victim = driver.active().into_iter().find(is_ready).unwrap();
    let (host, victims) = (driver.host_of(victim), vec![Victim::ContainerVm(victim)]);
    let refused = driver.cell.place(2, Decision::Displace { host, victims });
    assert!(matches!(refused, Err(Rejection::NotDisplaceable(_))), "{refused:?}");
    driver.update(spec(6));
    driver.settle();
    assert_eq!((driver.cell.state_name(2), driver.fewest_ready), ("running", 6));
}
