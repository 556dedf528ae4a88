//! The states of a session. The parent module has the diagram.

use berth_model::session::FromNode;
use tokio::sync::mpsc;

pub(super) enum SessionState {
    Waiting,
    Dialling,
    Registering {
        replica: u64,
        link: mpsc::Sender<FromNode>,
    },
    Registered {
        link: mpsc::Sender<FromNode>,
        /// Sequence number of the last heartbeat sent. `answered` was its value at the leader's
        /// last message.
        sequence: u64,
        answered: u64,
        /// Number of unanswered heartbeats after which the leader counts as unresponsive.
        missed_heartbeats_max: u64,
    },
}

impl SessionState {
    pub fn name(&self) -> &'static str {
        match self {
            SessionState::Waiting => "waiting",
            SessionState::Dialling => "dialling",
            SessionState::Registering { .. } => "registering",
            SessionState::Registered { .. } => "registered",
        }
    }
}
