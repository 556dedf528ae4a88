//! The source's half of [`berth_model::handover`].
//!
//! Guarantees:
//! - The source reports the transfer as complete only after its VM is certain to stay paused and
//!   its writes have left this host.
//! - Little data is in flight at any time, because the paused guest must wait for all of it.

use super::MigrationError;
use super::storage::StorageSender;
use super::{AbortConditions, ChannelEnd, MigrationChannels, MigrationParticipant, ownership};
use crate::output::OutputBuffer;
use crate::vm::VmFacts;
use crate::vm::guest_link::GuestLinkRequest;
use crate::vm::records::{self, off_thread};
use crate::vm_settings::VmSettings;
use crate::volumes::mirror_copy::MirrorCopy;
use berth_model::guest::HostToGuest;
use berth_model::handover::{Handover, HandoverOffer, VmShape};
use berth_model::migration::{MigrationCost, MigrationNumber, MigrationOrder};
use berth_model::stream::DATA_MAX;
use berth_model::{Bytes, Fact, Timestamp};
use berth_node_hypervisor::{GuestStream, MonitorError, RunningVm};
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::io::AsyncReadExt as _;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout};

/// Maximum number of bytes of VM state sent but not yet acknowledged by the target host. In
/// measurements, a window a quarter this size did not shorten the downtime, and nearly doubled the
/// copy time.
const WINDOW: u64 = 1 << 20;
/// Timeout for the target's next message. The guest may be paused for this entire time.
pub(super) const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval between progress reports to the cell. Most migrations finish before the first report.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);
/// Timeout for a request to the guest link.
const AGENT_TIMEOUT: Duration = Duration::from_secs(2);

pub(in crate::vm) struct Sending {
    pub channels: MigrationChannels,
    pub abort_conditions: AbortConditions,
    pub requests: mpsc::Sender<GuestLinkRequest>,
    pub started_at: Timestamp,
    pub log_credit: u64,
    pub buffer: OutputBuffer,
    pub is_handing_over: Arc<AtomicBool>,
    pub mirrors: Vec<MirrorCopy>,
    pub facts: VmFacts,
}

impl Sending {
    /// Sends the migration until the target reports that the guest has resumed there.
    pub(super) async fn copy(
        &mut self,
        participant: &mut MigrationParticipant,
    ) -> Result<(), MigrationError> {
        let Sending {
            channels,
            abort_conditions,
            requests,
            started_at,
            log_credit,
            buffer,
            is_handing_over,
            mirrors,
            facts,
        } = self;
        let (mut storage, order) =
            (StorageSender::new(participant), participant.part.order.clone());
        let (copy_started_at, settings) = (Instant::now(), participant.settings.clone());
        let machine = participant.machine.clone().ok_or(MigrationError::SourceVmStopped)?;
        let saved = records::save_role(&settings.run_directory, &participant.part)
            .and_then(|()| records::shape(&settings.run_directory));
        let shape = saved.map_err(MigrationError::SourceRunDirectory)?;
        let switch_over = &mut participant.switch_over;
        let channel =
            participant.channel.insert(channels.open(settings.container, participant.part.clone()));
        let (bandwidth, cost) = (participant.part.order.bandwidth, &mut participant.cost);
        let work = async {
            let shape = match shape {
                Some(shape) => shape,
                None => {
                    shape_of(&settings, machine.as_ref()).await.map_err(MigrationError::SendVm)?
                }
            };
            if let Some(model) = machine.model().await.map_err(MigrationError::SendVm)? {
                channel.send(Handover::Model(Box::new(model))).await?;
            }
            let offer = HandoverOffer { shape, started_at: *started_at, log_credit: *log_credit };
            channel.send(Handover::Offer(Box::new(offer))).await?;
            storage.flush_output(buffer).await?;
            // Make one round trip to the guest agent, to ensure that the guest link's handshake is
            // complete. Only then can the link's state be saved for the target host.
            let _ = ask(requests, GuestLinkRequest::Sample).await;
            storage.send_files(channel, mirrors).await?;
            storage.mirror(channel, machine.as_ref()).await?;
            switch_over.depart(machine.as_ref(), order.to).await;
            let mut state = machine.send(bandwidth).await.map_err(MigrationError::SendVm)?;
            let state_sent = async { machine.gone_out().await.map_err(MigrationError::SendVm) };
            let switched = storage.switch_over(machine.as_ref());
            let (sent, halted_at, ()) =
                tokio::try_join!(stream_state(&mut state, channel), state_sent, switched)?;
            switch_over.paused(halted_at).await;
            storage.send_last_output(channel, buffer).await?;
            if buffer.path().is_some() {
                // A target of an earlier release assumes that the guest has the offered credit.
                is_handing_over.store(true, Ordering::Relaxed);
                let credit = GuestLinkRequest::Send(HostToGuest::LogCredit { upto: *log_credit });
                requests.send(credit).await.map_err(|_| MigrationError::NoAgentConnection)?;
            }
            let (link, flushed) = tokio::join!(
                ask(requests, GuestLinkRequest::HandOver),
                flush_to_datastore(&settings)
            );
            flushed.map_err(MigrationError::SourceDatastore)?;
            let link = link.map(Box::new).ok_or(MigrationError::NoAgentConnection)?;
            let until_now = || MigrationCost {
                total_ms: u64::try_from(copy_started_at.elapsed().as_millis()).unwrap_or(u64::MAX),
                downtime_ms: berth_node_base::clock::now().0.saturating_sub(halted_at.0),
                sent,
            };
            *cost = until_now();
            let final_message = Handover::Whole { cost: *cost, link };
            timeout(IDLE_TIMEOUT, hand_over(channel, final_message, &settings, &order))
                .await
                .map_err(|_| MigrationError::TargetUnresponsive)??;
            *cost = until_now();
            channel.send(Handover::Cost(*cost)).await
        };
        tokio::select! {
            done = abort_conditions.during(work) => done?,
            never = report_progress(machine.as_ref(), &settings, order.number, facts) => match never {},
        }
        participant.channel = None;
        Ok(())
    }
}

