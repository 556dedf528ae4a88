//! Messages from the session to the agent.

use crate::mailbox::Mailbox;
use actix::Message;
use berth_model::Assignment;
use berth_model::secret::{Deliveries, SecretsUpdate};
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
    /// All secrets and configs that the next assignment needs.
    Secrets(Deliveries),
}

/// The latest messages for the agent, if they could not be delivered because the agent's mailbox was
/// full.
#[derive(Debug, Default)]
pub(super) struct PendingOrders {
    orders: Option<AgentOrders>,
    secrets: Deliveries,
    /// Whether the agent lacks `secrets`. They precede the next assignment.
    has_new_secrets: bool,
    /// Whether `secrets` are for an assignment that has not arrived yet.
    are_secrets_ahead: bool,
}

impl PendingOrders {
    /// Sends orders to the agent. If its mailbox is full, they are retried at the next heartbeat,
    /// and newer orders replace them.
    pub fn send(&mut self, agent: &Mailbox<AgentOrders>, mut orders: AgentOrders) {
        if let AgentOrders::Obey { first, .. } = &mut orders {
            *first |= matches!(self.orders, Some(AgentOrders::Obey { first: true, .. }));
            self.are_secrets_ahead = false;
        }
        self.orders = Some(orders);
        self.retry(agent);
    }

    pub fn update_secrets(&mut self, update: SecretsUpdate) {
        update.apply(&mut self.secrets);
        (self.has_new_secrets, self.are_secrets_ahead) = (true, true);
    }

    /// Whether the node has the data of every secret and config of its assignment. A new leader sends none
    /// to a node whose assignment is current, so otherwise the node must not offer its assignment.
    pub fn has_all_secrets(&self) -> bool {
        !self.are_secrets_ahead && self.secrets.values().all(Result::is_ok)
    }

    pub fn retry(&mut self, agent: &Mailbox<AgentOrders>) {
        if self.has_new_secrets && matches!(self.orders, Some(AgentOrders::Obey { .. })) {
            if !agent.post(AgentOrders::Secrets(self.secrets.clone())) {
                return;
            }
            self.has_new_secrets = false;
        }
        if self.orders.as_ref().is_some_and(|orders| agent.post(orders.clone())) {
            self.orders = None;
        }
    }
}
