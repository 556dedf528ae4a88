//! Early boot: mounts file systems, loads drivers and opens the agent's port.

use crate::devices::{Port, Uevents};
use crate::error::{AgentError, ErrorContext as _};
use crate::power::say;
use crate::{devices, kernel_limits, modules, network, resolver, syscalls};
use berth_model::guest::AGENT_PORT;
use rustix::mount::{MountFlags, mount};
use rustix::process::{Resource, Rlimit, setrlimit};
use std::ffi::CStr;
use std::fs;

/// Each of a thousand processes beside the main one takes four, and the kernel gives its first process
/// 1,024.
const DESCRIPTORS: u64 = 16 << 10;

/// What the agent works with.
pub struct Machine {
    pub agent: Port,
    pub uevents: Uevents,
    /// Readable when a child has changed state.
    pub signals: rustix::fd::OwnedFd,
}

pub fn boot() -> Result<Machine, AgentError> {
    syscalls::keep_freed_memory();
    mount_kernel_file_systems()?;
    let signals = syscalls::child_signals().during(|| "open a signal descriptor")?;
    let mut uevents = Uevents::open()?;
    modules::load(modules::BOOT)?;
    report_smaller_blocks();
    // Out of memory inside the container must never end the agent, and with it the VM.
    fs::write("/proc/self/oom_score_adj", "-1000")
        .during(|| "protect the agent from the OOM killer")?;
    let limit = Rlimit { current: Some(DESCRIPTORS), maximum: Some(DESCRIPTORS) };
    setrlimit(Resource::Nofile, limit).during(|| "set the agent's open file limit")?;
    kernel_limits::lift();
    network::begin()?;
    fs::create_dir_all("/run").during(|| "make /run")?;
    // A container does not need it to start.
    resolver::start().unwrap_or_else(|trouble| say(&trouble.text()));
    let agent = devices::open_port(AGENT_PORT, &mut uevents)?;
    Ok(Machine { agent, uevents, signals })
}

fn mount_kernel_file_systems() -> Result<(), AgentError> {
    const PLAIN: MountFlags = MountFlags::NOSUID.union(MountFlags::NODEV).union(MountFlags::NOEXEC);
    let mounts: [(&str, &str, MountFlags, &CStr); 4] = [
        ("proc", "/proc", PLAIN, c""),
        ("sysfs", "/sys", PLAIN, c""),
        ("devtmpfs", "/dev", MountFlags::NOSUID, c"mode=0755"),
        ("cgroup2", "/sys/fs/cgroup", PLAIN, c"nsdelegate"),
    ];
    for (kind, target, flags, data) in mounts {
        fs::create_dir_all(target).during(|| format!("create {target}"))?;
        mount(kind, target, kind, flags, data).during(|| format!("mount {target}"))?;
    }
    Ok(())
}

/// The kernel names free memory to the host only while 32 blocks of it are free. Of its usual 2 MiB the smallest
/// machines never have so many; larger ones keep that size, which leaves the host's huge pages whole.
fn report_smaller_blocks() {
    const SMALL_MACHINE: u64 = 128 << 20;
    const ORDER: &str = "/sys/module/page_reporting/parameters/page_reporting_order";
    /// Blocks of 2^6 pages, 256 KiB.
    const SMALL_BLOCKS: &str = "6";
    let memory = rustix::system::sysinfo();
    if memory.totalram.saturating_mul(memory.mem_unit.into()) <= SMALL_MACHINE
        && let Err(error) = fs::write(ORDER, SMALL_BLOCKS)
    {
        say(&format!("freed memory may not be returned to the host: {ORDER}: {error}"));
    }
}
