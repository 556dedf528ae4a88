//! Proposes the scheduler's own commands, from the planner, the dispatcher and bootstrap.
//!
//! Guarantees: a command is not proposed if a replica of an older release could not decode it.

use super::clock;
use berth_metrics::scheduler::SchedulerMetrics;
use berth_model::change::{Answer, Change};
use berth_model::command::{Command, CommandBody, Principal};
use berth_model::{EndpointId, Rejection, RequestId};
use berth_raft::{ProposeError, ReplicaHandle, Urgency};
use berth_scheduler_core::fleet::{Fleet, format};
use berth_wire::codec;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// Proposes commands to the Raft log. Cheap to clone.
#[derive(Clone)]
pub(super) struct Proposer {
    replica: ReplicaHandle,
    fleet: watch::Receiver<Arc<Fleet>>,
    timeout: Duration,
    metrics: SchedulerMetrics,
    origin: &'static str,
}

/// The reason why a proposed command had no effect or has an unknown outcome.
#[derive(Debug, thiserror::Error)]
pub(super) enum ProposeFailure {
    #[error(transparent)]
    Rejected(Rejection),
    #[error(transparent)]
    Raft(#[from] ProposeError),
}

/// A command that the scheduler proposed and that was applied.
#[derive(Debug)]
pub(super) struct AppliedProposal {
    pub index: u64,
    pub change: Change,
}

impl Proposer {
    pub fn new(
        replica: ReplicaHandle,
        fleet: watch::Receiver<Arc<Fleet>>,
        timeout: Duration,
        metrics: SchedulerMetrics,
    ) -> Self {
        Self { replica, fleet, timeout, metrics, origin: "dispatcher" }
    }

    pub fn with_origin(&self, origin: &'static str) -> Self {
        Self { origin, ..self.clone() }
    }

    /// Proposes a command ahead of client commands. Reports from nodes can release capacity, so
    /// they must not wait behind new requests.
    pub async fn propose_urgent(
        &self,
        principal: Principal,
        body: CommandBody,
    ) -> Result<AppliedProposal, ProposeFailure> {
        let command = self.encode(principal, body)?;
        let started = clock::now();
        let applied = self.replica.propose_as(Urgency::Urgent, command, self.timeout).await?;
        self.metrics.committed(self.origin, started.elapsed().as_secs_f64());
        finish(applied)
    }

    pub async fn propose(
        &self,
        principal: Principal,
        body: CommandBody,
    ) -> Result<AppliedProposal, ProposeFailure> {
        let command = self.encode(principal, body)?;
        let started = clock::now();
        let applied = self.replica.propose(command, self.timeout).await?;
        self.metrics.committed(self.origin, started.elapsed().as_secs_f64());
        finish(applied)
    }

    fn encode(&self, principal: Principal, body: CommandBody) -> Result<Vec<u8>, ProposeFailure> {
        let readable = self.fleet.borrow().check_level(body.level());
        readable.map_err(ProposeFailure::Rejected)?;
        Ok(format::encode_command(&command(principal, body)))
    }

    /// Proposes an already encoded command on behalf of clients. Returns its log index and the
    /// state machine's answer, which may be a rejection.
    pub async fn propose_encoded(
        &self,
        command: Vec<u8>,
        timeout: Duration,
    ) -> Result<(u64, Answer), ProposeError> {
        let started = clock::now();
        let applied = self.replica.propose_as(Urgency::Wish, command, timeout).await?;
        self.metrics.committed(self.origin, started.elapsed().as_secs_f64());
        Ok((applied.index, decode_answer(&applied.answer)))
    }
}

fn finish(applied: berth_raft::Applied) -> Result<AppliedProposal, ProposeFailure> {
    match decode_answer(&applied.answer) {
        Ok(change) => Ok(AppliedProposal { index: applied.index, change }),
        Err(rejection) => Err(ProposeFailure::Rejected(rejection)),
    }
}

pub(super) fn decode_answer(bytes: &[u8]) -> Answer {
    codec::decode(bytes, bytes.len()).expect("the local state machine encoded this answer")
}

/// Builds a command without an idempotency key. The scheduler's own commands only record observed
/// state or decisions, so applying one twice is harmless.
fn command(principal: Principal, body: CommandBody) -> Command {
    Command::new(principal, EndpointId::SYSTEM, RequestId::random(&mut rand::rng()), body)
}
