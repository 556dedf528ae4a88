//! The sandbox of a hypervisor process. Once a guest runs, the process can reach only its open
//! files and the network.
//!
//! ```text
//! <run>/jail/              the root directory of all hypervisors, written only by the node
//!     dev/null             used by QEMU to detect the kind of file lock
//!     etc/resolv.conf      name servers for the user-mode network
//!     nics/                sockets between VMs and the host's switch, see [`super::nic_socket`]
//! ```
//!
//! Before the guest runs, QEMU changes its root to this directory and switches to a unique user. It
//! drops all privileges and most system calls, including `execve`. Files that it
//! needs later are passed as open descriptors.
//!
//! A guest that compromises its hypervisor therefore finds its own disks and log, but no process to
//! signal and no file to open. The host's mount, UTS and IPC namespaces are hidden. So is the
//! host's network, if the guest has no network or uses only the switch. The PID namespace is the
//! host's, which reveals only which process ids exist.
//!
//! Only root can change the root directory and the user. A node that is not root runs hypervisors
//! as its own user, protected only by the system call filter, and logs a warning. A root node that
//! cannot set up the full sandbox refuses to start, unless `allow_unconfined` is set.

use super::command_line::{NetworkBackend, UserNetwork, doubled_commas};
use super::confinement::ProcessConfinement;
use super::nic_socket::NicSockets;
use berth_node_base::nic;
use rustix::fs::{CWD, FileType, Mode, makedev, mknodat};
use rustix::mount::{MountPropagationFlags, mount_bind, mount_change};
use rustix::thread::{CapabilitySet, UnshareFlags, capabilities, unshare_unsafe};
use std::ffi::{CStr, CString, OsString};
use std::fs;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

/// Start of the range from which hypervisor uids are picked at random. Real accounts do not use
/// uids this high.
const FIRST_USER: u32 = 0x7000_0000;
const USERS: u32 = 0x0800_0000;
/// The gid shared by all hypervisors. See [`super::network_fs`].
pub const GROUP: u32 = FIRST_USER;
const RESOLVER: &str = "etc/resolv.conf";
/// Namespaces that every hypervisor unshares: mount, IPC and UTS.
const NAMESPACES: UnshareFlags =
    UnshareFlags::NEWNS.union(UnshareFlags::NEWIPC).union(UnshareFlags::NEWUTS);

#[derive(Clone, Debug)]
pub struct Jail {
    /// The chroot directory. If `None`, QEMU keeps the node's root directory and user.
    root: Option<PathBuf>,
    /// Whether this node can create namespaces.
    can_unshare: bool,
    /// Path of the jail's `dev/null`, if the host's `/dev/null` must be bind-mounted there. A
    /// device node does not work in the jail if `/run` is mounted `nodev`, as systemd does.
    null_mount: Option<CString>,
    syntax: JailSyntax,
    /// The location of the host's NIC sockets.
    pub cables: NicSockets,
}

/// The syntax of QEMU's chroot and user options, which changed twice between versions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum JailSyntax {
    /// Before QEMU 8.1: `-chroot`, `-runas`.
    Old,
    /// QEMU 8.1 and later: `-run-with chroot=`, `-runas`.
    Mixed,
    /// QEMU 9.1 and later: `-run-with chroot=,user=`.
    New,
}

impl JailSyntax {
    /// Returns the syntax for a QEMU version such as `7.2.22`. Defaults to the newest syntax if the
    /// version cannot be parsed.
    fn of(version: &str) -> JailSyntax {
        let mut numbers = version.split('.').map_while(|number| number.parse::<u32>().ok());
        match (numbers.next(), numbers.next()) {
            (Some(major), Some(minor)) if (major, minor) < (8, 1) => JailSyntax::Old,
            (Some(major), Some(minor)) if (major, minor) < (9, 1) => JailSyntax::Mixed,
            _ => JailSyntax::New,
        }
    }
}

