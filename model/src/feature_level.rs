//! Feature levels: which commands a cell's log may contain while its replicas run different
//! releases.
//!
//! A replica stops on a command that it cannot decode. So each command has a level, and each
//! replica announces the highest level that it supports. The cell's level increases once all
//! replicas support the next one. It never decreases, because commands stay in the log.

use serde::{Deserialize, Serialize};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct FeatureLevel(pub u16);

impl FeatureLevel {
    /// The level of the first release.
    pub const FIRST: FeatureLevel = FeatureLevel(1);
    /// From this level, idempotency keys that clients supply are kept for the full retention
    /// period. Keys that berth generates itself are kept only while their command may be in flight.
    pub const LASTING_KEYS: FeatureLevel = FeatureLevel(2);
    /// From this level, retrying a reservation request does not re-create reservations that were
    /// released after the first attempt.
    pub const ENDED_RESERVATIONS: FeatureLevel = FeatureLevel(2);
    /// From this level, a cell that is restored from a backup also waits for hosts that are missing
    /// from the backup to report their VMs (the roll call).
    pub const NEW_HOSTS_AWAITED: FeatureLevel = FeatureLevel(2);
    /// From this level, restarting a container is a single command in the replicated log.
    pub const RESTARTS: FeatureLevel = FeatureLevel(2);
    /// Endpoints can require cold boots for their containers.
    pub const COLD_ENDPOINTS: FeatureLevel = FeatureLevel(2);
    /// Removing an endpoint revokes the certificates that were issued for it.
    pub const ENDPOINTS_REVOKED: FeatureLevel = FeatureLevel(2);
    /// A signal that is meant to stop a paused container also unpauses it.
    pub const SIGNALS_RESUME: FeatureLevel = FeatureLevel(2);
    /// The CPU shares of a running container can be changed.
    pub const LIVE_SHARES: FeatureLevel = FeatureLevel(2);
    /// A container update also rewrites the stored create request, which `docker inspect` shows.
    pub const UPDATES_SHOWN: FeatureLevel = FeatureLevel(2);
    /// Adds volumes, volume stores and datastore maintenance.
    pub const VOLUMES: FeatureLevel = FeatureLevel(2);
    /// Adds networks for container VMs.
    pub const NETWORKS: FeatureLevel = FeatureLevel(2);
    /// Adds failover after a host failure, and migration of running VMs.
    pub const AVAILABILITY: FeatureLevel = FeatureLevel(2);
    /// Raft snapshots use format version 5, which stores the end time of each VM's previous run.
    pub const SNAPSHOT_5: FeatureLevel = FeatureLevel(2);
    /// From this level, `--rm` does not remove a volume that the container mounted by name, even if
    /// the volume was created as an anonymous volume.
    pub const NAMED_MOUNTS: FeatureLevel = FeatureLevel(3);
    /// An endpoint can turn off the placement labels of `docker inspect`.
    pub const PLACEMENT_LABELS: FeatureLevel = FeatureLevel(3);
    /// From this level, VMs that were lost because their host rebooted quickly are recorded in an
    /// incident and started again.
    pub const HOST_RESTARTS: FeatureLevel = FeatureLevel(4);
    /// A cluster has a CPU level, which all its hosts must support.
    pub const CPU_LEVELS: FeatureLevel = FeatureLevel(4);
    /// Containers can have devices of the guest kernel, and mount a subpath of a volume.
    pub const DEVICES_AND_SUBPATHS: FeatureLevel = FeatureLevel(4);
    /// From this level, each endpoint has a policy, its own event history and its own namespace for
    /// token names. Container VMs can also move between clusters.
    pub const TENANTS: FeatureLevel = FeatureLevel(5);
    /// Replicas advertise the address of their `/v1` API, for service discovery.
    pub const API_ADDRESSES: FeatureLevel = FeatureLevel(6);
    /// Disk volumes can be shared through file servers.
    pub const SHARED_VOLUMES: FeatureLevel = FeatureLevel(7);
    /// From this level, files that were uploaded to an endpoint (pushed files) can be bind-mounted,
    /// and endpoints can allow privileged containers.
    pub const FILES_AND_PODS: FeatureLevel = FeatureLevel(8);
    /// From this level, an event is published when a container's run ends before its cached writes
    /// were flushed.
    pub const FLUSH_EVENTS: FeatureLevel = FeatureLevel(9);
    /// From this level, system VMs (file servers and builders) have a lease: a time until which
    /// they count as in use. A file server inherits the highest priority among the containers that
    /// mount its volume, and is removed after those containers.
    pub const SYSTEM_VMS: FeatureLevel = FeatureLevel(9);
    /// From this level, the files of any shared volume can be accessed while its file server is not
    /// running, and bind mounts store their source paths with symlinks unresolved.
    pub const CP_WHILE_STOPPED: FeatureLevel = FeatureLevel(9);
    /// New clusters check CPU flags, and give guests the mitigation flags that all hosts support.
    /// VMs can migrate to newer RHEL machine types.
    pub const CPU_FLAGS: FeatureLevel = FeatureLevel(9);
    /// From this level, a container VM that is created from a reservation is not pinned to the
    /// reservation's host, and a VM's pins to a host or datastore can be removed.
    pub const UNPINNED_RESERVATIONS: FeatureLevel = FeatureLevel(10);
    /// From this level, a placement rule that is already violated allows VM migrations that do not
    /// worsen the violation. A `spread` rule ignores locations that a container VM cannot use
    /// because of its disks.
    pub const VIOLATED_RULES: FeatureLevel = FeatureLevel(10);
    /// The planner can choose another datastore for a delta disk that holds no data.
    pub const UNUSED_DELTAS: FeatureLevel = FeatureLevel(10);
    /// From this level, a shared volume's file server keeps running while a VM that mounts the
    /// volume is waiting to fail over.
    pub const QUEUED_CLIENTS: FeatureLevel = FeatureLevel(10);
    /// From this level, events name the changed part of an object, incidents keep the lease
    /// observations that support their worst diagnosis, and placement refusals say why a datastore
    /// is unusable.
    pub const STATUS_DETAILS: FeatureLevel = FeatureLevel(10);
    /// From this level, records have typed settings, which replace the labels of endpoints and the
    /// device entry of privileged containers. Raft snapshots use format version 8.
    pub const EXTENSIONS: FeatureLevel = FeatureLevel(11);
    /// From this level, one command drains or changes several hosts, operators can label hosts,
    /// admission control can tolerate the loss of a fault domain, clusters have rolling maintenance,
    /// endpoints have disk limits, disks move between datastores with or without a running VM, and balancing
    /// crosses clusters.
    pub const HOST_GROUPS: FeatureLevel = FeatureLevel(12);
    /// From this level, directories of pushed files can have [their own disks](crate::file_disk),
    /// and a volume can be a name for a bind mount.
    pub const FILE_DISKS: FeatureLevel = FeatureLevel(13);
    /// Adds services, secrets and configs. Raft snapshots use format version 9.
    pub const SERVICES: FeatureLevel = FeatureLevel(14);
    /// From this level, replaced disks are kept, a restored cell scans its datastores and puts
    /// [holds](crate::recovery::Hold) on what changed after the backup, and a volume remembers its create request.
    pub const SAFEGUARDS: FeatureLevel = FeatureLevel(15);
    /// The highest level that this build supports. It rises with the first change after a release that adds or alters a
    /// command.
    pub const NEWEST: FeatureLevel = FeatureLevel(15);
}

impl Default for FeatureLevel {
    fn default() -> Self {
        FeatureLevel::FIRST
    }
}

impl std::fmt::Display for FeatureLevel {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}", self.0)
    }
}
