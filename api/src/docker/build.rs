//! `POST /grpc`, BuildKit's control API: the upgrade to HTTP/2 is accepted, and every call but
//! `Prune` is refused.
//!
//! Refusing the upgrade would hide the reason. buildx takes that for an engine older than BuildKit,
//! pulls a BuildKit image and tries to run it as a privileged container.

use super::answer::{self, Answer};
use super::call::Call;
use super::containers::hijack::cut_off;
use super::error::DockerError;
use super::routes::BUILD;
use super::takeover::{self, RawConnection};
use bytes::Bytes;
use hyper::Response;
use hyper::header::{CONTENT_TYPE, HeaderValue, UPGRADE};

/// gRPC's `FAILED_PRECONDITION`. Clients retry on `UNAVAILABLE`, and take `UNIMPLEMENTED` for an older
/// BuildKit.
const REFUSED: &str = "9";
const OK: &str = "0";
/// There is no build cache, so this succeeds and lists nothing, as `POST /build/prune` does.
const PRUNE: &str = "/moby.buildkit.v1.Control/Prune";
const STREAMS_MAX: u32 = 16;
/// Longest header list of a call, in bytes.
const HEADERS_MAX: u32 = 64 << 10;

pub(super) fn grpc(call: Call) -> Result<Answer, DockerError> {
    if call.request.headers().get(UPGRADE).is_none_or(|protocol| protocol != "h2c") {
        return Err(DockerError::not_yet(BUILD));
    }
    let taking = takeover::request_takeover(&call.request);
    tokio::spawn(async move {
        let Some(taken) = taking.done().await else { return };
        tokio::select! {
            () = cut_off(&call) => {}
            ended = answer_calls(taken) => {
                if let Err(error) = ended {
                    tracing::debug!(%error, "a BuildKit client's connection failed");
                }
            }
        }
    });
    Ok(answer::switching("h2c", None))
}

async fn answer_calls(taken: RawConnection) -> Result<(), h2::Error> {
    let (reader, writer) = taken.split();
    let mut connection = h2::server::Builder::new()
        .max_concurrent_streams(STREAMS_MAX)
        .max_header_list_size(HEADERS_MAX)
        .handshake::<_, Bytes>(tokio::io::join(reader, writer))
        .await?;
    while let Some(accepted) = connection.accept().await {
        let (request, mut responder) = accepted?;
        // A "trailers-only" response: the status is in the one HEADERS frame.
        let mut response = Response::new(());
        let headers = response.headers_mut();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
        if request.uri().path() == PRUNE {
            headers.insert("grpc-status", HeaderValue::from_static(OK));
        } else {
            headers.insert("grpc-status", HeaderValue::from_static(REFUSED));
            headers.insert("grpc-message", HeaderValue::from_static(BUILD));
        }
        if let Err(error) = responder.send_response(response, true) {
            tracing::debug!(%error, "a BuildKit client cancelled its call");
        }
    }
    Ok(())
}
