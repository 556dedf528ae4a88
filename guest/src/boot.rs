//! Early boot: mounts file systems, loads drivers and opens the agent's port.

use crate::devices::{Port, Uevents};
use crate::error::{AgentError, ErrorContext as _};
use crate::power::log_to_console;
use crate::{devices, kernel_limits, modules, network, resolver, syscalls};
use berth_model::guest::AGENT_PORT;
use rustix::mount::{MountFlags, mount};
use rustix::process::{Resource, Rlimit, setrlimit};
use std::ffi::CStr;
use std::fs;

/// The agent's open file limit. Each of up to 1,000 execs needs four descriptors, and the kernel's
/// default for PID 1 is 1,024.
const OPEN_FILES_MAX: u64 = 16 << 10;

/// The descriptors that boot opens for the agent's event loop.
pub struct Machine {
    pub agent: Port,
    pub uevents: Uevents,
    /// A signalfd that becomes readable when a child process of the agent changes state.
    pub signals: rustix::fd::OwnedFd,
}

pub fn boot() -> Result<Machine, AgentError> {
    syscalls::keep_freed_memory();
    mount_kernel_file_systems()?;
    let signals = syscalls::child_signals().during(|| "open a signal descriptor")?;
    let mut uevents = Uevents::open()?;
    modules::load(modules::BOOT)?;
    report_smaller_blocks();
    // An out-of-memory condition in the container must never kill the agent, which would stop the
    // VM.
    fs::write("/proc/self/oom_score_adj", "-1000")
        .during(|| "protect the agent from the OOM killer")?;
    let limit = Rlimit { current: Some(OPEN_FILES_MAX), maximum: Some(OPEN_FILES_MAX) };
    setrlimit(Resource::Nofile, limit).during(|| "set the agent's open file limit")?;
    kernel_limits::lift();
    network::init()?;
    fs::create_dir_all("/run").during(|| "make /run")?;
    // A failure to start the DNS resolver is only logged, because a container can start without it.
    resolver::start().unwrap_or_else(|error| log_to_console(&error.text()));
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

/// Reduces the block size of free page reporting in small VMs. The kernel reports free memory to
/// the host only while 32 blocks are free, and the smallest VMs never have 32 free blocks of the
/// default 2 MiB. Larger VMs keep the default, which avoids splitting the host's huge pages.
fn report_smaller_blocks() {
    const SMALL_VM: u64 = 128 << 20;
    const ORDER: &str = "/sys/module/page_reporting/parameters/page_reporting_order";
    /// Page order for free page reporting in small VMs: blocks of 2^6 pages, or 256 KiB.
    const SMALL_BLOCKS: &str = "6";
    let memory = rustix::system::sysinfo();
    if memory.totalram.saturating_mul(memory.mem_unit.into()) <= SMALL_VM
        && let Err(error) = fs::write(ORDER, SMALL_BLOCKS)
    {
        log_to_console(&format!("freed memory may not be returned to the host: {ORDER}: {error}"));
    }
}
