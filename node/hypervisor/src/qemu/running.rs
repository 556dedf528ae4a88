//! A running QEMU process with its monitor and sockets, whether launched or adopted.

use super::block_node::BlockNode;
use super::confinement::ConfinementGuard;
use super::open_disk::{self, QemuDisk};
use super::process::{self, QemuProcess};
use super::qmp::Monitor;
use super::{MONITOR_CONNECT_TIMEOUT, network_fs, nic_socket, program, sockets, volumes};
use crate::{
    CONSOLE_FILE, GuestStream, LaunchPlan, MonitorError, OpenDisk, ProcessEnd, ProcessUsage,
    RunningVm, VolumeDisk, until_ended,
};
use berth_model::{Bytes, VolumeId};
use rustix::process::Signal;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Mutex, watch};

/// Timeout for a graceful exit. QEMU closes its disks and exits within milliseconds, unless it is
/// stuck.
pub const GRACEFUL_EXIT_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub struct QemuVm {
    process: Arc<QemuProcess>,
    /// The connection to QEMU's monitor, or `None` if the last attempt to connect failed.
    monitor: Mutex<Option<Monitor>>,
    run_directory: PathBuf,
    ended: watch::Receiver<Option<ProcessEnd>>,
    image_tool: PathBuf,
    nic_socket_id: Option<String>,
    /// A lock that is held while starting this QEMU's NBD server. See [`QemuDisk::server`].
    server: Arc<Mutex<()>>,
    /// Lock held by the thread that checks whether a disk that reported an I/O error is permanently
    /// unusable. That check blocks while the disk's NFS server hangs.
    disk_check: Arc<Mutex<()>>,
}

impl QemuVm {
    /// Wraps a QEMU process. Spawns a tokio task that waits for the process to exit, releases its
    /// control group (`guard`), and then reports the exit. Must be called on a tokio runtime.
    pub fn new(
        process: QemuProcess,
        monitor: Option<Monitor>,
        run_directory: &Path,
        guard: ConfinementGuard,
    ) -> QemuVm {
        let process = Arc::new(process);
        let (ended_sender, ended) = watch::channel(None);
        tokio::spawn({
            // Give the task only the receiver for QEMU's `SHUTDOWN` event. A clone of `Monitor`
            // would keep the connection open and prevent a reconnect, because QEMU serves one
            // monitor connection at a time.
            let shutdown_receiver = monitor.as_ref().map(Monitor::shutdown);
            let (process, run_directory) = (process.clone(), run_directory.to_owned());
            async move {
                process.ended().await;
                guard.release().await;
                let shutdown =
                    shutdown_receiver.and_then(|shutdown_receiver| *shutdown_receiver.borrow());
                let by_guest = shutdown.is_some_and(|shutdown| shutdown.by_guest);
                ended_sender.send_replace(Some(ProcessEnd {
                    by_guest,
                    last_words: output_tail(&run_directory),
                }));
            }
        });
        let monitor = Mutex::new(monitor);
        QemuVm {
            process,
            monitor,
            run_directory: run_directory.to_owned(),
            ended,
            image_tool: "qemu-img".into(),
            nic_socket_id: nic_socket::socket_id_in(run_directory),
            server: Arc::default(),
            disk_check: Arc::default(),
        }
    }

    /// Sets the program that creates scratch images and mirror targets.
    pub fn with_image_tool(self, image_tool: &Path) -> QemuVm {
        QemuVm { image_tool: image_tool.to_owned(), ..self }
    }

    pub fn run_directory(&self) -> &Path {
        &self.run_directory
    }

    /// Sends `SIGTERM` for a graceful exit, without waiting.
    pub fn terminate(&self) {
        if let Err(error) = self.process.signal(Signal::TERM) {
            tracing::error!(pid = self.process.pid(), %error, "cannot stop the hypervisor");
        }
    }

    /// Returns the open monitor connection, reconnecting if necessary.
    pub async fn monitor(&self) -> Result<Monitor, MonitorError> {
        let mut current = self.monitor.lock().await;
        if let Some(monitor) = current.as_ref().filter(|monitor| monitor.is_open()) {
            return Ok(monitor.clone());
        }
        let monitor = Monitor::connect(&self.run_directory, MONITOR_CONNECT_TIMEOUT).await?;
        *current = Some(monitor.clone());
        Ok(monitor)
    }
}

/// Returns the last lines of QEMU's output and of the guest's console.
pub fn output_tail(run_directory: &Path) -> String {
    let hypervisor = program::last_lines_of(&run_directory.join(process::OUTPUT_FILE), 3);
    let console = program::last_lines_of(&run_directory.join(CONSOLE_FILE), 3);
    match (hypervisor.is_empty(), console.is_empty()) {
        (true, true) => String::new(),
        (false, true) => hypervisor,
        (true, false) => format!("console: {console}"),
        (false, false) => format!("{hypervisor}; console: {console}"),
    }
}

