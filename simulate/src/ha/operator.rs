//! The simulated operator, which executes a scenario's commands by switching hosts on and off and
//! sending commands to the cell.
//!
//! Guarantees: a command that the cell refuses is skipped, as the reference HA manager would skip
//! it. A stopped container VM has no host, so the operator starts it on the host that the scenario
//! names. The planner chooses the host instead if rules forbid the named host or the policy
//! rebalances on every start.

use super::host::{DATASTORE, Host};
use super::leader::Leader;
use super::scenario::{
    HostOrder, Layout, Order, Scenario, Service, ServiceOrder, Size, State, Switch,
};
use super::world::ScenarioWorld;
use super::{ScenarioError, translate};
use crate::{cell, synthetic};
use berth_model::availability::AvailabilityPolicy;
use berth_model::command::{CommandBody, Decision, NewContainer, NewRule, PlaceItem, Planned};
use berth_model::container::StopOrder;
use berth_model::mobility::{Cause, MigrationReason};
use berth_model::{ContainerId, HostId, Resources, RuleId, VmState};
use berth_node_base::clock::Millis;
use berth_scheduler_core::mobility::moves_for;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Time for which a rebooting host stays powered off.
const REBOOT_MS: Millis = 20_000;
const SIGTERM: u8 = 15;

pub struct Operator<'a> {
    pub world: ScenarioWorld,
    scenario: &'a Scenario,
    services: BTreeMap<String, ManagedService>,
    armed: bool,
    /// Hosts to power off once no container VM is placed on them. The value is true if the host
    /// should then reboot.
    shutting_down: BTreeMap<HostId, bool>,
    /// Rebooting hosts, each with the time at which it powers on again.
    booting: BTreeMap<HostId, Millis>,
    /// Number of entries of `world.events` that the operator has already processed.
    events_processed: usize,
}

struct ManagedService {
    id: ContainerId,
    service: Service,
    size: Size,
    used: Size,
    /// Whether the service should be started as soon as the cell can start it.
    start_pending: bool,
    /// Whether the service was already running on its node when it was added to the reference HA
    /// manager.
    already_running: bool,
    /// Whether a scenario command has requested a move of this service to another host, and no
    /// migration or relocation event has followed yet.
    move_requested: bool,
}

