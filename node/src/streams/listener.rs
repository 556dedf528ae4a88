//! Accepts connections, authenticates the peer and reads its request.

use super::dispatch::{admit, admit_node};
use super::exec::Execs;
use super::{PROPAGATION_TIMEOUT, REQUEST_TIMEOUT, StreamContext, handover, hello, refuse};
use berth_model::stream::{FromNode, MESSAGE_MAX, StreamRefusal, StreamRequest, ToNode};
use berth_node_base::error_chain::with_causes;
use berth_wire::identity::{Identity, Role};
use berth_wire::link::{Link, LinkError};
use berth_wire::presence::Presence;
use berth_wire::unauthenticated::UnauthenticatedLimit;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, watch};

/// Maximum number of connections that have not yet sent a request.
const UNAUTHENTICATED_MAX: usize = 1024;

/// Serves streams for the lifetime of this thread's runtime. `listener` must be non-blocking. All
/// streams run as tasks on this thread, so their shared state never leaves it.
pub async fn serve(listener: std::net::TcpListener, context: StreamContext) {
    if let Err(error) = actix_rt::spawn(accept(listener, context)).await {
        tracing::error!(%error, "the stream listener stopped");
    }
}

async fn accept(listener: std::net::TcpListener, context: StreamContext) {
    let listener = match TcpListener::from_std(listener) {
        Ok(listener) => listener,
        Err(error) => {
            tracing::error!(%error, "cannot start the stream listener");
            return;
        }
    };
    let unauthenticated = UnauthenticatedLimit::new(UNAUTHENTICATED_MAX);
    let slots = Arc::new(Semaphore::new(context.limit));
    let execs = Execs::default();
    actix_rt::spawn(handover::dial_all(context.clone(), execs.clone()));
    loop {
        let (tcp, peer) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::warn!(%error, "cannot accept a stream connection");
                tokio::time::sleep(Duration::from_millis(100)).await;
                continue;
            }
        };
        let Some(permit) = unauthenticated.enter(peer.ip()) else {
            tracing::warn!(%peer, "too many unauthenticated connections; closing this one");
            continue;
        };
        let (context, slots, execs) = (context.clone(), slots.clone(), execs.clone());
        actix_rt::spawn(async move {
            let received = read_request(tcp, &context).await;
            drop(permit);
            match received {
                Ok(Some((link, peer, request))) if peer.role == Role::Node => {
                    admit_node(link, &peer.id, request, &context, &slots, &execs).await;
                }
                Ok(Some((link, _, request))) => {
                    admit(link, request, context, &slots, &execs).await;
                }
                Ok(None) => {}
                Err(error) => {
                    tracing::warn!(%peer, error = with_causes(&error), "cannot open the stream");
                }
            }
        });
    }
}

/// Authenticates the peer and reads its request. Returns `None` if the peer disconnects first or is
/// refused.
async fn read_request(
    tcp: TcpStream,
    context: &StreamContext,
) -> Result<Option<(Link, Identity, StreamRequest)>, LinkError> {
    let presence = Presence::of(&tcp);
    let (mut link, peer) = context.tls.accept(tcp, &[Role::Scheduler, Role::Node]).await?;
    link.watch(presence);
    link.set_limit(MESSAGE_MAX);
    link.hello(&hello()).await?;
    let request = tokio::time::timeout(REQUEST_TIMEOUT, link.receive::<ToNode>())
        .await
        .map_err(|_| LinkError::TimedOut("request"))??;
    match request {
        None => Ok(None),
        Some(ToNode::Request(request)) => {
            if peer.role == Role::Scheduler && !is_known(&context.schedulers, &peer.id).await {
                tracing::warn!(
                    replica = peer.id,
                    "refusing a scheduler that is not a replica of the cell"
                );
                context.metrics.stream_refused(request.metric_label());
                // The refusal has already been logged and counted.
                let _ = refuse(link, StreamRefusal::UnknownScheduler(peer.id)).await;
                return Ok(None);
            }
            Ok(Some((link, peer, request)))
        }
        Some(ToNode::Data(_) | ToNode::Eof) => {
            let refusal =
                StreamRefusal::Other("the first message of a stream must be a request".into());
            link.send(&FromNode::Refused(refusal)).await?;
            Ok(None)
        }
    }
}

/// Returns whether the scheduler is a current replica of the cell. The certificate alone proves
/// nothing, because a removed scheduler's certificate stays valid for years.
async fn is_known(schedulers: &watch::Receiver<BTreeSet<u64>>, id: &str) -> bool {
    let Ok(replica) = id.parse::<u64>() else { return false };
    let mut schedulers = schedulers.clone();
    let listed = schedulers.wait_for(|schedulers| schedulers.contains(&replica));
    tokio::time::timeout(PROPAGATION_TIMEOUT, listed).await.is_ok_and(|listed| listed.is_ok())
}
