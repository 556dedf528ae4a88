//! The hypervisor interface: one trait with two implementations.
//!
//! ```text
//!  vm::actor ──► Hypervisor::prepare ──► launch ──► RunningVm ──► guest_link, ended, power_off
//!                       (disks)            └─ after a restart of the node: adopt ─┘
//! ```
//!
//! [`qemu`] runs real VMs, each in its own session so that it outlives the node. [`simulated`] runs
//! scripted VMs for benchmarks, simulations and the actor's tests.
//!
//! Guarantees:
//! - `launch` either returns a VM or leaves nothing running.
//! - A VM can be adopted from its run directory alone.
//! - `ended` returns only when the VM's process has certainly exited.
//!
//! Decisions belong to the node's `vm::lifecycle`. Guest messages are not interpreted here.

mod compat;
mod disk;
pub mod disk_links;
pub mod freezer;
mod mobility;
mod plan;
pub mod qemu;
pub mod simulated;
#[cfg(any(test, feature = "testing"))]
pub mod testing;

pub use disk::{DiskExport, Extents, MIRROR, MirrorOptions, OpenDisk, PIECE};
pub use mobility::{CopiedDisk, IncomingVm, Migratable, Mirroring};
pub use plan::{CONSOLE_FILE, DISK_FILE, Deadlines, LaunchPlan, VolumeDisk, machine_name};

use berth_model::cluster::host::Accelerator;
use berth_model::missing_disk;
use berth_model::{Bytes, VolumeId};
use berth_node_base::syslog::{NearServer, SyslogOptions};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};

