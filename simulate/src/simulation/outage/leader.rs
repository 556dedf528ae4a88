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
/// The only host that has a fence command.
const SWITCHABLE: &str = "host-1";

pub struct Leader {
    liveness: Liveness,
    detector: Detector,
    usage: Usage,
    planner: Planner,
    mover: Mover,
    /// Each host's session number, and whether its `HostSeen` command is committed.
    sessions: BTreeMap<HostId, (u64, bool)>,
    log: Queue<(CommandBody, Waiter)>,
    /// Whether a plan is waiting in the log, and the number of move proposals that are waiting.
    open: (bool, usize),
    /// Fleet index up to which changed hosts have been added to `stale`.
    seen: u64,
    stale: BTreeSet<HostId>,
    /// Running fence commands, each as its end time and incident number.
    switching: Vec<(Millis, u64)>,
}

/// The proposer of a command, which receives its result.
enum Waiter {
    Nobody,
    Operator(EndpointId),
    Silence(HostId),
    Greeting(HostId, u64),
    Report { host: HostId, session: u64, facts: usize },
    Planner(u64),
    Mover(MoveProposal),
}

impl Leader {
    /// Creates a newly elected leader, which has no state except the fleet.
    pub fn elected(fleet: &Fleet, around: &mut OutageContext) -> Leader {
        around.note("elected", String::new);
        let silent_after =
            Millis::try_from(Options::SILENT_AFTER.as_millis()).unwrap_or(Millis::MAX);
        let mut liveness = Liveness::new(silent_after.div_ceil(TICK_MS));
        let connected =
            fleet.hosts().filter(|host| matches!(host.state, HostState::Connected { .. }));
        liveness.restart(connected.map(|host| host.id));
        Leader {
            liveness,
            detector: Detector::new([SWITCHABLE.to_owned()].into()),
            usage: Usage::default(),
            planner: Planner::default(),
            mover: Mover::default(),
            sessions: BTreeMap::new(),
            log: Queue::default(),
            open: (false, 0),
            seen: fleet.index(),
            stale: BTreeSet::new(),
            switching: Vec::new(),
        }
    }

    /// Simulates the leader's failure. A random prefix of its log is committed, and no proposer
    /// gets a response.
    pub fn fall(
        mut self,
        truth: &mut CommittedState,
        around: &mut OutageContext,
    ) -> Result<(), String> {
        while let Some((body, waiter)) = self.log.take(Millis::MAX)
            && around.dice.permille(600)
        {
            drop(truth.apply(waiter.principal(), (waiter.endpoint(), body), around)?);
        }
        Ok(())
    }

    pub fn ask(&mut self, (endpoint, body): Request, around: &mut OutageContext) {
        self.log.send((body, Waiter::Operator(endpoint)), around);
    }

    pub fn admit(&mut self, body: &HostHardware, around: &mut OutageContext) -> Link {
        // The current time is a unique session number, because a host connects at most once per
        // tick.
        let session = around.now;
        self.sessions.insert(body.id, (session, false));
        self.liveness.heard(body.id);
        self.log.send((body.greeting(), Waiter::Greeting(body.id, session)), around);
        Link::new(session, around.now)
    }

    /// Receives a node's messages and sends it any updates. Returns false if the session has ended.
    pub fn attend(
        &mut self,
        body: &HostHardware,
        link: &mut Link,
        fleet: &Fleet,
        around: &mut OutageContext,
    ) -> bool {
        let (host, session, now) = (body.id, link.session, around.now);
        let Some(&(_, is_seen)) = self.sessions.get(&host).filter(|(known, _)| *known == session)
        else {
            return false;
        };
        self.liveness.heard(host);
        while let Some(message) = link.up.take(now) {
            match message {
                Up::Greeting(seen) => {
                    self.log.send((*seen, Waiter::Greeting(host, session)), around)
                }
                Up::Facts(facts) => {
                    let waiter = Waiter::Report { host, session, facts: facts.len() };
                    self.log.send((CommandBody::Observe { host, facts }, waiter), around);
                }
                Up::Sightings(sightings) => self.detector.sighted(host, &sightings, now),
            }
        }
        if now.is_multiple_of(USAGE_MS) {
            let used = |id: &[u8]| Resources {
                cpu: MilliCpus(u64::from(id[0]) * 4),
                memory: Bytes::mib(u64::from(id[1]) * 3),
            };
            let ids = body.executing().map(|run| run.id.container);
            let samples: Vec<_> = ids.map(|id| (id, used(id.as_bytes()))).collect();
            self.usage.note(fleet, host, &samples, Timestamp(now));
        }
        if is_seen && self.stale.remove(&host) {
            link.down.send(Down::Assignment(assignment_for(fleet, host)), around);
            if let Some(watch) = watch_for(fleet, host, self.detector.watched_by(host)) {
                link.down.send(Down::Watch(watch), around);
            }
        }
        true
    }

