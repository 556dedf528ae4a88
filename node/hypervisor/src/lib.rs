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

mod disk;
pub mod disk_links;
pub mod freezer;
mod mobility;
mod plan;
pub mod qemu;
pub mod simulated;
#[cfg(any(test, feature = "testing"))]
pub mod testing;

pub use disk::{DiskExport, MIRROR, OpenDisk, PIECE};
pub use mobility::{CopiedDisk, IncomingVm, Migratable, Mirroring};
pub use plan::{CONSOLE_FILE, DISK_FILE, Deadlines, LaunchPlan, VolumeDisk, machine_name};

use berth_model::cluster::host::Accelerator;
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
    /// Name and version, for people: `qemu 7.2.22`.
    fn description(&self) -> String;

    fn accelerator(&self) -> Accelerator;

    /// The best CPU that it can give a guest; `None` if it executes none.
    fn cpu(&self) -> Option<GuestCpu> {
        None
    }

    /// The host labels that list CPU flags; see [`berth_model::cluster::cpu`].
    fn cpu_labels(&self) -> std::collections::BTreeMap<String, String> {
        std::collections::BTreeMap::new()
    }

    /// The directory with `<kernel release>/<module>.ko`, from which guests load modules on demand.
    fn modules(&self) -> Option<PathBuf> {
        None
    }

    /// How long what may take, on this host.
    fn deadlines(&self) -> Deadlines;

    /// Most bytes of output that one run may leave in its log.
    fn log_limit(&self) -> berth_model::Bytes;

    /// Which syslog servers of this host output may go to.
    fn syslog(&self) -> &SyslogOptions;

    /// Whether container VMs are weighed against each other here (`Demand::shares`).
    fn weighs(&self) -> bool;

    /// Makes the delta disk if the container VM has none yet, and those of volumes that nobody had before.
    async fn prepare(&self, plan: &LaunchPlan) -> Result<(), LaunchError>;

    /// Waits for a turn to boot, first come, first served. Held until the agent is heard.
    async fn boot_slot(&self) -> BootSlot;

    /// Announces a start, and waits for a bounded time until the plan's template exists.
    async fn begin_start(&self, _plan: &LaunchPlan) -> StartGuard {
        StartGuard::default()
    }

    /// Starts the machine; answers when its hypervisor is there and the guest is about to boot.
    async fn launch(&self, plan: &LaunchPlan) -> Result<Arc<dyn RunningVm>, LaunchError>;

    /// The same for all hosts that can have each other's machines.
    fn compatibility(&self) -> String;

    /// As [`Hypervisor::launch`], of a machine that goes on where one of another host halts. Its disks are there, and
    /// are the other's until then.
    async fn receive(&self, plan: &LaunchPlan, balloon: bool) -> Result<IncomingVm, LaunchError>;

    /// As [`Hypervisor::receive`], of a machine whose source has named its machine type.
    async fn receive_as(
        &self,
        plan: &LaunchPlan,
        balloon: bool,
        _machine_type: &str,
    ) -> Result<IncomingVm, LaunchError> {
        self.receive(plan, balloon).await
    }

    /// Finds the machine that an earlier node process launched in this run directory under `name`
    /// ([`LaunchPlan::name`]); `None` if it is gone.
    async fn adopt(
        &self,
        run_directory: &Path,
        name: &str,
    ) -> Result<Option<Arc<dyn RunningVm>>, LaunchError>;

    /// Gives the machine of `plan`, if it runs, another weight, which it keeps under the next node.
    async fn weigh(&self, plan: &LaunchPlan, shares: berth_model::Shares);

    /// Machines of this kind may soon be launched: makes ahead what shortens that, in the background.
    fn expect_kind(&self, kind: &berth_model::availability::witness::MachineKind);

    /// Ends what was made ahead and is nobody's; for a node that ends.
    async fn close(&self);

    /// Opens a disk that no machine has, for reading alone unless `writes`; else [`LaunchError::DiskInUse`]. One
    /// that is dropped unclosed is closed soon after.
    async fn open(&self, disk: &VolumeDisk) -> Result<Box<dyn OpenDisk>, LaunchError>;
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GuestCpu {
    pub level: berth_model::cluster::cpu::CpuLevel,
    /// Only if guests see the vendor of the host's CPU.
    pub vendor: Option<String>,
}

