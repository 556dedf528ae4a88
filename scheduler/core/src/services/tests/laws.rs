//! Checks the laws of docs/services.md over random commands and faults.

use super::*;
use berth_model::availability::Proof;
use berth_model::service::{FailureAction, TaskRestart};
use berth_model::{PublishedPort, Quota};
use proptest::prelude::*;
use std::sync::Arc;

/// The labels of the template with each ID, modulo their number.
const VERSIONS: [&str; 6] = ["", "", "cpus=2", "fault=crash", "fault=hang", "cpus=9"];
const UNPLACEABLE: u64 = 5;

#[derive(Clone, Debug)]
enum Action {
    Scale(u32),
    Deploy { version: u64, is_start_first: bool, rolls_back: bool, parallelism: u32 },
    Retry,
    RollBack,
    Kill(usize),
    Maintenance(u8, bool),
    Drain(u8),
    Silence(u8),
    DeclareDead(u8),
    Reconnect(u8),
    Quota(Option<u32>),
    PassDeadline,
}

fn action() -> impl Strategy<Value = Action> {
    let deploy = (0..12_u64, any::<bool>(), any::<bool>(), 1..3_u32).prop_map(
        |(version, is_start_first, rolls_back, parallelism)| Action::Deploy {
            version,
            is_start_first,
            rolls_back,
            parallelism,
        },
    );
    prop_oneof![
        3 => (1..7_u32).prop_map(Action::Scale),
        5 => deploy,
        1 => Just(Action::Retry),
        1 => Just(Action::RollBack),
        3 => (0..6_usize).prop_map(Action::Kill),
        2 => (1..3_u8, any::<bool>()).prop_map(|(host, is_on)| Action::Maintenance(host, is_on)),
        2 => (1..3_u8).prop_map(Action::Drain),
        2 => (1..3_u8).prop_map(Action::Silence),
        2 => (1..3_u8).prop_map(Action::DeclareDead),
        2 => (1..3_u8).prop_map(Action::Reconnect),
        1 => prop::option::of(2..6_u32).prop_map(Action::Quota),
        1 => Just(Action::PassDeadline),
    ]
}

/// Each version listens on its own port, and gives up after one restart.
fn version(id: u64, replicas: u32) -> ServiceSpec {
    let restart = TaskRestart { max_attempts: Some(1), ..TaskRestart::default() };
    let template = Template { restart, ..template(id, VERSIONS[id as usize % 6]) };
    let ports = vec![PublishedPort { port: 100 + id as u16, ..port(80, 80) }];
    ServiceSpec { ports, ..service_spec(replicas, template) }
}

fn can_run(spec: &ServiceSpec) -> bool {
    spec.template.id % 6 < 3
}

fn act(driver: &mut Driver, action: &Action) {
    let current = ServiceSpec::clone(&driver.service().spec);
    let body = match *action {
        Action::Scale(replicas) => return driver.update(ServiceSpec { replicas, ..current }),
        Action::Deploy { version: id, is_start_first, rolls_back, parallelism } => {
            let on_failure =
                if rolls_back { FailureAction::RollBack } else { FailureAction::Pause };
            let update = UpdatePolicy { on_failure, parallelism, ..UpdatePolicy::default() };
            let spec = ServiceSpec { update, ..version(id, current.replicas) };
            return driver.update(if is_start_first { start_first(spec) } else { spec });
        }
        Action::Retry => return driver.update(current),
        Action::RollBack if driver.service().previous.is_none() => return,
        Action::RollBack => service_command(ServiceCommand::RollBack { id: WEB, version: None }),
        Action::Kill(position) => {
            let task = driver.active().get(position).copied();
            let Some(id) = task.filter(|id| driver.cell.fleet.is_ready(driver.vm(*id))) else {
                return;
            };
            return driver.exit(id, 1);
        }
        Action::Maintenance(host, maintenance) => {
            CommandBody::SetMaintenance { host: host_id(host), maintenance }
        }
        Action::Drain(host) => CommandBody::DrainHost { host: host_id(host) },
        Action::Silence(host) if !is_connected(driver, host) => return,
        Action::Silence(host) => CommandBody::HostSilent { host: host_id(host) },
        Action::DeclareDead(host) if !is_connected(driver, host) => return,
        Action::DeclareDead(host) => {
            CommandBody::DeclareDead { incident: driver.cell.silence(host), proof: Proof::Operator }
        }
        Action::Reconnect(host) if is_connected(driver, host) => return,
        Action::Reconnect(host) => {
            driver.cell.host(host, Cell::mobile_facts(host));
            return;
        }
        Action::Quota(containers) => {
            let quota = Quota { containers, ..Quota::default() };
            CommandBody::ConfigureEndpoint { id: ENDPOINT, defaults: Default::default(), quota }
        }
        Action::PassDeadline => return driver.cell.time += ServiceSpec::DEADLINE_MS,
    };
    driver.apply(body).unwrap();
}

