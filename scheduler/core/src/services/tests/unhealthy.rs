//! Tests of commands on services that are already degraded, and of updates that cannot succeed.

use super::*;
use berth_model::placement::rule::HostSelector;
use berth_model::service::{
    Constraint, DEADLINE_LABEL, FailureAction, RestartCondition, TaskRestart,
};
use berth_model::{MilliCpus, Quota, Scope};

fn without_restart(id: u64, labels: &str) -> Template {
    let restart = TaskRestart { condition: RestartCondition::Never, ..TaskRestart::default() };
    Template { restart, ..template(id, labels) }
}

fn one_per_host(replicas: u32, id: u64) -> ServiceSpec {
    service_spec(
        replicas,
        placed(id, TaskPlacement { max_per_host: Some(1), ..TaskPlacement::default() }),
    )
}

impl Driver {
    fn settle_on(&mut self, spec: ServiceSpec) {
        self.update(spec);
        self.settle();
    }

    fn slots(&self) -> Vec<u32> {
        self.active().into_iter().map(|id| self.vm(id).task().unwrap().slot).collect()
    }

    fn limit(&mut self, quota: Quota) {
        let defaults = Default::default();
        self.apply(CommandBody::ConfigureEndpoint { id: ENDPOINT, defaults, quota }).unwrap();
    }

    fn roll_back(&mut self) {
        self.apply(service_command(ServiceCommand::RollBack { id: WEB, version: None })).unwrap();
        self.settle();
    }
}

#[test]
fn scale_down_removes_dead_slots_first_unless_slots_have_their_own_volumes() {
    let with_volumes = r#"{"HostConfig":{"Mounts":["a={{.Task.Slot}}"]}}"#;
    for (request, kept) in [("", [2, 3]), (with_volumes, [1, 2])] {
        let spec = |replicas| service_spec(replicas, without_restart(1, request));
        let mut driver = Driver::new(3).deploy(spec(3));
        driver.exit(driver.active()[0], 1);
        driver.settle_on(spec(2));
        assert_eq!(driver.slots(), kept);
        driver.elect_leader(Fleet::decode(&driver.cell.fleet.encode()).unwrap());
        driver.settle_on(spec(4));
        assert_eq!(driver.slots(), [1, 2, 3, 4]);
    }
}

#[test]
fn scale_down_keeps_one_replica_in_each_rack_without_a_migration() {
    let mut driver = Driver::new(2);
    let placement =
        TaskPlacement { spread: vec![Scope::Domain("rack".to_owned())], ..Default::default() };
    let spec = |replicas| {
        service_spec(
            replicas,
            Template { placement: placement.clone(), ..template(1, "berth.ha.move=never") },
        )
    };
    let join = |driver: &mut Driver, n, rack: &str| {
        let mut facts = Cell::mobile_facts(n);
        facts.supply.domain = vec![("rack".to_owned(), rack.to_owned())];
        driver.cell.host(n, facts);
    };
    (1..=2).for_each(|n| join(&mut driver, n, "a"));
    let mut driver = driver.deploy(spec(2));
    join(&mut driver, 3, "b");
    driver.settle_on(spec(4));
    driver.settle_on(spec(2));
    driver.assert_converged();
    assert_eq!(driver.per_host()[2], 1);
}

#[test]
fn failed_version_stays_failed_after_a_retry_or_a_scale_to_zero() {
    for (counts, fault) in
        [([1, 1, 1], "fault=crash"), ([1, 0, 1], "fault=crash"), ([1, 1, 1], "fault=quit")]
    {
        let mut driver = Driver::new(1).deploy(web(1));
        for replicas in counts {
            driver.settle_on(service_spec(replicas, without_restart(2, fault)));
        }
        assert_eq!(driver.service().state(), Some(RolloutState::Paused));
        driver.settle_on(service_spec(1, template(3, "fault=crash")));
        driver.roll_back();
        driver.assert_converged();
        assert_eq!((driver.service().spec.template.id, &driver.service().previous), (1, &None));
    }
}

