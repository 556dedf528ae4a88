//! The session state shared with the witness and with the connectivity check for the keeper.

use super::{Session, SessionState};
use crate::mailbox::Posted;
use actix::{Handler, Message};
use berth_model::availability::witness::LeaseWatch;
use berth_model::self_check::CLOCK_TOLERANCE_MS;
use berth_model::session::FromNode;
use berth_node_base::state_file::StateFile;
use berth_wire::envelope::Format;
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;
use std::sync::Arc;

pub const TERMS: StateFile<WatchTerms> = StateFile::new("terms", Format(0x4e07));

/// The session's current contact with a leader.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LeaderContact {
    pub has_leader: bool,
    /// The other hosts' datastore leases that the current leader has asked this host to watch.
    pub watch: Option<Arc<LeaseWatch>>,
    /// The lease duration and probe addresses last received from a leader. They survive the end of
    /// a session and a node restart.
    pub terms: Option<WatchTerms>,
    /// Addresses of the schedulers that the cell listed, followed by the configured schedulers.
    pub schedulers: Vec<SocketAddr>,
    /// Whether this host's clock was far from the leader's at the last comparison.
    pub is_clock_wrong: bool,
}

/// The parts of a [`LeaseWatch`] that are saved on disk: the lease duration, and the addresses to
/// probe when the host has no leader.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WatchTerms {
    pub lease_seconds: u32,
    pub landmarks: Vec<String>,
}

/// Observations of other hosts' leases, or resource usage, to send to the leader. They are dropped
/// until the leader has sent a [`LeaseWatch`]. Queueing is pointless, because newer observations
/// follow.
#[derive(Debug, Message)]
#[rtype(result = "()")]
pub struct SendObservations(pub FromNode);

impl Session {
    /// Publishes the current [`LeaderContact`]. Called after every state change.
    pub(super) fn publish_contact(&self) {
        let has_leader = matches!(self.state, SessionState::Registered { .. });
        let listed = self.dependencies.heard.iter().flat_map(|list| list.addresses.values());
        let schedulers = listed.chain(self.dependencies.seeds.values()).copied().collect();
        self.dependencies.contact.send_if_modified(|contact| {
            let (watch, terms) =
                (contact.watch.clone().filter(|_| has_leader), contact.terms.clone());
            let updated = LeaderContact { has_leader, watch, terms, schedulers, ..*contact };
            std::mem::replace(contact, updated) != *contact
        });
    }

    pub(super) fn compare_clock(&self, leader: berth_model::Timestamp) {
        berth_node_base::clock::set_cell_time(leader);
        let is_wrong = leader.0.abs_diff(berth_node_base::clock::now().0) > CLOCK_TOLERANCE_MS;
        self.dependencies
            .contact
            .send_if_modified(|it| std::mem::replace(&mut it.is_clock_wrong, is_wrong) != is_wrong);
    }

    pub(super) fn watch(&self, watch: LeaseWatch) {
        if !matches!(self.state, SessionState::Registered { .. }) {
            return;
        }
        let terms =
            WatchTerms { lease_seconds: watch.lease_seconds, landmarks: watch.landmarks.clone() };
        self.dependencies.contact.send_modify(|contact| {
            if let Some(files) =
                self.files.as_ref().filter(|_| contact.terms.as_ref() != Some(&terms))
            {
                files.terms.send_replace(Some(terms.clone()));
            }
            (contact.watch, contact.terms) = (Some(Arc::new(watch)), Some(terms));
        });
    }
}

impl Handler<Posted<SendObservations>> for Session {
    type Result = ();

    fn handle(&mut self, posted: Posted<SendObservations>, _: &mut Self::Context) {
        let message = posted.take().0;
        if self.dependencies.contact.borrow().watch.is_some() {
            self.send(message);
        }
    }
}
