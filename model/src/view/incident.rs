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
    /// Runs that remain on the host while it is unresponsive or they lack a datastore.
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
    /// Its name at the time.
    pub name: String,
    /// Epoch of the lost run.
    pub epoch: u64,
    /// `fencing` while it may still be running, then `queued`, `restarting`, and finally
    /// `restarted` or `ended`.
    pub fate: String,
    /// When its host was declared unresponsive.
    pub detected_at_ms: u64,
    /// When it was ordered to stop.
    pub decided_at_ms: u64,
    /// When it was confirmed to have stopped.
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
    /// Why it has not restarted yet, if known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub waits: Option<String>,
    /// Whether its delta disk was lost with the host and replaced by an empty one.
    pub fresh_delta: bool,
    /// If it failed over without proof and the old run continued: when the old run ended, by its
    /// host's clock.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub overlapped_until_ms: Option<u64>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LeftRunView {
    /// Id of the container VM.
    pub id: String,
    pub name: String,
    /// Why it does not fail over.
    pub reason: String,
}

/// The last host failure that affected a container VM.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LossView {
    pub incident: u64,
    pub host: String,
    /// When the host was declared unresponsive.
    pub at_ms: u64,
    /// Its `fate` in the incident.
    pub fate: String,
    /// Whether its delta disk was lost and replaced by an empty one.
    pub fresh_delta: bool,
}
