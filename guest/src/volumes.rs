//! Volume disks. The agent mounts each once, outside the container's view. The container's process
//! then clones the mounts; see `container::volumes`.
//!
//! Guarantees: a volume is unmounted before the container's exit is reported.
//!
//! Does not: mount NFS volumes. An unreachable server blocks the mounting process, which must not
//! be the agent.

use crate::devices::{self, Uevents};
use crate::error::{AgentError, ErrorContext as _};
use crate::exports::Exports;
use crate::modules;
use crate::power::log_to_console;
use crate::syscalls;
use berth_model::files::TREE;
use berth_model::guest::GuestSpec;
use berth_model::ids::VolumeId;
use berth_model::units::Bytes;
use berth_model::volume::{Mount, Volume, VolumeMount, VolumePlace};
use rustix::event::{PollFd, PollFlags, poll};
use rustix::fd::{AsRawFd as _, OwnedFd};
use rustix::fs::{Mode, OFlags, ResolveFlags, openat2};
use rustix::io::Errno;
use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use std::collections::BTreeMap;
use std::ffi::CStr;
use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

/// Directory in the initramfs that holds a mount point for each volume.
pub const VOLUMES: &str = "/volumes";

/// Returns the mount point of a volume, from which the container's process clones the mount.
pub fn home(volume: VolumeId) -> PathBuf {
    Path::new(VOLUMES).join(volume.serial())
}

/// Opens `subpath` within the volume at `top`. Symlinks cannot escape the volume. On the volume of
/// uploaded (pushed) files, an absolute symlink is resolved relative to the root of the pushed
/// tree.
pub fn open_subpath(top: &Path, subpath: &str, is_files_volume: bool) -> Result<OwnedFd, Errno> {
    let flags = OFlags::PATH | OFlags::CLOEXEC;
    let pushed = subpath.strip_prefix(TREE).filter(|it| is_files_volume && it.starts_with('/'));
    let (top, subpath, resolve) = match pushed {
        Some(pushed) => (top.join(TREE), pushed, ResolveFlags::IN_ROOT),
        None => (top.to_owned(), subpath, ResolveFlags::BENEATH),
    };
    let top = rustix::fs::open(top, flags, Mode::empty())?;
    if subpath.is_empty() { Ok(top) } else { openat2(top, subpath, flags, Mode::empty(), resolve) }
}

/// Returns the container's volume mounts, each with the fleet's record of the volume.
pub fn mounts(spec: &GuestSpec) -> Result<Vec<(VolumeMount, Box<Volume>)>, AgentError> {
    let mounts = spec.volumes.iter().filter_map(|text| match Mount::read(text) {
        Mount::Own(_) | Mount::Device(_) | Mount::Copy(_) | Mount::Secret(_) | Mount::Socket(_) => {
            None
        }
        Mount::Unknown(_) => Some(Err(AgentError::new("cannot read a mount; run `berth assets`"))),
        Mount::Volume(mount) => Some(Ok(mount)),
    });
    mounts
        .map(|mount| {
            let mut mount = mount?;
            let volume = mount.found.take().ok_or_else(|| {
                AgentError::new(format!("the node sent no description of {}", mount.volume))
            })?;
            Ok((mount, volume))
        })
        .collect()
}

/// Returns the distinct volumes, each with whether any of its mounts is writable.
pub fn mounted(mounts: &[(VolumeMount, Box<Volume>)]) -> BTreeMap<VolumeId, (&Volume, bool)> {
    let mut mounted = BTreeMap::new();
    for (mount, volume) in mounts {
        let (_, writes) = mounted.entry(mount.volume).or_insert((&**volume, false));
        *writes |= !mount.read_only;
    }
    mounted
}

/// The container's disk volumes.
#[derive(Default)]
pub struct Volumes {
    pub exports: Exports,
    disks: Vec<Disk>,
    /// Pidfds of the child processes that resize the volumes' file systems. Some of these processes
    /// may have exited.
    growing: Vec<OwnedFd>,
}

struct Disk {
    volume: VolumeId,
    name: String,
    device: PathBuf,
    writes: bool,
}

impl Volumes {
    /// Mounts the disk volumes, and loads the NFS modules if needed. If a mount fails, the earlier
    /// volumes stay mounted.
    pub fn mount(&mut self, spec: &GuestSpec, uevents: &mut Uevents) -> Result<(), AgentError> {
        for (volume, writes) in mounted(&mounts(spec)?).into_values() {
            match &volume.place {
                VolumePlace::Disk { .. } => {
                    self.disks.push(Disk::mount(volume, writes, uevents)?);
                    if let Some(directory) = volume.file_disk_directory().filter(|_| writes) {
                        let former = &volume.former_directories();
                        crate::operation::rebase_files(&home(volume.id), directory, former)?;
                    }
                }
                VolumePlace::Nfs { .. } => modules::load(modules::NFS)?,
            }
        }
        Ok(())
    }

    /// Grows a volume's file system to fill its disk, which has reached `size` or soon will. This
    /// can be slow, so it runs in a child process.
    pub fn grow(&mut self, volume: VolumeId, size: Bytes) -> Result<(), AgentError> {
        // Skip a read-only volume. It is grown the next time that it is mounted for writing.
        let Some(disk) = self.disks.iter().find(|disk| disk.volume == volume && disk.writes) else {
            return Ok(());
        };
        let forking = || format!("fork to grow volume {}", disk.name);
        let child = syscalls::fork().during(forking)?;
        if child == 0 {
            if let Err(error) = disk.grow_to(size, &self.growing) {
                log_to_console(&error.text());
            }
            syscalls::exit_now(0);
        }
        let child = i32::try_from(child).ok().and_then(Pid::from_raw);
        let child = child.ok_or(Errno::SRCH).and_then(|pid| pidfd_open(pid, PidfdFlags::empty()));
        self.growing.push(child.during(forking)?);
        Ok(())
    }

