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
    /// No program gains rights by being executed, whatever its mode bits say.
    pub no_new_privileges: bool,
    /// Further groups of the main process, by name or number.
    pub groups: Vec<String>,
    pub ulimits: Vec<Ulimit>,
    /// By name, with dots: `net.core.somaxconn`.
    pub sysctls: BTreeMap<String, String>,
    /// -1,000 to 1,000.
    pub oom_score_adjustment: i16,
    pub pids_limit: Option<u64>,
    /// Virtual CPUs that it may use, as the kernel writes them: `0-2,4`; empty for all.
    pub cpus: String,
    pub tmpfs: Vec<TmpfsMount>,
    pub read_only_root: bool,
    /// Hidden, and protected from writing; `None` for Docker's own list.
    pub masked_paths: Option<Vec<String>>,
    pub read_only_paths: Option<Vec<String>>,
    /// Lines of /etc/resolv.conf's `options`.
    pub dns_options: Vec<String>,
    /// Process 1 is the agent's: it passes signals on and reaps what the main process leaves.
    pub init: bool,
}

/// Hidden by default, as Docker hides them.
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

/// Protected from writing by default.
pub const READ_ONLY_PATHS: [&str; 5] =
    ["/proc/bus", "/proc/fs", "/proc/irq", "/proc/sys", "/proc/sysrq-trigger"];

/// Docker's own.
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
    /// What is kept of it: nothing for the default, which nearly all container VMs have.
    pub fn boxed(self) -> Option<Box<Confinement>> {
        (self != DEFAULT).then(|| Box::new(self))
    }

    /// The opposite of [`Self::boxed`].
    pub fn of(kept: &Option<Box<Confinement>>) -> &Confinement {
        kept.as_deref().unwrap_or(&DEFAULT)
    }

    /// How much text there is in it, each with its length before it.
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

/// A limit of each process, see `setrlimit(2)`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ulimit {
    pub resource: UlimitResource,
    /// `None` for no limit.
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
    /// With the names that Docker has for them.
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

/// Limits of a container that may change while it runs, within the size of its machine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Limits {
    pub memory: Option<Bytes>,
    /// In thousandths of a CPU; `None` where whole virtual CPUs are their own limit.
    pub cpu: Option<crate::units::MilliCpus>,
    pub pids: Option<u64>,
    /// See [`Confinement::cpus`].
    pub cpus: String,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_is_not_kept_and_comes_back() {
        assert_eq!(Confinement::default().boxed(), None);
        assert_eq!(Confinement::of(&None), &Confinement::default());
        let own = Confinement { read_only_root: true, ..Confinement::default() };
        assert_eq!(Confinement::of(&own.clone().boxed()), &own);
    }
}
