//! Container VMs: their spec and their state.
//!
//! ```text
//!           Place(datastore)        start             Place(host)        VmStarted
//! Pending ─────────────────► Created ─────► Waiting ─────────────► Starting ─────────► Running
//!                               ▲  ▲           │                      │                  │
//!                               │  └───────────┘ stop                 │ VmStartFailed    │ VmExited
//!                               │                                     ▼                  ▼
//!                               └──────── (start again) ─────────── Exited ◄─────────────┘
//! any of them ── rm ──► Removing ── Discarded ──► gone
//! ```
//!
//! A restart policy moves a container VM from `Exited` to `Waiting` at [`Restarts::due`]. A
//! container VM that a client restarts, or that is preempted, goes from `Running` to `Waiting` when
//! its run ends.
//!
//! A stop returns a waiting container VM to `Created`, or to `Exited` if it has run before.
//!
//! `Starting` and `Running` have CPU and memory allocated on their host. Every state except
//! `Pending` has disk space allocated on its datastore.

pub mod confinement;
pub mod device;
pub mod exec;
pub mod guest_operation;
pub mod health;
pub mod log_driver;
pub mod restart;

use crate::ClusterId;
use crate::cluster::host::NumaNodes;
use crate::container::confinement::{Confinement, Limits};
use crate::container::health::{Health, HealthCheck};
use crate::container::log_driver::LogDriver;
use crate::container::restart::{RestartPolicy, Restarts};
use crate::ids::{
    ContainerId, DatastoreId, EndpointId, Epoch, HostId, ImageId, ReservationId, VolumeId,
};
use crate::meta::Meta;
use crate::network::Attachments;
use crate::placement::demand::Demand;
use crate::placement::explanation::Explanation;
use crate::units::{Bytes, Resources, Timestamp};
use crate::volume::{Mount, Volume};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;

#[doc(hidden)]
pub use crate::compat::in_container::*;

/// Label of a container that says how its machine begins; [`COLD_BOOT`] is its only value.
pub const BOOT_LABEL: &str = "berth.boot";
/// The machine boots by itself, and shares nothing with others, not even the layout of its kernel.
pub const COLD_BOOT: &str = "cold";

