//! Resource confinement of a hypervisor process: NUMA binding, and a control group with shares and
//! limits.
//!
//! | module | purpose |
//! |---|---|
//! | `numa_binding` | CPU affinity for NUMA nodes |
//! | `cgroups` | creates, updates and removes control groups |
//! | `hierarchy` | control group paths and file contents; pure |
//! | `entitlement` | divides scarce memory; pure |
//!
//! If control groups work, every container VM gets one, because weights are relative to sibling
//! groups. Otherwise a VM that requests shares is refused, and a memory reservation is only
//! scheduler accounting: nothing is preallocated.
//!
//! The limits protect the host from a compromised hypervisor. A healthy one never approaches them,
//! because a container's own limits are enforced inside the guest. The number of vCPUs is fixed and
//! needs no limit, but a process can create any number of threads.
//!
//! The resources created for a process are first recorded in its run directory, so any later node
//! process can release them.

pub(crate) mod cgroups;
pub(crate) mod entitlement;
mod hierarchy;
mod numa_binding;

pub use cgroups::{Cgroups, CgroupsError, CgroupsOptions};
pub use numa_binding::NumaBinding;

use crate::{LaunchError, LaunchPlan};
use berth_metrics::IntGauge;
use berth_model::{Bytes, Shares};
use cgroups::Cgroup;
use entitlement::MemoryClaim;
use hierarchy::CgroupLimits;
use rustix::thread::{CapabilitySet, CpuSet, UnshareFlags};
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

const FILE: &str = "confinement.json";
const FORMAT: u16 = 1;
/// Memory allowed on top of a hypervisor's estimated usage, for worst-case caches and buffers.
/// It also covers the run's output buffer, which a tmpfs charges to the hypervisor.
const HEADROOM: Bytes = Bytes::mib(512);
/// Estimated memory usage of a storage daemon, which opens a disk without a VM.
const DISK_DAEMON_MEMORY: Bytes = Bytes::mib(64);
/// Number of CPUs that a hypervisor's cgroup may use beyond the VM's vCPU count, for disk, network
/// and monitor work.
const EXTRA_CPUS: u64 = 2;
/// Number of threads that a hypervisor's cgroup may have beyond its vCPU threads. QEMU's disk I/O
/// pool alone has 64.
const EXTRA_THREADS: u64 = 256;
/// The `statfs` file system type of tmpfs.
const TMPFS_MAGIC: i64 = 0x0102_1994;

/// Applies NUMA binding and control groups to the hypervisors of a host.
#[derive(Clone, Debug)]
pub struct Confiner {
    /// The host's control groups, or the reason why they are unavailable.
    groups: Result<Arc<Cgroups>, String>,
    gauges: Option<Gauges>,
}

/// Numbers of container VMs that are NUMA-bound and that have a control group.
#[derive(Clone, Debug)]
pub struct Gauges {
    pub bound: IntGauge,
    pub grouped: IntGauge,
}

/// The confinement settings saved in a process's run directory.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct ConfinementRecord {
    format: u16,
    numa: Vec<u16>,
    group: Option<GroupRecord>,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct GroupRecord {
    directories: Vec<PathBuf>,
    claim: MemoryClaim,
}

/// A hypervisor process's control group and its counts in the metrics, both to be released when the
/// process has exited.
#[derive(Debug, Default)]
pub struct ConfinementGuard {
    group: Option<Cgroup>,
    incremented_gauges: Vec<IntGauge>,
}

/// The confinement applied to a process before `exec`.
#[derive(Debug, Default)]
pub struct ProcessConfinement {
    pub processors: Option<CpuSet>,
    /// Open `cgroup.procs` files. A process joins its control group by writing `0` to each.
    pub doors: Vec<File>,
    /// Namespaces to unshare.
    pub apart: Option<UnshareFlags>,
    /// Path on which `/dev/null` is mounted inside the new namespaces.
    pub null_mount: Option<std::ffi::CString>,
    /// Disables transparent huge pages for the process.
    pub small_pages: bool,
    /// The file descriptor on which a seccomp filter makes `fallocate` succeed without effect: that
    /// of a clone's template memory. See [`super::clones::memory_release`].
    pub pretended_holes: Option<std::os::fd::RawFd>,
    /// The capabilities that the process keeps, and its bounding set. `None` keeps all of the
    /// node's capabilities.
    pub rights: Option<CapabilitySet>,
}

