//! The keeper's handle to a hypervisor process: freezes, thaws and kills it, and verifies the
//! result.
//!
//! It uses the cgroup v2 freezer if there is one, and SIGSTOP otherwise.
//!
//! Guarantees:
//! - Signals go through a pidfd, so they never reach an unrelated process.
//! - Only the kernel's own file systems are accessed.

use super::decide::{KeeperStep, RunId};
use berth_node_hypervisor::freezer::FREEZER;
use berth_node_hypervisor::qemu::{self, confinement};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Signal, pidfd_send_signal};
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

/// A hypervisor process found by the keeper.
#[derive(Debug)]
pub(super) struct HypervisorProcess {
    pid: u32,
    handle: OwnedFd,
    /// The process's cgroup, if the cgroup has a freezer.
    group: Option<PathBuf>,
    /// Whether this keeper has ordered the process frozen.
    is_freeze_requested: AtomicBool,
    is_killed: AtomicBool,
}

impl HypervisorProcess {
    pub fn find(run_directory: &Path, id: RunId) -> io::Result<Option<HypervisorProcess>> {
        let name = berth_node_hypervisor::machine_name(id.container, id.epoch);
        let Some((pid, handle)) = qemu::find_process(run_directory, &name)? else {
            return Ok(None);
        };
        let mut groups = confinement::group_directories(run_directory).into_iter();
        let group = groups.find(|group| group.join(FREEZER).exists());
        let (is_freeze_requested, is_killed) = (AtomicBool::new(false), AtomicBool::new(false));
        Ok(Some(HypervisorProcess { pid, handle, group, is_freeze_requested, is_killed }))
    }

    /// Freezes, thaws or kills the process. Returns a flag and the result of the operation. The
    /// flag is `false` if `step` only repeats the state that this keeper had already requested.
    pub fn apply(&self, step: KeeperStep) -> (bool, io::Result<()>) {
        match step {
            KeeperStep::Freeze => {
                let frozen = self.freezer("1").or_else(|_| self.signal(Signal::STOP));
                (!self.is_freeze_requested.swap(true, Ordering::Relaxed), frozen)
            }
            KeeperStep::Thaw => {
                let thawed = if self.group.is_some() { self.freezer("0") } else { Ok(()) };
                let thawed = self.signal(Signal::CONT).and(thawed);
                (self.is_freeze_requested.swap(false, Ordering::Relaxed), thawed)
            }
            KeeperStep::Kill => {
                (!self.is_killed.swap(true, Ordering::Relaxed), self.signal(Signal::KILL))
            }
        }
    }

    /// Returns whether all threads of the process have exited, which also releases its files and
    /// their locks.
    pub fn has_exited(&self) -> bool {
        let mut handle = [PollFd::new(&self.handle, PollFlags::IN)];
        let no_wait = Timespec { tv_sec: 0, tv_nsec: 0 };
        poll(&mut handle, Some(&no_wait)).is_ok_and(|ready| ready > 0)
    }

    /// Returns whether this keeper froze the process and no thread can execute guest or QEMU code.
    /// A thread blocked on disk I/O counts as frozen, because it stops before it leaves the kernel.
    /// Its pending write is no worse than dirty pages in the host's cache: the disk's lock protects
    /// a replacement run from both.
    pub fn is_frozen(&self) -> bool {
        self.is_freeze_requested.load(Ordering::Relaxed)
            && (self.group_is_frozen() || self.is_stopped())
    }

    /// Whether the process is in a frozen cgroup and none of its threads is running. Avoids
    /// `cgroup.events`, which reports a freeze only after all pending disk I/O and, on Linux 6.1,
    /// waits for a KVM kernel thread that never freezes.
    fn group_is_frozen(&self) -> bool {
        let Some(group) = &self.group else { return false };
        let read = |name| fs::read_to_string(group.join(name)).unwrap_or_default();
        read(FREEZER).trim() == "1"
            && read("cgroup.procs").lines().any(|line| line.parse() == Ok(self.pid))
            && self.states().is_some_and(|states| !states.contains('R'))
    }

    fn is_stopped(&self) -> bool {
        self.states().is_some_and(|states| are_stopped(&states))
    }

    /// Returns one state letter per thread, as in `ps`, or `None` if a thread's state cannot be
    /// read.
    fn states(&self) -> Option<String> {
        let threads = fs::read_dir(format!("/proc/{}/task", self.pid)).ok()?;
        let state = |thread: io::Result<fs::DirEntry>| {
            let stat = fs::read_to_string(thread.ok()?.path().join("stat")).ok()?;
            // The command name may contain spaces and parentheses. The state follows the last
            // closing parenthesis.
            stat.rsplit_once(") ")?.1.chars().next()
        };
        threads.map(state).collect()
    }

    fn freezer(&self, state: &str) -> io::Result<()> {
        let group = self.group.as_ref().ok_or(io::ErrorKind::Unsupported)?;
        File::options().write(true).open(group.join(FREEZER))?.write_all(state.as_bytes())
    }

    fn signal(&self, signal: Signal) -> io::Result<()> {
        match pidfd_send_signal(&self.handle, signal) {
            Ok(()) | Err(rustix::io::Errno::SRCH) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }
}

/// Whether the thread state letters (as in `ps`) show a stopped process. Threads in uninterruptible
/// sleep count as stopped once another thread has handled SIGSTOP, because they stop as soon as
/// they wake.
fn are_stopped(states: &str) -> bool {
    states.chars().all(|state| "TtZD".contains(state))
        && (states.contains(['T', 't']) || !states.contains('D'))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::keeper::tests::until;
    use rustix::process::{Pid, PidfdFlags, pidfd_open};

    #[actix_rt::test]
    async fn process_is_frozen_by_cgroup_freezer_or_else_by_sigstop() {
        let mounts = fs::read_to_string("/proc/self/mounts").unwrap();
        let root = mounts.lines().find(|line| line.contains(" cgroup2 "));
        let root = root.and_then(|line| line.split(' ').nth(1)).expect("cgroup v2 is mounted");
        let group =
            tempfile::tempdir_in(root).expect("this test needs permission to create cgroups");
        let group = group.keep();
        for group in [None, Some(group)] {
            let mut child = std::process::Command::new("sleep").arg("100").spawn().unwrap();
            if let Some(group) = &group {
                fs::write(group.join("cgroup.procs"), child.id().to_string()).unwrap();
            }
            let handle = pidfd_open(Pid::from_child(&child), PidfdFlags::empty()).unwrap();
            let (is_freeze_requested, is_killed) = Default::default();
            let process = HypervisorProcess {
                pid: child.id(),
                handle,
                group,
                is_freeze_requested,
                is_killed,
            };
            for step in [KeeperStep::Freeze, KeeperStep::Thaw, KeeperStep::Freeze] {
                assert!(matches!(process.apply(step), (true, Ok(()))), "{step:?}");
                let halted = || process.group_is_frozen() || process.is_stopped();
                until(|| halted() == (step == KeeperStep::Freeze)).await;
            }
            assert!(process.is_frozen() && !process.has_exited());
            assert_eq!(process.is_stopped(), process.group.is_none());
            process.apply(KeeperStep::Kill).1.unwrap();
            until(|| process.has_exited()).await;
            child.wait().unwrap();
            if let Some(group) = process.group {
                fs::remove_dir(group).unwrap();
            }
        }
    }

    #[test]
    fn thread_in_disk_sleep_counts_as_stopped_once_another_thread_stops() {
        let states = ["TT", "TD", "Z", "DD", "DZ", "TS", "TR"];
        assert_eq!(states.map(are_stopped), [true, true, true, false, false, false, false]);
    }
}
