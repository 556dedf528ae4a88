//! Storage migration between two QEMU processes. Each disk has a mirror job that writes to an NBD
//! export of the target VM.
//!
//! ```text
//!  source:  disk ─ job `away.<n>` ─► NBD client ─► socket ═╗ connection between the nodes
//!  target:                       disk ◄─ export ◄─ socket ═╝
//! ```
//!
//! Guarantees:
//! - Once a copy is in sync, a guest write completes only when both disks have it. A failure of the
//!   copy never fails the write.
//! - The final VM state is sent only after every copy is complete and flushed to its datastore.
//!
//! Nothing here listens on a network. The caller receives the sockets and relays their data.

use super::block_node::{self, BlockNode, MirrorJob, MirrorState};
use super::qmp::{Monitor, QmpCommand};
use super::running::QemuVm;
use super::{mirror_job, sockets};
use crate::{CopiedDisk, GuestStream, MIRROR, Mirroring, MonitorError};
use berth_model::Bytes;
use berth_model::migration::Progress;
use serde_json::{Value, json};
use std::fs::{self, File, Permissions};
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::net::UnixListener;

/// Name prefix of a migrating disk's NBD export, NBD client and mirror job. The disk's index
/// follows.
const MIRROR_PREFIX: &str = "away.";
/// Interval between mirror job checks while waiting for the VM to pause for switchover.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

#[async_trait::async_trait]
impl Mirroring for QemuVm {
    async fn take(&self, disks: &[CopiedDisk]) -> Result<Vec<Box<dyn GuestStream>>, MonitorError> {
        let (monitor, directory) = (self.monitor().await?, self.run_directory());
        let listener = sockets::listen(directory, sockets::EXPORT).map_err(MonitorError::Io)?;
        let address = json!({ "addr": { "type": "fd", "data": { "str": sockets::EXPORT } } });
        let pass_socket = QmpCommand::getfd(sockets::EXPORT, listener);
        monitor
            .execute_all(vec![pass_socket, QmpCommand::new("nbd-server-start", address)])
            .await?;
        let mut streams: Vec<Box<dyn GuestStream>> = Vec::new();
        for (position, disk) in disks.iter().enumerate() {
            let (name, node) = (name(position), node_of(&monitor, *disk).await?);
            let export = json!({
                "type": "nbd", "id": name, "name": name, "node-name": node, "writable": true,
            });
            monitor.execute("block-export-add", export).await?;
            let stream = sockets::connect(directory, sockets::EXPORT).await;
            streams.push(Box::new(stream.map_err(MonitorError::Io)?));
        }
        Ok(streams)
    }

    async fn has_taken(&self) -> Result<(), MonitorError> {
        self.monitor().await?.execute("nbd-server-stop", Value::Null).await.map(drop)
    }

    async fn mirror(
        &self,
        disks: Vec<(CopiedDisk, Box<dyn GuestStream>)>,
        bandwidth: Option<Bytes>,
    ) -> Result<(), MonitorError> {
        let monitor = self.monitor().await?;
        let speed = bandwidth.map_or(0, |all| (all.0 / disks.len().max(1) as u64).max(1));
        for (position, (disk, stream)) in disks.into_iter().enumerate() {
            let name = name(position);
            connect(&monitor, self.run_directory(), &name, stream).await?;
            mirror_job::begin(&monitor, &node_of(&monitor, disk).await?, &name, speed).await?;
        }
        Ok(())
    }

    async fn is_in_step(&self) -> Result<bool, MonitorError> {
        let (monitor, mut all) = (self.monitor().await?, true);
        for (name, job) in jobs(&monitor).await? {
            match job.state {
                MirrorState::Copying => all = false,
                MirrorState::InStep if mirror_job::is_first(&name) => {
                    mirror_job::advance(&monitor, &name).await?;
                    all = false;
                }
                MirrorState::InStep => {}
                MirrorState::Over { error } => return Err(mirror_failed(error)),
            }
        }
        Ok(all)
    }

