//! The spread of replicas during and after maintenance.

use super::*;
use crate::whatif::protection::{Outcome, assess};
use crate::whatif::{PlannedOperation, Preview, preview};
use berth_model::placement::rule::HostSelector;
use berth_model::rolling::{RollingOptions, RollingStep};
use berth_model::{RuleKind, Scope};
use std::sync::Arc;

fn after_host_loss(driver: &Driver) -> Outcome {
    assess(&Arc::new(driver.cell.fleet.clone()), |_| true, &|| false).services[&WEB][0].1
}

#[test]
fn replicas_spread_again_after_a_drain_unless_that_would_stop_one() {
    for (labels, moves, outcome) in
        [("", 4, Outcome::Serves), ("berth.ha.move=cold", 2, Outcome::Restarts)]
    {
        let mut driver = Driver::new(2).deploy(service_spec(4, template(1, labels)));
        assert_eq!(after_host_loss(&driver), Outcome::Serves);
        driver.apply(CommandBody::DrainHost { host: host_id(2) }).unwrap();
        driver.run(60_000);
        assert!(matches!(after_host_loss(&driver), Outcome::StaysDown(_)));
        driver.apply(CommandBody::SetMaintenance { host: host_id(2), maintenance: false }).unwrap();
        driver.run(60_000);
        assert_eq!(
            (driver.cell.fleet.ended_migration_count(), after_host_loss(&driver)),
            (moves, outcome)
        );
        assert_eq!(driver.tasks_created, 4);
    }
}

fn rolled(driver: &Driver) -> Preview {
    let hosts = driver.cell.fleet.hosts().map(|it| it.id).collect();
    let start =
        RollingStep::Start { hosts, options: RollingOptions::DEFAULT, reopens_first: false };
    preview(&Arc::new(driver.cell.fleet.clone()), PlannedOperation::Roll(CLUSTER, start), &|| false)
        .unwrap()
}

#[test]
fn rolling_maintenance_gathers_replicas_only_if_it_must_and_its_preview_says_so() {
    for (hosts, is_lowered) in [(2, true), (6, false)] {
        let said = rolled(&Driver::new(hosts).deploy(service_spec(2, template(1, ""))));
        assert_eq!(said.obstacles, [""; 0]);
        assert_eq!(said.stages.iter().any(|it| it.lowered.services.contains_key(&WEB)), is_lowered);
    }
}

#[test]
fn drain_stops_a_task_that_is_limited_per_host_only_if_its_service_can_spare_it() {
    for (min_ready, ready) in [(None, 2), (Some(3), 3)] {
        let mut template = template(1, "");
        template.placement.max_per_host = Some(1);
        let mut driver =
            Driver::new(3).deploy(ServiceSpec { min_ready, ..service_spec(3, template) });
        assert_eq!(rolled(&driver).obstacles.is_empty(), min_ready.is_none());
        let hosts = [host_id(1), host_id(2)];
        driver.apply(CommandBody::DrainHosts { hosts: hosts.into() }).unwrap();
        driver.run(60_000);
        assert_eq!(driver.status().ready, ready);
        for host in hosts {
            driver.apply(CommandBody::SetMaintenance { host, maintenance: false }).unwrap();
        }
        driver.run(60_000);
        assert_eq!((driver.status().ready, driver.tasks_created), (3, 3));
    }
}

#[test]
fn drain_moves_a_task_that_is_limited_per_host_to_a_host_that_violates_a_rule_no_worse() {
    let mut template = template(1, "app=web");
    template.placement.max_per_host = Some(1);
    let mut driver =
        Driver::new(2).deploy(ServiceSpec { min_ready: Some(2), ..service_spec(2, template) });
    driver.cell.host(3, Cell::mobile_facts(3));
    let within = HostSelector { names: ["host-2".to_owned()].into(), ..Default::default() };
    driver.apply(rule(1, "app=web", RuleKind::Hosts { within, not: false })).unwrap();
    driver.apply(CommandBody::DrainHost { host: host_id(1) }).unwrap();
    driver.run(60_000);
    assert_eq!((driver.per_host(), driver.fewest_ready), (vec![0, 1, 1], 2));
}

#[test]
fn replicas_spread_into_another_cluster_only_if_their_service_asks_for_that() {
    for (spread, moved) in [(vec![Scope::Cluster], 2), (Vec::new(), 0)] {
        let mut template = template(1, "");
        template.placement.spread = spread;
        let mut driver = Driver::new(2).deploy(service_spec(4, template));
        driver.cell.host(
            3,
            berth_model::HostFacts { cluster: "side".to_owned(), ..Cell::mobile_facts(3) },
        );
        driver.run(120_000);
        assert_eq!(driver.cell.fleet.placed_on(host_id(3)).count(), moved);
    }
}

#[test]
fn drain_of_a_full_cell_stops_tasks_only_if_their_service_can_spare_all_on_the_host() {
    for (min_ready, ready) in [(None, 4), (Some(2), 2)] {
        let mut driver = Driver::new(2)
            .deploy(ServiceSpec { min_ready, ..service_spec(4, template(1, "cpus=2")) });
        let host = host_id(1);
        driver.apply(CommandBody::DrainHost { host }).unwrap();
        driver.run(60_000);
        assert_eq!(driver.status().ready, ready);
        driver.apply(CommandBody::SetMaintenance { host, maintenance: false }).unwrap();
        driver.run(60_000);
        driver.assert_converged();
    }
}

#[test]
fn cluster_drain_into_a_full_cluster_stops_tasks_only_if_their_service_can_spare_them() {
    for (min_ready, per_host) in [(None, [2, 2]), (Some(2), [0, 2])] {
        let mut cell = Cell::mobile(1);
        cell.host(
            2,
            berth_model::HostFacts { cluster: "side".to_owned(), ..Cell::mobile_facts(2) },
        );
        let mut template = template(1, "cpus=2");
        template.placement.spread = vec![Scope::Cluster];
        let mut driver =
            Driver::on(cell).deploy(ServiceSpec { min_ready, ..service_spec(4, template) });
        let drain = CommandBody::DrainCluster { cluster: CLUSTER, to: None, move_pinned: false };
        driver.apply(drain).unwrap();
        driver.settle();
        assert_eq!(driver.per_host(), per_host);
        driver.cell.host(
            3,
            berth_model::HostFacts { cluster: "side".to_owned(), ..Cell::mobile_facts(3) },
        );
        driver.settle();
        driver.assert_converged();
        assert_eq!(driver.per_host(), [0, 2, 2]);
    }
}
