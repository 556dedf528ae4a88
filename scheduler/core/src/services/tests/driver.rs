//! Plays the leader and the nodes of a test cell. Every step, placement and move that is planned on
//! the current fleet must be accepted, except the creation and start of tasks.
//!
//! The label `fault` makes a task `crash`, `quit`, become `unhealthy`, or `hang` before it is healthy.

use super::*;
use crate::assignment::assignment_for;
use crate::mobility::{Mover, Usage};
use crate::planner::{PlanOutcome, Planner};
use crate::services::{ServicePlan, ServiceStatus, plan, plan_with_sample, status};
use berth_model::change::Answer;
use berth_model::command::{NewNetwork, Planned};
use berth_model::migration::MigrationCost;
use berth_model::service::{NewTask, Service, ServiceStep};
use berth_model::{
    Change, ClusterPolicy, ContainerId, ContainerVm, Fact, Health, HostId, ServiceId, Subnet,
    VmOrder, VmState, Want,
};
use std::net::Ipv4Addr;
use std::sync::Arc;

const IDLE_MS: u64 = 500;
const RETRY_MS: u64 = 5_000;
/// More consecutive ticks with work than this are a livelock.
const BUSY_TICKS_MAX: u32 = 500;

#[derive(Default)]
pub struct Driver {
    pub cell: Cell,
    pub planner: Planner,
    mover: Mover,
    /// After a rejection, no task is created or started before this time.
    retry_at: u64,
    pub tasks_created: u32,
    /// The extremes of [`WEB`] since it first settled.
    pub fewest_ready: u32,
    pub most_active: usize,
}

impl Driver {
    /// A cell whose hosts have room for four tasks each.
    pub fn new(hosts: u8) -> Driver {
        Driver::on(Cell::mobile(hosts))
    }

    pub fn on(mut cell: Cell) -> Driver {
        let subnet = Some(Subnet { address: Ipv4Addr::new(10, 1, 0, 0), prefix: 24 });
        cell.create_network(NewNetwork { subnet, ..new_network(1) }).unwrap();
        Driver { cell, ..Driver::default() }
    }

    /// Creates [`WEB`], and lets it settle.
    pub fn deploy(mut self, spec: ServiceSpec) -> Driver {
        self.cell.apply(create_web(spec)).unwrap();
        self.settle();
        (self.fewest_ready, self.most_active) = (self.status().ready, self.active().len());
        self
    }

    pub fn with_policy(mut self, change: impl FnOnce(&mut ClusterPolicy)) -> Driver {
        let mut policy = self.cell.fleet.cluster(CLUSTER).unwrap().policy.clone();
        change(&mut policy);
        self.apply(CommandBody::SetPolicy { cluster: CLUSTER, policy }).unwrap();
        self
    }

    pub fn update(&mut self, spec: ServiceSpec) {
        let update = ServiceCommand::Update { id: WEB, version: None, spec };
        self.cell.apply(service_command(update)).unwrap();
    }

    /// Replaces the fleet, and the leader's memory with it.
    pub fn elect_leader(&mut self, fleet: Fleet) {
        (self.cell.fleet, self.planner, self.mover) = (fleet, Planner::default(), Mover::default());
    }

    pub fn apply(&mut self, body: CommandBody) -> Answer {
        let answer = self.cell.apply_as_system(body);
        self.fewest_ready = self.fewest_ready.min(self.cell.fleet.ready_replicas(WEB));
        self.most_active = self.most_active.max(self.active().len());
        answer
    }

    /// Applies steps for the service's current version, and returns the first rejection.
    pub fn advance(&mut self, id: ServiceId, steps: Vec<ServiceStep>) -> Option<Rejection> {
        let version = self.cell.fleet.service(id).map_or(0, Service::version);
        let answer = self.apply(service_command(ServiceCommand::Advance { id, version, steps }));
        let Ok(Change::ServiceAdvanced { refused }) = answer else { panic!("{answer:?}") };
        refused.map(|rejection| *rejection)
    }

