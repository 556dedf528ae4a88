//! Control groups for hypervisors: one per process, under one parent group per host. Blocks briefly
//! on the kernel.
//!
//! ```text
//! <parent>/berth-<host name>-<id>/                        cgroup_parent of the configuration
//!     berth-<container>-<epoch>/                          one hypervisor process
//! ```
//!
//! Memory entitlements are recomputed whenever a group is added or removed, and changed values are
//! written. Limits are written once.
//!
//! Guarantees:
//! - [`Cgroups::open`] verifies the setup by creating a group, adding a process and removing the
//!   group.
//! - A group is removed when its process has exited.
//! - Empty groups left by a killed node are removed at the next start.
//! - A limit that the kernel does not support, or that the node may not set, is logged and skipped.

use super::entitlement::{MemoryClaim, entitlements};
use super::hierarchy::{CgroupLimits, CgroupSetting, Hierarchy};
use berth_model::{Bytes, HostId, Shares};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex, PoisonError};

/// Name prefixes of the control groups that berth creates.
const GROUP_PREFIXES: [&str; 2] = ["berth-", "probe-"];
const CONTROLLERS: [&str; 2] = ["cpu", "memory"];
/// The optional controller that limits the number of tasks.
const PIDS_CONTROLLER: &str = "pids";
/// The cgroup v1 file that sets how much memory a VM is entitled to keep when the host is short of
/// memory. Recent kernels accept writes to it but ignore them.
const SOFT_LIMIT: &str = "memory.soft_limit_in_bytes";

/// The reason control groups are unavailable for container VMs.
#[derive(Debug, thiserror::Error)]
pub enum CgroupsError {
    #[error("no control group hierarchy with the cpu and memory controllers is mounted")]
    NoHierarchy,
    #[error("cannot {what} {}", path.display())]
    Io {
        what: &'static str,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("a test process did not appear in control group {}", .0.display())]
    NotJoined(PathBuf),
}

/// The location of the control groups and the resources to divide among them.
#[derive(Clone, Debug)]
pub struct CgroupsOptions {
    /// Absolute path of the parent group within the cgroup hierarchy.
    pub parent: PathBuf,
    pub host_name: String,
    pub host: HostId,
    /// Host memory available to container VMs.
    pub memory: Bytes,
}

/// The control groups of this host's hypervisors.
#[derive(Debug)]
pub struct Cgroups {
    hierarchy: Hierarchy,
    /// The control group that contains all hypervisor groups of this host.
    base: PathBuf,
    memory: Bytes,
    /// Names of the cgroup files for hard limits that this host's kernel lacks or that the node may
    /// not write.
    unsupported_limits: Vec<String>,
    members: Mutex<CgroupMembers>,
}

/// The memory size, reservation and weights of each hypervisor's control group, and the values last
/// written to the groups' control files.
#[derive(Debug, Default)]
struct CgroupMembers {
    claims: BTreeMap<String, MemoryClaim>,
    /// The last value written to each control file.
    written: BTreeMap<PathBuf, String>,
}

/// The control group of one hypervisor process.
#[derive(Debug)]
pub struct Cgroup {
    name: String,
    pub directories: Vec<PathBuf>,
    /// The host's [`Cgroups`] that this group belongs to. `None` for a group that an earlier node
    /// process created under a different parent group.
    manager: Option<Arc<Cgroups>>,
}

impl Cgroups {
    /// Verifies that control groups can be created, and removes unused groups left by a previous
    /// node process.
    pub fn open(options: &CgroupsOptions) -> Result<Cgroups, CgroupsError> {
        let mountinfo = Path::new("/proc/self/mountinfo");
        let mounts = fs::read_to_string(mountinfo).map_err(failed("read", mountinfo))?;
        let mut hierarchy = Hierarchy::find(&mounts).ok_or(CgroupsError::NoHierarchy)?;
        // Include the host id, because two cells that share a physical host may use the same host
        // name.
        let id: String = options.host.as_bytes().iter().map(|byte| format!("{byte:02x}")).collect();
        let name = format!("berth-{}-{id}", options.host_name);
        let base = options.parent.join(name);
        if let Hierarchy::Separate { pids, .. } = &mut hierarchy {
            // With cgroup v1, use the optional pids hierarchy only if a group can be created there.
            // The node may have write access to the cpu and memory hierarchies but not to pids.
            let own = base.strip_prefix("/").unwrap_or(&base);
            *pids = pids.take().filter(|root| fs::create_dir_all(root.join(own)).is_ok());
        }
        let (unbounded, members) = (Vec::new(), Mutex::default());
        let mut groups = Cgroups {
            hierarchy,
            base,
            memory: options.memory,
            unsupported_limits: unbounded,
            members,
        };
        match groups.make_base().and_then(|()| groups.probe()) {
            Ok(unbounded) => groups.unsupported_limits = unbounded,
            Err(error) => {
                groups.close();
                return Err(error);
            }
        }
        if !groups.unsupported_limits.is_empty() {
            let unbounded = groups.unsupported_limits.join(", ");
            tracing::warn!(unbounded, "some hypervisor limits cannot be set on this host");
        }
        let removed = groups.sweep();
        tracing::info!(group = %groups.base.display(), removed,
            "using control groups for container VMs");
        Ok(groups)
    }

