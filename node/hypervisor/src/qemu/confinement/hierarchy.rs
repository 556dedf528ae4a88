//! Paths and file contents of the kernel's control groups. Pure.
//!
//! Two layouts are supported: one unified tree (cgroup v2), and one tree per controller (cgroup
//! v1). If both are mounted, v1 is used when it has the cpu and memory controllers.

use super::entitlement::MemoryClaim;
use berth_model::Bytes;
use berth_node_base::mounts;
use std::path::{Path, PathBuf};

/// Default `cpu.shares` in cgroup v1, equivalent to a weight of 100.
const SHARES_DEFAULT: u64 = 1024;
const SHARES_MIN: u64 = 2;
const SHARES_MAX: u64 = 262_144;
const WEIGHT_DEFAULT: u64 = 100;
const WEIGHT_MAX: u64 = 10_000;
/// CPU quota period in microseconds. This is the default in both cgroup versions.
const CPU_PERIOD: u64 = 100_000;

/// Mount points of the hierarchies that have the cpu, memory and pids controllers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Hierarchy {
    /// cgroup v1. Controllers that share a hierarchy have the same path. The pids controller is
    /// optional.
    Separate { cpu: PathBuf, memory: PathBuf, pids: Option<PathBuf> },
    /// cgroup v2.
    Unified(PathBuf),
}

/// The hard resource limits of a hypervisor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CgroupLimits {
    pub memory: Bytes,
    pub processors: u64,
    pub threads: u64,
}

/// A control file of a group and the value to write to it.
pub type CgroupSetting = (PathBuf, String);

impl Hierarchy {
    /// Finds the hierarchy in the contents of `/proc/self/mountinfo`.
    pub fn find(mountinfo: &str) -> Option<Hierarchy> {
        let (mut cpu, mut memory, mut pids, mut unified) = (None, None, None, None);
        for mount in mounts::parse(mountinfo) {
            let (point, has) = (mount.point.clone(), |controller| mount.has(controller));
            match mount.kind.as_str() {
                "cgroup2" => drop(unified.get_or_insert(point)),
                "cgroup" => {
                    if has("cpu") {
                        cpu.get_or_insert(point.clone());
                    }
                    if has("pids") {
                        pids.get_or_insert(point.clone());
                    }
                    if has("memory") {
                        memory.get_or_insert(point);
                    }
                }
                _ => {}
            }
        }
        match (cpu, memory, unified) {
            (Some(cpu), Some(memory), _) => Some(Hierarchy::Separate { cpu, memory, pids }),
            (_, _, Some(unified)) => Some(Hierarchy::Unified(unified)),
            (Some(_), None, None) | (None, _, None) => None,
        }
    }

    /// Returns the directory of `group` in every hierarchy, without duplicates.
    pub fn directories(&self, group: &Path) -> Vec<PathBuf> {
        let group = group.strip_prefix("/").unwrap_or(group);
        let roots = match self {
            Hierarchy::Unified(root) => vec![root],
            Hierarchy::Separate { cpu, memory, pids } => {
                [cpu, memory].into_iter().chain(pids).collect()
            }
        };
        let mut directories = Vec::new();
        for directory in roots.into_iter().map(|root| root.join(group)) {
            if !directories.contains(&directory) {
                directories.push(directory);
            }
        }
        directories
    }

    /// Returns the hard-limit settings for a container VM's group. A kernel may not support all of
    /// them.
    pub fn bounds(&self, group: &Path, bounds: &CgroupLimits) -> Vec<CgroupSetting> {
        let group = group.strip_prefix("/").unwrap_or(group);
        let quota = bounds.processors.saturating_mul(CPU_PERIOD);
        let (memory, threads) = (bounds.memory.0.to_string(), bounds.threads.to_string());
        match self {
            Hierarchy::Unified(root) => {
                let group = root.join(group);
                vec![
                    (group.join("cpu.max"), format!("{quota} {CPU_PERIOD}")),
                    (group.join("memory.max"), memory),
                    (group.join("pids.max"), threads),
                ]
            }
            Hierarchy::Separate { cpu, memory: tree, pids } => {
                let mut values = vec![
                    (cpu.join(group).join("cpu.cfs_quota_us"), quota.to_string()),
                    (tree.join(group).join("memory.limit_in_bytes"), memory),
                ];
                if let Some(pids) = pids {
                    values.push((pids.join(group).join("pids.max"), threads));
                }
                values
            }
        }
    }

