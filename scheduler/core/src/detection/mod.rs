//! Failure detection, the leader's part of high availability: diagnoses unresponsive hosts and
//! decides the next step.
//!
//! ```text
//!  2 s no heartbeat ─► witnesses watch its leases ─► observations ─► JudgeHost ─► FenceHost
//!                                   ▲                     │                           │
//!                                   └── write the fence ◄─┼───────────────────────────┘
//!                                                         └─► ConfirmFence
//! ```
//!
//! Witnesses start watching before a host is declared unresponsive, so the two timers overlap. A
//! connected host that has lost a datastore is watched in the same way, on that datastore only.
//!
//! Guarantees: a host is fenced only on current observations, never on the records of an earlier
//! leader. One renewed lease outweighs any number of expired leases. All timers restart after the
//! leader stalls, while no host responds, and while a cluster's brake is engaged. All state here
//! can be lost: the next leader reaches the same result.
//!
//! Does not: read a clock or change the fleet. It returns commands, and apply validates them.

mod expected;
mod suspect;
#[cfg(test)]
mod tests;

use crate::fleet::Fleet;
use berth_model::availability::witness::{LeaseObservation, LeaseWatch, WatchedLease};
use berth_model::availability::{FailoverBlocker, Finding, Incident, Proof};
use berth_model::{CommandBody, FeatureLevel, HostId};
use std::collections::{BTreeMap, BTreeSet};
use suspect::Suspect;

/// Time without a heartbeat after which witnesses start to watch a host's leases.
pub const QUIET_MS: u64 = 2000;
/// A longer gap between two detector polls means that the leader itself has stalled.
const STALL_MS: u64 = 3000;
/// Delay before a command that has not been applied yet is proposed again.
const RETRY_MS: u64 = 1000;
const FENCE_COMMAND_RETRY_MS: u64 = 90_000;
/// Maximum number of hosts watched at once. Hosts that run VMs have priority.
const SUSPECTS_MAX: usize = 2048;

/// An action for the leader to carry out.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DetectorAction {
    Propose(CommandBody),
    /// Run the host's fence command, and propose `DeclareDead` if it succeeds.
    SwitchOff {
        incident: u64,
        host_name: String,
    },
    /// The leader itself stalled for `ms` milliseconds.
    Stalled {
        ms: u64,
    },
}

#[derive(Clone, Debug, Default)]
pub struct Detector {
    /// Names of the hosts for which an external power-off command (fence command) is configured.
    fence_command_hosts: BTreeSet<String>,
    suspects: BTreeMap<HostId, Suspect>,
    /// The leases of suspected hosts that each witness host must watch. No list is empty.
    watched: BTreeMap<HostId, Vec<WatchedLease>>,
    /// Witnesses whose list of watched leases has changed and must be resent.
    changed_witnesses: BTreeSet<HostId>,
    last_poll: Option<u64>,
}

impl Detector {
    /// Creates a detector. `fence_command_hosts` names the hosts for which an external power-off
    /// command is configured.
    pub fn new(fence_command_hosts: BTreeSet<String>) -> Detector {
        Detector { fence_command_hosts, ..Detector::default() }
    }

    /// Clears all detection state. Called when this replica gains or loses leadership.
    pub fn forget(&mut self) {
        *self = Detector::new(std::mem::take(&mut self.fence_command_hosts));
    }