/// A warning for each `berth.*` label that has no effect on a container. The labels under `berth.ha`
/// are validated when it is created.
pub fn label_warnings(labels: &BTreeMap<String, String>) -> Vec<String> {
    const READ: [&str; 3] = ["boot", "cluster", "ha"];
    // Inspect adds these. They come back together when a client re-creates a container.
    const SHOWN: [&str; 3] = ["host", "datastore", "delta-replaced"];
    let is_copied = labels.contains_key("berth.host") && labels.contains_key("berth.datastore");
    let is_known = |name: &str| {
        READ.contains(&name) || name.starts_with("ha.") || is_copied && SHOWN.contains(&name)
    };
    let is_unknown = |label: &&String| {
        label.to_ascii_lowercase().starts_with("berth.")
            && !label.strip_prefix("berth.").is_some_and(is_known)
    };
    let warning = |label| {
        format!(
            "label {label:?} has no effect: berth reads {BOOT_LABEL}, berth.cluster, berth.ha and \
             berth.ha.*"
        )
    };
    labels.keys().filter(is_unknown).map(warning).collect()
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerVm {
    pub id: ContainerId,
    /// Without the slash that Docker puts before it. Unique in the endpoint.
    pub name: String,
    pub spec: Arc<ContainerSpec>,
    pub state: VmState,
    /// The epoch of the latest start, `Epoch(0)` before the first.
    pub epoch: Epoch,
    /// Holds delta disk and output; chosen at create.
    pub datastore: Option<DatastoreId>,
    /// Where it last ran.
    pub last_host: Option<HostId>,
    /// What its cpu and memory are bound to while it is on a host.
    pub numa: NumaNodes,
    /// The reservation that it is made on; given up when it is placed there.
    pub reservation: Option<ReservationId>,
    /// It runs, and is being ended for one of a higher priority; then it waits for a place again.
    pub displaced: bool,
    /// The run whose processes are halted; of no meaning once that is over.
    pub paused: Option<Epoch>,
    pub restarts: Restarts,
    /// It never ran, but an offline inspection created files on its datastore.
    pub visited: bool,
    /// Of the latest run, if it is checked.
    pub health: Option<Health>,
    /// It runs, and is being ended to run again: a client restarts it. Snapshots hold this and the next
    /// apart.
    #[serde(skip)]
    pub comes_back: bool,
    /// When the run before the one that it is placed for ended.
    #[serde(skip)]
    pub ended_before: Option<Timestamp>,
    /// Where its latest runs in a row ended, and how many at each, oldest first; only while its restart policy
    /// starts it again and its labels count that. Snapshots hold it apart.
    #[serde(skip)]
    pub failed_on: Box<[(HostId, u32)]>,
    /// The cluster in which it was created, if it was relocated before its first start. Snapshots
    /// store it separately.
    #[serde(skip)]
    pub relocated_from: Option<ClusterId>,
    pub meta: Meta,
}

impl ContainerVm {
    pub fn endpoint(&self) -> EndpointId {
        self.meta.endpoint
    }

    /// Whether its processes are halted, or are to be.
    pub fn is_paused(&self) -> bool {
        matches!(self.state, VmState::Running { .. }) && self.paused == Some(self.epoch)
    }

    /// Whether its last run has ended and its restart policy brings the next.
    pub fn is_restarting(&self) -> bool {
        match &self.state {
            VmState::Exited { .. } => self.restarts.due.is_some(),
            VmState::Waiting { .. } | VmState::Starting { .. } => self.restarts.count > 0,
            VmState::Pending { .. }
            | VmState::Created
            | VmState::Running { .. }
            | VmState::Removing { .. } => false,
        }
    }

    /// What rules select by: the object's labels, else the container's.
    pub fn labels(&self) -> &BTreeMap<String, String> {
        if self.meta.labels.is_empty() { &self.spec.labels } else { &self.meta.labels }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum VmState {
    /// Created by a client; no datastore chosen yet. `refused` says why the last plan found none.
    Pending {
        refused: Option<Explanation>,
    },
    /// On its datastore, never started or taken back before it started.
    Created,
    /// To be started; no host chosen yet. `refused` says why the last plan found none; `ended` is
    /// how its last run ended, if it ever ran: a stop takes it back there.
    Waiting {
        refused: Option<Explanation>,
        ended: Option<FinishedRun>,
    },
    /// Placed; its node has not yet said that the process runs.
    Starting {
        host: HostId,
        charge: Resources,
        stop: Option<StopOrder>,
    },
    Running {
        host: HostId,
        charge: Resources,
        started_at: Timestamp,
        stop: Option<StopOrder>,
    },
    Exited {
        exit: Exit,
        started_at: Option<Timestamp>,
        finished_at: Timestamp,
    },
    /// Its name is free again; `host`, if chosen, ends what runs and discards what is stored.
    /// `charge` is what it still holds there; `exit` is how its last run ended, for those who
    /// wait for it.
    Removing {
        host: Option<HostId>,
        charge: Option<Resources>,
        exit: Option<Exit>,
    },
}

impl VmState {
    /// The host on which cpu and memory are charged, and how much.
    pub fn charged(&self) -> Option<(HostId, Resources)> {
        match self {
            VmState::Starting { host, charge, .. } | VmState::Running { host, charge, .. } => {
                Some((*host, *charge))
            }
            VmState::Removing { host, charge, .. } => (*host).zip(*charge),
            VmState::Pending { .. }
            | VmState::Created
            | VmState::Waiting { .. }
            | VmState::Exited { .. } => None,
        }
    }

    /// Whether its run has been ordered to end, and has not ended yet.
    pub const fn is_stopping(&self) -> bool {
        match self {
            VmState::Starting { stop, .. } | VmState::Running { stop, .. } => stop.is_some(),
            VmState::Removing { charge, .. } => charge.is_some(),
            VmState::Pending { .. }
            | VmState::Created
            | VmState::Waiting { .. }
            | VmState::Exited { .. } => false,
        }
    }

    /// Whether its volumes are its own meanwhile: no other may write them, nor read what it writes.
    pub const fn holds_volumes(&self) -> bool {
        match self {
            VmState::Waiting { .. } | VmState::Starting { .. } | VmState::Running { .. } => true,
            VmState::Removing { charge, .. } => charge.is_some(),
            VmState::Pending { .. } | VmState::Created | VmState::Exited { .. } => false,
        }
    }

    /// One word for tables, metrics and logs.
    pub const fn name(&self) -> &'static str {
        match self {
            VmState::Pending { .. } => "pending",
            VmState::Created => "created",
            VmState::Waiting { .. } => "waiting",
            VmState::Starting { .. } => "starting",
            VmState::Running { .. } => "running",
            VmState::Exited { .. } => "exited",
            VmState::Removing { .. } => "removing",
        }
    }

    pub const NAMES: [&'static str; 7] =
        ["pending", "created", "waiting", "starting", "running", "exited", "removing"];
}

/// How a running container VM is to be stopped: the signal, then after the grace SIGKILL, then
/// the power goes off.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StopOrder {
    /// Linux signal number, 1 to 64.
    pub signal: u8,
    /// Seconds between signal and SIGKILL; `None` waits for ever.
    pub grace_seconds: Option<u32>,
}

/// How a run ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Exit {
    /// Follows Docker: 128 + signal if a signal killed the process, and 255 if the VM stopped
    /// without reporting a status (power lost, hypervisor killed).
    pub code: i32,
    pub oom_killed: bool,
    /// Why the process did not start, why the VM stopped without a status, or why writes may be lost.
    /// Otherwise empty.
    pub error: String,
}

/// The error of [`Exit::lost_with_host`]. Schedulers recognise it, so it never changes.
const LOST_WITH_HOST: &str = "the VM stopped without an exit status while its node was down";

/// The same for [`Exit::lost_disk`].
const LOST_DISK: &str = "the VM was stopped because NFS no longer served its open disks";

/// Part of the error of a run whose cached writes were not flushed. Schedulers match it, so it never
/// changes.
const WRITES_MAY_BE_LOST: &str = "recent writes may be lost";

impl Exit {
    /// The same exit, with an error that says why cached writes were not flushed.
    pub fn not_flushed(self, reason: &str) -> Exit {
        Exit { error: format!("{reason}; {WRITES_MAY_BE_LOST}"), ..self }
    }

    /// Whether the flush failed, or the VM stopped without an exit status.
    pub fn may_have_lost_writes(&self) -> bool {
        self.error.contains(WRITES_MAY_BE_LOST) || self.code == 255 && !self.error.is_empty()
    }

    /// Of a VM that its node ended because an NFS server had dropped the locks on its disks.
    pub fn lost_disk() -> Exit {
        Exit { code: 255, oom_killed: false, error: LOST_DISK.to_owned() }
    }

    pub fn is_lost_disk(&self) -> bool {
        self.error == LOST_DISK
    }

    /// Of a VM that was gone, with no exit status, when its node started: usually the host has rebooted.
    pub fn lost_with_host() -> Exit {
        Exit { code: 255, oom_killed: false, error: LOST_WITH_HOST.to_owned() }
    }

    pub fn is_lost_with_host(&self) -> bool {
        self.error == LOST_WITH_HOST
    }
}

/// A run that has finished.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FinishedRun {
    pub exit: Exit,
    /// `None` if the process never ran.
    pub started_at: Option<Timestamp>,
    pub finished_at: Timestamp,
}

