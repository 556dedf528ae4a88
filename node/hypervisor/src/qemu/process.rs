//! The QEMU process: spawned so that it outlives the node, and found again after a node restart.
//!
//! Guarantees:
//! - It runs in its own session with its output in files, so the node's exit does not affect it.
//! - Its pid is written to the run directory before `exec`, so a node crash never leaves an
//!   untracked process.
//! - It is identified by boot id, pid and the name on its command line, which contains the
//!   container and epoch. A reused pid is never mistaken for it.
//!
//! The monitor connection is handled elsewhere.

use super::confinement::ProcessConfinement;
use rustix::process::{Pid, PidfdFlags, Signal, WaitId, WaitIdOptions};
use rustix::thread::{CapabilitySet, CapabilitySets, capabilities};
use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::fd::{AsFd as _, AsRawFd as _, OwnedFd};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;
use tokio::io::unix::AsyncFd;

pub const PID_FILE: &str = "hypervisor.pid";
/// File that receives the process's stdout and stderr.
pub const OUTPUT_FILE: &str = "hypervisor.log";

/// Nice value of a QEMU process that no container start is waiting for. The process gets about a
/// tenth of the CPU time of a normal process.
const LOW_PRIORITY_NICE: i32 = 10;
/// Interval between attempts to set a session's autogroup nice value.
const AUTOGROUP_RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// OOM score adjustment that makes the kernel kill a spare before all other processes.
const OOM_SCORE_ADJUST: &str = "1000";

/// `JOIN`, `BIND` and `UNSHARE` are the codes by which the forked child reports which step before
/// `exec` failed: joining the cgroup, setting the CPU affinity, or unsharing namespaces.
const JOIN: u8 = 1;
const BIND: u8 = 2;
const UNSHARE: u8 = 3;

/// A handle to a process, running or exited, that was verified to be the expected QEMU.
#[derive(Debug)]
pub struct QemuProcess {
    pid: u32,
    handle: AsyncFd<OwnedFd>,
}

/// The reason a process could not be started.
#[derive(Debug)]
pub enum SpawnError {
    /// Setting the CPU affinity for the NUMA nodes failed.
    Bind(io::Error),
    /// Joining the control group failed.
    Join(io::Error),
    /// Unsharing namespaces failed.
    Part(io::Error),
    Io(io::Error),
}

impl From<io::Error> for SpawnError {
    fn from(error: io::Error) -> SpawnError {
        SpawnError::Io(error)
    }
}

impl From<rustix::io::Errno> for SpawnError {
    fn from(error: rustix::io::Errno) -> SpawnError {
        SpawnError::Io(error.into())
    }
}

/// Appends `name`, the VM name on QEMU's command line, to the pid file. [`find`] needs it to
/// recognize a spare VM, which was started under a different name than the run it is later assigned
/// to.
pub fn name(run_directory: &Path, name: &str) -> io::Result<()> {
    let mut file = File::options().append(true).open(run_directory.join(PID_FILE))?;
    file.write_all(format!("\n{name}\n").as_bytes())
}

/// Duplicates a descriptor to a high number, for a hypervisor to inherit. The files that the
/// hypervisor opens at startup then always get the same low descriptor numbers, whichever files the
/// node has open.
pub fn move_to_high_fd(file: impl std::os::fd::AsFd) -> io::Result<OwnedFd> {
    const LOWEST: i32 = 64;
    Ok(rustix::io::fcntl_dupfd_cloexec(file, LOWEST)?)
}