impl ProcessConfinement {
    /// Moves a running process into the control group, without changing its CPU affinity. Runs on a
    /// blocking thread, because the kernel takes about 10 ms.
    pub async fn admit(&self, pid: u32) -> io::Result<()> {
        let procs_files =
            self.doors.iter().map(File::try_clone).collect::<io::Result<Vec<File>>>()?;
        let admit = move || -> io::Result<()> {
            for procs_file in &procs_files {
                rustix::io::write(procs_file, pid.to_string().as_bytes())?;
            }
            Ok(())
        };
        let admitted = tokio::task::spawn_blocking(admit).await;
        admitted.unwrap_or_else(|error| Err(io::Error::other(error)))
    }
}

impl Confiner {
    /// Creates a confiner. If control groups are unavailable, logs a warning and works without
    /// them.
    pub fn new(groups: Result<Arc<Cgroups>, CgroupsError>, gauges: Option<Gauges>) -> Confiner {
        let groups = groups.map_err(|error| berth_node_base::error_chain::with_causes(&error));
        if let Err(reason) = &groups {
            tracing::warn!(
                reason,
                "this host cannot enforce CPU or memory shares; run the node as root, or set \
                 `cgroup_parent` to a control group that is delegated to it"
            );
        }
        Confiner { groups, gauges }
    }

    /// Creates a confiner without control groups, for tools and tests.
    pub fn without_groups() -> Confiner {
        Confiner {
            groups: Err("control groups are disabled in this process".to_owned()),
            gauges: None,
        }
    }

    /// Whether this host can enforce CPU weights between container VMs.
    pub fn supports_weights(&self) -> bool {
        self.groups.is_ok()
    }

    /// Removes the host's control group if it is empty. Called at node shutdown.
    pub fn close(&self) {
        if let Ok(groups) = &self.groups {
            groups.close();
        }
    }

    /// Creates the confinement for the process of `plan`. `overhead` is the hypervisor's own memory
    /// usage.
    pub async fn confine(
        &self,
        plan: &LaunchPlan,
        overhead: Bytes,
        binding: Option<&NumaBinding>,
    ) -> Result<(ProcessConfinement, ConfinementGuard), LaunchError> {
        let demand = &plan.spec.demand;
        if demand.shares.any()
            && let Err(reason) = &self.groups
        {
            return Err(LaunchError::NoShares { reason: reason.clone() });
        }
        if demand.shares.memory.is_some()
            && self.groups.as_ref().is_ok_and(|groups| !groups.enforces_memory_entitlements())
        {
            let reason = "memory shares require cgroup v2".to_owned();
            return Err(LaunchError::NoShares { reason });
        }
        let numa = binding.map(NumaBinding::numbers).unwrap_or_default();
        let processors = binding.map(NumaBinding::processors);
        let mut confinement = ProcessConfinement { processors, ..ProcessConfinement::default() };
        let mut guard = ConfinementGuard::default();
        let size = plan.memory + overhead;
        let claim = MemoryClaim::new(size, demand.memory_reservation, demand.shares);
        let (groups, plan) = (self.groups.clone().ok(), plan.clone());
        let record = ConfinementRecord { format: FORMAT, numa, group: None };
        let created = off_thread(move || make(&plan, record, groups, claim)).await?;
        if let Some((group, procs_files)) = created {
            confinement.doors = procs_files;
            guard.group = Some(group);
        }
        self.count(&mut guard, binding.is_some());
        Ok((confinement, guard))
    }

    /// Creates the control group `name` for a storage daemon, if control groups are available.
    pub async fn confine_disk_daemon(
        &self,
        name: String,
        run_directory: &Path,
    ) -> Result<(ProcessConfinement, ConfinementGuard), LaunchError> {
        let Ok(groups) = self.groups.clone() else { return Ok(Default::default()) };
        let run_directory = run_directory.to_owned();
        let created = off_thread(move || {
            let record = ConfinementRecord { format: FORMAT, numa: Vec::new(), group: None };
            let claim = MemoryClaim::new(DISK_DAEMON_MEMORY, Bytes::ZERO, Shares::default());
            let memory = DISK_DAEMON_MEMORY + HEADROOM + dirty_page_limit();
            let bounds = CgroupLimits { memory, processors: EXTRA_CPUS, threads: EXTRA_THREADS };
            make_group(&groups, &name, &run_directory, record, claim, &bounds)
        });
        let (group, procs_files) = created.await?;
        let guard = ConfinementGuard { group: Some(group), incremented_gauges: Vec::new() };
        Ok((ProcessConfinement { doors: procs_files, ..ProcessConfinement::default() }, guard))
    }

