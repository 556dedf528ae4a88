//! Checks of the host: QEMU, KVM, the jail, control groups, the watchdog and the clock.

use super::{DoctorFinding, Machine, Stage, failure, ok, warning};
use berth_cli_base::config::{KeeperConfig, NodeConfig};
use berth_cli_base::tools;
use berth_node::keeper::watchdog;
use berth_node::options::HypervisorKind;
use berth_node_base::mounts;
use berth_node_hypervisor::qemu::{self, AcceleratorChoice};
use std::fs;
use std::path::Path;
use std::process::Command;

const QEMU_MIN: (u64, u64) = (7, 2);

pub async fn check(node: &NodeConfig, machine: &Machine, stage: Stage) -> Vec<DoctorFinding> {
    let mut findings = vec![agreement(node, machine)];
    if node.hypervisor == HypervisorKind::Qemu {
        findings.extend([programs(node).await, kvm(node), jail(node), cgroups(node, stage)]);
        findings.extend(super::limits::check(Path::new("/proc/sys")));
        findings.extend(super::cpu::of_host(Path::new("/sys/devices/system/cpu")));
        if stage == Stage::Installed {
            findings.push(assets(&node.assets_directory));
            findings.extend(super::cpu::of_guests(node).await);
        }
    }
    findings.extend(machine.keeper.as_ref().map(watchdog));
    findings
}

fn agreement(node: &NodeConfig, machine: &Machine) -> DoctorFinding {
    const CHECK: &str = "configuration";
    let (Some(keeper), Some(switch)) = (&machine.keeper, &machine.switch) else {
        let fix = "create both files; `berth config example` prints examples";
        return failure(CHECK, "a host needs a valid keeper.toml and switch.toml", fix);
    };
    let locations = |all: &[berth_node_datastore::DatastoreOptions]| {
        all.iter()
            .map(|it| (it.name.clone(), it.path.clone()))
            .collect::<std::collections::BTreeSet<_>>()
    };
    let differences = [
        ("host_id in keeper.toml", keeper.host_id != node.host_id),
        ("run_directory in keeper.toml", keeper.run_directory != node.run_directory),
        ("datastores in keeper.toml", locations(&keeper.datastores) != locations(&node.datastores)),
        ("run_directory in switch.toml", switch.run_directory != node.run_directory),
    ];
    match differences.into_iter().find(|(_, differs)| *differs) {
        Some((key, _)) => {
            failure(CHECK, format!("{key} differs from node.toml"), "make them the same")
        }
        None => ok(CHECK, "node, keeper and switch agree"),
    }
}

async fn programs(node: &NodeConfig) -> DoctorFinding {
    const CHECK: &str = "qemu";
    let configured = [&node.qemu, &node.qemu_img, &node.qemu_storage_daemon, &node.mkfs];
    let configured = configured.map(|program| program.to_string_lossy());
    let mut required = tools::PROGRAMS;
    required
        .iter_mut()
        .zip(&configured)
        .for_each(|((program, _), configured)| *program = configured);
    if let Some((programs, command)) = tools::missing(&required) {
        return failure(CHECK, format!("missing: {programs}"), command);
    }
    match qemu::version(&node.qemu).await {
        Ok(version) => qemu_version(&version),
        Err(error) => failure(CHECK, error.to_string(), "reinstall QEMU"),
    }
}

fn qemu_version(version: &str) -> DoctorFinding {
    let mut numbers = version.split('.').map_while(|number| number.parse().ok());
    match numbers.next().zip(numbers.next()) {
        Some((major, minor)) if (major, minor) >= QEMU_MIN => {
            qemu_bugs(version, (major, minor, numbers.next().unwrap_or(0)))
        }
        Some(_) | None => {
            failure("qemu", format!("QEMU {version} is too old"), "install 7.2 or newer")
        }
    }
}

fn qemu_bugs(name: &str, version: qemu::known_bugs::Version) -> DoctorFinding {
    let effects: Vec<&str> = qemu::known_bugs::of(version).map(|bug| bug.effect).collect();
    if effects.is_empty() {
        return ok("qemu", format!("QEMU {name}"));
    }
    let fix = qemu::known_bugs::of(version).filter_map(|bug| bug.next_fix(version)).max();
    let fix = fix.map_or("a stable release".to_owned(), |(major, minor, micro)| {
        format!("{major}.{minor}.{micro}")
    });
    let found = format!("QEMU {name} has known bugs: {}", effects.join("; "));
    warning("qemu", found, format!("upgrade QEMU to {fix}, and restart or migrate the VMs"))
}

fn kvm(node: &NodeConfig) -> DoctorFinding {
    const CHECK: &str = "kvm";
    if node.accelerator == AcceleratorChoice::Tcg {
        let fix = "remove `accelerator` from node.toml";
        return warning(CHECK, "guests are emulated, which is 10 to 30 times slower", fix);
    }
    let Err(error) = fs::File::options().read(true).write(true).open("/dev/kvm") else {
        let probe = fs::read_to_string(node.state_directory.join("accelerator.json"));
        if node.accelerator == AcceleratorChoice::Probe
            && probe.is_ok_and(|it| it.contains("\"tcg\""))
        {
            let fix = "check `dmesg` and nested virtualisation; then delete accelerator.json in \
                       the node's state_directory and restart the node";
            return warning(CHECK, "no guest booted under KVM, so guests are emulated", fix);
        }
        return ok(CHECK, "/dev/kvm is accessible");
    };
    let cpu = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let fix = if error.kind() == std::io::ErrorKind::PermissionDenied {
        "run the node as root, or add its user to the group kvm"
    } else if cpu.split_whitespace().any(|flag| flag == "vmx" || flag == "svm") {
        "run `modprobe kvm_intel` or `modprobe kvm_amd`, and read `dmesg`"
    } else {
        "enable VT-x or AMD-V in the firmware, or nested virtualisation if this is a VM"
    };
    match node.accelerator {
        AcceleratorChoice::Kvm => failure(CHECK, format!("/dev/kvm: {error}"), fix),
        AcceleratorChoice::Probe | AcceleratorChoice::Tcg => warning(
            CHECK,
            format!("/dev/kvm: {error}; guests are emulated, which is much slower"),
            fix,
        ),
    }
}

