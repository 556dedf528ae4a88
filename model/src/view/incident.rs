//! Incidents. Each records one period in which a host was unresponsive or had lost datastores, with
//! the diagnosis and the affected container VMs.

use crate::availability::Finding;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct IncidentView {
    pub cell: String,
    /// Incident number in the cell, starting at 1.
    pub number: u64,
    /// The host's name at the time.
    pub host: String,
    pub cluster: String,
    /// Whether the host is still unresponsive or one of its container VMs is still recovering.
    pub open: bool,
    /// When the host was declared unresponsive or reported a lost datastore.
    pub began_at_ms: u64,
    /// When the host reconnected or was removed. For a lost datastore, when nothing on the host
    /// depended on it any more.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended_at_ms: Option<u64>,
    pub finding: Finding,
    pub found_at_ms: u64,
    pub evidence: Vec<EvidenceView>,
    /// Source of the confirmation that the host is off: its fence `command`, or an `operator`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub off: Option<String>,
    /// The last 64 milestones, oldest first.
    pub timeline: Vec<MilestoneView>,
    /// The affected VMs: runs that were ordered to stop.
    pub casualties: Vec<CasualtyView>,
    /// Runs that have not failed over, although the host is unresponsive or has lost their
    /// datastore.
    pub left: Vec<LeftRunView>,
}

/// The status of the affected host's lease, as read by a witness.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct EvidenceView {
    pub witness: String,
    pub datastore: String,
    /// `missing`, `stale`, `renewed` or `ended`.
    pub lease: String,
    /// The connectivity that a renewed lease reports: `connected`, `partitioned`, `isolated` or
    /// `agent-down`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub says: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct MilestoneView {
    pub at_ms: u64,
    /// `found`, `decided`, `fenced`, `recovered`, `returned`, `removed`, `cleared` or `silent`.
    pub what: String,
    /// A human-readable description with details.
    pub summary: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct CasualtyView {
    /// Id of the container VM.
    pub id: String,
    /// The container VM's name at the time of the incident.
    pub name: String,
    /// Epoch of the lost run.
    pub epoch: u64,
    /// The VM's recovery state: `fencing` while the old run may still be running, then `queued`,
    /// `restarting`, and finally `restarted` or `ended`.
    pub fate: String,
    /// When the VM's host was declared unresponsive.
    pub detected_at_ms: u64,
    /// When the VM was ordered to stop.
    pub decided_at_ms: u64,
    /// When the VM was confirmed to have stopped.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fenced_at_ms: Option<u64>,
    /// How the stop was confirmed: `lease-ended`, `obeyed`, `command`, `operator`, `timer` or
    /// `reported`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub proof: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restarted_at_ms: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restarted_on: Option<String>,
    /// Why the VM has not restarted yet, if known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub waits: Option<String>,
    /// Whether the VM's delta disk was lost with the host and replaced by an empty disk.
    pub fresh_delta: bool,
    /// When the old run ended, by its host's clock. Present if the VM failed over without proof and
    /// the old run continued.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub overlapped_until_ms: Option<u64>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LeftRunView {
    /// Id of the container VM.
    pub id: String,
    pub name: String,
    /// Why the container VM does not fail over.
    pub reason: String,
}

/// The last host failure that affected a container VM.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LossView {
    pub incident: u64,
    pub host: String,
    /// When the host was declared unresponsive.
    pub at_ms: u64,
    /// The container VM's recovery state, as in the incident's `fate` field.
    pub fate: String,
    /// Whether the container VM's delta disk was lost and replaced by an empty disk.
    pub fresh_delta: bool,
}
