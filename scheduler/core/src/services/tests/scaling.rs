//! Tests of the number of tasks, and of their placement.

use super::*;
use berth_model::placement::rule::HostSelector;
use berth_model::service::Constraint;
use berth_model::{FeatureLevel, HostFacts, Quota, Scope, Strategy};
use std::sync::Arc;

/// Without a service's rules, this cluster would fill one host after another.
fn packing(driver: Driver) -> Driver {
    driver.with_policy(|policy| policy.strategy = Strategy::Pack)
}

fn on_hosts(id: u64, name: &str, not: bool) -> Template {
    let hosts = HostSelector { names: [name.to_owned()].into(), ..HostSelector::default() };
    let constraints = vec![Constraint { hosts, not }];
    placed(id, TaskPlacement { constraints, ..TaskPlacement::default() })
}

#[test]
fn scaling_keeps_the_remaining_tasks_and_their_spread() {
    let mut driver = packing(Driver::new(3)).deploy(web(3));
    let first = driver.active();
    assert_eq!(driver.vm(first[1]).name, format!("web.2.{}", first[1].short()));
    for (replicas, per_host) in [(6, 2), (3, 1)] {
        driver.update(web(replicas));
        driver.settle();
        driver.assert_converged();
        assert_eq!(driver.per_host(), [per_host; 3]);
        assert_eq!(driver.active()[..3], first[..]);
    }
    assert_eq!((driver.fewest_ready, driver.service().state()), (3, None));
    driver.update(web(0));
    driver.settle();
    driver.assert_converged();
    assert_eq!(driver.cell.fleet.containers().len(), 0);
}

#[test]
fn large_batch_of_tasks_spreads_evenly() {
    let driver = packing(Driver::new(20)).deploy(web(60));
    assert_eq!(driver.per_host(), [3; 20]);
}

#[test]
fn tasks_spread_over_hosts_after_start_first_update() {
    let mut driver = packing(Driver::new(3)).deploy(web(6));
    driver.update(start_first(service_spec(6, template(2, ""))));
    driver.settle();
    driver.assert_converged();
    assert_eq!(driver.per_host(), [2; 3]);
}

#[test]
fn tasks_spread_over_hosts_without_shared_storage() {
    let mut cell = Cell::new();
    cell.raise_level(FeatureLevel::NEWEST);
    for n in 1..=3 {
        cell.host(n, switched(n, facts(n, "main", &[100 + n])));
        cell.apply(new_image(&[], 100 + n)).unwrap();
    }
    assert_eq!(packing(Driver::on(cell)).deploy(web(6)).per_host(), [2; 3]);
}

#[test]
fn spread_over_racks_or_clusters_outweighs_spread_over_hosts() {
    for scope in [Scope::Domain("rack".to_owned()), Scope::Cluster] {
        let mut driver = Driver::new(4);
        for (n, name) in [(1, "main"), (2, "main"), (3, "main"), (4, "side")] {
            let mut facts = HostFacts { cluster: name.to_owned(), ..Cell::mobile_facts(n) };
            facts.supply.domain = vec![("rack".to_owned(), name.to_owned())];
            driver.cell.host(n, facts);
        }
        let placement = TaskPlacement { spread: vec![scope], ..TaskPlacement::default() };
        let mut driver = driver.deploy(service_spec(4, placed(1, placement.clone())));
        assert_eq!(driver.per_host()[3], 2);
        driver.update(start_first(service_spec(4, placed(2, placement))));
        driver.settle();
        driver.assert_converged();
        assert_eq!(driver.per_host()[3], 2);
    }
}

#[test]
fn new_constraint_is_met_by_the_rollout_and_not_by_migrations() {
    let mut driver = Driver::new(3).deploy(service_spec(2, on_hosts(1, "host-1", false)));
    assert_eq!(driver.per_host(), [2, 0, 0]);
    driver.update(service_spec(2, on_hosts(2, "host-1", true)));
    driver.settle();
    driver.assert_converged();
    assert_eq!(driver.per_host(), [0, 1, 1]);
    assert_eq!(driver.cell.fleet.ended_migration_count(), 0);
}

