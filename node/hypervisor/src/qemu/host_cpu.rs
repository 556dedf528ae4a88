//! Asks QEMU which CPU it can give a guest on this host. That depends on the accelerator, the kernel and QEMU's
//! version as well as on the hardware.

use super::command_line::cpu::{MODEL_NUMBER, features};
use super::program;
use crate::{GuestCpu, LaunchError};
use berth_model::cluster::cpu::{CPU_LACKS_LABEL, CPU_PROTECTIONS_LABEL, CpuLevel, OBSOLETE_FLAGS};
use berth_model::cluster::host::Accelerator;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

/// CPU flags for isolation and vulnerability mitigations that Intel and AMD share, and that QEMU's
/// baseline CPU model `Nehalem` lacks. A flag that the installed QEMU does not know is skipped.
const COMMON: &str = "pcid invpcid smep smap rdrand stibp";
const INTEL: &str = "spec-ctrl ssbd md-clear arch-capabilities";
/// The CPU flags for the bits of Intel's `IA32_ARCH_CAPABILITIES` register. They are given only to
/// guests on Intel hosts, because QEMU 10 does not offer `arch-capabilities` on AMD.
const INTEL_BITS: &str = "rdctl-no ibrs-all ssb-no mds-no pschange-mc-no taa-no sbdr-ssdp-no fbsdp-no \
    psdp-no fb-clear pbrsb-no gds-no rfds-no rfds-clear";
const AMD: &str = "ibpb ibrs amd-stibp amd-ssbd virt-ssbd";
/// Flags of the `Nehalem` CPU model that a host may lack if it is itself a VM. Such a host gets no
/// mitigation flags, because once any flag is added to the model, QEMU requires these flags too.
const BASE: &str = "pni ssse3 sse4.1 sse4.2 popcnt";

/// Programs assume these of any real CPU. A cluster agrees on them as on protections.
const REALISM: [&str; 2] = [MODEL_NUMBER, "rdtscp"];

#[derive(Debug, PartialEq, Eq)]
pub struct HostCpu {
    pub guest: GuestCpu,
    /// Available isolation and mitigation flags. Under TCG, where guests run without mitigations, only [`REALISM`].
    pub protections: BTreeSet<String>,
    pub lacks: BTreeSet<String>,
}

impl HostCpu {
    pub fn labels(&self) -> BTreeMap<String, String> {
        let lists = [(CPU_PROTECTIONS_LABEL, &self.protections), (CPU_LACKS_LABEL, &self.lacks)];
        let lists = lists.into_iter().filter(|(_, flags)| !flags.is_empty());
        lists.map(|(label, it)| (label.into(), Vec::from_iter(it.clone()).join(","))).collect()
    }

    fn current_flags(&self) -> impl Iterator<Item = &str> {
        self.protections.iter().map(String::as_str).filter(|it| !OBSOLETE_FLAGS.contains(it))
    }

    /// Returns the CPU model for a cluster that has only this host.
    pub fn best_model(&self) -> String {
        let flags: String = self.current_flags().flat_map(|flag| [",+", flag]).collect();
        format!("{}{flags}", self.guest.level.model())
    }
}

/// The flags for isolation and mitigations that KVM can give a guest on this host.
pub async fn kvm_protections(program: &Path) -> Result<BTreeSet<String>, LaunchError> {
    Ok(probe(program, Accelerator::Kvm).await?.current_flags().map(str::to_owned).collect())
}