/// What was asked for, image defaults merged in.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerSpec {
    pub image: ImageId,
    /// The image as the client named it.
    pub image_reference: String,
    pub entrypoint: Vec<String>,
    pub command: Vec<String>,
    /// `NAME=value`, the image's first, the client's replacing same names.
    pub environment: Vec<String>,
    pub working_directory: String,
    /// `""`, `user`, `uid`, `user:group`, `uid:gid`.
    pub user: String,
    pub hostname: String,
    pub domain_name: String,
    pub tty: bool,
    pub open_stdin: bool,
    /// Close stdin when the first client that attached to it leaves.
    pub stdin_once: bool,
    /// Linux signal number that asks the process to end.
    pub stop_signal: u8,
    /// Grace of a stop that names none; Docker's default is 10.
    pub stop_timeout_seconds: Option<u32>,
    pub demand: Demand,
    pub network: NetworkMode,
    /// Removed by the control plane once it has exited.
    pub auto_remove: bool,
    /// Declared by the image or the client: paths, which live in the delta disk, volumes and devices.
    /// Read them with [`Self::mounts`].
    pub volumes: Vec<String>,
    pub exposed_ports: Vec<String>,
    /// `NAME -> address` lines for /etc/hosts.
    pub extra_hosts: Vec<(String, String)>,
    pub dns: Vec<String>,
    pub dns_search: Vec<String>,
    pub shm_size: Bytes,
    pub labels: BTreeMap<String, String>,
    /// Read it with [`Self::confinement`].
    pub confinement: Option<Box<Confinement>>,
    pub restart: RestartPolicy,
    pub health: Option<Box<HealthCheck>>,
    pub log: LogDriver,
    /// The body of the Docker create request, kept to the letter for inspect until an update
    /// changes what it shows; empty if the container VM was made through `/v1`.
    pub docker_request: String,
}

