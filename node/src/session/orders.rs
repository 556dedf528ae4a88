//! Messages from the session to the agent.

use crate::mailbox::Mailbox;
use actix::Message;
use berth_model::Assignment;
use std::sync::Arc;

/// A message from the session to the agent.
#[derive(Clone, Debug, Message)]
#[rtype(result = "()")]
pub enum AgentOrders {
    /// Apply this assignment. `first` is set for the first assignment of a session. The agent then
    /// repeats its earlier reports, which a new leader may lack.
    Obey { assignment: Arc<Assignment>, first: bool },
    /// The node has no leader. The agent must not start or stop any VM.
    SessionLost,
    /// The leader does not know this host's runs. The agent must report all of them and change
    /// nothing.
    AnswerRoll,
}

/// The latest message for the agent, if it could not be delivered because the agent's mailbox was
/// full.
#[derive(Debug, Default)]
pub(super) struct PendingOrders(Option<AgentOrders>);

impl PendingOrders {
    /// Sends orders to the agent. If its mailbox is full, they are retried at the next heartbeat,
    /// and newer orders replace them.
    pub fn send(&mut self, agent: &Mailbox<AgentOrders>, orders: AgentOrders) {
        let missed_first = match &self.0 {
            Some(AgentOrders::Obey { first, .. }) => *first,
            Some(AgentOrders::SessionLost | AgentOrders::AnswerRoll) | None => false,
        };
        self.0 = Some(match orders {
            AgentOrders::Obey { assignment, first } => {
                AgentOrders::Obey { assignment, first: first || missed_first }
            }
            AgentOrders::SessionLost => AgentOrders::SessionLost,
            AgentOrders::AnswerRoll => AgentOrders::AnswerRoll,
        });
        self.retry(agent);
    }

    pub fn retry(&mut self, agent: &Mailbox<AgentOrders>) {
        if self.0.as_ref().is_some_and(|orders| agent.post(orders.clone())) {
            self.0 = None;
        }
    }
}