impl Jail {
    /// Creates the chroot directory for QEMU next to the container VMs' run directories. `version`
    /// is QEMU's version. `taps` selects tap devices instead of sockets for the VMs' NICs.
    pub fn build(
        run_directory: &Path,
        version: &str,
        taps: bool,
        allow_unconfined: bool,
    ) -> io::Result<Jail> {
        let built = build(run_directory);
        let null_mount = built.as_ref().ok().and_then(|(_, null_mount)| null_mount.clone());
        let (root, unshared) =
            match built.map(|(root, _)| (root, check_unshare(null_mount.clone()))) {
                Ok((_, Err(error))) if null_mount.is_some() => (None, Err(error)),
                Ok((root, unshared)) => (Some(root), unshared),
                Err(error) => (None, Err(error)),
            };
        let can_unshare = unshared.is_ok();
        match unshared {
            Ok(()) => {}
            Err(error) if is_root() && !allow_unconfined => return Err(error),
            Err(error) => tracing::warn!(%error, "QEMU is not fully confined; see `berth doctor`"),
        }
        let directory = nic::nic_socket_directory(run_directory);
        // Mode 0711 prevents listing the directory of NIC sockets, so a compromised QEMU cannot
        // learn the name of another VM's socket and write to it.
        let created = fs::create_dir_all(&directory).and_then(|()| set_mode(&directory, 0o711));
        if let Err(error) = created {
            let directory = directory.display();
            tracing::warn!(%directory, %error, "container VMs cannot be attached to networks");
        }
        let nic_sockets = NicSockets { directory, jailed: root.is_some(), taps, vhost: false };
        Ok(Jail {
            root,
            can_unshare,
            null_mount,
            syntax: JailSyntax::of(version),
            cables: nic_sockets,
        })
    }

    /// Returns `rest` plus the namespaces and mounts that the QEMU process needs before `exec`, for
    /// the options that [`Jail::enter`] adds to work.
    pub fn confinement(
        &self,
        user_network: UserNetwork,
        uplink: NetworkBackend,
        rest: ProcessConfinement,
    ) -> ProcessConfinement {
        let namespaces_to_unshare = self.namespaces_to_unshare(user_network, uplink);
        ProcessConfinement {
            apart: namespaces_to_unshare,
            null_mount: self.null_mount.clone(),
            ..rest
        }
    }

    /// Returns the namespaces that a hypervisor should unshare. The network namespace is included
    /// unless QEMU itself sends the guest's packets to the host's network.
    pub fn namespaces_to_unshare(
        &self,
        user_network: UserNetwork,
        uplink: NetworkBackend,
    ) -> Option<UnshareFlags> {
        let isolate_network = match (uplink, user_network) {
            (NetworkBackend::User, UserNetwork::Open) => false,
            (NetworkBackend::User, UserNetwork::Restricted)
            | (NetworkBackend::None | NetworkBackend::Switch, _) => true,
        };
        self.can_unshare.then(|| {
            if isolate_network { NAMESPACES.union(UnshareFlags::NEWNET) } else { NAMESPACES }
        })
    }

    /// Copies the host's `resolv.conf` into the jail if it has changed.
    pub fn refresh(&self) -> io::Result<()> {
        let Some(root) = &self.root else { return Ok(()) };
        let path = root.join(RESOLVER);
        let current = fs::read(Path::new("/").join(RESOLVER)).unwrap_or_default();
        if fs::read(&path).is_ok_and(|before| before == current) {
            return Ok(());
        }
        let temporary = path.with_extension(berth_node_base::randomness::word());
        fs::write(&temporary, current)?;
        set_mode(&temporary, 0o644)?;
        fs::rename(&temporary, &path)
    }

