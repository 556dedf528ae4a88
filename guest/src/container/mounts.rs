//! The container's file system: an overlay as root, with Docker's standard mounts.
//!
//! The agent's other mounts are first removed from the namespace. The root is then moved over the
//! initramfs and entered. Neither links nor chroot can reach the agent's files. A container with
//! SYS_ADMIN can unmount its root and see the initramfs, which holds only the agent's executable.
//! All further mounts are made from inside the root, so links in the image cannot escape it.

use super::NfsMount;
use super::copies::{self, DetachedCopy};
use super::secrets::{self, DetachedFile};
use super::volumes::{DetachedVolume, Volumes};
use crate::error::{AgentError, ErrorContext as _};
use crate::power::log_to_console;
use crate::root::{BASE, DELTA, HOST_FILES, ROOT, UPPER};
use crate::{device_rules, host_files};
use berth_model::container::confinement::{MASKED_PATHS, READ_ONLY_PATHS};
use berth_model::container::device::{Device, DeviceKind};
use berth_model::guest::{GuestSpec, TmpfsMount};
use berth_model::volume::Mount;
use rustix::fd::OwnedFd;
use rustix::fs::{CWD, FileType, Mode, chmod, makedev, mknodat, symlink};
use rustix::io::Errno;
use rustix::mount::{
    MountFlags, MountPropagationFlags, MoveMountFlags, OpenTreeFlags, UnmountFlags, mount,
    mount_bind_recursive, mount_change, mount_move, mount_remount, move_mount, open_tree, unmount,
};
use std::ffi::{CStr, CString};
use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

const NO_SUID_DEV_EXEC: MountFlags =
    MountFlags::NOSUID.union(MountFlags::NODEV).union(MountFlags::NOEXEC);

/// Default inode limit of a tmpfs. The kernel's own defaults for size and inodes scale with the
/// VM's memory. With this inode limit and `size=100%`, the container reaches its memory limit
/// before the tmpfs is full.
const TMPFS_INODES: u64 = 8 << 20;
const MOUNT_TABLE: &str = "/etc/mtab";

/// Name, major number and minor number of each standard device in /dev.
const DEVICES: [(&str, u32, u32); 6] = [
    ("null", 1, 3),
    ("zero", 1, 5),
    ("full", 1, 7),
    ("random", 1, 8),
    ("urandom", 1, 9),
    ("tty", 5, 0),
];

const LINKS: [(&str, &str); 6] = [
    ("/dev/ptmx", "pts/ptmx"),
    ("/dev/fd", "/proc/self/fd"),
    ("/dev/stdin", "/proc/self/fd/0"),
    ("/dev/stdout", "/proc/self/fd/1"),
    ("/dev/stderr", "/proc/self/fd/2"),
    ("/dev/core", "/proc/kcore"),
];

/// Makes the overlay the root of the mount namespace, and adds all mounts that a container expects.
/// The caller must be in its own mount namespace. Returns the writable NFS mounts.
pub fn enter(spec: &GuestSpec) -> Result<Vec<NfsMount>, AgentError> {
    let private = MountPropagationFlags::PRIVATE | MountPropagationFlags::REC;
    mount_change("/", private).during(|| "make mounts private")?;
    let files = detached_host_files()?;
    let mut volumes = Volumes::take(spec)?;
    let copies = copies::take(spec)?;
    let mut singles = secrets::take(spec)?;
    singles.extend(super::docker_socket::take(spec)?);
    let is_privileged = device_rules::is_privileged(spec);
    let has_own_mtab = fs::symlink_metadata(format!("{UPPER}{MOUNT_TABLE}")).is_ok();
    std::env::set_current_dir(ROOT).during(|| "enter the container's root")?;
    for target in ["/sys/fs/cgroup", "/sys", "/proc", "/dev", DELTA, BASE] {
        unmount(target, UnmountFlags::DETACH).during(|| format!("unmount {target}"))?;
    }
    mount_move(".", "/").during(|| "move the container's root into place")?;
    rustix::process::chroot(".").during(|| "change the root")?;
    std::env::set_current_dir("/").during(|| "enter the new root")?;

    volumes.open_image_paths();
    kernel_file_systems(spec, is_privileged)?;
    if is_privileged {
        all_devices()?;
    }
    devices()?;
    // A failure to create /.dockerenv or /etc/mtab is only logged: a full disk must not prevent a
    // container from starting.
    docker_files(has_own_mtab).unwrap_or_else(|error| log_to_console(&error.text()));
    for (path, source) in outer_first(mount_points(spec, &volumes, &copies, &singles)) {
        match source {
            MountSource::Tmpfs(wanted) => mount_tmpfs(wanted)?,
            MountSource::Directory => make_directory(path)?,
            MountSource::Volume(volume) => volume.mount()?,
            MountSource::Copy(copy) => copy.mount()?,
            MountSource::File(file) => file.mount()?,
        }
    }
    device_rules::requested(spec).iter().try_for_each(make_device)?;
    for (name, file) in host_files::NAMES.iter().zip(&files) {
        let path = format!("/etc/{name}");
        // A user's mount at this path takes precedence over the generated hostname, hosts or
        // resolv.conf file.
        if spec.volumes.iter().any(|text| Mount::read(text).path() == path) {
            continue;
        }
        // Create the file only if it is missing: /etc may be a read-only volume.
        if !Path::new(&path).exists() {
            make_file(&path)?;
        }
        attach(file, &path)?;
    }
    let nfs_mounts = std::mem::take(&mut volumes.nfs_mounts);
    volumes.filled()?;
    Ok(nfs_mounts)
}