    /// Whether `volume` is a disk that is mounted for writing.
    pub fn writes(&self, volume: VolumeId) -> bool {
        self.disks.iter().any(|disk| disk.volume == volume && disk.writes)
    }

    /// Unmounts the volumes, which flushes their writes. Returns the first error.
    pub fn unmount(self) -> Result<(), AgentError> {
        let stopped = self.growing.iter().try_for_each(|process| {
            // Killing a child that is growing a file system is safe: the kernel completes the
            // current resize step, and the container's next start resumes the resize.
            let _it_may_have_ended = pidfd_send_signal(process, Signal::KILL);
            wait_for_exit(process)
        });
        let unmounted: Vec<_> = self
            .disks
            .iter()
            .map(|disk| {
                unmount(home(disk.volume), UnmountFlags::empty())
                    .during(|| format!("unmount volume {}", disk.name))
            })
            .collect();
        unmounted.into_iter().chain([stopped]).collect()
    }
}

impl Disk {
    fn mount(volume: &Volume, writes: bool, uevents: &mut Uevents) -> Result<Disk, AgentError> {
        let device = devices::disk(&volume.id.serial(), uevents)?;
        let disk = Disk { volume: volume.id, name: volume.name.clone(), device, writes };
        let home = home(disk.volume);
        fs::create_dir_all(&home).during(|| format!("create {}", home.display()))?;
        disk.mount_at(&home).during(|| format!("mount volume {} (ext4)", disk.name))?;
        if writes {
            // A failure to grow the file system is only logged: the volume remains usable at its
            // old size.
            disk.grow().unwrap_or_else(|error| log_to_console(&error.text()));
        }
        Ok(disk)
    }

    fn mount_at(&self, home: &Path) -> rustix::io::Result<()> {
        let attempt = |flags: MountFlags, options: &CStr| {
            mount(&self.device, home, "ext4", flags | MountFlags::NOATIME, options)
        };
        if self.writes {
            // `discard` returns the space of deleted files to the datastore.
            return attempt(MountFlags::empty(), c"discard");
        }
        match attempt(MountFlags::RDONLY, c"") {
            // EROFS means that the last writer did not unmount the volume, and that the journal
            // cannot be replayed on this read-only disk. `noload` mounts without replaying it.
            Err(Errno::ROFS) => attempt(MountFlags::RDONLY, c"noload"),
            outcome => outcome,
        }
    }

    /// Waits for the `earlier` resize processes and for the disk to reach `size`, then grows the
    /// file system. Runs in a forked child.
    fn grow_to(&self, size: Bytes, earlier: &[OwnedFd]) -> Result<(), AgentError> {
        let keep_open: Vec<_> = earlier.iter().map(|process| process.as_raw_fd()).collect();
        // Close inherited descriptors: the container would not see EOF on a pipe that this child
        // holds open.
        syscalls::close_all_but(&keep_open).during(|| "close the agent's descriptors")?;
        earlier.iter().try_for_each(wait_for_exit)?;
        let what = format!("the new size of volume {}", self.name);
        Uevents::open()?.wait_for(&what, || Ok((self.size()? >= size.0).then_some(())))?;
        self.grow()
    }

    /// Grows the file system to fill its disk.
    fn grow(&self) -> Result<(), AgentError> {
        let growing = || format!("grow volume {}", self.name);
        let mut superblock = [0; SUPERBLOCK];
        File::open(&self.device)
            .and_then(|device| device.read_exact_at(&mut superblock, SUPERBLOCK as u64))
            .during(growing)?;
        let (blocks, block_size) = geometry(&superblock);
        let disk_blocks = self.size()? / block_size;
        if disk_blocks <= blocks {
            return Ok(());
        }
        let mounted = File::open(home(self.volume)).during(growing)?;
        syscalls::grow_file_system(&mounted, disk_blocks).during(growing)
    }

    /// Returns the size of the block device, in bytes.
    fn size(&self) -> Result<u64, AgentError> {
        const SECTOR: u64 = 512;
        let name = self.device.file_name().unwrap_or_default();
        let path = Path::new("/sys/class/block").join(name).join("size");
        let sectors = fs::read_to_string(&path).during(|| format!("read {}", path.display()))?;
        Ok(sectors.trim().parse::<u64>().unwrap_or(0).saturating_mul(SECTOR))
    }
}

fn wait_for_exit(process: &OwnedFd) -> Result<(), AgentError> {
    poll(&mut [PollFd::new(process, PollFlags::IN)], None)
        .map(drop)
        .during(|| "wait for a volume to grow")
}

/// Both the size and the offset of the ext4 superblock, in bytes.
const SUPERBLOCK: usize = 1024;

/// Returns the block count and block size of an ext4 file system.
fn geometry(superblock: &[u8; SUPERBLOCK]) -> (u64, u64) {
    let number = |at: usize| {
        let [a, b, c, d] = [0, 1, 2, 3].map(|byte| superblock[at + byte]);
        u64::from(u32::from_le_bytes([a, b, c, d]))
    };
    (number(0x4) | number(0x150) << 32, 1024 << number(0x18).min(6))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_system_size_is_read_from_superblock() {
        let mut superblock = [0; SUPERBLOCK];
        superblock[0x4..0x8].copy_from_slice(&7u32.to_le_bytes());
        assert_eq!(geometry(&superblock), (7, 1024));
        superblock[0x18] = 2;
        superblock[0x150] = 1;
        assert_eq!(geometry(&superblock), (7 + (1 << 32), 4096));
    }
}
