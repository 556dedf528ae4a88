//! Direct requests to a container VM with immediate responses: signals, terminal sizes and
//! statistics.

use super::logs::wait_for_disconnect;
use super::{StreamContext, StreamEnd, close, locate, refuse, send, send_link};
use crate::agent::Located;
use crate::vm::{VmError, VmHandle};
use berth_model::stream::{FromNode, StreamRefusal};
use berth_model::{ContainerId, Epoch, NetworkId};
use berth_node_base::error_chain::with_causes;
use berth_wire::link::{Link, LinkSender};
use std::collections::BTreeSet;
use std::time::Duration;

/// Interval between samples for a client that follows the statistics.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

pub async fn signal(
    link: Link,
    context: &StreamContext,
    container: ContainerId,
    epoch: Epoch,
    signal: u8,
) -> Result<(), StreamRefusal> {
    let run = match running(context, container, epoch).await {
        Ok(run) => run,
        Err(refusal) => return refuse(link, refusal).await,
    };
    answer(link, async { run.signal(signal).await.map(|()| None) }).await;
    Ok(())
}

pub async fn resize(
    link: Link,
    context: &StreamContext,
    container: ContainerId,
    epoch: Epoch,
    rows: u16,
    columns: u16,
) -> Result<(), StreamRefusal> {
    let run = match running(context, container, epoch).await {
        Ok(run) => run,
        Err(refusal) => return refuse(link, refusal).await,
    };
    answer(link, async { run.resize(rows, columns).await.map(|()| None) }).await;
    Ok(())
}

/// Responds once the run's frozen state equals `frozen`. Only waits: the order to freeze or thaw
/// arrives separately, in the leader's assignment.
pub async fn await_frozen(
    link: Link,
    context: &StreamContext,
    container: ContainerId,
    epoch: Epoch,
    frozen: bool,
) -> Result<(), StreamRefusal> {
    let run = match running(context, container, epoch).await {
        Ok(run) => run,
        Err(refusal) => return refuse(link, refusal).await,
    };
    answer(link, async { run.await_frozen(frozen).await.map(|()| None) }).await;
    Ok(())
}

/// Responds once the run's NICs match `networks`. Only waits: the order to change them arrives
/// separately, in the leader's assignment.
pub async fn await_nics(
    link: Link,
    context: &StreamContext,
    container: ContainerId,
    epoch: Epoch,
    networks: BTreeSet<NetworkId>,
) -> Result<(), StreamRefusal> {
    let run = match running(context, container, epoch).await {
        Ok(run) => run,
        Err(refusal) => return refuse(link, refusal).await,
    };
    answer(link, async { run.await_nics(&networks).await.map(|()| None) }).await;
    Ok(())
}

pub async fn health(
    link: Link,
    context: &StreamContext,
    container: ContainerId,
    epoch: Epoch,
) -> Result<(), StreamRefusal> {
    let run = match running(context, container, epoch).await {
        Ok(run) => run,
        Err(refusal) => return refuse(link, refusal).await,
    };
    answer(link, async { Ok(Some(FromNode::Health(Box::new(run.health())))) }).await;
    Ok(())
}

pub async fn stats(
    link: Link,
    context: &StreamContext,
    container: ContainerId,
    epoch: Epoch,
    follow: bool,
) -> Result<(), StreamRefusal> {
    let run = match running(context, container, epoch).await {
        Ok(run) => run,
        Err(refusal) => return refuse(link, refusal).await,
    };
    if !follow {
        let sample = async {
            match run.sample().await {
                Err(VmError::Moved) => {
                    Ok(Some(FromNode::Moved { to: run.moved().await, offset: 0 }))
                }
                sample => sample.map(|sample| Some(FromNode::Stats(Box::new(sample)))),
            }
        };
        answer(link, sample).await;
        return Ok(());
    }
    let (mut sender, mut receiver) = link.split();
    let end = match send(&mut sender, &FromNode::Accepted).await {
        Err(end) => end,
        Ok(()) => tokio::select! {
            end = send_samples(&mut sender, &run) => end,
            () = wait_for_disconnect(&mut receiver) => StreamEnd::Gone,
        },
    };
    close(sender, end).await;
    Ok(())
}

/// Sends statistics samples until the run ends.
async fn send_samples(sender: &mut LinkSender, run: &VmHandle) -> StreamEnd {
    let mut ticker = tokio::time::interval(SAMPLE_INTERVAL);
    ticker.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        ticker.tick().await;
        let sample = match run.sample().await {
            Ok(sample) => sample,
            Err(VmError::Ended) => return StreamEnd::End,
            Err(VmError::Moved) => return StreamEnd::Moved(run.moved().await, 0),
            Err(error) => return StreamEnd::Failed(with_causes(&error)),
        };
        if let Err(end) = send(sender, &FromNode::Stats(Box::new(sample))).await {
            return end;
        }
    }
}

/// Returns a handle to the run, or a refusal if the run has ended.
async fn running(
    context: &StreamContext,
    container: ContainerId,
    epoch: Epoch,
) -> Result<VmHandle, StreamRefusal> {
    let Located { run, .. } = locate(context, container, epoch).await?;
    run.ok_or(StreamRefusal::NotHere(container))
}

async fn answer(
    mut link: Link,
    operation: impl Future<Output = Result<Option<FromNode>, VmError>>,
) {
    let mut sent = send_link(&mut link, &FromNode::Accepted).await;
    let end = match operation.await {
        Ok(answer) => {
            if let (Ok(()), Some(answer)) = (&sent, answer) {
                sent = send_link(&mut link, &answer).await;
            }
            StreamEnd::End
        }
        Err(error) => StreamEnd::Failed(with_causes(&error)),
    };
    if sent.is_ok() {
        close(link.split().0, end).await;
    }
}
