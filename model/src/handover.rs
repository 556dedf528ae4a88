//! Messages between the two nodes of a migration, on a stream of
//! [`crate::stream::StreamRequest::HandOver`].
//!
//! ```text
//!  source:  Offer          State, State, …      Whole            Cost
//!  target:         Ready      Took, Took, …            WentOn
//! ```
//!
//! Either node may abort with `GivenUp`. These messages do not decide which host owns the run, see
//! [`crate::migration`].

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
    /// A machine of that shape waits.
    Ready,
    /// The next piece of what one hypervisor tells the other.
    State(#[serde(with = "bytes")] Vec<u8>),
    /// So many bytes of it the target's hypervisor has taken in all.
    Took(u64),
    /// That was all, and the source's machine is halted until the two have decided.
    Whole {
        /// Until now.
        cost: MigrationCost,
        link: Box<AgentLink>,
    },
    /// The guest runs on the target.
    WentOn,
    /// With the downtime by the source's clock, until it heard of that.
    Cost(MigrationCost),
    GivenUp(String),
    /// Just before `Whole`, for each that the source knows in the run.
    Exec(Box<MovedExec>),
    /// Before `Ready`, where disks are copied or the base disk is out of reach: files, up to a `Keep`.
    Wants {
        base: bool,
    },
    /// A piece of one that lies beside the delta.
    File {
        name: String,
        offset: u64,
        #[serde(with = "bytes")]
        bytes: Vec<u8>,
    },
    /// The files so far are to be on the disk; answered with `Kept`.
    Keep,
    Kept,
    /// After `Ready`, either way: what the hypervisors say of one of the disks that are copied. None is the end.
    Disk {
        position: u8,
        #[serde(with = "bytes")]
        bytes: Vec<u8>,
    },
    /// After `Whole`, where the delta is copied: the source is to decide. Answered with `Yours` once it has.
    HasAll,
    Yours,
    /// Before `Offer`, to a node whose Hello has [`MACHINE_MODEL`].
    Model(Box<MachineModel>),
}

/// The feature of nodes that understand [`Handover::Model`].
pub const MACHINE_MODEL: &str = "machine-model";

/// What a running guest sees of its machine, whichever QEMU is installed by now.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MachineModel {
    /// Such as `pc-q35-7.2`.
    pub machine_type: String,
    /// Feature bits by CPUID leaf, subleaf and register, such as `0x7.0.EBX`.
    pub cpuid: BTreeMap<String, u64>,
}

impl MachineModel {
    /// A CPUID register with features that `other` lacks, and their bits.
    pub fn missing_in(&self, other: &MachineModel) -> Option<(&str, u64)> {
        self.cpuid.iter().find_map(|(register, own)| {
            let missing = own & !other.cpuid.get(register).unwrap_or(&0);
            (missing != 0).then_some((register.as_str(), missing))
        })
    }
}

/// The details of a run that the target needs in addition to its order.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HandoverOffer {
    pub shape: VmShape,
    pub started_at: Timestamp,
    /// Up to where the guest may write its log.
    pub log_credit: u64,
}

/// The virtual hardware that a VM was started with. The order of its run may have changed since.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VmShape {
    pub vcpus: u64,
    pub memory: Bytes,
    pub cpu_model: String,
    /// That its guest sees: one or more.
    pub numa_nodes: u16,
    pub balloon: bool,
    /// Holds the base disk that its guest has mounted. That of another need not have the same bytes.
    pub image_datastore: DatastoreId,
}

/// The source's end of the link to the guest's agent, as it is once the guest is halted. The target goes on with it, so
/// that to the agent a connection broke and no more.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AgentLink {
    /// As `berth_wire::channel` saves an endpoint.
    #[serde(with = "bytes")]
    pub channel: Vec<u8>,
    /// For room in that.
    pub waiting: Vec<HostToGuest>,
    /// What the agent has said of the main process, and does not say again.
    pub running: bool,
    pub exited: Option<ExitStatus>,
    pub health: Option<HealthReport>,
    /// Bytes of its stdin that were sent, and up to where more may be.
    pub stdin_sent: u64,
    pub stdin_upto: u64,
    /// What waits for credit or room: bytes, or else the end.
    #[serde(with = "bytes")]
    pub stdin_rest: Vec<u8>,
    pub stdin_ends: bool,
    pub beside: Vec<ExecChannelState>,
}

/// The channel state of one exec process between node and agent, see [`crate::container::exec`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExecChannelState {
    /// As the agent knows it.
    pub number: u32,
    /// `None` for a guest operation.
    pub exec: Option<ExecId>,
    /// Once it has started.
    pub pid: Option<u32>,
    pub stdin_sent: u64,
    pub stdin_upto: u64,
    /// What its output has cost so far, and may cost in all.
    pub output_heard: u64,
    pub output_upto: u64,
}

/// An exec as clients know it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MovedExec {
    pub exec: ExecId,
    pub epoch: Epoch,
    pub state: ExecState,
    /// How often it has moved, this time included.
    pub leg: u64,
    /// A client may come after it.
    pub has_client: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_target_may_have_more_cpu_features_and_not_fewer() {
        let model = |bits: &[u64]| MachineModel {
            machine_type: String::new(),
            cpuid: ["a", "b"].map(str::to_owned).into_iter().zip(bits.iter().copied()).collect(),
        };
        assert_eq!(model(&[1, 0]).missing_in(&model(&[3])), None);
        assert_eq!(model(&[1, 6]).missing_in(&model(&[1, 2])), Some(("b", 4)));
        assert_eq!(model(&[1, 6]).missing_in(&model(&[1])), Some(("b", 6)));
    }
}
