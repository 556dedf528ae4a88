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
    /// Unique in the cell.
    pub name: String,
    pub policy: ClusterPolicy,
    /// The other clusters to which its container VMs may fail over. `None` means any. Snapshots
    /// store this and the next field separately.
    #[serde(skip)]
    pub failover_clusters: Option<BTreeSet<ClusterId>>,
    #[serde(skip)]
    pub drain: Option<ClusterDrain>,
    pub meta: Meta,
}

/// The drain of a whole cluster. The container VMs of its drained hosts move to other clusters.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterDrain {
    /// The only target. `None` means the best host of any cluster.
    pub to: Option<ClusterId>,
    /// Whether container VMs that are pinned to the cluster move too.
    pub move_pinned: bool,
    /// Hosts that were already in maintenance, and stay in it after the drain.
    pub keep_maintenance: BTreeSet<HostId>,
}

impl Cluster {
    /// Whether the host that runs a container VM serves its published ports, and no other does. Kept as a
    /// label.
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
    /// CPU that may be charged, over CPU that is there. 1,000 to 16,000.
    pub cpu_overcommit: Permille,
    /// Memory that may be charged, over memory that is there. 1,000 to 4,000.
    pub memory_overcommit: Permille,
    /// Disk that may be charged, over disk that is there. Deltas are thin. 1,000 to 20,000.
    pub disk_overcommit: Permille,
    /// Shares of each host's cpu and memory, and of each datastore, that nothing is charged on:
    /// 0 to 900.
    pub cpu_reserve: Permille,
    pub memory_reserve: Permille,
    pub disk_reserve: Permille,
    /// What is kept for the loss of hosts.
    pub admission: Admission,
    /// Whether a request may displace what has a lower priority.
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
            // Valid at every feature level. The configuration and the API give new clusters `auto`.
            cpu_model: "Nehalem".to_owned(),
        }
    }
}

/// Which capacity a cluster keeps so that it can restart what a lost host ran.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Admission {
    /// Nothing is kept.
    #[default]
    Off,
    /// After the loss of any `count` hosts (1 or 2) everything that ran there has a place.
    HostFailures { count: u8 },
    /// These shares of the cluster's cpu and memory are kept: 1 to 900.
    Percentage { cpu: Permille, memory: Permille },
    /// These hosts take nothing until another host is lost; after the loss of any one other,
    /// everything that ran there has a place on them or elsewhere.
    FailoverHosts { hosts: BTreeSet<HostId> },
    /// Each container VM takes one slot or more of this size; the slots of the `failures` largest
    /// hosts (1 to 4) are kept.
    Slots { cpu: MilliCpus, memory: Bytes, failures: u8 },
}

/// How a host is chosen among those that fit.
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
