//! The event loop of one simulation run. Events are ordered by time, then by creation.
//!
//! Guarantees: there is one thread, one order and one RNG. Each step takes the next event, runs the
//! production code of the affected part, and schedules the resulting events.

mod group;
mod injection;
mod nodes;
mod replicas;

use crate::simulation::clients::Clients;
use crate::simulation::datastore::Datastore;
use crate::simulation::drive::Drive;
use crate::simulation::faults::{Fault, Faults};
use crate::simulation::fixture;
use crate::simulation::hosts::{Host, RunEvent};
use crate::simulation::network::{Network, ReplicaPath};
use crate::simulation::oracle::LogOracle;
use crate::simulation::rng::SimRng;
use crate::simulation::scheduler::{Metrics, Scheduler};
use crate::simulation::time::{Clock, MILLISECOND, Micros, SECOND};
use crate::simulation::trace::Trace;
use berth_model::session::{FromNode, FromScheduler};
use berth_raft::stepped::SteppedPacket;
use group::Operators;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

/// Number of replicas that bootstrap the group, numbered from 1.
pub const FOUNDERS: u64 = 3;
const CLIENTS: usize = 8;
/// Maximum amount by which the cell's replicated time may be ahead of the replicas whose clocks are
/// correct. Ordinary drift between those clocks stays below this limit.
const STAMP_AHEAD_MS: u64 = 600_000;

/// A scheduled event. `instance` identifies the process that the event is addressed to.
pub enum Event {
    /// A replica runs one iteration of its loop.
    Turn {
        replica: u64,
        instance: u32,
    },
    /// The replica's disk finishes its oldest pending write.
    Written {
        replica: u64,
        instance: u32,
    },
    /// The replica's background work, such as encoding a snapshot, finishes.
    BackgroundWorkDone {
        replica: u64,
        instance: u32,
    },
    Packet {
        path: ReplicaPath,
        instance: u32,
        packet: Box<SteppedPacket>,
    },
    /// A replica's process starts or restarts.
    Start {
        replica: u64,
    },
    /// The network link from the first replica in `path` to the second is established or breaks.
    Link {
        path: ReplicaPath,
        up: bool,
    },
    /// The simulated operators check the progress of the Raft membership change that they
    /// requested.
    Operators,
    Beat {
        host: usize,
    },
    ToNode {
        host: usize,
        session: u64,
        message: FromScheduler,
    },
    ToScheduler {
        host: usize,
        session: (u64, u64),
        message: FromNode,
    },
    /// A suspended scheduler's session thread wakes up and receives its queued messages. See
    /// [`World::thaw`].
    Thaw {
        session: (u64, u64),
    },
    Ran {
        host: usize,
        event: RunEvent,
    },
    Client {
        number: usize,
    },
    Fault(Fault),
}

/// A scheduler's machine, whose process may or may not be running.
pub struct SchedulerSlot {
    pub clock: Clock,
    pub drive: Drive,
    pub instance: u32,
    pub process: Option<Scheduler>,
    /// Whether the machine is lost permanently and never starts again.
    pub lost: bool,
    /// Whether the replica's disk was wiped, so that it holds only the log data received since the
    /// wipe.
    pub emptied: bool,
    /// The process is suspended until this time.
    pub paused_until: Micros,
    /// Maximum duration of one disk write.
    pub write_time: Micros,
    next_turn: Micros,
    writing: bool,
    /// The replicas to which a connection attempt is in progress.
    dialling: BTreeSet<u64>,
}

/// The state of one group simulation.
pub struct World {
    seed: u64,
    pub now: Micros,
    pub rng: SimRng,
    pub slots: BTreeMap<u64, SchedulerSlot>,
    pub network: Network,
    pub hosts: Vec<Host>,
    pub datastore: Datastore,
    /// For each host, whether its messages are dropped.
    pub unplugged: Vec<bool>,
    pub clients: Clients,
    pub oracle: LogOracle,
    pub faults: Faults,
    pub operators: Operators,
    /// Whether the fault-free phase has started. In that phase, clients send no new requests
    /// either.
    pub calm: bool,
    pub trace: Trace,
    events: BTreeMap<(Micros, u64), Event>,
    next_sequence: u64,
    last_instance: u32,
    last_session: u64,
    /// Arrival time of the last message per session and direction, used to keep messages in order.
    arrivals: BTreeMap<(u64, bool), Micros>,
    /// Messages queued for sessions whose scheduler is suspended, in arrival order.
    queued_messages: BTreeMap<(u64, u64), Vec<(usize, FromNode)>>,
    metrics: Metrics,
    /// An arbitrary base instant. Only differences from it are used.
    origin: Instant,
}

impl World {
    pub fn new(seed: u64, metrics: Metrics, trace: Trace) -> Self {
        let mut rng = SimRng::new(seed);
        let faults = Faults::new(&mut rng);
        let hosts: Vec<Host> = fixture::hosts().map(|(id, facts)| Host::new(id, facts)).collect();
        let mut world = Self {
            seed,
            now: 0,
            rng,
            slots: BTreeMap::new(),
            network: Network::default(),
            unplugged: vec![false; hosts.len()],
            hosts,
            datastore: Datastore::default(),
            clients: Clients::new(CLIENTS, seed),
            oracle: LogOracle::default(),
            faults,
            operators: Operators::new(),
            calm: false,
            trace,
            events: BTreeMap::new(),
            next_sequence: 0,
            last_instance: 0,
            last_session: 0,
            arrivals: BTreeMap::new(),
            queued_messages: BTreeMap::new(),
            metrics,
            origin: crate::clock::now(),
        };
        (1..=FOUNDERS).for_each(|replica| world.add_slot(replica));
        for host in 0..world.hosts.len() {
            world.schedule(host as u64 * 100 * MILLISECOND, Event::Beat { host });
        }
        (0..CLIENTS).for_each(|number| world.schedule(SECOND, Event::Client { number }));
        let first = world.next_fault();
        world.schedule(2 * SECOND, Event::Fault(first));
        world
    }

