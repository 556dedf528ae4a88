//! Whatever raises an alert shows in the overview or among the risks.

use super::attention;
use crate::machines::Schedulers;
use crate::risks::Risks;
use berth_model::availability::{Finding, Locks};
use berth_model::command::Decision;
use berth_model::rolling::{RollingOptions, RollingStep};
use berth_model::self_check::{self, SchedulerProblem, SchedulerReport};
use berth_model::service::{ServiceCommand, ServiceStep};
use berth_model::view::{MemberRole, MemberView, ReplicasView};
use berth_model::volume::{DEFAULT_STORE, VolumeSchedule};
use berth_model::{
    Admission, Bytes, ClusterPolicy, CommandBody, ContainerSpec, EndpointId, Explanation, Fact,
    HostFacts, RestartPolicy, RuleKind, Scope, Timestamp,
};
use berth_scheduler_core::fleet::testing::services::*;
use berth_scheduler_core::fleet::testing::*;
use std::collections::BTreeSet;
use std::sync::Arc;

/// Three schedulers, and three hosts of which the first runs two container VMs.
struct World {
    cell: Cell,
    schedulers: Schedulers,
}

/// A fault, and a part of the line that reports it.
type Case = (fn(&mut World), &'static str);

/// Each alert, with a case for each way to raise it.
const ALERTS: &[(&str, Case)] = &[
    ("NoLeader", (|it| it.schedulers.group = None, "there is no leader")),
    ("NoSchedulerFound", (|it| it.schedulers.group = None, "there is no leader")),
    ("SchedulerDown", (World::stop_scheduler, "scheduler 3 is unreachable")),
    ("NodeDown", (|it| it.judge(Finding::AgentDown), "its node is down")),
    ("HostDead", (|it| it.judge(Finding::Dead), "host-1 dead")),
    ("HostDead", (|it| it.judge(Finding::Unheard), "leases are unreadable")),
    ("HostDegraded", (|it| it.judge(Finding::Suspect), "host-1 unresponsive")),
    ("HostDegraded", (|it| it.judge(Finding::Partitioned), "cut off")),
    ("HostDegraded", (|it| it.judge(Finding::Isolated), "isolated")),
    ("BrakeEngaged", (|it| _ = [2, 3].map(|n| it.cell.silence(n)), "brake has suspended")),
    ("FailoverCapacityGone", (World::fill, "risk capacity/main/host")),
    ("FailoverCapacityGone", (World::overdraw_reserve, "risk reserve-used/main")),
    ("RiskOpen", (World::stop_scheduler, "risk quorum")),
    ("DatastoreFilling", (World::fill_datastore, "5 % of its space is free")),
    (
        "DatastoreFilling",
        (
            |it| it.report(SchedulerProblem::DatastoreFilling(store_id(100))),
            "full within six hours",
        ),
    ),
    ("DatastoreLocksBroken", (World::break_locks, "locks do not work")),
    ("BackupStale", (|it| it.report(SchedulerProblem::BackupStale), "2 has no recent backup")),
    ("VolumeBackupOverdue", (World::miss_schedule, "late scheduled snapshot")),
    (
        "CertificateExpiring",
        (|it| it.report(SchedulerProblem::CertificateExpiring), "2 has a certificate"),
    ),
    (
        "CertificateExpiring",
        (|it| it.label(self_check::CERTIFICATE_LABEL, "expiring"), "host-1 has a certificate"),
    ),
    ("ContainerVmsUnplaced", (World::refuse_start, "not placed")),
    ("ContainerVmsDown", (|it| it.judge(Finding::Dead), "down, because host")),
    ("ContainerVmsDown", (|it| it.judge(Finding::Unheard), "may be down")),
    ("ContainerVmsDown", (|it| _ = it.cell.lose(1), "failing over")),
    ("ContainerVmsRestarting", (World::crash_repeatedly, "keeps exiting")),
    ("ServiceReplicasMissing", (World::create_service, "0 of 3 replicas")),
    ("ServiceBelowMinimum", (World::create_service, "0 of 3 replicas")),
    ("ServiceRolloutPaused", (World::pause_rollout, "rollout is paused")),
    ("RuleViolated", (World::violate_rule, "required `apart` rule")),
    ("RollingMaintenanceStopped", (World::stop_maintenance, "maintenance has stopped")),
    (
        "PlannerDisagreement",
        (|it| it.report(SchedulerProblem::PlannerDisagreement), "validation rejects"),
    ),
    (
        "ControllerPanicked",
        (
            |it| it.report(SchedulerProblem::ControllerPanicked("services".into())),
            "panic in its services controller",
        ),
    ),
    ("SchedulerDiskLow", (|it| it.report(SchedulerProblem::DiskLow), "2 refuses new work")),
];

#[test]
fn every_alert_has_an_item_in_the_status() {
    let lines = berth_metrics::bundled::RULES.iter().flat_map(|(_, text)| text.lines());
    let alerts: BTreeSet<_> = lines
        .filter_map(|it| it.trim().strip_prefix("- alert: "))
        .map(|it| it.trim_start_matches("Berth"))
        .collect();
    assert_eq!(alerts, ALERTS.iter().map(|(name, _)| *name).collect());
    check(ALERTS.iter().map(|(_, case)| *case));
}

#[test]
fn problems_without_an_alert_of_their_own_are_listed() {
    let cases: [Case; 9] = [
        (|it| it.label(self_check::LEASES_LABEL, "nfs"), "host-1 has no lease on datastore nfs"),
        (|it| it.label(self_check::KEEPER_LABEL, "down"), "risk no-lease/host/host-1"),
        (|it| it.label(self_check::CLOCK_LABEL, "wrong"), "risk clock/host/host-1"),
        (|it| it.report(SchedulerProblem::ClockWrong), "risk clock/scheduler/2"),
        (
            |it| it.report(SchedulerProblem::KeyUnusable(String::new())),
            "risk secret-key/scheduler/2",
        ),
        (
            |it| it.cell.change_availability(|policy| policy.armed = false),
            "risk disarmed/main/host",
        ),
        (World::miss_schedule, "risk no-volume-backup/"),
        (|it| it.shut_down(true), "stopped until host host-1 is back"),
        (World::fail_start_after_shutdown, "its next start failed: no kernel"),
    ];
    check(cases);
}

#[test]
fn container_vm_that_a_disk_error_has_paused_is_critical_and_shown_only_to_its_tenant() {
    let mut world = World::healthy();
    world.label(self_check::PAUSED_LABEL, &vm_id(2).short());
    let items = |tenant| attention::of_tenant(&world.cell.fleet, tenant).0;
    assert!(
        matches!(&items(ENDPOINT)[..], [it] if it.critical && it.summary.starts_with("paused"))
    );
    assert_eq!(items(OTHER_ENDPOINT), []);
}

fn check(cases: impl IntoIterator<Item = Case>) {
    assert_eq!(World::healthy().status(), "");
    for (fault, expected) in cases {
        let mut world = World::healthy();
        fault(&mut world);
        assert!(world.status().contains(expected), "no `{expected}` in:\n{}", world.status());
    }
}

impl World {
    fn healthy() -> World {
        let mut cell = Cell::mobile(3);
        for n in 1..=2 {
            cell.run_under(n, 1, "app=db");
        }
        let member = |id| MemberView {
            id,
            address: String::new(),
            role: MemberRole::Voter,
            running: Some(true),
            behind: None,
            replaces: None,
        };
        let group = Some(ReplicasView { leader: Some(1), items: (1..=3).map(member).collect() });
        let reports =
            [(1, SchedulerReport { takes_backups: true, ..SchedulerReport::default() })].into();
        World { cell, schedulers: Schedulers { group, reports } }
    }

    fn status(&self) -> String {
        let fleet = Arc::new(self.cell.fleet.clone());
        let mut risks = Risks::of(&fleet, &berth_scheduler::protection::assess(&fleet, &|| false));
        risks.add_cell(&fleet, &self.schedulers);
        let problems = attention::of_cell(&fleet, &self.schedulers)
            .0
            .into_iter()
            .map(|it| format!("{} {}", it.name, it.summary));
        Vec::from_iter(
            problems.chain(risks.views(&fleet, None).iter().map(|it| format!("risk {}", it.id))),
        )
        .join("\n")
    }

    fn apply(&mut self, endpoint: EndpointId, body: CommandBody) {
        self.cell.apply_command(command(endpoint, body)).unwrap();
    }

    fn report(&mut self, problem: SchedulerProblem) {
        self.schedulers.reports.entry(2).or_default().problems.insert(problem);
    }

    fn stop_scheduler(&mut self) {
        self.schedulers.group.as_mut().unwrap().items[2].running = Some(false);
    }

    fn judge(&mut self, finding: Finding) {
        let incident = self.cell.silence(1);
        self.apply(ENDPOINT, CommandBody::JudgeHost { incident, finding, evidence: Vec::new() });
    }

    fn change_facts(&mut self, change: impl FnOnce(&mut HostFacts)) {
        let mut facts = Cell::mobile_facts(1);
        change(&mut facts);
        self.cell.host(1, facts);
    }

    fn label(&mut self, name: &str, value: &str) {
        self.change_facts(|it| it.labels.extend([(name.to_owned(), value.to_owned())]));
    }

    fn fill(&mut self) {
        for n in 3..=9 {
            self.cell.run_under(n, 2 + n % 2, "");
        }
    }

    fn overdraw_reserve(&mut self) {
        self.fill();
        let old = self.cell.fleet.cluster(CLUSTER).unwrap().policy.clone();
        let policy = ClusterPolicy { admission: Admission::HostFailures { count: 1 }, ..old };
        self.apply(EndpointId::SYSTEM, CommandBody::SetPolicy { cluster: CLUSTER, policy });
    }

    fn fill_datastore(&mut self) {
        self.change_facts(|it| it.datastores.values_mut().for_each(|it| it.free = Bytes::gib(5)));
    }

    fn break_locks(&mut self) {
        let locks = Locks { hold: Some(false), ..Locks::default() };
        self.change_facts(|it| {
            locks.write_labels(&mut it.labels, &it.datastores[&store_id(100)].name)
        });
    }

    /// The fleet's time is decades before the clock.
    fn miss_schedule(&mut self) {
        self.apply(EndpointId::SYSTEM, set_store(DEFAULT_STORE, Some(any_datastore())));
        self.cell.create_volume(new_volume(1, 100)).unwrap();
        self.cell.create_spec(3, 100, mounting(&[(1, true)]));
        self.cell.run(3, 2);
        let schedule = Some(Box::new(VolumeSchedule {
            selector: selector(""),
            every_minutes: 60,
            keep: 1,
            store: None,
        }));
        self.apply(
            EndpointId::SYSTEM,
            CommandBody::SetVolumeSchedule {
                endpoint: ENDPOINT,
                name: "hourly".to_owned(),
                schedule,
            },
        );
    }

    fn refuse_start(&mut self) {
        self.apply(ENDPOINT, new_container(3, spec(demand())));
        self.cell.place(3, Decision::Nowhere(Explanation::default())).unwrap();
    }

    fn crash_repeatedly(&mut self) {
        self.cell.create_spec(
            3,
            100,
            ContainerSpec { restart: RestartPolicy::Always, ..spec(demand()) },
        );
        self.apply(ENDPOINT, CommandBody::StartContainer { id: vm_id(3) });
        for _ in 0..3 {
            self.cell.time += 1000;
            let epoch = self.place(3);
            self.cell.started(3, 2, epoch);
            self.cell.exited(3, 2, epoch, 1);
        }
    }

    fn place(&mut self, n: u8) -> berth_model::Epoch {
        let epoch = self
            .cell
            .fleet
            .incarnation()
            .epoch_after(self.cell.fleet.container(vm_id(n)).unwrap().epoch);
        self.cell.place(n, Decision::Host { host: host_id(2), epoch }).unwrap();
        epoch
    }

    fn shut_down(&mut self, reboot: bool) {
        self.apply(
            EndpointId::SYSTEM,
            CommandBody::ShutDownHost { host: host_id(1), reboot, policy: None },
        );
        self.cell.exited(1, 1, self.cell.fleet.container(vm_id(1)).unwrap().epoch, 0);
    }

    fn fail_start_after_shutdown(&mut self) {
        self.shut_down(false);
        let (epoch, mut exit) = (self.place(1), exit(128));
        exit.error = "no kernel".to_owned();
        self.cell.observe(
            2,
            Fact::VmStartFailed {
                container: vm_id(1),
                epoch,
                exit,
                finished_at: Timestamp(self.cell.time),
            },
        );
    }

    fn create_service(&mut self) {
        self.cell.create_network(new_network(1)).unwrap();
        self.apply(ENDPOINT, create_web(service_spec(3, template(1, ""))));
    }

    fn pause_rollout(&mut self) {
        self.create_service();
        let spec = service_spec(3, template(2, "a=b"));
        self.apply(
            ENDPOINT,
            service_command(ServiceCommand::Update { id: WEB, version: None, spec }),
        );
        let (version, reason) =
            (self.cell.fleet.service(WEB).unwrap().version(), "a task failed".to_owned());
        self.apply(
            ENDPOINT,
            service_command(ServiceCommand::Advance {
                id: WEB,
                version,
                steps: vec![ServiceStep::Pause { reason }],
            }),
        );
    }

    fn violate_rule(&mut self) {
        self.apply(
            ENDPOINT,
            rule(1, "app=db", RuleKind::Apart { scope: Scope::Host, unless_same: None }),
        );
    }

    fn stop_maintenance(&mut self) {
        let start = RollingStep::Start {
            hosts: vec![host_id(1)],
            options: RollingOptions::DEFAULT,
            reopens_first: false,
        };
        for step in [start, RollingStep::Stop { reason: "a tool failed".to_owned() }] {
            self.apply(EndpointId::SYSTEM, CommandBody::RollMaintenance { cluster: CLUSTER, step });
        }
    }
}