/// Starts `program` under `confinement`, with `run_directory` as its working directory. The
/// `inherited` descriptors keep their numbers.
pub fn spawn(
    program: &Path,
    arguments: &[OsString],
    run_directory: &Path,
    inherited: &[OwnedFd],
    confinement: ProcessConfinement,
) -> Result<QemuProcess, SpawnError> {
    let output = File::options().append(true).create(true).open(run_directory.join(OUTPUT_FILE))?;
    let mut pid_file = File::create(run_directory.join(PID_FILE))?;
    writeln!(pid_file, "{}", boot_id()?)?;
    let inherited: Vec<i32> = inherited.iter().map(|fd| fd.as_raw_fd()).collect();
    let pid_fd = pid_file.as_raw_fd();

    // A failure between fork and exec returns only an errno, so the child reports the failed step
    // through this pipe.
    let flags = rustix::pipe::PipeFlags::CLOEXEC | rustix::pipe::PipeFlags::NONBLOCK;
    let (step_reader, step_writer) = rustix::pipe::pipe_with(flags)?;

    let mut command = Command::new(program);
    command
        .args(arguments)
        .current_dir(run_directory)
        .stdin(Stdio::null())
        .stdout(output.try_clone()?)
        .stderr(output);
    let before_exec = move || {
        for procs_file in &confinement.doors {
            if let Err(error) = rustix::io::write(procs_file, b"0") {
                rustix::io::write(&step_writer, &[JOIN])?;
                return Err(error.into());
            }
        }
        if let Some(processors) = &confinement.processors
            && let Err(error) = rustix::thread::sched_setaffinity(None, processors)
        {
            rustix::io::write(&step_writer, &[BIND])?;
            return Err(error.into());
        }
        if confinement.small_pages {
            // Ignore errors: if huge pages stay enabled, the only cost is higher memory use.
            let _ = rustix::thread::disable_transparent_huge_pages(true);
        }
        if let Some(namespaces) = confinement.apart
            && let Err(error) =
                super::jail::unshare_namespaces(namespaces, confinement.null_mount.as_deref())
        {
            rustix::io::write(&step_writer, &[UNSHARE])?;
            return Err(error.into());
        }
        if let Some(descriptor) = confinement.pretended_holes {
            super::clones::memory_release::stub_fallocate(descriptor)?;
        }
        rustix::process::setsid()?;
        for fd in &inherited {
            // SAFETY: the descriptors are open in the parent until `spawn` returns, so also here.
            #[expect(unsafe_code, reason = "descriptors cross a fork as numbers")]
            let fd = unsafe { std::os::fd::BorrowedFd::borrow_raw(*fd) };
            rustix::io::fcntl_setfd(fd, rustix::io::FdFlags::empty())?;
        }
        // SAFETY: the pid file is open in the parent until `spawn` returns, so also here.
        #[expect(unsafe_code, reason = "descriptors cross a fork as numbers")]
        let pid_file = unsafe { std::os::fd::BorrowedFd::borrow_raw(pid_fd) };
        let mut digits = [0; 10];
        rustix::io::write(pid_file, decimal(std::process::id(), &mut digits))?;
        if let Some(rights) = confinement.rights {
            keep_only(rights)?;
        }
        Ok(())
    };
    // SAFETY: the closure makes system calls on its own stack and neither allocates nor locks.
    #[expect(unsafe_code, reason = "a session and inherited descriptors need code before exec")]
    unsafe {
        command.pre_exec(before_exec);
    }
    let child = command.spawn().map_err(|error| {
        let mut step = [0];
        match rustix::io::read(&step_reader, &mut step) {
            Ok(1) if step[0] == JOIN => SpawnError::Join(error),
            Ok(1) if step[0] == BIND => SpawnError::Bind(error),
            Ok(1) if step[0] == UNSHARE => SpawnError::Part(error),
            Ok(_) | Err(_) => SpawnError::Io(error),
        }
    })?;
    // Track the child through a pidfd instead of the `Child` handle, so that the same code also
    // works for a QEMU process adopted after a node restart.
    let process = QemuProcess::open(child.id())?;
    // QEMU must not inherit the node's protection from the OOM killer. Raising the score needs no
    // privilege, and fails only if the process has exited.
    let _ = process.restore_oom_score();
    Ok(process)
}

/// Permanently drops all capabilities except `rights`, for the calling thread and every program
/// that it executes.
fn keep_only(rights: CapabilitySet) -> rustix::io::Result<()> {
    rustix::thread::set_no_new_privs(true)?;
    // Keep only the capabilities that this process has, because a non-root node may lack some of
    // `rights`. Mark them inheritable too, or a non-root process would lose them at `exec`.
    let kept = capabilities(None)?.permitted & rights;
    let sets = CapabilitySets { effective: kept, permitted: kept, inheritable: kept };
    rustix::thread::set_capabilities(None, sets)
}

/// Finds the live process `name` through the pid file in `run_directory`. The process may have been
/// started by a previous node process or handed over as a spare.
pub fn find(run_directory: &Path, name: &str) -> io::Result<Option<QemuProcess>> {
    let Some((pid, handle)) = found(run_directory, name)? else { return Ok(None) };
    Ok(Some(QemuProcess { pid, handle: berth_node_base::readiness::register(handle)? }))
}