    async fn switch_over(&self) -> Result<(), MonitorError> {
        let monitor = self.monitor().await?;
        loop {
            match monitor.wait_for_migration_status("pre-switchover", POLL_INTERVAL).await {
                Err(MonitorError::Silent(_)) => drop(self.is_in_step().await?),
                halted => break halted?,
            }
        }
        if !self.is_in_step().await? {
            return Err(mirror_failed(None));
        }
        // Finish the mirror jobs. Without `force`, QEMU's `block-job-cancel` does not abort a job:
        // it ends the job once the target disk is in sync and flushed.
        if let Some(error) = finish(&monitor, false).await? {
            return Err(mirror_failed(Some(error)));
        }
        monitor.execute("migrate-continue", json!({ "state": "pre-switchover" })).await.map(drop)
    }
}

/// Whether any disk is being mirrored to a migration target. If so, the migration must wait for
/// [`Mirroring::switch_over`] before it sends the final VM state.
pub async fn is_active(monitor: &Monitor) -> Result<bool, MonitorError> {
    Ok(!jobs(monitor).await?.is_empty())
}

/// Cancels all mirror jobs and removes their nodes, including jobs started by a previous node
/// process.
pub async fn end(monitor: &Monitor) -> Result<(), MonitorError> {
    // Wait for a job that is still starting.
    drop(monitor.lock_run_state().await);
    finish(monitor, true).await?;
    for name in block_node::all_named(monitor, MIRROR_PREFIX).await? {
        block_node::end(monitor, &name).await?;
    }
    Ok(())
}

/// Returns the combined progress of the disks and of `memory` bytes of RAM. Returns `None` until
/// the amount of disk data is known.
pub async fn progress(monitor: &Monitor, memory: Bytes) -> Result<Option<Progress>, MonitorError> {
    let migration = monitor.execute("query-migrate", Value::Null).await?;
    let (mut left, mut total) = (memory_left(&migration, memory).0, memory.0);
    for (name, job) in jobs(monitor).await? {
        if mirror_job::is_first(&name) {
            return Ok(None);
        }
        left = left.saturating_add(job.all.0.saturating_sub(job.done.0));
        total = total.saturating_add(job.all.0);
    }
    Ok(Some(Progress { left: Bytes(left), total: Bytes(total) }))
}

/// Returns how much guest memory is still to be sent, given a `query-migrate` response. Returns all
/// of `memory` if the response has no `ram` statistics: a VM that earlier arrived by migration
/// reports the status `completed` without them, although nothing has been sent.
fn memory_left(migration: &Value, memory: Bytes) -> Bytes {
    let has_started = matches!(
        migration["status"].as_str(),
        Some("active" | "pre-switchover" | "device" | "completed")
    );
    let remaining = migration.pointer("/ram/remaining").and_then(Value::as_u64);
    Bytes(remaining.filter(|_| has_started).unwrap_or(memory.0).min(memory.0))
}

/// Ends all mirror jobs and returns the first error that a job reported.
async fn finish(monitor: &Monitor, force: bool) -> Result<Option<String>, MonitorError> {
    let (jobs, mut first_error) = (jobs(monitor).await?, None);
    for (name, _) in &jobs {
        match monitor.execute("block-job-cancel", json!({ "device": name, "force": force })).await {
            // If QEMU refuses the command, the job has already concluded. The job's error is
            // collected below.
            Ok(_) | Err(MonitorError::Refused { .. }) => {}
            Err(error) => return Err(error),
        }
    }
    for (name, _) in &jobs {
        first_error = first_error.or(MirrorJob::wait_until_concluded(monitor, name).await?);
        monitor.execute("job-dismiss", json!({ "id": name })).await?;
        monitor.execute("blockdev-del", json!({ "node-name": name })).await?;
    }
    Ok(first_error)
}

async fn jobs(monitor: &Monitor) -> Result<Vec<(String, MirrorJob)>, MonitorError> {
    let response = monitor.execute("query-jobs", Value::Null).await?;
    let names = response.as_array().into_iter().flatten().filter_map(|job| job["id"].as_str());
    let ours = names.filter(|name| name.starts_with(MIRROR_PREFIX));
    Ok(ours.filter_map(|name| Some((name.to_owned(), MirrorJob::read(&response, name)?))).collect())
}