/// Runs container VMs.
#[async_trait::async_trait]
pub trait Hypervisor: Send + Sync + 'static {
    /// Returns the hypervisor's name and version for display, such as `qemu 7.2.22`.
    fn description(&self) -> String;

    fn accelerator(&self) -> Accelerator;

    /// Returns the best CPU that this hypervisor can offer a guest, or `None` if it executes no
    /// guest code.
    fn cpu(&self) -> Option<GuestCpu> {
        None
    }

    /// Returns the labels that this host gets to advertise its CPU feature flags; see
    /// [`berth_model::cluster::cpu`].
    fn cpu_labels(&self) -> std::collections::BTreeMap<String, String> {
        std::collections::BTreeMap::new()
    }

    /// The directory with `<kernel release>/<module>.ko`, from which guests load modules on demand.
    fn modules(&self) -> Option<PathBuf> {
        None
    }

    /// Returns this host's timeouts for the phases of a run.
    fn deadlines(&self) -> Deadlines;

    /// Returns the maximum size of a run's output log.
    fn log_limit(&self) -> berth_model::Bytes;

    /// Returns the maximum size of a run's output that is not on its datastore yet.
    fn output_buffer_limit(&self) -> berth_model::Bytes {
        self.log_limit()
    }

    /// Returns the local syslog servers that containers may log to.
    fn syslog(&self) -> &SyslogOptions;

    /// Returns whether this host enforces relative resource weights (`Demand::shares`) between
    /// container VMs.
    fn weighs(&self) -> bool;

    /// Creates the container VM's delta disk and the disks of new volumes, if they do not exist
    /// yet.
    async fn prepare(&self, plan: &LaunchPlan) -> Result<(), LaunchError>;

    /// Waits, in FIFO order, for one of the slots that limit how many VMs boot at once. The caller
    /// holds the slot until the guest agent responds.
    async fn boot_slot(&self) -> BootSlot;

    /// Marks a VM start as in progress. Then waits, for a bounded time, for the template (the saved
    /// memory of a booted VM) from which the VM in `plan` can be cloned.
    async fn begin_start(&self, _plan: &LaunchPlan) -> StartGuard {
        StartGuard::default()
    }

    /// Starts a VM. Returns once the hypervisor process is running and the guest is about to boot.
    async fn launch(&self, plan: &LaunchPlan) -> Result<Arc<dyn RunningVm>, LaunchError>;

    /// Returns a string that describes this hypervisor's migration compatibility. A VM can
    /// live-migrate between two hosts if both return the same string.
    fn compatibility(&self) -> String;

    /// Like [`Hypervisor::launch`], but starts the target VM of a live migration. The disks already
    /// exist, and the source VM owns them until the switchover.
    async fn receive(&self, plan: &LaunchPlan, balloon: bool) -> Result<IncomingVm, LaunchError>;

    /// Like [`Hypervisor::receive`], but gives the target VM the QEMU machine type that the source
    /// host reported.
    async fn receive_as(
        &self,
        plan: &LaunchPlan,
        balloon: bool,
        _machine_type: &str,
    ) -> Result<IncomingVm, LaunchError> {
        self.receive(plan, balloon).await
    }

    /// Reattaches to the VM that an earlier node process launched in `run_directory` under `name`
    /// ([`LaunchPlan::name`]). Returns `None` if the VM has exited.
    async fn adopt(
        &self,
        run_directory: &Path,
        name: &str,
    ) -> Result<Option<Arc<dyn RunningVm>>, LaunchError>;

    /// Changes the CPU and memory weights of the plan's VM, if it is running. The new weights
    /// persist across node restarts.
    async fn weigh(&self, plan: &LaunchPlan, shares: berth_model::Shares);

    /// Hints that VMs with the configuration `kind` may be launched soon, so that the hypervisor
    /// can prepare for them in the background.
    fn expect_kind(&self, kind: &berth_model::availability::witness::MachineKind);

    /// Releases the unused resources that were prepared in advance, such as spare VMs. Called when
    /// the node shuts down.
    async fn close(&self);

    /// Opens a volume disk without a VM, read-only unless `disk.writes` is set. Fails with
    /// [`LaunchError::DiskInUse`] if a VM has the disk open. A handle that is dropped without
    /// `close` is closed shortly afterwards.
    async fn open(&self, disk: &VolumeDisk) -> Result<Box<dyn OpenDisk>, LaunchError>;

    /// Returns the file on which the delta disks of this size are based, if they have one.
    fn delta_backing(&self, _datastore: &Path, _size: Bytes) -> Option<PathBuf> {
        None
    }

    /// Bases a delta disk that was copied to `datastore` on that datastore's backing file, without changing
    /// its contents. `old_backing` is a copy of the source's [`Hypervisor::delta_backing`].
    async fn rebase_delta(
        &self,
        _datastore: &Path,
        _delta: &Path,
        _old_backing: &Path,
        _size: Bytes,
    ) -> Result<(), LaunchError> {
        Ok(())
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GuestCpu {
    pub level: berth_model::cluster::cpu::CpuLevel,
    /// The host CPU's vendor, or `None` if the guest's virtual CPU does not expose the host's
    /// vendor.
    pub vendor: Option<String>,
}

/// Permission to boot a VM, released on drop.
#[derive(Debug, Default)]
pub struct BootSlot(pub Option<tokio::sync::OwnedSemaphorePermit>);

/// A guard that counts a VM start as in progress until the guard is dropped. The count is used to
/// postpone the creation of spare VMs while many VMs are starting.
#[derive(Clone, Debug, Default)]
pub struct StartGuard(Arc<()>);

impl StartGuard {
    /// Returns the number of other clones of this guard. Each VM start in progress holds one clone.
    fn others(&self) -> usize {
        Arc::strong_count(&self.0) - 1
    }
}

/// A bidirectional byte stream.
pub trait GuestStream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<S: AsyncRead + AsyncWrite + Send + Unpin> GuestStream for S {}

/// A VM that has been launched or adopted.
#[async_trait::async_trait]
pub trait RunningVm: Migratable {
    /// Opens a new connection to the guest agent's port. Only the newest connection is served.
    async fn guest_link(&self) -> io::Result<Box<dyn GuestStream>>;

    /// Waits until the VM's process has exited. Any number of callers may wait.
    async fn ended(&self) -> ProcessEnd;

    /// Powers the VM off. Data that the guest has written to its disks is preserved, and the dirty
    /// bitmaps of its volumes stay valid.
    async fn power_off(&self);

    /// Like [`RunningVm::power_off`], but does not wait for the disks to close. Use it only if the
    /// VM has no writable volume and the guest has already quiesced its disks.
    async fn cut_power(&self) {
        self.power_off().await;
    }

    /// Returns whether the vCPUs are running. Fails if the hypervisor process does not respond in
    /// time, for example because the keeper has suspended it.
    async fn executing(&self) -> Result<bool, MonitorError>;

    /// Resumes a VM that was paused by a disk write error, which retries the write. Returns whether
    /// the VM was paused for that reason.
    async fn unstall(&self) -> Result<bool, MonitorError>;

    /// Whether one of the VM's disks has failed permanently and must be reopened. This happens when
    /// an NFSv4 server expires this host's client lease, or Ceph evicts its client: all I/O on the
    /// files that the host had open then fails.
    async fn has_lost_disk(&self, _plan: &LaunchPlan) -> bool {
        false
    }

    /// Pauses the vCPUs until [`RunningVm::resume`].
    async fn pause(&self) -> Result<(), MonitorError>;
    async fn resume(&self) -> Result<(), MonitorError>;

    /// Grows a running VM's disk to the volume's size, if the disk is smaller.
    async fn grow(&self, disk: &VolumeDisk) -> Result<(), MonitorError>;

    /// The id of the socket that connects the VM's NIC to the host's switch, if the VM has such a
    /// socket.
    fn cable(&self) -> Option<String>;

    /// Returns the resource usage of the hypervisor process, or `None` if there is no process.
    fn usage(&self) -> Option<ProcessUsage>;

    /// Returns a handle to the volume's disk, or `None` if the volume is not attached to this VM.
    async fn disk(&self, volume: VolumeId) -> Result<Option<Box<dyn OpenDisk>>, MonitorError>;
}

/// How a VM's process ended, as far as this node knows.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ProcessEnd {
    /// Whether the guest itself initiated the power-off.
    pub by_guest: bool,
    /// The last output of the hypervisor and the guest kernel. May be empty.
    pub last_words: String,
}

