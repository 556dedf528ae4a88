//! Volume disks. The agent mounts each once, outside the container's view. The container's process
//! then clones the mounts; see `container::volumes`.
//!
//! Guarantees: a volume is unmounted before the container's exit is reported.
//!
//! Does not: mount NFS volumes. An unreachable server blocks the mounting process, which must not
//! be the agent.

use crate::devices::{self, Uevents};
use crate::error::{AgentError, ErrorContext as _};
use crate::modules;
use crate::power::say;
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

/// In the initramfs, with a directory for each volume.
pub const VOLUMES: &str = "/volumes";

/// Where a volume is mounted for the container's process to take it.
pub fn home(volume: VolumeId) -> PathBuf {
    Path::new(VOLUMES).join(volume.serial())
}

/// Opens what a mount with this subpath shows of the volume at `top`. No link leads out of the volume.
/// Among pushed files, an absolute link refers to another pushed path.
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

/// Where and how the container mounts volumes, and what the fleet has of each.
pub fn mounts(spec: &GuestSpec) -> Result<Vec<(VolumeMount, Box<Volume>)>, AgentError> {
    let mounts = spec.volumes.iter().filter_map(|text| match Mount::read(text) {
        Mount::Own(_) | Mount::Device(_) | Mount::Copy(_) => None,
        Mount::Volume(mount) => Some(mount),
    });
    mounts
        .map(|mut mount| {
            let volume = mount.found.take().ok_or_else(|| {
                AgentError::new(format!("the node sent no description of {}", mount.volume))
            })?;
            Ok((mount, volume))
        })
        .collect()
}

/// Each volume once, and whether the container writes it anywhere.
pub fn mounted(mounts: &[(VolumeMount, Box<Volume>)]) -> BTreeMap<VolumeId, (&Volume, bool)> {
    let mut mounted = BTreeMap::new();
    for (mount, volume) in mounts {
        let (_, writes) = mounted.entry(mount.volume).or_insert((&**volume, false));
        *writes |= !mount.read_only;
    }
    mounted
}

/// Those of one container that are disks.
#[derive(Default)]
pub struct Volumes {
    disks: Vec<Disk>,
    /// Processes that have file systems grow, or had.
    growing: Vec<OwnedFd>,
}

struct Disk {
    volume: VolumeId,
    name: String,
    device: PathBuf,
    writes: bool,
}

impl Volumes {
    /// If one fails, those before it are mounted all the same.
    pub fn mount(&mut self, spec: &GuestSpec, uevents: &mut Uevents) -> Result<(), AgentError> {
        for (volume, writes) in mounted(&mounts(spec)?).into_values() {
            match &volume.place {
                VolumePlace::Disk { .. } => {
                    self.disks.push(Disk::mount(volume, writes, uevents)?);
                }
                VolumePlace::Nfs { .. } => modules::load(modules::NFS)?,
            }
        }
        Ok(())
    }

    /// The volume's disk has this size now, or will in a moment: its file system is to fill it. That may
    /// take a while, so a process of its own sees to it.
    pub fn grow(&mut self, volume: VolumeId, size: Bytes) -> Result<(), AgentError> {
        // A volume is grown when it is mounted for writing, so a read-only volume can wait.
        let Some(disk) = self.disks.iter().find(|disk| disk.volume == volume && disk.writes) else {
            return Ok(());
        };
        let forking = || format!("fork to grow volume {}", disk.name);
        let child = syscalls::fork().during(forking)?;
        if child == 0 {
            if let Err(trouble) = disk.grow_to(size, &self.growing) {
                say(&trouble.text());
            }
            syscalls::exit_now(0);
        }
        let child = i32::try_from(child).ok().and_then(Pid::from_raw);
        let child = child.ok_or(Errno::SRCH).and_then(|pid| pidfd_open(pid, PidfdFlags::empty()));
        self.growing.push(child.during(forking)?);
        Ok(())
    }