    pub fn new_task(&mut self, slot: u32, attempt: u32) -> NewTask {
        self.tasks_created += 1;
        let mut bytes = [0xee; 32];
        bytes[1..5].copy_from_slice(&self.tasks_created.to_be_bytes());
        NewTask { id: ContainerId::from_bytes(bytes), slot, attempt }
    }

    /// Reports the exit of a running task.
    pub fn exit(&mut self, container: ContainerId, code: i32) {
        let (epoch, finished_at) = (self.vm(container).epoch, self.now());
        let fact = Fact::VmExited { container, epoch, exit: exit(code), finished_at };
        self.apply(CommandBody::Observe { host: self.host_of(container), facts: vec![fact] })
            .unwrap();
    }

    pub fn settle(&mut self) {
        self.run(120_000);
    }

    pub fn run(&mut self, ms: u64) {
        self.run_with(ms, |_| {});
    }

    /// Runs until `ms` have passed and the cell is idle. Calls `check` before every tick.
    pub fn run_with(&mut self, ms: u64, mut check: impl FnMut(&Fleet)) {
        let (deadline, mut busy) = (self.cell.time + ms, 0);
        loop {
            check(&self.cell.fleet);
            let index = self.cell.index;
            self.tick();
            if self.cell.index > index {
                busy += 1;
                assert!(busy < BUSY_TICKS_MAX, "the cell does not settle: {:?}", self.plan());
            } else if self.cell.time < deadline {
                (self.cell.time, busy) = (self.cell.time + IDLE_MS, 0);
            } else {
                return;
            }
        }
    }

    pub fn now(&self) -> Timestamp {
        Timestamp(self.cell.time)
    }

    pub fn service(&self) -> &Service {
        self.cell.fleet.service(WEB).unwrap()
    }

    pub fn plan(&self) -> ServicePlan {
        plan(&self.cell.fleet, WEB, self.now())
    }

    pub fn status(&self) -> ServiceStatus {
        status(&self.cell.fleet, self.service())
    }

    #[track_caller]
    pub fn assert_converged(&self) {
        assert!(self.status().is_converged, "{:?}", self.status());
    }

    #[track_caller]
    pub fn assert_problem(&self, part: &str) {
        let status = self.status();
        assert!(status.problem.as_ref().is_some_and(|it| it.contains(part)), "{status:?}");
    }

    pub fn vm(&self, id: ContainerId) -> &ContainerVm {
        self.cell.fleet.container(id).unwrap()
    }

    pub fn host_of(&self, id: ContainerId) -> HostId {
        self.vm(id).state.charged().unwrap().0
    }

    /// Returns the tasks of [`WEB`] in one phase, ordered by slot.
    pub fn tasks(&self, phase: TaskPhase) -> Vec<ContainerId> {
        let all = self.cell.fleet.tasks_of(WEB);
        all.filter(|vm| vm.task().unwrap().phase == phase).map(|vm| vm.id).collect()
    }

    pub fn active(&self) -> Vec<ContainerId> {
        self.tasks(TaskPhase::Active)
    }

    /// Returns the number of container VMs on each host.
    pub fn per_host(&self) -> Vec<usize> {
        let fleet = &self.cell.fleet;
        fleet.hosts().map(|host| fleet.placed_on(host.id).count()).collect()
    }

    fn tick(&mut self) {
        if self.cell.fleet.next_expiry().is_some_and(|due| due <= self.now()) {
            self.apply(CommandBody::Release { ids: Vec::new() }).unwrap();
        }
        let (fleet, now) = (self.cell.fleet.clone(), self.now());
        for host in fleet.hosts().filter(|host| host.is_connected()).map(|host| host.id) {
            let orders = assignment_for(&fleet, host).vms;
            let facts = orders.iter().filter_map(|(id, order)| fact_of(&fleet, *id, order, now));
            let facts: Vec<Fact> = facts.collect();
            if !facts.is_empty() {
                self.apply(CommandBody::Observe { host, facts }).unwrap();
            }
        }
        for id in self.cell.fleet.services_with_work() {
            self.control(id);
        }
        self.place();
        let now = self.now();
        for proposal in self.mover.plan(&self.cell.fleet, &Usage::default(), now) {
            self.apply(proposal.command()).unwrap();
        }
        for command in self.mover.plan_clearing(&self.cell.fleet, now) {
            self.apply(command).unwrap();
        }
    }

