//! Storage migration: each side's handling of the disks and files that move with a run (see
//! [`berth_model::migration::Copies`]).
//!
//! ```text
//!  files ─► target VM starts ─► disks, until in sync ─► memory ─► pause ─► rest of the log
//! ```
//!
//! A migration without storage exchanges no messages here. The source's files are deleted later, on
//! the cell's order, once the cell knows of the move.

use super::MigrationError;
use super::files::{self, BASE_INCOMING, IncomingFiles, OutgoingFiles};
use super::sending::IDLE_TIMEOUT;
use super::{ChannelEnd, MigrationParticipant};
use crate::output::OutputBuffer;
use crate::vm::records::{self, off_thread};
use crate::vm_settings::VmSettings;
use crate::volumes::{self, mirror_copy};
use berth_model::handover::Handover;
use berth_model::migration::{Copies, MigrationOrder};
use berth_model::stream::DATA_MAX;
use berth_model::{Bytes, VolumeState};
use berth_node_hypervisor::{
    CopiedDisk, GuestStream, Hypervisor, LaunchError, LaunchPlan, Mirroring, RunningVm,
};
use mirror_copy::{CopyDirectory, MirrorCopy};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

/// Interval at which the source host checks whether the disk mirrors are in sync, and whether the
/// target host still responds.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The source's side of a storage migration.
pub(super) struct StorageSender {
    settings: Arc<VmSettings>,
    order: MigrationOrder,
    files: OutgoingFiles,
}

/// The target's side of a storage migration.
pub(super) struct StorageReceiver {
    settings: Arc<VmSettings>,
    copies: Copies,
    files: IncomingFiles,
    copy_directories: Vec<CopyDirectory>,
}

impl StorageSender {
    pub fn new(participant: &MigrationParticipant) -> StorageSender {
        let (settings, order) = (participant.settings.clone(), participant.part.order.clone());
        StorageSender { settings, order, files: OutgoingFiles::default() }
    }

    /// Sends the files that the target requests, and waits until the target is ready.
    pub async fn send_files(
        &mut self,
        channel: &mut ChannelEnd,
        mirrors: &[MirrorCopy],
    ) -> Result<(), MigrationError> {
        let mut message = channel.receive().await?;
        if let Handover::Wants { base } = message {
            let (settings, bandwidth) = (self.settings.clone(), self.order.bandwidth);
            let (mirrors, has_delta) =
                (require_all_mirrors(mirrors, &self.order.copies)?, self.has_delta());
            let directory = settings.directory.clone();
            let list_files = move || {
                mirrors.iter().try_for_each(MirrorCopy::mark_leaving)?;
                if has_delta { files::list(&directory) } else { Ok(Vec::new()) }
            };
            let names = off_thread(list_files).await;
            for name in names.map_err(MigrationError::SourceDatastore)? {
                let path = settings.directory.join(&name);
                self.files.send(channel, (&name, &path), bandwidth).await?;
            }
            if base {
                let path = records::base(&settings);
                self.files.send(channel, (BASE_INCOMING, &path), bandwidth).await?;
            }
            request_sync(channel).await?;
            message = channel.receive().await?;
        }
        if message == Handover::Ready { Ok(()) } else { Err(MigrationError::UnexpectedMessage) }
    }

