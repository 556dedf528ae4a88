//! Fault injection for a shared datastore: one host loses access, or the datastore retains a dead
//! host's locks. Also records when a disk was written.

use std::collections::BTreeSet;
use std::fs::File;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex};
use std::time::{Duration, UNIX_EPOCH};

use berth_node_datastore::locks::lock_byte;
use rustix::process::Signal;

use crate::cell::Cell;
use crate::hosts::Host;
use crate::{from_environment, wait};

const TIMEOUT: Duration = Duration::from_secs(120);
/// The byte offsets that QEMU locks in a disk image: one to hold write permission, and one to deny
/// it to others.
const WRITER_LOCK_BYTES: [u16; 2] = [101, 201];

/// A host's keeper and node, restarted in private mount namespaces so that a test can hide a
/// datastore from them. They are killed on drop. Hypervisors keep their open files on that
/// datastore, so only the keeper can stop them from writing.
pub struct PrivateMounts {
    processes: Vec<Child>,
    /// The `/dev/fuse` handles of FUSE mounts that never respond.
    servers: Vec<File>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Loss {
    /// Accesses to the datastore block, as with an unreachable file server.
    Hangs,
    /// Accesses to the datastore fail, as with a missing mount.
    Fails,
}

impl PrivateMounts {
    /// Restarts the host's keeper and node in private mount namespaces. `berth up` must have
    /// exited.
    pub fn isolate(cell: &Cell, host: &Host) -> PrivateMounts {
        let mut own = PrivateMounts { processes: Vec::new(), servers: Vec::new() };
        for (kind, ready) in [("keeper", "lease is held"), ("node", "registered with the leader")] {
            let process = host.process(cell, kind);
            let text = |key: &str| process[key].as_str().expect("text");
            let read_log = || std::fs::read_to_string(text("log")).unwrap_or_default();
            host.signal_process(cell, kind, Signal::KILL);
            wait::until(TIMEOUT, "the killed process has closed its files", || {
                let threads = std::fs::read_dir(format!("/proc/{}/task", process["pid"]));
                let has_files = |thread: &std::fs::DirEntry| thread.path().join("fd/0").exists();
                let left = threads.into_iter().flatten().flatten().find(has_files);
                left.map_or(Ok(()), |thread| Err(format!("{thread:?}")))
            });
            let before = read_log().len();
            let log =
                File::options().append(true).open(text("log")).expect("the process's log file");
            let child = Command::new("nsenter")
                .arg(format!("--net=/run/netns/{}", text("namespace")))
                .args(["unshare", "--mount", &from_environment("BERTH_BIN")])
                .args([kind, "--config", text("config")])
                .env_clear()
                .env("PATH", format!("{}:/usr/sbin:/sbin", from_environment("PATH")))
                .stdin(Stdio::null())
                .stdout(Stdio::null())
                .stderr(log)
                .spawn();
            own.processes.push(child.expect("`nsenter` is on PATH"));
            wait::until(TIMEOUT, ready, || {
                let new_output = read_log().split_off(before);
                if new_output.contains(ready) { Ok(()) } else { Err(new_output) }
            });
        }
        own
    }

    pub fn lose(&mut self, datastore: &Path, loss: Loss) {
        for process in &self.processes {
            let mut mount = inside(process, "mount");
            match loss {
                Loss::Hangs => {
                    let server = File::options().read(true).write(true).open("/dev/fuse");
                    let server = server.expect("this test needs /dev/fuse");
                    mount.args(["-t", "fuse", "-o", "fd=0,rootmode=40000,user_id=0,group_id=0"]);
                    mount.stdin(server.try_clone().expect("a second handle"));
                    self.servers.push(server);
                }
                Loss::Fails => drop(mount.args(["-t", "tmpfs", "-o", "ro"])),
            }
            succeed(mount.arg("none").arg(datastore));
        }
    }

    pub fn regain(&mut self, datastore: &Path) {
        self.servers.clear();
        for process in &self.processes {
            succeed(inside(process, "umount").arg("--lazy").arg(datastore));
        }
    }
}

impl Drop for PrivateMounts {
    fn drop(&mut self) {
        self.servers.clear();
        for process in &mut self.processes {
            // Ignore errors, which mean that the process has already exited.
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}

/// A `mount` or `umount` command in the mount namespace of a process. The flags keep it from
/// accessing the mount point, which may hang.
fn inside(process: &Child, program: &str) -> Command {
    let mut command = Command::new("nsenter");
    command.arg(format!("--mount=/proc/{}/ns/mnt", process.id()));
    command.args([program, "--internal-only", "--no-canonicalize"]);
    command
}

fn succeed(command: &mut Command) {
    let output = command.output().expect("`nsenter` is on PATH");
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
}

/// Takes the same shared file locks as the hypervisor that writes `disk` and as the keeper of host
/// `host_id`. The datastore then appears to retain that host's locks after the host dies, until the
/// returned files are closed.
pub fn retain_locks(datastore: &Path, host_id: &str, disk: &Path) -> [File; 2] {
    let keeper = datastore.join("leases").join(format!("{host_id}.lock"));
    [(disk, &WRITER_LOCK_BYTES[..]), (&keeper, &[0])].map(|(path, bytes)| {
        let file = File::open(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
        bytes.iter().for_each(|byte| lock_byte(&file, *byte).expect("these locks are shared"));
        file
    })
}

/// Records a file's modification times, in Unix milliseconds, until dropped.
pub struct Writes(Arc<Mutex<BTreeSet<u64>>>);

impl Writes {
    pub fn of(file: PathBuf) -> Writes {
        let writes = Writes(Arc::default());
        let seen = writes.0.clone();
        std::thread::spawn(move || {
            while Arc::strong_count(&seen) > 1 {
                let written = std::fs::metadata(&file).and_then(|file| file.modified()).ok();
                let since = written.and_then(|time| time.duration_since(UNIX_EPOCH).ok());
                let ms = since.and_then(|since| u64::try_from(since.as_millis()).ok());
                seen.lock().expect("no thread panics under this lock").extend(ms);
                wait::pause();
            }
        });
        writes
    }

    pub fn within(&self, times: RangeInclusive<u64>) -> Vec<u64> {
        self.0.lock().expect("no thread panics under this lock").range(times).copied().collect()
    }
}