    /// Advances failure detection and returns the actions to take. Call it at least once a second,
    /// and whenever lease observations arrive or an incident changes.
    ///
    /// `now` is a monotonic time in milliseconds. `quiet` lists the hosts without a heartbeat for
    /// [`QUIET_MS`]. `is_present` returns whether a host has a session.
    pub fn poll(
        &mut self,
        fleet: &Fleet,
        now: u64,
        quiet: &[HostId],
        is_present: impl Fn(HostId) -> bool,
    ) -> Vec<DetectorAction> {
        let mut actions = Vec::new();
        let gap = self.last_poll.replace(now).map_or(0, |before| now.saturating_sub(before));
        if gap > STALL_MS {
            self.suspects.clear();
            actions.push(DetectorAction::Stalled { ms: gap });
        }
        let mut hosts = suspects(fleet, quiet);
        // A suspected host that still responds and has only lost a datastore can still watch other
        // hosts' leases on its remaining datastores.
        let only_lost_datastore =
            |host: &HostId| fleet.datastore_loss_of(*host).is_some() && !quiet.contains(host);
        // Until its incident is committed, a disconnected host is neither in `quiet` nor marked
        // unresponsive in the fleet. Keep the host as a suspect so that the witnesses' lease timers
        // keep running.
        hosts.extend(
            self.suspects.keys().filter(|host| !is_present(**host) && fleet.host(**host).is_some()),
        );
        self.suspects.retain(|host, _| hosts.contains(host));
        // While no host of the cell responds, keep resetting every host's failure timers. Otherwise
        // the first host to reconnect would receive the failed-over VMs of all the others.
        let no_host_responds = hosts.len() > 1 && !fleet.hosts().any(|host| is_present(host.id));
        for host in hosts.iter().filter_map(|id| fleet.host(*id)) {
            let suspect = self.suspects.entry(host.id).or_insert_with(|| Suspect::new(now));
            suspect.choose_witnesses(fleet, host, |other| {
                is_present(other) && (!hosts.contains(&other) || only_lost_datastore(&other))
            });
            if let Some(incident) = fleet.datastore_loss_of(host.id) {
                // A host that has only lost a datastore still responds, so keep resetting its
                // failure timers. They must start only when the host becomes unresponsive.
                if only_lost_datastore(&host.id) {
                    suspect.since = now;
                }
                let command = fleet
                    .roll_call()
                    .is_none()
                    .then(|| next_command_for_lost_datastore(fleet, incident, suspect, now));
                actions.extend(command.flatten().map(DetectorAction::Propose));
            }
            if no_host_responds || fleet.is_braked(host.cluster) {
                suspect.since = now;
            }
            if let Some(incident) =
                fleet.incident_of(host.id).filter(|_| fleet.roll_call().is_none())
            {
                actions.extend(
                    next_command(fleet, incident, suspect, now).map(DetectorAction::Propose),
                );
                if self.fence_command_hosts.contains(&incident.host_name) {
                    actions.extend(switch_off(fleet, incident, suspect, now));
                }
            }
        }
        self.assign(fleet);
        actions
    }

    /// Records a witness's lease observations. Ignores leases that the witness was not asked to
    /// watch.
    pub fn record_observations(
        &mut self,
        witness: HostId,
        observations: &[LeaseObservation],
        now: u64,
    ) {
        for observation in observations {
            if let Some(suspect) = self.suspects.get_mut(&observation.host) {
                suspect.record_observation(witness, *observation, now);
            }
        }
    }

    /// Returns the leases that `witness` must watch.
    pub fn watched_by(&self, witness: HostId) -> Vec<WatchedLease> {
        self.watched.get(&witness).cloned().unwrap_or_default()
    }

    /// Returns the witnesses whose watched leases have changed since the last call.
    pub fn take_changed_witnesses(&mut self) -> BTreeSet<HostId> {
        std::mem::take(&mut self.changed_witnesses)
    }

    fn assign(&mut self, fleet: &Fleet) {
        let mut watched: BTreeMap<HostId, Vec<WatchedLease>> = BTreeMap::new();
        for (host, suspect) in &self.suspects {
            let incident = fleet.incident_of(*host).or(fleet.datastore_loss_of(*host));
            let fence = incident.and_then(|incident| fleet.fence_of(incident));
            for (datastore, witness) in suspect.witnesses() {
                let one = WatchedLease { host: *host, datastore, fence: fence.clone() };
                watched.entry(witness).or_default().push(one);
            }
        }
        let witnesses = watched.keys().chain(self.watched.keys());
        self.changed_witnesses
            .extend(witnesses.filter(|one| watched.get(one) != self.watched.get(one)));
        self.watched = watched;
    }
}

/// Builds the complete lease watch message for `host`. Returns `None` unless both its node and the
/// cell's feature level support HA.
pub fn watch_for(fleet: &Fleet, host: HostId, watched: Vec<WatchedLease>) -> Option<LeaseWatch> {
    let host = fleet.host(host).filter(|host| suspect::supports_fencing(host))?;
    if fleet.feature_level() < FeatureLevel::AVAILABILITY {
        return None;
    }
    let policy = fleet.availability_policy(host.cluster);
    let neighbours =
        fleet.neighbours_of(host).into_iter().map(|one| one.facts.stream_address.clone());
    let landmarks = neighbours.chain(policy.isolation_addresses.iter().map(ToString::to_string));
    let landmarks = landmarks.collect();
    let expected = expected::kinds(fleet, &watched);
    Some(LeaseWatch { lease_seconds: policy.lease_seconds, landmarks, watched, expected })
}

fn suspects(fleet: &Fleet, quiet: &[HostId]) -> BTreeSet<HostId> {
    let with_incident =
        fleet.silences().chain(fleet.datastore_losses()).map(|incident| incident.host);
    let all = with_incident.chain(quiet.iter().copied());
    let (busy, idle): (Vec<HostId>, Vec<HostId>) =
        all.partition(|host| fleet.placed_on(*host).next().is_some());
    busy.into_iter().chain(idle).take(SUSPECTS_MAX).collect()
}

