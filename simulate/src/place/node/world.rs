//! The state that all simulated nodes share, and that benchmarks observe.

use super::directory::SimulatedDirectory;
use super::runs::Runs;
use crate::clock;
use berth_model::assignment::{HashedAssignment, Want};
use berth_model::availability::witness::{
    HostConnectivity, LeaseObservation, LeaseStatus, LeaseWatch,
};
use berth_model::{HostId, NetworkId};
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::rc::Rc;
use std::time::Instant;
use tokio::sync::Semaphore;

/// Maximum number of nodes that connect at once. Unlike real nodes, these share one machine's CPUs.
const CONCURRENT_DIALS_MAX: usize = 64;

/// Session and VM counts, summed over all simulated nodes, and the state of each host.
pub struct NodeTotals {
    pub(super) dials: Semaphore,
    /// Number of node sessions with a scheduler that were established and later ended.
    pub lost: Cell<u64>,
    /// Number of open sessions.
    pub sessions: Cell<u64>,
    /// Number of container VMs running on all nodes.
    pub running: Cell<u64>,
    /// Bytes of all messages that nodes have received, without framing and TLS.
    pub received: Cell<u64>,
    hosts: RefCell<BTreeMap<HostId, Rc<RefCell<SimulatedHost>>>>,
}

#[derive(Default)]
pub(super) struct SimulatedHost {
    pub assignment: HashedAssignment,
    pub runs: Runs,
    pub directory: SimulatedDirectory,
    pub powered_off_at: Option<Instant>,
}

impl Default for NodeTotals {
    fn default() -> Self {
        let (lost, sessions, running, received, hosts) = Default::default();
        let dials = Semaphore::new(CONCURRENT_DIALS_MAX);
        NodeTotals { dials, lost, sessions, running, received, hosts }
    }
}

impl NodeTotals {
    pub(super) fn host(&self, id: HostId) -> Rc<RefCell<SimulatedHost>> {
        let mut hosts = self.hosts.borrow_mut();
        let directory = SimulatedDirectory::new(hosts.len());
        let new = || Rc::new(RefCell::new(SimulatedHost { directory, ..Default::default() }));
        Rc::clone(hosts.entry(id).or_insert_with(new))
    }

    pub fn running_on(&self, id: HostId) -> u64 {
        self.host(id).borrow().runs.running.len() as u64
    }

    /// Ends a host's VMs, and its node before the next heartbeat.
    pub fn power_off(&self, id: HostId) {
        self.running.set(self.running.get() - self.running_on(id));
        self.host(id)
            .replace(SimulatedHost { powered_off_at: Some(clock::now()), ..Default::default() });
    }

    /// Returns what a witness reads in the watched leases.
    pub(super) fn observe(&self, watch: &LeaseWatch) -> Vec<LeaseObservation> {
        let observations = watch.watched.iter().map(|watched| {
            let off_for = self.host(watched.host).borrow().powered_off_at.map(|at| at.elapsed());
            let lease = match off_for.map(|time| time.as_secs() >= watch.lease_seconds.into()) {
                None => LeaseStatus::Renewed(HostConnectivity::Connected),
                Some(false) => LeaseStatus::Stale,
                Some(true) => LeaseStatus::Ended,
            };
            let fence = watched.fence.as_ref().map(|fence| fence.number);
            let (host, datastore) = (watched.host, watched.datastore);
            LeaseObservation { host, datastore, lease, fence, obeyed: false }
        });
        observations.collect()
    }

    /// Whether each switch that keeps its members lists exactly the running members of its own VMs' networks.
    pub fn are_directories_current(&self) -> bool {
        let hosts = self.hosts.borrow();
        let mut members: BTreeMap<NetworkId, BTreeSet<Ipv4Addr>> = BTreeMap::new();
        for (network, address) in hosts.values().flat_map(|host| host.borrow().nics()) {
            members.entry(network).or_default().insert(address);
        }
        hosts.values().map(|host| host.borrow()).all(|host| {
            let own: BTreeSet<NetworkId> = host.nics().into_iter().map(|(id, _)| id).collect();
            let expected =
                own.into_iter().flat_map(|id| members[&id].iter().map(move |it| (id, *it)));
            host.directory.members().is_none_or(|listed| expected.eq(listed.iter().copied()))
        })
    }
}

impl SimulatedHost {
    fn nics(&self) -> Vec<(NetworkId, Ipv4Addr)> {
        let runs = self.assignment.get().vms.values().filter_map(|order| match &order.want {
            Want::Run(run) | Want::Pause(run) | Want::Stop { run, .. } => Some(run),
            Want::Send { run, .. } | Want::Receive { run, .. } => Some(run),
            Want::Discard => None,
        });
        let nics = runs.filter_map(|run| run.spec.network.attachments()).flat_map(|it| &it.nics);
        nics.map(|nic| (nic.network, nic.address)).collect()
    }
}
