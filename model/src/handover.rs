//! Messages between the two nodes of a migration, on a stream of
//! [`crate::stream::StreamRequest::HandOver`].
//!
//! ```text
//!  source:  Offer          State, State, …      Whole            Cost
//!  target:         Ready      Took, Took, …            WentOn
//! ```
//!
//! Either node may abort with `GivenUp`, which carries the reason. These messages do not decide
//! which host owns the run, see [`crate::migration`].

use crate::container::exec::ExecState;
use crate::container::health::HealthReport;
use crate::guest::{ExitStatus, HostToGuest};
use crate::ids::{DatastoreId, Epoch, ExecId};
use crate::migration::MigrationCost;
use crate::stream::bytes;
use crate::units::{Bytes, Timestamp};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

#[doc(hidden)]
pub use crate::compat::in_handover::*;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Handover {
    Offer(Box<HandoverOffer>),
    /// The target has started a VM with the virtual hardware described in `Offer`. That VM waits
    /// for the migration stream.
    Ready,
    /// The next chunk of the hypervisor's migration stream.
    State(#[serde(with = "bytes")] Vec<u8>),
    /// Total bytes of the migration stream that the target's hypervisor has consumed.
    Took(u64),
    /// The source has sent the whole migration stream. The source's VM stays paused until the two
    /// nodes have decided on which host the VM continues to run.
    Whole {
        /// The migration's duration and transferred bytes so far.
        cost: MigrationCost,
        link: Box<AgentLink>,
    },
    /// The guest has resumed on the target.
    WentOn,
    /// The migration's final statistics. They include the downtime, which the source measures from
    /// pausing the guest until it receives `WentOn`.
    Cost(MigrationCost),
    /// The sender aborts the migration for the given reason.
    GivenUp(String),
    /// The state of one exec process of the migrating VM. The source sends one such message per
    /// exec, just before `Whole`.
    Exec(Box<MovedExec>),
    /// The target asks the source for the VM's files, including the base disk if `base` is set.
    /// Sent before `Ready`, if the migration copies disks or the target cannot reach the base disk.
    /// The source replies with `File` messages followed by `Keep`.
    Wants {
        base: bool,
    },
    /// A chunk of a file that is stored next to the delta disk.
    File {
        name: String,
        offset: u64,
        #[serde(with = "bytes")]
        bytes: Vec<u8>,
    },
    /// Asks the target to make the files received so far durable. Answered with `Kept`.
    Keep,
    /// Response to `Keep`: the files received so far are durable.
    Kept,
    /// Data that the hypervisors exchange to copy the disk with index `position`. Sent in both
    /// directions after `Ready`. Empty `bytes` means end of stream.
    Disk {
        position: u8,
        #[serde(with = "bytes")]
        bytes: Vec<u8>,
    },
    /// The target has received all data, and asks the source to decide on which host the VM
    /// continues to run. Sent after `Whole` if the delta disk is copied. The source answers with
    /// `Yours` once it has handed the VM over.
    HasAll,
    /// Response to `HasAll`: the source has handed the VM over, and the target may resume it.
    Yours,
    /// The VM's machine type and CPU features. The source sends this before `Offer`, if the target
    /// node's Hello message lists the feature [`MACHINE_MODEL`].
    Model(Box<MachineModel>),
}

/// The feature flag of nodes that support [`Handover::Model`].
pub const MACHINE_MODEL: &str = "machine-model";

/// The machine type and CPU features that a running guest sees, regardless of the currently
/// installed QEMU version.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MachineModel {
    /// QEMU's machine type, such as `pc-q35-7.2`.
    pub machine_type: String,
    /// Feature bits by CPUID leaf, subleaf and register, such as `0x7.0.EBX`.
    pub cpuid: BTreeMap<String, u64>,
}

