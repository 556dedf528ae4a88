//! Checks of the CPU: the host's vulnerabilities and SMT, and the protections that guests get.

use super::{DoctorFinding, ok, warning};
use berth_cli_base::config::NodeConfig;
use berth_model::cluster::cpu::{CpuLevel, split_flags};
use berth_node_hypervisor::qemu::{self, AcceleratorChoice};
use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

/// Checks the host's CPU vulnerabilities and SMT. `sysfs` is normally `/sys/devices/system/cpu`.
pub fn of_host(sysfs: &Path) -> [DoctorFinding; 2] {
    let entries = fs::read_dir(sysfs.join("vulnerabilities")).into_iter().flatten().flatten();
    let unmitigated = entries.filter(|entry| {
        fs::read_to_string(entry.path()).is_ok_and(|it| it.to_lowercase().contains("vulnerable"))
    });
    let unmitigated: BTreeSet<String> =
        unmitigated.map(|it| it.file_name().display().to_string()).collect();
    let flaws = match unmitigated.is_empty() {
        true => ok("cpu flaws", "the kernel reports none without a mitigation"),
        false => warning(
            "cpu flaws",
            format!("not fully mitigated: {}", Vec::from_iter(unmitigated).join(", ")),
            "update the microcode and the kernel, and do not boot with mitigations=off",
        ),
    };
    let smt = match fs::read_to_string(sysfs.join("smt/active")).is_ok_and(|it| it.trim() == "1") {
        true => warning(
            "smt",
            "active, so VMs of different tenants can share a core",
            "if tenants distrust each other, boot with nosmt",
        ),
        false => ok("smt", "not active"),
    };
    [flaws, smt]
}

/// Checks the CPU protections that guests get. Returns `None` without KVM, or if no guest has
/// started yet.
pub async fn of_guests(node: &NodeConfig) -> Option<DoctorFinding> {
    let model = qemu::last_cpu_model(&node.state_directory)?;
    if node.accelerator == AcceleratorChoice::Tcg {
        return None;
    }
    let offered = qemu::kvm_protections(&node.qemu).await.ok().filter(|it| !it.is_empty())?;
    Some(compare(&model, &offered, &node.cluster))
}

fn compare(model: &str, offered: &BTreeSet<String>, cluster: &str) -> DoctorFinding {
    const CHECK: &str = "guest cpu";
    let (name, flags) = split_flags(model);
    let level = CpuLevel::named(name).or((name == CpuLevel::V2.model()).then_some(CpuLevel::V2));
    // Compare the guest's CPU protections with the host's only if the guest uses one of berth's CPU
    // levels. Any other QEMU CPU model defines its own protections.
    let Some(level) = level else { return ok(CHECK, model) };
    let is_enabled = |flag: &&String| flags.split(",+").any(|it| split_flags(it).0 == *flag);
    let missing: Vec<&str> =
        offered.iter().filter(|it| !is_enabled(it)).map(String::as_str).collect();
    if missing.is_empty() {
        return ok(CHECK, format!("{name}, with all protections of this host"));
    }
    warning(
        CHECK,
        format!("the last guest lacked {}, which this host has", missing.join(", ")),
        format!(
            "to give guests those that all hosts have, run `berth policy set {cluster} --cpu-model \
             {level}`, and then the same with `--cpu-model auto`"
        ),
    )
}

#[cfg(test)]
mod tests {
    use super::super::Level;
    use super::*;

    #[test]
    fn protections_missing_from_guest_cpu_are_listed() {
        let offered = ["pcid", "smap", "smep"].map(str::to_owned).into();
        let found = |model| compare(model, &offered, "east");
        assert!(found("x86-64-v3,+pcid,-aes").found.contains("lacked smap, smep,"));
        let levels = ["Nehalem", "Nehalem,+pcid,+smap,+smep", "EPYC"].map(|it| found(it).level);
        assert_eq!(levels, [Level::Warning, Level::Ok, Level::Ok]);
    }

    #[test]
    fn unmitigated_vulnerabilities_and_smt_are_reported() {
        let sysfs = tempfile::tempdir().unwrap();
        assert_eq!(of_host(sysfs.path()).map(|it| it.level), [Level::Ok; 2]);
        for (file, text) in [
            ("vulnerabilities/mds", "Mitigation: Clear CPU buffers; SMT vulnerable\n"),
            ("vulnerabilities/meltdown", "Mitigation: PTI\n"),
            ("smt/active", "1\n"),
        ] {
            fs::create_dir_all(sysfs.path().join(file).parent().unwrap()).unwrap();
            fs::write(sysfs.path().join(file), text).unwrap();
        }
        let [flaws, smt] = of_host(sysfs.path());
        assert_eq!((flaws.found.as_str(), smt.level), ("not fully mitigated: mds", Level::Warning));
    }
}