fn is_connected(driver: &Driver, host: u8) -> bool {
    driver.cell.fleet.host(host_id(host)).unwrap().is_connected()
}

fn check_state(fleet: &Fleet) {
    let service = fleet.service(WEB).unwrap();
    let is_open = service.state().is_some_and(|it| it.is_running() || it.is_paused());
    assert!(is_open || can_run(&service.spec), "a version that never ran is complete");
    assert!(
        service.previous.as_deref().is_none_or(can_run),
        "a rollback would go to a bad version"
    );
    let counted = fleet.tasks_of(WEB).filter(|vm| vm.task().unwrap().phase != TaskPhase::Failed);
    assert_eq!(fleet.usage(ENDPOINT).containers as usize, counted.count());
    let frontends = &fleet.service_index().frontends;
    for template in
        fleet.tasks_of(WEB).filter(|vm| vm.is_serving()).map(|vm| vm.task().unwrap().template)
    {
        let frontend = frontends.get(&WEB.of_template(template)).unwrap_or(&frontends[&WEB]);
        assert_eq!(u64::from(frontend.ports[0].1), 100 + template);
    }
}

/// Returns the number of ready replicas that must remain while the spec stays as it is.
fn floor(driver: &Driver) -> u32 {
    let (service, ready) = (driver.service(), driver.status().ready);
    let (spec, policy) = (&service.spec, service.policy());
    let may_stop = service.state().is_some_and(RolloutState::is_running)
        && policy.order == UpdateOrder::StopFirst
        && spec.template.id % 6 != UNPLACEABLE;
    let floor =
        ready.min(spec.replicas).saturating_sub(if may_stop { policy.parallelism } else { 0 });
    // A drain may stop the tasks that the service can spare.
    if driver.cell.fleet.drains().next().is_some() {
        floor.min(spec.minimum().max(1))
    } else {
        floor
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 96, max_shrink_time: 20_000, rng_seed: prop::test_runner::RngSeed::Fixed(1), ..Default::default() })]

    #[test]
    fn random_commands_keep_the_laws_of_services(
        actions in prop::collection::vec((action(), prop::sample::select(&[0, 6_000, 40_000][..])), 1..12),
    ) {
        check_sequence(&actions);
    }
}

fn check_sequence(actions: &[(Action, u64)]) {
    let mut driver = Driver::new(2).deploy(version(0, 3));
    for (action, ms) in actions {
        act(&mut driver, action);
        let (floor, spec) = (floor(&driver), Arc::clone(&driver.service().spec));
        driver.run_with(*ms, |fleet| {
            check_state(fleet);
            let ready = fleet.ready_replicas(WEB);
            assert!(
                ready >= floor || fleet.service(WEB).unwrap().spec != spec,
                "{ready} of {floor} after {action:?}"
            );
        });
    }
    // An update and its rollback may each wait for an unresponsive host, and then use the whole deadline.
    for _ in 0..5 {
        driver.run_with(100_000, check_state);
        driver.cell.time += ServiceSpec::DEADLINE_MS;
    }
    assert!(
        !driver.service().state().is_some_and(RolloutState::is_running),
        "{:?}",
        driver.status()
    );
    for repair in [
        Action::Reconnect(1),
        Action::Reconnect(2),
        Action::Quota(None),
        Action::Maintenance(1, false),
        Action::Maintenance(2, false),
    ] {
        act(&mut driver, &repair);
    }
    driver.update(version(12, 3));
    driver.settle();
    driver.assert_converged();
}
