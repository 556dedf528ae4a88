//! The tasks that dial, read and write one connection to a scheduler. The logic is in the session
//! actor.
//!
//! Guarantees:
//! - The actor is notified once when the connection ends.
//! - Dropping the actor's sender closes the connection.
//! - A heartbeat overtakes the queued messages.
//! - Messages are read only as fast as the actor accepts them.

use super::route::{FIRST_WAIT, LONGEST_WAIT};
use super::{ConnectionEvent, ConnectionEventKind, Session};
use actix::Addr;
use berth_metrics::node::NodeMetrics;
use berth_model::session::{
    FromNode, FromScheduler, Lineage, MESSAGE_MAX, PROTOCOL_MAX, PROTOCOL_MIN, RESUME_FEATURE,
};
use berth_node_base::error_chain::with_causes;
use berth_node_base::randomness::jitter;
use berth_wire::hello::Hello;
use berth_wire::identity::Role;
use berth_wire::link::{Link, LinkError, LinkReceiver, LinkSender};
use berth_wire::tls::Tls;
use futures_util::future::select_all;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::sync::{mpsc, watch};

/// Capacity of the queue of outgoing messages.
const QUEUE: usize = 64;
const DIAL_TIMEOUT: Duration = Duration::from_secs(3);
/// Time that a scheduler has to respond before the next scheduler is dialled in parallel.
const HEAD_START: Duration = Duration::from_millis(250);
/// The connection is dropped if a write to the scheduler blocks for this long.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// The features in a scheduler's Hello.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Offer {
    pub lineage: Option<Lineage>,
    pub resumes: bool,
}

pub(super) async fn serve(
    tls: Tls,
    replicas: Vec<(u64, SocketAddr)>,
    attempt: u64,
    session: Addr<Session>,
    metrics: NodeMetrics,
) {
    let reason = match dial(&tls, &replicas, &metrics).await {
        Err(reason) => reason,
        Ok((replica, (link, offer))) => {
            let (sender, receiver) = link.split();
            let (queue, messages) = mpsc::channel(QUEUE);
            let (heartbeats, sequences) = watch::channel(0);
            let opened = ConnectionEvent {
                attempt,
                kind: ConnectionEventKind::Opened { replica, link: queue, heartbeats, offer },
            };
            if session.send(opened).await.is_err() {
                return;
            }
            tokio::select! {
                reason = read(receiver, attempt, &session) => reason,
                reason = write(sender, messages, sequences) => reason,
            }
        }
    };
    // This fails only if the actor has stopped, in which case no notification is needed.
    let _ =
        session.send(ConnectionEvent { attempt, kind: ConnectionEventKind::Ended(reason) }).await;
}

/// Returns a connection to the first replica that responds. A replica that drops packets does not
/// delay the others. A replica that refuses the connection is redialled within a second, so a
/// restarted scheduler is found that quickly however many others are down. The leader's
/// `ROLL_CALL_TIMEOUT` relies on this.
async fn dial(
    tls: &Tls,
    replicas: &[(u64, SocketAddr)],
    metrics: &NodeMetrics,
) -> Result<(u64, (Link, Offer)), String> {
    if let [(replica, address)] = replicas {
        return Ok((*replica, open(tls, *address).await?));
    }
    let dials = (0..).zip(replicas).map(|(position, (replica, address))| {
        Box::pin(async move {
            tokio::time::sleep(HEAD_START * position).await;
            let mut wait = FIRST_WAIT;
            loop {
                match open(tls, *address).await {
                    Ok(link) => return (*replica, link),
                    Err(reason) => tracing::debug!(reason, "no session yet"),
                }
                metrics.sessions_lost.inc();
                tokio::time::sleep(jitter(wait)).await;
                wait = LONGEST_WAIT.min(2 * wait);
            }
        })
    });
    let (first, ..) = select_all(dials).await;
    Ok(first)
}

pub(super) async fn open(tls: &Tls, to: SocketAddr) -> Result<(Link, Offer), String> {
    let opening = async {
        let (mut link, _) = tls.connect(to, Role::Scheduler).await?;
        link.set_limit(MESSAGE_MAX);
        let (_, theirs) = link.exchange_hello(&hello()).await?;
        let resumes = theirs.features.iter().any(|feature| feature == RESUME_FEATURE);
        let offer = Offer { lineage: Lineage::from_features(&theirs.features), resumes };
        Ok::<_, LinkError>((link, offer))
    };
    match tokio::time::timeout(DIAL_TIMEOUT, opening).await {
        Ok(Ok(link)) => Ok(link),
        Ok(Err(error)) => Err(format!("scheduler at {to}: {}", with_causes(&error))),
        Err(_) => {
            Err(format!("scheduler at {to} did not respond within {} s", DIAL_TIMEOUT.as_secs()))
        }
    }
}

pub(super) fn hello() -> Hello {
    Hello {
        protocol_min: PROTOCOL_MIN,
        protocol_max: PROTOCOL_MAX,
        build: berth_node_base::BUILD.to_owned(),
        features: Vec::new(),
    }
}

async fn read(mut receiver: LinkReceiver, attempt: u64, session: &Addr<Session>) -> String {
    loop {
        match receiver.receive::<FromScheduler>().await {
            Ok(Some(message)) => {
                let kind = ConnectionEventKind::Received(Box::new(message));
                if session.send(ConnectionEvent { attempt, kind }).await.is_err() {
                    return "the session actor is gone".into();
                }
            }
            Ok(None) => return "the scheduler closed the connection".into(),
            Err(error) => return with_causes(&error),
        }
    }
}

async fn next_message(
    messages: &mut mpsc::Receiver<FromNode>,
    heartbeats: &mut watch::Receiver<u64>,
) -> Option<FromNode> {
    tokio::select! {
        biased;
        Ok(()) = heartbeats.changed() => {
            Some(FromNode::Heartbeat { sequence: *heartbeats.borrow_and_update() })
        }
        message = messages.recv() => message,
    }
}

async fn write(
    mut sender: LinkSender,
    mut messages: mpsc::Receiver<FromNode>,
    mut heartbeats: watch::Receiver<u64>,
) -> String {
    while let Some(message) = next_message(&mut messages, &mut heartbeats).await {
        match tokio::time::timeout(WRITE_TIMEOUT, sender.send(&message)).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => return with_causes(&error),
            Err(_) => return "timed out sending to the scheduler".into(),
        }
    }
    // The actor has abandoned this connection, so a failure to close it cleanly does not matter.
    let _ = tokio::time::timeout(WRITE_TIMEOUT, sender.close()).await;
    "closed by this node".into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[actix_rt::test]
    async fn heartbeat_overtakes_a_full_queue() {
        let ((queue, mut messages), (beats, mut sequences)) = (mpsc::channel(1), watch::channel(0));
        queue.try_send(FromNode::Usage(Vec::new())).unwrap();
        beats.send_replace(3);
        for expected in [FromNode::Heartbeat { sequence: 3 }, FromNode::Usage(Vec::new())] {
            assert_eq!(next_message(&mut messages, &mut sequences).await, Some(expected));
        }
    }
}