impl<'a> Operator<'a> {
    /// Sets up the scenario's hosts, image, policy and rules.
    pub fn new(scenario: &'a Scenario) -> Result<Operator<'a>, ScenarioError> {
        let hosts = (0..).zip(&scenario.hosts).map(|(number, (name, config))| {
            let mut host = Host::new(cell::host_id(number), translate::facts(name, config.size));
            host.set_power(config.power == Switch::On, 0);
            host.network &= config.network == Switch::On;
            host
        });
        let mut world = ScenarioWorld::new(
            Leader::bootstrap(translate::cluster_policy(scenario))?,
            hosts.collect(),
        )?;
        world.leader.apply(CommandBody::RecordImage(Box::new(synthetic::image(DATASTORE))))?;
        for (number, spec) in (1_u128..).zip(scenario.enabled_rules().flat_map(translate::rules)) {
            let (id, name) = (RuleId::from_bytes(number.to_be_bytes()), format!("rule-{number}"));
            let rule = NewRule { id, name, spec, labels: BTreeMap::new() };
            world.leader.apply(CommandBody::CreateRule(Box::new(rule)))?;
        }
        let (services, shutting_down, booting) = Default::default();
        let mut operator = Operator {
            world,
            scenario,
            services,
            armed: true,
            shutting_down,
            booting,
            events_processed: 0,
        };
        for (name, service) in &scenario.services {
            operator.add(name, service, false);
        }
        operator.set_policy()?;
        Ok(operator)
    }

    pub fn services(&self) -> impl Iterator<Item = &String> {
        self.services.keys()
    }

    pub fn execute(&mut self, round: &[Order]) -> Result<(), ScenarioError> {
        for order in round {
            match order {
                Order::Delay(_) => {}
                Order::Host(name, order) => self.command_host(name, *order)?,
                Order::Service(name, order) => self.command_service(name, order)?,
                Order::Arm(armed) => self.armed = *armed,
                Order::Election => {
                    let leader = &mut self.world.leader;
                    *leader = Leader::elected(Arc::clone(&leader.fleet), leader.now);
                    self.world.hosts.iter_mut().for_each(Host::end_session);
                }
                Order::Foreign(why) => return Err(ScenarioError::Unsupported(why.clone())),
            }
        }
        self.set_policy()
    }

    /// Advances the world by one tick, and performs any deferred operator actions.
    pub fn tick(&mut self) -> Result<(), ScenarioError> {
        self.switch_hosts();
        self.world.tick_hosts()?;
        self.create()?;
        self.start()?;
        self.world.tick_leader()?;
        self.follow_events()
    }

    /// Sets the cluster's availability policy.
    ///
    /// A scenario may exempt a service from HA (state `Ignored`), but berth sets failover per
    /// container VM with a label that cannot change after creation. If all services are ignored, HA
    /// is disarmed for the whole cluster. If only some are, the scenario becomes unsupported as
    /// soon as berth moves or recovers an ignored service on its own.
    fn set_policy(&mut self) -> Result<(), ScenarioError> {
        let is_needed = self.services.values().any(|one| one.service.state != State::Ignored);
        let armed = self.armed && (is_needed || self.services.is_empty());
        let policy =
            Box::new(AvailabilityPolicy { armed, ..translate::availability(self.scenario) });
        let leader = &mut self.world.leader;
        let cluster = leader.fleet.clusters().next().map(|cluster| cluster.id);
        cluster
            .map(|cluster| leader.apply(CommandBody::SetAvailability { cluster, policy }))
            .transpose()?;
        Ok(())
    }

    fn follow_events(&mut self) -> Result<(), ScenarioError> {
        let events_processed =
            std::mem::replace(&mut self.events_processed, self.world.events.len());
        for event in &self.world.events[events_processed..] {
            let Some((name, one)) =
                self.services.iter_mut().find(|(name, _)| event.has_subject(name))
            else {
                continue;
            };
            if let Some(host) = event.started_on() {
                one.service.node.clone_from(host);
            }
            let is_unrequested = event.what == "recover"
                || event.is_move() && !std::mem::take(&mut one.move_requested);
            if is_unrequested && one.service.state == State::Ignored {
                return Err(ScenarioError::Unsupported(format!(
                    "{name} is ignored or deleted while it runs; berth.ha=off can be set only \
                     when a container is created"
                )));
            }
        }
        Ok(())
    }

    fn command_host(&mut self, name: &str, order: HostOrder) -> Result<(), ScenarioError> {
        let ScenarioWorld { hosts, leader, .. } = &mut self.world;
        let found =
            hosts.iter_mut().find(|host| host.facts.name == name).ok_or_else(|| unknown(name))?;
        let host = found.id;
        match order {
            HostOrder::Power(on) => found.set_power(on, leader.now),
            HostOrder::Network(on) => found.network = on,
            HostOrder::Datastore(on) => found.reaches_datastore = on,
            HostOrder::RestartNode => found.end_session(),
            HostOrder::Maintenance(true) => drop(leader.apply(CommandBody::DrainHost { host })?),
            HostOrder::Maintenance(false) => {
                leader.apply(CommandBody::SetMaintenance { host, maintenance: false })?;
            }
            HostOrder::ShutDown { reboot } => {
                // The fleet refuses to shut down an unresponsive host, and the scenario's command
                // is then skipped.
                if leader.apply(CommandBody::ShutDownHost { host, reboot, policy: None }).is_ok() {
                    self.shutting_down.insert(host, reboot);
                }
            }
        }
        Ok(())
    }

    fn switch_hosts(&mut self) {
        let ScenarioWorld { hosts, leader, .. } = &mut self.world;
        for host in hosts {
            let is_empty = |_: &&bool| leader.fleet.placed_on(host.id).next().is_none();
            if let Some(&reboot) = self.shutting_down.get(&host.id).filter(is_empty) {
                self.shutting_down.remove(&host.id);
                self.booting.extend(reboot.then_some((host.id, leader.now + REBOOT_MS)));
                host.set_power(false, leader.now);
            } else if self.booting.get(&host.id) == Some(&leader.now) {
                host.set_power(true, leader.now);
            }
        }
    }

    fn add(&mut self, name: &str, service: &Service, already_running: bool) {
        let mut id = [0; 32];
        id[..8].copy_from_slice(&(self.services.len() as u64 + 1).to_be_bytes());
        let size_in = |sizes: &BTreeMap<String, Size>| sizes.get(name).copied().unwrap_or_default();
        let (size, used) =
            (size_in(&self.scenario.static_usage), size_in(&self.scenario.measured_usage));
        let (id, service) = (ContainerId::from_bytes(id), service.clone());
        let new = ManagedService {
            id,
            service: Service::default(),
            size,
            used,
            start_pending: false,
            already_running,
            move_requested: false,
        };
        let one = self.services.entry(name.to_owned()).or_insert(new);
        (one.start_pending, one.service) = (service.state == State::Started, service);
    }

    fn command_service(&mut self, name: &str, order: &ServiceOrder) -> Result<(), ScenarioError> {
        if let ServiceOrder::Add { service, runs } = order {
            self.add(name, service, *runs);
        }
        let one = self.services.get_mut(name).ok_or_else(|| unknown(name))?;
        let (id, leader) = (one.id, &mut self.world.leader);
        let is_created = leader.fleet.container(id).is_some();
        match order {
            ServiceOrder::Add { .. } => {}
            ServiceOrder::Become(state @ (State::Started | State::Ignored)) => {
                (one.service.state, one.start_pending) = (*state, *state == State::Started);
            }
            ServiceOrder::Become(State::Stopped) => one.stop(leader, None)?,
            ServiceOrder::Stop { grace_seconds } => {
                one.stop(
                    leader,
                    Some(StopOrder { signal: SIGTERM, grace_seconds: Some(*grace_seconds) }),
                )?;
            }
            ServiceOrder::Move { to, cold } => {
                let host = leader
                    .fleet
                    .hosts()
                    .find(|host| host.facts.name == *to)
                    .ok_or_else(|| unknown(to))?;
                if let Ok(moves) = moves_for(&leader.fleet, id, Some(host.id), *cold) {
                    leader.apply(CommandBody::Migrate {
                        moves,
                        reason: MigrationReason::new(Cause::Operator, ""),
                    })?;
                    one.move_requested = true;
                } else if one.service.state == State::Stopped {
                    one.service.node.clone_from(to);
                }
            }
            ServiceOrder::Resize(_) if is_created => {
                let why = format!(
                    "`service {name} set-static-stats` resizes an existing VM; container VMs keep \
                     their memory"
                );
                return Err(ScenarioError::Unsupported(why));
            }
            ServiceOrder::Resize(size) => one.size = size.or(one.size),
            ServiceOrder::Use(used) => {
                one.used = used.or(one.used);
                self.world.used.insert(id, translate::resources(one.used, Resources::default()));
            }
        }
        Ok(())
    }

    fn create(&mut self) -> Result<(), ScenarioError> {
        let ScenarioWorld { leader, misbehaviours, used, .. } = &mut self.world;
        if leader.fleet.containers().count() == self.services.len() {
            return Ok(());
        }
        for (name, one) in &self.services {
            if leader.fleet.container(one.id).is_none() {
                let (id, spec) = (one.id, translate::spec(name, &one.service, one.size));
                let new = NewContainer {
                    id,
                    name: name.clone(),
                    spec,
                    labels: BTreeMap::new(),
                    reservation: None,
                };
                leader.apply(CommandBody::CreateContainer(Box::new(new)))?;
                misbehaviours.insert(id, translate::misbehaviour(name));
                used.insert(id, translate::resources(one.used, Resources::default()));
            }
        }
        Ok(leader.place()?)
    }

    fn start(&mut self) -> Result<(), ScenarioError> {
        let leader = &mut self.world.leader;
        let mut starting = Layout::new();
        for (name, one) in self.services.iter_mut().filter(|(_, one)| one.start_pending) {
            match leader.fleet.container(one.id).map(|vm| &vm.state) {
                Some(VmState::Pending { .. }) | None => continue,
                Some(
                    VmState::Starting { stop: Some(_), .. }
                    | VmState::Running { stop: Some(_), .. },
                ) => continue,
                Some(VmState::Created | VmState::Exited { .. }) => {
                    leader.apply(CommandBody::StartContainer { id: one.id })?;
                    if std::mem::take(&mut one.already_running)
                        || !translate::chooses_at_start(self.scenario)
                    {
                        starting.insert(name.clone(), one.service.node.clone());
                    }
                }
                Some(
                    VmState::Waiting { .. }
                    | VmState::Starting { .. }
                    | VmState::Running { .. }
                    | VmState::Removing { .. },
                ) => {}
            }
            one.start_pending = false;
        }
        if starting.is_empty() { Ok(()) } else { self.start_on_named_hosts(&starting) }
    }

    /// Places each starting service on the host that the scenario names. If the fleet refuses, the
    /// container VM keeps waiting for the planner.
    fn start_on_named_hosts(&mut self, starting: &Layout) -> Result<(), ScenarioError> {
        let mut layout = self.world.layout();
        layout.extend(starting.clone());
        let misplaced = misplaced(self.scenario, &layout);
        let fleet = &self.world.leader.fleet;
        let item = |(name, node): (&String, &String)| {
            let vm = fleet.container(self.services.get(name)?.id)?;
            let host = fleet.hosts().find(|host| host.facts.name == *node)?.id;
            let decision =
                Decision::Host { host, epoch: fleet.incarnation().epoch_after(vm.epoch) };
            Some(PlaceItem { container: vm.id, decision })
        };
        let items = starting
            .iter()
            .filter(|(name, _)| !misplaced.contains(name))
            .filter_map(item)
            .collect();
        let planned = Planned { at: fleet.index(), by: 0 };
        self.world.leader.apply(CommandBody::Place { planned, items })?;
        Ok(())
    }
}

impl ManagedService {
    fn stop(&mut self, leader: &mut Leader, order: Option<StopOrder>) -> Result<(), ScenarioError> {
        (self.service.state, self.start_pending) = (State::Stopped, false);
        if leader.fleet.container(self.id).is_some() {
            leader.apply(CommandBody::StopContainer { id: self.id, order })?;
        }
        Ok(())
    }
}

/// Returns the services that belong to a required rule that `layout` violates, plus all services
/// tied to those services by affinity rules.
fn misplaced<'a>(scenario: &'a Scenario, layout: &Layout) -> BTreeSet<&'a String> {
    let broken = scenario.enabled_rules().filter(|rule| rule.is_required() && !rule.holds(layout));
    let mut found: BTreeSet<&String> = broken.flat_map(|rule| &rule.services).collect();
    loop {
        let before = found.len();
        for rule in scenario.enabled_rules().filter(|rule| rule.keeps_together()) {
            if rule.services.iter().any(|name| found.contains(name)) {
                found.extend(&rule.services);
            }
        }
        if found.len() == before {
            return found;
        }
    }
}

fn unknown(name: &str) -> ScenarioError {
    ScenarioError::Broken(format!("a command refers to {name}, which is not in the scenario"))
}
