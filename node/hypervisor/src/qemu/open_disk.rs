//! Operations on a volume disk that a QEMU process has open. The process is a VM or a
//! `qemu-storage-daemon`, which has no guest.
//!
//! ```text
//!  with a guest:       disk ◄── guest
//!                       │ copy before write
//!                       ▼
//!                      scratch, over the disk ──► export ──► NBD socket
//!  without a guest:    disk ────────────────────► export ──► NBD socket
//! ```
//!
//! Guarantees:
//! - `hide` and `end_mirror` also clean up operations that a previous node process started.
//! - Every step is idempotent.
//! - A scratch image that cannot be written fails the backup, never a guest write.
//!
//! The caller must serialise the jobs of one disk.

use super::block_node::{self, BlockNode, MirrorJob, MirrorState, SINCE};
use super::nbd::NbdClient;
use super::qmp::{Monitor, QmpCommand};
use super::storage_daemon::Daemon;
use super::{command_line, delta, direct_io, program, sockets};
use crate::disk::{MIRROR, PIECE};
use crate::{DiskExport, LaunchError, MirrorOptions, MonitorError, OpenDisk};
use berth_model::{Bytes, VolumeSnapshot};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;

/// Name of a symlink in the run directory. It points to the datastore directory for the VM's
/// scratch images, which preserve overwritten data while a volume is backed up.
const SPOOL: &str = "spool";
/// Interval between progress reports of a mirror job.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub struct QemuDisk {
    pub monitor: Monitor,
    pub run_directory: PathBuf,
    /// The volume's serial number.
    pub serial: String,
    /// A lock that is held while starting the QEMU process's NBD server. All disks of the process
    /// share that server and this lock.
    pub server: Arc<Mutex<()>>,
    pub process: DiskOwnerProcess,
}

/// The kind of process that has the disk open.
#[derive(Debug)]
pub enum DiskOwnerProcess {
    Machine { image_tool: PathBuf },
    Daemon(Box<Daemon>),
}

#[async_trait::async_trait]
impl OpenDisk for QemuDisk {
    async fn snapshots(&self) -> Result<Vec<VolumeSnapshot>, MonitorError> {
        Ok(self.node().await?.snapshots)
    }

    async fn take_snapshot(&self, name: &str) -> Result<(), MonitorError> {
        self.snapshot("blockdev-snapshot-internal-sync", name, false).await
    }

    async fn drop_snapshot(&self, name: &str) -> Result<(), MonitorError> {
        self.snapshot("blockdev-snapshot-delete-internal-sync", name, true).await
    }

    async fn marks(&self) -> Result<BTreeMap<String, bool>, MonitorError> {
        let mut marks = self.node().await?.bitmaps;
        marks.remove(SINCE);
        Ok(marks)
    }

    async fn show(
        &self,
        mark: &str,
        base: Option<&str>,
    ) -> Result<Box<dyn DiskExport>, LaunchError> {
        let node = self.node().await.map_err(LaunchError::Monitor)?;
        let name = block_node::export_name(&self.serial);
        let mut exported = node.name.clone();
        let mut actions = Vec::new();
        if !node.read_only {
            actions = self.dirty_bitmap(&node, mark, base).await.map_err(LaunchError::Monitor)?;
        }
        if let (DiskOwnerProcess::Machine { image_tool }, false) = (&self.process, node.read_only) {
            self.add_scratch(image_tool, &node, &name).await?;
            let backup =
                json!({ "job-id": name, "device": node.name, "target": name, "sync": "none" });
            actions.push(json!({ "type": "blockdev-backup", "data": backup }));
            exported.clone_from(&name);
        }
        self.serve().await?;
        let since = base.map(|base| if node.read_only { base } else { SINCE });
        let bitmaps: Vec<Value> =
            since.iter().map(|since| json!({ "node": node.name, "name": since })).collect();
        let export = json!({
            "type": "nbd", "id": name, "node-name": exported, "name": name, "bitmaps": bitmaps,
        });
        let add_export = async {
            if !actions.is_empty() {
                self.monitor.execute("transaction", json!({ "actions": actions })).await?;
            }
            self.monitor.execute("block-export-add", export).await
        };
        add_export.await.map_err(LaunchError::Monitor)?;
        let connected = async {
            let stream = sockets::connect(&self.run_directory, sockets::EXPORT).await?;
            NbdClient::open(stream, &name, since).await
        };
        let client = connected.await.map_err(LaunchError::io("read", &self.run_directory))?;
        Ok(Box::new(client))
    }

    async fn hide(&self, marks: &[String]) -> Result<(), MonitorError> {
        block_node::end(&self.monitor, &block_node::export_name(&self.serial)).await?;
        let node = self.node().await?;
        if !node.read_only {
            let marks: Vec<&str> = marks.iter().map(String::as_str).chain([SINCE]).collect();
            node.remove_bitmaps(&self.monitor, &marks).await?;
        }
        self.release().await
    }

