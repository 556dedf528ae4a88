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
/// Limit on how far the cell's time may be ahead of the correct clocks. Their drift stays below
/// this limit.
const STAMP_AHEAD_MS: u64 = 600_000;

/// A scheduled event. `instance` identifies the process that the event is addressed to.
pub enum Event {
    /// A replica's turn.
    Turn {
        replica: u64,
        life: u32,
    },
    /// The replica's disk finishes its oldest pending write.
    Written {
        replica: u64,
        life: u32,
    },
    /// The replica's background work, such as encoding a snapshot, finishes.
    Aside {
        replica: u64,
        life: u32,
    },
    Letter {
        way: ReplicaPath,
        life: u32,
        letter: Box<SteppedPacket>,
    },
    /// A replica's process starts or restarts.
    Start {
        replica: u64,
    },
    /// The first replica of `path` connects to the second, or its link to the second breaks.
    Link {
        way: ReplicaPath,
        up: bool,
    },
    /// The operators check the progress of their membership change.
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
    /// See [`World::thaw`].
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
    pub life: u32,
    pub process: Option<Scheduler>,
    /// Whether the machine is lost for good, so that it never starts again.
    pub lost: bool,
    /// Whether the disk was replaced by an empty disk, so that the replica has only the data
    /// received since.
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
    pub dice: SimRng,
    pub seats: BTreeMap<u64, SchedulerSlot>,
    pub network: Network,
    pub hosts: Vec<Host>,
    pub datastore: Datastore,
    /// For each host, whether its messages are dropped.
    pub unplugged: Vec<bool>,
    pub clients: Clients,
    pub witness: LogOracle,
    pub faults: Faults,
    pub operators: Operators,
    /// Whether the calm phase has started, with no more faults and no new client requests.
    pub calm: bool,
    pub trace: Trace,
    agenda: BTreeMap<(Micros, u64), Event>,
    filed: u64,
    lives: u32,
    dialled: u64,
    /// Arrival time of the last message per session and direction, used to keep messages in order.
    arrivals: BTreeMap<(u64, bool), Micros>,
    /// Messages queued for sessions whose scheduler is suspended, in arrival order.
    unheard: BTreeMap<(u64, u64), Vec<(usize, FromNode)>>,
    metrics: Metrics,
    /// An arbitrary base instant. Only differences from it are used.
    origin: Instant,
}

impl World {
    pub fn new(seed: u64, metrics: Metrics, trace: Trace) -> Self {
        let mut dice = SimRng::new(seed);
        let faults = Faults::new(&mut dice);
        let hosts: Vec<Host> = fixture::hosts().map(|(id, facts)| Host::new(id, facts)).collect();
        let mut world = Self {
            seed,
            now: 0,
            dice,
            seats: BTreeMap::new(),
            network: Network::default(),
            unplugged: vec![false; hosts.len()],
            hosts,
            datastore: Datastore::default(),
            clients: Clients::new(CLIENTS, seed),
            witness: LogOracle::default(),
            faults,
            operators: Operators::new(),
            calm: false,
            trace,
            agenda: BTreeMap::new(),
            filed: 0,
            lives: 0,
            dialled: 0,
            arrivals: BTreeMap::new(),
            unheard: BTreeMap::new(),
            metrics,
            origin: crate::clock::now(),
        };
        (1..=FOUNDERS).for_each(|replica| world.seat(replica));
        for host in 0..world.hosts.len() {
            world.file(host as u64 * 100 * MILLISECOND, Event::Beat { host });
        }
        (0..CLIENTS).for_each(|number| world.file(SECOND, Event::Client { number }));
        let first = world.next_fault();
        world.file(2 * SECOND, Event::Fault(first));
        world
    }

    pub fn file(&mut self, at: Micros, event: Event) {
        self.filed += 1;
        self.agenda.insert((at.max(self.now), self.filed), event);
    }

    /// Processes the next event.
    pub fn step(&mut self) {
        let Some(((at, _), event)) = self.agenda.pop_first() else { return };
        self.now = at;
        self.happen(event);
        for (index, name, taken) in std::mem::take(&mut self.witness.truth().news) {
            let answer = if taken { "done" } else { "rejected" };
            self.trace.line(at, || format!("{index}: {name} {answer}"));
        }
        self.check_cell_time();
    }

