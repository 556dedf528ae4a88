//! Admission control guards only new demand. Each host has room for four container VMs.

use super::*;
use crate::whatif::protection::{Cause, Outcome, assess};
use berth_model::{
    Admission, Bytes, ContainerSpec, Demand, MilliCpus, Permille, RestartPolicy, RuleKind, Scope,
};
use std::sync::Arc;

const ONE: Admission = Admission::HostFailures { count: 1 };

fn modes() -> [Admission; 3] {
    [
        ONE,
        Admission::Percentage { cpu: Permille(330), memory: Permille(1) },
        Admission::Slots { cpu: MilliCpus::whole(1), memory: Bytes::gib(1), failures: 1 },
    ]
}

/// Three hosts in three racks, with two GPUs each.
fn guarded(admission: Admission) -> Driver {
    let mut cell = Cell::mobile(3);
    for n in 1..=3 {
        let mut facts = Cell::mobile_facts(n);
        facts.supply.domain = vec![("rack".to_owned(), format!("r{n}"))];
        facts.supply.resources = [("gpu".to_owned(), 2)].into();
        cell.host(n, facts);
    }
    Driver::on(cell).with_policy(|policy| policy.admission = admission)
}

impl Driver {
    /// Returns whether the new container VM runs. Otherwise it is stopped again.
    fn admits(&mut self, n: u8, text: &str, demand: Demand) -> bool {
        let spec = spec(Demand { disk: Bytes::gib(1), ..demand });
        self.cell.create_spec(
            n,
            100,
            ContainerSpec { labels: labels(text), restart: RestartPolicy::Always, ..spec },
        );
        self.starts(n)
    }

    fn starts(&mut self, n: u8) -> bool {
        self.apply(CommandBody::StartContainer { id: vm_id(n) }).unwrap();
        self.run(1000);
        let runs = self.cell.state_name(n) == "running";
        if !runs {
            self.stop(n);
        }
        runs
    }

    fn stop(&mut self, n: u8) {
        self.apply(CommandBody::StopContainer { id: vm_id(n), order: None }).unwrap();
        self.run(1000);
    }

    fn after_host_loss(&self) -> Vec<Outcome> {
        let all = assess(&Arc::new(self.cell.fleet.clone()), |_| true, &|| false);
        all.vms.values().map(|outcomes| outcomes[0].1).collect()
    }
}

#[test]
fn admitted_containers_survive_a_shutdown_a_drain_and_restarts_but_not_a_stop() {
    let host = host_id(3);
    for close in [
        CommandBody::ShutDownHost { host, reboot: false, policy: None },
        CommandBody::DrainHost { host },
    ] {
        for mode in modes() {
            let mut driver = guarded(mode.clone());
            assert!((1..=7).all(|n| driver.admits(n, "", demand())), "{mode:?}");
            driver.apply(close.clone()).unwrap();
            driver.run(5000);
            driver.exit(vm_id(1), 1);
            driver.apply(CommandBody::RestartContainer { id: vm_id(2), order: None }).unwrap();
            driver.run(5000);
            assert!(
                (1..=7).all(|n| matches!(driver.cell.host_of(n), Some(1 | 2))),
                "{mode:?}, {close:?}"
            );
            driver.stop(1);
            assert!(!driver.starts(1) && !driver.admits(8, "", demand()), "{mode:?}");
        }
    }
}

#[test]
fn service_on_the_failover_capacity_replaces_and_updates_tasks_but_does_not_grow() {
    for mode in modes() {
        let mut driver = guarded(mode).deploy(web(7));
        driver.apply(CommandBody::DrainHost { host: host_id(3) }).unwrap();
        driver.settle();
        driver.exit(driver.active()[6], 1);
        driver.settle();
        driver.assert_converged();
        for replicas in [6, 7] {
            driver.update(web(replicas));
            driver.settle();
            assert_eq!(driver.status().ready, 6);
        }
        driver.update(service_spec(6, template(2, "")));
        driver.settle();
        driver.assert_converged();
    }
}

