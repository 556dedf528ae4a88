//! The container VMs that should run and do not, for status pages and metrics.
//!
//! Guarantees: the time does not depend on the number of container VMs that run on connected hosts.
//!
//! Does not: count a container VM that a client has stopped, or whose process has ended by itself.

use super::Fleet;
use berth_model::availability::{Finding, Incident, RecoveryState};
use berth_model::{ContainerId, ContainerVm, EndpointId, VmState};
use std::collections::BTreeMap;

/// A container VM is in a restart loop from this many restarts in a row.
const RESTART_LOOP_MIN: u32 = 3;

/// Why a container VM that should run does not, or may not.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Downtime {
    /// Its host is dead, and it has not failed over.
    Lost,
    /// Its host is unresponsive, and may be dead.
    Unknown,
    /// It is failing over.
    Recovering,
    /// HA has given up, because its starts on other hosts failed.
    Failed,
    /// No host or datastore admits it.
    Unplaced,
    /// It keeps exiting, and waits for its next restart.
    Restarting,
}

impl Downtime {
    /// Its name in the API and in metrics.
    pub const fn name(self) -> &'static str {
        match self {
            Downtime::Lost => "lost",
            Downtime::Unknown => "unknown",
            Downtime::Recovering => "recovering",
            Downtime::Failed => "failed",
            Downtime::Unplaced => "unplaced",
            Downtime::Restarting => "restarting",
        }
    }

    /// `None` if the host's lease shows that its container VMs still run.
    const fn during(incident: &Incident) -> Option<Downtime> {
        match incident.finding {
            Finding::Dead => Some(Downtime::Lost),
            Finding::Suspect | Finding::Unheard | Finding::Isolated => Some(Downtime::Unknown),
            Finding::AgentDown | Finding::Partitioned | Finding::DatastoreLost => None,
        }
    }
}

impl Fleet {
    /// `Lost` or `Unknown`, if the container VM's recorded state cannot be trusted.
    pub fn downtime_of_host(&self, vm: &ContainerVm) -> Option<Downtime> {
        Downtime::during(self.incident_of(vm.state.charged()?.0)?)
    }

    /// The container VMs of `owner` that are down, each with the first reason that applies.
    /// [`EndpointId::SYSTEM`] gets those of all endpoints.
    pub fn down_vms(&self, owner: EndpointId) -> Vec<(&ContainerVm, Downtime)> {
        let is_refused = |vm: &&ContainerVm| {
            matches!(
                vm.state,
                VmState::Pending { refused: Some(_) } | VmState::Waiting { refused: Some(_), .. }
            )
        };
        let due = self.indexes.restarts.iter().filter_map(|(_, id)| self.container(*id));
        let looping = due.filter(|vm| vm.restarts.count >= RESTART_LOOP_MIN);
        let all = self
            .on_unresponsive_hosts()
            .chain(self.recovering().map(|vm| (vm, Downtime::Recovering)))
            .chain(self.failed_recoveries().map(|vm| (vm, Downtime::Failed)))
            .chain(self.unplaced().filter(is_refused).map(|vm| (vm, Downtime::Unplaced)))
            .chain(looping.map(|vm| (vm, Downtime::Restarting)));
        let mut down: BTreeMap<ContainerId, _> = BTreeMap::new();
        for (vm, reason) in all.filter(|(vm, _)| is_visible(owner, vm)) {
            down.entry(vm.id).or_insert((vm, reason));
        }
        let mut down: Vec<_> = down.into_values().collect();
        down.sort_by_key(|(vm, reason)| (*reason, vm.meta.created));
        down
    }

    /// The number of `owner`'s container VMs in each state. Those on unresponsive hosts count as `lost`
    /// or `unknown` instead.
    pub fn reported_counts(&self, owner: EndpointId) -> BTreeMap<&'static str, u64> {
        let names = VmState::NAMES
            .into_iter()
            .chain([Downtime::Lost, Downtime::Unknown].map(Downtime::name));
        let mut counts: BTreeMap<_, u64> = names.map(|name| (name, 0)).collect();
        if owner == EndpointId::SYSTEM {
            counts.extend(VmState::NAMES.into_iter().zip(self.counts()));
        } else {
            self.containers_of(owner)
                .for_each(|vm| *counts.entry(vm.state.name()).or_default() += 1);
        }
        for (vm, reason) in self.on_unresponsive_hosts().filter(|(vm, _)| is_visible(owner, vm)) {
            *counts.entry(vm.state.name()).or_default() -= 1;
            *counts.entry(reason.name()).or_default() += 1;
        }
        counts
    }

    fn on_unresponsive_hosts(&self) -> impl Iterator<Item = (&ContainerVm, Downtime)> {
        let hosts = self.silences().filter_map(|it| Some((it.host, Downtime::during(it)?)));
        let all = hosts.flat_map(|(host, reason)| self.placed_on(host).map(move |vm| (vm, reason)));
        all.filter(|(vm, _)| !matches!(vm.state, VmState::Removing { .. }))
    }

    fn failed_recoveries(&self) -> impl Iterator<Item = &ContainerVm> {
        let casualties = self.incidents().flat_map(|incident| &incident.casualties);
        casualties.filter(|(_, it)| it.fate == RecoveryState::Ended).filter_map(|(id, casualty)| {
            let vm = self.container(*id).filter(|vm| vm.epoch > casualty.epoch)?;
            let VmState::Exited { exit, started_at: None, .. } = &vm.state else { return None };
            (!exit.error.is_empty() && vm.restarts.due.is_none()).then_some(vm)
        })
    }
}

fn is_visible(owner: EndpointId, vm: &ContainerVm) -> bool {
    owner == EndpointId::SYSTEM || vm.endpoint() == owner
}