/// Kills the process that [`find`] would return, and returns whether it existed. If it is a child
/// of this process, waits for its exit, which takes milliseconds.
pub fn end_found(run_directory: &Path, name: &str) -> io::Result<bool> {
    let Some((_, handle)) = found(run_directory, name)? else { return Ok(false) };
    match rustix::process::pidfd_send_signal(&handle, Signal::KILL) {
        Ok(()) | Err(rustix::io::Errno::SRCH) => {}
        Err(error) => return Err(error.into()),
    }
    // Reap the process. This fails harmlessly if an earlier node process started it: init is then
    // its parent and reaps it.
    let _ = rustix::process::waitid(WaitId::PidFd(handle.as_fd()), WaitIdOptions::EXITED);
    Ok(true)
}

/// Like [`find`], but needs no async runtime. Returns the pid and a pidfd.
pub fn found(run_directory: &Path, name: &str) -> io::Result<Option<(u32, OwnedFd)>> {
    let text = match std::fs::read_to_string(run_directory.join(PID_FILE)) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error),
    };
    let mut lines = text.lines();
    if lines.next() != Some(boot_id()?.as_str()) {
        return Ok(None);
    }
    let Some(pid) = lines.next().and_then(|line| line.parse::<u32>().ok()) else {
        return Ok(None);
    };
    // If the pid file has a third line, the VM was started as a spare, and that line is the name on
    // its command line.
    let name = lines.next().unwrap_or(name);
    // Open the pidfd before checking the process's command line. In the other order, the pid could
    // be reused in between, and the pidfd would refer to an unrelated process.
    let handle = match open_pidfd(pid) {
        Ok(handle) => handle,
        // `EINVAL` and `ENOENT` mean that the process is being reaped, or that a thread has reused
        // the pid.
        Err(rustix::io::Errno::SRCH | rustix::io::Errno::INVAL | rustix::io::Errno::NOENT) => {
            return Ok(None);
        }
        Err(error) => return Err(error.into()),
    };
    let command_line = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    let ours = command_line.windows(name.len()).any(|window| window == name.as_bytes());
    Ok(ours.then_some((pid, handle)))
}

impl QemuProcess {
    fn open(pid: u32) -> io::Result<QemuProcess> {
        Ok(QemuProcess { pid, handle: berth_node_base::readiness::register(open_pidfd(pid)?)? })
    }

    pub fn pid(&self) -> u32 {
        self.pid
    }

    /// Waits for the process to exit, and reaps it if it is a child of this process.
    pub async fn ended(&self) {
        // Waiting for the pidfd to become readable fails only if the async runtime is shutting
        // down.
        if let Ok(mut ready) = self.handle.readable().await {
            ready.retain_ready();
        }
        let options = WaitIdOptions::EXITED | WaitIdOptions::NOHANG;
        // Reap the process. This fails harmlessly if an earlier node process started it: init is
        // then its parent and reaps it.
        let _ = rustix::process::waitid(WaitId::PidFd(self.handle.get_ref().as_fd()), options);
    }

    /// Kills the process and waits for it to exit.
    pub async fn end(&self) {
        if let Err(error) = self.signal(Signal::KILL) {
            tracing::error!(pid = self.pid, %error, "cannot kill the hypervisor");
        }
        self.ended().await;
    }

    /// Lowers the process's priority, so that it yields the CPU to more urgent work.
    pub fn yield_processors(&self) {
        if let Err(error) = self.set_nice(LOW_PRIORITY_NICE) {
            tracing::debug!(pid = self.pid, %error, "cannot lower the priority of a spare VM");
        }
    }

    /// Restores the process's normal priority.
    pub async fn stop_yielding(&self) -> io::Result<()> {
        // Retry on `EAGAIN`: the kernel allows unprivileged processes only ten changes of an
        // autogroup's nice value per second, system-wide.
        while let Err(error) = self.set_nice(0) {
            if error.kind() != io::ErrorKind::WouldBlock {
                return Err(error);
            }
            tokio::time::sleep(AUTOGROUP_RETRY_INTERVAL).await;
        }
        Ok(())
    }

