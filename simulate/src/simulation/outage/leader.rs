//! A simulated leader for one term: the production liveness tracker, detector, planner and mover,
//! each called at the same interval as in its real actor, and the commands that wait to be
//! committed.
//!
//! Guarantees: a command may be committed long after it was proposed, so each component decides on
//! a stale fleet. A node receives an update only if the fleet reports a change for its host.

use super::faults::{Fault, Faults};
use super::host::{BOOT_MS, Host, HostHardware};
use super::link::{Down, Link, Queue, Up};
use super::tenants::Request;
use super::world::{CommittedState, OutageContext};
use super::{Flaw, TICK_MS};
use berth_model::availability::Proof;
use berth_model::change::Answer;
use berth_model::command::{CommandBody, Planned, Principal};
use berth_model::{Bytes, Change, EndpointId, HostId, HostState, MilliCpus, Resources, Timestamp};
use berth_node_base::clock::Millis;
use berth_scheduler::{Fleet, Options};
use berth_scheduler_core::assignment::assignment_for;
use berth_scheduler_core::detection::{Detector, DetectorAction, QUIET_MS, watch_for};
use berth_scheduler_core::liveness::Liveness;
use berth_scheduler_core::mobility::{MoveProposal, Mover, Usage};
use berth_scheduler_core::planner::{PlanOutcome, Planner};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

const MOVER_MS: Millis = 1_000;
const USAGE_MS: Millis = 5_000;
/// The only host that has a fence command, which the leader runs to power the host off.
const FENCE_COMMAND_HOST: &str = "host-1";

pub struct Leader {
    liveness: Liveness,
    detector: Detector,
    usage: Usage,
    planner: Planner,
    mover: Mover,
    /// Each host's session number, and whether its `HostSeen` command is committed.
    sessions: BTreeMap<HostId, (u64, bool)>,
    log: Queue<(CommandBody, Waiter)>,
    /// Whether a placement plan is proposed but not yet committed, and the number of migration
    /// proposals in that state.
    in_flight: (bool, usize),
    /// The log index up to which the fleet was scanned for hosts that need a new assignment. Those
    /// hosts are added to `stale`.
    seen: u64,
    stale: BTreeSet<HostId>,
    /// The fence commands (host power-offs) in progress, each as its finish time and the number of
    /// its HA incident.
    fence_commands: Vec<(Millis, u64)>,
}

/// The proposer of a command, which receives its result.
enum Waiter {
    Ignored,
    Operator(EndpointId),
    Silence(HostId),
    HostSeen(HostId, u64),
    Report { host: HostId, session: u64, facts: usize },
    Planner(u64),
    Mover(MoveProposal),
}

impl Leader {
    /// Creates a newly elected leader, which has no state except the fleet.
    pub fn elected(fleet: &Fleet, context: &mut OutageContext) -> Leader {
        context.record("elected", String::new);
        let silent_after =
            Millis::try_from(Options::SILENT_AFTER.as_millis()).unwrap_or(Millis::MAX);
        let mut liveness = Liveness::new(silent_after.div_ceil(TICK_MS));
        let connected =
            fleet.hosts().filter(|host| matches!(host.state, HostState::Connected { .. }));
        liveness.restart(connected.map(|host| host.id));
        Leader {
            liveness,
            detector: Detector::new([FENCE_COMMAND_HOST.to_owned()].into()),
            usage: Usage::default(),
            planner: Planner::default(),
            mover: Mover::default(),
            sessions: BTreeMap::new(),
            log: Queue::default(),
            in_flight: (false, 0),
            seen: fleet.index(),
            stale: BTreeSet::new(),
            fence_commands: Vec::new(),
        }
    }

    /// Simulates the leader's failure. A random prefix of its uncommitted commands is still
    /// committed, and no proposer gets a response.
    pub fn fail(
        mut self,
        committed: &mut CommittedState,
        context: &mut OutageContext,
    ) -> Result<(), String> {
        while let Some((body, waiter)) = self.log.take(Millis::MAX)
            && context.rng.permille(600)
        {
            drop(committed.apply(waiter.principal(), (waiter.endpoint(), body), context)?);
        }
        Ok(())
    }

    pub fn propose(&mut self, (endpoint, body): Request, context: &mut OutageContext) {
        self.log.send((body, Waiter::Operator(endpoint)), context);
    }