    /// Takes over the confinement of the hypervisor process `name`, which was started before the
    /// node restarted.
    pub async fn resume(&self, run_directory: &Path, name: &str) -> ConfinementGuard {
        let (groups, name) = (self.groups.clone().ok(), name.to_owned());
        let path = run_directory.to_owned();
        let found = tokio::task::spawn_blocking(move || {
            let record = read(&path)?;
            let bound = !record.numa.is_empty();
            let group = record.group.map(|GroupRecord { directories, claim }| match groups {
                Some(groups) => groups.resume(&name, claim, directories),
                None => Cgroup::of_another_node(&name, directories),
            });
            Some((bound, group))
        });
        let Some((bound, group)) = found.await.ok().flatten() else {
            return ConfinementGuard::default();
        };
        let mut guard = ConfinementGuard { group, incremented_gauges: Vec::new() };
        self.count(&mut guard, bound);
        guard
    }

    /// Updates the weights of the process `name`, and saves them so that they survive a node
    /// restart.
    pub async fn set_shares(&self, run_directory: &Path, name: &str, shares: Shares) {
        let Ok(groups) = &self.groups else { return };
        let (groups, path, name) = (groups.clone(), run_directory.to_owned(), name.to_owned());
        let set_shares = tokio::task::spawn_blocking(move || {
            let Some(claim) = groups.set_shares(&name, shares) else { return };
            let Some(mut record) = read(&path) else { return };
            record.group = record.group.map(|group| GroupRecord { claim, ..group });
            if let Err(error) = save_record(&path, &record) {
                tracing::warn!(%error,
                    "cannot save a container VM's shares; they revert when the node restarts");
            }
        });
        // Ignore the join error: the blocking task does not panic, so it fails only if the async
        // runtime is shutting down.
        let _ = set_shares.await;
    }

    fn count(&self, guard: &mut ConfinementGuard, bound: bool) {
        let Some(gauges) = &self.gauges else { return };
        if bound {
            guard.incremented_gauges.push(gauges.bound.clone());
        }
        if guard.group.is_some() {
            guard.incremented_gauges.push(gauges.grouped.clone());
        }
        guard.incremented_gauges.iter().for_each(IntGauge::inc);
    }
}

impl ConfinementGuard {
    /// Removes the hypervisor's control group and decrements the gauges that counted it. Call this
    /// after the hypervisor process has exited.
    pub async fn release(self) {
        self.incremented_gauges.iter().for_each(IntGauge::dec);
        if let Some(group) = self.group {
            // Ignore the join error, which occurs only if the async runtime is shutting down. The
            // node then removes the control group at its next start.
            let _ = tokio::task::spawn_blocking(move || group.remove()).await;
        }
    }
}

/// Returns the directories of a run's control group, one per hierarchy. Empty if the run has no
/// group.
pub fn group_directories(run_directory: &Path) -> Vec<PathBuf> {
    let group = read(run_directory).and_then(|record| record.group);
    group.map(|group| group.directories).unwrap_or_default()
}

/// Removes the control group recorded in the run directory of an exited process.
pub async fn forget(run_directory: &Path) {
    let path = run_directory.to_owned();
    let forget = tokio::task::spawn_blocking(move || {
        if let Some(group) = read(&path).and_then(|record| record.group) {
            cgroups::remove_all(&group.directories);
        }
    });
    // Ignore the join error, which occurs only if the async runtime is shutting down. The node then
    // removes the control group at its next start.
    let _ = forget.await;
}

fn make(
    plan: &LaunchPlan,
    record: ConfinementRecord,
    groups: Option<Arc<Cgroups>>,
    claim: MemoryClaim,
) -> Result<Option<(Cgroup, Vec<File>)>, LaunchError> {
    let (name, run_directory) = (plan.name(), &plan.run_directory);
    let Some(groups) = groups else {
        if !record.numa.is_empty() {
            save_record(run_directory, &record)?;
        }
        return Ok(None);
    };
    let bounds = bounds(claim.size, plan);
    make_group(&groups, &name, run_directory, record, claim, &bounds).map(Some)
}

