//! Simulates a change on a copy of the fleet, with the production planner and mover, and with nodes
//! that carry out every order immediately.
//!
//! Does not: start migrations other than for drains, or model failed starts.

use crate::fleet::{FileServerStep, Fleet};
use crate::mobility::{EvacuationStep, Mover, plan_evacuation};
use crate::placement::PlacementIndex;
use crate::planner::{PlanOutcome, Planner};
use berth_model::change::Answer;

use berth_model::command::{Decision, Planned, Principal};
use berth_model::disk_copy::DiskCopyReport;
use berth_model::migration::MigrationCost;
use berth_model::mobility::MigrationMode;
use berth_model::volume::{JobReport, JobState, VolumeWork};
use berth_model::{
    Change, Command, CommandBody, ContainerId, ContainerVm, EndpointId, Exit, Fact, Health, HostId,
    HostState, RequestId, Timestamp, Victim, VmState,
};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

const STEP_MS: u64 = 1000;
/// Time by which the simulated clock jumps when a drain makes no progress. Exceeds both the
/// migration planner's longest back-off and its wait for a system VM that is in use.
const PAUSE_MS: u64 = 3_600_000;
/// Maximum number of simulation steps, as a guard against endless loops. Real failovers and drains
/// take a few steps per wave of restarts or moves.
pub(super) const STEPS_MAX: u32 = 10_000;

pub(super) struct Simulation<'a> {
    pub fleet: Arc<Fleet>,
    /// The victims that each container VM has preempted.
    pub victims: BTreeMap<ContainerId, Vec<Victim>>,
    planner: Planner,
    /// The simulated cell's time. To keep reservations from expiring, it advances only as needed to
    /// reach delayed restarts.
    time: Timestamp,
    /// Container VMs for which the simulated nodes may have a state change to report.
    changed: BTreeSet<ContainerId>,
    pub is_cancelled: &'a dyn Fn() -> bool,
}

impl<'a> Simulation<'a> {
    pub fn of(fleet: Arc<Fleet>) -> Self {
        let migrating = fleet.migrations().map(|migration| migration.container);
        let changed = migrating.chain(fleet.recovering().map(|vm| vm.id)).collect();
        let (time, planner) = (fleet.time(), Planner::default());
        Simulation {
            fleet,
            victims: BTreeMap::new(),
            planner,
            time,
            changed,
            is_cancelled: &|| false,
        }
    }

    /// Makes the simulation stop early, with a meaningless result, once `is_cancelled` returns true.
    pub fn unless(self, is_cancelled: &'a dyn Fn() -> bool) -> Self {
        Simulation { is_cancelled, ..self }
    }

    /// Reuses the placement index of an earlier simulation of the same fleet.
    pub fn with_index(self, index: PlacementIndex) -> Self {
        Simulation { planner: Planner::with_index(index, &self.fleet), ..self }
    }

    pub fn apply(&mut self, endpoint: EndpointId, body: CommandBody) -> Answer {
        let command =
            Command::new(Principal::Local, endpoint, RequestId::from_bytes([0; 16]), body);
        let before = Arc::clone(&self.fleet);
        let answer = Arc::make_mut(&mut self.fleet).apply(before.index() + 1, self.time, command);
        self.changed.extend(self.fleet.containers_changed(&before).map(|(id, _)| id));
        answer
    }

    /// Applies an operator's command. A rejected command changes nothing, as in the real cell.
    pub fn command(&mut self, body: CommandBody) {
        self.commands([body]);
    }

    /// Like `command` for each, but copies the changed parts of the fleet only once.
    pub fn commands(&mut self, all: impl IntoIterator<Item = CommandBody>) {
        let before = Arc::clone(&self.fleet);
        for body in all {
            let command = Command::new(
                Principal::Local,
                EndpointId::SYSTEM,
                RequestId::from_bytes([0; 16]),
                body,
            );
            let fleet = Arc::make_mut(&mut self.fleet);
            let _ = fleet.apply(fleet.index() + 1, self.time, command);
        }
        self.changed.extend(self.fleet.containers_changed(&before).map(|(id, _)| id));
    }

    /// Lets the nodes finish the open migrations and moves of volumes, and delete the disks that these leave.
    pub fn finish_moves(&mut self) {
        self.changed.extend(self.fleet.migrations().map(|it| it.container));
        while self.report() | self.finish_copies(&Arc::clone(&self.fleet)) {}
    }

