//! Chooses the backends of services, and opens flows to them.
//!
//! Backends take turns. A backend that has just failed is passed over for a few seconds, and a
//! suspect backend is the last resort.
//!
//! A backend sees the virtual IP as the source of a connection through that address. Connections
//! through a published port have the same source as for a container.

use super::flows::{FlowHandle, Flows};
use super::packets::{Flow, FlowProtocol};
use super::published;
use super::return_paths::ReturnPaths;
use crate::fabric::services::{Member, PoolId, ServiceTarget, Services};
use berth_model::ContainerId;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::time::Instant;

/// Time for which a backend that refused or ignored a connection is tried after the others.
pub const FAILURE_MEMORY: Duration = Duration::from_secs(5);
/// The table of failures is emptied when it reaches this size, for example during a port scan.
const FAILURES_MAX: usize = 16_384;
/// One choice compares at most this many ready backends, and as many suspect backends.
const CANDIDATES_MAX: usize = 64;

pub struct Balancer {
    flows: Arc<Flows>,
    return_paths: Arc<ReturnPaths>,
    state: Mutex<BalancerState>,
}

#[derive(Default)]
struct BalancerState {
    /// The position of the next backend in each pool.
    cursors: BTreeMap<PoolId, usize>,
    /// The time of the last failure, by backend and port.
    failures: BTreeMap<(ContainerId, u16), Instant>,
}

/// How good a backend is for the next attempt; the smallest wins. Field order is the policy.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    /// The connection's unanswered attempts at this backend.
    attempts: usize,
    is_suspect: bool,
    /// The connection's unanswered attempts at the backend's host, which may have died.
    attempts_at_host: usize,
    has_failed: bool,
}

impl Balancer {
    pub fn new(flows: Arc<Flows>, return_paths: Arc<ReturnPaths>) -> Arc<Balancer> {
        Arc::new(Balancer { flows, return_paths, state: Mutex::default() })
    }

    pub fn return_paths(&self) -> &ReturnPaths {
        &self.return_paths
    }

    /// Forgets the pools that no longer exist.
    pub fn follow(&self, services: &Services) {
        self.state().cursors.retain(|id, _| services.pool(id).is_some());
    }

    /// Chooses the backend for a connection's next attempt. `unanswered` lists its earlier attempts
    /// that are still waiting. A backend in `refused` is never chosen.
    pub fn pick(
        &self,
        target: &ServiceTarget,
        unanswered: &[Member],
        refused: &[ContainerId],
    ) -> Option<Member> {
        let fabric = self.flows.datapath().fabric();
        let pool = fabric.services().pool(&target.pool())?;
        let mut state = self.state();
        let BalancerState { cursors, failures } = &mut *state;
        // Start at a random backend, so that not all hosts begin with the same.
        let cursor = cursors.entry(target.pool()).or_insert_with(|| rand::random::<u16>().into());
        let has_port =
            |(_, it): &(usize, Member)| fabric.services().port_of(target, it.task).is_some();
        let [ready, suspect] = [&pool.ready, &pool.suspect]
            .map(|it| ring(it, *cursor).filter(has_port).take(CANDIDATES_MAX));
        let candidates = ready.chain(suspect);
        let mut best: Option<(Rank, usize, Member)> = None;
        for (position, member) in candidates.filter(|(_, it)| !refused.contains(&it.task)) {
            let failed_at = failures.get(&(member.task, target.port));
            let rank = Rank {
                attempts: unanswered.iter().filter(|it| it.task == member.task).count(),
                is_suspect: member.is_suspect,
                attempts_at_host: unanswered.iter().filter(|it| it.at == member.at).count(),
                has_failed: failed_at.is_some_and(|at| at.elapsed() < FAILURE_MEMORY),
            };
            if best.is_none_or(|(best, _, _)| rank < best) {
                best = Some((rank, position, member));
            }
            if rank == Rank::default() {
                break;
            }
        }
        let (_, position, member) = best?;
        *cursor = position + 1;
        Some(member)
    }

    /// Returns the backend to which a UDP flow must move from `current`, if any.
    pub fn replacement(&self, target: &ServiceTarget, current: &Member) -> Option<Member> {
        let fabric = self.flows.datapath().fabric();
        match fabric.state().services.backends.get(&(target.service, current.task)) {
            Some(backend) if !backend.is_suspect => None,
            Some(_) => self.pick(target, &[], &[]).filter(|other| !other.is_suspect),
            None => self.pick(target, &[], &[]),
        }
    }

    /// Opens a flow to a backend. `client` is the address of an outside client. Returns `None` if
    /// the backend's budget is exhausted.
    pub fn open(
        &self,
        kind: FlowProtocol,
        target: &ServiceTarget,
        member: &Member,
        client: Option<SocketAddr>,
    ) -> Option<FlowHandle> {
        let (nic, network) = (member.nic, member.nic.network);
        let port = self.flows.datapath().fabric().services().port_of(target, member.task)?;
        let guest = SocketAddr::new(nic.address.into(), port);
        let own = target.virtual_ip.map_or(nic.gateway, |(_, address)| address);
        let sources = published::sources(nic.subnet, own, client);
        let flows = sources.map(|remote| Flow { kind, network, guest, remote });
        let free = flows.filter(|flow| self.return_paths.holder(flow).is_none());
        let handle = self.flows.open_unused(free)?;
        handle.keep_route();
        Some(handle)
    }

    pub fn record_failure(&self, target: &ServiceTarget, member: &Member) {
        let mut state = self.state();
        if state.failures.len() >= FAILURES_MAX {
            state.failures.clear();
        }
        state.failures.insert((member.task, target.port), Instant::now());
    }

    pub fn record_success(&self, target: &ServiceTarget, member: &Member) {
        self.state().failures.remove(&(member.task, target.port));
    }

    fn state(&self) -> MutexGuard<'_, BalancerState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns the members and their positions, starting at `cursor` and wrapping around.
fn ring(members: &[Member], cursor: usize) -> impl Iterator<Item = (usize, Member)> {
    (0..members.len()).map(move |step| {
        let position = (cursor + step) % members.len();
        (position, members[position])
    })
}