fn jail(node: &NodeConfig) -> DoctorFinding {
    const CHECK: &str = "jail";
    let Err(error) = qemu::check_jail(&node.run_directory) else {
        return ok(CHECK, "QEMU runs with its own root directory, user and namespaces");
    };
    let fix = "run the node as root, with all capabilities and outside a container";
    match node.allow_unconfined || !rustix::process::geteuid().is_root() {
        true => warning(CHECK, format!("QEMU is not fully confined: {error}"), fix),
        false => failure(CHECK, error.to_string(), format!("{fix}; or set allow_unconfined=true")),
    }
}

fn cgroups(node: &NodeConfig, stage: Stage) -> DoctorFinding {
    const CHECK: &str = "cgroups";
    let mounts = mounts::here().unwrap_or_default();
    let root = mounts.iter().find(|mount| mount.kind == "cgroup2").map(|mount| &mount.point);
    let has_controllers = |group: &Path| {
        let all = fs::read_to_string(group.join("cgroup.controllers")).unwrap_or_default();
        ["cpu", "memory", "pids"].iter().all(|name| all.split_whitespace().any(|it| it == *name))
    };
    let Some(root) = root.filter(|root| has_controllers(root)) else {
        let fix = "boot with systemd.unified_cgroup_hierarchy=1";
        return warning(CHECK, "cgroup v2 lacks the controllers cpu, memory and pids", fix);
    };
    let parent = &node.cgroup_parent;
    let group = root.join(parent.strip_prefix("/").unwrap_or(parent));
    if stage == Stage::Installed && !has_controllers(&group) {
        let found = format!("{} is missing or lacks controllers", parent.display());
        return warning(CHECK, found, "run `systemctl start berth-vms`, then restart the node");
    }
    if parent == Path::new("/") && Path::new("/run/systemd/system").exists() {
        let fix = format!("set cgroup_parent = \"{}\"", crate::setup::configs::CGROUP);
        return warning(
            CHECK,
            "container VMs are outside systemd's cgroup tree and can starve the services",
            fix,
        );
    }
    ok(CHECK, format!("version 2, in {}", parent.display()))
}

fn assets(directory: &Path) -> DoctorFinding {
    if tools::require_assets(directory).is_err() {
        let found = format!("{} lacks the kernel or the initramfs", directory.display());
        return failure("guest kernel", found, "run `berth assets`");
    }
    let kernel = berth_assets::kernel::Kernel::in_assets(directory);
    ok("guest kernel", kernel.map_or_else(|| directory.display().to_string(), |it| it.release))
}

fn watchdog(keeper: &KeeperConfig) -> DoctorFinding {
    const CHECK: &str = "watchdog";
    let driver_advice = "use a driver such as ipmi_watchdog, with its default parameters";
    let Some(device) = &keeper.watchdog else {
        let fix = "for failover between hosts, set `watchdog` in keeper.toml (--watchdog)";
        return warning(CHECK, "none is configured, so fences are weak", fix);
    };
    // Read the watchdog's attributes without opening the device, which would arm it.
    let (path, identity) = (device.display(), watchdog::attribute(device, "identity"));
    if !device.exists() {
        failure(
            CHECK,
            format!("{path} does not exist"),
            "load its driver, and add the driver to /etc/modules-load.d",
        )
    } else if watchdog::attribute(device, "nowayout") == "1" {
        failure(CHECK, format!("{path} cannot be disarmed"), "load its driver with nowayout=0")
    } else if let Some(weakness) = watchdog::weakness(&identity) {
        warning(CHECK, format!("{weakness}, so fences are weak"), driver_advice)
    } else {
        ok(CHECK, format!("{path} {identity}"))
    }
}

pub fn clock() -> DoctorFinding {
    let mut command = Command::new("timedatectl");
    let output = command.args(["show", "--property=NTPSynchronized", "--value"]).output();
    let fix = "install chrony or systemd-timesyncd";
    match output.ok().as_ref().map(|output| output.stdout.trim_ascii()) {
        Some(b"yes") => ok("clock", "synchronised"),
        Some(b"no") => {
            warning("clock", "not synchronised; certificates and tokens depend on it", fix)
        }
        Some(_) | None => {
            warning("clock", "timedatectl does not report the synchronisation status", fix)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::Level;
    use super::*;

    #[test]
    fn qemu_older_than_7_2_fails_check() {
        let levels = ["6.2.0", "7.1.9", "7.2.0", "10.0.11", "x"].map(|it| qemu_version(it).level);
        assert_eq!(
            levels,
            [Level::Failure, Level::Failure, Level::Warning, Level::Ok, Level::Failure]
        );
    }

    #[test]
    fn qemu_check_names_known_bugs_and_the_release_that_fixes_them() {
        let finding = qemu_version("10.1.2");
        assert!(finding.found.contains("live disk copies are refused"), "{}", finding.found);
        assert!(finding.fix.contains("10.2.4"), "{}", finding.fix);
    }
}