    /// Checks that one clock that is hours ahead does not advance the cell's time, which would
    /// expire all timeouts at once. A group with one voter has no other clock to compare with, so
    /// clocks are corrected when the group has one voter or is about to.
    fn check_cell_time(&mut self) {
        if self.may_have_one_voter() {
            self.seats.values_mut().for_each(|seat| seat.clock.set_right(self.now));
        }
        let right = self.seats.values().map(|seat| seat.clock).filter(Clock::is_near);
        let Some(latest) = right.map(|clock| clock.at(self.now).wall_ms).max() else { return };
        let time = self.witness.truth().fleet.time().0;
        if time > latest + STAMP_AHEAD_MS {
            self.witness.object(|| {
                format!(
                    "the cell's time is {} s ahead of every correct clock",
                    (time - latest) / 1000
                )
            });
        }
    }

    /// Returns whether the group has a single voter, or will after the pending membership change.
    pub fn may_have_one_voter(&self) -> bool {
        let voters = self.witness.truth().group.newest().map_or(0, |members| members.voters.len());
        voters == 1 || voters == 2 && self.operators.take_away()
    }

    fn happen(&mut self, event: Event) {
        let at = self.now;
        match event {
            Event::Turn { replica, life } => {
                if self.is_up(replica, life) {
                    self.turn(replica);
                }
            }
            Event::Written { replica, life } => self.written(replica, life),
            Event::Aside { replica, life } => {
                if self.is_up(replica, life)
                    && let Some(process) = self.process(replica)
                {
                    process.replica.work_aside();
                    self.wake(replica, at);
                }
            }
            Event::Letter { way, life, letter } => self.deliver(way, life, *letter),
            Event::Start { replica } => self.start(replica),
            Event::Link { way, up: true } => self.dial(way),
            Event::Link { way: (from, to), up: false } => {
                if let Some(process) = self.process(from) {
                    process.replica.link(to, false);
                    self.wake(from, at);
                }
            }
            Event::Operators => self.look_after_group(),
            Event::Beat { host } => self.beat(host),
            Event::ToNode { host, session, message } => {
                if self.hosts[host].session.is_some_and(|(_, number)| number == session) {
                    self.with_host(host, |node, around, output| node.hear(message, around, output));
                }
            }
            Event::ToScheduler { host, session, message } => self.hear_node(host, session, message),
            Event::Thaw { session } => self.thaw(session),
            Event::Ran { host, event } => {
                self.with_host(host, |node, around, output| node.ran(event, around, output));
            }
            Event::Client { number } => self.act(number),
            Event::Fault(fault) => self.befall(fault),
        }
    }

    pub fn process(&mut self, replica: u64) -> Option<&mut Scheduler> {
        self.seats.get_mut(&replica)?.process.as_mut()
    }

    fn is_up(&self, replica: u64, life: u32) -> bool {
        self.seats.get(&replica).is_some_and(|seat| seat.life == life && seat.process.is_some())
    }

    /// Ensures that the replica gets a turn at time `at`, or when it resumes if it is suspended.
    pub fn wake(&mut self, replica: u64, at: Micros) {
        let Some(seat) = self.seats.get_mut(&replica) else { return };
        let (at, life) = (at.max(self.now).max(seat.paused_until), seat.life);
        if at < seat.next_turn {
            seat.next_turn = at;
            self.file(at, Event::Turn { replica, life });
        }
    }

    fn invite(&mut self, number: usize) {
        let pause = self.clients.pause(number, &mut self.dice);
        self.file(self.now + pause, Event::Client { number });
    }

    fn act(&mut self, number: usize) {
        let up: Vec<u64> = self.up().collect();
        let Some(replica) = self.dice.pick(&up).copied() else { return self.invite(number) };
        let Some(process) = self.seats.get_mut(&replica).and_then(|seat| seat.process.as_mut())
        else {
            return;
        };
        let (witness, dice) = (&self.witness, &mut self.dice);
        if self.clients.act(number, process, witness, self.now, self.calm, dice) {
            self.wake(replica, self.now + 20);
        } else if !self.calm {
            self.invite(number);
        }
    }

    pub fn up(&self) -> impl Iterator<Item = u64> + '_ {
        let up = self.seats.iter().filter(|(_, seat)| seat.process.is_some());
        up.map(|(replica, _)| *replica)
    }
}
