//! Starts a QEMU process, connects to its monitor, and translates its start-up failures into
//! errors.

use super::super::{LaunchError, LaunchPlan, MonitorError, VolumeDisk};
use super::command_line::ListenerFds;
use super::confinement::{ConfinementGuard, NumaBinding, ProcessConfinement};
use super::process::{self, QemuProcess, SpawnError};
use super::qmp::Monitor;
use super::running::QemuVm;
use super::{delta, network_fs, program, sockets, volumes};
use berth_node_base::qcow2;
use std::ffi::OsString;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Error text for a process whose CPU affinity could not be set.
const CPU_PINNING_FAILED: &str = "the process cannot be pinned to the CPUs of its NUMA nodes";

/// Starts QEMU in `run_directory` and waits for its monitor to respond. QEMU inherits the
/// descriptors in `files`, as in [`start`]. On failure, no process is left running.
pub(super) async fn launch(
    program: &Path,
    run_directory: &Path,
    limit: Duration,
    (confinement, guard): (ProcessConfinement, ConfinementGuard),
    files: Vec<OwnedFd>,
    arguments: impl FnOnce(ListenerFds) -> Vec<OsString>,
) -> Result<QemuVm, LaunchError> {
    match start(program, run_directory, limit, confinement, files, arguments).await {
        Ok((process, monitor)) => Ok(QemuVm::new(process, Some(monitor), run_directory, guard)),
        Err(error) => {
            guard.release().await;
            Err(error)
        }
    }
}

/// Spawns QEMU and connects to its monitor. QEMU inherits `files` under the same descriptor
/// numbers.
pub(super) async fn start(
    program: &Path,
    run_directory: &Path,
    limit: Duration,
    confinement: ProcessConfinement,
    files: Vec<OwnedFd>,
    arguments: impl FnOnce(ListenerFds) -> Vec<OsString>,
) -> Result<(QemuProcess, Monitor), LaunchError> {
    let listen = |name| {
        let socket = sockets::listen(run_directory, name).and_then(process::move_to_high_fd);
        socket.map_err(LaunchError::io("listen in", run_directory))
    };
    let mut inherited =
        vec![listen(sockets::AGENT)?, listen(sockets::MONITOR)?, listen(sockets::DEBUG_MONITOR)?];
    let listeners = ListenerFds {
        agent: inherited[0].as_raw_fd(),
        monitor: inherited[1].as_raw_fd(),
        debug_monitor: inherited[2].as_raw_fd(),
    };
    inherited.extend(files);
    let arguments = arguments(listeners);
    let process = process::spawn(program, &arguments, run_directory, &inherited, confinement)
        .map_err(|error| spawn_error(error, program, run_directory))?;
    drop(inherited);
    let connected = tokio::select! {
        // If QEMU has exited and the monitor connection has failed too, report the exit, which
        // explains the failure better.
        biased;
        () = process.ended() => Err(None),
        connected = Monitor::connect(run_directory, limit) => connected.map_err(Some),
    };
    match connected {
        Ok(monitor) => Ok((process, monitor)),
        Err(monitor_error) => {
            if let Err(error) = process.signal(rustix::process::Signal::KILL) {
                tracing::error!(pid = process.pid(), %error, "cannot kill the hypervisor");
            }
            process.ended().await;
            let last_words = program::last_lines_of(&run_directory.join(process::OUTPUT_FILE), 3);
            Err(match monitor_error {
                Some(MonitorError::Closed | MonitorError::Io(_)) | None => {
                    LaunchError::NotStarted { last_words }
                }
                Some(error) => LaunchError::Monitor(error),
            })
        }
    }
}

/// Resumes a paused VM that was adopted after a node restart. The previous node process leaves a VM
/// paused if it dies just after assigning a spare VM to a run, or while moving a volume to another
/// disk. Resuming during such a move is safe, because guest writes go to both the old and the new
/// disk until the move continues.
pub(super) async fn resume_guest(monitor: &Monitor) {
    if monitor.status().await.is_ok_and(|status| status == "paused")
        && let Err(error) = monitor.execute("cont", serde_json::Value::Null).await
    {
        tracing::warn!(%error, "cannot resume a VM from a previous node process");
    }
}

/// Rejects a disk whose qcow2 header would make QEMU open other files; see [`qcow2`]. A guest that
/// compromised the previous QEMU process may have modified the header.
pub(super) async fn validate_disk_headers(disks: Vec<PathBuf>) -> Result<(), LaunchError> {
    let first = disks.first().cloned().unwrap_or_default();
    let check = move || {
        disks.iter().try_for_each(|disk| {
            qcow2::header(disk).map(drop).map_err(LaunchError::io("use the disk", disk))
        })
    };
    delta::off_thread(&first, check).await
}

/// Gives a jailed QEMU write access to the delta disk and the writable volumes of `plan`.
pub(super) async fn share_disks(plan: &LaunchPlan) -> Result<(), LaunchError> {
    let written = plan.volumes.iter().filter(|disk| disk.writes).map(VolumeDisk::path);
    share(written.chain([plan.delta.clone()]).collect()).await
}

pub(super) async fn share(disks: Vec<PathBuf>) -> Result<(), LaunchError> {
    let first = disks.first().cloned().unwrap_or_default();
    let share = move || {
        disks
            .iter()
            .try_for_each(|disk| network_fs::share(disk).map_err(LaunchError::io("write", disk)))
    };
    delta::off_thread(&first, share).await
}