/// A mount that covers the image's files at a path in the container.
enum MountSource<'a> {
    Tmpfs(&'a TmpfsMount),
    Directory,
    Volume(&'a DetachedVolume),
    Copy(&'a DetachedCopy),
    File(&'a DetachedFile),
}

fn mount_points<'a>(
    spec: &'a GuestSpec,
    volumes: &'a Volumes,
    copies: &'a [DetachedCopy],
    files: &'a [DetachedFile],
) -> Vec<(&'a str, MountSource<'a>)> {
    let tmpfs = spec.confinement.tmpfs.iter();
    let tmpfs = tmpfs.map(|wanted| (wanted.path.as_str(), MountSource::Tmpfs(wanted)));
    let own = spec.volumes.iter().filter(|text| matches!(Mount::read(text), Mount::Own(_)));
    let own = own.map(|path| (path.as_str(), MountSource::Directory));
    let taken = volumes.mounts.iter().map(|taken| (taken.path(), MountSource::Volume(taken)));
    let copies = copies.iter().map(|copy| (copy.path.as_str(), MountSource::Copy(copy)));
    let files = files.iter().map(|it| (it.path.as_str(), MountSource::File(it)));
    tmpfs.chain(own).chain(taken).chain(copies).chain(files).collect()
}

/// Sorts mounts by path depth. A mount hides everything below its path, so parents must be mounted
/// first.
fn outer_first<T>(mut mounts: Vec<(&str, T)>) -> Vec<(&str, T)> {
    mounts.sort_by_key(|(path, _)| Path::new(path).components().count());
    mounts
}

fn mount_tmpfs(tmpfs: &TmpfsMount) -> Result<(), AgentError> {
    let path = tmpfs.path.as_str();
    let existing_mode = fs::metadata(path).ok().map(|found| found.mode());
    let mode = tmpfs_mode(tmpfs, existing_mode);
    if existing_mode.is_none() {
        make_directory(path)?;
        // Give the new mount point the tmpfs's mode. At the container's next start the directory
        // exists, and the tmpfs then inherits its mode.
        chmod(path, Mode::from_raw_mode(mode)).during(|| format!("set the mode of {path}"))?;
    }
    let (uid, gid) = tmpfs.owner;
    let size = tmpfs.size.map_or("100%".to_owned(), |size| size.0.to_string());
    let inodes = tmpfs.inodes.unwrap_or(TMPFS_INODES);
    let data = format!("mode={mode:o},uid={uid},gid={gid},size={size},nr_inodes={inodes}");
    let mut flags = MountFlags::empty();
    flags.set(MountFlags::NOSUID, !tmpfs.suid);
    flags.set(MountFlags::NODEV, !tmpfs.devices);
    flags.set(MountFlags::NOEXEC, !tmpfs.exec);
    flags.set(MountFlags::RDONLY, tmpfs.read_only);
    mount("tmpfs", path, "tmpfs", flags, c_string(data)?.as_c_str())
        .during(|| format!("mount tmpfs {path}"))
}

/// Returns the mode of a tmpfs. `existing_mode` is the mode of the directory that the tmpfs covers,
/// if any.
fn tmpfs_mode(tmpfs: &TmpfsMount, existing_mode: Option<u32>) -> u32 {
    let inherited = existing_mode.filter(|_| tmpfs.mode == TmpfsMount::MODE_AS_THERE);
    inherited.unwrap_or(tmpfs.mode) & 0o7777
}

/// Applies the container's sysctls. Call this before /proc/sys becomes read-only.
pub fn apply_sysctls(spec: &GuestSpec) -> Result<(), AgentError> {
    for (name, value) in &spec.confinement.sysctls {
        let path = format!("/proc/sys/{}", name.replace('.', "/"));
        fs::write(&path, value).during(|| format!("write sysctl key {name}"))?;
    }
    Ok(())
}

/// Returns the requested paths, or Docker's defaults if the spec has none.
fn paths(requested: &Option<Vec<String>>, defaults: &[&'static str]) -> Vec<String> {
    requested.clone().unwrap_or_else(|| defaults.iter().map(|path| (*path).to_string()).collect())
}

/// Applies the read-only paths, the masked paths and, last, the read-only root. Call this after all
/// other mounts.
pub fn protect(spec: &GuestSpec) -> Result<(), AgentError> {
    for path in paths(&spec.confinement.read_only_paths, &READ_ONLY_PATHS) {
        let path = path.as_str();
        if Path::new(path).exists() {
            mount_bind_recursive(path, path).during(|| format!("bind {path}"))?;
            let flags = MountFlags::BIND | MountFlags::RDONLY | NO_SUID_DEV_EXEC;
            mount_remount(path, flags, c"").during(|| format!("make {path} read-only"))?;
        }
    }
    for path in paths(&spec.confinement.masked_paths, &MASKED_PATHS) {
        let path = path.as_str();
        match fs::metadata(path) {
            Ok(found) if found.is_dir() => {
                let flags = MountFlags::RDONLY | NO_SUID_DEV_EXEC;
                mount("tmpfs", path, "tmpfs", flags, c"size=0k")
                    .during(|| format!("mask {path}"))?;
            }
            Ok(_) => mount_bind_recursive("/dev/null", path).during(|| format!("mask {path}"))?,
            // The path does not exist on this kernel, so there is nothing to mask.
            Err(_) => {}
        }
    }
    if spec.confinement.read_only_root {
        let flags = MountFlags::BIND | MountFlags::RDONLY;
        for name in host_files::NAMES {
            let path = format!("/etc/{name}");
            // The path is missing if a tmpfs covers /etc. The file's bind mount is then hidden, so
            // it need not be made read-only.
            if Path::new(&path).exists() {
                mount_remount(path.as_str(), flags, c"")
                    .during(|| format!("make {path} read-only"))?;
            }
        }
        mount_remount("/", flags, c"").during(|| "make the root read-only")?;
    }
    Ok(())
}

/// Bind-mounts `source` over `target`, and creates `target` as an empty file if it is missing.
pub fn bind_file(source: &str, target: &str) -> Result<(), AgentError> {
    make_file(target)?;
    mount_bind_recursive(source, target).during(|| format!("bind {source} to {target}"))
}

/// Creates a directory and its parents with mode 0755 and owner root, as Docker does.
pub fn make_directory(path: &str) -> Result<(), AgentError> {
    fs::create_dir_all(path).during(|| format!("mkdir {path}"))
}

fn kernel_file_systems(spec: &GuestSpec, is_privileged: bool) -> Result<(), AgentError> {
    let no_suid_exec = MountFlags::NOSUID | MountFlags::NOEXEC;
    let mut sys = NO_SUID_DEV_EXEC;
    sys.set(MountFlags::RDONLY, !is_privileged);
    let shm = c_string(format!("mode=1777,size={},nr_inodes={TMPFS_INODES}", spec.shm_size.0))?;
    let mounts: [(&str, &str, MountFlags, &CStr); 7] = [
        ("proc", "/proc", NO_SUID_DEV_EXEC, c""),
        ("tmpfs", "/dev", MountFlags::NOSUID | MountFlags::STRICTATIME, c"mode=755,size=65536k"),
        ("devpts", "/dev/pts", no_suid_exec, c"newinstance,ptmxmode=0666,mode=0620,gid=5"),
        ("sysfs", "/sys", sys, c""),
        ("cgroup2", "/sys/fs/cgroup", sys, c""),
        ("mqueue", "/dev/mqueue", NO_SUID_DEV_EXEC, c""),
        ("tmpfs", "/dev/shm", NO_SUID_DEV_EXEC, &shm),
    ];
    for (kind, target, flags, data) in mounts {
        // sysfs already provides this mount point.
        if target != "/sys/fs/cgroup" {
            make_directory(target)?;
        }
        mount(kind, target, kind, flags, data).during(|| format!("mount {target}"))?;
    }
    Ok(())
}

/// Creates nodes for all of the guest kernel's devices, except the agent's devices and the standard
/// set that [`devices`] creates.
fn all_devices() -> Result<(), AgentError> {
    // Opening any of these device nodes makes the kernel load the device's module.
    let on_demand = [("fuse", 229), ("net/tun", 200), ("loop-control", 237)];
    let mut all =
        on_demand.map(|(name, minor)| (DeviceKind::Character, name.to_owned(), 10, minor)).to_vec();
    all.extend((0..8).map(|minor| (DeviceKind::Block, format!("loop{minor}"), 7, minor)));
    for (kind, class) in [(DeviceKind::Block, "block"), (DeviceKind::Character, "char")] {
        for entry in fs::read_dir(format!("/sys/dev/{class}")).during(|| "list devices")?.flatten()
        {
            let text = fs::read_to_string(entry.path().join("uevent")).unwrap_or_default();
            let field = |name| text.lines().find_map(|line| line.strip_prefix(name));
            let number = |name| field(name)?.parse().ok();
            if let (Some(name), Some(major), Some(minor)) =
                (field("DEVNAME="), number("MAJOR="), number("MINOR="))
            {
                all.push((kind, name.to_owned(), major, minor));
            }
        }
    }
    let is_reserved = |name: &str| {
        DEVICES.iter().any(|(own, ..)| *own == name)
            || ["ptmx", "console", "vport", "hvc", "tty", "vcs"]
                .iter()
                .any(|it| name.starts_with(it))
    };
    all.into_iter().filter(|(_, name, ..)| !is_reserved(name)).try_for_each(
        |(kind, name, major, minor)| {
            let (major, minor, path) = (Some(major), Some(minor), format!("/dev/{name}"));
            make_device(&Device { kind, major, minor, access: Device::FULL_ACCESS, path })?;
            // As on a host, only /dev/fuse and /dev/net/tun are open to all users. The other nodes,
            // such as disks and kernel memory, are for root only.
            let is_public = on_demand[..2].iter().any(|(public, _)| *public == name);
            let mode = Mode::from_raw_mode(if is_public { 0o666 } else { 0o600 });
            chmod(format!("/dev/{name}"), mode).during(|| format!("set the mode of /dev/{name}"))
        },
    )
}

fn devices() -> Result<(), AgentError> {
    for (name, major, minor) in DEVICES {
        let path = format!("/dev/{name}");
        let mode = Mode::from_raw_mode(0o666);
        mknodat(CWD, path.as_str(), FileType::CharacterDevice, mode, makedev(major, minor))
            .during(|| format!("create {path}"))?;
        // mknod applied the umask, so set the full mode.
        chmod(path.as_str(), mode).during(|| format!("set the mode of {path}"))?;
    }
    for (path, target) in LINKS {
        symlink(target, path).during(|| format!("link {path}"))?;
    }
    Ok(())
}

/// Creates a device node. As in runc, an existing node is left unchanged.
fn make_device(device: &Device) -> Result<(), AgentError> {
    let path = Path::new(&device.path);
    let (Some(parent), Some(major), Some(minor)) = (path.parent(), device.major, device.minor)
    else {
        // `device` has no path or no exact device number, so it is only a device cgroup rule and
        // needs no node.
        return Ok(());
    };
    let kind = match device.kind {
        DeviceKind::Block => FileType::BlockDevice,
        DeviceKind::Character | DeviceKind::All => FileType::CharacterDevice,
    };
    let (mode, context) = (Mode::from_raw_mode(0o666), || format!("create {}", device.path));
    fs::create_dir_all(parent).during(context)?;
    match mknodat(CWD, path, kind, mode, makedev(major, minor)) {
        Err(Errno::EXIST) => Ok(()),
        result => result.and_then(|()| chmod(path, mode)).during(context),
    }
}

/// Creates the files that Docker's init layer adds to every image, apart from hostname, hosts and
/// resolv.conf. Replaces the image's `/etc/mtab`, unless the container has written or removed that
/// file.
fn docker_files(has_own_mtab: bool) -> Result<(), AgentError> {
    const MARKER: &str = "/.dockerenv";
    if fs::symlink_metadata(MARKER).is_err() {
        make_file(MARKER)?;
        chmod(MARKER, Mode::from_raw_mode(0o755)).during(|| format!("create {MARKER}"))?;
    }
    match fs::symlink_metadata(MOUNT_TABLE) {
        _ if has_own_mtab => return Ok(()),
        Ok(found) if found.is_file() => {
            fs::remove_file(MOUNT_TABLE).during(|| format!("replace {MOUNT_TABLE}"))?;
        }
        Ok(_) => return Ok(()),
        Err(_) => make_directory("/etc")?,
    }
    symlink("/proc/mounts", MOUNT_TABLE).during(|| format!("link {MOUNT_TABLE}"))
}

/// Clones a detached mount of each generated file for the container's /etc: hostname, hosts and
/// resolv.conf.
fn detached_host_files() -> Result<Vec<OwnedFd>, AgentError> {
    let flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC;
    host_files::NAMES
        .iter()
        .map(|name| {
            let path = format!("{HOST_FILES}/{name}");
            open_tree(CWD, path.as_str(), flags).during(|| format!("clone the mount of {path}"))
        })
        .collect()
}

/// Attaches a detached mount at `target`.
pub fn attach(mount: &OwnedFd, target: &str) -> Result<(), AgentError> {
    let flags = MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH | MoveMountFlags::MOVE_MOUNT_T_SYMLINKS;
    move_mount(mount, "", CWD, target, flags).during(|| format!("mount {target}"))
}

/// Creates an empty file if `path` does not exist, following dangling symlinks. Some images link
/// /etc/resolv.conf to a path that exists only on a running system.
pub fn make_file(path: &str) -> Result<(), AgentError> {
    let mut target = Path::new(path).to_path_buf();
    for _ in 0..8 {
        if let Some(parent) = target.parent() {
            fs::create_dir_all(parent).during(|| format!("mkdir {}", parent.display()))?;
        }
        match fs::OpenOptions::new().append(true).create(true).open(&target) {
            Ok(_) => return Ok(()),
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => return Err(error).during(|| format!("create {}", target.display())),
        }
        let next = fs::read_link(&target).during(|| format!("create {}", target.display()))?;
        target = target.parent().unwrap_or(Path::new("/")).join(next);
    }
    Err(AgentError::new(format!("create {path}: too many links")))
}

/// Converts mount options to the C string that the kernel expects.
pub fn c_string(text: String) -> Result<CString, AgentError> {
    CString::new(text).map_err(|_| AgentError::new("a mount option contains a zero byte"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nested_mounts_are_sorted_after_their_parents() {
        let paths = ["/data/logs/old", "/data", "/tmp/", "//data//logs", "/srv/x"];
        let sorted = outer_first(paths.map(|path| (path, ())).to_vec());
        let sorted: Vec<&str> = sorted.into_iter().map(|(path, ())| path).collect();
        assert_eq!(sorted, ["/data", "/tmp/", "//data//logs", "/srv/x", "/data/logs/old"]);
    }

    #[test]
    fn tmpfs_inherits_covered_directory_mode_by_default() {
        let default_mode = TmpfsMount::new("/root");
        assert_eq!(tmpfs_mode(&default_mode, Some(0o40700)), 0o700);
        assert_eq!(tmpfs_mode(&default_mode, None), 0o1777);
        let explicit_mode = TmpfsMount { mode: 0o1770, ..default_mode };
        assert_eq!(tmpfs_mode(&explicit_mode, Some(0o40700)), 0o1770);
    }
}