    /// Returns the cgroup settings for a container VM's weights and memory. `entitled` is the VM's
    /// share of the host's memory when memory is scarce.
    pub fn member(&self, group: &Path, claim: &MemoryClaim, entitled: Bytes) -> Vec<CgroupSetting> {
        let weight = u64::from(claim.cpu_weight).clamp(1, WEIGHT_MAX);
        let reservation = claim.reservation.min(claim.size);
        self.values(group, weight, reservation, entitled.max(reservation))
    }

    /// Returns the cgroup settings for the parent group of all container VMs. The parent gets the
    /// sum of the VMs' weights and memory shares, so that the VMs compete with the host's other
    /// processes as if their groups were not nested.
    pub fn parent_settings(
        &self,
        group: &Path,
        claims: &[MemoryClaim],
        entitled: &[Bytes],
    ) -> Vec<CgroupSetting> {
        let weight = claims.iter().map(|claim| u64::from(claim.cpu_weight)).sum::<u64>();
        let reserved = claims.iter().map(|claim| claim.reservation.min(claim.size)).sum();
        let mut values = self.values(
            group,
            weight.max(WEIGHT_DEFAULT),
            reserved,
            entitled.iter().copied().sum::<Bytes>().max(reserved),
        );
        if let Hierarchy::Separate { .. } = self {
            // Omit the cgroup v1 soft limit on the parent group. It would make the kernel reclaim
            // memory from all VMs alike, ignoring each VM's own soft limit.
            values.retain(|(file, _)| !file.ends_with("memory.soft_limit_in_bytes"));
        }
        values
    }

    fn values(
        &self,
        group: &Path,
        weight: u64,
        reserved: Bytes,
        entitled: Bytes,
    ) -> Vec<CgroupSetting> {
        let group = group.strip_prefix("/").unwrap_or(group);
        match self {
            Hierarchy::Unified(root) => {
                let group = root.join(group);
                vec![
                    (group.join("cpu.weight"), weight.clamp(1, WEIGHT_MAX).to_string()),
                    (group.join("memory.min"), reserved.0.to_string()),
                    (group.join("memory.low"), entitled.0.to_string()),
                ]
            }
            Hierarchy::Separate { cpu, memory, pids: _ } => {
                let shares = weight.saturating_mul(SHARES_DEFAULT) / WEIGHT_DEFAULT;
                let shares = shares.clamp(SHARES_MIN, SHARES_MAX);
                vec![
                    (cpu.join(group).join("cpu.shares"), shares.to_string()),
                    (memory.join(group).join("memory.soft_limit_in_bytes"), entitled.0.to_string()),
                ]
            }
        }
    }