pub(super) async fn require_base(plan: &LaunchPlan) -> Result<(), LaunchError> {
    let base = plan.base.clone();
    let check = move || {
        if network_fs::exists(&base) { Ok(()) } else { Err(LaunchError::BaseMissing(base)) }
    };
    delta::off_thread(&plan.base, check).await
}

/// Grows the volumes that were resized while detached, and pins the vCPUs to their NUMA nodes.
pub(super) async fn grow_volumes_and_pin_vcpus(
    vm: &QemuVm,
    binding: Option<&NumaBinding>,
    plan: &LaunchPlan,
    growing: &[VolumeDisk],
) -> Result<(), LaunchError> {
    let monitor = vm.monitor().await.map_err(LaunchError::Monitor)?;
    for disk in growing {
        volumes::grow(&monitor, disk).await.map_err(LaunchError::Monitor)?;
    }
    let Some(binding) = binding else { return Ok(()) };
    binding.pin_vcpus(&monitor, plan.vcpus).await?;
    let (container, epoch) = (plan.container, plan.epoch);
    tracing::info!(%container, %epoch, numa = ?plan.numa, "container VM is bound to NUMA nodes");
    Ok(())
}

fn spawn_error(error: SpawnError, program: &Path, run_directory: &Path) -> LaunchError {
    match error {
        SpawnError::Io(error) if error.kind() == std::io::ErrorKind::NotFound => {
            LaunchError::ProgramMissing {
                program: program.display().to_string(),
                package: "qemu-system-x86",
            }
        }
        SpawnError::Io(error) => LaunchError::io("start a hypervisor in", run_directory)(error),
        SpawnError::Bind(error) => {
            LaunchError::NotStarted { last_words: format!("{CPU_PINNING_FAILED}: {error}") }
        }
        SpawnError::Join(error) => LaunchError::NotStarted {
            last_words: format!("cannot join the control group: {error}"),
        },
        SpawnError::Part(error) => {
            LaunchError::NotStarted { last_words: format!("cannot create namespaces: {error}") }
        }
    }
}

/// Converts a start failure to a NUMA error if QEMU's output mentions NUMA binding. QEMU reports
/// this only as text.
pub(super) fn detect_numa_error(error: LaunchError, numa: &[u16]) -> LaunchError {
    if let LaunchError::NotStarted { last_words } = &error
        && !numa.is_empty()
        && [CPU_PINNING_FAILED, "host-nodes", "NUMA"].iter().any(|word| last_words.contains(word))
    {
        return LaunchError::Numa { nodes: numa.to_vec(), reason: last_words.clone() };
    }
    error
}

/// Converts an error to `DiskInUse` if its text reports that a disk is locked by another process.
/// QEMU's message names the disk only when QEMU fails at startup. For a refused monitor command or
/// a failed helper program, the error is attributed to `disk`.
pub(super) fn in_use(error: LaunchError, disk: &Path) -> LaunchError {
    let message = if let LaunchError::NotStarted { last_words }
    | LaunchError::ProgramFailed { last_words, .. } = &error
    {
        last_words
    } else if let LaunchError::Monitor(MonitorError::Refused { reason, .. }) = &error {
        reason
    } else {
        return error;
    };
    let locks = ["Failed to get \"write\" lock", "Failed to get shared \"write\" lock"];
    if locks.iter().any(|lock| message.contains(lock)) {
        let named =
            message.split_once("using the image [").and_then(|(_, rest)| rest.split_once("]?"));
        return LaunchError::DiskInUse(named.map_or(disk, |(path, _)| Path::new(path)).to_owned());
    }
    error
}

#[cfg(test)]
mod tests {
    use super::super::MONITOR_CONNECT_TIMEOUT;
    use super::*;

    #[tokio::test]
    async fn failed_qemu_start_reports_its_output() {
        let directory = tempfile::tempdir().unwrap();
        let unconfined = Default::default();
        let program = Path::new("qemu-system-x86_64");
        let arguments = |_| vec!["-machine".into(), "no-such-machine".into()];
        let started = launch(
            program,
            directory.path(),
            MONITOR_CONNECT_TIMEOUT,
            unconfined,
            vec![],
            arguments,
        )
        .await;
        let text = started.unwrap_err().to_string();
        assert!(text.starts_with("the hypervisor did not start:"), "{text}");
        assert!(text.contains("no-such-machine") || text.contains("unsupported machine"), "{text}");
    }

    #[test]
    fn disk_in_use_error_names_the_locked_disk() {
        let lock = "Failed to get \"write\" lock";
        let hint = "Is another process using the image [/d/volume.qcow2]?";
        let started = LaunchError::NotStarted { last_words: format!("{lock}; {hint}") };
        let (command, reason) = ("blockdev-add".to_owned(), lock.to_owned());
        let refused = LaunchError::Monitor(MonitorError::Refused { command, reason });
        for (error, disk) in [(started, "/d/volume.qcow2"), (refused, "/d/delta.qcow2")] {
            let text = in_use(error, Path::new("/d/delta.qcow2")).to_string();
            assert!(text.starts_with(&format!("disk {disk} is in use")), "{text}");
        }
    }

    #[test]
    fn memory_bind_failure_is_reported_as_numa_error() {
        let bind_error = || LaunchError::NotStarted {
            last_words: "cannot bind memory to host NUMA nodes: Invalid argument".to_owned(),
        };
        let text = detect_numa_error(bind_error(), &[1]).to_string();
        assert!(text.starts_with("container VM was placed on NUMA nodes 1, but cannot"), "{text}");
        assert!(matches!(detect_numa_error(bind_error(), &[]), LaunchError::NotStarted { .. }));
    }
}
