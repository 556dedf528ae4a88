//! The brake, a circuit breaker for HA. If many hosts become unresponsive at once, the network or
//! the schedulers are the likelier cause, and restarting all their VMs would make things worse.
//!
//! Guarantees: the brake engages with the command that crosses the threshold, seconds before any of
//! the hosts can be declared dead. A single host never engages it, and neither does one fault domain
//! whose loss its cluster tolerates. It releases when the number of unresponsive hosts is back within
//! the threshold, or on an operator's command.

use super::put;
use crate::fleet::{ApplyContext, Fleet};
use berth_model::availability::{Finding, Incident};
use berth_model::change::{Answer, Change};
use berth_model::event::{FleetEventKind, Subject};
use berth_model::{ClusterId, HostId, Rejection, Timestamp};
use imbl::OrdSet;
use std::collections::BTreeMap;

/// Hosts that become unresponsive within this window count together towards the HA circuit
/// breaker's threshold.
const WINDOW_MS: u64 = 60_000;

impl Fleet {
    pub fn is_braked(&self, cluster: ClusterId) -> bool {
        self.braked_since(cluster).is_some()
    }

    pub fn braked_since(&self, cluster: ClusterId) -> Option<Timestamp> {
        self.availability.stored.brakes.get(&cluster).copied()
    }

    pub fn brakes(&self) -> usize {
        self.availability.stored.brakes.len()
    }

    /// Returns when the newest incident stops counting together with a further loss. Predictions use
    /// the fleet's time, so it must advance then, even in an idle cell.
    pub(in crate::fleet) fn brake_window_end(&self) -> Option<Timestamp> {
        self.silences().next()?;
        let end = Timestamp(self.incidents().next_back()?.began.0 + WINDOW_MS + 1);
        (end > self.time).then_some(end)
    }

    pub(in crate::fleet) fn release_brake(
        &mut self,
        at: ApplyContext,
        cluster: ClusterId,
    ) -> Answer {
        if self.cluster(cluster).is_none() {
            return Err(Rejection::NoSuchCluster(cluster.to_string()));
        }
        let released = self.set_brake(at, cluster, false);
        Ok(if released { Change::PolicySet { cluster } } else { Change::Nothing })
    }

    /// Trips the HA circuit breaker if too many hosts are unresponsive. Called when a host of
    /// `cluster` becomes unresponsive.
    pub(super) fn consider_braking(&mut self, at: ApplyContext, cluster: ClusterId) {
        if self.brakes() == self.clusters.len() {
            return;
        }
        let recent = self.incidents().rev().take_while(|one| one.began.0 + WINDOW_MS >= at.time.0);
        let mut lost = BTreeMap::<ClusterId, OrdSet<HostId>>::new();
        for incident in recent.filter(|one| self.is_lost(one)) {
            lost.entry(incident.cluster).or_default().insert(incident.host);
        }
        let in_cluster = lost.get(&cluster).map_or(0, |hosts| self.untolerated(cluster, hosts));
        let in_cell = lost.iter().map(|(cluster, hosts)| self.untolerated(*cluster, hosts)).sum();
        if self.is_too_many_for_cell(in_cell) {
            let clusters: Vec<ClusterId> = self.clusters.keys().copied().collect();
            for cluster in clusters {
                self.set_brake(at, cluster, true);
            }
        } else if self.is_too_many_for(cluster, in_cluster) {
            self.set_brake(at, cluster, true);
        }
    }

    /// Resets the HA circuit breaker of each cluster that is back within its limit of unresponsive
    /// hosts. Called when a host stops being unresponsive.
    pub(super) fn consider_releasing(&mut self, at: ApplyContext) {
        if self.brakes() == 0 {
            return;
        }
        // Thousands of hosts may return one after another, so this must not read each lost host.
        let counts = self.levels.lost().map(|(id, hosts)| (id, self.untolerated(id, hosts)));
        let in_clusters: BTreeMap<ClusterId, u32> = counts.collect();
        if self.is_too_many_for_cell(in_clusters.values().sum()) {
            return;
        }
        let braked: Vec<ClusterId> = self.availability.stored.brakes.keys().copied().collect();
        for cluster in braked {
            if !self.is_too_many_for(cluster, in_clusters.get(&cluster).copied().unwrap_or(0)) {
                self.set_brake(at, cluster, false);
            }
        }
    }

    /// Returns how many of a cluster's `lost` hosts count for the brake. None counts if they are all
    /// in one fault domain whose loss the cluster tolerates.
    fn untolerated(&self, cluster: ClusterId, lost: &OrdSet<HostId>) -> u32 {
        let level = self.cluster(cluster).and_then(|it| it.policy.admission.failure_domain());
        let domain = |host: &HostId| self.host_position(*host)?.domain(level?);
        let is_tolerated = (lost.get_max().and_then(domain))
            .is_some_and(|last| lost.iter().all(|host| domain(host) == Some(last)));
        if is_tolerated { 0 } else { u32::try_from(lost.len()).unwrap_or(u32::MAX) }
    }

    /// Returns whether the incident is that of a host that is unresponsive outside maintenance.
    fn is_lost(&self, incident: &Incident) -> bool {
        let is_silent = incident.ended.is_none() && incident.finding != Finding::DatastoreLost;
        is_silent && self.host_position(incident.host).is_some_and(|position| position.lost)
    }

    fn is_too_many_for(&self, cluster: ClusterId, lost: u32) -> bool {
        let hosts = self.load_of_cluster(cluster).hosts + self.silent_in(cluster);
        lost > (hosts / 2).max(1) || is_over_a_fifth(lost, hosts)
    }

    fn is_too_many_for_cell(&self, lost: u32) -> bool {
        is_over_a_fifth(lost, u32::try_from(self.hosts.len()).unwrap_or(u32::MAX))
    }

    fn silent_in(&self, cluster: ClusterId) -> u32 {
        self.availability.derived.silent_in.get(&cluster).copied().unwrap_or(0)
    }

    /// Trips or resets a cluster's HA circuit breaker. Returns whether its state changed.
    fn set_brake(&mut self, at: ApplyContext, cluster: ClusterId, on: bool) -> bool {
        if self.is_braked(cluster) == on {
            return false;
        }
        let availability = &mut self.availability;
        let since = on.then_some(at.time);
        put(&mut availability.stored.brakes, &mut availability.derived.hash, cluster, since);
        availability.changed = at.index;
        let kind = if on { FleetEventKind::BrakeEngaged } else { FleetEventKind::BrakeReleased };
        self.emit_cell_event(at, Subject::Cluster(cluster), kind);
        true
    }
}

fn is_over_a_fifth(lost: u32, hosts: u32) -> bool {
    lost > (hosts / 5).max(5)
}
