//! One simulation run, tick by tick: the fault phase and the fault-free ("calm") phase after it.
//!
//! Guarantees: invariants are checked after each command and each tick. The first violation ends
//! the run.

use super::super::rng::SimRng;
use super::faults::Faults;
use super::host::Host;
use super::invariants::{self, Memory, Step};
use super::layout::Layout;
use super::leader::Leader;
use super::migration::SimulatedMigrationLink;
use super::operator::{self, Operator};
use super::store::Store;
use super::tenants::{self, Request};
use super::{Flaw, TICK_MS, Trace, fixture};
use berth_model::change::Answer;
use berth_model::command::{Command, CommandBody, Principal};
use berth_model::migration::MigrationNumber;
use berth_model::{HostId, RequestId, Timestamp};
use berth_node::keeper::decide::RunId;
use berth_node_base::clock::Millis;
use berth_scheduler::Fleet;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The cell must recover fully within this time after the faults end. It exceeds ten minutes, the
/// longest back-off before a VM restart or the retry of a failed migration.
const HEALED_AFTER_MS: Millis = 900_000;
/// The cell must stay recovered for this long. It exceeds the load balancer's longest pause, and
/// the time for which an imbalance must persist before the balancer acts.
const QUIET_MS: Millis = 40_000;
const CHECK_INTERVAL_MS: Millis = 4_000;

/// The state of one outage simulation.
pub struct OutageWorld {
    pub context: OutageContext,
    pub committed: CommittedState,
    pub faults: Faults,
    pub hosts: Vec<Host>,
    /// `None` during an election.
    leader: Option<Leader>,
    operator: Operator,
}

/// The context that all components of the outage simulation share.
pub struct OutageContext {
    /// The true simulated time, free of any host's clock drift. Commands are timestamped with it.
    pub now: Millis,
    pub rng: SimRng,
    pub flaw: Option<Flaw>,
    pub layout: Layout,
    pub is_calm: bool,
    pub store: Store,
    pub migration_links: BTreeMap<MigrationNumber, SimulatedMigrationLink>,
    /// The time at which each host last had a fault of its own.
    pub last_fault_at: BTreeMap<HostId, Millis>,
    /// The runs that were executing on each host whenever it lost power.
    pub lost_power: BTreeSet<(HostId, RunId)>,
    pub counts: BTreeMap<&'static str, u64>,
    pub trace: Trace,
}

/// The committed fleet, and the state that the invariants keep about it.
#[derive(Default)]
pub struct CommittedState {
    pub fleet: Arc<Fleet>,
    pub memory: Memory,
}

impl OutageWorld {
    pub fn new(seed: u64, flaw: Option<Flaw>, trace: Trace) -> OutageWorld {
        let mut rng = SimRng::new(seed);
        let store = Store::of(seed);
        let layout = Layout::of(seed, &mut rng);
        let hosts = (0..layout.hosts as u32).map(|number| Host::new(number, &layout, &mut rng));
        let hosts = hosts.collect();
        let (migration_links, last_fault_at, lost_power, counts) = Default::default();
        let context = OutageContext {
            now: 0,
            rng,
            flaw,
            layout,
            is_calm: false,
            store,
            migration_links,
            last_fault_at,
            lost_power,
            counts,
            trace,
        };
        let (committed, faults, operator) = Default::default();
        OutageWorld { context, committed, faults, hosts, leader: None, operator }
    }

    /// Runs `ticks` ticks of faults and then the fault-free phase. An error describes the violated
    /// invariant.
    pub fn run(&mut self, ticks: u64) -> Result<(), String> {
        self.set_up()?;
        for _ in 0..ticks {
            self.tick()?;
        }
        self.context.is_calm = true;
        self.context.record("calm", || "the faults end".to_owned());
        let (until, mut last_unhealed_at) = (self.context.now + HEALED_AFTER_MS, self.context.now);
        let mut ended = 0;
        while self.context.now < last_unhealed_at + QUIET_MS {
            for _ in 0..CHECK_INTERVAL_MS / TICK_MS {
                self.tick()?;
            }
            let count = self.committed.fleet.ended_migration_count();
            let moves = std::mem::replace(&mut ended, count) != count;
            let reason = invariants::unhealed_reason(self);
            if let Some(reason) = reason.or(moves.then(|| "migrations do not finish".to_owned())) {
                last_unhealed_at = self.context.now;
                if last_unhealed_at >= until {
                    return Err(format!("has not healed in time: {reason}"));
                }
            }
        }
        self.committed.fleet.check_invariants()
    }

    fn set_up(&mut self) -> Result<(), String> {
        let OutageWorld { context, committed, hosts, .. } = self;
        let seen = |host: &Host| host.hardware.host_seen_command();
        let OutageContext { layout, rng, flaw, .. } = context;
        let mut all = vec![operator::request(fixture::bootstrap_command(layout))];
        all.extend(hosts.iter().map(seen).map(operator::request));
        all.extend(fixture::images_and_stores(layout));
        let mut bodies = Vec::new();
        for cluster in layout.cluster_ids() {
            let policy = Box::new(fixture::policy(rng));
            bodies.push(CommandBody::SetAvailability { cluster, policy });
        }
        let rules = fixture::rules().into_iter().filter(|_| *flaw != Some(Flaw::RulesUntold));
        bodies.extend(rules.map(|rule| CommandBody::CreateRule(Box::new(rule))));
        bodies.extend(fixture::volumes(layout));
        let limited = fixture::tenants(layout).filter(|_| layout.is_multi_cluster());
        bodies.extend(limited.map(|(tenant, _)| tenants::set_policy(tenant, layout, rng)));
        all.extend(bodies.into_iter().map(operator::request));
        for (endpoint, body) in all {
            let name = body.name();
            let answer = committed.apply(Principal::Local, (endpoint, body), context)?;
            answer.map_err(|refused| format!("{name} is refused: {refused}"))?;
        }
        Ok(())
    }

