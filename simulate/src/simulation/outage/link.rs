//! The session between one node and the leader.
//!
//! Guarantees, as in TCP: messages keep their order, may be delayed, and are queued while the path
//! is blocked. Messages in transit are lost when either end closes the session.

use super::world::OutageContext;
use berth_model::availability::witness::{LeaseObservation, LeaseWatch};
use berth_model::{Assignment, CommandBody, Fact};
use berth_node_base::clock::Millis;
use std::collections::VecDeque;

pub struct Link {
    /// The session number, assigned by the leader.
    pub session: u64,
    /// The time at which the node last had contact with the leader.
    pub last_contact: Millis,
    /// Number of reports in the node's outbox that were sent on this session.
    pub sent: usize,
    pub up: Queue<Up>,
    pub down: Queue<Down>,
}

pub enum Up {
    /// The host's self-description (`HostFacts`) has changed.
    HostSeen(Box<CommandBody>),
    Facts(Vec<Fact>),
    LeaseObservations(Vec<LeaseObservation>),
}

pub enum Down {
    Assignment(Assignment),
    Watch(LeaseWatch),
    /// Acknowledges that this many more of the node's reports are committed.
    Committed(usize),
}

pub struct Queue<T>(VecDeque<(Millis, T)>);

impl Link {
    pub fn new(session: u64, now: Millis) -> Link {
        Link { session, last_contact: now, sent: 0, up: Queue::default(), down: Queue::default() }
    }
}

impl<T> Queue<T> {
    pub fn send(&mut self, message: T, context: &mut OutageContext) {
        self.send_at(context.arrival(), message);
    }

    pub fn send_at(&mut self, due: Millis, message: T) {
        self.0.push_back((due, message));
    }

    pub fn take(&mut self, now: Millis) -> Option<T> {
        self.0.front().filter(|(due, _)| *due <= now)?;
        self.0.pop_front().map(|(_, message)| message)
    }
}

impl<T> Default for Queue<T> {
    fn default() -> Self {
        Queue(VecDeque::new())
    }
}