#[async_trait::async_trait]
impl RunningVm for QemuVm {
    async fn guest_link(&self) -> io::Result<Box<dyn GuestStream>> {
        Ok(Box::new(sockets::connect(&self.run_directory, sockets::AGENT).await?))
    }

    async fn ended(&self) -> ProcessEnd {
        until_ended(self.ended.clone()).await
    }

    async fn power_off(&self) {
        // If the keeper has suspended the QEMU process, kill it at once. It would not respond to
        // `quit`, and would hold its disk locks until the timeout.
        if crate::freezer::is_halted(&self.run_directory, self.process.pid()) {
            return self.cut_power().await;
        }
        let orderly = async {
            // Ignore the result of `quit`: either QEMU exits, or it is killed after
            // `GRACEFUL_EXIT_TIMEOUT`.
            if let Ok(monitor) = self.monitor().await {
                let _ = monitor.execute("quit", serde_json::Value::Null).await;
            }
            self.ended().await
        };
        if tokio::time::timeout(GRACEFUL_EXIT_TIMEOUT, orderly).await.is_err() {
            self.cut_power().await;
        }
    }

    async fn cut_power(&self) {
        if let Err(error) = self.process.signal(Signal::KILL) {
            let pid = self.process.pid();
            tracing::error!(pid, %error, "cannot kill the hypervisor; it is still running");
        }
    }

    async fn executing(&self) -> Result<bool, MonitorError> {
        Ok(self.monitor().await?.status().await? == "running")
    }

    async fn unstall(&self) -> Result<bool, MonitorError> {
        let monitor = self.monitor().await?;
        let stalled = monitor.status().await? == "io-error";
        if stalled {
            open_disk::resume_after_io_error(&monitor).await?;
        }
        Ok(stalled)
    }

    async fn has_lost_disk(&self, plan: &LaunchPlan) -> bool {
        let failed = self.monitor().await.map(|monitor| monitor.failed_disks()).unwrap_or_default();
        let paths = |node: &String| match plan
            .volumes
            .iter()
            .find(|disk| node.starts_with(&disk.volume.id.serial()))
        {
            Some(disk) => vec![disk.directory.clone()],
            None => vec![plan.base.clone(), plan.datastore.clone()],
        };
        let paths: Vec<PathBuf> = failed.iter().flat_map(paths).collect();
        if paths.is_empty() {
            return false;
        }
        let Ok(guard) = self.disk_check.clone().try_lock_owned() else { return false };
        let any = tokio::task::spawn_blocking(move || {
            let _guard = guard;
            paths.iter().any(|path| network_fs::is_remote(path))
        });
        any.await.unwrap_or(false)
    }

    async fn pause(&self) -> Result<(), MonitorError> {
        self.monitor().await?.execute("stop", serde_json::Value::Null).await.map(drop)
    }

    async fn resume(&self) -> Result<(), MonitorError> {
        self.monitor().await?.execute("cont", serde_json::Value::Null).await.map(drop)
    }

    async fn grow(&self, disk: &VolumeDisk) -> Result<(), MonitorError> {
        volumes::grow(&self.monitor().await?, disk).await
    }

    fn cable(&self) -> Option<String> {
        self.nic_socket_id.clone()
    }

    fn usage(&self) -> Option<ProcessUsage> {
        usage(self.process.pid())
    }

    async fn disk(&self, volume: VolumeId) -> Result<Option<Box<dyn OpenDisk>>, MonitorError> {
        let (monitor, serial) = (self.monitor().await?, volume.serial());
        if BlockNode::find(&monitor, &serial).await?.is_none() {
            return Ok(None);
        }
        Ok(Some(Box::new(QemuDisk {
            monitor,
            run_directory: self.run_directory.clone(),
            serial,
            server: self.server.clone(),
            process: open_disk::DiskOwnerProcess::Machine { image_tool: self.image_tool.clone() },
        })))
    }
}

/// Reads a process's CPU time and resident memory from `/proc`. Returns `None` if the process has
/// exited.
fn usage(pid: u32) -> Option<ProcessUsage> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The process name may contain spaces and parentheses, so parse from the last `)`.
    let fields: Vec<&str> = stat[stat.rfind(')')? + 1..].split_whitespace().collect();
    let number = |at: usize| fields.get(at)?.parse::<u64>().ok();
    let ticks = number(11)? + number(12)?;
    let pages = number(21)?;
    let per_second = rustix::param::clock_ticks_per_second().max(1);
    Some(ProcessUsage {
        cpu: Duration::from_millis(ticks.saturating_mul(1000) / per_second),
        resident: Bytes(pages.saturating_mul(rustix::param::page_size() as u64)),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn process_usage_is_read_from_proc() {
        let usage = usage(std::process::id()).unwrap();
        assert!(usage.resident > Bytes::mib(1), "{usage:?}");
        assert!(super::usage(u32::MAX).is_none());
    }
}
