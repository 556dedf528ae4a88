//! Runs `qemu-storage-daemon` to open a volume disk that no VM has open.
//!
//! ```text
//! <run>/disks/<volume>/      sockets, pid file, output
//! ```
//!
//! Guarantees:
//! - The daemon locks the disk as a VM does, and closes it cleanly, even on drop.
//! - A daemon left by a previous node process is stopped when it is found.
//! - It has its own control group, and keeps only the capability to open disks of any owner.
//!
//! The daemon cannot switch to another user, so a disk's header is checked before the disk is
//! opened.

use super::command_line::{self, NetworkBackend, UserNetwork};
use super::confinement::{self, ProcessConfinement};
use super::jail::Jail;
use super::open_disk::{DiskOwnerProcess, QemuDisk};
use super::running::{GRACEFUL_EXIT_TIMEOUT, QemuVm};
use super::start::{in_use, launch, validate_disk_headers};
use super::{MONITOR_CONNECT_TIMEOUT, QemuOptions, direct_io, process};
use crate::{LaunchError, RunningVm as _, VolumeDisk};
use rustix::process::Signal;
use rustix::thread::CapabilitySet;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

/// A storage daemon that has one disk open.
#[derive(Debug)]
pub struct Daemon {
    process: QemuVm,
    directory: PathBuf,
}

impl Daemon {
    /// Stops the daemon and waits until it has released the disk.
    pub async fn close(&self) {
        self.process.power_off().await;
        self.process.ended().await;
        remove(&self.directory);
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        self.process.terminate();
    }
}

/// Starts a daemon for `disk`. The disk is opened read-only unless `disk.writes` is set.
pub async fn open(
    options: &QemuOptions,
    jail: &Jail,
    disk: &VolumeDisk,
) -> Result<QemuDisk, LaunchError> {
    validate_disk_headers(vec![disk.path()]).await?;
    let (_, direct) = direct_io::open(&disk.path(), disk.writes).await?;
    let name = disk.volume.id.to_string();
    let directory = directories(options.run_directory()).join(&name);
    let orphan = process::find(&directory, &name);
    if orphan.map_err(LaunchError::io("inspect", &directory))?.is_some() {
        return Err(LaunchError::DiskInUse(disk.path()));
    }
    remove(&directory);
    fs::create_dir_all(&directory).map_err(LaunchError::io("make", &directory))?;
    let apart = jail.namespaces_to_unshare(UserNetwork::Restricted, NetworkBackend::None);
    // Add a random suffix to the control group's name, because the previous storage daemon for this
    // volume may still be exiting in its own group.
    let group = format!("berth-volume-{name}-{}", berth_node_base::randomness::word());
    let (confinement, guard) = options.confiner.confine_disk_daemon(group, &directory).await?;
    let rights = Some(CapabilitySet::DAC_OVERRIDE);
    let confined = (ProcessConfinement { apart, rights, ..confinement }, guard);
    let started = launch(
        &options.storage_daemon,
        &directory,
        MONITOR_CONNECT_TIMEOUT,
        confined,
        vec![],
        |listeners| command_line::volumes::storage_daemon(disk, direct, listeners),
    );
    let process = started.await.map_err(|error| in_use(error, &disk.path()))?;
    let daemon = Daemon { process, directory: directory.clone() };
    Ok(QemuDisk {
        monitor: daemon.process.monitor().await.map_err(LaunchError::Monitor)?,
        run_directory: directory,
        serial: disk.volume.id.serial(),
        server: Default::default(),
        process: DiskOwnerProcess::Daemon(Box::new(daemon)),
    })
}

/// Stops the daemons left by a previous node process.
pub async fn sweep(run_directory: &Path) {
    for entry in fs::read_dir(directories(run_directory)).into_iter().flatten().flatten() {
        let directory = entry.path();
        match process::find(&directory, &entry.file_name().to_string_lossy()) {
            Ok(Some(orphan)) => {
                let signalled = orphan.signal(Signal::TERM);
                let ended = tokio::time::timeout(GRACEFUL_EXIT_TIMEOUT, orphan.ended()).await;
                if signalled.is_err() || ended.is_err() {
                    orphan.end().await;
                }
            }
            Ok(None) => {}
            Err(error) => {
                let directory = directory.display();
                tracing::warn!(%directory, %error, "cannot stop an orphaned storage daemon");
            }
        }
        confinement::forget(&directory).await;
        remove(&directory);
    }
}

fn directories(run_directory: &Path) -> PathBuf {
    run_directory.join("disks")
}

fn remove(directory: &Path) {
    match fs::remove_dir_all(directory) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            let directory = directory.display();
            tracing::warn!(%directory, %error, "cannot remove the directory of a storage daemon");
        }
        Ok(()) | Err(_) => {}
    }
}

#[cfg(test)]
mod tests {
    use super::super::confinement::{Cgroups, CgroupsOptions, Confiner};
    use super::super::volumes;
    use super::*;
    use crate::OpenDisk as _;
    use berth_model::{Bytes, HostId};
    use std::sync::Arc;

    /// Runs `work` on its own runtime, to simulate the lifetime of one node process.
    fn node(work: impl Future<Output = ()>) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.unwrap().block_on(work);
    }

    #[test]
    fn daemon_has_one_capability_and_its_cgroup_is_removed_on_close_or_sweep() {
        let root = tempfile::tempdir().unwrap();
        let groups = CgroupsOptions {
            parent: "/".into(),
            host_name: "disk-test".to_owned(),
            host: HostId::from_bytes(rand::random()),
            memory: Bytes::gib(1),
        };
        let groups = Arc::new(Cgroups::open(&groups).unwrap());
        let mut options = QemuOptions::new(PathBuf::new(), root.path().into());
        options.confiner = Confiner::new(Ok(groups.clone()), None);
        let jail = options.jail("7.2").unwrap();
        let disk = volumes::disk(root.path(), 1, Bytes::mib(16));
        fs::create_dir_all(&disk.directory).unwrap();
        for closes in [true, false] {
            node(async {
                volumes::make(&options.disk_tools(), std::slice::from_ref(&disk)).await.unwrap();
                let open = open(&options, &jail, &disk).await.unwrap();
                let name = disk.volume.id.to_string();
                let pid = process::find(&open.run_directory, &name).unwrap().unwrap().pid();
                let read_proc = |file| fs::read_to_string(format!("/proc/{pid}/{file}")).unwrap();
                let (status, group) = (read_proc("status"), read_proc("cgroup"));
                for line in ["CapPrm:\t0000000000000002\n", "NoNewPrivs:\t1\n"] {
                    assert!(status.contains(line), "{status}");
                }
                assert!(group.contains(&format!("/berth-volume-{name}-")), "{group}");
                if closes { open.close().await } else { std::mem::forget(open) }
            });
            if !closes {
                node(sweep(options.run_directory()));
            }
            groups.close();
            let left = groups.directories("").into_iter().find(|group| group.exists());
            assert_eq!(left, None, "a cgroup was not removed");
        }
    }
}
