//! A response of server-sent events that one task produces, such as a followed log.
//!
//! Guarantees: the task is cancelled when the client leaves, which a heartbeat detects even while
//! there are no events. Its error is the last event. It ends with the caller's credential.

use super::call::Call;
use super::errors::Problem;
use super::operation::EVENT_STREAM;
use crate::request::WriteRequest;
use actix_web::HttpResponse;
use actix_web::http::header::{ACCEPT, CACHE_CONTROL};
use berth_api_operations::Context;
use berth_api_operations::access::Slot;
use berth_api_operations::audit::LateOutcome;
use berth_api_operations::containers::output::ClientGone;
use berth_model::view::ProblemView;
use bytes::Bytes;
use serde::Serialize;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;

/// Number of messages that are buffered for the client.
const CAPACITY: usize = 16;
/// How long the last event may wait for a client that does not read.
const LAST_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Clone)]
pub struct Events(mpsc::Sender<Bytes>);

impl Events {
    pub async fn send(&self, name: &str, data: &impl Serialize) -> Result<(), ClientGone> {
        self.send_text(event(name, data)).await
    }

    /// Sends any number of events that [`event`] has formatted.
    pub async fn send_text(&self, text: String) -> Result<(), ClientGone> {
        if text.is_empty() {
            return Ok(());
        }
        self.0.send(text.into()).await.map_err(|_| ClientGone)
    }
}

pub fn event(name: &str, data: &impl Serialize) -> String {
    format!("event: {name}\ndata: {}\n\n", serde_json::to_string(data).unwrap_or_default())
}

/// Whether the client asks for server-sent events.
pub fn is_accepted(call: &Call) -> bool {
    let mut values = call.request.headers().get_all(ACCEPT).filter_map(|it| it.to_str().ok());
    values.any(|value| value.contains(EVENT_STREAM))
}

/// Responds with the events that `produce` sends. It returns the last event.
pub fn respond<F: Future<Output = Result<String, Problem>> + 'static>(
    call: &Call,
    context: Context,
    produce: impl FnOnce(Events) -> F,
) -> Result<HttpResponse, Problem> {
    let (permit, heartbeat) = (stream_permit(call)?, call.api.limits.heartbeat);
    let (sender, receiver) = mpsc::channel(CAPACITY);
    let (events, (outcome, succeeded)) = (Events(sender), watch::channel(None));
    let request_id = WriteRequest::read(call).request_id.to_string();
    let producing = produce(events.clone());
    actix_rt::spawn(async move {
        let _permit = permit;
        let beating = async {
            while events.send_text(": heartbeat\n\n".to_owned()).await.is_ok() {
                tokio::time::sleep(heartbeat).await;
            }
        };
        let last = tokio::select! {
            last = producing => last,
            error = context.cut_off() => Err(Problem::of(&context.newest(), error)),
            () = beating => return,
            () = events.0.closed() => return,
        };
        outcome.send_replace(Some(last.is_ok()));
        let last = last.unwrap_or_else(|problem| {
            event("error", &ProblemView { request_id, ..problem.view() })
        });
        // Ignore a client that has left or does not read: the stream ends anyway.
        let _ = tokio::time::timeout(LAST_TIMEOUT, events.send_text(last)).await;
    });
    let body = ReceiverStream::new(receiver).map(Ok::<Bytes, std::io::Error>);
    let mut response = HttpResponse::Ok();
    response.extensions_mut().insert(LateOutcome(succeeded));
    Ok(response
        .content_type(EVENT_STREAM)
        .insert_header((CACHE_CONTROL, "no-store"))
        .streaming(body))
}

/// Counts one more long-lived response against the limits, until the result is dropped.
pub fn stream_permit(call: &Call) -> Result<impl Sized + use<>, Problem> {
    // One tenant may use at most an eighth of this process's limit.
    let share = call.api.limits.streams.div_ceil(8);
    let limits = &call.api.shared.limits;
    let slot = call.caller.endpoint.map(|own| limits.take(own, Slot::EventStream, 1, share));
    Ok((slot.transpose()?, call.api.streams.try_acquire()?))
}
