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

/// Name of the file in the VM's directory that contains the socket id.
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
    pub fn wire(
        &self,
        uplink: NetworkBackend,
        run_directory: &Path,
    ) -> Result<(VmNetdev, Vec<OwnedFd>), LaunchError> {
        match uplink {
            NetworkBackend::None => Ok((VmNetdev::None, Vec::new())),
            NetworkBackend::User => Ok((VmNetdev::User, Vec::new())),
            NetworkBackend::Switch => self
                .lay(run_directory)
                .map_err(LaunchError::io("create the NIC socket in", run_directory)),
        }
    }

    fn lay(&self, run_directory: &Path) -> io::Result<(VmNetdev, Vec<OwnedFd>)> {
        // Reuse the id from an earlier start attempt, if there was one.
        let word = socket_id_in(run_directory).unwrap_or_else(berth_node_base::randomness::word);
        discard(&self.directory, &word);
        if self.taps {
            let tap = move_to_high_fd(make_tap(&word)?)?;
            fs::write(run_directory.join(FILE), &word)?;
            let file = tap.as_raw_fd();
            let netdev =
                if self.vhost { VmNetdev::VhostTap { file } } else { VmNetdev::Tap { file } };
            return Ok((netdev, vec![tap]));
        }
        match std::os::unix::fs::symlink(&self.directory, run_directory.join(NICS)) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
            Ok(()) | Err(_) => {}
        }
        fs::write(run_directory.join(FILE), &word)?;
        let machine = format!("{NICS}/{word}.vm");
        if self.jailed {
            let switch = format!("/{NICS}/{word}.switch");
            return Ok((VmNetdev::Switch { machine, switch }, Vec::new()));
        }
        // QEMU resolves the switch's path for every frame, and its working directory may have been
        // removed by then.
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let open = move_to_high_fd(rustix::fs::open(&self.directory, flags, Mode::empty())?)?;
        let switch = format!("/proc/self/fd/{}/{word}.switch", open.as_raw_fd());
        Ok((VmNetdev::Switch { machine, switch }, vec![open]))
    }
}

/// Checks that this process may create tap devices, so that the error appears before the first VM
/// needs a tap.
pub fn try_tap() -> Result<(), LaunchError> {
    let made = make_tap(&berth_node_base::randomness::word());
    made.map(drop).map_err(LaunchError::io("use", Path::new("/dev/net/tun")))
}

fn make_tap(word: &str) -> io::Result<OwnedFd> {
    let name = tap_name(word);
    tap::open(&name, true).map_err(|error| {
        let advice = "run the node as root, or set `network_driver` to `switch`";
        io::Error::new(error.kind(), format!("tap {name}: {error}; {advice}"))
    })
}

/// The NIC socket id of the VM with this run directory, if it has a NIC socket.
pub fn socket_id_in(run_directory: &Path) -> Option<String> {
    let word = fs::read_to_string(run_directory.join(FILE)).ok()?;
    let is_word = word.len() == 16 && word.bytes().all(|byte| byte.is_ascii_hexdigit());
    is_word.then_some(word)
}

/// Removes the sockets of a VM that has exited.
pub fn discard(cables: &Path, word: &str) {
    for end in ["vm", "switch"] {
        remove(&cables.join(format!("{word}.{end}")));
    }
}

/// Removes the sockets of a VM that was never assigned to a run.
pub fn discard_of(bench: &Path) {
    if let Some(word) = socket_id_in(bench) {
        discard(&bench.join(NICS), &word);
    }
}

/// Removes all sockets except those whose id is in `keep`.
pub fn sweep(cables: &Path, left: &BTreeSet<String>) {
    for entry in fs::read_dir(cables).into_iter().flatten().flatten() {
        let path = entry.path();
        let word = path.file_stem().and_then(|word| word.to_str());
        if !word.is_some_and(|word| left.contains(word)) {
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
    fn a_tap_lives_as_long_as_somebody_has_it_open() {
        if !is_alone(module_path!(), "a_tap_lives_as_long_as_somebody_has_it_open") {
            return;
        }
        let run = tempfile::tempdir().unwrap();
        let cables = NicSockets {
            directory: run.path().join("nics"),
            jailed: true,
            taps: true,
            vhost: false,
        };
        let (wire, files) = cables.wire(NetworkBackend::Switch, run.path()).unwrap();
        assert_eq!(wire, VmNetdev::Tap { file: files[0].as_raw_fd() });
        let name = tap_name(&socket_id_in(run.path()).unwrap());
        let is_there = || tap::is_any_there([name.clone()]);
        assert!(is_there());
        drop(files);
        assert!(!is_there());
    }

    #[test]
    fn a_jailed_machine_inherits_no_directory_and_keeps_its_word() {
        let root = tempfile::tempdir().unwrap();
        let (directory, run) = (root.path().join("jail/nics"), root.path().join("x".repeat(150)));
        fs::create_dir_all(&directory).unwrap();
        fs::create_dir(&run).unwrap();
        for jailed in [true, false] {
            let cables =
                NicSockets { directory: directory.clone(), jailed, taps: false, vhost: false };
            let (wire, files) = cables.wire(NetworkBackend::Switch, &run).unwrap();
            let word = socket_id_in(&run).unwrap();
            let place = match files.first() {
                Some(open) => format!("/proc/self/fd/{}", open.as_raw_fd()),
                None => "/nics".to_owned(),
            };
            assert_eq!(files.is_empty(), jailed);
            let (machine, switch) = (format!("nics/{word}.vm"), format!("{place}/{word}.switch"));
            assert_eq!(wire, VmNetdev::Switch { machine: machine.clone(), switch });
            fs::write(run.join(machine), "").unwrap();
            assert!(directory.join(format!("{word}.vm")).exists());
        }
        sweep(&directory, &socket_id_in(&run).into_iter().collect());
        assert_eq!(fs::read_dir(&directory).unwrap().count(), 1);
        discard_of(&run);
        assert_eq!(fs::read_dir(&directory).unwrap().count(), 0);
    }
}
