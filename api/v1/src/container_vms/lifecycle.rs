//! Starts container VMs and waits for lifecycle changes to complete, fail or time out. A refused
//! request is rolled back.

use super::selected::Selected;
use crate::api::{Api, newest};
use crate::errors::{Problem, ProblemKind, refused};
use crate::request::WriteRequest;
use actix_web::http::StatusCode;
use berth_api_operations::containers::run::{prepare_start, start_outcome};
use berth_api_operations::outcome::{self, CreateOutcome, StartOutcome};
use berth_api_operations::relocation::StartTurn;
use berth_api_operations::{Context, View, volumes};
use berth_model::command::CommandBody;
use berth_model::{ContainerId, EndpointId};
use berth_scheduler::Fleet;
use std::time::Duration;

/// How long the planner may take to choose a datastore.
const PLACE_DEADLINE: Duration = Duration::from_secs(30);
/// Step names under which a request records its rollback commands, so that a retry with the same
/// idempotency key can find them.
const ROLLBACK_START: &str = "take back";
const REMOVE: &str = "remove";

/// Whether the requested state was reached before the wait ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WaitOutcome {
    Yes,
    NotYet,
}

impl WaitOutcome {
    pub fn status(self) -> StatusCode {
        match self {
            WaitOutcome::Yes => StatusCode::OK,
            WaitOutcome::NotYet => StatusCode::ACCEPTED,
        }
    }
}

/// Returns the error to report for a refused create or start, given the result of rolling that
/// request back. If the rollback is unconfirmed, the error warns that the planner may still place
/// the VM.
fn refusal_after_rollback(refusal: Problem, rollback: Result<(), Problem>) -> Problem {
    match rollback {
        Ok(()) => refusal,
        // The container VM is gone or is being removed, so there is nothing to roll back.
        Err(failed) if matches!(failed.kind, ProblemKind::NotFound | ProblemKind::Conflict) => {
            refusal
        }
        Err(failed) => {
            tracing::warn!(%refusal, %failed, "cannot roll back a refused request");
            let detail = format!(
                "the request was refused ({refusal}), but the rollback is unconfirmed, so the \
                 request may still take effect; retry with the same idempotency key"
            );
            Problem { kind: ProblemKind::Unconfirmed, detail, ..refusal }
        }
    }
}

/// Waits until a datastore is chosen. If placement fails, removes the container VM and returns the
/// reason.
pub async fn await_placement(
    api: &Api,
    write: &WriteRequest,
    context: &Context,
    (owner, id): (EndpointId, ContainerId),
    index: u64,
) -> Result<(), Problem> {
    let mut fleets = api.scheduler.watch();
    let probe = |fleet: &Fleet| outcome::created(fleet, id);
    let settled = outcome::settled(&mut fleets, index, probe);
    let problem = match tokio::time::timeout(PLACE_DEADLINE, settled).await {
        Ok(Ok(CreateOutcome::Placed)) => return Ok(()),
        Ok(Ok(CreateOutcome::Removed)) => {
            let detail = match write.has_done(&newest(api), REMOVE) {
                true => {
                    "the container VM was refused and removed; retry with a new idempotency \
                         key to get the reason"
                }
                false => "the container VM was removed while it was being created",
            };
            return Err(Problem::new(ProblemKind::Conflict, detail));
        }
        Ok(Ok(CreateOutcome::Refused(explanation))) => refused(&newest(api), &explanation),
        Ok(Err(error)) => error.into(),
        Err(_) => Problem::new(ProblemKind::TimedOut, "no datastore was chosen in time; try again"),
    };
    Err(refusal_after_rollback(problem, remove_created(api, write, context, (owner, id)).await))
}

