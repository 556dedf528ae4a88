//! A running scenario: a leader, its hosts and the messages between them, advanced tick by tick.
//!
//! Guarantees: events record the actions of VMs and the decisions of the fleet in chronological
//! order. If a service executes on two hosts after a tick, the scenario fails immediately.

use super::ScenarioError;
use super::host::{Attempt, Datastore, Host, Misbehaviours, ObservedAction};
use super::leader::{Leader, TICK_MS};
use super::scenario::{Event, Layout};
use berth_model::availability::RecoveryState;
use berth_model::command::CommandBody;
use berth_model::migration::{MigrationCost, MigrationNumber};
use berth_model::mobility::{Migration, MigrationMode};
use berth_model::{ContainerId, ContainerVm, Fact, HostId, Resources, Timestamp, VmState};
use berth_node::keeper::decide::RunId;
use berth_node_base::clock::Millis;
use berth_scheduler::Fleet;
use berth_scheduler_core::assignment::assignment_for;
use berth_scheduler_core::detection::watch_for;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

const MIGRATION_MS: Millis = 5000;
/// Interval between the hosts' reports of their VMs' resource usage.
const USAGE_MS: Millis = 5000;

/// The leader and the hosts of one running scenario.
pub struct ScenarioWorld {
    pub leader: Leader,
    pub hosts: Vec<Host>,
    pub misbehaviours: Misbehaviours,
    /// Measured resource usage of each container VM.
    pub used: BTreeMap<ContainerId, Resources>,
    pub events: Vec<Event>,
    datastore: Datastore,
    /// Live migrations that the simulated hosts have already completed or failed, so that none is
    /// finished twice.
    decided: BTreeSet<MigrationNumber>,
    /// The fleet state from which scenario events and host assignments were last derived.
    dispatched: Arc<Fleet>,
}

impl ScenarioWorld {
    /// Registers the hosts with the fleet, and marks unreachable hosts as unresponsive.
    pub fn new(mut leader: Leader, hosts: Vec<Host>) -> Result<ScenarioWorld, ScenarioError> {
        for host in &hosts {
            leader.apply(CommandBody::HostSeen {
                host: host.id,
                facts: Box::new(host.facts.clone()),
            })?;
        }
        for host in hosts.iter().filter(|host| !host.is_reachable()) {
            leader.apply(CommandBody::HostSilent { host: host.id })?;
        }
        Ok(ScenarioWorld {
            dispatched: Arc::clone(&leader.fleet),
            leader,
            hosts,
            misbehaviours: Misbehaviours::new(),
            used: BTreeMap::new(),
            events: Vec::new(),
            datastore: Datastore::default(),
            decided: BTreeSet::new(),
        })
    }

    /// Advances the hosts by one tick. Reachable hosts report to the leader.
    pub fn tick_hosts(&mut self) -> Result<(), ScenarioError> {
        let now = self.leader.now;
        self.settle_migrations();
        for position in 0..self.hosts.len() {
            let host = &mut self.hosts[position];
            host.run_keeper(&mut self.datastore, now);
            let id = host.id;
            for (run, action) in host.run(&mut self.misbehaviours, now) {
                match action {
                    ObservedAction::Started => self.record_event("started", run.container, &[id]),
                    ObservedAction::Stopped => self.record_event("stopped", run.container, &[id]),
                    // A failed VM start records no scenario event, because the reference HA manager
                    // records none either.
                    ObservedAction::Failed => {}
                }
            }
            self.report(position)?;
        }
        self.check_single_instance()
    }

    /// Runs one leader tick, and sends updates to the hosts that have a session.
    pub fn tick_leader(&mut self) -> Result<(), ScenarioError> {
        let hosts = &self.hosts;
        self.leader.lead(|id| hosts.iter().any(|host| host.id == id && host.in_session))?;
        let (fleet, now) = (Arc::clone(&self.leader.fleet), self.leader.now);
        let has_changed = fleet.index() > self.dispatched.index();
        let uninformed = self.leader.detector.take_changed_witnesses();
        for host in self.hosts.iter_mut().filter(|host| host.in_session) {
            if has_changed {
                host.apply_assignment(&assignment_for(&fleet, host.id), &self.misbehaviours, now);
            }
            if has_changed || uninformed.contains(&host.id) {
                let watched = self.leader.detector.watched_by(host.id);
                host.watch = watch_for(&fleet, host.id, watched).unwrap_or_default();
            }
        }
        if has_changed {
            let before = std::mem::replace(&mut self.dispatched, Arc::clone(&fleet));
            self.record_decisions(&before, &fleet);
        }
        self.leader.now += TICK_MS;
        Ok(())
    }

    /// Returns the services that are actually running, according to the hosts.
    pub fn layout(&self) -> Layout {
        let mut layout = Layout::new();
        for host in &self.hosts {
            let serving = host.runs.iter().filter(|(_, run)| run.serves());
            layout.extend(
                serving.map(|(id, _)| (self.name_of(id.container), host.facts.name.clone())),
            );
        }
        layout
    }

    fn report(&mut self, position: usize) -> Result<(), ScenarioError> {
        let ScenarioWorld { leader, hosts, datastore, used, .. } = self;
        let (host, now) = (&mut hosts[position], leader.now);
        if !host.is_reachable() {
            host.end_session();
            return Ok(());
        }
        if !std::mem::replace(&mut host.in_session, true) {
            leader.apply(CommandBody::HostSeen {
                host: host.id,
                facts: Box::new(host.facts.clone()),
            })?;
        }
        leader.liveness.record_heartbeat(host.id);
        if !host.outbox.is_empty() {
            leader.apply(CommandBody::Observe {
                host: host.id,
                facts: std::mem::take(&mut host.outbox),
            })?;
        }
        let observations = host.witness(datastore, now);
        leader.detector.record_observations(host.id, &observations, now);
        if now.is_multiple_of(USAGE_MS) {
            let serving = host.runs.iter().filter(|(_, run)| run.serves());
            let samples =
                serving.filter_map(|(id, _)| Some((id.container, *used.get(&id.container)?)));
            leader.usage.note(&leader.fleet, host.id, &samples.collect::<Vec<_>>(), Timestamp(now));
        }
        Ok(())
    }

