//! Templates: VMs that were booted once, paused and saved, so that clones can start from them.
//!
//! ```text
//! <templates>/<key>/memory        guest memory; each node holds a sealed copy,
//!                                 which its clones map copy-on-write
//! <templates>/<key>/state         the remaining VM state
//! <templates>/<key>/kind.json
//! ```
//!
//! A kind that does not [share memory](TemplateKind::shares_memory) has its memory in `state`.
//!
//! The key covers the virtual hardware, the guest kernel and agent, the hypervisor and the host's
//! boot id. Templates are not synced to disk, so they are valid for one boot only.
//!
//! Guarantees:
//! - A template appears atomically, even if several nodes on one host share the directory.
//! - A template is never modified.
//! - Removing a template does not affect clones that have mapped it.

use super::super::command_line::{self, MachineConfig, MemoryBacking};
use super::super::confinement::ProcessConfinement;
use super::super::migration;
use super::super::process::{self, QemuProcess};
use super::super::qmp::{Monitor, QmpCommand};
use super::kind::TemplateKind;
use super::{CloneFactory, memory_release};
use crate::{LaunchError, MonitorError};
use berth_model::cluster::host::Accelerator;
use std::fs;
use std::os::fd::AsRawFd as _;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicI32;
use std::time::Duration;
use tokio::io::{BufReader, copy_buf};

/// Version of the virtual hardware that templates are built with, and of the state in which their
/// guest is saved. Increment it when either changes, so that existing templates are not reused.
const LAYOUT_VERSION: u32 = 4;
const KIND_FILE: &str = "kind.json";
const MEMORY_FILE: &str = "memory";
const STATE_FILE: &str = "state";
/// Maximum number of templates kept on disk.
const TEMPLATES_MAX: usize = 16;
const COPY_BUFFER: usize = 1 << 20;
const SAVE_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Clone, Debug)]
pub struct Template {
    /// Guest memory in a sealed memfd: readable through any open descriptor, and permanently
    /// write-protected.
    memory: Option<Arc<fs::File>>,
    /// The file with the template VM's saved state. It excludes guest memory if clones map that
    /// from `memory`.
    state: Arc<fs::File>,
    /// The file descriptor number under which the latest clone's QEMU opened `memory`. The next
    /// clone's seccomp filter uses this number; see [`memory_release`].
    pub memory_number: Arc<AtomicI32>,
}

impl Template {
    async fn open(directory: &Path, kind: &TemplateKind) -> Result<Template, LaunchError> {
        let path = directory.join(MEMORY_FILE);
        let source = kind.shares_memory().then(|| path.clone());
        let sealed =
            tokio::task::spawn_blocking(move || source.as_deref().map(sealed).transpose()).await;
        let memory = sealed.unwrap_or_else(|error| Err(std::io::Error::other(error)));
        let memory = memory.map_err(LaunchError::io("read", &path))?.map(Arc::new);
        let path = directory.join(STATE_FILE);
        let state = fs::File::open(&path).map_err(LaunchError::io("read", &path))?.into();
        Ok(Template { memory, state, memory_number: Arc::new(memory_release::UNKNOWN.into()) })
    }

    /// Returns the metadata of the shared memory file and a descriptor for one clone, or `None` if
    /// this template's clones do not share memory.
    pub fn memory(&self) -> std::io::Result<Option<(fs::Metadata, fs::File)>> {
        let Some(memory) = &self.memory else { return Ok(None) };
        Ok(Some((memory.metadata()?, process::move_to_high_fd(&**memory)?.into())))
    }

    /// Opens the saved state for reading from the start. Works even if the template has been
    /// removed.
    pub fn state(&self) -> std::io::Result<BufReader<tokio::fs::File>> {
        let file = fs::File::open(format!("/proc/self/fd/{}", self.state.as_raw_fd()))?;
        Ok(BufReader::with_capacity(COPY_BUFFER, file.into()))
    }
}

