//! Bounded, instrumented mailboxes for actors.
//!
//! A full mailbox rejects messages and never grows. Each actor's gauge shows the number of queued
//! messages.

use actix::dev::ToEnvelope;
use actix::{Actor, Addr, Handler, Message, Recipient};
use berth_metrics::IntGauge;

/// An actor message. The mailbox's gauge counts it as queued until the handler takes it or the
/// mailbox is dropped.
pub struct Posted<M> {
    message: M,
    waiting: QueuedGuard,
}

/// Counts a message in the mailbox's queue length gauge until this guard is dropped.
struct QueuedGuard(IntGauge);

impl Drop for QueuedGuard {
    fn drop(&mut self) {
        self.0.dec();
    }
}

impl<M: Message> Message for Posted<M>
where
    M::Result: Send,
{
    type Result = M::Result;
}

impl<M> Posted<M> {
    pub fn take(self) -> M {
        drop(self.waiting);
        self.message
    }
}

/// A handle for sending messages of one type to an actor.
pub struct Mailbox<M>
where
    M: Message + Send + 'static,
    M::Result: Send,
{
    recipient: Recipient<Posted<M>>,
    depth: IntGauge,
}

impl<M> Clone for Mailbox<M>
where
    M: Message + Send + 'static,
    M::Result: Send,
{
    fn clone(&self) -> Self {
        Self { recipient: self.recipient.clone(), depth: self.depth.clone() }
    }
}

impl<M> Mailbox<M>
where
    M: Message + Send + 'static,
    M::Result: Send,
{
    pub fn new<A>(address: &Addr<A>, depth: IntGauge) -> Mailbox<M>
    where
        A: Actor + Handler<Posted<M>>,
        A::Context: ToEnvelope<A, Posted<M>>,
    {
        Mailbox { recipient: address.clone().recipient(), depth }
    }

    /// Returns whether the message was queued. If it was not, the sender retries or drops it.
    pub fn post(&self, message: M) -> bool {
        self.recipient.try_send(self.posted(message)).is_ok()
    }

    /// Waits for mailbox capacity, sends the message and waits for the reply. Returns `None` if the
    /// actor has stopped.
    pub async fn ask(&self, message: M) -> Option<M::Result> {
        self.recipient.send(self.posted(message)).await.ok()
    }

    fn posted(&self, message: M) -> Posted<M> {
        self.depth.inc();
        Posted { message, waiting: QueuedGuard(self.depth.clone()) }
    }
}