impl ContainerSpec {
    pub fn confinement(&self) -> &Confinement {
        Confinement::of(&self.confinement)
    }

    pub fn mounts(&self) -> impl Iterator<Item = Mount> + '_ {
        self.volumes.iter().map(|text| Mount::read(text))
    }

    /// The volumes that it mounts directly, each once, and whether it writes them. See also
    /// [`Self::shared_volumes`].
    pub fn mounted(&self) -> BTreeMap<VolumeId, bool> {
        let mut mounted = BTreeMap::new();
        for mount in self.mounts() {
            if let Mount::Volume(mount) = mount
                && !mount.link.is_some_and(|link| link.is_client())
            {
                *mounted.entry(mount.volume).or_default() |= !mount.read_only;
            }
        }
        mounted
    }

    /// Whether it can write to storage that outlives it: a volume of any kind, or a live mount.
    pub fn writes_volume(&self) -> bool {
        self.mounts().any(|mount| matches!(mount, Mount::Volume(it) if !it.read_only))
    }

    /// Whether `--rm` and `rm -v` remove `volume` with this container. As in Docker Engine, that depends on
    /// how it was mounted: a volume that the client named is kept.
    pub fn removes(&self, volume: &Volume) -> bool {
        let keeps = |mount| matches!(mount, Mount::Volume(it) if it.volume == volume.id && it.keep);
        // Mounts that an earlier release stored have no `keep`.
        let is_named = self.mounts().any(keeps) || self.docker_request.contains(&volume.name);
        volume.anonymous && !is_named
    }

    /// What may change while it runs.
    pub fn limits(&self) -> Limits {
        let confinement = self.confinement();
        Limits {
            memory: Some(self.demand.memory),
            // Whole virtual CPUs are their own limit.
            cpu: Some(self.demand.cpu).filter(|cpu| !cpu.0.is_multiple_of(1000) && cpu.0 > 0),
            pids: confinement.pids_limit,
            cpus: confinement.cpus.clone(),
        }
    }

    /// How much text there is in it: all that makes one larger than another.
    pub fn text_bytes(&self) -> usize {
        let lists = [
            &self.entrypoint,
            &self.command,
            &self.environment,
            &self.volumes,
            &self.exposed_ports,
            &self.dns,
            &self.dns_search,
        ];
        let texts = [
            &self.image_reference,
            &self.working_directory,
            &self.user,
            &self.hostname,
            &self.domain_name,
            &self.docker_request,
        ];
        // Each has its length before it.
        let size = |text: &String| text.len() + 8;
        let pair = |(one, other): (&String, &String)| size(one) + size(other);
        lists.iter().flat_map(|list| list.iter()).map(size).sum::<usize>()
            + texts.iter().map(|text| size(text)).sum::<usize>()
            + self.labels.iter().map(pair).sum::<usize>()
            + self.extra_hosts.iter().map(|(name, address)| pair((name, address))).sum::<usize>()
            + self.confinement().text_bytes()
            + self.health.iter().flat_map(|check| &check.command).map(size).sum::<usize>()
            + self.network.attachments().map_or(0, Attachments::text_bytes)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum NetworkMode {
    /// No network device.
    None,
    /// Outbound connections only, through the hypervisor's user-mode network.
    Egress,
    /// On networks of its endpoint, by the host's switch.
    Attached(Box<Attachments>),
}

impl NetworkMode {
    /// The same with empty attachments, for those who only want to know the kind.
    pub fn kind(&self) -> NetworkMode {
        match self {
            NetworkMode::None => NetworkMode::None,
            NetworkMode::Egress => NetworkMode::Egress,
            NetworkMode::Attached(_) => NetworkMode::Attached(Box::default()),
        }
    }

    pub fn attachments(&self) -> Option<&Attachments> {
        match self {
            NetworkMode::None | NetworkMode::Egress => None,
            NetworkMode::Attached(attachments) => Some(attachments),
        }
    }
}