    /// Appends the QEMU options that enable the seccomp sandbox and enter the jail as a unique
    /// user.
    pub fn enter(&self, arguments: &mut Vec<OsString>) {
        let sandbox = "on,obsolete=deny,spawn=deny,resourcecontrol=deny";
        arguments.push("-sandbox".into());
        let Some(root) = &self.root else {
            return arguments.push(format!("{sandbox},elevateprivileges=deny").into());
        };
        let user = FIRST_USER + rand::random::<u32>() % USERS;
        arguments.push(sandbox.into());
        let user = format!("{user}:{GROUP}");
        match self.syntax {
            JailSyntax::Old => {
                arguments.extend(["-chroot".into(), root.into(), "-runas".into(), user.into()]);
            }
            JailSyntax::Mixed => {
                arguments.extend([
                    "-run-with".into(),
                    chroot_option(root),
                    "-runas".into(),
                    user.into(),
                ]);
            }
            JailSyntax::New => {
                let mut both = chroot_option(root);
                both.push(format!(",user={user}"));
                arguments.extend(["-run-with".into(), both]);
            }
        }
    }
}

/// Checks that this host can fully confine QEMU. The error gives the reason if it cannot.
pub fn check(run_directory: &Path) -> io::Result<()> {
    build(run_directory).and_then(|(_, null_mount)| check_unshare(null_mount))
}

/// Moves the calling thread into new namespaces, and bind-mounts `/dev/null` on `null_mount` there.
/// Does not allocate or take locks.
pub fn unshare_namespaces(
    namespaces: UnshareFlags,
    null_mount: Option<&CStr>,
) -> rustix::io::Result<()> {
    // SAFETY: the flags do not include `CLONE_FILES`, so the descriptor table stays shared.
    #[expect(unsafe_code, reason = "unshare is unsafe only with CLONE_FILES, which is not used")]
    unsafe {
        unshare_unsafe(namespaces)?;
    }
    // Slave propagation: the host's unmounts reach this namespace, but no change propagates back to
    // the host.
    mount_change(c"/", MountPropagationFlags::DOWNSTREAM | MountPropagationFlags::REC)?;
    null_mount.map_or(Ok(()), |target| mount_bind(c"/dev/null", target))
}

/// Checks that this process may create the jail's namespaces, by creating them on a temporary
/// thread.
fn check_unshare(null_mount: Option<CString>) -> io::Result<()> {
    let all = NAMESPACES.union(UnshareFlags::NEWNET);
    let tried = std::thread::spawn(move || unshare_namespaces(all, null_mount.as_deref())).join();
    tried.unwrap_or(Err(rustix::io::Errno::IO)).map_err(|error| {
        io::Error::other(format!("cannot create namespaces, which requires CAP_SYS_ADMIN: {error}"))
    })
}

/// Whether the process is root on the host, not just in a user namespace.
fn is_root() -> bool {
    let map = fs::read_to_string("/proc/self/uid_map").unwrap_or_else(|_| "0 0".to_owned());
    rustix::process::geteuid().is_root() && map.split_whitespace().take(2).eq(["0", "0"])
}

fn chroot_option(root: &Path) -> OsString {
    let mut option = OsString::from("chroot=");
    option.push(doubled_commas(root));
    option
}