    /// Returns the `cgroup.subtree_control` files from the root down to `group`, in which the
    /// controllers must be enabled. Empty for cgroup v1.
    pub fn subtree_control_files(&self, group: &Path) -> Vec<PathBuf> {
        let Hierarchy::Unified(root) = self else { return Vec::new() };
        let group = group.strip_prefix("/").unwrap_or(group);
        let mut ancestors: Vec<&Path> = group.ancestors().collect();
        ancestors.reverse();
        ancestors.into_iter().map(|part| root.join(part).join("cgroup.subtree_control")).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HYBRID: &str = "\
        31 23 0:28 / /sys/fs/cgroup rw,relatime - tmpfs tmpfs rw,mode=755\n\
        32 31 0:29 / /sys/fs/cgroup/cpu,cpuacct rw,relatime - cgroup cgroup rw,cpu,cpuacct\n\
        35 31 0:32 / /sys/fs/cgroup/mem\\040ory rw,relatime - cgroup cgroup rw,memory\n\
        36 31 0:33 / /sys/fs/cgroup/pids rw,relatime - cgroup cgroup rw,pids\n\
        41 31 0:38 / /sys/fs/cgroup/unified rw,relatime - cgroup2 cgroup2 rw\n";
    const UNIFIED: &str = "\
        25 20 0:22 / /sys/fs/cgroup rw,nosuid shared:4 - cgroup2 cgroup2 rw,memory_recursiveprot\n";

    fn claim() -> MemoryClaim {
        let (size, reservation) = (Bytes::mib(256), Bytes::mib(64));
        MemoryClaim { size, reservation, cpu_weight: 250, memory_weight: 100 }
    }

    fn values(hierarchy: &Hierarchy, entitled: Bytes) -> Vec<(String, String)> {
        let values = hierarchy.member(Path::new("/berth-a/vm"), &claim(), entitled);
        values.into_iter().map(|(file, text)| (file.display().to_string(), text)).collect()
    }

    #[test]
    fn cgroup_v1_is_preferred_if_it_has_cpu_and_memory_controllers() {
        let found = Hierarchy::find(HYBRID).unwrap();
        let (cpu, memory) = ("/sys/fs/cgroup/cpu,cpuacct", "/sys/fs/cgroup/mem ory");
        let pids = Some("/sys/fs/cgroup/pids".into());
        assert_eq!(found, Hierarchy::Separate { cpu: cpu.into(), memory: memory.into(), pids });
        let without_memory: Vec<&str> =
            HYBRID.lines().filter(|line| !line.contains("memory")).collect();
        let found = Hierarchy::find(&without_memory.join("\n")).unwrap();
        assert_eq!(found, Hierarchy::Unified("/sys/fs/cgroup/unified".into()));
        assert_eq!(Hierarchy::find("1 2 0:3 / / rw - ext4 /dev/a rw"), None);
    }

    #[test]
    fn cgroup_v2_settings_include_cpu_weight_memory_min_and_memory_low() {
        let found = Hierarchy::find(UNIFIED).unwrap();
        let file = |name: &str, text: u64| (format!("/sys/fs/cgroup/{name}"), text.to_string());
        assert_eq!(
            values(&found, Bytes::mib(128)),
            [
                file("berth-a/vm/cpu.weight", 250),
                file("berth-a/vm/memory.min", 64 << 20),
                file("berth-a/vm/memory.low", 128 << 20),
            ]
        );
        let subtree_control_files = found.subtree_control_files(Path::new("/slice/berth-a"));
        let lines: Vec<_> =
            subtree_control_files.iter().map(|path| path.display().to_string()).collect();
        assert_eq!(
            lines,
            ["", "slice/", "slice/berth-a/"]
                .map(|part| format!("/sys/fs/cgroup/{part}cgroup.subtree_control"))
        );
    }

    #[test]
    fn cgroup_v1_settings_have_shares_and_soft_limit_of_at_least_reservation() {
        let hierarchy = Hierarchy::Separate { cpu: "/c".into(), memory: "/m".into(), pids: None };
        let expected = [
            ("/c/berth-a/vm/cpu.shares".to_owned(), "2560".to_owned()),
            ("/m/berth-a/vm/memory.soft_limit_in_bytes".to_owned(), (64_u64 << 20).to_string()),
        ];
        assert_eq!(values(&hierarchy, Bytes::mib(1)), expected);
        let parent_settings =
            hierarchy.parent_settings(Path::new("/berth-a"), &[claim(), claim()], &[]);
        assert_eq!(parent_settings, [(PathBuf::from("/c/berth-a/cpu.shares"), "5120".to_owned())]);
        assert!(hierarchy.subtree_control_files(Path::new("/berth-a")).is_empty());
    }

    #[test]
    fn hard_limits_use_the_files_of_each_cgroup_version() {
        let bounds = CgroupLimits { memory: Bytes::mib(1), processors: 3, threads: 70 };
        let check = |hierarchy: Hierarchy| {
            let values = hierarchy.bounds(Path::new("/vm"), &bounds);
            let lines = values.iter().map(|(file, text)| format!("{} {text}", file.display()));
            lines.collect::<Vec<_>>()
        };
        assert_eq!(
            check(Hierarchy::Unified("/u".into())),
            ["/u/vm/cpu.max 300000 100000", "/u/vm/memory.max 1048576", "/u/vm/pids.max 70"]
        );
        let (cpu, memory) = (PathBuf::from("/c"), PathBuf::from("/m"));
        assert_eq!(
            check(Hierarchy::Separate { cpu, memory, pids: Some("/p".into()) }),
            [
                "/c/vm/cpu.cfs_quota_us 300000",
                "/m/vm/memory.limit_in_bytes 1048576",
                "/p/vm/pids.max 70",
            ]
        );
    }

    #[test]
    fn co_mounted_controllers_share_one_directory() {
        let (cpu, memory, pids) = ("/c".into(), "/m".into(), Some("/c".into()));
        let hierarchy = Hierarchy::Separate { cpu, memory, pids };
        let directories = hierarchy.directories(Path::new("/a/b"));
        assert_eq!(directories, ["/c/a/b", "/m/a/b"].map(PathBuf::from));
    }
}
