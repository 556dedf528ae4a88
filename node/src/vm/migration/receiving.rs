//! The target's half of [`berth_model::handover`].
//!
//! Guarantees:
//! - The target VM has the same shape as the source VM, even if the order has changed since.
//! - The run directory shows an adopting node that the run may belong to another host.
//!
//! The target never writes to a disk that the source owns.

use super::MigrationError;
use super::storage::StorageReceiver;
use super::{AbortConditions, ChannelEnd, MigrationChannels, MigrationParticipant};
use crate::networks::nic_socket_spec;
use crate::output::OutputBuffer;
use crate::vm::records::{self, off_thread};
use crate::vm_settings::VmSettings;
use crate::volumes::mirror_copy::MirrorCopy;

use berth_model::handover::{AgentLink, Handover, HandoverOffer, MachineModel, VmShape};
use berth_model::migration::MigrationCost;
use berth_node_hypervisor::{GuestStream, Hypervisor, IncomingVm, LaunchPlan, RunningVm};

use std::sync::Arc;
use std::time::Duration;
use tokio::io::AsyncWriteExt as _;
use tokio::time::{Instant, timeout};

/// Timeout for the source's next message. An active source sends several messages per second.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum time for which the target host waits for the source's migration statistics. Short,
/// because the wait delays reporting the completed migration to the cell.
const COST_TIMEOUT: Duration = Duration::from_millis(250);
/// If the target's hypervisor stops accepting the migration stream, the time to wait for it to
/// exit, so that its last output can be included in the error.
const FINAL_MESSAGE_TIMEOUT: Duration = Duration::from_secs(1);

pub(in crate::vm) struct Receiving {
    pub channels: MigrationChannels,
    pub abort_conditions: AbortConditions,
    pub hypervisor: Arc<dyn Hypervisor>,
    pub mirrors: Vec<MirrorCopy>,
}

impl Receiving {
    /// Receives the migration until the target VM has the source VM's complete state.
    pub(super) async fn copy(
        &mut self,
        participant: &mut MigrationParticipant,
    ) -> Result<(), MigrationError> {
        let mut storage = StorageReceiver::new(participant);
        let copied = self.copy_with(participant, &mut storage).await;
        if copied.is_err() {
            storage.discard().await;
        }
        copied
    }

    async fn copy_with(
        &mut self,
        participant: &mut MigrationParticipant,
        storage: &mut StorageReceiver,
    ) -> Result<(), MigrationError> {
        let settings = participant.settings.clone();

        let (saved_settings, role) = (settings.clone(), participant.part.clone());
        let save = move || {
            std::fs::create_dir_all(&saved_settings.run_directory)?;
            records::save_role(&saved_settings.run_directory, &role)?;
            crate::vm_settings::save_settings(&saved_settings)
        };
        off_thread(save).await.map_err(MigrationError::TargetRunDirectory)?;
        let opened = self.channels.open(settings.container, participant.part.clone());
        let channel = participant.channel.insert(opened);
        let (mut message, mut model) =
            (self.abort_conditions.during(channel.receive()).await?, None);
        if let Handover::Model(source_model) = message {
            (message, model) =
                (self.abort_conditions.during(channel.receive()).await?, Some(source_model));
        }
        let Handover::Offer(offer) = message else { return Err(MigrationError::UnexpectedMessage) };
        let HandoverOffer { shape, started_at, log_credit } = *offer;
        participant.log_credit = log_credit;
        records::save_shape(&settings.run_directory, &shape)
            .map_err(MigrationError::TargetRunDirectory)?;
        records::save_started(&settings.run_directory, started_at)
            .map_err(MigrationError::TargetRunDirectory)?;
        let plan = Self::plan(&settings, &shape)?;
        records::save_base(&settings.run_directory, &plan.base)
            .map_err(MigrationError::TargetRunDirectory)?;
        storage.create_directories(&self.mirrors).await?;
        // Request the base disk only if it belongs in the container's directory and is missing
        // there. It may exist already if both hosts share that directory.
        let lacks_base = plan.base.starts_with(&settings.directory)
            && !tokio::fs::try_exists(&plan.base).await.unwrap_or(false);
        self.abort_conditions.during(storage.fetch_files(channel, lacks_base)).await?;
        storage.make_disks(self.hypervisor.as_ref(), &plan).await?;
        let plan = OutputBuffer::create(plan).await.map_err(MigrationError::TargetDatastore)?;
        let admission =
            crate::keeper::admit(&settings).await.map_err(MigrationError::NotAdmitted)?;
        // Not cancellable: an abort during the launch would leak the VM.
        let incoming = match &model {
            Some(model) => {
                self.hypervisor.receive_as(&plan, shape.balloon, &model.machine_type).await
            }
            None => self.hypervisor.receive(&plan, shape.balloon).await,
        };
        drop(admission);
        let IncomingVm { machine, state } = incoming.map_err(MigrationError::StartTargetVm)?;
        participant.machine = Some(machine.clone());
        if let Some(model) = model {
            require_cpu(&model, machine.as_ref()).await?;
        }
        let attachments = participant.orders_receiver.borrow().attachments.clone();
        let ordered = || settings.order.spec.network.attachments().cloned();
        if let Some(attachments) = attachments.or_else(ordered) {
            let (vm, from) = (nic_socket_spec(&settings, attachments), participant.part.order.from);
            participant.switch_over.expect(machine.as_ref(), vm, from).await;
        }
        let (cost, link) = self
            .abort_conditions
            .during(receive_state(channel, machine.as_ref(), state, storage))
            .await?;
        // Reopen the VM's files, so that NFS refreshes their sizes. The target's QEMU opened the
        // log before the source wrote its last output, and would otherwise append at the stale file
        // size.
        let reopened = async {
            super::sending::flush_to_datastore(&settings).await?;
            OutputBuffer::of(&settings.plan()).skip_to_end_of_log().await
        };
        let reopened = async { reopened.await.map_err(MigrationError::TargetDatastore) };
        self.abort_conditions.during(reopened).await?;
        (participant.cost, participant.link) = (cost, Some(link));
        Ok(())
    }