/// A turn to boot, given back when it is dropped.
#[derive(Debug, Default)]
pub struct BootSlot(pub Option<tokio::sync::OwnedSemaphorePermit>);

/// Counts a start as in progress until it is dropped. The warm pool is not refilled during a burst.
#[derive(Clone, Debug, Default)]
pub struct StartGuard(Arc<()>);

impl StartGuard {
    /// The number of this guard's clones.
    fn others(&self) -> usize {
        Arc::strong_count(&self.0) - 1
    }
}

/// Both directions of a byte stream.
pub trait GuestStream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<S: AsyncRead + AsyncWrite + Send + Unpin> GuestStream for S {}

/// One machine that was started.
#[async_trait::async_trait]
pub trait RunningVm: Migratable {
    /// A new connection to the agent's port. Only the newest one is served.
    async fn guest_link(&self) -> io::Result<Box<dyn GuestStream>>;

    /// Waits until the machine's process is gone; any number of callers.
    async fn ended(&self) -> ProcessEnd;

    /// Takes the power away. Nothing is lost that the guest had written through, and marks of its volumes' disks
    /// stay good.
    async fn power_off(&self);

    /// As [`RunningVm::power_off`], for a machine that writes no volume and whose guest has put its disks to
    /// rest: nothing is waited for.
    async fn cut_power(&self) {
        self.power_off().await;
    }

    /// Whether the virtual CPUs run; an error if the hypervisor does not answer in time, as when
    /// it is frozen.
    async fn executing(&self) -> Result<bool, MonitorError>;

    /// If it halted because a disk could not be written, lets it try again; answers whether it had.
    async fn unstall(&self) -> Result<bool, MonitorError>;

    /// Whether a disk has failed and must be reopened. After an NFSv4 server has expired a client,
    /// all I/O on the files that the client had locked fails.
    async fn has_lost_disk(&self, _plan: &LaunchPlan) -> bool {
        false
    }

    /// Halts the virtual CPUs, and lets them go on.
    async fn pause(&self) -> Result<(), MonitorError>;
    async fn resume(&self) -> Result<(), MonitorError>;

    /// Gives the disk the volume's size if it has less, while the machine runs.
    async fn grow(&self, disk: &VolumeDisk) -> Result<(), MonitorError>;

    /// The id of the VM's NIC socket, if it has one.
    fn cable(&self) -> Option<String>;

    /// What the hypervisor process itself costs, `None` if there is none.
    fn usage(&self) -> Option<ProcessUsage>;

    /// `None` if the machine does not have it.
    async fn disk(&self, volume: VolumeId) -> Result<Option<Box<dyn OpenDisk>>, MonitorError>;
}

/// How a VM's process ended, as far as this node knows.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ProcessEnd {
    /// Whether the guest itself had the power switched off.
    pub by_guest: bool,
    /// What the hypervisor and the guest's kernel said last; empty if nothing.
    pub last_words: String,
}

/// Waits until a machine's end is told.
async fn until_ended(mut ended: tokio::sync::watch::Receiver<Option<ProcessEnd>>) -> ProcessEnd {
    let known = ended.wait_for(Option::is_some).await.ok().map(|known| known.clone());
    match known {
        Some(known) => known.unwrap_or_default(),
        // The runtime is shutting down and will drop the caller too.
        None => std::future::pending().await,
    }
}

/// Of the hypervisor process, its guest's work included.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ProcessUsage {
    pub cpu: Duration,
    pub resident: berth_model::Bytes,
}

/// The hypervisor's monitor did not do as it was told.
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

/// Why a machine could not be started.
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
    #[error("the disk of volume {name} is missing at {}; check that its datastore is mounted and \
        intact", path.display())]
    VolumeMissing { name: String, path: PathBuf },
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
    /// For `map_err`: what was being done, to which file; a full disk keeps its own name.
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

/// The same where the processor runs the guest: nothing is translated.
const OVERHEAD_KVM: Bytes = Bytes::mib(48);

/// Memory that a hypervisor process costs beside its guest's.
pub const fn overhead(accelerator: Accelerator) -> Bytes {
    match accelerator {
        Accelerator::Kvm => OVERHEAD_KVM,
        Accelerator::Tcg => OVERHEAD_TCG,
        Accelerator::Simulated => Bytes::ZERO,
    }
}