    /// Whether the kernel honours each VM's computed share of memory when it reclaims memory under
    /// pressure.
    pub fn enforces_memory_entitlements(&self) -> bool {
        !self.unsupported_limits.iter().any(|name| name == SOFT_LIMIT)
    }

    /// Creates and configures the control group for the hypervisor `name`.
    pub fn make(
        self: &Arc<Self>,
        name: &str,
        claim: MemoryClaim,
        bounds: &CgroupLimits,
    ) -> Result<Cgroup, CgroupsError> {
        let mut members = self.members.lock().unwrap_or_else(PoisonError::into_inner);
        let group = self.base.join(name);
        // Recreate the parent group of all hypervisors, in case another program has removed it.
        self.make_base()?;
        let directories = self.make_directories(&group)?;
        let cgroup = Cgroup { name: name.to_owned(), directories, manager: Some(self.clone()) };
        self.apply_limits(&group, bounds);
        let written =
            (self.hierarchy.member(&group, &claim, claim.size).iter()).try_for_each(write);
        if let Err(error) = written {
            remove_all(&cgroup.directories);
            return Err(error);
        }
        members.claims.insert(name.to_owned(), claim);
        self.distribute_memory(&mut members);
        Ok(cgroup)
    }

    /// Adopts a group that a previous node process created.
    pub fn resume(
        self: &Arc<Self>,
        name: &str,
        claim: MemoryClaim,
        directories: Vec<PathBuf>,
    ) -> Cgroup {
        // Manage the adopted group only if all of its recorded directories are where this node
        // would create them. Some directories may be missing, because an earlier release may have
        // used fewer cgroup hierarchies.
        let own = self.directories(name);
        let ours = directories.iter().all(|directory| own.contains(directory));
        if ours {
            let mut members = self.members.lock().unwrap_or_else(PoisonError::into_inner);
            members.claims.insert(name.to_owned(), claim);
            self.distribute_memory(&mut members);
        }
        Cgroup { name: name.to_owned(), directories, manager: ours.then(|| self.clone()) }
    }

    /// Updates the weights of the hypervisor `name`. Returns its new [`MemoryClaim`] if that
    /// changed.
    pub fn set_shares(&self, name: &str, shares: Shares) -> Option<MemoryClaim> {
        let mut members = self.members.lock().unwrap_or_else(PoisonError::into_inner);
        let claim = members.claims.get_mut(name)?;
        let new_claim = MemoryClaim::new(claim.size, claim.reservation, shares);
        if std::mem::replace(claim, new_claim) == new_claim {
            return None;
        }
        self.distribute_memory(&mut members);
        Some(new_claim)
    }

    /// Returns the directories of the group for the hypervisor `name`, whether or not they exist.
    pub fn directories(&self, name: &str) -> Vec<PathBuf> {
        self.hierarchy.directories(&self.base.join(name))
    }

    /// Removes the host's own group if it is empty. Called at node shutdown.
    pub fn close(&self) {
        for directory in self.hierarchy.directories(&self.base) {
            // Removal fails while the group has children. The next node process then reuses the
            // group.
            let _ = fs::remove_dir(directory);
        }
    }

