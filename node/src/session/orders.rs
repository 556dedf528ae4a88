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
}

impl PendingOrders {
    /// Sends orders to the agent. If its mailbox is full, they are retried at the next heartbeat,
    /// and newer orders replace them.
    pub fn send(&mut self, agent: &Mailbox<AgentOrders>, mut orders: AgentOrders) {
        if let AgentOrders::Obey { first, .. } = &mut orders {
            *first |= matches!(self.orders, Some(AgentOrders::Obey { first: true, .. }));
        }
        self.orders = Some(orders);
        self.retry(agent);
    }

    pub fn update_secrets(&mut self, update: SecretsUpdate) {
        update.apply(&mut self.secrets);
        self.has_new_secrets = true;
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