/// Copies a file into a sealed memfd. QEMU opens guest memory for writing even for a private
/// mapping, and a compromised QEMU must not be able to modify other guests through it.
fn sealed(path: &Path) -> std::io::Result<fs::File> {
    use rustix::fs::{MemfdFlags, SealFlags, SeekFrom, fcntl_add_seals, memfd_create, seek};
    use std::os::unix::fs::FileExt as _;
    const PAGE: usize = 4096;
    let source = fs::File::open(path)?;
    let flags = MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING;
    let memory = fs::File::from(memfd_create("berth-template", flags)?);
    memory.set_len(source.metadata()?.len())?;
    let (mut buffer, zero_page) = (vec![0; 1 << 20], [0_u8; PAGE]);
    let mut at = 0;
    loop {
        // Skip holes, which make up most of a large memory file.
        at = match seek(&source, SeekFrom::Data(at)) {
            Ok(at) => at,
            Err(rustix::io::Errno::NXIO) => break,
            Err(error) => return Err(error.into()),
        };
        let end = seek(&source, SeekFrom::Hole(at))?;
        while at < end {
            let room = usize::try_from(end - at).unwrap_or(usize::MAX).min(buffer.len());
            let count = source.read_at(&mut buffer[..room], at)?;
            if count == 0 {
                return Err(std::io::ErrorKind::UnexpectedEof.into());
            }
            // Skip zero pages, so that they use no memory.
            for (number, page) in buffer[..count].chunks(PAGE).enumerate() {
                if *page != zero_page[..page.len()] {
                    memory.write_all_at(page, at + (number * PAGE) as u64)?;
                }
            }
            at += count as u64;
        }
    }
    fcntl_add_seals(
        &memory,
        SealFlags::WRITE | SealFlags::SHRINK | SealFlags::GROW | SealFlags::SEAL,
    )?;
    Ok(memory)
}

/// Returns a string that identifies the host's boot, build and virtual hardware. A template is
/// valid only for the same fingerprint. `taps` is included because a tap-backed NIC offers the
/// guest more features.
pub fn host_fingerprint(machine: &MachineConfig, version: &str, taps: bool) -> String {
    let stamp = |path: &Path| {
        use std::os::unix::fs::MetadataExt as _;
        fs::metadata(path).map_or_else(
            |_| "none".to_owned(),
            |file| format!("{}.{}.{}", file.len(), file.mtime(), file.mtime_nsec()),
        )
    };
    let accelerator = match machine.accelerator {
        Accelerator::Kvm => "kvm",
        Accelerator::Tcg => "tcg",
        Accelerator::Simulated => "simulated",
    };
    let (kernel, initramfs) = (stamp(&machine.kernel), stamp(&machine.initramfs));
    let boot = process::boot_id().unwrap_or_default();
    let (kind, network) = (&machine.machine_type, machine.user_network);
    let devices = format!("{network:?} {taps} {}", machine.clones_give_back);
    format!("{LAYOUT_VERSION} {version} {kind} {accelerator} {devices} {kernel} {initramfs} {boot}")
}

/// Returns the directory name for the template of `kind`.
fn key(fingerprint: &str, kind: &TemplateKind) -> String {
    let TemplateKind { vcpus, memory, cpu_model, network } = kind;
    let description = format!("{fingerprint} {vcpus} {} {cpu_model} {network:?}", memory.0);
    // FNV-1a, because the hash must be stable across builds.
    let hash = description.bytes().fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3)
    });
    format!("{}m-{vcpus}c-{hash:016x}", memory.as_mib())
}

/// Removes the oldest templates above the limit. Templates that are already open remain usable.
fn prune(templates: &Path) {
    let mut found: Vec<_> = fs::read_dir(templates)
        .into_iter()
        .flatten()
        .flatten()
        .filter_map(|entry| {
            let modified_at = fs::metadata(entry.path().join(KIND_FILE)).ok()?.modified().ok()?;
            Some((modified_at, entry.path()))
        })
        .collect();
    found.sort();
    for (_, path) in found.iter().rev().skip(TEMPLATES_MAX) {
        if let Err(error) = fs::remove_dir_all(path) {
            tracing::warn!(template = %path.display(), %error, "cannot remove an old template");
        }
    }
}