    fn make_base(&self) -> Result<(), CgroupsError> {
        for directory in self.hierarchy.directories(&self.base) {
            fs::create_dir_all(&directory).map_err(failed("make", &directory))?;
        }
        for file in self.hierarchy.subtree_control_files(&self.base) {
            let on = fs::read_to_string(&file).map_err(failed("read", &file))?;
            let is_off = |name: &str| !on.split_whitespace().any(|word| word == name);
            let missing: Vec<String> = CONTROLLERS
                .iter()
                .filter(|name| is_off(name))
                .map(|name| format!("+{name}"))
                .collect();
            if !missing.is_empty() {
                write(&(file.clone(), missing.join(" ")))?;
            }
            if is_off(PIDS_CONTROLLER) {
                // Ignore a failure to enable the pids controller, which is optional. `probe` later
                // detects that the thread limit does not work.
                let _ = write(&(file, format!("+{PIDS_CONTROLLER}")));
            }
        }
        Ok(())
    }

    fn make_directories(&self, group: &Path) -> Result<Vec<PathBuf>, CgroupsError> {
        let directories = self.hierarchy.directories(group);
        for directory in &directories {
            let result = match fs::create_dir(directory) {
                // The directory may be left over from a VM start during which the node was killed.
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
                result => result,
            };
            if let Err(source) = result {
                remove_all(&directories);
                return Err(failed("make", directory)(source));
            }
        }
        Ok(directories)
    }

    /// Writes the hard limits of a hypervisor's group, ignoring failures. A write can fail because
    /// an ancestor group has a lower limit, and that lower limit then applies.
    fn apply_limits(&self, group: &Path, bounds: &CgroupLimits) {
        let mut values = self.hierarchy.bounds(group, bounds);
        values.retain(|(file, _)| !self.unsupported_limits.iter().any(|name| file.ends_with(name)));
        for error in values.iter().filter_map(|value| write(value).err()) {
            let error = berth_node_base::error_chain::with_causes(&error);
            tracing::debug!(
                error,
                "cannot set a hypervisor limit; the parent group's limit applies"
            );
        }
    }

    /// Creates a test group, adds a process and removes both. Returns the names of the limit files
    /// that do not work.
    fn probe(&self) -> Result<Vec<String>, CgroupsError> {
        let name = format!("probe-{}", berth_node_base::randomness::word());
        let group = self.base.join(&name);
        let directories = self.make_directories(&group)?;
        let self_test_result = self.self_test(&group, &name, &directories);
        let bounds = CgroupLimits { memory: Bytes::gib(1), processors: 1, threads: 100 };
        let mut unbounded = self.hierarchy.bounds(&group, &bounds);
        unbounded.retain(|value| write(value).is_err());
        let soft_limits = directories
            .iter()
            .map(|directory| (directory.join(SOFT_LIMIT), bounds.memory.0.to_string()));
        unbounded.extend(soft_limits.filter(|value| value.0.exists() && !write_and_verify(value)));
        remove_all(&directories);
        self_test_result?;
        let names = unbounded.iter().filter_map(|(file, _)| file.file_name());
        let mut names: Vec<_> = names.map(|name| name.to_string_lossy().into_owned()).collect();
        if let Hierarchy::Separate { pids: None, .. } = &self.hierarchy {
            names.push("pids.max".to_owned());
        }
        Ok(names)
    }

    fn self_test(
        &self,
        group: &Path,
        name: &str,
        directories: &[PathBuf],
    ) -> Result<(), CgroupsError> {
        let size = Bytes::mib(64);
        let claim = MemoryClaim { size, reservation: size, cpu_weight: 200, memory_weight: 200 };
        self.hierarchy.member(group, &claim, size).iter().try_for_each(write)?;
        // `cat` runs until its stdin is closed below.
        let mut child = Command::new("cat")
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .map_err(failed("run", Path::new("cat")))?;
        let joined = directories.iter().try_for_each(|directory| {
            write(&(directory.join("cgroup.procs"), child.id().to_string()))
        });
        let proc_file = PathBuf::from(format!("/proc/{}/cgroup", child.id()));
        let memberships = fs::read_to_string(&proc_file).map_err(failed("read", &proc_file));
        drop(child.stdin.take());
        child.wait().map_err(failed("wait for", Path::new("cat")))?;
        joined?;
        if memberships?.matches(name).count() < directories.len() {
            return Err(CgroupsError::NotJoined(group.to_owned()));
        }
        Ok(())
    }