    /// Runs one tick. Returns an error if a command violates an invariant.
    pub fn turn(
        &mut self,
        hosts: &mut [Host],
        truth: &mut CommittedState,
        faults: &mut Faults,
        around: &mut OutageContext,
    ) -> Result<(), String> {
        self.detect(&truth.fleet, around);
        self.switch_off(&truth.fleet, faults, around);
        self.plan(&truth.fleet, around);
        while let Some((body, waiter)) = self.log.take(around.now) {
            let answer = truth.apply(waiter.principal(), (waiter.endpoint(), body), around)?;
            self.answer(waiter, &answer, hosts, &truth.fleet, around);
        }
        if self.seen < truth.fleet.index() {
            self.stale.extend(truth.fleet.hosts_changed_since(self.seen));
            self.seen = truth.fleet.index();
        }
        Ok(())
    }

    fn detect(&mut self, fleet: &Fleet, around: &mut OutageContext) {
        let now = around.now;
        for host in self.liveness.tick() {
            self.sessions.remove(&host);
            self.log.send((CommandBody::HostSilent { host }, Waiter::Silence(host)), around);
        }
        if fleet.next_expiry().is_some_and(|due| due.0 <= now) {
            self.log.send((CommandBody::Release { ids: Vec::new() }, Waiter::Nobody), around);
        }
        if around.flaw == Some(Flaw::BrakeSlips) {
            for cluster in around.layout.cluster_ids().filter(|id| fleet.is_braked(*id)) {
                self.log.send((CommandBody::ReleaseBrake { cluster }, Waiter::Nobody), around);
            }
        }
        let (quiet, sessions) = (self.liveness.quiet(QUIET_MS / TICK_MS), &self.sessions);
        for step in self.detector.look(fleet, now, &quiet, |host| sessions.contains_key(&host)) {
            match step {
                DetectorAction::Propose(command) => {
                    self.log.send((command, Waiter::Nobody), around)
                }
                DetectorAction::SwitchOff { incident, .. } => {
                    self.switching.push((now + around.dice.within(0..4_000), incident));
                }
                DetectorAction::Stalled { ms } => around.note("stalled", || format!("{ms} ms")),
            }
        }
        self.stale.extend(self.detector.take_uninformed());
    }

    /// Finishes a due fence command, which either fails or resets its host, whatever the host's
    /// current state.
    fn switch_off(&mut self, fleet: &Fleet, faults: &mut Faults, around: &mut OutageContext) {
        let now = around.now;
        let Some((_, incident)) = self.switching.pop_if(|(due, _)| *due <= now) else { return };
        if let Some(host) = fleet.incident(incident).map(|incident| incident.host)
            && !around.mishap(200)
        {
            faults.begin(Some(host), Fault::Death, BOOT_MS, around);
            // The host loses power in the next tick, and the fence command must not report success
            // before that.
            let declare = CommandBody::DeclareDead { incident, proof: Proof::Command };
            self.log.send_for(now + TICK_MS, (declare, Waiter::Nobody));
        }
    }

    fn plan(&mut self, fleet: &Arc<Fleet>, around: &mut OutageContext) {
        let now = around.now;
        if !self.open.0 {
            let plan = self.planner.plan(fleet, now);
            if !plan.items.is_empty() {
                let (planned, items) = (Planned { at: plan.planned_at, by: 0 }, plan.items);
                self.log.send(
                    (CommandBody::Place { planned, items }, Waiter::Planner(plan.number)),
                    around,
                );
                self.open.0 = true;
            }
        }
        if self.open.1 == 0
            && now.is_multiple_of(MOVER_MS)
            && around.flaw != Some(Flaw::MoverSleeps)
        {
            for proposal in self.mover.plan(fleet, &self.usage, Timestamp(now)) {
                self.log.send((proposal.command(), Waiter::Mover(proposal)), around);
                self.open.1 += 1;
            }
        }
    }

    fn answer(
        &mut self,
        waiter: Waiter,
        answer: &Answer,
        hosts: &mut [Host],
        fleet: &Arc<Fleet>,
        around: &mut OutageContext,
    ) {
        match waiter {
            Waiter::Nobody | Waiter::Operator(_) => {}
            Waiter::Silence(host) => {
                if !self.sessions.contains_key(&host) {
                    self.liveness.forget(host);
                }
            }
            Waiter::Greeting(host, session) => {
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
                    .find(|one| one.body.id == host)
                    .and_then(|one| one.node.as_mut());
                let link = node.and_then(|node| node.link.as_mut());
                if let Some(link) = link.filter(|link| link.session == session) {
                    link.down.send(Down::Kept(facts), around);
                }
            }
            Waiter::Planner(number) => {
                let outcome = if let Ok(Change::Placed { items }) = answer {
                    PlanOutcome::Applied(items)
                } else {
                    PlanOutcome::Lost
                };
                self.planner.settle(number, &outcome, fleet, around.now);
                self.open.0 = false;
            }
            Waiter::Mover(proposal) => {
                if answer.is_err() {
                    self.mover.refused(&proposal, Timestamp(around.now));
                }
                self.open.1 -= 1;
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
            Waiter::Greeting(host, _) | Waiter::Report { host, .. } => Principal::Node(*host),
            Waiter::Nobody | Waiter::Silence(_) | Waiter::Planner(_) | Waiter::Mover(_) => {
                Principal::Scheduler(1)
            }
        }
    }
}