#[test]
fn three_members_over_three_racks_are_admitted_reported_and_block_no_other_vm() {
    let apart = RuleKind::Apart { scope: Scope::Domain("rack".to_owned()), unless_same: None };
    let mut driver = guarded(Admission::DomainFailure { level: "rack".to_owned() });
    driver.cell.apply(rule(1, "app=db", apart)).unwrap();
    assert!((1..=3).all(|n| driver.admits(n, "app=db", demand())));
    assert!(driver.admits(4, "", Demand { host: Some(host_id(1)), ..demand() }));
    let others = (5..=12).filter(|n| driver.admits(*n, "", demand())).count();
    let outcomes = driver.after_host_loss();
    assert!(
        outcomes[..3].iter().all(|it| matches!(it, Outcome::StaysDown(Cause::Rule(_)))),
        "{outcomes:?}"
    );
    assert_eq!((others, outcomes[3]), (5, Outcome::StaysDown(Cause::Pinned)));
    assert_eq!(outcomes[4..], [Outcome::Restarts; 5]);
}

#[test]
fn spare_countable_resources_are_reserved_also_against_pinned_vms() {
    let gpus = |count| Demand { resources: [("gpu".to_owned(), count)].into(), ..demand() };
    let mut driver = guarded(ONE);
    assert!(
        driver.admits(1, "", gpus(2))
            && driver.admits(2, "", gpus(1))
            && driver.admits(3, "", gpus(1))
    );
    assert!(!driver.admits(4, "", gpus(1)));
    assert!((1..=3).all(|n| !driver.admits(
        4 + n,
        "",
        Demand { host: Some(host_id(n)), ..gpus(1) }
    )));
    assert!(driver.admits(8, "", demand()));
    assert_eq!(driver.after_host_loss(), [Outcome::Restarts; 4]);
}

#[test]
fn group_that_stays_together_keeps_room_on_one_other_host() {
    let mut driver = guarded(ONE);
    driver.cell.apply(rule(1, "app=trio", RuleKind::Together { scope: Scope::Host })).unwrap();
    assert!((1..=3).all(|n| driver.admits(n, "app=trio", demand())));
    assert!((4..=7).all(|n| driver.admits(n, "", demand())));
    assert_eq!(driver.after_host_loss(), [Outcome::Restarts; 7]);
}

#[test]
fn failover_host_is_the_last_resort_of_a_shutdown_or_drain_and_refuses_new_demand() {
    let host = host_id(1);
    for close in [
        CommandBody::ShutDownHost { host, reboot: false, policy: None },
        CommandBody::DrainHost { host },
    ] {
        let mut driver = guarded(Admission::FailoverHosts { hosts: [host_id(3)].into() });
        assert!((1..=6).all(|n| driver.admits(n, "", demand())));
        driver.apply(close).unwrap();
        driver.run(10_000);
        assert_eq!([1, 2, 3].map(|n| driver.cell.fleet.placed_on(host_id(n)).count()), [0, 4, 2]);
        assert!(!driver.admits(7, "", demand()));
    }
}

fn limit_cpus(driver: &mut Driver, millis: u64) {
    let quota = berth_model::Quota { cpu: Some(MilliCpus(millis)), ..Default::default() };
    let set = CommandBody::ConfigureEndpoint { id: ENDPOINT, defaults: Default::default(), quota };
    driver.cell.apply_as_system(set).unwrap();
}

#[test]
fn lowered_quota_keeps_no_admitted_container_down() {
    let mut driver = guarded(Admission::Off);
    assert!(driver.admits(1, "", demand()));
    limit_cpus(&mut driver, 1);
    let interruptions: [fn(&mut Driver, u8); 3] = [
        |it, _| it.exit(vm_id(1), 1),
        |it, host| _ = it.cell.lose(host),
        |it, host| {
            _ = it
                .apply(CommandBody::ShutDownHost {
                    host: host_id(host),
                    reboot: false,
                    policy: None,
                })
                .unwrap()
        },
    ];
    for interrupt in interruptions {
        let (host, epoch) = (driver.cell.host_of(1).unwrap(), driver.vm(vm_id(1)).epoch);
        interrupt(&mut driver, host);
        driver.run(5000);
        assert!(driver.cell.state_name(1) == "running" && driver.vm(vm_id(1)).epoch > epoch);
    }
    driver.stop(1);
    assert!(!driver.starts(1));
}

