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
pub mod definition;
pub mod device;
pub mod disk_limits;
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
use crate::extension::Extension;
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

/// Container label that selects how the VM boots. [`COLD_BOOT`] is its only value.
pub const BOOT_LABEL: &str = "berth.boot";
/// Value of the `berth.boot` label that makes the VM boot from scratch instead of from a template
/// VM. It then shares nothing with other VMs, not even its kernel's memory layout.
pub const COLD_BOOT: &str = "cold";
/// Container label with the id of a reservation to use for the first start.
pub const RESERVATION_LABEL: &str = "berth.reservation";

/// Returns a warning for each `berth.*` label that has no effect on a container. The labels under
/// `berth.ha` are validated when the container is created.
pub fn label_warnings(labels: &BTreeMap<String, String>) -> Vec<String> {
    const RECOGNIZED: [&str; 6] = ["boot", "cluster", "configs", "ha", "reservation", "secrets"];
    // `docker inspect` adds these `berth.*` labels to its output. They cause no warning, because a
    // client that re-creates a container from that output copies them all.
    const ADDED_BY_INSPECT: [&str; 3] = ["host", "datastore", "delta-replaced"];
    let is_copied = labels.contains_key("berth.host") && labels.contains_key("berth.datastore");
    let is_known = |name: &str| {
        RECOGNIZED.contains(&name)
            || name.starts_with("ha.")
            || is_copied && ADDED_BY_INSPECT.contains(&name)
    };
    let is_unknown = |label: &&String| {
        label.to_ascii_lowercase().starts_with("berth.")
            && !label.strip_prefix("berth.").is_some_and(is_known)
            && !disk_limits::LABELS.contains(&label.as_str())
    };
    let warning = |label| {
        format!(
            "label {label:?} has no effect: berth reads {BOOT_LABEL}, berth.cluster, \
             {RESERVATION_LABEL}, berth.secrets, berth.configs, berth.ha, berth.ha.* and \
             berth.disk.{{read,write}}-{{bps,iops}}"
        )
    };
    labels.keys().filter(is_unknown).map(warning).collect()
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerVm {
    pub id: ContainerId,
    /// The name without Docker's leading slash. Unique in the endpoint.
    pub name: String,
    pub spec: Arc<ContainerSpec>,
    pub state: VmState,
    /// The epoch (run number) of the VM's latest start. `Epoch(0)` before the first start.
    pub epoch: Epoch,
    /// The datastore for the delta disk and the log, chosen at creation.
    pub datastore: Option<DatastoreId>,
    /// The host on which the VM last ran.
    pub last_host: Option<HostId>,
    /// The NUMA nodes to which the VM's CPUs and memory are bound while it is on a host.
    pub numa: NumaNodes,
    /// The reservation that holds capacity for this VM, if the VM was created with one. The
    /// reservation is released when the VM is placed on a host.
    pub reservation: Option<ReservationId>,
    /// The running VM is being preempted by a higher-priority request. Once it stops, it waits for
    /// placement again.
    pub displaced: bool,
    /// The epoch of the run that was paused with `docker pause`. The value has no effect once that
    /// run has ended.
    pub paused: Option<Epoch>,
    pub restarts: Restarts,
    /// Whether the container has never run, but has files on its datastore because its VM was
    /// booted only for file access (an offline inspection).
    pub visited: bool,
    /// Health of the latest run, if the container has a health check.
    pub health: Option<Health>,
    /// Whether the running VM is being stopped for a client's restart request, and so starts again
    /// afterwards. Serde skips this field and `ended_before`, because Raft snapshots store them in
    /// a separate section.
    #[serde(skip)]
    pub comes_back: bool,
    /// While the VM is starting or running on a host, the time at which its previous run ended.
    #[serde(skip)]
    pub ended_before: Option<Timestamp>,
    /// The hosts on which the VM's latest consecutive runs ended, oldest first, each with the
    /// number of those runs. Tracked only while the restart policy restarts the VM and the VM's HA
    /// labels limit the number of attempts. Serde skips this field, because Raft snapshots store it
    /// in a separate section.
    #[serde(skip)]
    pub failed_on: Box<[(HostId, u32)]>,
    /// The cluster in which the VM was created, if it moved to another cluster before its first
    /// start. Raft snapshots store this field in a separate section.
    #[serde(skip)]
    pub relocated_from: Option<ClusterId>,
    /// The VM's typed settings. Raft snapshots store this field in a separate section.
    #[serde(skip)]
    pub extension: Extension,
    pub meta: Meta,
}

impl ContainerVm {
    pub fn endpoint(&self) -> EndpointId {
        self.meta.endpoint
    }

    /// Whether the current run is paused or being paused.
    pub fn is_paused(&self) -> bool {
        matches!(self.state, VmState::Running { .. }) && self.paused == Some(self.epoch)
    }

    /// Whether the last run has ended and the restart policy is starting the next.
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

    /// Whether the container is between two runs without a client's request: for its restart policy, a
    /// failover, a cold migration or its host's reboot.
    pub fn is_returning(&self) -> bool {
        let starts = matches!(self.state, VmState::Waiting { .. } | VmState::Starting { .. });
        self.is_restarting()
            || starts && self.restarts.pause_ms > 0
            || self.extension.quota_claim().is_some()
    }

    /// Returns the labels that placement rules match: the VM's `/v1` labels or, if there are none,
    /// its Docker labels.
    pub fn labels(&self) -> &BTreeMap<String, String> {
        if self.meta.labels.is_empty() { &self.spec.labels } else { &self.meta.labels }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum VmState {
    /// Created by a client, and waiting for a datastore. `refused` explains why the last placement
    /// attempt failed.
    Pending {
        refused: Option<Explanation>,
    },
    /// Placed on a datastore, and either never started or stopped before its first run began.
    Created,
    /// Waiting for a host in order to start. `refused` explains why the last placement attempt
    /// failed. `ended` is the previous run, if any: stopping the waiting VM returns it to `Exited`
    /// with that run's result.
    Waiting {
        refused: Option<Explanation>,
        ended: Option<FinishedRun>,
    },
    /// Placed on a host, whose node has not yet reported that the process is running. `charge` is
    /// the CPU and memory allocated there.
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
    /// The container is being removed, and its name is already free for reuse. `host`, once chosen,
    /// kills the VM if it is running and deletes its files. `charge` is the CPU and memory still
    /// allocated to the VM on that host. `exit` is the result of the last run, for clients that
    /// wait for the container.
    Removing {
        host: Option<HostId>,
        charge: Option<Resources>,
        exit: Option<Exit>,
    },
}

impl VmState {
    /// Returns the host on which CPU and memory are allocated, and the amounts.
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

    /// Whether the run has been ordered to stop and has not stopped yet.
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

    /// Whether the VM's volumes count as attached in this state. No other VM may then write those
    /// volumes, or read the volumes that this VM writes.
    pub const fn holds_volumes(&self) -> bool {
        match self {
            VmState::Waiting { .. } | VmState::Starting { .. } | VmState::Running { .. } => true,
            VmState::Removing { charge, .. } => charge.is_some(),
            VmState::Pending { .. } | VmState::Created | VmState::Exited { .. } => false,
        }
    }

    /// Returns the state's name for tables, metrics and logs.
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

/// How to stop a running container VM: send the signal, send SIGKILL after the grace period, then
/// power off.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StopOrder {
    /// Linux signal number, 1 to 64.
    pub signal: u8,
    /// Seconds between the signal and SIGKILL. `None` waits indefinitely.
    pub grace_seconds: Option<u32>,
}

/// How a run ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Exit {
    /// Follows Docker: 128 + signal if a signal killed the process, and 255 if the VM stopped
    /// without reporting a status (power lost, hypervisor killed).
    pub code: i32,
    pub oom_killed: bool,
    /// An error message that explains why the process did not start, why the VM stopped without an
    /// exit status, or why recent writes may be lost. Otherwise empty.
    pub error: String,
}

/// The error text of [`Exit::lost_with_host`]. Schedulers match on this text, so it must never
/// change.
const LOST_WITH_HOST: &str = "the VM stopped without an exit status while its node was down";

/// The error text of [`Exit::lost_disk`]. Schedulers match on this text, so it must never change.
const LOST_DISK: &str = "the VM was stopped because NFS no longer served its open disks";

/// Part of the error text of a run whose cached writes were not flushed. Schedulers match on this
/// text, so it must never change.
const WRITES_MAY_BE_LOST: &str = "recent writes may be lost";

impl Exit {
    /// Returns this exit with an error that explains why cached writes were not flushed.
    pub fn not_flushed(self, reason: &str) -> Exit {
        Exit { error: format!("{reason}; {WRITES_MAY_BE_LOST}"), ..self }
    }

    /// Whether the run may have lost writes, because flushing its cached writes to disk failed or
    /// because the VM stopped without an exit status.
    pub fn may_have_lost_writes(&self) -> bool {
        self.error.contains(WRITES_MAY_BE_LOST) || self.code == 255 && !self.error.is_empty()
    }

    /// The exit of a VM that its node killed because an NFS server had dropped the locks on its
    /// disks.
    pub fn lost_disk() -> Exit {
        Exit { code: 255, oom_killed: false, error: LOST_DISK.to_owned() }
    }

    pub fn is_lost_disk(&self) -> bool {
        self.error == LOST_DISK
    }

    /// Returns the exit that a node reports if, at its own startup, it finds that a VM is gone and
    /// left no exit status. Usually the host has rebooted.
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

/// The requested configuration of a container, merged with the image's defaults.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerSpec {
    pub image: ImageId,
    /// The image reference that the client specified.
    pub image_reference: String,
    pub entrypoint: Vec<String>,
    pub command: Vec<String>,
    /// `NAME=value` entries, starting with the image's. A client's entry replaces an image entry
    /// with the same name.
    pub environment: Vec<String>,
    pub working_directory: String,
    /// The user to run as: `""`, `user`, `uid`, `user:group` or `uid:gid`.
    pub user: String,
    pub hostname: String,
    pub domain_name: String,
    pub tty: bool,
    pub open_stdin: bool,
    /// Close stdin when the first client that attached to it disconnects.
    pub stdin_once: bool,
    /// Linux number of the signal that asks the process to stop.
    pub stop_signal: u8,
    /// Seconds between the stop signal and SIGKILL, for a stop request that specifies no timeout.
    /// Docker's default is 10.
    pub stop_timeout_seconds: Option<u32>,
    pub demand: Demand,
    pub network: NetworkMode,
    /// Whether the control plane removes the container after it exits.
    pub auto_remove: bool,
    /// The mounts that the image or the client requested, each encoded as a string. An entry is a
    /// volume, a device, or a plain path whose files stay on the delta disk. Decode them with
    /// [`Self::mounts`].
    pub volumes: Vec<String>,
    pub exposed_ports: Vec<String>,
    /// `NAME -> address` lines for /etc/hosts.
    pub extra_hosts: Vec<(String, String)>,
    pub dns: Vec<String>,
    pub dns_search: Vec<String>,
    pub shm_size: Bytes,
    pub labels: BTreeMap<String, String>,
    /// The container's capabilities, limits and other guest kernel settings. `None` means Docker's
    /// defaults, so read this field through [`Self::confinement`].
    pub confinement: Option<Box<Confinement>>,
    pub restart: RestartPolicy,
    pub health: Option<Box<HealthCheck>>,
    pub log: LogDriver,
    /// The verbatim body of the Docker create request, kept for `docker inspect`. `docker update`
    /// rewrites it. For other clients, it has only the settings that the other fields do not show.
    pub docker_request: String,
}

impl ContainerSpec {
    pub fn confinement(&self) -> &Confinement {
        Confinement::of(&self.confinement)
    }

    pub fn mounts(&self) -> impl Iterator<Item = Mount> + '_ {
        self.volumes.iter().map(|text| Mount::read(text))
    }

    /// Returns the distinct volumes that the container mounts directly, each with whether it is
    /// writable. See also [`Self::shared_volumes`].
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

    /// Whether the container can write to storage that outlives it: a volume of any kind, or a bind
    /// mount that a file server serves (a live mount).
    pub fn writes_volume(&self) -> bool {
        self.mounts().any(|mount| matches!(mount, Mount::Volume(it) if !it.read_only))
    }

    /// Whether `--rm` and `rm -v` remove `volume` with this container. As in Docker Engine, that depends on
    /// how it was mounted: a volume that the client named is kept.
    pub fn removes(&self, volume: &Volume) -> bool {
        let keeps = |mount| matches!(mount, Mount::Volume(it) if it.volume == volume.id && it.keep);
        // Mounts stored by earlier releases lack the `keep` flag, so also search the create request
        // for the volume's name.
        let is_named = self.mounts().any(keeps) || self.docker_request.contains(&volume.name);
        volume.anonymous && !is_named
    }

    /// Returns the limits that can be changed while the container runs.
    pub fn limits(&self) -> Limits {
        let confinement = self.confinement();
        Limits {
            memory: Some(self.demand.memory),
            // A CPU limit that is a whole number of CPUs needs no cgroup limit, because the VM's
            // vCPU count already enforces it.
            cpu: Some(self.demand.cpu).filter(|cpu| !cpu.0.is_multiple_of(1000) && cpu.0 > 0),
            pids: confinement.pids_limit,
            cpus: confinement.cpus.clone(),
        }
    }

    /// Estimates the encoded size of the spec's variable-length fields.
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
        // Add 8 bytes for each string's length prefix.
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
    /// Attached to networks of the container's endpoint, through the host's switch.
    Attached(Box<Attachments>),
}

impl NetworkMode {
    /// Returns this network mode with its list of attached networks emptied, for callers that need
    /// only the enum variant.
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