/// Starts a newly created container VM. Removes the VM if the start is refused or fails, so that
/// the client has nothing to clean up and can reuse the name.
pub async fn run_new(
    api: &Api,
    write: &WriteRequest,
    context: &Context,
    (owner, id): (EndpointId, ContainerId),
    wait: Option<Duration>,
) -> Result<WaitOutcome, Problem> {
    use ProblemKind::{Contradiction, InUse, NoRoom, NotFound, QuotaExceeded, StartFailed};
    let view = View { fleet: newest(api), endpoint: owner, shows_builder: false };
    view.fleet.container(id).ok_or_else(|| crate::errors::gone("container VM"))?;
    let selected =
        Selected { write: write.clone(), context: context.clone(), view, id, condition: None };
    match run(api, &selected, CommandBody::StartContainer { id }, wait).await {
        Err(problem)
            if [Contradiction, InUse, NoRoom, NotFound, QuotaExceeded, StartFailed]
                .contains(&problem.kind) =>
        {
            Err(refusal_after_rollback(
                problem,
                remove_created(api, write, context, (owner, id)).await,
            ))
        }
        result => result,
    }
}

/// Removes a container VM that this request created, with its anonymous volumes.
async fn remove_created(
    api: &Api,
    write: &WriteRequest,
    context: &Context,
    (owner, id): (EndpointId, ContainerId),
) -> Result<(), Problem> {
    let view = View { fleet: newest(api), endpoint: owner, shows_builder: false };
    write.submit(api, owner, REMOVE, CommandBody::RemoveContainer { id, force: true }).await?;
    if let Some(vm) = view.fleet.container(id) {
        volumes::remove_anonymous(context, &view, &vm.spec).await;
    }
    Ok(())
}

/// Commits `command`, which starts a run. With `wait`, waits until the VM runs or the start fails.
pub async fn run(
    api: &Api,
    selected: &Selected,
    command: CommandBody,
    wait: Option<Duration>,
) -> Result<WaitOutcome, Problem> {
    let Selected { write, context, view: View { fleet, endpoint: owner, .. }, condition, .. } =
        selected;
    let (vm, id, is_retry) = (selected.vm(), selected.id, write.has_done(fleet, "start"));
    let mut turn = StartTurn::default();
    if !is_retry {
        // Do not relocate the container VM to another cluster if the request is conditional: a
        // relocation modifies the VM's record, so the client's `If-Match` would fail.
        let prepared = prepare_start(context, selected.target(), condition.is_none()).await;
        turn = prepared.map_err(|error| match error.cause {
            Some(_) => Problem::of(fleet, error),
            None => Problem::new(ProblemKind::StartFailed, error.message),
        })?;
    }
    // Leave the previous epoch unknown if an earlier attempt of this request already submitted the
    // start: the VM's current epoch may belong to that start's run, which may already have ended.
    let previous_epoch = (!is_retry).then_some(vm.epoch);
    let index = selected.submit(api, "start", command).await?;
    let Some(wait) = wait else {
        let is_confined = fleet.clusters().len() > 1
            || vm.datastore.is_some_and(|id| !fleet.is_reached_by_all(id));
        if fleet.is_relocatable(vm) && is_confined {
            actix_rt::spawn(follow_start(context.clone(), api.limits.wait, id, index, turn));
        }
        return Ok(WaitOutcome::NotYet);
    };
    // If an earlier attempt of this request rolled the start back, the container VM's state does
    // not show that, so check the request's recorded steps.
    let probe = |fleet: &Fleet| match write.has_done(fleet, ROLLBACK_START) {
        true => Some(StartOutcome::TakenBack),
        false => start_outcome(fleet, id, index, previous_epoch),
    };
    let starter = context.image_prefetcher();
    let settled = starter.await_start(id, index, turn, probe);
    match tokio::time::timeout(wait, settled).await {
        Ok(Ok(StartOutcome::Ran)) => Ok(WaitOutcome::Yes),
        Ok(Ok(StartOutcome::Refused(explanation))) => {
            let problem = refused(&newest(api), &explanation);
            // No host can take the container VM, and the client gets an error. Cancel the start, so
            // that the VM does not start later.
            let stop = CommandBody::StopContainer { id, order: None };
            let stopped = write.submit(api, *owner, ROLLBACK_START, stop).await;
            Err(refusal_after_rollback(problem, stopped.map(drop)))
        }
        Ok(Ok(StartOutcome::TakenBack)) if write.has_done(&newest(api), ROLLBACK_START) => {
            Err(Problem::new(
                ProblemKind::NoRoom,
                "no host had enough free capacity when this request was first sent; retry with a new \
             idempotency key",
            ))
        }
        Ok(Ok(StartOutcome::Failed(exit))) => Err(Problem::new(
            ProblemKind::StartFailed,
            format!("the container VM failed to start (exit code {}): {}", exit.code, exit.error),
        )),
        Ok(Ok(StartOutcome::TakenBack)) => Err(Problem::new(
            ProblemKind::Conflict,
            "the container VM was stopped before it started",
        )),
        Ok(Ok(StartOutcome::Removed)) => Err(Problem::new(
            ProblemKind::Conflict,
            "the container VM was removed before it started",
        )),
        Ok(Err(error)) => Err(error.into()),
        Err(_) => Ok(WaitOutcome::NotYet),
    }
}