#[test]
fn frozen_container_keeps_its_quota_until_it_runs_or_is_stopped() {
    for is_stopped in [false, true] {
        let mut driver = guarded(Admission::Off);
        limit_cpus(&mut driver, 1000);
        assert!(driver.admits(1, "", demand()));
        let host = driver.host_of(vm_id(1));
        driver.apply(CommandBody::ShutDownHost { host, reboot: true, policy: None }).unwrap();
        driver.run(1000);
        if is_stopped {
            driver.stop(1);
        }
        driver.elect_leader(Fleet::decode(&driver.cell.fleet.encode()).unwrap());
        assert_eq!(driver.admits(2, "", demand()), is_stopped);
        driver.apply(CommandBody::SetMaintenance { host, maintenance: false }).unwrap();
        driver.run(1000);
        assert_eq!(driver.cell.state_name(1) == "running", !is_stopped);
        assert_eq!(driver.cell.fleet.usage(ENDPOINT).cpu, MilliCpus(1000));
    }
}

#[test]
fn growth_of_tasks_is_refused_in_advance_only_if_the_reserve_is_the_obstacle() {
    for (replicas, cpus, is_refused) in [(2, 2, false), (6, 1, false), (6, 2, true), (2, 5, false)]
    {
        let driver = guarded(ONE).deploy(web(replicas));
        let (fleet, task) = (
            &driver.cell.fleet,
            spec(Demand { cpu: MilliCpus::whole(cpus), disk: Bytes::gib(1), ..demand() }),
        );
        let check = |spec| {
            crate::whatif::check_growth(fleet, fleet.service(WEB).unwrap(), spec, &task).is_err()
        };
        let (stop_first, mut start_first) = (web(replicas), web(replicas));
        start_first.update.order = berth_model::service::UpdateOrder::StartFirst;
        assert_eq!(
            [&stop_first, &start_first].map(check),
            [is_refused, false],
            "{replicas} of {cpus}"
        );
    }
}

#[test]
fn rollback_to_larger_tasks_is_new_demand_only_after_the_update_has_completed() {
    for (smaller, restored) in [("fault=crash", 3), ("", 1)] {
        let mut driver = guarded(ONE).deploy(service_spec(3, template(1, "cpus=2")));
        driver.apply(CommandBody::DrainHost { host: host_id(3) }).unwrap();
        driver.settle();
        driver.update(service_spec(3, template(2, smaller)));
        driver.settle();
        let command = ServiceCommand::RollBack { id: WEB, version: None };
        driver.apply(CommandBody::Service(Box::new(command))).unwrap();
        driver.settle();
        assert_eq!((driver.status().ready, driver.status().up_to_date), (3, restored), "{smaller}");
    }
}

#[test]
fn container_that_went_down_with_its_host_keeps_its_claim_until_a_client_starts_it() {
    for (exit, is_admitted) in [(berth_model::Exit::lost_with_host(), true), (exit(0), false)] {
        let mut driver = guarded(ONE);
        assert!((2..=7).all(|n| driver.admits(n, "", demand())));
        driver.cell.create(1, 100, Demand { disk: Bytes::gib(1), ..demand() });
        assert!(driver.starts(1));
        driver.apply(CommandBody::DrainHost { host: host_id(3) }).unwrap();
        driver.settle();
        driver.cell.change_availability(|policy| policy.armed = false);
        let (container, epoch, finished_at) = (vm_id(1), driver.vm(vm_id(1)).epoch, driver.now());
        let facts = vec![berth_model::Fact::VmExited { container, epoch, exit, finished_at }];
        driver.apply(CommandBody::Observe { host: driver.host_of(container), facts }).unwrap();
        assert_eq!(driver.cell.state_name(1), if is_admitted { "waiting" } else { "exited" });
        assert_eq!(driver.starts(1), is_admitted);
    }
}