    pub fn schedule(&mut self, at: Micros, event: Event) {
        self.next_sequence += 1;
        self.events.insert((at.max(self.now), self.next_sequence), event);
    }

    /// Processes the next event.
    pub fn step(&mut self) {
        let Some(((at, _), event)) = self.events.pop_first() else { return };
        self.now = at;
        self.dispatch(event);
        for (index, name, taken) in std::mem::take(&mut self.oracle.reference_log().recent_commands)
        {
            let answer = if taken { "done" } else { "rejected" };
            self.trace.line(at, || format!("{index}: {name} {answer}"));
        }
        self.check_cell_time();
    }

    /// Checks that a single replica clock that is hours ahead does not advance the cell's time,
    /// which would expire all timeouts at once. A sole voter has no other clock to compare with, so
    /// the simulation corrects all clocks whenever the group has, or is about to have, only one
    /// voter.
    fn check_cell_time(&mut self) {
        if self.may_have_one_voter() {
            self.slots.values_mut().for_each(|slot| slot.clock.correct(self.now));
        }
        let correct_clocks = self.slots.values().map(|slot| slot.clock).filter(Clock::is_near);
        let Some(latest) = correct_clocks.map(|clock| clock.at(self.now).wall_ms).max() else {
            return;
        };
        let time = self.oracle.reference_log().fleet.time().0;
        if time > latest + STAMP_AHEAD_MS {
            self.oracle.report_violation(|| {
                format!(
                    "the cell's time is {} s ahead of every correct clock",
                    (time - latest) / 1000
                )
            });
        }
    }

    /// Returns whether the group has a single voter, or will after the pending membership change.
    pub fn may_have_one_voter(&self) -> bool {
        let voters =
            self.oracle.reference_log().group.newest().map_or(0, |members| members.voters.len());
        voters == 1 || voters == 2 && self.operators.removes_replica()
    }

    fn dispatch(&mut self, event: Event) {
        let at = self.now;
        match event {
            Event::Turn { replica, instance } => {
                if self.is_up(replica, instance) {
                    self.turn(replica);
                }
            }
            Event::Written { replica, instance } => self.written(replica, instance),
            Event::BackgroundWorkDone { replica, instance } => {
                if self.is_up(replica, instance)
                    && let Some(process) = self.process(replica)
                {
                    process.replica.run_background_job();
                    self.wake(replica, at);
                }
            }
            Event::Packet { path, instance, packet } => self.deliver(path, instance, *packet),
            Event::Start { replica } => self.start(replica),
            Event::Link { path, up: true } => self.dial(path),
            Event::Link { path: (from, to), up: false } => {
                if let Some(process) = self.process(from) {
                    process.replica.link(to, false);
                    self.wake(from, at);
                }
            }
            Event::Operators => self.check_membership_change(),
            Event::Beat { host } => self.heartbeat(host),
            Event::ToNode { host, session, message } => {
                if self.hosts[host].session.is_some_and(|(_, number)| number == session) {
                    self.with_host(host, |node, env, output| node.receive(message, env, output));
                }
            }
            Event::ToScheduler { host, session, message } => {
                self.receive_from_node(host, session, message)
            }
            Event::Thaw { session } => self.thaw(session),
            Event::Ran { host, event } => {
                self.with_host(host, |node, env, output| node.on_run_event(event, env, output));
            }
            Event::Client { number } => self.act(number),
            Event::Fault(fault) => self.on_fault(fault),
        }
    }

    pub fn process(&mut self, replica: u64) -> Option<&mut Scheduler> {
        self.slots.get_mut(&replica)?.process.as_mut()
    }

    fn is_up(&self, replica: u64, instance: u32) -> bool {
        self.slots
            .get(&replica)
            .is_some_and(|slot| slot.instance == instance && slot.process.is_some())
    }

    /// Ensures that the replica runs a loop iteration at time `at`, or when it resumes if it is
    /// suspended.
    pub fn wake(&mut self, replica: u64, at: Micros) {
        let Some(slot) = self.slots.get_mut(&replica) else { return };
        let (at, instance) = (at.max(self.now).max(slot.paused_until), slot.instance);
        if at < slot.next_turn {
            slot.next_turn = at;
            self.schedule(at, Event::Turn { replica, instance });
        }
    }

    fn schedule_client(&mut self, number: usize) {
        let pause = self.clients.think_time(number, &mut self.rng);
        self.schedule(self.now + pause, Event::Client { number });
    }

    fn act(&mut self, number: usize) {
        let up: Vec<u64> = self.up().collect();
        let Some(replica) = self.rng.pick(&up).copied() else {
            return self.schedule_client(number);
        };
        let Some(process) = self.slots.get_mut(&replica).and_then(|slot| slot.process.as_mut())
        else {
            return;
        };
        let (oracle, rng) = (&self.oracle, &mut self.rng);
        if self.clients.act(number, process, oracle, self.now, self.calm, rng) {
            self.wake(replica, self.now + 20);
        } else if !self.calm {
            self.schedule_client(number);
        }
    }

    pub fn up(&self) -> impl Iterator<Item = u64> + '_ {
        let up = self.slots.iter().filter(|(_, slot)| slot.process.is_some());
        up.map(|(replica, _)| *replica)
    }
}