    /// Starts the disk mirrors and waits until they are in sync and receive every new write.
    pub async fn mirror(
        &mut self,
        channel: &mut ChannelEnd,
        machine: &dyn RunningVm,
    ) -> Result<(), MigrationError> {
        let disks = disks(&self.order.copies);
        if disks.is_empty() {
            return Ok(());
        }
        let pair = |disk| -> (Box<dyn GuestStream>, (CopiedDisk, Box<dyn GuestStream>)) {
            let (ours, theirs) = tokio::io::duplex(DATA_MAX);
            (Box::new(ours), (disk, Box::new(theirs)))
        };
        let (ours, theirs) = disks.into_iter().map(pair).unzip();
        channel.relay_disks(ours);
        let mirroring = mirroring(machine)?;
        mirroring
            .mirror(theirs, self.order.bandwidth)
            .await
            .map_err(MigrationError::from_mirror_job)?;
        loop {
            let in_sync = mirroring.is_in_step().await.map_err(MigrationError::from_mirror_job);
            // Check that the target host responds before returning any error in `in_sync`. A lost
            // target is a more useful error than the mirror failure that it causes.
            timeout(IDLE_TIMEOUT, request_sync(channel))
                .await
                .map_err(|_| MigrationError::TargetUnresponsive)??;
            if in_sync? {
                let log = self.log();
                return self.send_output(channel, &log, self.order.bandwidth).await;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Completes the disk mirror jobs. Runs concurrently with the transfer of the VM's memory and
    /// device state, whose final part waits until the mirrors are complete.
    pub async fn switch_over(&self, machine: &dyn RunningVm) -> Result<(), MigrationError> {
        if self.order.copies.is_empty() {
            return Ok(());
        }
        mirroring(machine)?.switch_over().await.map_err(MigrationError::from_mirror_job)
    }

    /// Stores the buffered output. If the log moves too, its datastore may be full.
    pub async fn flush_output(&self, buffer: &OutputBuffer) -> Result<(), MigrationError> {
        match buffer.flush().await {
            Err(error) if !self.has_delta() => Err(MigrationError::SourceDatastore(error)),
            Ok(()) | Err(_) => Ok(()),
        }
    }

    /// Makes all output of the paused guest available to the target.
    pub async fn send_last_output(
        &mut self,
        channel: &mut ChannelEnd,
        buffer: &OutputBuffer,
    ) -> Result<(), MigrationError> {
        self.flush_output(buffer).await?;
        let (_hold, log) = (buffer.hold().await, self.log());
        for file in [log.as_path()].into_iter().chain(buffer.path()) {
            self.send_output(channel, file, None).await?;
        }
        Ok(())
    }

    /// Sends the output that no earlier call has sent. `file` is the log or its buffer.
    async fn send_output(
        &mut self,
        channel: &mut ChannelEnd,
        file: &Path,
        bandwidth: Option<Bytes>,
    ) -> Result<(), MigrationError> {
        if !self.has_delta() {
            return Ok(());
        }
        let log = self.log();
        let name = log.file_name().unwrap_or_default().to_string_lossy();
        self.files.send(channel, (&name, file), bandwidth).await
    }

    fn log(&self) -> PathBuf {
        crate::output::log_path(&self.settings.directory, self.settings.epoch)
    }

    fn has_delta(&self) -> bool {
        self.order.copies.delta.is_some()
    }
}

impl StorageReceiver {
    pub fn new(participant: &MigrationParticipant) -> StorageReceiver {
        let (settings, copies) =
            (participant.settings.clone(), participant.part.order.copies.clone());
        StorageReceiver {
            files: IncomingFiles::new(&settings.directory),
            settings,
            copies,
            copy_directories: Vec::new(),
        }
    }

    /// Creates empty directories for all incoming disks.
    pub async fn create_directories(
        &mut self,
        mirrors: &[MirrorCopy],
    ) -> Result<(), MigrationError> {
        if self.copies.delta.is_some() {
            let directory = self.settings.directory.clone();
            let container = self.settings.container;
            off_thread(move || files::remove_leftovers(&directory, container))
                .await
                .map_err(MigrationError::from_target_write)?;
        }
        let (container, epoch) = (self.settings.container, self.settings.epoch);
        for mirror in require_all_mirrors(mirrors, &self.copies)? {
            let disk = mirror.disk.clone();
            let copy_directory = off_thread(move || mirror.create_directory()).await;
            self.copy_directories.push(copy_directory.map_err(MigrationError::from_target_write)?);
            let claim = move || volumes::claim(&[disk], container, epoch).map_err(io::Error::other);
            off_thread(claim).await.map_err(MigrationError::from_target_write)?;
        }
        Ok(())
    }

    /// Receives the run's files from the source host. Set `base` to also request the image's base
    /// disk, if this host cannot reach it on a datastore.
    pub async fn fetch_files(
        &mut self,
        channel: &mut ChannelEnd,
        base: bool,
    ) -> Result<(), MigrationError> {
        if self.copies.is_empty() && !base {
            return Ok(());
        }
        channel.send(Handover::Wants { base }).await?;
        loop {
            let message = channel.receive().await?;
            let is_last = message == Handover::Keep;
            self.accept_message(channel, message).await?;
            if is_last {
                return Ok(());
            }
        }
    }

    /// Creates the disks as for a first start. The mirrors overwrite all their contents.
    pub async fn make_disks(
        &self,
        hypervisor: &dyn Hypervisor,
        plan: &LaunchPlan,
    ) -> Result<(), MigrationError> {
        if self.copies.is_empty() {
            return Ok(());
        }
        let mut plan = plan.clone();
        for disk in &mut plan.volumes {
            if self.copies.of_volume(disk.volume.id).is_some() {
                disk.volume.state = VolumeState::Planned;
            }
        }
        hypervisor.prepare(&plan).await.map_err(|error| {
            if matches!(error, LaunchError::DatastoreFull(_)) {
                return MigrationError::TargetDatastoreFull;
            }
            MigrationError::CreateDisks(error)
        })
    }

    /// Makes the target VM accept the mirrored disk writes, and reports to the source that it is
    /// ready.
    pub async fn ready(
        &self,
        channel: &mut ChannelEnd,
        machine: &dyn RunningVm,
    ) -> Result<(), MigrationError> {
        if self.copies.is_empty() {
            return channel.send(Handover::Ready).await;
        }
        let streams = mirroring(machine)?
            .take(&disks(&self.copies))
            .await
            .map_err(MigrationError::from_mirror_job)?;
        channel.send(Handover::Ready).await?;
        channel.relay_disks(streams);
        Ok(())
    }

    /// Handles file data or the request to sync the files. Any other message is an error.
    pub async fn accept_message(
        &mut self,
        channel: &mut ChannelEnd,
        message: Handover,
    ) -> Result<(), MigrationError> {
        if message == Handover::Keep {
            self.files.sync().await?;
            return channel.send(Handover::Kept).await;
        }
        let Handover::File { name, offset, bytes } = message else {
            return Err(MigrationError::UnexpectedMessage);
        };
        self.files.write(name, offset, bytes).await
    }

    /// Finishes the disk transfer, once the target VM has received everything.
    pub async fn close(&self, machine: &dyn RunningVm) -> Result<(), MigrationError> {
        if self.copies.is_empty() {
            return Ok(());
        }
        mirroring(machine)?.has_taken().await.map_err(MigrationError::from_mirror_job)
    }

    /// Removes the partial copies of the volumes from the target datastore after an aborted
    /// migration.
    pub async fn discard(self) {
        let (container, copy_directories) = (self.settings.container, self.copy_directories);
        let removed =
            off_thread(move || copy_directories.into_iter().try_for_each(CopyDirectory::discard))
                .await;
        if let Err(error) = removed {
            tracing::warn!(%container, %error,
                "cannot remove the mirror copy of a volume; leaving it for later clean-up");
        }
    }
}

impl MigrationParticipant {
    /// Writes the `volume.json` of each migrated volume once this host owns the run, so that these
    /// volumes can be distinguished from leftover copies.
    pub(super) async fn describe_copies(&self) {
        let (container, copies) = (self.settings.container, &self.part.order.copies);
        for disk in &self.settings.volumes {
            let (volume, disk) = (disk.volume.id, disk.clone());
            if copies.of_volume(volume).is_some()
                && let Err(error) = off_thread(move || mirror_copy::mark_arrived(&disk)).await
            {
                tracing::warn!(%container, %volume, %error,
                    "cannot write the description of a migrated volume");
            }
        }
    }
}

/// Lists the disks that the migration copies. The source and target hosts identify a disk by its
/// position in this list.
fn disks(copies: &Copies) -> Vec<CopiedDisk> {
    let volumes = copies.volumes.iter().map(|(id, _)| CopiedDisk::Volume(*id));
    copies.delta.map(|_| CopiedDisk::Delta).into_iter().chain(volumes).collect()
}

fn require_all_mirrors(
    mirrors: &[MirrorCopy],
    copies: &Copies,
) -> Result<Vec<MirrorCopy>, MigrationError> {
    let is_complete = mirrors.len() == copies.volumes.len();
    is_complete.then(|| mirrors.to_vec()).ok_or(MigrationError::VolumeUnreachable)
}

async fn request_sync(channel: &mut ChannelEnd) -> Result<(), MigrationError> {
    channel.send(Handover::Keep).await?;
    if channel.receive().await? == Handover::Kept {
        Ok(())
    } else {
        Err(MigrationError::UnexpectedMessage)
    }
}

fn mirroring(machine: &dyn RunningVm) -> Result<&dyn Mirroring, MigrationError> {
    machine.mirroring().ok_or(MigrationError::MirroringUnsupported)
}
