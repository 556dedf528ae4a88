//! Checks of datastores: mount options, whether writes like QEMU's succeed, and file locks.

use super::{DoctorFinding, Level, failure, ok, warning};
use berth_cli_base::config::NodeConfig;
use berth_node_base::mounts::{self, Mount};
use berth_node_datastore::{DatastoreOptions, locks};
use berth_node_hypervisor::qemu;
use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::time::Duration;

const CHECK: &str = "datastore";
/// Timeout for checking one datastore. I/O on a hard NFS mount blocks forever while the server is
/// down.
const TIMEOUT: Duration = Duration::from_secs(20);

/// Checks the node's datastores, except `not_yet_created`, which need not exist yet.
pub fn check(node: &NodeConfig, not_yet_created: Option<&Path>) -> Vec<DoctorFinding> {
    let mut findings = Vec::new();
    for datastore in node.datastores.iter().filter(|it| Some(it.path.as_path()) != not_yet_created)
    {
        let ((sender, receiver), options) = (std::sync::mpsc::channel(), datastore.clone());
        std::thread::spawn(move || sender.send(examine(&options)));
        findings.extend(receiver.recv_timeout(TIMEOUT).unwrap_or_else(|_| {
            let found = format!("{}: {} is unresponsive", datastore.name, datastore.path.display());
            vec![failure(CHECK, found, "check its server and the network")]
        }));
    }
    findings
}

fn examine(DatastoreOptions { name, path, .. }: &DatastoreOptions) -> Vec<DoctorFinding> {
    if let Err(error) = fs::read_dir(path)
        && !matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory)
    {
        let found = format!("{name}: cannot read {}: {error}", path.display());
        return vec![failure(
            CHECK,
            found,
            "check its permissions and its server, and mount it again",
        )];
    }
    let Some(path) = path.canonicalize().ok().filter(|path| path.is_dir()) else {
        let found = format!("{name}: {} is not a directory", path.display());
        return vec![failure(CHECK, found, "mount or create the directory")];
    };
    if let Some(point) = mounts::missing_for(&path) {
        return vec![failure(
            CHECK,
            format!("{name}: {} is in /etc/fstab, but not mounted", point.display()),
            "mount it",
        )];
    }
    let mounts = mounts::here().unwrap_or_default();
    let mount = mounts::holding(&mounts, &path);
    let mut findings = mount.map(|mount| mount_options(name, mount)).unwrap_or_default();
    if let Err(error) = qemu::check_writes(&path) {
        let fix = "mount it read-write; docs/hosts.md has the export options";
        findings.push(failure(
            CHECK,
            format!("{name}: cannot write in {}: {error}", path.display()),
            fix,
        ));
    } else if let Err(error) = try_locks(&path) {
        let fix = "use a file system with locks; for NFS, version 4";
        findings.push(failure(CHECK, format!("{name}: file locks do not work: {error}"), fix));
    }
    if findings.iter().all(|finding| finding.level != Level::Failure) {
        let kind = mount.map_or("", |mount| &mount.kind);
        findings.insert(
            0,
            ok(CHECK, format!("{name}: {} on {kind}; writes and locks work", path.display())),
        );
    }
    findings
}

/// Tests file locks on this host only. Running nodes continuously test locks between hosts.
fn try_locks(directory: &Path) -> io::Result<()> {
    let path = directory.join(format!(".probe-{:016x}", rand::random::<u64>()));
    let result = (|| {
        let files = [File::create_new(&path)?, File::open(&path)?];
        locks::lock_byte(&files[0], locks::WRITES)?;
        match locks::exclude_writers(&files[1])? {
            true => Err(io::Error::other("a lock is not visible through another open file")),
            false => Ok(()),
        }
    })();
    result.and(fs::remove_file(path))
}