    fn tick(&mut self) -> Result<(), String> {
        let OutageWorld { context, committed, faults, hosts, leader, operator } = self;
        context.now += TICK_MS;
        faults.update(hosts, &committed.fleet, context);
        let leader_faults = faults.leader_faults();
        if let Some(lost) = leader.take_if(|_| leader_faults.is_vacant) {
            lost.fail(committed, context)?;
        } else if leader.is_none() && !leader_faults.is_vacant {
            *leader = Some(Leader::elected(&committed.fleet, context));
        }
        for host in hosts.iter_mut() {
            let reached =
                leader.as_mut().filter(|_| !leader_faults.is_blocked && !leader_faults.is_stalled);
            host.turn(faults, reached, &committed.fleet, context);
        }
        if let Some(leader) = leader.as_mut().filter(|_| !leader_faults.is_stalled) {
            // Collect the tenants' requests before the operator's, so that a VM's disks are
            // relocated before the command that starts the VM.
            let requests = tenants::turn(&committed.fleet, context);
            let bodies = operator.turn(hosts, &committed.fleet, faults, context);
            for request in requests.into_iter().chain(bodies.into_iter().map(operator::request)) {
                leader.propose(request, context);
            }
            leader.turn(hosts, committed, faults, context)?;
        }
        invariants::after_tick(hosts, committed, context).map_or(Ok(()), Err)
    }
}

impl OutageContext {
    /// Returns true with this probability, in thousandths, during the fault phase. Always false in
    /// the fault-free phase.
    pub fn fault_chance(&mut self, permille: u32) -> bool {
        !self.is_calm && self.rng.permille(permille)
    }

    /// Returns the arrival time of a message that is sent now.
    pub fn arrival(&mut self) -> Millis {
        self.now + if self.fault_chance(30) { self.rng.within(0..1500) } else { 0 }
    }

    pub fn record(&mut self, what: &'static str, text: impl FnOnce() -> String) {
        *self.counts.entry(what).or_default() += 1;
        self.trace.line(self.now * 1000, || format!("{what}: {}", text()));
    }
}

impl CommittedState {
    /// Applies a command. An error describes the invariant that it violated.
    pub fn apply(
        &mut self,
        principal: Principal,
        (endpoint, body): Request,
        context: &mut OutageContext,
    ) -> Result<Answer, String> {
        let (index, before) = (self.fleet.index() + 1, Arc::clone(&self.fleet));
        let command = Command::new(principal, endpoint, RequestId::from_bytes([0; 16]), body);
        let fleet = Arc::make_mut(&mut self.fleet);
        let answer = fleet.apply(index, Timestamp(context.now), command.clone());
        context.record("applied", || {
            let outcome = answer.as_ref().map_or_else(ToString::to_string, |_| "done".to_owned());
            format!("{index} {:.500} {outcome}", format!("{:?}", command.body))
        });
        let (before, after) = (before.as_ref(), self.fleet.as_ref());
        let step = Step { before, after, index, command: &command, answer: &answer, events: &[] };
        trace_step(&step, context);
        invariants::after_command(&step, &mut self.memory, context).map_or(Ok(answer), Err)
    }
}

/// Writes the effects of a command to the trace.
fn trace_step(&Step { before, after, .. }: &Step<'_>, context: &mut OutageContext) {
    for (id, _) in after.containers_changed(before) {
        let Some(vm) = after.container(id) else { continue };
        context.record("state", || {
            let (state, due) = (format!("{:?}", vm.state), vm.restarts.due);
            format!("{} {} {} {state:.200} due {due:?}", vm.name, id.short(), vm.epoch)
        });
    }
    for one in after.migrations_ended_after(before.ended_migration_count()) {
        let text = || format!("{} {} {:?} {:?}", one.name, one.number, one.manner, one.outcome());
        match one.outcome().and_then(|outcome| outcome.why()) {
            Some(_) => context.record("stayed", text),
            None => {
                context.record(one.manner.name(), text);
                context.record(one.reason.cause.name(), || one.reason.text.clone());
            }
        }
    }
    if before.availability_changed() == after.availability_changed() {
        return;
    }
    if after.brakes() > before.brakes() {
        context.record("brake", String::new);
    }
    for incident in after.incidents() {
        let earlier = before.incident(incident.number);
        if earlier.is_none_or(|earlier| earlier.finding != incident.finding) {
            context.record(incident.finding.name(), || incident.host_name.clone());
        }
        for (id, casualty) in &incident.casualties {
            let was = earlier.and_then(|earlier| earlier.casualties.get(id));
            if was.is_none() {
                context.record("fenced", || format!("{} on {}", casualty.name, incident.host_name));
            }
            if let Some((proof, _)) = casualty.proof
                && was.is_none_or(|was| was.proof.is_none())
            {
                context.record(proof.name(), || format!("proves the end of {}", casualty.name));
            }
        }
    }
}