impl MachineModel {
    /// Returns the first CPUID register with features that `other` lacks, and the missing bits.
    pub fn missing_in(&self, other: &MachineModel) -> Option<(&str, u64)> {
        self.cpuid.iter().find_map(|(register, own)| {
            let missing = own & !other.cpuid.get(register).unwrap_or(&0);
            (missing != 0).then_some((register.as_str(), missing))
        })
    }
}

/// The details of a run that the migration target needs in addition to the `RunOrder` from the
/// scheduler.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HandoverOffer {
    pub shape: VmShape,
    pub started_at: Timestamp,
    /// The size in bytes up to which the guest may write the container's log.
    pub log_credit: u64,
}

/// The virtual hardware that a VM was started with. It may differ from the hardware that the
/// scheduler's current `RunOrder` for the VM specifies.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VmShape {
    /// Includes a vCPU that the guest does not use.
    pub vcpus: u64,
    pub memory: Bytes,
    pub cpu_model: String,
    /// Number of NUMA nodes that the guest sees. At least 1.
    pub numa_nodes: u16,
    pub balloon: bool,
    /// The datastore with the base disk that the guest has mounted. Another datastore's copy is not
    /// necessarily byte-identical.
    pub image_datastore: DatastoreId,
}

/// The state of the source node's connection to the guest agent, captured once the migrating guest
/// is paused. The target node continues from this state, so the agent sees only a reconnect. The
/// field `beside` holds the same kind of state for each exec.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AgentLink {
    /// The node's end of the channel to the guest agent, as serialized by `berth_wire::channel`.
    #[serde(with = "bytes")]
    pub channel: Vec<u8>,
    /// Messages that are waiting for buffer space in the guest agent channel.
    pub waiting: Vec<HostToGuest>,
    /// Whether the agent has reported that the container's main process is running. This field,
    /// `exited` and `health` are sent to the migration's target, because the agent does not repeat
    /// its reports.
    pub running: bool,
    pub exited: Option<ExitStatus>,
    pub health: Option<HealthReport>,
    /// Total bytes of stdin sent to the main process. `stdin_upto` is the total that the agent
    /// currently allows the node to send.
    pub stdin_sent: u64,
    pub stdin_upto: u64,
    /// Stdin data that is waiting for flow-control credit or for buffer space in the channel.
    /// `stdin_ends` marks a pending EOF.
    #[serde(with = "bytes")]
    pub stdin_rest: Vec<u8>,
    pub stdin_ends: bool,
    pub beside: Vec<ExecChannelState>,
}

/// The channel state of one exec process between node and agent, see [`crate::container::exec`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExecChannelState {
    /// The exec ID in the guest agent protocol.
    pub number: u32,
    /// The exec's Docker ID, or `None` for a guest operation.
    pub exec: Option<ExecId>,
    /// The PID of the exec's process, once it has started.
    pub pid: Option<u32>,
    pub stdin_sent: u64,
    pub stdin_upto: u64,
    /// Total size of the exec's output that the node has received, in flow-control units (bytes
    /// plus an overhead per chunk). `output_upto` is the total that the node has allowed the agent
    /// to send.
    pub output_heard: u64,
    pub output_upto: u64,
}

/// The client-visible state of an exec that is being migrated.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MovedExec {
    pub exec: ExecId,
    pub epoch: Epoch,
    pub state: ExecState,
    /// Number of times that the exec has been live-migrated with its VM, including the current
    /// migration.
    pub leg: u64,
    /// Whether a client is attached and may reconnect on the target.
    pub has_client: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn migration_target_may_have_more_cpu_features_but_not_fewer() {
        let model = |bits: &[u64]| MachineModel {
            machine_type: String::new(),
            cpuid: ["a", "b"].map(str::to_owned).into_iter().zip(bits.iter().copied()).collect(),
        };
        assert_eq!(model(&[1, 0]).missing_in(&model(&[3])), None);
        assert_eq!(model(&[1, 6]).missing_in(&model(&[1, 2])), Some(("b", 4)));
        assert_eq!(model(&[1, 6]).missing_in(&model(&[1])), Some(("b", 6)));
    }
}