/// Returns the VM configurations of all templates on disk, including outdated templates. Also
/// deletes the outdated templates, whose host fingerprint differs from `fingerprint`.
pub fn survey(templates: &Path, fingerprint: &str) -> Vec<TemplateKind> {
    let mut kinds = Vec::new();
    for entry in fs::read_dir(templates).into_iter().flatten().flatten() {
        let path = entry.path();
        let Ok(bytes) = fs::read(path.join(KIND_FILE)) else { continue };
        let Ok(kind) = serde_json::from_slice::<TemplateKind>(&bytes) else { continue };
        if entry.file_name().to_str() != Some(&key(fingerprint, &kind))
            && let Err(error) = fs::remove_dir_all(&path)
        {
            tracing::warn!(template = %path.display(), %error, "cannot remove an old template");
        }
        kinds.push(kind);
    }
    kinds
}

impl CloneFactory {
    /// Opens the template for `kind`, creating it if necessary.
    pub async fn template(&self, kind: &TemplateKind) -> Result<Template, LaunchError> {
        let directory = self.templates.join(key(&self.host_fingerprint, kind));
        if directory.join(KIND_FILE).is_file() {
            return Template::open(&directory, kind).await;
        }
        let _lock = self.lock_templates().await?;
        if directory.join(KIND_FILE).is_file() {
            return Template::open(&directory, kind).await;
        }
        let suffix = berth_node_base::randomness::word();
        let staging = self.templates.join(format!(".making.{suffix}"));
        fs::create_dir_all(&staging).map_err(LaunchError::io("make", &staging))?;
        let created = self.make_template(kind, &staging).await;
        let renamed = created.and_then(|()| {
            fs::rename(&staging, &directory).map_err(LaunchError::io("name", &directory))
        });
        // Remove the staging directory if the template could not be created. After a success, the
        // directory was renamed and this does nothing.
        let _ = fs::remove_dir_all(&staging);
        renamed?;
        let template = Template::open(&directory, kind).await;
        prune(&self.templates);
        template
    }

    /// Takes the lock that serializes template creation among the nodes of a host.
    async fn lock_templates(&self) -> Result<fs::File, LaunchError> {
        let path = self.templates.join("lock");
        let wait = {
            let path = path.clone();
            move || {
                let file = fs::File::create(path)?;
                rustix::fs::flock(&file, rustix::fs::FlockOperation::LockExclusive)?;
                Ok(file)
            }
        };
        let lock = tokio::task::spawn_blocking(wait).await;
        lock.unwrap_or_else(|error| Err(std::io::Error::other(error)))
            .map_err(LaunchError::io("lock", &path))
    }

    async fn make_template(&self, kind: &TemplateKind, staging: &Path) -> Result<(), LaunchError> {
        let memory = staging.join(MEMORY_FILE);
        let spare_directory = self.spare_directory()?;
        // The template VM runs at normal priority, because VM starts are waiting for the template.
        let confinement = self.jail.confinement(
            self.machine.user_network,
            kind.network,
            ProcessConfinement::default(),
        );
        let (netdev, files) = self.jail.cables.netdev(kind.network, &spare_directory.path)?;
        let started = self.spawn(&spare_directory.path, confinement, files, |listeners| {
            let memory = if kind.shares_memory() {
                MemoryBacking::Written(&memory)
            } else {
                MemoryBacking::Saved
            };
            let (machine, name) = (&self.machine, &spare_directory.name);
            let mut arguments =
                command_line::template_arguments(machine, kind, name, memory, &netdev, listeners);
            self.jail.enter(&mut arguments);
            arguments
        });
        let (process, monitor) = started.await?;
        let saved = self.save(&process, &monitor, kind, &spare_directory.path, staging).await;
        process.end().await;
        saved?;
        let kind_json = serde_json::to_vec(kind).map_err(std::io::Error::from);
        let path = staging.join(KIND_FILE);
        kind_json
            .and_then(|kind_json| fs::write(&path, kind_json))
            .map_err(LaunchError::io("write", &path))
    }

