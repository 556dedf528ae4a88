//! Finds the container VMs that should be running but are down, for status pages and metrics.
//!
//! Guarantees: the cost does not depend on the number of container VMs that run on connected hosts.
//!
//! Does not: count a container VM that a client has stopped, or whose process has ended by itself.

use super::Fleet;
use super::container::restarts::PAUSE_UNASKED_MS;
use berth_model::availability::{Finding, Incident, RecoveryState};
use berth_model::{ContainerId, ContainerVm, EndpointId, Health, VmState};
use berth_wire::planted::{self, Bug};
use std::borrow::Cow;
use std::collections::BTreeMap;

/// A container VM counts as being in a restart loop after this many consecutive restarts.
const RESTART_LOOP_MIN: u32 = 3;

/// The reason why a container VM that should be running is down, or may be down.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Downtime {
    /// The VM's host is dead, and the VM has not failed over.
    Lost,
    /// The VM's host is unresponsive, and may be dead.
    Unknown,
    /// The VM is failing over.
    Recovering,
    /// HA has given up, because the VM failed to start on other hosts.
    Failed,
    /// No host or datastore admits the VM.
    Unplaced,
    /// The VM keeps exiting, and is waiting for its next restart.
    Restarting,
    /// The VM is stopped until its host is back from a shutdown.
    Frozen,
}

impl Downtime {
    /// The name used in the API and in metrics.
    pub const fn name(self) -> &'static str {
        match self {
            Downtime::Lost => "lost",
            Downtime::Unknown => "unknown",
            Downtime::Recovering => "recovering",
            Downtime::Failed => "failed",
            Downtime::Unplaced => "unplaced",
            Downtime::Restarting => "restarting",
            Downtime::Frozen => "frozen",
        }
    }

    /// Returns the downtime reason for the container VMs on the incident's host, or `None` if the
    /// diagnosis shows that they are still running.
    const fn during(incident: &Incident) -> Option<Downtime> {
        match incident.finding {
            Finding::Dead => Some(Downtime::Lost),
            Finding::Suspect | Finding::Unheard | Finding::Isolated => Some(Downtime::Unknown),
            Finding::AgentDown | Finding::Partitioned | Finding::DatastoreLost => None,
        }
    }
}

impl Fleet {
    /// Returns `Lost` or `Unknown` if a host failure makes the container VM's recorded state
    /// unreliable.
    pub fn downtime_of_host(&self, vm: &ContainerVm) -> Option<Downtime> {
        Downtime::during(self.incident_of(vm.state.charged()?.0)?)
    }

    /// Returns the container VM as both APIs show it. On a dead host, its last check no longer counts.
    pub fn as_shown<'a>(&self, vm: &'a ContainerVm) -> Cow<'a, ContainerVm> {
        match vm.health.is_some() && self.downtime_of_host(vm) == Some(Downtime::Lost) {
            true => Cow::Owned(ContainerVm { health: Some(Health::Unhealthy), ..vm.clone() }),
            false => Cow::Borrowed(vm),
        }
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
        let frozen = self.frozen().filter(|_| !planted::is(Bug::FrozenCountsAsUp));
        let all = self
            .on_unresponsive_hosts()
            .chain(self.recovering().map(|vm| (vm, Downtime::Recovering)))
            .chain(self.failed_recoveries().map(|vm| (vm, Downtime::Failed)))
            .chain(self.unplaced().filter(is_refused).map(|vm| (vm, Downtime::Unplaced)))
            .chain(looping.map(|vm| (vm, Downtime::Restarting)))
            .chain(frozen.map(|vm| (vm, Downtime::Frozen)));
        let mut down: BTreeMap<ContainerId, _> = BTreeMap::new();
        for (vm, reason) in all.filter(|(vm, _)| is_visible(owner, vm)) {
            down.entry(vm.id).or_insert((vm, reason));
        }
        let mut down: Vec<_> = down.into_values().collect();
        down.sort_by_key(|(vm, reason)| (*reason, vm.meta.created));
        down
    }

    /// Returns the error of a start that has failed for good after berth had stopped the container VM, as it
    /// does for a shutdown or a cold migration.
    pub fn failed_restart(vm: &ContainerVm) -> Option<&str> {
        let VmState::Exited { exit, started_at: None, .. } = &vm.state else { return None };
        let is_final = vm.restarts.pause_ms == PAUSE_UNASKED_MS && vm.restarts.due.is_none();
        (is_final && vm.task().is_none() && !exit.error.is_empty()).then_some(&exit.error)
    }

    /// The number of `owner`'s container VMs in each state. VMs on unresponsive hosts count as
    /// `lost` or `unknown` instead.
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