    /// Whether it is a disk that the container writes.
    pub fn writes(&self, volume: VolumeId) -> bool {
        self.disks.iter().any(|disk| disk.volume == volume && disk.writes)
    }

    /// What was written is on the disks afterwards. Says what could not be unmounted.
    pub fn unmount(self) -> Result<(), AgentError> {
        let stopped = self.growing.iter().try_for_each(|process| {
            // The kernel ends the step that it is at; the next start goes on.
            let _it_may_have_ended = pidfd_send_signal(process, Signal::KILL);
            await_end(process)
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
            // Smaller than wanted, it still has what it had.
            disk.grow().unwrap_or_else(|trouble| say(&trouble.text()));
        }
        Ok(disk)
    }

    fn mount_at(&self, home: &Path) -> rustix::io::Result<()> {
        let attempt = |flags: MountFlags, options: &CStr| {
            mount(&self.device, home, "ext4", flags | MountFlags::NOATIME, options)
        };
        if self.writes {
            // What the container deletes is its datastore's again.
            return attempt(MountFlags::empty(), c"discard");
        }
        match attempt(MountFlags::RDONLY, c"") {
            // The last writer did not unmount the volume, and the journal cannot be replayed on a
            // read-only disk.
            Err(Errno::ROFS) => attempt(MountFlags::RDONLY, c"noload"),
            outcome => outcome,
        }
    }

    /// For the child of a fork: once the disk has the size, and after all who grow something already.
    fn grow_to(&self, size: Bytes, earlier: &[OwnedFd]) -> Result<(), AgentError> {
        let kept: Vec<_> = earlier.iter().map(|process| process.as_raw_fd()).collect();
        // Of a pipe that is open here too, the container would not see the end.
        syscalls::close_all_but(&kept).during(|| "close the agent's descriptors")?;
        earlier.iter().try_for_each(await_end)?;
        let what = format!("the new size of volume {}", self.name);
        Uevents::open()?.wait_for(&what, || Ok((self.size()? >= size.0).then_some(())))?;
        self.grow()
    }

    /// Has the file system fill its disk.
    fn grow(&self) -> Result<(), AgentError> {
        let growing = || format!("grow volume {}", self.name);
        let mut superblock = [0; SUPERBLOCK];
        File::open(&self.device)
            .and_then(|device| device.read_exact_at(&mut superblock, SUPERBLOCK as u64))
            .during(growing)?;
        let (blocks, block_size) = extent(&superblock);
        let room = self.size()? / block_size;
        if room <= blocks {
            return Ok(());
        }
        let mounted = File::open(home(self.volume)).during(growing)?;
        syscalls::grow_file_system(&mounted, room).during(growing)
    }

    /// Of the device, in bytes.
    fn size(&self) -> Result<u64, AgentError> {
        const SECTOR: u64 = 512;
        let name = self.device.file_name().unwrap_or_default();
        let path = Path::new("/sys/class/block").join(name).join("size");
        let sectors = fs::read_to_string(&path).during(|| format!("read {}", path.display()))?;
        Ok(sectors.trim().parse::<u64>().unwrap_or(0).saturating_mul(SECTOR))
    }
}

fn await_end(process: &OwnedFd) -> Result<(), AgentError> {
    poll(&mut [PollFd::new(process, PollFlags::IN)], None)
        .map(drop)
        .during(|| "wait for a volume to grow")
}

/// Length of ext4's superblock, and where it is.
const SUPERBLOCK: usize = 1024;

/// How many blocks an ext4 file system has, and the bytes of each.
fn extent(superblock: &[u8; SUPERBLOCK]) -> (u64, u64) {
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
    fn the_superblock_tells_how_large_a_file_system_is() {
        let mut superblock = [0; SUPERBLOCK];
        superblock[0x4..0x8].copy_from_slice(&7u32.to_le_bytes());
        assert_eq!(extent(&superblock), (7, 1024));
        superblock[0x18] = 2;
        superblock[0x150] = 1;
        assert_eq!(extent(&superblock), (7 + (1 << 32), 4096));
    }
}