/// Creates the jail's root directory. Also returns the path of its `dev/null` if that is not a
/// working device and needs a bind mount.
fn build(run_directory: &Path) -> io::Result<(PathBuf, Option<CString>)> {
    if !rustix::process::geteuid().is_root() {
        return Err(io::Error::other("the node is not root"));
    }
    let users = fs::read_to_string("/proc/self/uid_map")?;
    if !has_users(&users) {
        return Err(io::Error::other(
            "this user namespace does not map the user ids that QEMU runs as",
        ));
    }
    let needed = CapabilitySet::SYS_CHROOT | CapabilitySet::SETUID | CapabilitySet::SETGID;
    if !capabilities(None)?.effective.contains(needed) {
        return Err(io::Error::other("the node lacks CAP_SYS_CHROOT, CAP_SETUID or CAP_SETGID"));
    }
    let root = run_directory.join("jail");
    let failed = |error| io::Error::other(format!("cannot create {}: {error}", root.display()));
    for directory in ["", "dev", "etc"].map(|name| root.join(name)) {
        fs::create_dir_all(&directory)
            .and_then(|()| set_mode(&directory, 0o755))
            .map_err(failed)?;
    }
    let null = root.join("dev/null");
    let make = |kind| mknodat(CWD, &null, kind, Mode::from_raw_mode(0o600), makedev(1, 3));
    match make(FileType::CharacterDevice).or_else(|_| make(FileType::RegularFile)) {
        Ok(()) | Err(rustix::io::Errno::EXIST) => {}
        Err(error) => return Err(failed(error.into())),
    }
    let opened = fs::File::options().write(true).open(&null).and_then(|file| file.metadata());
    if opened.is_ok_and(|metadata| !metadata.is_file()) {
        set_mode(&null, 0o666).map_err(failed)?;
        return Ok((root, None));
    }
    Ok((root, Some(CString::new(null.as_os_str().as_bytes())?)))
}

/// Sets the file mode explicitly, overriding the node's umask.
fn set_mode(path: &Path, mode: u32) -> io::Result<()> {
    Ok(rustix::fs::chmod(path, Mode::from_raw_mode(mode))?)
}