    async fn mirror(
        &self,
        target: &Path,
        report_progress: &(dyn Fn(Bytes, Bytes) + Send + Sync),
    ) -> Result<(), LaunchError> {
        self.mirror_with(target, MirrorOptions::default(), report_progress).await
    }

    async fn mirror_with(
        &self,
        target: &Path,
        options: MirrorOptions,
        report_progress: &(dyn Fn(Bytes, Bytes) + Send + Sync),
    ) -> Result<(), LaunchError> {
        let DiskOwnerProcess::Machine { image_tool } = &self.process else {
            let reason = "the disk is not attached to a VM, so it cannot be mirrored".to_owned();
            let command = MIRROR.to_owned();
            return Err(LaunchError::Monitor(MonitorError::Refused { command, reason }));
        };
        let node = self.node().await.map_err(LaunchError::Monitor)?;
        let copy = node.copy(&self.serial);
        if options.keeps_snapshots {
            super::disk_copies::keep_only_snapshots(image_tool, target).await?;
            super::start::share(vec![target.to_owned()]).await?;
        } else {
            new_disk(image_tool, target, node.size).await?;
        }
        crate::disk_links::mirror_begins(&self.run_directory, &self.serial, target).map_err(
            LaunchError::io("record the mirror target for the keeper in", &self.run_directory),
        )?;
        let (file, direct) = direct_io::open(target, true).await?;
        let begin = async {
            let path = self.monitor.pass_file(&copy, file).await?;
            let content = command_line::volumes::content_of(&copy, true, path.as_ref(), direct);
            self.monitor.execute("blockdev-add", content).await?;
            // A volume has no backing file and the target disk is empty, so `sync=top` copies
            // everything. `sync=full` would first zero the target, which blocks guest writes. After
            // zeroing, QEMU 7.2 also forgets the guest writes in flight, and may overwrite them in
            // the target with older data.
            let speed = options.bandwidth.map_or(0, |limit| limit.0);
            let arguments = json!({ "device": node.name, "target": copy, "speed": speed });
            super::mirror_job::start(&self.monitor, &self.serial, arguments).await
        };
        begin.await.map_err(LaunchError::Monitor)?;
        loop {
            let mirror = MirrorJob::find(&self.monitor, &self.serial).await;
            let Some(mirror) = mirror.map_err(LaunchError::Monitor)? else {
                return Err(LaunchError::Monitor(mirror_failed(None)));
            };
            report_progress(mirror.done, mirror.all);
            match mirror.state {
                MirrorState::Copying => tokio::time::sleep(PROGRESS_INTERVAL).await,
                MirrorState::InStep => return Ok(()),
                MirrorState::Over { error: Some(error) } if error.contains("No space left") => {
                    return Err(LaunchError::DatastoreFull(target.to_owned()));
                }
                MirrorState::Over { error } => {
                    return Err(LaunchError::Monitor(mirror_failed(error)));
                }
            }
        }
    }

    async fn halt(&self) -> Result<(), MonitorError> {
        if let DiskOwnerProcess::Daemon(_) = self.process {
            return Ok(());
        }
        self.monitor.execute("stop", Value::Null).await?;
        match MirrorJob::find(&self.monitor, &self.serial).await?.map(|mirror| mirror.state) {
            Some(MirrorState::InStep) => Ok(()),
            Some(MirrorState::Copying) => Err(mirror_failed(None)),
            Some(MirrorState::Over { error }) => Err(mirror_failed(error)),
            None => {
                // There is no mirror job, so undo the `stop` above. The caller's `end_mirror` would
                // not, because it resumes the guest only if a mirror job exists.
                self.monitor.execute("cont", Value::Null).await?;
                Err(mirror_failed(None))
            }
        }
    }

