//! The session between a node and the leader. The node connects, and has one session at a time.
//!
//! After TLS and Hello the node sends `Register`. A follower responds with `Redirect` and closes.
//! The node then sends a heartbeat every second, and resends reports until they are acknowledged.
//! The leader sends assignments. Leader and followers also send the addresses of the cell's
//! schedulers, so a node finds schedulers that were added later.

use crate::assignment::AssignmentUpdate;
use crate::auth::certificate::Revocations;
use crate::availability::witness::{LeaseObservation, LeaseWatch};
use crate::cluster::host::HostFacts;
use crate::ids::{CellId, ContainerId, Generation};
use crate::network::DirectoryUpdate;
use crate::report::Report;
use crate::revision::Incarnation;
use crate::units::Resources;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

/// Versions of this protocol that this build speaks.
pub const PROTOCOL_MIN: u16 = 3;
pub const PROTOCOL_MAX: u16 = 3;

/// Largest message in either direction, in bytes.
pub const MESSAGE_MAX: usize = 32 << 20;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FromNode {
    /// The first message; its host id is the one in the node's certificate.
    Register {
        facts: Box<HostFacts>,
        held: Option<Generation>,
    },
    /// Each second. Silence past the timer makes the host silent.
    Heartbeat {
        sequence: u64,
    },
    /// The facts of the host changed.
    Facts(Box<HostFacts>),
    /// Sent again after each new session until acknowledged.
    Report(Report),
    Obeyed {
        generation: Generation,
    },
    /// The update did not fit; the whole is wanted.
    WholeWanted {
        reason: String,
    },
    /// What it reads in the leases that it watches. Only to a leader that has sent a `Watch`.
    Sightings(Vec<LeaseObservation>),
    /// What each container VM that runs was measured to use. Only to a leader that has sent a `Watch`.
    Usage(Vec<(ContainerId, Resources)>),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FromScheduler {
    /// The node is registered; silence is counted from now.
    Welcome {
        cell: CellId,
        incarnation: Incarnation,
        silent_after_ms: u64,
    },
    /// Ask the leader instead, if one is known.
    Redirect {
        leader: Option<u64>,
    },
    /// The registration cannot stand (no such cluster, name taken); the node tries again later.
    Refused {
        reason: String,
    },
    Assignment(Box<AssignmentUpdate>),
    /// Answers each heartbeat. A node that misses answers looks for a leader before it counts as
    /// silent itself.
    Heard {
        sequence: u64,
    },
    /// Everything up to `last` is in the log.
    ReportKept {
        last: u64,
    },
    /// Before a redirect, after a welcome, and when it changed.
    Schedulers(Schedulers),
    /// Who is on the networks of the host's container VMs, told before the assignment that needs it. Only to
    /// hosts with [`crate::network::NETWORKS_LABEL`].
    Directory(Box<DirectoryUpdate>),
    /// Only to hosts with [`crate::availability::FENCES_LABEL`].
    Watch(Box<LeaseWatch>),
}

/// Where nodes reach the schedulers of a cell, and whom they let in no longer, as one state of it has
/// it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Schedulers {
    pub cell: CellId,
    pub incarnation: Incarnation,
    /// Index of that state.
    pub as_of: u64,
    /// By replica; those that left are not in it.
    pub addresses: BTreeMap<u64, SocketAddr>,
    /// Whose certificates count no longer.
    pub revoked: Arc<Revocations>,
}

impl Schedulers {
    /// Whether a node that was told `told` knows all this.
    pub fn says_no_more_than(&self, told: &Schedulers) -> bool {
        (&self.addresses, &self.revoked) == (&told.addresses, &told.revoked)
    }

    /// Whether this is to be believed after `held`. A leader of the past may still tell its own.
    pub fn follows(&self, held: &Schedulers) -> bool {
        self.cell != held.cell || (self.incarnation, self.as_of) >= (held.incarnation, held.as_of)
    }
}
