//! Defines which VMs can share a template and which must boot cold. Pure.

use super::super::command_line::NetworkBackend;
use crate::LaunchPlan;
use berth_model::Bytes;
use berth_model::availability::witness::MachineKind;
use berth_model::container::{BOOT_LABEL, COLD_BOOT};
use serde::{Deserialize, Serialize};
use std::fmt;

/// The virtual hardware that a guest sees while it boots. VMs with equal values share a template.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct TemplateKind {
    pub vcpus: u64,
    pub memory: Bytes,
    /// QEMU's name for the CPU model.
    pub cpu_model: String,
    pub network: NetworkBackend,
}

impl fmt::Display for TemplateKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let network = match self.network {
            NetworkBackend::None => "no network",
            NetworkBackend::User => "user-mode network",
            NetworkBackend::Switch => "switch network",
        };
        write!(f, "{} vCPU, {}, {}, {network}", self.vcpus, self.memory, self.cpu_model)
    }
}

/// Largest VM memory size at which clones map the template's memory file copy-on-write. That file
/// keeps every page that any clone touches, so it grows to the VM's full memory size. A larger
/// clone instead loads a private copy of only the pages that the template uses.
const SHARED_MAX: Bytes = Bytes::gib(1);
/// Largest memory size of a VM that can be cloned. The private copy of the template that each large
/// clone loads is about 1/64 of the VM's memory size, so it would exceed 1 GiB above this limit.
const MEMORY_MAX: Bytes = Bytes::gib(64);

/// The reason a VM boots instead of starting as a clone.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ColdBootReason {
    /// The container requests a cold boot.
    Asked,
    /// The VM is bound to several NUMA nodes, and a guest discovers NUMA topology only at boot.
    Numa,
    /// The VM has more memory than the limit for clones.
    Large,
    /// Cloning is disabled on this node.
    Off,
    /// The template for the VM's configuration does not exist yet, or no test VM has been restored
    /// from it successfully.
    NoTemplate,
    /// Starting a clone failed.
    Failed,
}

impl ColdBootReason {
    /// Returns the label used in metrics and logs.
    pub const fn name(self) -> &'static str {
        match self {
            ColdBootReason::Asked => "asked",
            ColdBootReason::Numa => "numa",
            ColdBootReason::Large => "large",
            ColdBootReason::Off => "off",
            ColdBootReason::NoTemplate => "no-template",
            ColdBootReason::Failed => "failed",
        }
    }
}

impl TemplateKind {
    /// Whether clones map their template's memory copy-on-write.
    pub fn shares_memory(&self) -> bool {
        self.memory <= SHARED_MAX
    }

    /// The approximate memory that an unassigned spare uses.
    pub fn spare_cost(&self) -> Bytes {
        if self.shares_memory() {
            Bytes::mib(64)
        } else {
            Bytes::mib(256 + self.memory.as_mib() / 64)
        }
    }

    /// Converts the VM configuration `kind` to the key of the matching template. Returns `None` if
    /// such VMs have too much memory to be cloned.
    pub fn expected(kind: &MachineKind) -> Option<TemplateKind> {
        (kind.memory <= MEMORY_MAX).then(|| TemplateKind {
            vcpus: kind.vcpus,
            memory: kind.memory,
            cpu_model: kind.cpu_model.clone(),
            network: NetworkBackend::of(&kind.network),
        })
    }

    /// Returns the template kind of the plan's VM, or the reason why the VM must boot cold.
    pub fn of(plan: &LaunchPlan) -> Result<TemplateKind, ColdBootReason> {
        if plan.spec.labels.get(BOOT_LABEL).is_some_and(|value| value == COLD_BOOT) {
            return Err(ColdBootReason::Asked);
        }
        if plan.numa.len() > 1 {
            return Err(ColdBootReason::Numa);
        }
        if plan.memory > MEMORY_MAX {
            return Err(ColdBootReason::Large);
        }
        Ok(TemplateKind {
            vcpus: plan.vcpus,
            memory: plan.memory,
            cpu_model: plan.cpu_model.clone(),
            network: NetworkBackend::of(&plan.network),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use berth_model::{ContainerId, ContainerSpec, Epoch};

    fn check(spec: ContainerSpec, numa: &[u16]) -> Result<TemplateKind, ColdBootReason> {
        TemplateKind::of(&LaunchPlan {
            container: ContainerId::from_bytes([1; 32]),
            epoch: Epoch(1),
            vcpus: 1,
            memory: spec.demand.memory_class(),
            cpu_model: "Nehalem".to_owned(),
            datastore: "/d".into(),
            base: "/d/base".into(),
            delta: "/d/delta".into(),
            delta_size: Bytes::gib(1),
            log: "/d/log".into(),
            run_directory: "/r".into(),
            network: spec.network.kind(),
            numa: numa.to_vec(),
            spec: spec.into(),
            volumes: vec![],
        })
    }

    #[test]
    fn oversized_multi_numa_and_opted_out_vms_boot_cold() {
        let plain = crate::testing::scripted("true");
        let mut large = plain.clone();
        large.demand.memory = Bytes::gib(1);
        assert!(!check(large.clone(), &[]).unwrap().shares_memory());
        large.demand.memory = MEMORY_MAX;
        assert_eq!(check(large, &[]), Err(ColdBootReason::Large));
        let kind = check(plain.clone(), &[3]).unwrap();
        assert_eq!((kind.vcpus, kind.memory), (1, Bytes::mib(128)));
        assert_eq!(check(plain.clone(), &[0, 1]), Err(ColdBootReason::Numa));
        let mut strict = plain;
        strict.labels.insert(BOOT_LABEL.to_owned(), COLD_BOOT.to_owned());
        assert_eq!(check(strict, &[]), Err(ColdBootReason::Asked));
    }
}
