//! Views of incidents, and the incident details in the views of hosts, clusters and container VMs.

use super::names::{cell_name, cluster_name, datastore_name, host_name, meta};
use berth_model::availability::witness::{HostConnectivity, LeaseStatus};
use berth_model::availability::{AffectedVm, Evidence, Incident, Milestone, Proof, RecoveryState};
use berth_model::view::{
    AvailabilityPolicyView, AvailabilityView, CasualtyView, EvidenceView, IncidentView,
    LeftRunView, LossView, MilestoneView,
};
use berth_model::{Cluster, ContainerId, ContainerVm, Timestamp, VmState};
use berth_scheduler::Fleet;

pub fn availability(fleet: &Fleet, cluster: &Cluster) -> AvailabilityView {
    let silent = fleet.silences().filter(|incident| incident.cluster == cluster.id);
    let mut silent_hosts: Vec<String> = silent.map(|one| one.host_name.clone()).collect();
    silent_hosts.sort();
    AvailabilityView {
        id: cluster.id.to_string(),
        cluster: cluster.name.clone(),
        meta: meta(fleet, &cluster.meta),
        policy: AvailabilityPolicyView::of(fleet.availability_policy(cluster.id)),
        braked_since_ms: fleet.braked_since(cluster.id).map(|since| since.0),
        silent_hosts,
    }
}

pub fn incident(fleet: &Fleet, incident: &Incident) -> IncidentView {
    let casualties = incident.casualties.iter();
    let runs = incident.ended.is_none().then(|| fleet.placed_on(incident.host));
    let left = runs.into_iter().flatten().filter(|vm| !incident.casualties.contains_key(&vm.id));
    let left = left.map(|vm| LeftRunView {
        id: vm.id.to_string(),
        name: vm.name.clone(),
        reason: why_left(fleet, incident, vm),
    });
    IncidentView {
        cell: cell_name(fleet),
        number: incident.number,
        host: incident.host_name.clone(),
        cluster: cluster_name(fleet, incident.cluster),
        open: incident.is_open(),
        began_at_ms: incident.began.0,
        ended_at_ms: incident.ended.map(|at| at.0),
        finding: incident.finding,
        found_at_ms: incident.found_at.0,
        evidence: evidence(fleet, incident),
        off: incident.off.map(|proof| proof.name().to_owned()),
        timeline: incident.timeline.iter().map(|(at, what)| milestone(fleet, *at, *what)).collect(),
        casualties: casualties.map(|(id, one)| affected_vm(fleet, incident, *id, one)).collect(),
        left: left.collect(),
    }
}

pub(super) fn evidence(fleet: &Fleet, incident: &Incident) -> Vec<EvidenceView> {
    let to_view = |seen: &Evidence| {
        let (lease, connectivity) = match seen.lease {
            LeaseStatus::Missing => ("missing", None),
            LeaseStatus::Stale => ("stale", None),
            LeaseStatus::Ended => ("ended", None),
            LeaseStatus::Renewed(HostConnectivity::Connected) => ("renewed", Some("connected")),
            LeaseStatus::Renewed(HostConnectivity::Partitioned) => ("renewed", Some("partitioned")),
            LeaseStatus::Renewed(HostConnectivity::Isolated) => ("renewed", Some("isolated")),
            LeaseStatus::Renewed(HostConnectivity::AgentDown) => ("renewed", Some("agent-down")),
        };
        EvidenceView {
            witness: host_name(fleet, seen.witness),
            datastore: datastore_name(fleet, seen.datastore),
            lease: lease.to_owned(),
            says: connectivity.map(str::to_owned),
        }
    };
    // For a closed incident, show only the readings of the host's lease that support the final
    // diagnosis, or that found the lease unreadable. The other readings date from before or after
    // the period of that diagnosis.
    let is_relevant = |seen: &&Evidence| {
        let is_unreadable = matches!(seen.lease, LeaseStatus::Missing | LeaseStatus::Stale);
        incident.ended.is_none() || is_unreadable || seen.supports(incident.finding)
    };
    incident.evidence.iter().filter(is_relevant).map(to_view).collect()
}

pub(super) fn last_loss(fleet: &Fleet, id: ContainerId) -> Option<LossView> {
    let (incident, casualty) = fleet.last_loss_of(id)?;
    Some(LossView {
        incident: incident.number,
        host: incident.host_name.clone(),
        at_ms: incident.began.0,
        fate: fate_name(casualty.fate).to_owned(),
        fresh_delta: casualty.fresh_delta,
    })
}

/// Explains why a container VM affected by `incident` is not running.
pub fn why_down(fleet: &Fleet, incident: &Incident, vm: &ContainerVm) -> String {
    match incident.casualties.get(&vm.id) {
        Some(casualty) => wait_reason(vm, casualty).unwrap_or_else(|| "it is starting".to_owned()),
        None => why_left(fleet, incident, vm),
    }
}