#[test]
fn update_without_a_place_stops_nothing_and_rolls_back_at_its_deadline() {
    let hosts = HostSelector { names: ["typo".to_owned()].into(), ..HostSelector::default() };
    let constraints = vec![Constraint { hosts, not: false }];
    for (next, reason) in [
        (placed(2, TaskPlacement { constraints, ..Default::default() }), "node.hostname==typo"),
        (template(2, "cpus=3"), "quota"),
        (template(2, "cpus=9"), "no suitable host"),
    ] {
        let mut driver = Driver::new(2).deploy(web(1));
        driver.limit(Quota { cpu: Some(MilliCpus::whole(2)), ..Quota::default() });
        let update = UpdatePolicy { on_failure: FailureAction::RollBack, ..Default::default() };
        driver.settle_on(ServiceSpec { update, ..service_spec(1, next) });
        driver.assert_problem(reason);
        assert_eq!(
            (driver.fewest_ready, driver.service().state()),
            (1, Some(RolloutState::Updating))
        );
        driver.exit(driver.active()[0], 1);
        driver.settle();
        assert_eq!(driver.status().ready, 1, "the old version restarts");
        driver.cell.time += ServiceSpec::DEADLINE_MS;
        driver.settle();
        driver.assert_converged();
        assert!(driver.service().rollout.as_ref().unwrap().reason.contains(reason));
    }
}

#[test]
fn update_in_a_full_cell_gives_no_capacity_to_a_waiting_container() {
    let mut driver = Driver::new(1).deploy(web(4));
    driver.cell.create(1, 100, demand());
    driver.apply(CommandBody::StartContainer { id: vm_id(1) }).unwrap();
    driver.settle_on(service_spec(4, template(2, "")));
    driver.assert_problem("wait for the same capacity");
    assert_eq!(driver.fewest_ready, 4);
}

#[test]
fn deadline_pauses_a_hanging_update_but_not_a_slow_one() {
    for (fault, state) in [("fault=hang", RolloutState::Paused), ("", RolloutState::Completed)] {
        let mut driver = Driver::new(2).deploy(web(2));
        let update = UpdatePolicy { delay_ms: 60_000, ..UpdatePolicy::default() };
        let labels = labels(&format!("{DEADLINE_LABEL}=2s"));
        driver.settle_on(ServiceSpec { labels, update, ..service_spec(2, template(2, fault)) });
        assert_eq!(driver.service().state(), Some(state));
    }
}

#[test]
fn slot_without_host_or_quota_does_not_block_an_update() {
    for (hosts, containers) in [(2, None), (3, Some(2))] {
        let mut driver = Driver::new(hosts);
        driver.limit(Quota { containers, ..Quota::default() });
        let mut driver = driver.deploy(one_per_host(3, 1));
        driver.settle_on(one_per_host(3, 2));
        assert_eq!(
            (driver.status().up_to_date, driver.fewest_ready),
            (2, 1),
            "{:?}",
            driver.status()
        );
        assert_eq!(driver.service().state(), Some(RolloutState::Completed));
    }
}

#[test]
fn update_goes_on_without_a_host_that_stays_unresponsive() {
    let mut driver = Driver::new(3).deploy(service_spec(3, template(1, "berth.ha=off")));
    driver.cell.silence(1);
    driver.settle_on(service_spec(3, template(2, "")));
    driver.settle();
    assert_eq!((driver.status().up_to_date, driver.fewest_ready), (2, 1));
}

#[test]
fn update_stops_the_last_ready_replica_only_with_a_minimum_of_zero() {
    let mut driver = Driver::new(1).deploy(one_per_host(2, 1));
    driver.settle_on(one_per_host(2, 2));
    driver.assert_problem("berth.min-ready=0");
    assert_eq!(driver.fewest_ready, 1);
    driver.settle_on(ServiceSpec { min_ready: Some(0), ..one_per_host(2, 2) });
    assert_eq!(driver.status().up_to_date, 1);
}

