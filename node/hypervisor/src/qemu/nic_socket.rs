//! The connection between a VM's NICs and the host's switch. It is either a pair of datagram
//! sockets, one bound by QEMU and one by the switch, or a tap device.
//!
//! ```text
//! <run>/jail/nics/<id>.vm, <id>.switch    or the tap b0<id>, while QEMU has it open
//! <the VM's directory>/cable              contains the socket id; moves with the VM
//!                     /nics               link to the sockets, so QEMU binds a short path
//! ```
//!
//! A jailed hypervisor is never given an open directory, because it could escape through the
//! directory's parents.
//!
//! The presence of a switch is not checked. Frames without a receiver are dropped.

use super::command_line::{NetworkBackend, VmNetdev};
use super::process::move_to_high_fd;
use crate::LaunchError;
use berth_node_base::nic::tap_name;
use berth_node_base::tap;
use rustix::fs::{Mode, OFlags};
use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::path::{Path, PathBuf};

/// Name of the file in the VM's directory that contains the random id in the names of the VM's NIC
/// sockets or tap.
pub const FILE: &str = "cable";
const NICS: &str = "nics";

/// The location of a host's NIC sockets.
#[derive(Clone, Debug, Default)]
pub struct NicSockets {
    pub directory: PathBuf,
    /// Whether QEMU is jailed, and so sees the sockets under its own root directory.
    pub jailed: bool,
    /// Whether VMs use tap devices instead of sockets.
    pub taps: bool,
    /// Whether taps use vhost-net.
    pub vhost: bool,
}

impl NicSockets {
    /// Sets up the network backend for a VM that starts in `run_directory`. Also returns the
    /// descriptors that QEMU must inherit.
    pub fn netdev(
        &self,
        uplink: NetworkBackend,
        run_directory: &Path,
    ) -> Result<(VmNetdev, Vec<OwnedFd>), LaunchError> {
        match uplink {
            NetworkBackend::None => Ok((VmNetdev::None, Vec::new())),
            NetworkBackend::User => Ok((VmNetdev::User, Vec::new())),
            NetworkBackend::Switch => self
                .connect_to_switch(run_directory)
                .map_err(LaunchError::io("create the NIC socket in", run_directory)),
        }
    }

    fn connect_to_switch(&self, run_directory: &Path) -> io::Result<(VmNetdev, Vec<OwnedFd>)> {
        // Reuse the NIC socket id from an earlier attempt to start this VM, if there was one.
        let socket_id =
            socket_id_in(run_directory).unwrap_or_else(berth_node_base::randomness::word);
        discard(&self.directory, &socket_id);
        if self.taps {
            let tap = move_to_high_fd(make_tap(&socket_id)?)?;
            fs::write(run_directory.join(FILE), &socket_id)?;
            let file = tap.as_raw_fd();
            let netdev =
                if self.vhost { VmNetdev::VhostTap { file } } else { VmNetdev::Tap { file } };
            return Ok((netdev, vec![tap]));
        }
        match std::os::unix::fs::symlink(&self.directory, run_directory.join(NICS)) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
            Ok(()) | Err(_) => {}
        }
        fs::write(run_directory.join(FILE), &socket_id)?;
        let machine = format!("{NICS}/{socket_id}.vm");
        if self.jailed {
            let switch = format!("/{NICS}/{socket_id}.switch");
            return Ok((VmNetdev::Switch { machine, switch }, Vec::new()));
        }
        // Give QEMU a path to the switch's socket that goes through an inherited directory
        // descriptor. A relative path would not do: QEMU resolves the path for every frame, and its
        // working directory may have been removed by then.
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let open = move_to_high_fd(rustix::fs::open(&self.directory, flags, Mode::empty())?)?;
        let switch = format!("/proc/self/fd/{}/{socket_id}.switch", open.as_raw_fd());
        Ok((VmNetdev::Switch { machine, switch }, vec![open]))
    }
}

/// Checks that this process may create tap devices, so that the error appears before the first VM
/// needs a tap.
pub fn try_tap() -> Result<(), LaunchError> {
    let made = make_tap(&berth_node_base::randomness::word());
    made.map(drop).map_err(LaunchError::io("use", Path::new("/dev/net/tun")))
}