/// Explains why a VM has not failed over. A reason specific to the VM takes priority over
/// cluster-wide reasons, because enabling failover or resetting the HA circuit breaker would not
/// help that VM.
fn why_left(fleet: &Fleet, incident: &Incident, vm: &ContainerVm) -> String {
    if let Err(obstacle) = fleet.rescue(incident, vm) {
        return obstacle.to_string();
    }
    let is_ordered = incident.off == Some(Proof::Operator);
    let reason = if fleet.roll_call().is_some() {
        "the restored cell is waiting for its hosts"
    } else if !is_ordered && !fleet.availability_policy(incident.cluster).armed {
        "its cluster is disarmed; run `berth ha arm`"
    } else if !is_ordered && fleet.is_braked(incident.cluster) {
        "its cluster is braked; run `berth ha release-brake`"
    } else if incident.finding == berth_model::availability::Finding::Suspect {
        "its host may still be running it"
    } else {
        "it will be fenced once the leader confirms the diagnosis"
    };
    reason.to_owned()
}

fn milestone(fleet: &Fleet, at: Timestamp, milestone: Milestone) -> MilestoneView {
    let (what, summary) = match milestone {
        Milestone::Found(finding) => ("found", format!("the host is {}", finding.name())),
        Milestone::Fenced { runs } => ("decided", format!("{} ordered to stop", count(runs))),
        Milestone::Proved { proof, runs } => {
            ("fenced", format!("{} ended: {}", count(runs), describe_proof(fleet, proof)))
        }
        Milestone::Recovered => {
            ("recovered", "every affected VM has restarted or stays stopped".to_owned())
        }
        Milestone::Returned => ("returned", "the host reconnected".to_owned()),
        Milestone::Removed => ("removed", "the host was removed".to_owned()),
        Milestone::DatastoreLost(datastore) => {
            ("found", format!("the host has lost datastore {}", datastore_name(fleet, datastore)))
        }
        Milestone::Cleared => {
            ("cleared", "no VM on the host depends on a lost datastore".to_owned())
        }
        Milestone::FellSilent => {
            ("silent", "the host is unresponsive; see its next incident".to_owned())
        }
    };
    MilestoneView { at_ms: at.0, what: what.to_owned(), summary }
}

fn count(runs: u32) -> String {
    if runs == 1 { "1 run".to_owned() } else { format!("{runs} runs") }
}

fn describe_proof(fleet: &Fleet, proof: Proof) -> String {
    let description = match proof {
        Proof::LeaseEnded(datastore) => {
            return format!("the lease on {} expired", datastore_name(fleet, datastore));
        }
        Proof::Obeyed => "confirmed by the host's keeper",
        Proof::Command => "the host's fence command succeeded",
        Proof::Operator => "an operator declared the host powered off",
        Proof::Timer => "assumed, because the host was unresponsive past the timeout",
        Proof::Reported => "reported by the host's node",
    };
    description.to_owned()
}

fn affected_vm(
    fleet: &Fleet,
    incident: &Incident,
    id: ContainerId,
    one: &AffectedVm,
) -> CasualtyView {
    let restarted_on =
        if let RecoveryState::Restarted { host } = one.fate { Some(host) } else { None };
    CasualtyView {
        id: id.to_string(),
        name: one.name.clone(),
        epoch: one.epoch.0,
        fate: fate_name(one.fate).to_owned(),
        detected_at_ms: incident.began.0,
        decided_at_ms: one.decided.0,
        fenced_at_ms: one.proof.map(|(_, at)| at.0),
        proof: one.proof.map(|(proof, _)| proof.name().to_owned()),
        restarted_at_ms: restarted_on.map(|_| one.since.0),
        restarted_on: restarted_on.map(|host| host_name(fleet, host)),
        waits: fleet.container(id).and_then(|vm| wait_reason(vm, one)),
        fresh_delta: one.fresh_delta,
        overlapped_until_ms: one.overlapped_until.map(|at| at.0),
    }
}

fn wait_reason(vm: &ContainerVm, casualty: &AffectedVm) -> Option<String> {
    match (casualty.fate, &vm.state) {
        (RecoveryState::Fenced, _) => Some("there is no proof yet that it has stopped".to_owned()),
        (RecoveryState::Queued, _) => Some("queued behind other restarts".to_owned()),
        (RecoveryState::Restarting { .. }, VmState::Waiting { refused: Some(explanation), .. }) => {
            Some(explanation.to_string())
        }
        (RecoveryState::Restarting { failures: failures @ 1.. }, VmState::Exited { exit, .. }) => {
            Some(format!("start {failures} failed: {}", exit.error))
        }
        (RecoveryState::Restarting { failures }, _) if casualty.is_locked_out => Some(format!(
            "start {failures} failed: a disk is still locked, because its datastore retains the \
             locks of a lost host; retrying until the lock is released"
        )),
        (
            RecoveryState::Restarting { .. }
            | RecoveryState::Restarted { .. }
            | RecoveryState::Ended,
            _,
        ) => None,
    }
}

const fn fate_name(fate: RecoveryState) -> &'static str {
    match fate {
        RecoveryState::Fenced => "fencing",
        RecoveryState::Queued => "queued",
        RecoveryState::Restarting { .. } => "restarting",
        RecoveryState::Restarted { .. } => "restarted",
        RecoveryState::Ended => "ended",
    }
}
