//! The states of a session. The parent module has the diagram.

use berth_model::session::FromNode;
use tokio::sync::mpsc;

pub(super) enum State {
    Waiting,
    Dialling,
    Registering {
        replica: u64,
        link: mpsc::Sender<FromNode>,
    },
    Registered {
        link: mpsc::Sender<FromNode>,
        /// Of the last heartbeat that was sent, and of the last that was answered.
        sequence: u64,
        answered: u64,
        /// Heartbeats without an answer after which the leader counts as silent.
        patience: u64,
    },
}

impl State {
    pub fn name(&self) -> &'static str {
        match self {
            State::Waiting => "waiting",
            State::Dialling => "dialling",
            State::Registering { .. } => "registering",
            State::Registered { .. } => "registered",
        }
    }
}