#[test]
fn failed_tasks_hold_no_quota_and_yield_to_new_containers() {
    let mut driver = Driver::new(1).deploy(web(1));
    driver.limit(Quota { containers: Some(3), ..Quota::default() });
    for _ in 0..3 {
        driver.exit(driver.active()[0], 1);
        driver.settle();
    }
    assert_eq!(
        (driver.tasks(TaskPhase::Failed).len(), driver.cell.fleet.usage(ENDPOINT).containers),
        (2, 1)
    );
    driver.cell.create(1, 100, demand());
    driver.settle();
    assert_eq!(driver.tasks(TaskPhase::Failed).len(), 1);
}

#[test]
fn restart_limit_counts_only_the_restarts_within_the_window() {
    for (window, gives_up) in [(8_000, false), (13_000, true)] {
        let restart =
            TaskRestart { max_attempts: Some(2), window_ms: Some(window), ..Default::default() };
        let driver = Driver::new(1)
            .deploy(service_spec(1, Template { restart, ..template(1, "fault=crash") }));
        assert_eq!(driver.tasks_created == 3, gives_up, "{} tasks", driver.tasks_created);
    }
}

#[test]
fn addresses_of_removed_tasks_are_reused_only_after_all_others() {
    let mut driver = Driver::new(1);
    driver.cell.create_network(new_network(2)).unwrap();
    let mut template = template(1, "");
    template.networks[0].network = network_id(2);
    let (mut driver, mut seen) = (driver.deploy(service_spec(1, template)), Vec::new());
    for _ in 0..5 {
        let id = driver.active()[0];
        seen.push(driver.vm(id).spec.network.attachments().unwrap().nics[0].address.octets()[3]);
        driver.apply(CommandBody::RemoveContainer { id, force: true }).unwrap();
        driver.settle();
    }
    assert_eq!(seen, [3, 4, 5, 6, 3]);
}

#[test]
fn old_task_restarts_in_its_own_version_beside_a_bad_update_even_at_a_full_quota() {
    let crashing = service_spec(2, template(2, "fault=crash"));
    for (next, containers) in
        [(start_first(service_spec(2, template(2, "cpus=9"))), None), (crashing, Some(2))]
    {
        let mut driver = Driver::new(1).deploy(web(2));
        driver.limit(Quota { containers, ..Quota::default() });
        driver.settle_on(next);
        let mut serving = driver.active();
        serving.retain(|id| driver.vm(*id).is_serving());
        driver.exit(serving[0], 1);
        driver.settle();
        assert_eq!(driver.status().ready as usize, serving.len());
    }
}

#[test]
fn scale_down_in_a_rollout_keeps_the_proven_task() {
    let mut driver = Driver::new(1).deploy(web(2));
    let (old, update) =
        (driver.active()[1], UpdatePolicy { monitor_ms: 500_000, ..Default::default() });
    let next = |replicas| ServiceSpec {
        update,
        min_ready: Some(1),
        ..service_spec(replicas, template(2, ""))
    };
    for replicas in [2, 1] {
        driver.update(next(replicas));
        driver.run(30_000);
    }
    assert_eq!(driver.active(), [old]);
}

#[test]
fn failed_rollback_leaves_the_last_completed_version_as_the_previous_spec() {
    let mut driver = Driver::new(1).deploy(service_spec(2, template(1, "fault=crash")));
    driver.settle_on(service_spec(2, template(2, "")));
    driver.roll_back();
    driver.update(service_spec(2, template(3, "")));
    assert_eq!(driver.service().previous.as_ref().unwrap().template.id, 2);
}

#[test]
fn long_restart_delay_neither_hides_an_obstacle_nor_delays_a_retry() {
    let restart = TaskRestart { delay_ms: 3_600_000, ..TaskRestart::default() };
    let spec = |id, labels| service_spec(3, Template { restart, ..template(id, labels) });
    let mut driver = Driver::new(1).deploy(spec(1, ""));
    driver.exit(driver.active()[0], 1);
    driver.settle_on(spec(2, "cpus=9"));
    driver.assert_problem("no suitable host");
    for created in [4, 5] {
        driver.settle_on(spec(3, "fault=crash"));
        assert_eq!(
            (driver.tasks_created, driver.service().state()),
            (created, Some(RolloutState::Paused))
        );
    }
}