fn make_group(
    groups: &Arc<Cgroups>,
    name: &str,
    run_directory: &Path,
    mut record: ConfinementRecord,
    claim: MemoryClaim,
    bounds: &CgroupLimits,
) -> Result<(Cgroup, Vec<File>), LaunchError> {
    let directories = groups.directories(name);
    record.group = Some(GroupRecord { directories, claim });
    save_record(run_directory, &record)?;
    let group = groups.make(name, claim, bounds).map_err(LaunchError::Group)?;
    match group.open_procs_files() {
        Ok(procs_files) => Ok((group, procs_files)),
        Err(error) => {
            group.remove();
            Err(LaunchError::Group(error))
        }
    }
}

/// Returns the hard limits for a hypervisor whose estimated memory usage is `size`.
fn bounds(size: Bytes, plan: &LaunchPlan) -> CgroupLimits {
    let volumes = plan.volumes.iter().filter(|disk| disk.writes);
    let volumes = volumes.map(|disk| (&disk.directory, disk.volume.size));
    let written = volumes.chain([(&plan.datastore, plan.delta_size)]);
    // Add the sizes of writable disks on tmpfs to the memory limit, because tmpfs files are charged
    // to the cgroup of the process that wrote them for as long as they exist.
    let in_memory = written.filter(|(directory, _)| {
        rustix::fs::statfs(*directory).is_ok_and(|found| found.f_type == TMPFS_MAGIC)
    });
    let disks: Bytes = in_memory.map(|(_, size)| size).sum();
    CgroupLimits {
        // The 1/32 term covers page tables, which grow with the guest's memory.
        memory: size + Bytes(size.0 / 32) + HEADROOM + dirty_page_limit() + disks,
        processors: plan.vcpus + EXTRA_CPUS,
        threads: plan.vcpus + EXTRA_THREADS,
    }
}

/// Returns the kernel's host-wide limit on dirty page cache. A hypervisor's memory limit must allow
/// for this much: dirty pages are charged to the writer's cgroup and cannot be reclaimed
/// immediately, so fast writes could otherwise cause an OOM kill.
fn dirty_page_limit() -> Bytes {
    let setting = |name| {
        let text = fs::read_to_string(Path::new("/proc/sys/vm").join(name)).ok()?;
        text.trim().parse::<u64>().ok().filter(|value| *value > 0)
    };
    let host = rustix::system::sysinfo();
    let total = host.totalram.saturating_mul(host.mem_unit.into());
    let ratio = setting("dirty_ratio").unwrap_or(20).min(100);
    Bytes(setting("dirty_bytes").unwrap_or(total / 100 * ratio))
}

fn save_record(run_directory: &Path, record: &ConfinementRecord) -> Result<(), LaunchError> {
    let path = run_directory.join(FILE);
    let temporary = path.with_extension("making");
    let bytes = serde_json::to_vec(record).map_err(io::Error::from);
    let written = bytes.and_then(|bytes| fs::write(&temporary, bytes));
    written.and_then(|()| fs::rename(&temporary, &path)).map_err(LaunchError::io("write", &path))
}

/// Reads a run's confinement record. Returns `None` if the process was not confined or the record
/// is unusable.
fn read(run_directory: &Path) -> Option<ConfinementRecord> {
    let path = run_directory.join(FILE);
    let bytes = match fs::read(&path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return None,
        Err(error) => {
            tracing::warn!(path = %path.display(), %error,
                "cannot read a container VM's confinement record");
            return None;
        }
    };
    match serde_json::from_slice::<ConfinementRecord>(&bytes) {
        Ok(record) if record.format == FORMAT => Some(record),
        Ok(ConfinementRecord { format, .. }) => {
            tracing::warn!(path = %path.display(), format,
                "ignoring a confinement record from another release of berth");
            None
        }
        Err(error) => {
            tracing::warn!(path = %path.display(), %error,
                "cannot read a container VM's confinement record");
            None
        }
    }
}

async fn off_thread<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, LaunchError> + Send + 'static,
) -> Result<T, LaunchError> {
    match tokio::task::spawn_blocking(work).await {
        Ok(done) => done,
        Err(error) => {
            let source = io::Error::other(error);
            Err(LaunchError::Io { what: "confine", path: PathBuf::new(), source })
        }
    }
}

#[cfg(test)]
mod tests;
