//! Tests of updates and rollbacks.

use super::*;
use crate::services::ServicePlan;
use berth_model::secret::{Content, SecretCommand, SecretMount};
use berth_model::service::FailureAction;
use berth_model::{Permille, Protocol, PublishedPort, ServiceId};

fn crashing(replicas: u32, update: UpdatePolicy) -> ServiceSpec {
    ServiceSpec { update, ..service_spec(replicas, template(2, "fault=crash")) }
}

fn template_ids(driver: &Driver) -> Vec<u64> {
    driver.service().specs().map(|spec| spec.template.id).collect()
}

#[test]
fn stop_first_lowers_the_ready_replicas_and_start_first_adds_a_task() {
    let next = || service_spec(3, template(2, ""));
    for (spec, extremes) in [(next(), (2, 3)), (start_first(next()), (3, 4))] {
        let mut driver = Driver::new(3).deploy(web(3));
        driver.update(spec);
        assert_eq!(driver.service().state(), Some(RolloutState::Updating));
        driver.settle();
        driver.assert_converged();
        assert_eq!(driver.service().state(), Some(RolloutState::Completed));
        assert_eq!((driver.fewest_ready, driver.most_active), extremes);
        assert_eq!((driver.tasks_created, driver.cell.fleet.containers().len()), (6, 3));
    }
}

#[test]
fn stop_first_creates_no_task_while_the_old_task_runs() {
    let mut driver = Driver::new(1).deploy(web(1));
    driver.update(service_spec(1, template(2, "")));
    driver.run(3_000);
    assert_eq!((driver.tasks_created, driver.per_host()), (1, vec![1]));
}

#[test]
fn parallelism_and_delay_pace_the_update() {
    let mut driver = Driver::new(3).deploy(web(4));
    let update = UpdatePolicy { parallelism: 2, delay_ms: 20_000, ..UpdatePolicy::default() };
    driver.update(ServiceSpec { update, ..service_spec(4, template(2, "")) });
    driver.run(20_000);
    assert_eq!((driver.status().up_to_date, driver.status().ready), (2, 4));
    assert!(driver.plan().wake_at > Some(driver.now()));
    driver.settle();
    driver.assert_converged();
    assert_eq!(driver.fewest_ready, 2);
}

#[test]
fn parallelism_zero_updates_all_slots_that_the_minimum_allows() {
    for (min_ready, fewest) in [(None, 0), (Some(1), 1)] {
        let mut driver = Driver::new(3).deploy(web(4));
        let update = UpdatePolicy { parallelism: 0, ..UpdatePolicy::default() };
        driver.update(ServiceSpec { update, min_ready, ..service_spec(4, template(2, "")) });
        driver.settle();
        driver.assert_converged();
        assert_eq!(driver.fewest_ready, fewest);
    }
}

#[test]
fn old_task_stays_until_its_successor_is_healthy() {
    let mut driver = Driver::new(3).deploy(web(3));
    driver.update(start_first(service_spec(3, template(2, "fault=hang"))));
    driver.settle();
    assert_eq!((driver.fewest_ready, driver.tasks_created, driver.status().up_to_date), (3, 4, 0));
    assert_eq!(driver.service().state(), Some(RolloutState::Updating));
}

#[test]
fn failure_pauses_the_update_and_a_fixed_template_replaces_it() {
    let mut driver = Driver::new(3).deploy(web(3));
    driver.update(crashing(3, UpdatePolicy::default()));
    driver.settle();
    assert_eq!(driver.service().state(), Some(RolloutState::Paused));
    driver.assert_problem("exited with code 1");
    driver.update(service_spec(3, template(3, "")));
    driver.settle();
    driver.assert_converged();
    assert_eq!((template_ids(&driver), driver.fewest_ready), (vec![3, 1], 2));
}