    /// Ends the offline copies and the moves of volumes that were open in `earlier`. Returns whether any ended.
    fn finish_copies(&mut self, earlier: &Fleet) -> bool {
        let copies = earlier.offline_copies().map(|it| {
            let (container, number, sent) = (it.container, it.number, berth_model::Bytes::ZERO);
            CommandBody::ReportDiskCopy(DiskCopyReport::Copied { container, number, sent })
        });
        let moving = earlier.busy_volumes().filter(|it| {
            matches!(it.work(), Some(VolumeWork::Move { .. } | VolumeWork::Clear { .. }))
        });
        let moves = moving.filter_map(|volume| {
            let state = JobState::Done { note: String::new() };
            let report = Box::new(JobReport { state, snapshots: None });
            Some(CommandBody::TellVolumeJob {
                id: volume.id,
                since: volume.job.as_ref()?.since,
                report,
            })
        });
        self.try_all(copies.chain(moves))
    }

    /// Returns whether any command has had an effect.
    fn try_all(&mut self, all: impl IntoIterator<Item = CommandBody>) -> bool {
        let answers = all.into_iter().map(|it| self.apply(EndpointId::SYSTEM, it));
        answers.filter(|it| !matches!(it, Ok(Change::Nothing) | Err(_))).count() > 0
    }

    /// Starts the next moves of the stopped container VMs and the volumes of drained clusters.
    fn evacuate(&mut self, now: Timestamp) -> bool {
        let (fleet, mut is_busy) = (Arc::clone(&self.fleet), false);
        for cluster in fleet.clusters() {
            for (_, step) in plan_evacuation(&self.fleet, cluster.id, now) {
                if let EvacuationStep::Start(command) = step {
                    is_busy |= self.try_all([*command]);
                }
            }
        }
        is_busy
    }

    /// Runs the planner once. Returns whether it had any work.
    pub fn plan(&mut self) -> bool {
        if self.fleet.unplaced_count() == 0 || self.fleet.roll_call().is_some() {
            return false;
        }
        let plan = self.planner.plan(&self.fleet, 0);
        if plan.items.is_empty() {
            return plan.more;
        }
        for item in &plan.items {
            if let Decision::Displace { victims, .. } = &item.decision {
                self.victims.entry(item.container).or_default().extend(victims);
            }
        }
        let place = CommandBody::Place {
            planned: Planned { at: plan.planned_at, by: 0 },
            items: plan.items,
        };
        let Ok(Change::Placed { items }) = self.apply(EndpointId::SYSTEM, place) else {
            return false;
        };
        self.planner.settle(plan.number, &PlanOutcome::Applied(&items), &self.fleet, 0);
        true
    }

    /// Runs the planner until it is idle, because a plan takes far less time than a start.
    fn plan_all(&mut self) -> bool {
        (0..STEPS_MAX).take_while(|_| self.plan()).count() > 0
    }

    /// Runs the nodes and the planner until `is_done` returns true or there is no more progress.
    pub fn run_until(&mut self, is_done: impl Fn(&Fleet) -> bool) {
        for step in 0..STEPS_MAX {
            if is_done(&self.fleet) || (self.is_cancelled)() {
                return;
            }
            // The leader plans before it looks for further runs to fence.
            let is_busy = (step == 0 || self.fence())
                | self.report()
                | self.reconcile_file_servers(false)
                | self.finish_copies(&Arc::clone(&self.fleet))
                | self.plan_all();
            if !(is_busy || self.await_restart() || self.reconcile_file_servers(true)) {
                return;
            }
        }
    }

    /// Runs the simulated nodes, the placement planner and the migration planner until `hosts` are
    /// empty or there is no more progress. Their drain or shutdown must have begun.
    pub fn drain(&mut self, hosts: &[HostId]) {
        for host in hosts {
            self.changed.extend(self.fleet.placed_on(*host).map(|vm| vm.id));
        }
        let (mut mover, mut now, mut has_paused) = (Mover::default(), self.time, false);
        for _ in 0..STEPS_MAX {
            if (self.is_cancelled)() {
                return;
            }
            now.0 += STEP_MS;
            // Every move takes one step, and holds its place in the cluster's limits for that long.
            let (mut is_busy, earlier) = (self.report(), Arc::clone(&self.fleet));
            is_busy |= self.reconcile_file_servers(has_paused)
                | self.evacuate(now)
                | self.finish_copies(&earlier)
                | self.plan_all();
            for proposal in mover.plan_drains(&self.fleet, now) {
                self.changed.extend(proposal.moves.iter().map(|one| one.container));
                is_busy |= self.apply(EndpointId::SYSTEM, proposal.command()).is_ok();
            }
            for command in mover.plan_clearing(&self.fleet, now) {
                is_busy |= self.apply(EndpointId::SYSTEM, command).is_ok();
            }
            let is_empty = |host: &HostId| {
                self.fleet.host(*host).is_none_or(|it| self.fleet.load_of_host(it).placed == 0)
            };
            if !is_busy && (has_paused || hosts.iter().all(is_empty)) {
                return;
            }
            has_paused = !is_busy;
            now.0 += if has_paused { PAUSE_MS } else { 0 };
        }
    }

