//! The session state shared with the witness and with the connectivity check for the keeper.

use super::{Session, State};
use crate::mailbox::Posted;
use actix::{Handler, Message};
use berth_model::availability::witness::Watch;
use berth_model::session::FromNode;
use berth_node_base::kept_file::KeptFile;
use berth_wire::envelope::Format;
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;
use std::sync::Arc;

pub const TERMS: KeptFile<Terms> = KeptFile::new("terms", Format(0x4e07));

/// The session's current contact with a leader.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Contact {
    pub has_leader: bool,
    /// Of this session.
    pub watch: Option<Arc<Watch>>,
    /// Of the last one that had any, under whichever node process.
    pub terms: Option<Terms>,
    /// Those that the cell told of, and those that are configured.
    pub schedulers: Vec<SocketAddr>,
}

/// The parts of a [`Watch`] that are saved.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Terms {
    pub lease_seconds: u32,
    pub landmarks: Vec<String>,
}

/// Lease sightings or usage to send. They are dropped unless the leader has sent a [`Watch`],
/// because newer ones follow.
#[derive(Debug, Message)]
#[rtype(result = "()")]
pub struct Testify(pub FromNode);

impl Session {
    /// After each change of state.
    pub(super) fn show_contact(&self) {
        let has_leader = matches!(self.state, State::Registered { .. });
        let told = self.around.heard.iter().flat_map(|heard| heard.addresses.values());
        let schedulers = told.chain(self.around.seeds.values()).copied().collect();
        self.around.contact.send_if_modified(|contact| {
            let (watch, terms) =
                (contact.watch.clone().filter(|_| has_leader), contact.terms.clone());
            let now = Contact { has_leader, watch, terms, schedulers };
            std::mem::replace(contact, now) != *contact
        });
    }

    pub(super) fn watch(&self, watch: Watch) {
        if !matches!(self.state, State::Registered { .. }) {
            return;
        }
        let terms =
            Terms { lease_seconds: watch.lease_seconds, landmarks: watch.landmarks.clone() };
        self.around.contact.send_modify(|contact| {
            if let Some(files) =
                self.files.as_ref().filter(|_| contact.terms.as_ref() != Some(&terms))
            {
                files.terms.send_replace(Some(terms.clone()));
            }
            (contact.watch, contact.terms) = (Some(Arc::new(watch)), Some(terms));
        });
    }
}

impl Handler<Posted<Testify>> for Session {
    type Result = ();

    fn handle(&mut self, posted: Posted<Testify>, _: &mut Self::Context) {
        let message = posted.take().0;
        if self.around.contact.borrow().watch.is_some() {
            self.say(message);
        }
    }
}
