//! Hosts that share datastores and networks, under one set of policies.

pub mod cpu;
pub mod datastore;
pub mod host;

use crate::ids::{ClusterId, HostId};
use crate::meta::Meta;
use crate::network::PORTS_WHERE_IT_RUNS;
use crate::units::{Bytes, MilliCpus, Permille};
use crate::volume::KNOWN;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cluster {
    pub id: ClusterId,
    /// The cluster's name, unique in the cell.
    pub name: String,
    pub policy: ClusterPolicy,
    /// The other clusters to which this cluster's container VMs may fail over. `None` means any.
    /// Serde skips this field and `drain`, because Raft snapshots store them in a separate section.
    #[serde(skip)]
    pub failover_clusters: Option<BTreeSet<ClusterId>>,
    #[serde(skip)]
    pub drain: Option<ClusterDrain>,
    pub meta: Meta,
}

/// The drain of a whole cluster. The container VMs of its drained hosts move to other clusters.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterDrain {
    /// The only cluster to which the drained VMs may move. With `None`, each VM moves to the best
    /// host of any other cluster.
    pub to: Option<ClusterId>,
    /// Whether the drain also moves container VMs that are pinned to the drained cluster.
    pub move_pinned: bool,
    /// Hosts that were in maintenance before the cluster's drain began, and that stay in
    /// maintenance when the drain ends.
    pub keep_maintenance: BTreeSet<HostId>,
}

impl Cluster {
    /// Whether a container VM's published ports are served only by the host that runs it. Stored as
    /// a label.
    pub fn serves_ports_where_it_runs(&self) -> bool {
        self.meta.labels.get(PORTS_WHERE_IT_RUNS).is_some_and(|value| value == KNOWN)
    }

    pub fn serve_ports_where_it_runs(&mut self, where_it_runs: bool) {
        if where_it_runs {
            self.meta.labels.insert(PORTS_WHERE_IT_RUNS.to_owned(), KNOWN.to_owned());
        } else {
            self.meta.labels.remove(PORTS_WHERE_IT_RUNS);
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterPolicy {
    pub strategy: Strategy,
    /// CPU overcommit ratio, in permille. 1,000 to 16,000.
    pub cpu_overcommit: Permille,
    /// Memory overcommit ratio, in permille. 1,000 to 4,000.
    pub memory_overcommit: Permille,
    /// Disk overcommit ratio, in permille. Delta disks are thin-provisioned. 1,000 to 20,000.
    pub disk_overcommit: Permille,
    /// The share of each host's CPU that is never allocated, from 0 to 900 permille.
    /// `memory_reserve` and `disk_reserve` are the equivalents for host memory and datastore space.
    pub cpu_reserve: Permille,
    pub memory_reserve: Permille,
    pub disk_reserve: Permille,
    /// The failover capacity that admission control reserves.
    pub admission: Admission,
    /// Whether a request may displace lower-priority container VMs and reservations.
    pub preemption: bool,
    /// [`crate::cluster::cpu::AUTO`], the name of a [`crate::cluster::cpu::CpuLevel`], or one of QEMU's CPU models. Flags such
    /// as `,+ssbd` may follow.
    pub cpu_model: String,
}

impl Default for ClusterPolicy {
    fn default() -> Self {
        Self {
            strategy: Strategy::Spread,
            cpu_overcommit: Permille(4000),
            memory_overcommit: Permille(1000),
            disk_overcommit: Permille(2000),
            cpu_reserve: Permille(0),
            memory_reserve: Permille(0),
            disk_reserve: Permille(0),
            admission: Admission::Off,
            preemption: false,
            // The default CPU model is `Nehalem`, because a cell accepts that model at every
            // feature level. Clusters that are created from the configuration or through the API
            // get `auto` instead.
            cpu_model: "Nehalem".to_owned(),
        }
    }
}

/// The failover capacity that a cluster reserves so that it can restart the VMs of a lost host.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Admission {
    /// No capacity is reserved.
    #[default]
    Off,
    /// Reserve enough capacity to restart all VMs after the loss of any `count` hosts (1 or 2).
    HostFailures { count: u8 },
    /// Reserve these shares of the cluster's CPU and memory, each 1 to 900 permille.
    Percentage { cpu: Permille, memory: Permille },
    /// Keep these hosts empty as failover capacity until another host fails. The VMs of any single
    /// failed host must fit on these hosts or on the cluster's other hosts.
    FailoverHosts { hosts: BTreeSet<HostId> },
    /// Slot-based admission control: each container VM occupies one or more slots of size `cpu` and
    /// `memory`. The slots of the `failures` largest hosts (1 to 4) are reserved for failover.
    Slots { cpu: MilliCpus, memory: Bytes, failures: u8 },
    /// Reserve enough capacity to restart all VMs after the loss of any one fault domain at `level`,
    /// such as `rack`. A host without that level is a domain of its own.
    DomainFailure { level: String },
}

impl Admission {
    /// Returns the level of the fault domains whose loss the cluster tolerates.
    pub fn failure_domain(&self) -> Option<&str> {
        if let Admission::DomainFailure { level } = self { Some(level) } else { None }
    }
}

/// How a host is chosen among the hosts that fit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Strategy {
    /// The fullest host, which keeps other hosts empty.
    Pack,
    /// The host with the fewest container VMs, then the emptiest.
    Spread,
    /// The host whose CPU and memory utilization stay closest to each other.
    Balance,
}