/// Waits until a VM's exit is published on `ended`.
async fn until_ended(mut ended: tokio::sync::watch::Receiver<Option<ProcessEnd>>) -> ProcessEnd {
    let process_end =
        ended.wait_for(Option::is_some).await.ok().map(|process_end| process_end.clone());
    match process_end {
        Some(process_end) => process_end.unwrap_or_default(),
        // The sender of the VM's exit status is dropped only when the async runtime shuts down. The
        // caller's task is about to be dropped too, so wait forever.
        None => std::future::pending().await,
    }
}

/// Resource usage of a hypervisor process, including its guest.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ProcessUsage {
    pub cpu: Duration,
    pub resident: berth_model::Bytes,
}

/// A failure of a command to the hypervisor's monitor.
#[derive(Debug, thiserror::Error)]
pub enum MonitorError {
    #[error("the hypervisor did not respond within {} s; it may be frozen", .0.as_secs_f64())]
    Silent(Duration),
    #[error("the hypervisor closed its monitor connection")]
    Closed,
    #[error("the hypervisor sent an invalid response: {0}")]
    Malformed(String),
    #[error("the hypervisor refused `{command}`: {reason}")]
    Refused { command: String, reason: String },
    #[error("the connection to the hypervisor's monitor failed")]
    Io(#[source] io::Error),
}

/// A failure to start a VM.
#[derive(Debug, thiserror::Error)]
pub enum LaunchError {
    #[error("guest {what} {} is missing; run `berth assets`, or set `assets_directory`", path.display())]
    AssetMissing { what: &'static str, path: PathBuf },
    #[error("base disk {} is missing; load the image again", .0.display())]
    BaseMissing(PathBuf),
    #[error("datastore is full: no space left for {}; free space there or choose another datastore", .0.display())]
    DatastoreFull(PathBuf),
    #[error("`{program}` is not installed; install the package {package}")]
    ProgramMissing { program: String, package: &'static str },
    #[error("`{program}` failed: {last_words}")]
    ProgramFailed { program: String, last_words: String },
    #[error("the hypervisor did not start: {last_words}")]
    NotStarted { last_words: String },
    #[error("disk {} {}; a container VM of an earlier epoch may still run", .0.display(), berth_model::availability::DISK_IS_LOCKED)]
    DiskInUse(PathBuf),
    #[error("the hypervisor started but its monitor did not respond: {0}")]
    Monitor(MonitorError),
    #[error(
        "container VM was placed on NUMA nodes {list}, but {reason}; the host has changed since \
         the placement, so start the container again",
        list = comma_separated(.nodes)
    )]
    Numa { nodes: Vec<u16>, reason: String },
    #[error(
        "this host cannot enforce CPU or memory shares: {reason}; start the container on another \
         host or without shares"
    )]
    NoShares { reason: String },
    #[error(transparent)]
    Syslog(#[from] NearServer),
    #[error("cannot create a control group for the hypervisor: {}", berth_node_base::error_chain::with_causes(.0))]
    Group(qemu::confinement::CgroupsError),
    #[error("cannot {what} {}: {source}", path.display())]
    Io { what: &'static str, path: PathBuf, source: io::Error },
    #[error("{} at {}; check that its datastore is mounted and intact",
        missing_disk::of_volume(name), path.display())]
    VolumeMissing { name: String, path: PathBuf },
    #[error("{} at {}; check `berth status`, its datastore and `berth replaced-disk ls`, or \
        remove the container and create it again", missing_disk::DELTA, .0.display())]
    DeltaMissing(PathBuf),
    #[error(
        "QEMU cannot be confined: {0}; fix that, or set `allow_unconfined = true` (`berth up \
         --allow-unconfined`) to run it with fewer protections"
    )]
    Unconfined(io::Error),
}

fn comma_separated(numbers: &[u16]) -> String {
    numbers.iter().map(u16::to_string).collect::<Vec<_>>().join(", ")
}

impl LaunchError {
    /// Returns a `map_err` closure that records the failed operation and its path. An out-of-space
    /// error becomes [`LaunchError::DatastoreFull`].
    pub fn io(what: &'static str, path: &Path) -> impl FnOnce(io::Error) -> LaunchError {
        let path = path.to_owned();
        move |source| {
            if matches!(source.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded) {
                LaunchError::DatastoreFull(path)
            } else {
                LaunchError::Io { what, path, source }
            }
        }
    }
}

/// Memory overhead of a hypervisor process under TCG. Measured with Debian's cloud kernel: 217 MiB
/// resident for a 128 MiB guest. Most of the overhead is translated code and the kernel and
/// initramfs images.
const OVERHEAD_TCG: Bytes = Bytes::mib(96);

/// Memory overhead of a hypervisor process under KVM, which needs no translated code.
const OVERHEAD_KVM: Bytes = Bytes::mib(48);

/// Returns the memory that a hypervisor process needs in addition to its guest's memory.
pub const fn overhead(accelerator: Accelerator) -> Bytes {
    match accelerator {
        Accelerator::Kvm => OVERHEAD_KVM,
        Accelerator::Tcg => OVERHEAD_TCG,
        Accelerator::Simulated => Bytes::ZERO,
    }
}