#[test]
fn unsatisfiable_constraint_does_not_bind_the_old_tasks() {
    let mut driver = Driver::new(3).deploy(web(3));
    driver.update(start_first(service_spec(3, on_hosts(2, "host-9", false))));
    driver.apply(CommandBody::DrainHost { host: host_id(1) }).unwrap();
    driver.settle();
    driver.assert_problem("no suitable host");
    assert_eq!((driver.per_host()[0], driver.fewest_ready), (0, 3));
}

#[test]
fn limit_per_host_leaves_surplus_task_waiting_with_a_reason() {
    let placement = TaskPlacement { max_per_host: Some(1), ..TaskPlacement::default() };
    let mut driver = Driver::new(3).deploy(service_spec(4, placed(1, placement)));
    assert_eq!(driver.per_host(), [1; 3]);
    driver.assert_problem("no suitable host");
    driver.cell.host(4, Cell::mobile_facts(4));
    driver.settle();
    driver.assert_converged();
}

#[test]
fn refused_tasks_of_a_service_are_retried_as_one_class() {
    let mut driver = Driver::new(1).deploy(web(10));
    driver.update(web(10));
    let plan = driver.planner.plan(&Arc::new(driver.cell.fleet.clone()), 0);
    assert_eq!(plan.refusals.len(), 1);
}

#[test]
fn many_refused_tasks_stop_a_scale_up_but_not_an_update() {
    let mut driver = Driver::new(2).deploy(service_spec(70, template(1, "cpus=8")));
    driver.update(service_spec(80, template(1, "cpus=8")));
    assert!(driver.plan().add.is_empty());
    driver.update(service_spec(70, template(2, "")));
    driver.settle();
    assert_eq!(driver.status().up_to_date, 8);
}

#[test]
fn exhausted_quota_is_reported_and_does_not_block_a_replacement() {
    let limit = |driver: &mut Driver, containers| {
        let (defaults, quota) = (Default::default(), Quota { containers, ..Quota::default() });
        driver.apply(CommandBody::ConfigureEndpoint { id: ENDPOINT, defaults, quota }).unwrap();
    };
    let mut driver = Driver::new(2).deploy(web(2));
    limit(&mut driver, Some(2));
    driver.exit(driver.active()[0], 1);
    driver.settle();
    driver.assert_converged();
    driver.update(web(3));
    driver.settle();
    driver.assert_problem("quota");
    limit(&mut driver, None);
    driver.settle();
    driver.assert_converged();
    assert_eq!(driver.service().problem, None);
}

#[test]
fn removed_service_leaves_no_task_or_rule() {
    let mut driver = Driver::new(2).deploy(web(3));
    let before = driver.cell.fleet.clone();
    driver.cell.apply(service_command(ServiceCommand::Remove { id: WEB })).unwrap();
    assert!(driver.cell.fleet.services_changed(&before).contains(&WEB));
    assert_eq!(driver.cell.fleet.next_expiry(), None, "no task needs a drain");
    driver.settle();
    let fleet = &driver.cell.fleet;
    assert_eq!((fleet.containers().len(), fleet.rules().len()), (0, 0));
    assert!(fleet.services_with_work().is_empty());
}

#[test]
fn search_for_stuck_slots_reads_no_ready_task() {
    let [few, many] = [12, 48].map(|replicas| {
        let mut driver = Driver::new(20).deploy(web(replicas));
        driver.update(service_spec(replicas, template(2, "")));
        assert!(driver.service().rollout.as_ref().unwrap().state.is_running());
        crate::fleet::count_visits(|| driver.cell.fleet.stuck_slots(driver.service())).1
    });
    assert_eq!(few, many);
}
