//! Bounded mailboxes with metrics. A message to a full mailbox is dropped and counted, so the
//! sender must tolerate the loss or resend.

use actix::dev::ToEnvelope;
use actix::{Actor, Addr, Handler, Message};
use berth_metrics::scheduler::SchedulerMetrics;
use berth_metrics::{IntCounter, IntGauge};

/// Posts messages to one kind of actor, and counts the queued and dropped messages.
#[derive(Clone, Debug)]
pub(super) struct Mailbox {
    waiting: IntGauge,
    dropped: IntCounter,
}

/// An actor message that the mailbox metrics count as queued until it is handled, or dropped
/// because its actor stopped.
pub(super) struct Posted<M> {
    pub message: M,
    _permit: MailboxPermit,
}

/// A guard that counts one message as queued until the guard is dropped.
struct MailboxPermit(IntGauge);

impl Drop for MailboxPermit {
    fn drop(&mut self) {
        self.0.dec();
    }
}

impl<M> Message for Posted<M> {
    type Result = ();
}

impl Mailbox {
    pub fn new(metrics: &SchedulerMetrics, actor: &str) -> Self {
        let (waiting, dropped) = metrics.mailbox(actor);
        Self { waiting, dropped }
    }

    /// Tries to queue `message` for the actor `to`. Returns false if the message was dropped.
    pub fn post<A, M>(&self, to: &Addr<A>, message: M) -> bool
    where
        A: Actor + Handler<Posted<M>>,
        A::Context: ToEnvelope<A, Posted<M>>,
        M: Send + 'static,
    {
        self.waiting.inc();
        let posted = Posted { message, _permit: MailboxPermit(self.waiting.clone()) };
        let queued = to.try_send(posted).is_ok();
        if !queued {
            self.dropped.inc();
        }
        queued
    }
}