    async fn end_mirror(&self, with_copy: bool) -> Result<(), MonitorError> {
        if let DiskOwnerProcess::Daemon(_) = self.process {
            return Ok(());
        }
        // Wait for a job that is still starting.
        drop(self.monitor.lock_run_state().await);
        if let Some(mirror) = MirrorJob::find(&self.monitor, &self.serial).await? {
            match mirror.state {
                MirrorState::Over { .. } => {}
                MirrorState::Copying | MirrorState::InStep if with_copy => {
                    self.transfer_bitmaps().await?;
                    self.monitor.execute("job-complete", json!({ "id": self.serial })).await?;
                }
                MirrorState::Copying | MirrorState::InStep => {
                    let arguments = json!({ "device": self.serial, "force": true });
                    self.monitor.execute("block-job-cancel", arguments).await?;
                }
            }
            let error = MirrorJob::wait_until_concluded(&self.monitor, &self.serial).await?;
            if with_copy && error.is_some() {
                // The switch to the copy failed. Leave the guest paused, because further writes
                // would reach only the original disk and not the copy.
                return Err(mirror_failed(error));
            }
            crate::disk_links::mirror_ends(&self.run_directory, &self.serial, with_copy);
            // Resume the guest before dismissing the mirror job. If the node crashes in between,
            // the restarted node still finds the job, and so knows to resume the guest.
            if self.monitor.status().await? == "paused" {
                self.monitor.execute("cont", Value::Null).await?;
            }
            self.monitor.execute("job-dismiss", json!({ "id": self.serial })).await?;
        }
        // Remove the symlink that shows the keeper the mirror's target disk. It is still there if
        // the mirror job failed to start.
        crate::disk_links::mirror_ends(&self.run_directory, &self.serial, false);
        let other = self.node().await?.copy(&self.serial);
        // A node that died while it started a job leaves only the target and a paused guest.
        if !with_copy
            && self.monitor.status().await? == "paused"
            && BlockNode::of_copy(&self.monitor, &other).await.is_ok()
        {
            self.monitor.execute("cont", Value::Null).await?;
        }
        block_node::end(&self.monitor, &other).await?;
        self.release().await
    }

    async fn close(&self) {
        if let DiskOwnerProcess::Daemon(daemon) = &self.process {
            daemon.close().await;
        }
    }
}

impl QemuDisk {
    async fn node(&self) -> Result<BlockNode, MonitorError> {
        BlockNode::of(&self.monitor, &self.serial).await
    }

    /// Runs a snapshot command, but only if the snapshot's existence matches `must_exist`. This
    /// makes the command idempotent.
    async fn snapshot(
        &self,
        command: &str,
        name: &str,
        must_exist: bool,
    ) -> Result<(), MonitorError> {
        let node = self.node().await?;
        if node.snapshots.iter().any(|snapshot| snapshot.name == name) == must_exist {
            let arguments = json!({ "device": node.name, "name": name });
            self.monitor.execute(command, arguments).await?;
        }
        Ok(())
    }

    /// Returns the QMP transaction actions that reset or create the dirty bitmap `mark`. If `base`
    /// is given, they first copy that bitmap into the non-recording [`SINCE`] bitmap, which an
    /// incremental backup reads.
    async fn dirty_bitmap(
        &self,
        node: &BlockNode,
        mark: &str,
        base: Option<&str>,
    ) -> Result<Vec<Value>, MonitorError> {
        let action = |name: &str, data: Value| json!({ "type": name, "data": data });
        let mut actions = Vec::new();
        if let Some(base) = base {
            let since = json!({
                "node": node.name, "name": SINCE, "granularity": PIECE, "disabled": true,
            });
            actions.push(action("block-dirty-bitmap-add", since));
            let merge = json!({ "node": node.name, "target": SINCE, "bitmaps": [base] });
            actions.push(action("block-dirty-bitmap-merge", merge));
        }
        if node.bitmaps.get(mark) == Some(&true) {
            // Clear the existing dirty bitmap inside the transaction instead of removing it now and
            // recreating it. It may also be `base`, which the transaction must copy first.
            let clear = json!({ "node": node.name, "name": mark });
            actions.push(action("block-dirty-bitmap-clear", clear));
        } else {
            node.remove_bitmaps(&self.monitor, &[mark]).await?;
            let set = json!({
                "node": node.name, "name": mark, "granularity": PIECE, "persistent": true,
            });
            actions.push(action("block-dirty-bitmap-add", set));
        }
        Ok(actions)
    }

    /// Adds a scratch overlay on `node` to the VM. The overlay's file is unlinked, so it is freed
    /// when the VM exits at the latest.
    async fn add_scratch(
        &self,
        image_tool: &Path,
        node: &BlockNode,
        name: &str,
    ) -> Result<(), LaunchError> {
        let spool = self.run_directory.join(SPOOL);
        let path = spool.join(format!("scratch-{}", berth_node_base::randomness::word()));
        let file = new_disk(image_tool, &path, node.size).await;
        let removed = tokio::fs::remove_file(&path).await;
        let file = file?;
        removed.map_err(LaunchError::io("remove", &path))?;
        let add = async {
            let path = self.monitor.pass_file(name, file).await?;
            // Write the backup's scratch image through the page cache, which is faster than direct
            // I/O. Each guest write waits until the data that it overwrites has been saved to that
            // image.
            let mut content = command_line::volumes::content_of(name, true, path.as_ref(), false);
            content["backing"] = node.name.as_str().into();
            self.monitor.execute("blockdev-add", content).await
        };
        add.await.map(drop).map_err(LaunchError::Monitor)
    }