/// Follows a container VM's first start in the background, for a client that did not set `?wait`.
/// If the placement is refused, relocates the VM to other datastores and tries again.
async fn follow_start(
    context: Context,
    limit: Duration,
    id: ContainerId,
    index: u64,
    turn: StartTurn,
) {
    let starter = context.image_prefetcher();
    // Stop once the VM has a host, because every waiting task is woken by every change of the fleet.
    let is_placed = |fleet: &Fleet| fleet.container(id).is_some_and(|vm| outcome::is_up(&vm.state));
    let check = |fleet: &Fleet| match is_placed(fleet) {
        true => Some(StartOutcome::Ran),
        false => outcome::started(fleet, id, index, None),
    };
    let started = starter.await_start(id, index, turn, check);
    if tokio::time::timeout(limit, started).await.is_err() {
        tracing::debug!(container = %id.short(), "no longer following a slow start");
    }
}

pub async fn await_stop(
    api: &Api,
    id: ContainerId,
    index: u64,
    wait: Option<Duration>,
) -> Result<WaitOutcome, Problem> {
    let Some(wait) = wait else { return Ok(WaitOutcome::NotYet) };
    await_state(api, index, wait, |fleet| outcome::stopped(fleet, id)).await
}

pub async fn await_removal(
    api: &Api,
    id: ContainerId,
    index: u64,
    wait: Duration,
) -> Result<WaitOutcome, Problem> {
    await_state(api, index, wait, |fleet| fleet.container(id).is_none().then_some(())).await
}

async fn await_state(
    api: &Api,
    index: u64,
    wait: Duration,
    probe: impl FnMut(&Fleet) -> Option<()>,
) -> Result<WaitOutcome, Problem> {
    let mut fleets = api.scheduler.watch();
    match tokio::time::timeout(wait, outcome::settled(&mut fleets, index, probe)).await {
        Ok(Ok(())) => Ok(WaitOutcome::Yes),
        Ok(Err(error)) => Err(error.into()),
        Err(_) => Ok(WaitOutcome::NotYet),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use berth_model::Rejection;
    use berth_scheduler::SubmitError;

    #[test]
    fn refused_request_has_unknown_outcome_if_rollback_is_unconfirmed() {
        let refusal = || Problem::new(ProblemKind::NoRoom, "no host has room");
        assert_eq!(refusal_after_rollback(refusal(), Ok(())), refusal());
        let id = ContainerId::from_bytes([1; 32]);
        for rejection in [Rejection::NoSuchContainer(id), Rejection::BeingRemoved(id)] {
            assert_eq!(refusal_after_rollback(refusal(), Err(rejection.into())), refusal());
        }
        for error in [
            SubmitError::NoLeader,
            SubmitError::Unknown,
            SubmitError::Full,
            SubmitError::Stopped,
            SubmitError::Rejected(Rejection::DeadlinePassed),
            SubmitError::Rejected(Rejection::TokenEnded),
        ] {
            let problem = refusal_after_rollback(refusal(), Err(error.into()));
            assert_eq!(problem.kind, ProblemKind::Unconfirmed);
            assert!(problem.detail.contains("no host has room"), "{problem}");
        }
    }
}