/// Adds an NBD client node to the VM, connected to the export at the other end of `stream`.
///
/// QEMU is given the path of a single-use socket, not an open descriptor. After a disconnect, QEMU
/// would reconnect through the same descriptor number, which by then may refer to another file.
async fn connect(
    monitor: &Monitor,
    run_directory: &Path,
    name: &str,
    mut stream: Box<dyn GuestStream>,
) -> Result<(), MonitorError> {
    let (mirror_socket, listener) = MirrorSocket::open(run_directory).map_err(MonitorError::Io)?;
    let relay = async move {
        let (mut socket, _) = listener.accept().await?;
        // Ignore relay errors: the source and target QEMU processes each report a broken NBD
        // connection themselves.
        tokio::spawn(async move { tokio::io::copy_bidirectional(&mut socket, &mut stream).await });
        Ok(())
    };
    let add = |path: String| {
        let server = json!({ "type": "unix", "path": path });
        let client = json!({
            "driver": "nbd", "node-name": name, "export": name, "server": server, "discard": "unmap",
        });
        monitor.execute("blockdev-add", client)
    };
    let added = async {
        match add(format!("/nics/{}", mirror_socket.name)).await {
            // The socket's path inside the jail does not exist, so QEMU is not jailed. Reach the
            // socket through the node process's descriptor for its directory instead.
            Err(MonitorError::Refused { reason, .. }) if reason.contains("No such file") => {
                let (node, directory) = (std::process::id(), mirror_socket.open.as_raw_fd());
                add(format!("/proc/{node}/fd/{directory}/{}", mirror_socket.name)).await
            }
            added => added,
        }
    };
    tokio::try_join!(async { relay.await.map_err(MonitorError::Io) }, added).map(drop)
}

/// A socket in the NIC socket directory, with a name that no other VM can discover. Removed on
/// drop.
struct MirrorSocket {
    directory: PathBuf,
    open: File,
    name: String,
}

impl MirrorSocket {
    fn open(run_directory: &Path) -> io::Result<(MirrorSocket, UnixListener)> {
        // Go up two levels from the run directory, `<run>/<id>/<epoch>`, to get the node's `<run>`
        // directory.
        let directory = berth_node_base::nic::nic_socket_directory(
            run_directory.ancestors().nth(2).unwrap_or(run_directory),
        );
        let name = format!("{}.disk", berth_node_base::randomness::word());
        let mirror_socket = MirrorSocket { open: File::open(&directory)?, directory, name };
        let listener = sockets::listen(&mirror_socket.directory, &mirror_socket.name)?;
        fs::set_permissions(
            mirror_socket.directory.join(&mirror_socket.name),
            Permissions::from_mode(0o666),
        )?;
        let listener = std::os::unix::net::UnixListener::from(listener);
        listener.set_nonblocking(true)?;
        Ok((mirror_socket, UnixListener::from_std(listener)?))
    }
}

impl Drop for MirrorSocket {
    fn drop(&mut self) {
        // Ignore errors: the next node process removes leftover sockets.
        let _ = fs::remove_file(self.directory.join(&self.name));
    }
}

async fn node_of(monitor: &Monitor, disk: CopiedDisk) -> Result<String, MonitorError> {
    match disk {
        CopiedDisk::Delta => Ok("delta".to_owned()),
        CopiedDisk::Volume(id) => Ok(BlockNode::of(monitor, &id.serial()).await?.name),
    }
}

fn name(position: usize) -> String {
    format!("{MIRROR_PREFIX}{position}")
}

fn mirror_failed(error: Option<String>) -> MonitorError {
    let reason = error.unwrap_or_else(|| "the disk copy is incomplete".to_owned());
    MonitorError::Refused { command: MIRROR.to_owned(), reason }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn migration_progress_does_not_reset_remaining_memory_at_switchover() {
        let left = |migration: Value| memory_left(&migration, Bytes(100)).0;
        let sending =
            |status, remaining| json!({ "status": status, "ram": { "remaining": remaining } });
        assert_eq!(left(json!({})), 100);
        assert_eq!(left(json!({ "status": "completed" })), 100);
        assert_eq!(left(sending("setup", 0)), 100);
        assert_eq!(left(sending("active", 120)), 100);
        assert_eq!(left(sending("active", 40)), 40);
        assert_eq!(left(sending("pre-switchover", 1)), 1);
        assert_eq!(left(sending("completed", 0)), 0);
    }
}
