//! The main process of a shared volume's file server. It configures the kernel's NFS server and
//! waits for a stop signal.
//!
//! The export table never changes, so it is written to the kernel's caches once, and no mountd is
//! needed. The NFS root is a directory on the delta disk, with the volume mounted inside it.

use super::{ChildFds, child_report, client_records};
use crate::error::{AgentError, ErrorContext as _};
use crate::root::DELTA;
use crate::{modprobe, network, syscalls, volumes};
use berth_model::guest::GuestSpec;
use berth_model::ids::VolumeId;
use berth_model::shared_volume::{DIRECTORY, READERS, StorageLink, WRITERS, storage_links};
use rustix::fd::OwnedFd;
use rustix::mount::{MountFlags, mount, mount_bind};
use std::fs::{self, OpenOptions};
use std::io::Write as _;
use std::net::Ipv4Addr;

const CONTROL: &str = "/proc/fs/nfsd";
/// The NFS lease time. The server releases the locks of a dead client after this time.
const LEASE_SECONDS: &str = "20";
/// NFS grace period after a server restart, during which only clients from before the restart may
/// open and lock files.
const GRACE_SECONDS: &str = "30";
const THREADS: &str = "8";
/// The expiry time of entries in the kernel's RPC caches, in Unix seconds: effectively never.
const NEVER: u64 = 1 << 36;

/// Export flags, from `linux/nfsd/export.h`.
const READ_ONLY: u32 = 0x1;
const INSECURE_PORT: u32 = 0x2;
const NO_SUBTREE_CHECK: u32 = 0x400;
const FSID: u32 = 0x2000;

pub fn run(spec: &GuestSpec, volume: VolumeId, link: StorageLink, fds: ChildFds) -> ! {
    let started = start(spec, volume, link).and_then(|signals| {
        child_report::send_ready(&fds.reports)?;
        Ok(signals)
    });
    let signals = started.unwrap_or_else(|error| {
        child_report::send_failed(&fds.reports, &error.into());
        syscalls::exit_now(1)
    });
    drop(fds.reports);
    while syscalls::next_signal(&signals).is_ok_and(|signal| signal != libc::SIGTERM) {}
    syscalls::exit_now(stop().is_err().into())
}

/// Returns the volume of a VM that is a file server, which the cell names after that volume.
pub fn dedicated_volume(spec: &GuestSpec) -> Option<(VolumeId, StorageLink)> {
    exported(spec).find(|(volume, _)| spec.hostname == volume.serial())
}

/// Returns the volumes that the VM exports.
pub fn exported(spec: &GuestSpec) -> impl Iterator<Item = (VolumeId, StorageLink)> + use<> {
    storage_links(&spec.volumes).into_iter().filter(|(_, link)| !link.is_client())
}

fn start(spec: &GuestSpec, volume: VolumeId, link: StorageLink) -> Result<OwnedFd, AgentError> {
    let signals = syscalls::block_signals().during(|| "block signals")?;
    let is_file_disk =
        volumes::mounts(spec)?.iter().any(|(_, it)| it.file_disk_directory().is_some());
    serve(volume, is_file_disk)?;
    network::storage::configure(volume, link)?;
    Ok(signals)
}

/// Starts the kernel's NFS server in the current namespaces. The server records its clients, so that
/// they can reclaim their locks from its successor: on a file disk, or else on the delta disk.
pub fn serve(volume: VolumeId, is_file_disk: bool) -> Result<(), AgentError> {
    // NFS clients identify this file server by its host name.
    rustix::system::sethostname(volume.serial().as_bytes()).during(|| "set the host name")?;
    if !modprobe::load("nfsd") {
        return Err(AgentError::new("cannot load the guest kernel's nfsd module"));
    }
    let (root, clients) = (format!("{DELTA}/export"), format!("{DELTA}/clients"));
    let exported = format!("{root}/{DIRECTORY}");
    for directory in [&exported, &clients] {
        fs::create_dir_all(directory).during(|| format!("create {directory}"))?;
    }
    // Recover files that an interrupted upload to the volume left half written, before any NFS
    // client can read them.
    crate::operation::recover_files(&volumes::home(volume));
    mount_bind(volumes::home(volume), &exported).during(|| format!("mount {exported}"))?;
    mount("nfsd", CONTROL, "nfsd", MountFlags::empty(), c"").during(|| "mount nfsd")?;
    if is_file_disk {
        client_records::keep_in(volumes::home(volume).join("clients"))?;
    } else if std::path::Path::new(CONTROL).join("nfsv4recoverydir").exists() {
        control("nfsv4recoverydir", &clients)?;
    } else {
        return Err(AgentError::new(
            "the guest kernel lacks CONFIG_NFSD_LEGACY_CLIENT_TRACKING; install another with berth assets",
        ));
    }
    // Disabling leases disables NFS delegations, so a dead client's delegation cannot delay another
    // client's open.
    fs::write("/proc/sys/fs/leases-enable", "0").during(|| "disable file leases")?;
    export(&[&root, &exported])?;
    // A kernel that has this file otherwise allows only 20 connections for each thread, and 60 more.
    if std::path::Path::new(CONTROL).join("max_connections").exists() {
        control("max_connections", "4096")?;
    }
    for (name, value) in [
        ("versions", "-3 +4"),
        ("nfsv4leasetime", LEASE_SECONDS),
        ("nfsv4gracetime", GRACE_SECONDS),
        ("max_block_size", "262144"),
        ("portlist", "tcp 2049"),
        ("threads", THREADS),
    ] {
        control(name, value)?;
    }
    if !is_file_disk
        && fs::read_dir(&clients).during(|| format!("read {clients}"))?.next().is_none()
    {
        control("v4_end_grace", "Y")?;
    }
    Ok(())
}

/// Stops the NFS server that [`serve`] started.
pub fn stop() -> Result<(), AgentError> {
    control("threads", "0")
}

/// Exports each path with its index as the file system ID. ID 0 is the NFS root.
fn export(paths: &[&str]) -> Result<(), AgentError> {
    for (clients, range, access) in [("writers", WRITERS, 0), ("readers", READERS, READ_ONLY)] {
        let addresses = range.addresses().map(Ipv4Addr::from);
        fill("auth.unix.ip", addresses.map(|address| format!("nfsd {address} {NEVER} {clients}")))?;
        let flags = access | INSECURE_PORT | NO_SUBTREE_CHECK | FSID;
        for (fsid, path) in (0_u8..).zip(paths) {
            fill("nfsd.export", [format!("{clients} {path} {NEVER} {flags} 65534 65534 {fsid}")])?;
            fill("nfsd.fh", [format!("{clients} 1 \\x{fsid:02x}000000 {NEVER} {path}")])?;
        }
    }
    Ok(())
}

/// Writes entries to one of the kernel's RPC caches. The kernel reads one entry per write.
fn fill(cache: &str, entries: impl IntoIterator<Item = String>) -> Result<(), AgentError> {
    let path = format!("/proc/net/rpc/{cache}/channel");
    let mut file = OpenOptions::new().write(true).open(&path).during(|| format!("open {path}"))?;
    entries.into_iter().try_for_each(|entry| {
        file.write_all(format!("{entry}\n").as_bytes())
            .during(|| format!("write {entry} to {path}"))
    })
}

fn control(name: &str, value: &str) -> Result<(), AgentError> {
    fs::write(format!("{CONTROL}/{name}"), format!("{value}\n"))
        .during(|| format!("set {name} of nfsd"))
}