    /// Finishes live migrations that have run for `MIGRATION_MS`. A migration succeeds only if both
    /// hosts are reachable.
    fn settle_migrations(&mut self) {
        let (fleet, now) = (Arc::clone(&self.leader.fleet), self.leader.now);
        for migration in fleet.migrations().filter(|one| one.manner == MigrationMode::Live) {
            let &Migration { number, container, epoch, from, to, since, .. } = migration;
            if now < since.0 + MIGRATION_MS || !self.decided.insert(number) {
                continue;
            }
            let id = RunId { container, epoch };
            let mut ends: Vec<&mut Host> =
                self.hosts.iter_mut().filter(|host| host.id == from || host.id == to).collect();
            ends.sort_by_key(|host| host.id == to);
            let [source, target] = &mut ends[..] else { continue };
            let can_migrate =
                migration.cancelled.is_none() && source.is_reachable() && target.is_reachable();
            let misbehaviours = self.misbehaviours.entry(container).or_default();
            let run = source.runs.get(&id).copied().filter(|run| can_migrate && run.serves());
            if let Some(run) =
                run.filter(|_| !misbehaviours.fails(Attempt::Migration, &source.facts.name))
            {
                source.runs.remove(&id);
                target.runs.insert(id, run);
                target.outbox.push(Fact::VmMoved {
                    container,
                    number,
                    cost: MigrationCost::default(),
                });
                self.record_event("started", container, &[to]);
            } else {
                let stayed = Fact::VmStayed { container, number, reason: "it failed".to_owned() };
                ends.iter_mut().for_each(|host| host.outbox.insert(0, stayed.clone()));
            }
        }
    }

    fn check_single_instance(&self) -> Result<(), ScenarioError> {
        let mut executing = BTreeMap::new();
        for host in &self.hosts {
            for (id, _) in host.runs.iter().filter(|(_, run)| run.executes()) {
                if let Some(other) = executing.insert(id.container, &host.facts.name) {
                    let (service, second) = (self.name_of(id.container), self.second());
                    let both = format!("{other} and {}", host.facts.name);
                    return Err(ScenarioError::Broken(format!(
                        "(a) {service} runs on {both} at second {second}"
                    )));
                }
            }
        }
        Ok(())
    }

    fn record_decisions(&mut self, before: &Fleet, fleet: &Fleet) {
        let proved = |fleet: &Fleet, number| {
            let casualties =
                fleet.incident(number).into_iter().flat_map(|one| one.casualties.values());
            casualties.filter(|casualty| casualty.proof.is_some()).count()
        };
        for incident in
            fleet.incidents().filter(|one| proved(fleet, one.number) > proved(before, one.number))
        {
            let names = vec![incident.host_name.clone()];
            self.events.push(Event { second: self.second(), what: "fenced".to_owned(), names });
        }
        for one in fleet.migrations().filter(|one| before.migration(one.number).is_none()) {
            let what = if one.manner == MigrationMode::Live { "migrate" } else { "relocate" };
            self.record_event(what, one.container, &[one.from, one.to]);
        }
        for vm in fleet.containers() {
            if let Some(older) = before.container(vm.id) {
                self.record_change(fleet, older, vm);
            }
        }
        for (host, _) in fleet.drains() {
            for id in
                fleet.frozen_on(host).filter(|id| before.frozen_on(host).all(|other| other != *id))
            {
                self.record_event("freeze", id, &[]);
            }
        }
    }

    fn record_change(&mut self, fleet: &Fleet, older: &ContainerVm, vm: &ContainerVm) {
        if let (Some(from), Some(to)) = (older.last_host, vm.last_host)
            && from != to
            && vm.epoch != older.epoch
        {
            let fate = fleet.casualty(vm.id).map(|(_, casualty)| casualty.fate);
            if matches!(fate, Some(RecoveryState::Restarting { .. })) {
                self.record_event("recover", vm.id, &[from, to]);
            } else if !vm.failed_on.is_empty() {
                self.record_event("relocate", vm.id, &[from, to]);
            }
        }
        let has_failed = matches!(&vm.state, VmState::Exited { exit, .. } if exit.code == 1);
        if has_failed && vm.restarts.due.is_none() && vm.state != older.state {
            self.record_event("error", vm.id, &[]);
        }
    }

    fn record_event(&mut self, what: &str, id: ContainerId, hosts: &[HostId]) {
        let hosts = hosts.iter().filter_map(|id| self.leader.fleet.host(*id));
        let names =
            std::iter::once(self.name_of(id)).chain(hosts.map(|host| host.facts.name.clone()));
        let event = Event { second: self.second(), what: what.to_owned(), names: names.collect() };
        self.events.push(event);
    }

    fn name_of(&self, id: ContainerId) -> String {
        self.leader.fleet.container(id).map_or_else(|| id.to_string(), |vm| vm.name.clone())
    }

    /// Returns the current time in seconds, rounded up so that recovery times are never
    /// understated.
    fn second(&self) -> u64 {
        self.leader.now.div_ceil(1000)
    }
}