    /// Sets the nice value of all threads and of the session's autogroup. With autogroups, a
    /// thread's nice value applies only within its own session.
    fn set_nice(&self, nice: i32) -> io::Result<()> {
        use io::ErrorKind::{InvalidInput, NotFound, PermissionDenied};
        // Change the threads' nice values only if this process has `CAP_SYS_NICE`. Without it, a
        // lowered priority could not be restored later.
        if capabilities(None)?.effective.contains(CapabilitySet::SYS_NICE) {
            for thread in fs::read_dir(format!("/proc/{}/task", self.pid))? {
                let name = thread?.file_name();
                let thread =
                    name.to_str().and_then(|name| name.parse().ok()).and_then(Pid::from_raw);
                // Ignore errors: the thread may have exited.
                let _ = rustix::process::setpriority_process(thread, nice);
            }
        }
        let session = File::options().write(true).open(session(self.pid));
        match session.and_then(|mut session| session.write_all(nice.to_string().as_bytes())) {
            // Not an error: if the kernel has no autogroups or the autogroup file is not writable,
            // the session's priority was never lowered and needs no restoring.
            Err(error) if [InvalidInput, NotFound, PermissionDenied].contains(&error.kind()) => {
                Ok(())
            }
            result => result,
        }
    }

    /// Makes the process the OOM killer's first victim, until [`Self::restore_oom_score`] is
    /// called.
    pub fn raise_oom_score(&self) {
        if let Err(error) = fs::write(oom_score(self.pid), OOM_SCORE_ADJUST) {
            tracing::debug!(pid = self.pid, %error, "cannot raise the OOM score of a spare VM");
        }
    }

    /// Gives the process the node's OOM score adjustment, or 0 if the node's is negative.
    pub fn restore_oom_score(&self) -> io::Result<()> {
        let own = fs::read_to_string(oom_score(std::process::id()))?;
        let (wanted, path) = (if own.starts_with('-') { "0\n" } else { &own }, oom_score(self.pid));
        if fs::read_to_string(&path)? == wanted { Ok(()) } else { fs::write(path, wanted) }
    }

