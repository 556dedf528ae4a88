//! Incidents: one silence of one host or its loss of datastores, what was found, and what became of its container VMs.

use crate::availability::Finding;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct IncidentView {
    pub cell: String,
    /// From 1, in the cell.
    pub number: u64,
    /// Its name at the time.
    pub host: String,
    pub cluster: String,
    /// The host is still silent, or one of its container VMs still on its way.
    pub open: bool,
    /// When the host was called silent, or told of the loss of a datastore.
    pub began_at_ms: u64,
    /// When it was heard again, or removed; of a lost datastore, when nothing there waited for it any more.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended_at_ms: Option<u64>,
    pub finding: Finding,
    pub found_at_ms: u64,
    pub evidence: Vec<EvidenceView>,
    /// Who knows that the host is off: its fence `command`, or an `operator`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub off: Option<String>,
    /// What happened to the host, oldest first; the newest 64.
    pub timeline: Vec<MilestoneView>,
    /// Runs that were ordered to end.
    pub casualties: Vec<CasualtyView>,
    /// Runs that are left on the host, while it is silent or they lack a datastore.
    pub left: Vec<LeftRunView>,
}

/// What another host read in a lease of the silent one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct EvidenceView {
    pub witness: String,
    pub datastore: String,
    /// `missing`, `stale`, `renewed` or `ended`.
    pub lease: String,
    /// What one that is renewed says of its host: `connected`, `partitioned`, `isolated` or
    /// `agent-down`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub says: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct MilestoneView {
    pub at_ms: u64,
    /// `found`, `decided`, `fenced`, `recovered`, `returned`, `removed`, `cleared` or `silent`.
    pub what: String,
    /// The same for people, with what belongs to it.
    pub summary: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct CasualtyView {
    /// Of the container VM.
    pub id: String,
    /// Its name at the time.
    pub name: String,
    /// Of the run that was lost.
    pub epoch: u64,
    /// `fencing` while it may still run, then `queued`, `restarting`, and `restarted` or `ended`.
    pub fate: String,
    /// When its host was called silent.
    pub detected_at_ms: u64,
    /// When it was ordered to end.
    pub decided_at_ms: u64,
    /// When it was known to have.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fenced_at_ms: Option<u64>,
    /// How that is known: `lease-ended`, `obeyed`, `command`, `operator`, `timer` or `reported`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub proof: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restarted_at_ms: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restarted_on: Option<String>,
    /// Why it does not run again yet, where that is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub waits: Option<String>,
    /// Its delta was lost with the host, and replaced by an empty one.
    pub fresh_delta: bool,
    /// It had been given up without proof and went on until then, by its host's clock.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub overlapped_until_ms: Option<u64>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LeftRunView {
    /// Of the container VM.
    pub id: String,
    pub name: String,
    /// Why it is not started elsewhere.
    pub reason: String,
}

/// When a container VM was last lost with its host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LossView {
    pub incident: u64,
    pub host: String,
    /// When that host was called silent.
    pub at_ms: u64,
    /// As in the incident.
    pub fate: String,
    /// Its delta was lost too, and replaced by an empty one.
    pub fresh_delta: bool,
}