    /// Removes unused groups and returns their number. The kernel refuses to remove a group that is
    /// in use.
    fn sweep(&self) -> usize {
        let mut removed = 0;
        for directory in self.hierarchy.directories(&self.base) {
            for entry in fs::read_dir(&directory).into_iter().flatten().flatten() {
                let name = entry.file_name();
                let ours =
                    GROUP_PREFIXES.iter().any(|prefix| name.to_string_lossy().starts_with(prefix));
                if ours && fs::remove_dir(entry.path()).is_ok() {
                    removed += 1;
                }
            }
        }
        removed
    }

    /// Recomputes the memory entitlements of all groups and writes the values that changed.
    fn distribute_memory(&self, members: &mut CgroupMembers) {
        let claims: Vec<MemoryClaim> = members.claims.values().copied().collect();
        let shares = entitlements(self.memory, &claims);
        let mut values = self.hierarchy.parent_settings(&self.base, &claims, &shares);
        for (name, (claim, share)) in members.claims.keys().zip(claims.iter().zip(&shares)) {
            values.extend(self.hierarchy.member(&self.base.join(name), claim, *share));
        }
        let mut written = BTreeMap::new();
        for value in values {
            if members.written.get(&value.0) != Some(&value.1)
                && let Err(error) = write(&value)
            {
                let error = berth_node_base::error_chain::with_causes(&error);
                tracing::warn!(
                    error,
                    "cannot update a container VM's memory entitlement; the \
                    previous value applies"
                );
                continue;
            }
            written.insert(value.0, value.1);
        }
        members.written = written;
    }
}

impl Cgroup {
    /// Wraps a group that a previous node process created and that this process does not manage.
    pub fn of_another_node(name: &str, directories: Vec<PathBuf>) -> Cgroup {
        Cgroup { name: name.to_owned(), directories, manager: None }
    }

    /// Opens the group's `cgroup.procs` files. A process joins the group by writing `0` to each.
    pub fn open_procs_files(&self) -> Result<Vec<File>, CgroupsError> {
        let open = |directory: &PathBuf| {
            let path = directory.join("cgroup.procs");
            File::options().write(true).open(&path).map_err(failed("open", &path))
        };
        self.directories.iter().map(open).collect()
    }

    /// Removes the group. Call this after its process has exited.
    pub fn remove(self) {
        match &self.manager {
            None => remove_all(&self.directories),
            Some(groups) => {
                let mut members = groups.members.lock().unwrap_or_else(PoisonError::into_inner);
                remove_all(&self.directories);
                members.claims.remove(&self.name);
                groups.distribute_memory(&mut members);
            }
        }
    }
}

/// Removes the directories of a group whose process has exited.
pub fn remove_all(directories: &[PathBuf]) {
    for directory in directories {
        match fs::remove_dir(directory) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                // Only warn: the node retries the removal at its next start.
                tracing::warn!(group = %directory.display(), %error, "cannot remove control group");
            }
            Ok(()) | Err(_) => {}
        }
    }
}

/// Writes a setting and returns whether it reads back unchanged.
fn write_and_verify(value: &CgroupSetting) -> bool {
    write(value).is_ok() && fs::read_to_string(&value.0).is_ok_and(|read| read.trim() == value.1)
}

fn write((path, text): &CgroupSetting) -> Result<(), CgroupsError> {
    // Never create the file: a missing file means that the kernel does not support the setting.
    let opened = File::options().write(true).open(path);
    opened.and_then(|mut file| file.write_all(text.as_bytes())).map_err(failed("write", path))
}

fn failed(what: &'static str, path: &Path) -> impl FnOnce(io::Error) -> CgroupsError + use<> {
    let path = path.to_owned();
    move |source| CgroupsError::Io { what, path, source }
}