fn make_tap(socket_id: &str) -> io::Result<OwnedFd> {
    let name = tap_name(socket_id);
    tap::open(&name, true).map_err(|error| {
        let advice = "run the node as root, or set `network_driver` to `switch`";
        io::Error::new(error.kind(), format!("tap {name}: {error}; {advice}"))
    })
}

/// The NIC socket id of the VM with this run directory, if it has a NIC socket.
pub fn socket_id_in(run_directory: &Path) -> Option<String> {
    let socket_id = fs::read_to_string(run_directory.join(FILE)).ok()?;
    let is_valid = socket_id.len() == 16 && socket_id.bytes().all(|byte| byte.is_ascii_hexdigit());
    is_valid.then_some(socket_id)
}

/// Removes the sockets of a VM that has exited.
pub fn discard(sockets_directory: &Path, socket_id: &str) {
    for end in ["vm", "switch"] {
        remove(&sockets_directory.join(format!("{socket_id}.{end}")));
    }
}

/// Removes the sockets of a VM that was never assigned to a run.
pub fn discard_of(spare_directory: &Path) {
    if let Some(socket_id) = socket_id_in(spare_directory) {
        discard(&spare_directory.join(NICS), &socket_id);
    }
}

/// Removes all sockets except those whose id is in `keep`.
pub fn sweep(sockets_directory: &Path, keep: &BTreeSet<String>) {
    for entry in fs::read_dir(sockets_directory).into_iter().flatten().flatten() {
        let path = entry.path();
        let socket_id = path.file_stem().and_then(|socket_id| socket_id.to_str());
        if !socket_id.is_some_and(|socket_id| keep.contains(socket_id)) {
            remove(&path);
        }
    }
}

fn remove(socket: &Path) {
    match fs::remove_file(socket) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            tracing::warn!(socket = %socket.display(), %error, "cannot remove a NIC socket");
        }
        Ok(()) | Err(_) => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use berth_node_base::testing::is_alone;

    #[test]
    fn tap_exists_until_last_descriptor_is_closed() {
        if !is_alone(module_path!(), "tap_exists_until_last_descriptor_is_closed") {
            return;
        }
        let run = tempfile::tempdir().unwrap();
        let sockets = NicSockets {
            directory: run.path().join("nics"),
            jailed: true,
            taps: true,
            vhost: false,
        };
        let (netdev, files) = sockets.netdev(NetworkBackend::Switch, run.path()).unwrap();
        assert_eq!(netdev, VmNetdev::Tap { file: files[0].as_raw_fd() });
        let name = tap_name(&socket_id_in(run.path()).unwrap());
        let tap_exists = || tap::any_exists([name.clone()]);
        assert!(tap_exists());
        drop(files);
        assert!(!tap_exists());
    }

    #[test]
    fn jailed_vm_inherits_no_directory_fd_and_reuses_nic_socket_id() {
        let root = tempfile::tempdir().unwrap();
        let (directory, run) = (root.path().join("jail/nics"), root.path().join("x".repeat(150)));
        fs::create_dir_all(&directory).unwrap();
        fs::create_dir(&run).unwrap();
        for jailed in [true, false] {
            let sockets =
                NicSockets { directory: directory.clone(), jailed, taps: false, vhost: false };
            let (netdev, files) = sockets.netdev(NetworkBackend::Switch, &run).unwrap();
            let socket_id = socket_id_in(&run).unwrap();
            let place = match files.first() {
                Some(open) => format!("/proc/self/fd/{}", open.as_raw_fd()),
                None => "/nics".to_owned(),
            };
            assert_eq!(files.is_empty(), jailed);
            let (machine, switch) =
                (format!("nics/{socket_id}.vm"), format!("{place}/{socket_id}.switch"));
            assert_eq!(netdev, VmNetdev::Switch { machine: machine.clone(), switch });
            fs::write(run.join(machine), "").unwrap();
            assert!(directory.join(format!("{socket_id}.vm")).exists());
        }
        sweep(&directory, &socket_id_in(&run).into_iter().collect());
        assert_eq!(fs::read_dir(&directory).unwrap().count(), 1);
        discard_of(&run);
        assert_eq!(fs::read_dir(&directory).unwrap().count(), 0);
    }
}