/// Returns the next command for an unresponsive host. In order of priority: confirm a fence, update
/// the diagnosis, order a fence.
fn next_command(
    fleet: &Fleet,
    incident: &Incident,
    suspect: &mut Suspect,
    now: u64,
) -> Option<CommandBody> {
    let number = incident.number;
    let policy = fleet.availability_policy(incident.cluster);
    let found = suspect.finding(policy, now);
    // A fence without a diagnosis covers only the stateless tasks of services.
    let are_tasks_due =
        incident.finding == Finding::Suspect && suspect.is_unheard_for(policy.lease_seconds, now);
    let timer = (are_tasks_due || found == Some(Finding::Unheard)).then_some(Proof::Timer);
    let confirm = confirmation(fleet, incident, suspect, timer, now);
    let judge = || {
        let (finding, evidence) =
            (found.filter(|_| incident.off.is_none())?, suspect.evidence(now));
        // Update the incident when the diagnosis changes, and also when another of the host's
        // leases has expired. The failover of a VM with the exactly-one guarantee may need that
        // expiry as proof.
        let has_changed = finding != incident.finding
            || suspect::has_newly_expired_lease(&evidence, &incident.evidence);
        has_changed.then_some(CommandBody::JudgeHost { incident: number, finding, evidence })
    };
    let command = confirm.or_else(judge).or_else(|| {
        let is_sure = incident.off.is_some() || found == Some(incident.finding) || are_tasks_due;
        is_sure.then(|| fencing(fleet, incident, suspect, now)).flatten()
    })?;
    suspect.may_propose(&command, now, RETRY_MS).then_some(command)
}

/// Returns the next command for a host that has lost a datastore. Its runs are fenced only while
/// the expired leases recorded in the incident match the current observations.
fn next_command_for_lost_datastore(
    fleet: &Fleet,
    incident: &Incident,
    suspect: &mut Suspect,
    now: u64,
) -> Option<CommandBody> {
    let command = confirmation(fleet, incident, suspect, None, now).or_else(|| {
        let (evidence, recorded) =
            (suspect.expired_leases(&fleet.lost_by(incident.host), now), &incident.evidence);
        if suspect::has_newly_expired_lease(&evidence, recorded)
            || suspect::has_newly_expired_lease(recorded, &evidence)
        {
            let (incident, finding) = (incident.number, Finding::DatastoreLost);
            return Some(CommandBody::JudgeHost { incident, finding, evidence });
        }
        (!evidence.is_empty()).then(|| fencing(fleet, incident, suspect, now)).flatten()
    })?;
    suspect.may_propose(&command, now, RETRY_MS).then_some(command)
}

/// Builds a `ConfirmFence` command with the strongest available proof that at least one fenced run
/// has stopped. The timeout proof `timer` is the last resort.
fn confirmation(
    fleet: &Fleet,
    incident: &Incident,
    suspect: &Suspect,
    timer: Option<Proof>,
    now: u64,
) -> Option<CommandBody> {
    let fence = incident.fence?;
    let mut proofs = suspect.proofs(fence, now).into_iter().chain(timer);
    let proof = proofs.find(|proof| fleet.proved_by(incident, *proof).next().is_some())?;
    Some(CommandBody::ConfirmFence { incident: incident.number, fence, proof })
}

fn fencing(
    fleet: &Fleet,
    incident: &Incident,
    suspect: &mut Suspect,
    now: u64,
) -> Option<CommandBody> {
    // `to_fence` scans every run of the host, so it is rate-limited.
    let is_due = suspect.is_due_to_fence(fleet.availability_changed(), now, RETRY_MS);
    let any = is_due && fleet.to_fence(incident).next().is_some();
    any.then_some(CommandBody::FenceHost { incident: incident.number })
}

/// Returns the action that powers off a host that may be dead, if a failover is waiting for proof
/// that the host's runs have stopped, or if the host may still hold disk locks.
fn switch_off(
    fleet: &Fleet,
    incident: &Incident,
    suspect: &mut Suspect,
    now: u64,
) -> Option<DetectorAction> {
    let policy = fleet.availability_policy(incident.cluster);
    let is_lost = matches!(suspect.finding(policy, now), Some(Finding::Dead | Finding::Unheard));
    let is_allowed = policy.armed && !fleet.is_braked(incident.cluster) && incident.off.is_none();
    let is_due =
        suspect.fence_command_run_at.is_none_or(|then| now >= then + FENCE_COMMAND_RETRY_MS);
    if !(is_lost && is_allowed && is_due) {
        return None;
    }
    let waits = |vm| {
        matches!(
            fleet.rescue(incident, vm),
            Err(FailoverBlocker::NoProof | FailoverBlocker::Moving)
        )
    };
    if incident.casualties.is_empty() && !fleet.placed_on(incident.host).any(waits) {
        return None;
    }
    suspect.fence_command_run_at = Some(now);
    Some(DetectorAction::SwitchOff {
        incident: incident.number,
        host_name: incident.host_name.clone(),
    })
}