    pub fn open_session(&mut self, hardware: &HostHardware, context: &mut OutageContext) -> Link {
        // The current time is a unique session number, because a host connects at most once per
        // tick.
        let session = context.now;
        self.sessions.insert(hardware.id, (session, false));
        self.liveness.record_heartbeat(hardware.id);
        self.log
            .send((hardware.host_seen_command(), Waiter::HostSeen(hardware.id, session)), context);
        Link::new(session, context.now)
    }

    /// Receives a node's messages and sends it any updates. Returns false if the session has ended.
    pub fn serve_session(
        &mut self,
        hardware: &HostHardware,
        link: &mut Link,
        fleet: &Fleet,
        context: &mut OutageContext,
    ) -> bool {
        let (host, session, now) = (hardware.id, link.session, context.now);
        let Some(&(_, is_seen)) = self.sessions.get(&host).filter(|(known, _)| *known == session)
        else {
            return false;
        };
        self.liveness.record_heartbeat(host);
        while let Some(message) = link.up.take(now) {
            match message {
                Up::HostSeen(seen) => {
                    self.log.send((*seen, Waiter::HostSeen(host, session)), context)
                }
                Up::Facts(facts) => {
                    let waiter = Waiter::Report { host, session, facts: facts.len() };
                    self.log.send((CommandBody::Observe { host, facts }, waiter), context);
                }
                Up::LeaseObservations(observations) => {
                    self.detector.record_observations(host, &observations, now)
                }
            }
        }
        if now.is_multiple_of(USAGE_MS) {
            let used = |id: &[u8]| Resources {
                cpu: MilliCpus(u64::from(id[0]) * 4),
                memory: Bytes::mib(u64::from(id[1]) * 3),
            };
            let ids = hardware.executing().map(|run| run.id.container);
            let samples: Vec<_> = ids.map(|id| (id, used(id.as_bytes()))).collect();
            self.usage.note(fleet, host, &samples, Timestamp(now));
        }
        if is_seen && self.stale.remove(&host) {
            link.down.send(Down::Assignment(assignment_for(fleet, host)), context);
            if let Some(watch) = watch_for(fleet, host, self.detector.watched_by(host)) {
                link.down.send(Down::Watch(watch), context);
            }
        }
        true
    }

    /// Runs one tick. Returns an error if a command violates an invariant.
    pub fn turn(
        &mut self,
        hosts: &mut [Host],
        committed: &mut CommittedState,
        faults: &mut Faults,
        context: &mut OutageContext,
    ) -> Result<(), String> {
        self.detect(&committed.fleet, context);
        self.switch_off(&committed.fleet, faults, context);
        self.plan(&committed.fleet, context);
        while let Some((body, waiter)) = self.log.take(context.now) {
            let answer = committed.apply(waiter.principal(), (waiter.endpoint(), body), context)?;
            self.deliver_result(waiter, &answer, hosts, &committed.fleet, context);
        }
        if self.seen < committed.fleet.index() {
            self.stale.extend(committed.fleet.hosts_changed_since(self.seen));
            self.seen = committed.fleet.index();
        }
        Ok(())
    }

    fn detect(&mut self, fleet: &Fleet, context: &mut OutageContext) {
        let now = context.now;
        for host in self.liveness.tick() {
            self.sessions.remove(&host);
            self.log.send((CommandBody::HostSilent { host }, Waiter::Silence(host)), context);
        }
        if fleet.next_expiry().is_some_and(|due| due.0 <= now) {
            self.log.send((CommandBody::Release { ids: Vec::new() }, Waiter::Ignored), context);
        }
        if context.flaw == Some(Flaw::BrakeSlips) {
            for cluster in context.layout.cluster_ids().filter(|id| fleet.is_braked(*id)) {
                self.log.send((CommandBody::ReleaseBrake { cluster }, Waiter::Ignored), context);
            }
        }
        let (quiet, sessions) = (self.liveness.quiet(QUIET_MS / TICK_MS), &self.sessions);
        for step in self.detector.poll(fleet, now, &quiet, |host| sessions.contains_key(&host)) {
            match step {
                DetectorAction::Propose(command) => {
                    self.log.send((command, Waiter::Ignored), context)
                }
                DetectorAction::SwitchOff { incident, .. } => {
                    self.fence_commands.push((now + context.rng.within(0..4_000), incident));
                }
                DetectorAction::Stalled { ms } => context.record("stalled", || format!("{ms} ms")),
            }
        }
        self.stale.extend(self.detector.take_changed_witnesses());
    }