#[test]
fn exit_within_the_monitor_time_pauses_until_the_next_update() {
    let mut driver = Driver::new(3).deploy(web(3));
    let spec = service_spec(3, template(2, ""));
    driver.update(spec.clone());
    driver.run(7_000);
    driver.exit(driver.active()[0], 1);
    driver.settle();
    assert_eq!(driver.service().state(), Some(RolloutState::Paused));
    assert_eq!((driver.status().ready, driver.status().up_to_date), (3, 1));
    driver.update(spec);
    driver.settle();
    driver.assert_converged();
}

#[test]
fn automatic_rollback_keeps_the_old_tasks_and_forgets_the_bad_spec() {
    let mut driver = Driver::new(3).deploy(web(3));
    let tasks = driver.active();
    let mut spec = start_first(service_spec(3, template(2, "fault=unhealthy")));
    spec.update.on_failure = FailureAction::RollBack;
    driver.update(spec);
    driver.settle();
    driver.assert_converged();
    let rollout = driver.service().rollout.as_ref().unwrap();
    assert_eq!(rollout.state, RolloutState::RollbackCompleted);
    assert!(rollout.reason.contains("health check failed"), "{}", rollout.reason);
    assert_eq!(driver.tasks(TaskPhase::Failed).len(), 1, "the failed task keeps its log");
    assert_eq!((driver.active(), template_ids(&driver), driver.fewest_ready), (tasks, vec![1], 3));
}

#[test]
fn impossible_rollback_pauses_the_update() {
    let (protocol, address) = (Protocol::Tcp, std::net::Ipv4Addr::UNSPECIFIED);
    let ports = vec![PublishedPort { protocol, port: 80, address, among: (8080, 8080), taken: 0 }];
    let mut driver = Driver::new(1).deploy(ServiceSpec { ports: ports.clone(), ..web(0) });
    let update = UpdatePolicy { on_failure: FailureAction::RollBack, ..UpdatePolicy::default() };
    driver.update(crashing(1, update));
    let spec = ServiceSpec { name: "other".to_owned(), ports, ..web(0) };
    let other = ServiceCommand::Create { id: ServiceId::from_bytes([99; 32]), spec };
    driver.cell.apply(service_command(other)).unwrap();
    driver.settle();
    assert_eq!(driver.service().state(), Some(RolloutState::Paused));
    driver.assert_problem("the rollback is impossible");
}

#[test]
fn failed_update_rolls_back_to_a_secret_that_was_removed_during_the_rollout() {
    let mut driver = Driver::new(1);
    let mut first = web(0);
    driver.cell.apply(new_secret(1, "key", Content::Config(vec![1]))).unwrap();
    std::sync::Arc::make_mut(&mut first.template).secrets.push(SecretMount {
        secret: secret_id(1),
        path: "/key".to_owned(),
        uid: 0,
        gid: 0,
        mode: 0o444,
    });
    driver = driver.deploy(first);
    let update = UpdatePolicy { on_failure: FailureAction::RollBack, ..UpdatePolicy::default() };
    let template = Template { networks: Vec::new(), ..template(2, "fault=crash") };
    driver.update(ServiceSpec { update, ..service_spec(1, template) });
    let refused = driver.cell.apply(CommandBody::RemoveNetwork { id: network_id(1) });
    assert!(matches!(refused, Err(Rejection::InUse { .. })), "the previous spec has the network");
    driver.cell.apply(secret_command(SecretCommand::Remove { id: secret_id(1) })).unwrap();
    driver.settle();
    assert_eq!(driver.service().state(), Some(RolloutState::RollbackCompleted));
    assert!(driver.cell.fleet.secret(secret_id(1)).unwrap().is_removed());
    driver.cell.apply_as_system(service_command(ServiceCommand::Remove { id: WEB })).unwrap();
    assert_eq!(driver.cell.fleet.secrets().len(), 0);
}

#[test]
fn manual_rollback_exchanges_the_specs_and_uses_the_rollback_policy() {
    let rollback = UpdatePolicy { parallelism: 0, ..UpdatePolicy::default() };
    let mut driver = Driver::new(3).deploy(ServiceSpec { rollback, ..web(3) });
    driver.update(service_spec(3, template(2, "")));
    driver.settle();
    let command = ServiceCommand::RollBack { id: WEB, version: Some(driver.service().version()) };
    driver.cell.apply(service_command(command)).unwrap();
    driver.settle();
    driver.assert_converged();
    assert_eq!(driver.service().state(), Some(RolloutState::RollbackCompleted));
    assert_eq!((template_ids(&driver), driver.fewest_ready), (vec![1, 2], 0));
}

