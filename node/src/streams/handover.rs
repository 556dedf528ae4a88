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
/// Delay between attempts to reach the target. The source gives up after `UNREACHABLE_TIMEOUT`.
const RETRY: Duration = Duration::from_millis(250);
const UNREACHED_LIMIT: Duration = Duration::from_secs(5);
/// Time allowed for the final messages to be delivered.
const LINGER: Duration = Duration::from_secs(5);

/// Dials the target of each outgoing migration, for the node's lifetime.
pub async fn dial_all(around: StreamContext, execs: Execs) {
    loop {
        let is_sent = |passage: &MigrationChannel| passage.part.side == MigrationSide::Source;
        let MigrationChannel { container, part, conduit } = around.passages.take(is_sent).await;
        let (around, execs) = (around.clone(), execs.clone());
        actix_rt::spawn(async move {
            let _open = OpenStreamGuard::new(around.metrics.streams_open(KIND));
            let dialled = tokio::select! {
                () = conduit.sender.closed() => return,
                dialled = dial(&around, container, &part.order) => dialled,
            };
            match dialled {
                Ok((link, takes_model)) => {
                    pass_on(link, conduit, takes_model, execs.moving(container), drop).await;
                }
                Err(reason) => conduit.give_up(&format!("cannot reach the target: {reason}")),
            }
        });
    }
}

/// Serves the target side of a migration. `peer` is the host ID in the source node's certificate.
pub async fn serve(
    mut link: Link,
    around: &StreamContext,
    execs: &Execs,
    peer: &str,
    container: ContainerId,
    number: MigrationNumber,
) -> Result<(), StreamRefusal> {
    let is_awaited = |passage: &MigrationChannel| {
        let order = &passage.part.order;
        (passage.part.side, passage.container, order.number)
            == (MigrationSide::Target, container, number)
            && order.from.to_string() == peer
    };
    let Ok(passage) =
        tokio::time::timeout(PROPAGATION_TIMEOUT, around.passages.take(is_awaited)).await
    else {
        return refuse(link, StreamRefusal::NotHere(container)).await;
    };
    if send_link(&mut link, &FromNode::Accepted).await.is_ok() {
        if let Some(image) = &passage.part.order.copies.image {
            let brought = tokio::select! {
                () = passage.conduit.sender.closed() => Ok(()),
                brought = image_transfer::for_migration(around, image) => brought,
            };
            // Pass the failure to the run, which reports it to the source.
            if let Err(reason) = brought {
                drop(passage.conduit.sender.send(Handover::GivenUp(reason)).await);
            }
        }
        let mut coming = execs.coming(container);
        let none = std::future::ready(Vec::new());
        pass_on(link, passage.conduit, false, none, |moved| coming.note(moved)).await;
        coming.take_up(around, number).await;
    }
    Ok(())
}

/// Connects to the target. Also returns whether the target understands [`Handover::Model`].
async fn dial(
    around: &StreamContext,
    container: ContainerId,
    order: &MigrationOrder,
) -> Result<(Link, bool), String> {
    let mut until = Instant::now() + UNREACHED_LIMIT;
    loop {
        let asked = async {
            let request = StreamRequest::HandOver { container, number: order.number };
            let (mut link, hello) = connect(around, order.to, &order.address, request).await?;
            let takes_model = hello.features.iter().any(|name| name == MACHINE_MODEL);
            let answer = link.receive::<FromNode>().await.map_err(|error| with_causes(&error))?;
            Ok::<_, String>(((link, takes_model), answer.ok_or("connection closed")?))
        };
        match asked.await {
            Ok((link, FromNode::Accepted)) => return Ok(link),
            Ok((_, FromNode::Refused(StreamRefusal::NotHere(_) | StreamRefusal::TooMany))) => {
                until = Instant::now() + UNREACHED_LIMIT;
            }
            Ok((_, FromNode::Refused(refusal))) => return Err(refusal.to_string()),
            Ok(_) => return Err("unexpected response".to_owned()),
            Err(reason) if Instant::now() >= until => return Err(reason),
            Err(_) => {}
        }
        tokio::time::sleep(RETRY).await;
    }
}

/// Relays messages until both sides have finished. `outgoing_execs` is awaited only after the run
/// has been paused.
async fn pass_on(
    link: Link,
    conduit: ChannelEnd,
    takes_model: bool,
    going: impl Future<Output = Vec<MovedExec>>,
    mut coming: impl FnMut(MovedExec),
) {
    let (mut sender, mut receiver) = link.split();
    let ChannelEnd { sender: to_run, receiver: mut from_run } = conduit;
    let out = async move {
        let mut going = Some(going);
        while let Some(said) = from_run.recv().await {
            if !takes_model && matches!(said, Handover::Model(_)) {
                continue;
            }
            let execs = match going.take_if(|_| matches!(said, Handover::Whole { .. })) {
                Some(going) => going.await,
                None => Vec::new(),
            };
            for said in execs.into_iter().map(Box::new).map(Handover::Exec).chain([said]) {
                if sender.send(&said).await.is_err() {
                    return;
                }
            }
        }
        // The peer sees the connection end even if closing fails.
        let _ = sender.close().await;
    };
    let back = async {
        let reason = loop {
            match receiver.receive::<Handover>().await {
                Ok(Some(Handover::Exec(moved))) => coming(*moved),
                // Keep reading even if the run has stopped receiving. Unread data would cause a TCP
                // reset, which could discard the final messages.
                Ok(Some(heard)) => drop(to_run.send(heard).await),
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
        _ = async { tokio::join!(out, back) } => {}
        () = lingered => {}
    }
}