    async fn save(
        &self,
        process: &QemuProcess,
        monitor: &Monitor,
        kind: &TemplateKind,
        spare_directory: &Path,
        staging: &Path,
    ) -> Result<(), LaunchError> {
        tokio::select! {
            warmed_up = self.warm_up_disks.warm_up(spare_directory, monitor, kind.network) => warmed_up?,
            () = process.ended() => return Err(self.startup_error(spare_directory)),
        }
        let (stream, pass_socket) = migration::socket().map_err(LaunchError::Monitor)?;
        let commands = vec![
            QmpCommand::new("migrate-set-capabilities", super::capabilities()),
            QmpCommand::new(
                "migrate-set-parameters",
                serde_json::json!({ "max-bandwidth": 1_u64 << 40 }),
            ),
            pass_socket,
            QmpCommand::new("migrate", migration::socket_uri()),
        ];
        monitor.execute_all(commands).await.map_err(LaunchError::Monitor)?;
        let path = staging.join(STATE_FILE);
        let write = async {
            let mut file = tokio::fs::File::create(&path).await?;
            copy_buf(&mut BufReader::with_capacity(COPY_BUFFER, stream), &mut file).await
        };
        let write = async { write.await.map_err(LaunchError::io("write", &path)) };
        let migrated =
            async { monitor.wait_for_migration(SAVE_TIMEOUT).await.map_err(LaunchError::Monitor) };
        let saved =
            tokio::time::timeout(SAVE_TIMEOUT, async { tokio::try_join!(write, migrated) }).await;
        saved.unwrap_or(Err(LaunchError::Monitor(MonitorError::Silent(SAVE_TIMEOUT)))).map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::super::NetworkBackend;
    use super::*;
    use berth_model::Bytes;

    fn kind() -> TemplateKind {
        let cpu_model = "Nehalem".to_owned();
        TemplateKind { vcpus: 1, memory: Bytes::mib(128), cpu_model, network: NetworkBackend::User }
    }

    #[test]
    fn sealed_memory_is_readable_but_not_writable() {
        use std::os::unix::fs::FileExt as _;
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("memory");
        let content = [vec![0; 4096], vec![7; 4096], vec![0; 8192]].concat();
        fs::write(&path, &content).unwrap();
        let memory = sealed(&path).unwrap();
        let mut read = vec![1; content.len()];
        memory.read_exact_at(&mut read, 0).unwrap();
        assert_eq!(read, content);
        assert!(memory.write_all_at(b"x", 0).is_err());
        assert!(memory.set_len(1).is_err());
    }

    #[test]
    fn guest_visible_differences_change_template_cache_key() {
        let same = key("a", &kind());
        assert_eq!(key("a", &kind()), same);
        assert!(same.starts_with("128m-1c-"), "{same}");
        let others = [
            key("b", &kind()),
            key("a", &TemplateKind { vcpus: 2, ..kind() }),
            key("a", &TemplateKind { network: NetworkBackend::None, ..kind() }),
            key("a", &TemplateKind { network: NetworkBackend::Switch, ..kind() }),
            key("a", &TemplateKind { cpu_model: "max".to_owned(), ..kind() }),
        ];
        assert!(!others.contains(&same));
    }

    #[test]
    fn template_scan_removes_stale_templates_but_reports_their_configurations() {
        let root = tempfile::tempdir().unwrap();
        for fingerprint in ["now", "before"] {
            let directory = root.path().join(key(fingerprint, &kind()));
            fs::create_dir(&directory).unwrap();
            fs::write(directory.join(KIND_FILE), serde_json::to_vec(&kind()).unwrap()).unwrap();
        }
        assert_eq!(survey(root.path(), "now"), [kind(), kind()]);
        assert_eq!(survey(root.path(), "now"), [kind()]);
        assert!(root.path().join(key("now", &kind())).is_dir());
    }
}
