//! A container's settings for its guest kernel: capabilities, limits, sysctls and mounts. The node
//! passes them on unchanged, and the guest agent applies them.
//!
//! The default matches Docker's default for a container without options.

use crate::guest::{Capabilities, TmpfsMount};
use crate::units::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Confinement {
    pub capabilities: Capabilities,
    /// Sets `no_new_privs`: executing a program never grants privileges, even with set-user-ID
    /// bits.
    pub no_new_privileges: bool,
    /// Supplementary groups of the main process, by name or GID.
    pub groups: Vec<String>,
    pub ulimits: Vec<Ulimit>,
    /// Sysctl values by dotted name, such as `net.core.somaxconn`.
    pub sysctls: BTreeMap<String, String>,
    /// The process's `oom_score_adj`, from -1,000 to 1,000.
    pub oom_score_adjustment: i16,
    pub pids_limit: Option<u64>,
    /// The vCPUs that the container may use, in cpuset format such as `0-2,4`. Empty means all.
    pub cpus: String,
    pub tmpfs: Vec<TmpfsMount>,
    pub read_only_root: bool,
    /// Paths to mask. For this field and `read_only_paths`, `None` selects Docker's default list.
    pub masked_paths: Option<Vec<String>>,
    pub read_only_paths: Option<Vec<String>>,
    /// Entries for the `options` line of /etc/resolv.conf.
    pub dns_options: Vec<String>,
    /// Run the agent's init as PID 1 (`--init`). It forwards signals and reaps orphaned processes.
    pub init: bool,
}

/// Docker's default masked paths.
pub const MASKED_PATHS: [&str; 12] = [
    "/proc/asound",
    "/proc/acpi",
    "/proc/interrupts",
    "/proc/kcore",
    "/proc/keys",
    "/proc/latency_stats",
    "/proc/timer_list",
    "/proc/timer_stats",
    "/proc/sched_debug",
    "/proc/scsi",
    "/sys/firmware",
    "/sys/devices/virtual/powercap",
];

/// Docker's default read-only paths.
pub const READ_ONLY_PATHS: [&str; 5] =
    ["/proc/bus", "/proc/fs", "/proc/irq", "/proc/sys", "/proc/sysrq-trigger"];

/// The settings of a Docker container without options.
static DEFAULT: Confinement = Confinement {
    capabilities: Capabilities::DOCKER_DEFAULT,
    no_new_privileges: false,
    groups: Vec::new(),
    ulimits: Vec::new(),
    sysctls: BTreeMap::new(),
    oom_score_adjustment: 0,
    pids_limit: None,
    cpus: String::new(),
    tmpfs: Vec::new(),
    read_only_root: false,
    masked_paths: None,
    read_only_paths: None,
    dns_options: Vec::new(),
    init: false,
};

impl Default for Confinement {
    fn default() -> Self {
        DEFAULT.clone()
    }
}

impl Confinement {
    /// Converts these settings to the form that a `ContainerSpec` stores. The default settings,
    /// which nearly all container VMs use, become `None`.
    pub fn boxed(self) -> Option<Box<Confinement>> {
        (self != DEFAULT).then(|| Box::new(self))
    }

    /// The inverse of [`Self::boxed`].
    pub fn of(stored: &Option<Box<Confinement>>) -> &Confinement {
        stored.as_deref().unwrap_or(&DEFAULT)
    }

    /// Estimates the encoded size of the variable-length fields, including their length prefixes.
    pub fn text_bytes(&self) -> usize {
        let paths = self.masked_paths.iter().chain(&self.read_only_paths).flatten();
        let texts = self.groups.iter().chain(&self.dns_options).chain(paths);
        let mounts = self.tmpfs.iter().map(|mount| mount.path.len() + 64);
        let settings = self.sysctls.iter().map(|(name, value)| name.len() + value.len() + 16);
        texts.map(|text| text.len() + 8).sum::<usize>()
            + mounts.chain(settings).sum::<usize>()
            + self.ulimits.len() * 32
            + self.cpus.len()
    }
}

/// A per-process resource limit. See `setrlimit(2)`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ulimit {
    pub resource: UlimitResource,
    /// The soft limit, or `None` for no limit.
    pub soft: Option<u64>,
    pub hard: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum UlimitResource {
    AddressSpace,
    Core,
    Cpu,
    Data,
    FileSize,
    Locks,
    LockedMemory,
    MessageQueues,
    Nice,
    OpenFiles,
    Processes,
    Resident,
    RealTimePriority,
    RealTimeTime,
    PendingSignals,
    Stack,
}

impl UlimitResource {
    /// All ulimit resources, with Docker's names for them.
    pub const ALL: [(&'static str, UlimitResource); 16] = [
        ("as", UlimitResource::AddressSpace),
        ("core", UlimitResource::Core),
        ("cpu", UlimitResource::Cpu),
        ("data", UlimitResource::Data),
        ("fsize", UlimitResource::FileSize),
        ("locks", UlimitResource::Locks),
        ("memlock", UlimitResource::LockedMemory),
        ("msgqueue", UlimitResource::MessageQueues),
        ("nice", UlimitResource::Nice),
        ("nofile", UlimitResource::OpenFiles),
        ("nproc", UlimitResource::Processes),
        ("rss", UlimitResource::Resident),
        ("rtprio", UlimitResource::RealTimePriority),
        ("rttime", UlimitResource::RealTimeTime),
        ("sigpending", UlimitResource::PendingSignals),
        ("stack", UlimitResource::Stack),
    ];
}

/// Container limits that can be changed at run time, within the size of the VM.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Limits {
    pub memory: Option<Bytes>,
    /// The cgroup's CPU limit, in thousandths of a CPU. `None` if the container has a whole number
    /// of CPUs, because the VM's vCPU count then enforces the limit.
    pub cpu: Option<crate::units::MilliCpus>,
    pub pids: Option<u64>,
    /// The vCPUs that the container may use, in cpuset format. See [`Confinement::cpus`].
    pub cpus: String,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_confinement_is_stored_as_none_and_round_trips() {
        assert_eq!(Confinement::default().boxed(), None);
        assert_eq!(Confinement::of(&None), &Confinement::default());
        let own = Confinement { read_only_root: true, ..Confinement::default() };
        assert_eq!(Confinement::of(&own.clone().boxed()), &own);
    }
}