    fn plan(settings: &VmSettings, shape: &VmShape) -> Result<LaunchPlan, MigrationError> {
        let mut plan = settings.plan();
        let nodes = plan.numa.len().max(1);
        if nodes != usize::from(shape.numa_nodes) {
            return Err(MigrationError::NumaMismatch { guest: shape.numa_nodes, placed: nodes });
        }
        if shape.image_datastore != settings.order.image_datastore && !plan.spec.is_file_server() {
            // The base disk follows the VM, and then stays with its delta disk, so that the datastore from
            // which the guest has read it can be retired.
            plan.base = settings.directory.join(records::BASE_FILE);
        }
        let VmShape { vcpus, memory, cpu_model, .. } = shape.clone();
        Ok(LaunchPlan { vcpus, memory, cpu_model, ..plan })
    }
}

/// Checks that the target VM has all of the source VM's CPU features. Using the same CPU model (a
/// named model or `host`) does not ensure that, because QEMU omits the features that this host
/// lacks.
async fn require_cpu(source: &MachineModel, machine: &dyn RunningVm) -> Result<(), MigrationError> {
    let own = machine.model().await.map_err(MigrationError::QueryTargetVm)?;
    match own.as_ref().and_then(|own| source.missing_in(own)) {
        None => Ok(()),
        Some((register, bits)) => {
            Err(MigrationError::MissingCpuFeatures { register: register.to_owned(), bits })
        }
    }
}

/// Notifies the source that the guest has resumed, and receives the migration's duration, downtime
/// and size as measured by the source.
pub(super) async fn finish_handover(mut channel: ChannelEnd, cost: &mut MigrationCost) {
    let cost_report = async {
        channel.send(Handover::WentOn).await?;
        channel.receive().await
    };
    if let Ok(Ok(Handover::Cost(cost_report))) = timeout(COST_TIMEOUT, cost_report).await {
        *cost = cost_report;
    }
}

async fn receive_state(
    channel: &mut ChannelEnd,
    machine: &dyn RunningVm,
    mut state: Box<dyn GuestStream>,
    storage: &mut StorageReceiver,
) -> Result<(MigrationCost, Box<AgentLink>), MigrationError> {
    storage.ready(channel, machine).await?;
    let mut received = 0;
    let (mut cost, link) = loop {
        let unresponsive = |_| MigrationError::SourceUnresponsive(IDLE_TIMEOUT);
        let message = timeout(IDLE_TIMEOUT, channel.receive()).await.map_err(unresponsive)??;
        if let Handover::Whole { cost, link } = message {
            break (cost, link);
        }
        let Handover::State(chunk) = message else {
            storage.accept_message(channel, message).await?;
            continue;
        };
        if let Err(error) = state.write_all(&chunk).await {
            return Err(failed(machine, error).await);
        }
        received += chunk.len() as u64;
        channel.send(Handover::Took(received)).await?;
    };
    let completed_at = Instant::now();
    // QEMU may already have closed the stream after reading the complete state.
    let _ = state.shutdown().await;
    if let Err(error) = machine.came_in().await {
        return Err(failed(machine, error).await);
    }
    storage.close(machine).await?;
    // Estimate the total duration and the downtime, in case the source does not send its
    // measurements.
    let since = u64::try_from(completed_at.elapsed().as_millis()).unwrap_or(u64::MAX);
    cost.total_ms = cost.total_ms.saturating_add(since);
    cost.downtime_ms = cost.downtime_ms.saturating_add(since);
    Ok((cost, link))
}

async fn failed(
    machine: &dyn RunningVm,
    error: impl std::error::Error + Send + Sync + 'static,
) -> MigrationError {
    match timeout(FINAL_MESSAGE_TIMEOUT, machine.ended()).await {
        Ok(ended) => MigrationError::TargetVmStopped { output: ended.last_words },
        Err(_) => MigrationError::LoadState(Box::new(error)),
    }
}