async fn report_progress(
    machine: &dyn RunningVm,
    settings: &VmSettings,
    number: MigrationNumber,
    facts: &VmFacts,
) -> Infallible {
    let (container, memory) = (settings.container, settings.order.spec.demand.memory_class());
    loop {
        tokio::time::sleep(PROGRESS_INTERVAL).await;
        if let Some(progress) = machine.progress(memory).await {
            // If the channel to the agent is full, drop this migration progress report. The next
            // one supersedes it.
            let _ = facts.try_send(Fact::VmMoving { container, number, progress });
        }
    }
}

/// Returns the virtual hardware configuration of a VM that was started on this host.
async fn shape_of(settings: &VmSettings, machine: &dyn RunningVm) -> Result<VmShape, MonitorError> {
    let plan = settings.plan();
    Ok(VmShape {
        vcpus: machine.vcpus().await?.unwrap_or(plan.vcpus),
        memory: plan.memory,
        numa_nodes: u16::try_from(plan.numa.len().max(1)).unwrap_or(u16::MAX),
        cpu_model: plan.cpu_model,
        balloon: machine.has_balloon().await?,
        image_datastore: settings.order.image_datastore,
    })
}

/// Sends the VM's state until its stream ends. Returns the number of bytes sent.
async fn stream_state(
    state: &mut Box<dyn GuestStream>,
    channel: &mut ChannelEnd,
) -> Result<Bytes, MigrationError> {
    let (mut sent, mut acknowledged) = (0, 0);
    let mut buffer = vec![0; DATA_MAX];
    loop {
        let has_room = sent - acknowledged < WINDOW;
        tokio::select! {
            biased;
            heard = channel.receive() => {
                let Handover::Took(all) = heard? else { return Err(MigrationError::UnexpectedMessage) };
                acknowledged = all.min(sent);
            }
            read = state.read(&mut buffer), if has_room => {
                let count = read.map_err(|error| MigrationError::SendVm(MonitorError::Io(error)))?;
                if count == 0 {
                    return Ok(Bytes(sent));
                }
                sent += count as u64;
                let chunk = Handover::State(buffer[..count].to_vec());
                timeout(IDLE_TIMEOUT, channel.send(chunk)).await.map_err(|_| MigrationError::TargetUnresponsive)??;
            }
            () = tokio::time::sleep(IDLE_TIMEOUT), if !has_room => return Err(MigrationError::TargetUnresponsive),
        }
    }
}

async fn hand_over(
    channel: &mut ChannelEnd,
    final_message: Handover,
    settings: &VmSettings,
    order: &MigrationOrder,
) -> Result<(), MigrationError> {
    channel.send(final_message).await?;
    loop {
        let message = channel.receive().await?;
        if message == Handover::WentOn {
            return Ok(());
        }
        if message == Handover::HasAll {
            ownership::grant(channel, settings, order).await?;
            continue;
        }
        let Handover::Took(_) = message else { return Err(MigrationError::UnexpectedMessage) };
    }
}

/// Flushes the VM's writes from this host's cache to the datastore, by opening and closing its
/// files. A network file system flushes on close, and other file systems need no flush. Opening a
/// file also makes NFS fetch its current size.
pub(super) async fn flush_to_datastore(settings: &VmSettings) -> std::io::Result<()> {
    let plan = settings.plan();
    off_thread(move || {
        for path in [plan.log, plan.delta] {
            match std::fs::File::options().append(true).open(path) {
                Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(error),
                Ok(_) | Err(_) => {}
            }
        }
        Ok(())
    })
    .await
}

/// Sends a request to the guest link. Returns `None` if there is no response in time.
async fn ask<T>(
    requests: &mpsc::Sender<GuestLinkRequest>,
    request: impl FnOnce(oneshot::Sender<T>) -> GuestLinkRequest,
) -> Option<T> {
    let (answer, answered) = oneshot::channel();
    let asking = async {
        requests.send(request(answer)).await.ok()?;
        answered.await.ok()
    };
    timeout(AGENT_TIMEOUT, asking).await.ok().flatten()
}
