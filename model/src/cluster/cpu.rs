//! CPU levels: the x86-64 microarchitecture levels of the psABI, which hosts support and clusters
//! expose to guests.

use crate::cluster::Cluster;
use crate::cluster::host::{Accelerator, HostFacts};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// Label that holds an x86-64 microarchitecture level. On a host, it is the highest level that the
/// host can give a guest. On a cluster with the CPU model [`AUTO`], it is the level that guests
/// currently get. A missing label means [`CpuLevel::V2`].
pub const CPU_LEVEL_LABEL: &str = "berth.cpu-level";
/// Label of a KVM host with its CPU vendor, which is visible to guests.
pub const CPU_VENDOR_LABEL: &str = "berth.cpu-vendor";
/// Label that lists CPU flags for isolation and vulnerability mitigation, separated by commas. On a
/// KVM host, these are the flags that the host can give a guest. On a cluster, they are the flags
/// that guests currently get. A cluster checks its hosts' CPU flags only if it has this label, even
/// with an empty value.
pub const CPU_PROTECTIONS_LABEL: &str = "berth.cpu-protections";
/// Host label that lists the CPU flags that its QEMU recognizes but cannot give a guest.
pub const CPU_LACKS_LABEL: &str = "berth.cpu-lacks";
/// The CPU model setting that gives guests the highest x86-64 microarchitecture level that all
/// hosts of the cluster support.
pub const AUTO: &str = "auto";
/// Newer CPUs lack these flags, because they do not have the flaw. A guest mitigates the same without them.
pub const OBSOLETE_FLAGS: [&str; 2] = ["fb-clear", "taa-no"];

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
    /// All levels, in ascending order.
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

    /// Returns the CPU model name that is sent to nodes for this x86-64 level. `V2` is sent as
    /// `Nehalem`, which nodes of every berth release understand.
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

fn listed<'a>(labels: &'a BTreeMap<String, String>, label: &str) -> BTreeSet<&'a str> {
    labels.get(label).into_iter().flat_map(|it| it.split(',')).filter(|it| !it.is_empty()).collect()
}

impl HostFacts {
    pub fn cpu_protections(&self) -> BTreeSet<&str> {
        listed(&self.labels, CPU_PROTECTIONS_LABEL)
    }

    /// Returns the highest x86-64 level that the host can give a guest. `None` for a simulated
    /// host, which executes no guest code and so fits every cluster.
    pub fn cpu_level(&self) -> Option<CpuLevel> {
        (self.accelerator != Accelerator::Simulated).then(|| CpuLevel::in_labels(&self.labels))
    }
}

impl Cluster {
    /// Whether the cluster's CPU model is [`AUTO`], with or without flags.
    pub fn has_auto_cpu(&self) -> bool {
        split_flags(&self.policy.cpu_model).0 == AUTO
    }

    /// Returns the cluster's CPU level, or `None` if its policy names a QEMU CPU model.
    pub fn cpu_level(&self) -> Option<CpuLevel> {
        match split_flags(&self.policy.cpu_model).0 {
            AUTO => Some(CpuLevel::in_labels(&self.meta.labels)),
            model => CpuLevel::named(model),
        }
    }

    pub fn checks_cpu_flags(&self) -> bool {
        self.meta.labels.contains_key(CPU_PROTECTIONS_LABEL)
    }

    /// Returns the isolation and mitigation CPU flags that the cluster's guests get. A `-flag` in
    /// the CPU model disables that flag.
    pub fn cpu_protections(&self) -> BTreeSet<&str> {
        let mut all = listed(&self.meta.labels, CPU_PROTECTIONS_LABEL);
        all.retain(|flag| {
            !self.policy.cpu_model.split(',').any(|it| it.strip_prefix('-') == Some(flag))
        });
        all
    }

    /// Returns the CPU flags that the cluster's guests need and `host` cannot provide.
    pub fn cpu_flags_missing_on(&self, host: &HostFacts) -> BTreeSet<&str> {
        if !self.checks_cpu_flags() || host.cpu_level().is_none() {
            return BTreeSet::new();
        }
        let (offered, lacking) = (host.cpu_protections(), listed(&host.labels, CPU_LACKS_LABEL));
        let requested = self.policy.cpu_model.split(',').filter_map(|flag| flag.strip_prefix('+'));
        let requested = requested.filter(|flag| lacking.contains(flag.replace('_', "-").as_str()));
        self.cpu_protections()
            .into_iter()
            .filter(|it| !offered.contains(it))
            .chain(requested)
            .collect()
    }

    /// Returns the cluster's mitigation flags and CPU model flags, such as `,+pcid,-aes`, omitting
    /// the flags that `host` lacks.
    pub fn cpu_flags_on(&self, host: Option<&HostFacts>) -> String {
        let missing = host.map(|host| self.cpu_flags_missing_on(host)).unwrap_or_default();
        let own: Vec<&str> = self.policy.cpu_model.split(',').skip(1).collect();
        let added = self.cpu_protections().into_iter().map(|flag| format!("+{flag}"));
        let added = added.filter(|flag| !own.contains(&flag.as_str()));
        let all = added.chain(own.iter().map(|flag| (*flag).to_owned()));
        let all = all.filter(|flag| flag.strip_prefix('+').is_none_or(|it| !missing.contains(it)));
        all.flat_map(|flag| [",".to_owned(), flag]).collect()
    }

    /// Returns the cluster's CPU model, with `auto` replaced by the current CPU level and
    /// mitigation flags.
    pub fn cpu_model_name(&self) -> String {
        let (name, flags) = (split_flags(&self.policy.cpu_model).0, self.cpu_flags_on(None));
        format!("{}{flags}", self.cpu_level().map_or(name, |level| level.name()))
    }

    /// Whether this cluster's CPU model has all features of the model of `other`.
    pub fn runs_guests_of(&self, other: &Cluster) -> bool {
        let model = |cluster: &Cluster| {
            let (name, flags) = split_flags(&cluster.policy.cpu_model);
            let lowest = (name == CpuLevel::V2.model()).then_some(CpuLevel::V2);
            (cluster.cpu_level().or(lowest), flags.to_owned())
        };
        match (model(self), model(other)) {
            ((Some(own), flags), (Some(theirs), other_flags)) => {
                own >= theirs
                    && flags == other_flags
                    && other.cpu_protections().is_subset(&self.cpu_protections())
            }
            _ => self.policy.cpu_model == other.policy.cpu_model,
        }
    }

    /// Returns the CPU model of a VM that starts on `host`: the cluster's model, lowered to the
    /// host's x86-64 level if necessary. A host below the cluster's level is in maintenance, but
    /// may still boot a VM to copy files from a stopped container.
    pub fn cpu_model_on(&self, host: &HostFacts) -> String {
        let (name, flags) = (split_flags(&self.policy.cpu_model).0, self.cpu_flags_on(Some(host)));
        let level =
            self.cpu_level().map(|level| host.cpu_level().map_or(level, |own| own.min(level)));
        format!("{}{flags}", level.map_or(name, |level| level.model()))
    }
}