fn mount_options(name: &str, mount: &Mount) -> Vec<DoctorFinding> {
    if mount.kind == "tmpfs" {
        return vec![warning(
            CHECK,
            format!("{name}: on tmpfs, so its data is lost at reboot"),
            "use a disk",
        )];
    }
    let stays_evicted = |fix| {
        let found =
            format!("{name}: after Ceph evicts this host, the mount fails until it is renewed");
        vec![warning(CHECK, found, fix)]
    };
    match mount.kind.as_str() {
        "nfs" | "nfs4" => nfs_options(name, mount),
        "ceph" if !mount.has("recover_session=clean") => {
            stays_evicted("mount it with recover_session=clean; see docs/cephfs.md")
        }
        "fuse.ceph-fuse" => stays_evicted("use the kernel client; see docs/cephfs.md"),
        _ => Vec::new(),
    }
}

fn nfs_options(name: &str, mount: &Mount) -> Vec<DoctorFinding> {
    let harmful = [
        (&["soft", "softerr"][..], "an outage becomes I/O errors in guests", "hard"),
        (
            &["nolock", "local_lock=all", "local_lock=posix"],
            "other hosts do not see its locks",
            "local_lock=none",
        ),
        (&["nocto"], "the keeper does not see fences in time", "cto"),
    ];
    let mut findings = Vec::new();
    for (options, harm, instead) in harmful {
        if let Some(option) = options.iter().find(|option| mount.has(option)) {
            let found = format!("{name}: mounted with {option}, so {harm}");
            findings.push(failure(CHECK, found, format!("mount it with {instead} instead")));
        }
    }
    if !["lookupcache=pos", "lookupcache=none"].iter().any(|option| mount.has(option)) {
        let found = format!("{name}: files created by other hosts may be invisible for a minute");
        findings.push(warning(CHECK, found, "mount it with lookupcache=positive"));
    }
    if !mount.has("vers=4.2") {
        let found =
            format!("{name}: before NFS 4.2, deleted data and old container logs keep their space");
        findings.push(warning(CHECK, found, "mount it with vers=4.2"));
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unsafe_nfs_options_fail_and_suboptimal_options_warn() {
        let levels = |options: &str| {
            let mounts = mounts::parse(&format!("1 1 0:9 / /mnt rw - nfs4 filer:/x rw,{options}"));
            mount_options("shared", &mounts[0]).iter().map(|it| it.level).collect::<Vec<_>>()
        };
        assert_eq!(levels("vers=4.2,hard,lookupcache=pos,local_lock=none"), []);
        assert_eq!(levels("vers=4.1,hard"), [Level::Warning; 2]);
        for option in ["soft", "softerr", "nocto", "nolock", "local_lock=all"] {
            assert_eq!(levels(&format!("vers=4.2,lookupcache=pos,{option}")), [Level::Failure]);
        }
    }

    #[test]
    fn cephfs_mount_that_cannot_recover_from_an_eviction_warns() {
        let levels = |rest: &str| {
            let mounts = mounts::parse(&format!("1 1 0:9 / /mnt rw - {rest}"));
            mount_options("shared", &mounts[0]).iter().map(|it| it.level).collect::<Vec<_>>()
        };
        assert_eq!(levels("ceph 192.0.2.1:/ rw,name=h1,recover_session=clean"), []);
        assert_eq!(levels("ceph 192.0.2.1:/ rw,name=h1"), [Level::Warning]);
        assert_eq!(levels("fuse.ceph-fuse ceph-fuse rw,allow_other"), [Level::Warning]);
    }

    #[test]
    fn datastore_probe_leaves_no_files_and_unusable_paths_fail() {
        let directory = tempfile::tempdir().unwrap();
        let level = |path: &Path| {
            examine(&DatastoreOptions { path: path.to_owned(), ..Default::default() })[0].level
        };
        assert_eq!(level(directory.path()), Level::Ok);
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 0);
        assert_eq!(
            [directory.path().join("absent"), "/proc".into()].map(|it| level(&it)),
            [Level::Failure; 2]
        );
    }
}