pub async fn probe(program: &Path, accelerator: Accelerator) -> Result<HostCpu, LaunchError> {
    let is_kvm = accelerator == Accelerator::Kvm;
    let accelerator = if is_kvm { "kvm" } else { "tcg" };
    let arguments =
        format!("-machine none -accel {accelerator} -display none -nodefaults -qmp stdio");
    let commands = [
        json!({"execute": "qmp_capabilities"}),
        json!({
            "execute": "query-cpu-model-expansion",
            "arguments": {"type": "static", "model": {"name": "max"}},
        }),
        json!({"execute": "quit"}),
    ];
    let input: String = commands.iter().flat_map(|one| [one.to_string(), "\n".into()]).collect();
    let output =
        program::output_with(program, "qemu-system-x86", arguments.split(' '), &input).await?;
    let responses = serde_json::Deserializer::from_slice(&output).into_iter::<Value>();
    let mut all =
        responses.map_while(Result::ok).map(|one| one["return"]["model"]["props"].clone());
    let properties = all.find(Value::is_object).ok_or_else(|| LaunchError::ProgramFailed {
        program: program.display().to_string(),
        last_words: format!("QEMU reported no CPU features: {}", program::last_lines(&output, 3)),
    })?;
    // Report the host CPU's vendor only under KVM. Under TCG, a guest sees the vendor of the
    // emulated CPU model instead.
    let vendor = properties["vendor"].as_str().filter(|_| is_kvm).map(str::to_owned);
    let mut protections = if is_kvm { protections(&properties) } else { BTreeSet::new() };
    if BASE.split(' ').chain(["rdtscp"]).all(|name| properties[name] == true) {
        protections.extend(REALISM.map(str::to_owned));
    }
    // When listing the CPU features that this host lacks, omit those of nested virtualization and
    // of KVM itself, which would make up most of the list.
    let is_ordinary =
        |name: &&String| !["vmx-", "kvm", "hv-", "x-"].iter().any(|it| name.starts_with(it));
    let absent = properties.as_object().into_iter().flatten().filter(|(_, value)| **value == false);
    let lacks = absent.map(|(name, _)| name).filter(is_ordinary).cloned().collect();
    Ok(HostCpu { guest: GuestCpu { level: level(&properties), vendor }, protections, lacks })
}

fn protections(properties: &Value) -> BTreeSet<String> {
    let has = |name: &&str| properties[*name] == true;
    let lists: &[&str] = match properties["vendor"].as_str() {
        _ if !BASE.split(' ').all(|name| has(&name)) => &[],
        Some("GenuineIntel") if has(&"arch-capabilities") => &[COMMON, INTEL, INTEL_BITS],
        Some("GenuineIntel") => &[COMMON, INTEL],
        Some("AuthenticAMD") => &[COMMON, AMD],
        Some(_) | None => &[COMMON],
    };
    lists.iter().flat_map(|list| list.split(' ')).filter(has).map(str::to_owned).collect()
}

fn level(properties: &Value) -> CpuLevel {
    let has = |level: &CpuLevel| features(*level).iter().all(|name| properties[name] == true);
    CpuLevel::ALL.into_iter().rfind(has).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_level_requires_all_of_its_features() {
        let without = |missing: &str| {
            let all = features(CpuLevel::V4).into_iter();
            level(&all.map(|name| (name, name != missing)).collect())
        };
        let levels = ["", "avx512vl", "fma"].map(without);
        assert_eq!(levels, [CpuLevel::V4, CpuLevel::V3, CpuLevel::V2]);
    }

    #[tokio::test]
    async fn tcg_offers_x86_64_v3_and_hides_host_cpu_vendor() {
        let cpu = probe(Path::new("qemu-system-x86_64"), Accelerator::Tcg).await.unwrap();
        assert_eq!(cpu.guest, GuestCpu { level: CpuLevel::V3, vendor: None });
        assert!(cpu.protections.iter().eq(REALISM) && cpu.lacks.contains("avx512f"), "{cpu:?}");
    }

    #[test]
    fn mitigation_flags_are_host_flags_filtered_by_cpu_vendor() {
        let offered = |vendor: &str, base: &str| {
            let flags = "pcid ssbd amd-ssbd arch-capabilities mds-no";
            let mut properties: Value =
                base.split(' ').chain(flags.split(' ')).map(|it| (it, true)).collect();
            (properties["vendor"], properties["smap"]) = (vendor.into(), false.into());
            Vec::from_iter(protections(&properties)).join(" ")
        };
        assert_eq!(offered("GenuineIntel", BASE), "arch-capabilities mds-no pcid ssbd");
        assert_eq!(offered("AuthenticAMD", BASE), "amd-ssbd pcid");
        assert_eq!(offered("AuthenticAMD", "pni"), "");
    }
}