    /// Completes a fence command whose finish time has come. The command either fails or
    /// power-cycles its host, even if the host has recovered meanwhile.
    fn switch_off(&mut self, fleet: &Fleet, faults: &mut Faults, context: &mut OutageContext) {
        let now = context.now;
        let Some((_, incident)) = self.fence_commands.pop_if(|(due, _)| *due <= now) else {
            return;
        };
        if let Some(host) = fleet.incident(incident).map(|incident| incident.host)
            && !context.fault_chance(200)
        {
            faults.begin(Some(host), Fault::Death, BOOT_MS, context);
            // Declare the host dead one tick from now, because the power-off takes effect only in
            // the next tick.
            let declare = CommandBody::DeclareDead { incident, proof: Proof::Command };
            self.log.send_at(now + TICK_MS, (declare, Waiter::Ignored));
        }
    }

    fn plan(&mut self, fleet: &Arc<Fleet>, context: &mut OutageContext) {
        let now = context.now;
        if !self.in_flight.0 {
            let plan = self.planner.plan(fleet, now);
            if !plan.items.is_empty() {
                let (planned, items) = (Planned { at: plan.planned_at, by: 0 }, plan.items);
                self.log.send(
                    (CommandBody::Place { planned, items }, Waiter::Planner(plan.number)),
                    context,
                );
                self.in_flight.0 = true;
            }
        }
        if self.in_flight.1 == 0
            && now.is_multiple_of(MOVER_MS)
            && context.flaw != Some(Flaw::MoverSleeps)
        {
            for proposal in self.mover.plan(fleet, &self.usage, Timestamp(now)) {
                self.log.send((proposal.command(), Waiter::Mover(proposal)), context);
                self.in_flight.1 += 1;
            }
        }
    }

    fn deliver_result(
        &mut self,
        waiter: Waiter,
        answer: &Answer,
        hosts: &mut [Host],
        fleet: &Arc<Fleet>,
        context: &mut OutageContext,
    ) {
        match waiter {
            Waiter::Ignored | Waiter::Operator(_) => {}
            Waiter::Silence(host) => {
                if !self.sessions.contains_key(&host) {
                    self.liveness.forget(host);
                }
            }
            Waiter::HostSeen(host, session) => {
                if let Some((_, is_seen)) =
                    self.sessions.get_mut(&host).filter(|(known, _)| *known == session)
                {
                    *is_seen = true;
                    self.stale.insert(host);
                }
            }
            Waiter::Report { host, session, facts } => {
                let node = hosts
                    .iter_mut()
                    .find(|one| one.hardware.id == host)
                    .and_then(|one| one.node.as_mut());
                let link = node.and_then(|node| node.link.as_mut());
                if let Some(link) = link.filter(|link| link.session == session) {
                    link.down.send(Down::Committed(facts), context);
                }
            }
            Waiter::Planner(number) => {
                let outcome = if let Ok(Change::Placed { items }) = answer {
                    PlanOutcome::Applied(items)
                } else {
                    PlanOutcome::Lost
                };
                self.planner.settle(number, &outcome, fleet, context.now);
                self.in_flight.0 = false;
            }
            Waiter::Mover(proposal) => {
                if answer.is_err() {
                    self.mover.refused(&proposal, Timestamp(context.now));
                }
                self.in_flight.1 -= 1;
            }
        }
    }
}

impl Waiter {
    fn endpoint(&self) -> EndpointId {
        if let Waiter::Operator(endpoint) = self { *endpoint } else { EndpointId::SYSTEM }
    }

    fn principal(&self) -> Principal {
        match self {
            Waiter::Operator(_) => Principal::Local,
            Waiter::HostSeen(host, _) | Waiter::Report { host, .. } => Principal::Node(*host),
            Waiter::Ignored | Waiter::Silence(_) | Waiter::Planner(_) | Waiter::Mover(_) => {
                Principal::Scheduler(1)
            }
        }
    }
}
