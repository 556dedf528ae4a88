//! The connection between the two nodes of a migration. The source dials, and both sides relay the
//! messages of their runs.
//!
//! Guarantees:
//! - A target accepts a VM once, only for the ordered migration, and only from the host named in
//!   the order.
//! - A source retries until the target has received the order.
//!
//! Exec state, which only streams know, is added and extracted here. All other messages are relayed
//! unchanged.

use super::exec::Execs;
use super::image_transfer::{self, connect};
use super::{OpenStreamGuard, PROPAGATION_TIMEOUT, StreamContext, refuse, send_link};
use crate::vm::migration::{ChannelEnd, MigrationChannel, MigrationSide};
use berth_model::ContainerId;
use berth_model::handover::{Handover, MACHINE_MODEL, MovedExec};
use berth_model::migration::{MigrationNumber, MigrationOrder};
use berth_model::stream::{FromNode, StreamRefusal, StreamRequest};
use berth_node_base::error_chain::with_causes;
use berth_wire::link::Link;
use std::time::Duration;
use tokio::time::Instant;

pub const KIND: &str = "migration";
/// Delay between attempts to connect to a migration's target host. The source host gives up after
/// `UNREACHABLE_TIMEOUT`.
const RETRY: Duration = Duration::from_millis(250);
const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(5);
/// Time allowed for a migration's final messages to be delivered between the two hosts.
const LINGER: Duration = Duration::from_secs(5);

/// Dials the target of each outgoing migration, for the node's lifetime.
pub async fn dial_all(context: StreamContext, execs: Execs) {
    loop {
        let is_outgoing = |channel: &MigrationChannel| channel.part.side == MigrationSide::Source;
        let MigrationChannel { container, part, conduit: channel_end } =
            context.passages.take(is_outgoing).await;
        let (context, execs) = (context.clone(), execs.clone());
        actix_rt::spawn(async move {
            let _open = OpenStreamGuard::new(context.metrics.streams_open(KIND));
            let dialled = tokio::select! {
                () = channel_end.sender.closed() => return,
                dialled = dial(&context, container, &part.order) => dialled,
            };
            match dialled {
                Ok((link, supports_model)) => {
                    relay(link, channel_end, supports_model, execs.outgoing(container), drop).await;
                }
                Err(reason) => channel_end.give_up(&format!("cannot reach the target: {reason}")),
            }
        });
    }
}

/// Serves the target side of a migration. `peer` is the host ID in the source node's certificate.
pub async fn serve(
    mut link: Link,
    context: &StreamContext,
    execs: &Execs,
    peer: &str,
    container: ContainerId,
    number: MigrationNumber,
) -> Result<(), StreamRefusal> {
    let is_awaited = |channel: &MigrationChannel| {
        let order = &channel.part.order;
        (channel.part.side, channel.container, order.number)
            == (MigrationSide::Target, container, number)
            && order.from.to_string() == peer
    };
    let Ok(channel) =
        tokio::time::timeout(PROPAGATION_TIMEOUT, context.passages.take(is_awaited)).await
    else {
        return refuse(link, StreamRefusal::NotHere(container)).await;
    };
    if send_link(&mut link, &FromNode::Accepted).await.is_ok() {
        if let Some(image) = &channel.part.order.copies.image {
            let transferred = tokio::select! {
                () = channel.conduit.sender.closed() => Ok(()),
                transferred = image_transfer::for_migration(context, image) => transferred,
            };
            // If copying the image failed, pass the error to the local run's actor, which reports
            // it to the source host.
            if let Err(reason) = transferred {
                drop(channel.conduit.sender.send(Handover::GivenUp(reason)).await);
            }
        }
        let mut incoming_execs = execs.incoming(container);
        let none = std::future::ready(Vec::new());
        relay(link, channel.conduit, false, none, |moved| incoming_execs.add(moved)).await;
        incoming_execs.adopt(context, number).await;
    }
    Ok(())
}

/// Connects to the target. Also returns whether the target understands [`Handover::Model`].
async fn dial(
    context: &StreamContext,
    container: ContainerId,
    order: &MigrationOrder,
) -> Result<(Link, bool), String> {
    let mut deadline = Instant::now() + UNREACHABLE_TIMEOUT;
    loop {
        let attempt = async {
            let request = StreamRequest::HandOver { container, number: order.number };
            let (mut link, hello) = connect(context, order.to, &order.address, request).await?;
            let supports_model = hello.features.iter().any(|name| name == MACHINE_MODEL);
            let answer = link.receive::<FromNode>().await.map_err(|error| with_causes(&error))?;
            Ok::<_, String>(((link, supports_model), answer.ok_or("connection closed")?))
        };
        match attempt.await {
            Ok((link, FromNode::Accepted)) => return Ok(link),
            Ok((_, FromNode::Refused(StreamRefusal::NotHere(_) | StreamRefusal::TooMany))) => {
                deadline = Instant::now() + UNREACHABLE_TIMEOUT;
            }
            Ok((_, FromNode::Refused(refusal))) => return Err(refusal.to_string()),
            Ok(_) => return Err("unexpected response".to_owned()),
            Err(reason) if Instant::now() >= deadline => return Err(reason),
            Err(_) => {}
        }
        tokio::time::sleep(RETRY).await;
    }
}

/// Relays migration messages between the local run's actor and the other host, until both have
/// finished. `outgoing_execs` is awaited only after the run has been paused.
async fn relay(
    link: Link,
    channel_end: ChannelEnd,
    supports_model: bool,
    outgoing_execs: impl Future<Output = Vec<MovedExec>>,
    mut on_incoming_exec: impl FnMut(MovedExec),
) {
    let (mut sender, mut receiver) = link.split();
    let ChannelEnd { sender: to_run, receiver: mut from_run } = channel_end;
    let outbound = async move {
        let mut outgoing_execs = Some(outgoing_execs);
        while let Some(sent_message) = from_run.recv().await {
            if !supports_model && matches!(sent_message, Handover::Model(_)) {
                continue;
            }
            let execs =
                match outgoing_execs.take_if(|_| matches!(sent_message, Handover::Whole { .. })) {
                    Some(outgoing_execs) => outgoing_execs.await,
                    None => Vec::new(),
                };
            for sent_message in
                execs.into_iter().map(Box::new).map(Handover::Exec).chain([sent_message])
            {
                if sender.send(&sent_message).await.is_err() {
                    return;
                }
            }
        }
        // The peer sees the connection end even if closing fails.
        let _ = sender.close().await;
    };
    let inbound = async {
        let reason = loop {
            match receiver.receive::<Handover>().await {
                Ok(Some(Handover::Exec(moved))) => on_incoming_exec(*moved),
                // Keep reading from the other host even if the local run no longer accepts
                // messages. Closing with unread data would cause a TCP reset, which could discard
                // the migration's final messages.
                Ok(Some(message)) => drop(to_run.send(message).await),
                Ok(None) => break "the other host closed the connection".to_owned(),
                Err(error) => {
                    break format!(
                        "the connection between the hosts failed: {}",
                        with_causes(&error)
                    );
                }
            }
        };
        drop(to_run.send(Handover::GivenUp(reason)).await);
    };
    let lingered = async {
        to_run.closed().await;
        tokio::time::sleep(LINGER).await;
    };
    tokio::select! {
        _ = async { tokio::join!(outbound, inbound) } => {}
        () = lingered => {}
    }
}