    /// Moves the reservations off dead hosts. That can release the container VMs that rules bind to them.
    pub fn move_reservations(&mut self, hosts: &[HostId]) {
        let (mut mover, mut now) = (Mover::default(), self.time);
        while hosts.iter().any(|host| self.fleet.reservations_on(*host).next().is_some()) {
            now.0 += PAUSE_MS;
            if !self.try_all(mover.plan_clearing(&self.fleet, now)) {
                return;
            }
            self.run_until(|_| false);
        }
    }

    pub fn into_index(self) -> PlacementIndex {
        self.planner.into_index(&self.fleet)
    }

    /// Advances the simulated clock to the next delayed restart of a container VM whose host was
    /// lost. A restart may be delayed to wait for the VM's dependencies. Returns false if no
    /// restart is delayed.
    fn await_restart(&mut self) -> bool {
        let due = self.fleet.recovering().filter_map(|vm| vm.restarts.due).min();
        let Some(due) = due.filter(|due| *due > self.time) else { return false };
        self.time = due;
        self.command(CommandBody::Release { ids: Vec::new() });
        true
    }

    /// Fences those container VMs on dead hosts that have since become eligible for failover, for
    /// example because another VM under the same placement rule failed over. Returns whether any VM
    /// was fenced.
    fn fence(&mut self) -> bool {
        let before = Arc::clone(&self.fleet);
        let due =
            before.silences().filter(|it| it.off.is_some() && before.to_fence(it).next().is_some());
        let fenced = due.map(|it| {
            self.apply(EndpointId::SYSTEM, CommandBody::FenceHost { incident: it.number })
        });
        fenced.filter(Result::is_ok).count() > 0
    }

    /// Reconciles the file servers of shared volumes, as the leader's controller does. That
    /// controller stops unused servers only after a delay, so they are stopped only if
    /// `stops_unused` is set. Returns whether any container VM changed.
    fn reconcile_file_servers(&mut self, stops_unused: bool) -> bool {
        let before = Arc::clone(&self.fleet);
        for volume in before.shared_volumes() {
            let step = before.file_server_step(volume, self.time);
            if step.is_some_and(|step| stops_unused || step != FileServerStep::Stop) {
                self.command(CommandBody::ReconcileFileServer { volume });
            }
        }
        self.fleet.containers_changed(&before).next().is_some()
    }

    /// Simulates the nodes' reports of VM state changes. Returns whether any node reported a
    /// change.
    fn report(&mut self) -> bool {
        let mut reports: BTreeMap<HostId, Vec<Fact>> = BTreeMap::new();
        let changed = std::mem::take(&mut self.changed);
        for vm in changed.iter().filter_map(|id| self.fleet.container(*id)) {
            let host = vm.state.charged().and_then(|(host, _)| self.fleet.host(host));
            let host = host.filter(|host| matches!(host.state, HostState::Connected { .. }));
            if let Some((host, fact)) = host.zip(self.next_fact(vm)) {
                reports.entry(host.id).or_default().push(fact);
            }
        }
        let (has_any, before) = (!reports.is_empty(), Arc::clone(&self.fleet));
        for (host, container, _) in before.leftovers() {
            let runs_on = || Some(before.container(container)?.state.charged()?.0);
            if before.host(host).is_some_and(|it| it.is_connected()) && runs_on() != Some(host) {
                reports.entry(host).or_default().push(Fact::Discarded { container });
            }
        }
        self.commands(
            reports.into_iter().map(|(host, facts)| CommandBody::Observe { host, facts }),
        );
        has_any || self.fleet.has_other_leftovers(&before)
    }

    fn next_fact(&self, vm: &ContainerVm) -> Option<Fact> {
        let (container, epoch) = (vm.id, vm.epoch);
        if let Some(open) =
            self.fleet.migration_of(container).filter(|it| it.manner == MigrationMode::Live)
        {
            let number = open.number;
            Some(match open.cancelled.clone() {
                Some(reason) => Fact::VmStayed { container, number, reason },
                None => Fact::VmMoved { container, number, cost: MigrationCost::default() },
            })
        } else if vm.state.is_stopping() {
            let exit = Exit { code: 0, oom_killed: false, error: String::new() };
            Some(Fact::VmExited { container, epoch, exit, finished_at: self.time })
        } else if matches!(vm.state, VmState::Starting { .. }) {
            Some(Fact::VmStarted { container, epoch, started_at: self.time })
        } else {
            let check = Fact::VmChecked { container, epoch, health: Health::Healthy };
            (vm.health == Some(Health::Starting)).then_some(check)
        }
    }
}

/// The placement of a container VM that is on a host.
pub(super) fn placement_of(vm: &ContainerVm) -> Option<berth_model::Placement> {
    let (host, _) = vm.state.charged()?;
    let disks = vm.spec.demand.disks.iter().filter_map(|disk| disk.datastore).collect();
    Some(berth_model::Placement { host, numa: vm.numa, delta: vm.datastore, disks })
}