    /// Starts the process's NBD server unless it is running. The server runs until the process
    /// exits.
    async fn serve(&self) -> Result<(), LaunchError> {
        let directory = &self.run_directory;
        let _guard = self.server.lock().await;
        if sockets::connect(directory, sockets::EXPORT).await.is_ok() {
            return Ok(());
        }
        let mut commands = Vec::new();
        let address = match self.process {
            DiskOwnerProcess::Machine { .. } => {
                let listener = sockets::listen(directory, sockets::EXPORT);
                let listener = listener.map_err(LaunchError::io("listen in", directory))?;
                commands.push(QmpCommand::getfd(sockets::EXPORT, listener));
                json!({ "type": "fd", "data": { "str": sockets::EXPORT } })
            }
            // The storage daemon's working directory is its run directory, so it can bind the NBD
            // socket by a relative path.
            DiskOwnerProcess::Daemon(_) => {
                json!({ "type": "unix", "data": { "path": sockets::EXPORT } })
            }
        };
        commands.push(QmpCommand::new("nbd-server-start", json!({ "addr": address })));
        self.monitor.execute_all(commands).await.map_err(LaunchError::Monitor)
    }

    /// Copies the disk's valid dirty bitmaps to the mirror target.
    async fn transfer_bitmaps(&self) -> Result<(), MonitorError> {
        let node = self.node().await?;
        let copy = BlockNode::of_copy(&self.monitor, &node.copy(&self.serial)).await?;
        for (mark, is_valid) in &node.bitmaps {
            if !is_valid {
                continue;
            }
            if !copy.bitmaps.contains_key(mark) {
                let set = json!({
                    "node": copy.name, "name": mark, "granularity": PIECE, "persistent": true,
                });
                self.monitor.execute("block-dirty-bitmap-add", set).await?;
            }
            let from = json!({ "node": node.name, "name": mark });
            let merge = json!({ "node": copy.name, "target": mark, "bitmaps": [from] });
            self.monitor.execute("block-dirty-bitmap-merge", merge).await?;
        }
        Ok(())
    }

    /// Removes the QEMU fd sets that held the files of this disk's deleted block nodes. Does
    /// nothing for a storage daemon, which is never passed file descriptors.
    async fn release(&self) -> Result<(), MonitorError> {
        match self.process {
            DiskOwnerProcess::Machine { .. } => {
                block_node::release(&self.monitor, &self.serial).await
            }
            DiskOwnerProcess::Daemon(_) => Ok(()),
        }
    }
}

/// Resumes a VM that paused on a disk write error, so that it retries the write. Aborts all backups
/// first, because the failed write may have been to a backup's scratch image.
pub async fn resume_after_io_error(monitor: &Monitor) -> Result<(), MonitorError> {
    let exported = block_node::all_exports(monitor).await?;
    for serial in &exported {
        tracing::warn!(disk = %serial, "aborted a backup because the VM could not write");
        block_node::end(monitor, &block_node::export_name(serial)).await?;
    }
    monitor.execute("cont", Value::Null).await?;
    for serial in &exported {
        block_node::release(monitor, serial).await?;
    }
    Ok(())
}

/// Links the VM's spool directory into its run directory, where a later node process can find it.
/// Scratch files are stored on the datastore of the VM's own disk, which is reachable as long as
/// the VM runs.
pub async fn link_spool(datastore: &Path, run_directory: &Path) -> Result<(), LaunchError> {
    let (spool, link) = (datastore.join("spool"), run_directory.join(SPOOL));
    let created = tokio::fs::create_dir_all(&spool).await;
    created.map_err(LaunchError::io("create directory", &spool))?;
    match tokio::fs::symlink(&spool, &link).await {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => {
            Err(LaunchError::io("make", &link)(error))
        }
        Ok(()) | Err(_) => Ok(()),
    }
}

/// Creates an empty qcow2 disk without a backing file, and opens it for writing.
async fn new_disk(image_tool: &Path, path: &Path, size: Bytes) -> Result<File, LaunchError> {
    let size = size.0.to_string();
    let arguments = ["create", "-q", "-f", "qcow2"].map(OsStr::new);
    let arguments = arguments.into_iter().chain([path.as_os_str(), size.as_ref()]);
    let created = program::output(image_tool, "qemu-utils", arguments).await;
    created.map_err(|error| delta::detect_datastore_full(error, path))?;
    super::start::share(vec![path.to_owned()]).await?;
    let file = tokio::fs::File::options().read(true).write(true).open(path).await;
    Ok(file.map_err(LaunchError::io("open", path))?.into_std().await)
}

fn mirror_failed(error: Option<String>) -> MonitorError {
    let reason = error.unwrap_or_else(|| "the disk copy is incomplete".to_owned());
    MonitorError::Refused { command: MIRROR.to_owned(), reason }
}