    pub fn signal(&self, signal: Signal) -> io::Result<()> {
        match rustix::process::pidfd_send_signal(self.handle.get_ref(), signal) {
            Ok(()) | Err(rustix::io::Errno::SRCH) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }
}

/// Returns the path of the file that reads and sets the nice value of the process's session.
fn session(pid: u32) -> PathBuf {
    format!("/proc/{pid}/autogroup").into()
}

fn oom_score(pid: u32) -> PathBuf {
    format!("/proc/{pid}/oom_score_adj").into()
}

fn open_pidfd(pid: u32) -> rustix::io::Result<OwnedFd> {
    let pid = i32::try_from(pid).ok().and_then(Pid::from_raw).ok_or(rustix::io::Errno::SRCH)?;
    rustix::process::pidfd_open(pid, PidfdFlags::empty())
}

/// Returns the host's boot id, which changes at every boot.
pub fn boot_id() -> io::Result<String> {
    Ok(std::fs::read_to_string("/proc/sys/kernel/random/boot_id")?.trim().to_owned())
}

/// Formats `number` in decimal without allocating, as is required between fork and exec.
fn decimal(mut number: u32, buffer: &mut [u8; 10]) -> &[u8] {
    let mut start = buffer.len();
    loop {
        start -= 1;
        // The cast is lossless, because a digit is below ten.
        buffer[start] = b'0' + (number % 10) as u8;
        number /= 10;
        if number == 0 {
            return &buffer[start..];
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::thread::CpuSet;
    use std::time::Duration;

    #[test]
    fn decimal_matches_standard_formatting() {
        for number in [0, 7, 10, 4_194_304, u32::MAX] {
            assert_eq!(decimal(number, &mut [0; 10]), number.to_string().as_bytes());
        }
    }

    #[tokio::test]
    async fn process_is_found_by_name_only_while_alive() {
        let directory = tempfile::tempdir().unwrap();
        let arguments = ["-c", "read line; exit 3", "berth-abc-1"].map(OsString::from);
        let (reader, _writer) = rustix::pipe::pipe().unwrap();
        let arguments = {
            let mut arguments = arguments.to_vec();
            arguments[1] = format!("read line </proc/self/fd/{}", reader.as_raw_fd()).into();
            arguments
        };
        let (shell, confinement) = (Path::new("/bin/sh"), ProcessConfinement::default());
        let process = spawn(shell, &arguments, directory.path(), &[reader], confinement).unwrap();
        // The name appears on the command line only after exec, which `spawn` waits for.
        let found = find(directory.path(), "berth-abc-1").unwrap().unwrap();
        assert_eq!(found.pid(), process.pid());
        assert!(find(directory.path(), "berth-abc-2").unwrap().is_none());

        found.signal(Signal::KILL).unwrap();
        tokio::time::timeout(Duration::from_secs(10), process.ended()).await.unwrap();
        assert!(find(directory.path(), "berth-abc-1").unwrap().is_none());
    }

    #[tokio::test]
    async fn spawn_error_identifies_failed_step() {
        let directory = tempfile::tempdir().unwrap();
        let start = |confinement| spawn(Path::new("true"), &[], directory.path(), &[], confinement);
        let no_cpus =
            ProcessConfinement { processors: Some(CpuSet::new()), ..ProcessConfinement::default() };
        assert!(matches!(start(no_cpus), Err(SpawnError::Bind(_))));
        let closed = File::open("/dev/null").unwrap();
        let closed = ProcessConfinement { doors: vec![closed], ..ProcessConfinement::default() };
        assert!(matches!(start(closed), Err(SpawnError::Join(_))));
        let absent = Path::new("/no/such/program");
        let absent = spawn(absent, &[], directory.path(), &[], ProcessConfinement::default());
        assert!(matches!(absent, Err(SpawnError::Io(_))));
    }

    #[tokio::test]
    async fn spare_oom_score_is_raised_and_restored() {
        let directory = tempfile::tempdir().unwrap();
        let arguments = [OsString::from("100")];
        let started = spawn(
            Path::new("sleep"),
            &arguments,
            directory.path(),
            &[],
            ProcessConfinement::default(),
        );
        let process = started.unwrap();
        let score = || fs::read_to_string(oom_score(process.pid())).unwrap();
        let before = score();
        process.raise_oom_score();
        assert_eq!(score().trim(), OOM_SCORE_ADJUST);
        process.restore_oom_score().unwrap();
        assert_eq!(score(), before);
        process.end().await;
    }

    #[tokio::test]
    async fn spare_nice_value_is_set_and_restored_for_process_and_autogroup() {
        let directory = tempfile::tempdir().unwrap();
        let arguments = [OsString::from("100")];
        let started = spawn(
            Path::new("sleep"),
            &arguments,
            directory.path(),
            &[],
            ProcessConfinement::default(),
        );
        let process = started.unwrap();
        let check = |nice: i32| {
            let pid = i32::try_from(process.pid()).ok().and_then(Pid::from_raw);
            assert_eq!(rustix::process::getpriority_process(pid).unwrap(), nice);
            // The format is `/autogroup-123 nice 10`. The file is missing if the kernel has no
            // autogroups.
            let session = fs::read_to_string(session(process.pid())).unwrap_or_default();
            let session_nice =
                session.split_once(" nice ").map(|(_, nice)| nice.trim().parse::<i32>());
            assert!(session_nice.is_none_or(|session_nice| session_nice == Ok(nice)), "{session}");
        };
        process.yield_processors();
        check(LOW_PRIORITY_NICE);
        process.stop_yielding().await.unwrap();
        check(0);
        process.end().await;
    }

    #[tokio::test]
    async fn transparent_huge_pages_stay_disabled_after_exec() {
        let directory = tempfile::tempdir().unwrap();
        let arguments = [OsString::from("100")];
        let confinement = ProcessConfinement { small_pages: true, ..ProcessConfinement::default() };
        let started = spawn(Path::new("sleep"), &arguments, directory.path(), &[], confinement);
        let process = started.unwrap();
        let status = fs::read_to_string(format!("/proc/{}/status", process.pid())).unwrap();
        assert!(status.contains("THP_enabled:\t0\n"), "{status}");
        process.end().await;
    }

    #[tokio::test]
    async fn missing_or_previous_boot_pid_file_finds_no_process() {
        let directory = tempfile::tempdir().unwrap();
        assert!(find(directory.path(), "berth-abc-1").unwrap().is_none());
        std::fs::write(directory.path().join(PID_FILE), "another-boot\n1\n").unwrap();
        assert!(find(directory.path(), "").unwrap().is_none());
    }
}
