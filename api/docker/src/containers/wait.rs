//! `docker wait`. The response headers are sent immediately, because clients wait for them before
//! they start the container. The exit code follows when it is known.

use crate::answer::{self, Answer};
use crate::call::Call;
use crate::error::DockerError;
use berth_api_operations::outcome::{self, WaitResult};
use berth_model::Exit;
use berth_scheduler::Fleet;
use bytes::Bytes;
use serde_json::{Value, json};
use std::io;

/// Exit code recorded for a run whose real exit status is unknown.
const LOST: i32 = 255;

pub async fn wait(call: Call) -> Result<Answer, DockerError> {
    let view = call.view().await?;
    let vm = view.container(&call.name)?;
    let condition = call.query.text("condition");
    let (id, awaited) = (vm.id, outcome::awaited(condition, vm, view.fleet.incarnation())?);
    let index = view.fleet.index();
    // If the wait condition is already met, respond with the last exit status.
    let immediate_result = match awaited {
        Some(_) => None,
        None => Some(
            outcome::last_exit(vm)
                .map_or(WaitResult::NeverRan, |exit| WaitResult::Exit(exit.clone())),
        ),
    };
    let (answer, sender) = answer::stream("application/json");
    tokio::spawn(async move {
        let mut fleets = call.operations.scheduler.watch();
        let end = async {
            match (awaited, immediate_result) {
                (Some(awaited), _) => {
                    let check_ended = |fleet: &Fleet| outcome::ended(fleet, id, awaited);
                    outcome::settled(&mut fleets, index, check_ended).await
                }
                (None, end) => Ok(end.unwrap_or(WaitResult::Unseen)),
            }
        };
        let end = tokio::select! {
            end = end => end.ok(),
            () = call.peer.hung_up() => return,
            () = sender.closed() => return,
            _ = call.cut_off() => None,
        };
        // The end of a credential also closes an attached stdin, and the exit that follows is no success.
        let is_valid = call.caller.is_still_valid(&call.operations.scheduler.watch().borrow());
        // Abort the response so that the client does not read an empty body as an exit code.
        let end = end.filter(|_| is_valid).ok_or_else(|| io::Error::other("the wait was cut off"));
        let chunk = end.map(|end| Bytes::from(format!("{}\n", exit_body(&end))));
        if sender.send(chunk).await.is_err() {
            tracing::debug!(container = %id.short(), "client disconnected before it received the \
                 exit code");
        }
    });
    Ok(answer)
}

fn exit_body(end: &WaitResult) -> Value {
    match end {
        // The VM was lost while the process was running, so the process has no exit status.
        WaitResult::Exit(Exit { code: LOST, error, .. }) if !error.is_empty() => {
            json!({"StatusCode": LOST, "Error": {"Message": error}})
        }
        // Omit the error text: the start request has already reported why a process failed to
        // start.
        WaitResult::Exit(Exit { code, .. }) => json!({"StatusCode": code}),
        WaitResult::NeverRan => json!({"StatusCode": 0}),
        WaitResult::Unseen => json!({
            "StatusCode": 125,
            "Error": {"Message": "the container stopped, but its exit status is unknown"},
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unobserved_exit_is_reported_as_failure() {
        assert_eq!(exit_body(&WaitResult::Unseen)["StatusCode"], 125);
        let exit = Exit { code: 3, oom_killed: false, error: String::new() };
        assert_eq!(exit_body(&WaitResult::Exit(exit)), json!({"StatusCode": 3}));
    }
}
