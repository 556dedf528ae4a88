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
    /// Of the first release.
    pub const FIRST: FeatureLevel = FeatureLevel(1);
    /// Idempotency keys that clients send are kept in full, and those that they do not know for as
    /// long as a command may be on its way.
    pub const LASTING_KEYS: FeatureLevel = FeatureLevel(2);
    /// A request that is repeated does not hold again what it held and what was let go of since.
    pub const ENDED_RESERVATIONS: FeatureLevel = FeatureLevel(2);
    /// A roll call awaits hosts that the backup did not know, too.
    pub const NEW_HOSTS_AWAITED: FeatureLevel = FeatureLevel(2);
    /// Containers are restarted by one command.
    pub const RESTARTS: FeatureLevel = FeatureLevel(2);
    /// Endpoints say how the machines of their containers begin.
    pub const COLD_ENDPOINTS: FeatureLevel = FeatureLevel(2);
    /// With an endpoint end the certificates that were issued for it.
    pub const ENDPOINTS_REVOKED: FeatureLevel = FeatureLevel(2);
    /// A signal that is meant to end a paused container lets it go on.
    pub const SIGNALS_RESUME: FeatureLevel = FeatureLevel(2);
    /// What runs can be given other CPU shares.
    pub const LIVE_SHARES: FeatureLevel = FeatureLevel(2);
    /// What an update of a container asked for is kept beside what its create did.
    pub const UPDATES_SHOWN: FeatureLevel = FeatureLevel(2);
    /// There are volumes, stores for them, and datastores in maintenance.
    pub const VOLUMES: FeatureLevel = FeatureLevel(2);
    /// There are networks of container VMs.
    pub const NETWORKS: FeatureLevel = FeatureLevel(2);
    /// What a lost host ran is started elsewhere, and what runs can be moved.
    pub const AVAILABILITY: FeatureLevel = FeatureLevel(2);
    /// Snapshots are of version 5: when the run before the present one ended is kept.
    pub const SNAPSHOT_5: FeatureLevel = FeatureLevel(2);
    /// `--rm` keeps a volume that the container mounted by name, even if it was created anonymous.
    pub const NAMED_MOUNTS: FeatureLevel = FeatureLevel(3);
    /// An endpoint can turn off the placement labels of `docker inspect`.
    pub const PLACEMENT_LABELS: FeatureLevel = FeatureLevel(3);
    /// VMs that a host lost in a quick restart are recorded in an incident and started again.
    pub const HOST_RESTARTS: FeatureLevel = FeatureLevel(4);
    /// A cluster has a CPU level, which its hosts must have.
    pub const CPU_LEVELS: FeatureLevel = FeatureLevel(4);
    /// Containers can have devices of the guest kernel, and mount a subpath of a volume.
    pub const DEVICES_AND_SUBPATHS: FeatureLevel = FeatureLevel(4);
    /// Endpoints have policies and their own event history and token names. Container VMs move
    /// between clusters.
    pub const TENANTS: FeatureLevel = FeatureLevel(5);
    /// Replicas advertise the address of their `/v1` API, for service discovery.
    pub const API_ADDRESSES: FeatureLevel = FeatureLevel(6);
    /// Disk volumes can be shared through file servers.
    pub const SHARED_VOLUMES: FeatureLevel = FeatureLevel(7);
    /// Pushed files can be mounted, and endpoints can allow privileged containers.
    pub const FILES_AND_PODS: FeatureLevel = FeatureLevel(8);
    /// An event reports a run that ended without a flush.
    pub const FLUSH_EVENTS: FeatureLevel = FeatureLevel(9);
    /// System VMs have leases. File servers have their clients' priority, and outlast them.
    pub const SYSTEM_VMS: FeatureLevel = FeatureLevel(9);
    /// Any shared volume can be inspected, and bind mounts store their sources with the links in them.
    pub const OFFLINE_COPIES: FeatureLevel = FeatureLevel(9);
    /// New clusters check CPU flags, and give guests the protections that all their hosts have. VMs
    /// migrate to newer machine types of RHEL.
    pub const CPU_FLAGS: FeatureLevel = FeatureLevel(9);
    /// A reservation no longer pins the container VM that uses it, and pins can be removed.
    pub const UNPINNED_RESERVATIONS: FeatureLevel = FeatureLevel(10);
    /// A violated rule allows moves that leave it no worse, and `spread` ignores buckets that a
    /// container VM's disks rule out.
    pub const VIOLATED_RULES: FeatureLevel = FeatureLevel(10);
    /// The planner can choose another datastore for a delta disk that holds no data.
    pub const UNUSED_DELTAS: FeatureLevel = FeatureLevel(10);
    /// A file server keeps running while a client is queued for its failover.
    pub const QUEUED_CLIENTS: FeatureLevel = FeatureLevel(10);
    /// Events name what changed, incidents keep their evidence, and refusals name the state of a
    /// datastore.
    pub const STATUS_DETAILS: FeatureLevel = FeatureLevel(10);
    /// The highest level that this build supports. It rises with each change that adds a command or
    /// alters one, so a release may raise it by more than one.
    pub const NEWEST: FeatureLevel = FeatureLevel(10);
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
