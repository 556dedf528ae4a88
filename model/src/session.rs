//! The session between a node and the leader. The node connects, and has one session at a time.
//!
//! After TLS and Hello the node sends `Register`. A follower responds with `Redirect` and closes.
//! The node then sends a heartbeat every second, and resends reports until they are acknowledged.
//! The leader sends assignments, which the node acknowledges with `Obeyed`. Leader and followers
//! also send the addresses of the cell's schedulers, so a node finds schedulers that were added
//! later.

use crate::assignment::AssignmentUpdate;
use crate::auth::certificate::Revocations;
use crate::availability::witness::{LeaseObservation, LeaseWatch};
use crate::cluster::host::HostFacts;
use crate::ids::{CellId, ContainerId, Generation};
use crate::network::{AddressRangesUpdate, DirectoryUpdate};
use crate::report::Report;
use crate::revision::Incarnation;
use crate::secret::SecretsUpdate;
use crate::service::ServiceDirectoryUpdate;
use crate::set_digest::SetDigest;
use crate::tables::{Rows, Table, TableCommit};
use crate::units::Resources;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

/// The range of protocol versions that this build supports.
pub const PROTOCOL_MIN: u16 = 3;
pub const PROTOCOL_MAX: u16 = 3;

/// Feature in the Hello of a scheduler that accepts [`FromNode::Resume`].
pub const RESUME_FEATURE: &str = "resume";

/// Largest message in either direction, in bytes.
pub const MESSAGE_MAX: usize = 32 << 20;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FromNode {
    /// The first message, except for a `Resume`. The host ID comes from the node's certificate. `held` is the generation
    /// of the node's current assignment.
    Register { facts: Box<HostFacts>, held: Option<Generation> },
    /// Sent every second. If heartbeats stop for the timeout, the leader marks the host as
    /// unresponsive.
    Heartbeat { sequence: u64 },
    /// The host's facts have changed.
    Facts(Box<HostFacts>),
    /// A batch of facts about the node's VMs. The node resends it in each new session until the
    /// leader acknowledges it.
    Report(Report),
    /// Acknowledges the assignment with this generation.
    Obeyed { generation: Generation },
    /// An assignment update could not be applied, so the node requests the full assignment.
    WholeWanted { reason: String },
    /// The status of the other hosts' datastore leases that the leader asked this node to watch.
    /// Sent only to a leader that has sent a `Watch`.
    Sightings(Vec<LeaseObservation>),
    /// The measured resource usage of each running container VM. Sent only to a leader that has
    /// sent a `Watch`.
    Usage(Vec<(ContainerId, Resources)>),
    /// The state that the node has from earlier sessions. Sent before `Register`, to a scheduler with
    /// [`RESUME_FEATURE`]. The node then receives its directories as tables, and assignments with a
    /// [`SetDigest`].
    Resume(Box<HeldState>),
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeldState {
    pub assignment: Option<SetDigest>,
    pub tables: BTreeMap<Table, SetDigest>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FromScheduler {
    /// The node is registered, and its heartbeat timeout has started.
    Welcome {
        cell: CellId,
        incarnation: Incarnation,
        silent_after_ms: u64,
    },
    /// This replica is not the leader. `leader` is the current leader, if known.
    Redirect {
        leader: Option<u64>,
    },
    /// The registration was refused, for example for an unknown cluster or a duplicate name. The
    /// node retries later.
    Refused {
        reason: String,
    },
    Assignment(Box<AssignmentUpdate>),
    /// The leader's acknowledgement of a heartbeat. A node that stops receiving these searches for
    /// a new leader before its host would be marked as unresponsive.
    Heard {
        sequence: u64,
    },
    /// Acknowledges that the node's reported facts up to sequence number `last` are in the
    /// replicated log.
    ReportKept {
        last: u64,
    },
    /// The cell's schedulers. Sent before a `Redirect`, after a `Welcome`, and on every change.
    Schedulers(Schedulers),
    /// The members of the networks of the host's container VMs. Sent before the assignment that
    /// needs them, and only to hosts with [`crate::network::NETWORKS_LABEL`].
    Directory(Box<DirectoryUpdate>),
    /// Instructions on which datastore leases to watch and which fences to write. Sent only to
    /// hosts with [`crate::availability::FENCES_LABEL`].
    Watch(Box<LeaseWatch>),
    /// The IPv4 addresses of all hosts. Sent before the directory that needs them, and only to hosts
    /// with [`crate::network::ADDRESS_RANGES_LABEL`].
    HostRanges(Box<AddressRangesUpdate>),
    /// The services that the host's switch balances. Sent before the assignment, and only to hosts
    /// with [`crate::service::SERVICES_LABEL`].
    Services(Box<ServiceDirectoryUpdate>),
    /// The secrets and configs that the host's container VMs mount. Sent before the assignment that
    /// needs them, and only to hosts with [`crate::secret::SECRET_FILES_LABEL`].
    Secrets(Box<SecretsUpdate>),
    /// The leader's clock, with which the node checks its own. Sent only to hosts with
    /// [`crate::self_check::CHECKS_LABEL`].
    Time(crate::Timestamp),
    /// Whether a drain has emptied the host. Sent only to hosts with
    /// [`crate::network::RESETS_CONNECTIONS_LABEL`], until their labels agree.
    Drained(bool),
    /// Rows for the next `Tables`.
    Rows(Box<Rows>),
    /// Applies the preceding `Rows`. Takes the place of `Directory`, `HostRanges` and `Services` in a
    /// session that began with [`FromNode::Resume`].
    Tables(TableCommit),
}

/// A scheduler's incarnation, and how it began. It is among the features of the scheduler's Hello,
/// so that a node can refuse the scheduler before it registers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lineage {
    pub incarnation: Incarnation,
    /// Whether an operator's `berth restore` or `berth recover` began the incarnation.
    pub is_recovered: bool,
}

impl Lineage {
    pub fn to_feature(self) -> String {
        let origin = if self.is_recovered { "recovered" } else { "created" };
        format!("{origin}={}", self.incarnation.0)
    }

    /// Returns `None` for a scheduler of an earlier release, or before its cell exists.
    pub fn from_features(features: &[String]) -> Option<Lineage> {
        features.iter().find_map(|feature| {
            let (origin, number) = feature.split_once('=')?;
            let (incarnation, is_recovered) =
                (Incarnation(number.parse().ok()?), origin == "recovered");
            (is_recovered || origin == "created").then_some(Lineage { incarnation, is_recovered })
        })
    }
}

/// The addresses of a cell's schedulers and its certificate revocations, as of one log index.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Schedulers {
    pub cell: CellId,
    pub incarnation: Incarnation,
    /// The log index at which this information was current.
    pub as_of: u64,
    /// Addresses by replica ID. Removed replicas are not listed.
    pub addresses: BTreeMap<u64, SocketAddr>,
    /// The cell's certificate revocations.
    pub revoked: Arc<Revocations>,
}

impl Schedulers {
    /// Whether the addresses and revocations equal those in `sent`, so that a node needs no update.
    pub fn has_same_content(&self, sent: &Schedulers) -> bool {
        (&self.addresses, &self.revoked) == (&sent.addresses, &sent.revoked)
    }

    /// Whether this scheduler list should replace `held`, the node's current list. A deposed leader
    /// may still send a stale list.
    pub fn follows(&self, held: &Schedulers) -> bool {
        self.cell != held.cell || (self.incarnation, self.as_of) >= (held.incarnation, held.as_of)
    }
}
