//! CPU levels: the x86-64 microarchitecture levels of the psABI, as hosts have them and clusters give them to guests.

use crate::cluster::Cluster;
use crate::cluster::host::{Accelerator, HostFacts};
use std::collections::BTreeMap;
use std::fmt;

/// Label of a host: the highest level that it can give a guest. Label of a cluster with the model [`AUTO`]: the
/// level in effect. No label means [`CpuLevel::V2`].
pub const CPU_LEVEL_LABEL: &str = "berth.cpu-level";
/// Label of a host with KVM: the vendor of its CPU, which guests see.
pub const CPU_VENDOR_LABEL: &str = "berth.cpu-vendor";
/// The CPU model of a cluster that gives guests the best level that all its hosts have.
pub const AUTO: &str = "auto";

/// Splits a CPU model such as `auto,+ssbd` into its name and its flags, `,+ssbd`.
pub fn split_flags(model: &str) -> (&str, &str) {
    model.split_at(model.find(',').unwrap_or(model.len()))
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum CpuLevel {
    /// SSE4.2 and POPCNT.
    #[default]
    V2,
    /// AVX2, BMI2 and FMA.
    V3,
    /// AVX-512.
    V4,
}

impl CpuLevel {
    /// Lowest first.
    pub const ALL: [CpuLevel; 3] = [CpuLevel::V2, CpuLevel::V3, CpuLevel::V4];

    pub const fn name(self) -> &'static str {
        match self {
            CpuLevel::V2 => "x86-64-v2",
            CpuLevel::V3 => "x86-64-v3",
            CpuLevel::V4 => "x86-64-v4",
        }
    }

    pub fn named(name: &str) -> Option<CpuLevel> {
        Self::ALL.into_iter().find(|level| level.name() == name)
    }

    /// The CPU model that nodes are told. Nodes of every release know that of the lowest level.
    pub const fn model(self) -> &'static str {
        match self {
            CpuLevel::V2 => "Nehalem",
            CpuLevel::V3 | CpuLevel::V4 => self.name(),
        }
    }

    fn in_labels(labels: &BTreeMap<String, String>) -> CpuLevel {
        labels.get(CPU_LEVEL_LABEL).and_then(|name| Self::named(name)).unwrap_or_default()
    }
}

impl fmt::Display for CpuLevel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl HostFacts {
    /// `None` for a simulated host, which executes no guest code and fits every cluster.
    pub fn cpu_level(&self) -> Option<CpuLevel> {
        (self.accelerator != Accelerator::Simulated).then(|| CpuLevel::in_labels(&self.labels))
    }
}

impl Cluster {
    /// Whether its model is [`AUTO`], with or without flags.
    pub fn has_auto_cpu(&self) -> bool {
        split_flags(&self.policy.cpu_model).0 == AUTO
    }

    /// `None` if its policy names one of QEMU's CPU models.
    pub fn cpu_level(&self) -> Option<CpuLevel> {
        match split_flags(&self.policy.cpu_model).0 {
            AUTO => Some(CpuLevel::in_labels(&self.meta.labels)),
            model => CpuLevel::named(model),
        }
    }

    /// Its CPU model, with `auto` replaced by the current level.
    pub fn cpu_model_name(&self) -> String {
        let (name, flags) = split_flags(&self.policy.cpu_model);
        format!("{}{flags}", self.cpu_level().map_or(name, |level| level.name()))
    }

    /// Whether its CPU model has all features of the model of `other`.
    pub fn runs_guests_of(&self, other: &Cluster) -> bool {
        let model = |cluster: &Cluster| {
            let (name, flags) = split_flags(&cluster.policy.cpu_model);
            let lowest = (name == CpuLevel::V2.model()).then_some(CpuLevel::V2);
            (cluster.cpu_level().or(lowest), flags.to_owned())
        };
        match (model(self), model(other)) {
            ((Some(own), flags), (Some(theirs), other_flags)) => {
                own >= theirs && flags == other_flags
            }
            _ => self.policy.cpu_model == other.policy.cpu_model,
        }
    }

    /// The CPU model of a VM that starts on `host`. A host below the cluster's level is in maintenance, but may
    /// still boot a VM to copy files from a stopped container.
    pub fn cpu_model_on(&self, host: &HostFacts) -> String {
        let (name, flags) = split_flags(&self.policy.cpu_model);
        let level =
            self.cpu_level().map(|level| host.cpu_level().map_or(level, |own| own.min(level)));
        format!("{}{flags}", level.map_or(name, |level| level.model()))
    }
}
