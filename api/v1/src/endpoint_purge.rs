//! Deletes an endpoint with all of its objects.

use super::api::newest;
use super::call::Call;
use super::errors::Problem;
use super::request::WriteRequest;
use actix_web::HttpResponse;
use berth_api_operations::outcome;
use berth_model::EndpointId;
use berth_model::command::{CommandBody, Condition};
use berth_model::view::EndpointDeletionView;
use berth_scheduler_core::fleet::Fleet;
use std::time::Duration;

/// Maximum number of steps of a forced deletion per request.
const STEPS_MAX: u32 = 64;

/// How long a request waits for hosts to delete the containers or volumes of one step.
const STEP_WAIT: Duration = Duration::from_secs(5);

/// Force-deletes an endpoint by submitting `PurgeEndpoint` commands for as long as they remove
/// objects. Responds with 202 if the endpoint still owns objects.
pub async fn purge(
    call: &Call,
    id: EndpointId,
    mut condition: Option<Condition>,
) -> Result<HttpResponse, Problem> {
    // Ignore the client's idempotency key. Each purge command is safe to repeat, and with a key, a
    // retried request would skip its commands as duplicates.
    let write = WriteRequest::read(call).without_key();
    let (api, remove_volumes) = (&call.api, call.flag("remove_volumes"));
    let is_gone = |fleet: &Fleet| fleet.endpoint(id).is_none();
    for _ in 0..STEPS_MAX {
        let before = newest(api).owned_by(id);
        let step = CommandBody::PurgeEndpoint { id, remove_volumes };
        let index =
            match write.submit_if(api, EndpointId::SYSTEM, "purge", condition.take(), step).await {
                Ok(accepted) => accepted.revision.index,
                Err(_) if is_gone(&newest(api)) => break,
                Err(problem) => return Err(problem),
            };
        api.operations.controllers.removals.notify_one();
        let mut fleets = api.scheduler.watch();
        let progressed =
            |fleet: &Fleet| (is_gone(fleet) || fleet.owned_by(id) != before).then_some(());
        let progress =
            tokio::time::timeout(STEP_WAIT, outcome::settled(&mut fleets, index, progressed)).await;
        if progress.is_err() || is_gone(&newest(api)) {
            break;
        }
    }
    let fleet = newest(api);
    if is_gone(&fleet) {
        return Ok(HttpResponse::NoContent().finish());
    }
    let waiting_for = fleet.owned_by(id).unwrap_or_else(|| "the last step".to_owned());
    let container_vms = fleet.usage(id).containers;
    Ok(HttpResponse::Accepted().json(EndpointDeletionView { container_vms, waiting_for }))
}