#[test]
fn update_goes_on_until_the_failure_ratio_is_exceeded() {
    let mut driver = Driver::new(3).deploy(web(5));
    let update = UpdatePolicy { max_failure_ratio: Permille(400), ..UpdatePolicy::default() };
    driver.update(crashing(5, update));
    driver.run(40_000);
    let rollout = driver.service().rollout.as_ref().unwrap();
    assert_eq!((rollout.state, rollout.failed.len()), (RolloutState::Paused, 2));
    assert_eq!(driver.fewest_ready, 2);
}

#[test]
fn failure_action_continue_stops_only_at_an_explicit_minimum() {
    let update = UpdatePolicy { on_failure: FailureAction::Continue, ..UpdatePolicy::default() };
    let cases = [(None, RolloutState::Updating, 0), (Some(2), RolloutState::Updating, 2)];
    for (min_ready, state, ready) in cases {
        let mut driver = Driver::new(3).deploy(web(3));
        driver.update(ServiceSpec { min_ready, ..crashing(3, update) });
        driver.run(40_000);
        assert_eq!((driver.service().state(), driver.fewest_ready), (Some(state), ready));
        driver.assert_problem("exited with code 1");
    }
}

#[test]
fn stop_first_update_without_a_spare_replica_names_the_remedy() {
    let mut driver = Driver::new(2).deploy(web(2));
    let spec = ServiceSpec { min_ready: Some(2), ..service_spec(2, template(2, "")) };
    driver.update(spec.clone());
    driver.settle();
    driver.assert_problem("use the order start-first");
    driver.update(start_first(spec));
    driver.settle();
    driver.assert_converged();
    assert_eq!(driver.fewest_ready, 2);
}

#[test]
fn start_first_update_without_room_goes_on_as_stop_first() {
    let mut driver = Driver::new(1).deploy(web(4));
    let spec = service_spec(4, template(2, ""));
    driver.update(start_first(spec.clone()));
    driver.settle();
    driver.assert_problem("no suitable host");
    driver.update(spec);
    driver.settle();
    driver.assert_converged();
    assert_eq!(driver.fewest_ready, 3);
}

#[test]
fn third_template_replaces_the_unproven_task_of_a_start_first_update() {
    let mut driver = Driver::new(2).deploy(web(2));
    driver.update(start_first(service_spec(2, template(2, "fault=hang"))));
    driver.settle();
    driver.update(start_first(service_spec(2, template(3, ""))));
    driver.settle();
    driver.assert_converged();
    assert_eq!((driver.fewest_ready, driver.most_active), (2, 3));
}

#[test]
fn unchanged_template_restarts_nothing() {
    let mut driver = Driver::new(2).deploy(web(3));
    for spec in [web(3), ServiceSpec { labels: labels("a=b"), ..start_first(web(3)) }] {
        let before = driver.service().version();
        driver.update(spec);
        let version = driver.service().version();
        assert!(version > before);
        assert_eq!(driver.plan(), ServicePlan { version, ..ServicePlan::default() });
        assert_eq!(driver.service().state(), None);
    }
}

#[test]
fn new_leaders_continue_an_update_from_snapshots() {
    let mut driver = Driver::new(3).deploy(web(3));
    driver.update(service_spec(3, template(2, "")));
    for _ in 0..20 {
        driver.run(2_000);
        let (plan, hash) = (driver.plan(), driver.cell.fleet.state_hash());
        driver.elect_leader(Fleet::decode(&driver.cell.fleet.encode()).unwrap());
        assert_eq!((driver.plan(), driver.cell.fleet.state_hash()), (plan, hash));
    }
    driver.assert_converged();
    assert_eq!((driver.tasks_created, driver.fewest_ready), (6, 2));
}