    fn control(&mut self, id: ServiceId) {
        let (fleet, now) = (&self.cell.fleet, self.now());
        let mut plan = plan(fleet, id, now);
        if plan.needs_sample {
            let sample = task_spec(&fleet.service(id).unwrap().spec.template);
            plan = plan_with_sample(fleet, id, now, Ok(&sample));
        }
        if !plan.steps.is_empty() {
            assert_eq!(self.advance(id, plan.steps.clone()), None, "{plan:?}");
        }
        let Some(service) = self.cell.fleet.service(id).cloned() else { return };
        let mut steps: Vec<_> = plan.start.iter().copied().map(ServiceStep::Start).collect();
        if self.cell.time < self.retry_at && !(steps.is_empty() && plan.add.is_empty()) {
            return;
        }
        for vacancy in &plan.add {
            let task = self.new_task(vacancy.slot, vacancy.attempt);
            steps.push(add_tasks(service.template(vacancy.template).unwrap(), vec![task]));
        }
        let refused = if steps.is_empty() { None } else { self.advance(id, steps) };
        if refused.is_some() {
            self.retry_at = self.cell.time + RETRY_MS;
        }
        let problem = refused.map(|rejection| rejection.to_string()).or(plan.problem);
        if problem != service.problem {
            assert_eq!(self.advance(id, vec![ServiceStep::Report(problem)]), None);
        }
    }

    fn place(&mut self) {
        if self.cell.fleet.unplaced_count() == 0 {
            return;
        }
        let plan = self.planner.plan(&Arc::new(self.cell.fleet.clone()), 0);
        if plan.items.is_empty() {
            return;
        }
        let planned = Planned { at: plan.planned_at, by: 0 };
        let answer = self.apply(CommandBody::Place { planned, items: plan.items });
        let Ok(Change::Placed { items }) = answer else { panic!("{answer:?}") };
        assert!(items.iter().all(Result::is_ok), "{items:?}");
        let fleet = Arc::new(self.cell.fleet.clone());
        self.planner.settle(plan.number, &PlanOutcome::Applied(&items), &fleet, 0);
    }
}

/// Returns a node's next report about one order of its assignment.
fn fact_of(fleet: &Fleet, container: ContainerId, order: &VmOrder, now: Timestamp) -> Option<Fact> {
    let epoch = order.epoch;
    let exited = |code| Fact::VmExited { container, epoch, exit: exit(code), finished_at: now };
    let checked = |health| Fact::VmChecked { container, epoch, health };
    match order.want {
        Want::Stop { .. } => Some(exited(0)),
        Want::Discard => Some(Fact::Discarded { container }),
        Want::Pause(_) | Want::Receive { .. } => None,
        Want::Send { .. } => {
            let open = fleet.migration_of(container)?;
            let number = open.number;
            Some(match open.cancelled.clone() {
                Some(reason) => Fact::VmStayed { container, number, reason },
                None => Fact::VmMoved { container, number, cost: MigrationCost::default() },
            })
        }
        Want::Run(_) => {
            let vm = fleet.container(container)?;
            match vm.labels().get("fault").map(String::as_str) {
                _ if matches!(vm.state, VmState::Starting { .. }) => {
                    Some(Fact::VmStarted { container, epoch, started_at: now })
                }
                _ if vm.health != Some(Health::Starting) => None,
                Some("quit") => Some(exited(0)),
                Some("crash") => Some(exited(1)),
                Some("unhealthy") => Some(checked(Health::Unhealthy)),
                Some(_) => None,
                None => Some(checked(Health::Healthy)),
            }
        }
    }
}