/// Whether the `uid_map` contents in `map` cover the hypervisors' uid range.
fn has_users(map: &str) -> bool {
    map.lines().any(|line| {
        let mut numbers = line.split_whitespace().map(|number| number.parse::<u64>().unwrap_or(0));
        let (first, _outside, count) = (numbers.next(), numbers.next(), numbers.next());
        let (Some(first), Some(count)) = (first, count) else { return false };
        first <= FIRST_USER.into() && first + count >= u64::from(FIRST_USER + USERS)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn jail(root: Option<&str>, syntax: JailSyntax) -> Jail {
        let (root, nic_sockets) = (root.map(PathBuf::from), NicSockets::default());
        Jail { root, can_unshare: true, null_mount: None, syntax, cables: nic_sockets }
    }

    /// Runs `test` on a thread with its own mounts and capabilities, in a `nodev` tmpfs like
    /// systemd's `/run`.
    fn in_run_without_devices(test: impl FnOnce(&Path) + Send) {
        assert!(is_root(), "this test needs root");
        let directory = tempfile::tempdir().unwrap();
        let run = || {
            unshare_namespaces(UnshareFlags::NEWNS, None).unwrap();
            let flags = rustix::mount::MountFlags::NODEV;
            rustix::mount::mount("tmpfs", directory.path(), "tmpfs", flags, None).unwrap();
            test(directory.path());
        };
        std::thread::scope(|scope| scope.spawn(run).join()).unwrap();
    }

    #[test]
    fn qemu_is_jailed_on_nodev_file_system() {
        use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
        let test = async |run: &Path| {
            let program = Path::new("qemu-system-x86_64");
            let version = super::super::version(program).await.unwrap();
            let jail = Jail::build(run, &version, false, false).unwrap();
            let confinement = jail.confinement(
                UserNetwork::Open,
                NetworkBackend::None,
                ProcessConfinement::default(),
            );
            let arguments = |listeners: super::super::command_line::ListenerFds| {
                let monitor = format!("socket,id=m,fd={},server=on,wait=off", listeners.monitor);
                let arguments = format!("-M none -display none -chardev {monitor} -qmp chardev:m");
                let mut arguments: Vec<OsString> =
                    arguments.split(' ').map(OsString::from).collect();
                jail.enter(&mut arguments);
                arguments
            };
            let timeout = std::time::Duration::from_secs(60);
            let started =
                super::super::start(program, run, timeout, confinement, vec![], arguments);
            let (process, _monitor) = started.await.unwrap();
            let proc_metadata = |name| fs::metadata(format!("/proc/{}/{name}", process.pid()));
            let (own, null, outside) =
                (proc_metadata(""), proc_metadata("root/dev/null"), proc_metadata("root/usr"));
            process.end().await;
            let own = own.unwrap();
            assert!(own.uid() >= FIRST_USER && own.gid() == GROUP && outside.is_err());
            assert!(null.unwrap().file_type().is_char_device());
        };
        in_run_without_devices(|run| actix_rt::System::new().block_on(test(run)));
    }

    #[test]
    fn root_node_refuses_incomplete_jail_unless_allow_unconfined() {
        for capability in [CapabilitySet::SYS_ADMIN, CapabilitySet::SYS_CHROOT] {
            in_run_without_devices(|run| {
                let mut capability_sets = capabilities(None).unwrap();
                capability_sets.effective.remove(capability);
                rustix::thread::set_capabilities(None, capability_sets).unwrap();
                let refusal = Jail::build(run, "7.2", false, false).unwrap_err().to_string();
                assert!(refusal.contains("CAP_SYS_") && check(run).is_err(), "{refusal}");
                assert_eq!(Jail::build(run, "7.2", false, true).unwrap().root, None);
            });
        }
    }

    #[test]
    fn uid_map_must_cover_hypervisor_uids() {
        assert!(has_users("         0          0 4294967295\n"));
        assert!(!has_users("         0     100000      65536\n"));
        assert!(!has_users(""));
    }

    #[test]
    fn each_hypervisor_gets_a_different_uid() {
        let jail = jail(Some("/run/jail"), JailSyntax::Old);
        let arguments = || {
            let mut arguments = Vec::new();
            jail.enter(&mut arguments);
            arguments
        };
        assert_eq!(arguments()[3], "/run/jail");
        assert_ne!(arguments().pop(), arguments().pop());
    }

    #[test]
    fn qemu_shares_host_network_namespace_only_for_unrestricted_user_mode_network() {
        let jail = jail(Some("/run/jail"), JailSyntax::Old);
        let has_own_network = |user_network, uplink| {
            let namespaces = jail.namespaces_to_unshare(user_network, uplink).unwrap();
            assert!(namespaces.contains(NAMESPACES));
            namespaces.contains(UnshareFlags::NEWNET)
        };
        assert!(!has_own_network(UserNetwork::Open, NetworkBackend::User));
        assert!(has_own_network(UserNetwork::Open, NetworkBackend::None));
        assert!(has_own_network(UserNetwork::Open, NetworkBackend::Switch));
        assert!(has_own_network(UserNetwork::Restricted, NetworkBackend::User));
        let shared = Jail { can_unshare: false, ..jail.clone() };
        assert_eq!(shared.namespaces_to_unshare(UserNetwork::Open, NetworkBackend::None), None);
    }

    #[test]
    fn jail_options_match_qemu_version() {
        let check = |version| {
            let mut arguments = Vec::new();
            jail(Some("/a,b"), JailSyntax::of(version)).enter(&mut arguments);
            let text = arguments[2..].join(" ".as_ref()).into_string().unwrap();
            text.split(|letter: char| letter.is_ascii_digit()).next().unwrap().to_owned()
        };
        assert_eq!(check("7.2.22"), "-chroot /a,b -runas ");
        assert_eq!(check("8.2.2"), "-run-with chroot=/a,,b -runas ");
        assert_eq!(check("9.0.4"), "-run-with chroot=/a,,b -runas ");
        assert_eq!(check("10.0.2"), "-run-with chroot=/a,,b,user=");
    }

    #[test]
    fn seccomp_sandbox_blocks_process_spawning_even_without_chroot() {
        let mut arguments = Vec::new();
        jail(None, JailSyntax::Old).enter(&mut arguments);
        let sandbox = arguments[1].to_str().unwrap();
        assert!(sandbox.contains("spawn=deny") && sandbox.contains("elevateprivileges=deny"));
    }
}
