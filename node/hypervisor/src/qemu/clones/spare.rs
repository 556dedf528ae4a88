//! A spare: a VM that was restored from its template and waits, paused, for a run.
//!
//! ```text
//!  <run>/spares/<name>/          sockets, pid file, console         unassigned
//!        │ attach disks and log, join the control group
//!        ▼ move the pid file last
//!  <run>/<id>/<epoch>/           the same files                     owned by the run, resumed
//! ```
//!
//! The location of the pid file always determines the owner. A VM found in `spares` is killed, and
//! one found in a run directory is adopted (see `Qemu::adopt`). Dropping a spare kills it (see
//! [`SpareDirectory`]).

use super::super::command_line::{self, CONTENTS, MemoryBacking, NetworkBackend};
use super::super::confinement::{NumaBinding, ProcessConfinement};
use super::super::process::{self, PID_FILE, QemuProcess};
use super::super::qmp::{Monitor, QmpCommand};
use super::super::{delta, in_use, migration, nic_socket, sockets};
use super::disks::DiskContents;
use super::kind::TemplateKind;
use super::spare_directory::SpareDirectory;
use super::template::Template;
use super::{CloneFactory, disks, memory_release};
use crate::{CONSOLE_FILE, LaunchError, LaunchPlan};
use serde_json::json;
use std::fs;
use std::os::fd::AsRawFd as _;
use std::path::PathBuf;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

/// QEMU fd set id of the log file.
const LOG_FDSET: u32 = 10;
const RESTORE_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum time for which a new spare VM is prepared at low CPU priority. It then continues at
/// normal priority, so that a constantly busy host still gets spares.
const LOW_PRIORITY_TIMEOUT: Duration = Duration::from_secs(10);

/// Files that move from a spare VM's directory to the run directory when the spare is assigned to a
/// container. The pid file must be last, because its location determines the VM's owner.
const HANDOVER_FILES: [&str; 6] = [
    sockets::AGENT,
    sockets::MONITOR,
    sockets::DEBUG_MONITOR,
    CONSOLE_FILE,
    process::OUTPUT_FILE,
    PID_FILE,
];

/// The reason a VM is restored from its template.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RestorePurpose {
    /// A container start is waiting for the VM.
    Start,
    /// The VM verifies that a new template works. VM starts that need this template wait for the
    /// result.
    Proof,
    /// The VM is for the warm pool, and yields the CPU to more urgent work.
    Stock,
}

#[derive(Debug)]
pub struct Spare {
    process: QemuProcess,
    monitor: Monitor,
    directory: SpareDirectory,
}

impl CloneFactory {
    /// Restores a VM from `template` and leaves it paused. The VM is also warmed up, unless a
    /// container start is waiting for it.
    pub async fn spare(
        &self,
        kind: &TemplateKind,
        template: &Template,
        binding: Option<&NumaBinding>,
        purpose: RestorePurpose,
    ) -> Result<Spare, LaunchError> {
        // The seccomp filter that stubs out `fallocate` needs the descriptor number under which
        // QEMU opens the template's memory file. For a new template that number is unknown, so the
        // first QEMU process only reveals it and returns `None`, and a second is spawned.
        let spare = match self.spawn_incoming(kind, template, binding).await? {
            Some(spawned) => spawned,
            None => self.spawn_incoming(kind, template, binding).await?.ok_or_else(|| {
                let last_words = "QEMU opens the template under a different file descriptor each \
                    time"
                    .to_owned();
                LaunchError::NotStarted { last_words }
            })?,
        };
        let restored = match purpose {
            RestorePurpose::Start => self.restore(&spare, template).await,
            RestorePurpose::Proof => self.make_ready(&spare, template, kind).await,
            RestorePurpose::Stock => self.make_ready_at_low_priority(&spare, template, kind).await,
        };
        match restored {
            Ok(()) => Ok(spare),
            Err(error) => {
                spare.end().await;
                Err(error)
            }
        }
    }

    /// Starts a QEMU process that waits to load the template's state. Kills the process and returns
    /// `None` if it opened the template's memory file under a different descriptor number than its
    /// `fallocate` seccomp filter expects.
    async fn spawn_incoming(
        &self,
        kind: &TemplateKind,
        template: &Template,
        binding: Option<&NumaBinding>,
    ) -> Result<Option<Spare>, LaunchError> {
        let opened =
            template.memory().map_err(LaunchError::io("open a template for", &self.spares));
        let (identity, memory) = opened?.unzip();
        let inherited = memory.as_ref().map(|memory| memory.as_raw_fd());
        let path = inherited.map(|number| PathBuf::from(format!("/proc/self/fd/{number}")));
        let directory = self.spare_directory()?;
        let node = binding.and_then(|binding| binding.numbers().first().copied());
        let (netdev, mut files) = self.jail.cables.netdev(kind.network, &directory.path)?;
        files.extend(memory.map(Into::into));
        let stubbed_fd = (self.machine.clones_give_back && kind.shares_memory())
            .then(|| template.memory_number.load(Relaxed));
        let confinement = ProcessConfinement {
            processors: binding.map(NumaBinding::processors),
            // Disable huge pages: copy-on-write of guest memory uses small pages anyway, and huge
            // pages would waste 2 to 3 MiB on QEMU's own small tables.
            small_pages: kind.shares_memory(),
            pretended_holes: stubbed_fd,
            ..ProcessConfinement::default()
        };
        let confinement =
            self.jail.confinement(self.machine.user_network, kind.network, confinement);
        let started = self.spawn(&directory.path, confinement, files, |listeners| {
            let memory = path
                .as_ref()
                .map_or(MemoryBacking::Loaded(node), |path| MemoryBacking::Read(path, node));
            let (machine, name) = (&self.machine, &directory.name);
            let mut arguments =
                command_line::template_arguments(machine, kind, name, memory, &netdev, listeners);
            self.jail.enter(&mut arguments);
            arguments
        });
        let (process, monitor) = started.await?;
        let spare = Spare { process, monitor, directory };
        let Some((expected, identity)) = stubbed_fd.zip(identity) else {
            return Ok(Some(spare));
        };
        let descriptors = memory_release::descriptors_of(&identity, spare.process.pid());
        let descriptors = descriptors.map_err(LaunchError::io("inspect", &spare.directory.path))?;
        let opened = descriptors.into_iter().find(|number| Some(*number) != inherited);
        if opened == Some(expected) {
            return Ok(Some(spare));
        }
        template.memory_number.store(opened.unwrap_or(memory_release::UNKNOWN), Relaxed);
        spare.end().await;
        Ok(None)
    }

    /// Prepares a spare at low priority. Normal priority is restored before the spare is handed
    /// out. A paused spare uses no CPU.
    async fn make_ready_at_low_priority(
        &self,
        spare: &Spare,
        template: &Template,
        kind: &TemplateKind,
    ) -> Result<(), LaunchError> {
        spare.process.yield_processors();
        let mut preparation = std::pin::pin!(self.make_ready(spare, template, kind));
        let is_ready = match tokio::time::timeout(LOW_PRIORITY_TIMEOUT, preparation.as_mut()).await
        {
            Ok(result) => result.map(|()| true)?,
            Err(_) => false,
        };
        let priority_restored = spare.process.stop_yielding().await;
        priority_restored.map_err(LaunchError::io("hurry", &spare.directory.path))?;
        if is_ready { Ok(()) } else { preparation.await }
    }

    async fn make_ready(
        &self,
        spare: &Spare,
        template: &Template,
        kind: &TemplateKind,
    ) -> Result<(), LaunchError> {
        spare.process.raise_oom_score();
        self.restore(spare, template).await?;
        self.warm_up_disks.warm_up(&spare.directory.path, &spare.monitor, kind.network).await
    }

    /// Loads the template's state into the spare. Uses a socket, because QEMU 11 does not accept an
    /// open file as the migration source.
    async fn restore(&self, spare: &Spare, template: &Template) -> Result<(), LaunchError> {
        let directory = &spare.directory.path;
        process::name(directory, &spare.directory.name)
            .map_err(LaunchError::io("name", directory))?;
        let mut state =
            template.state().map_err(LaunchError::io("open a template for", directory))?;
        let (mut stream, pass_socket) = migration::socket().map_err(LaunchError::Monitor)?;
        let commands = vec![
            QmpCommand::new("migrate-set-capabilities", super::capabilities()),
            pass_socket,
            QmpCommand::new("migrate-incoming", migration::socket_uri()),
        ];
        spare.monitor.execute_all(commands).await.map_err(LaunchError::Monitor)?;
        let write = async {
            // Ignore write errors: QEMU may close the socket without reading the last bytes of the
            // template's state, which it does not need. The QEMU monitor reports whether the
            // restore succeeded.
            let _ = tokio::io::copy_buf(&mut state, &mut stream).await;
            std::future::pending().await
        };
        let restored = tokio::select! {
            restored = spare.monitor.wait_for_migration(RESTORE_TIMEOUT) => restored,
            never = write => never,
        };
        restored.map_err(|_| self.startup_error(directory))
    }
}

/// Opens the plan's disks and log, and returns the QMP commands that pass them to QEMU. Blocking.
fn open_files(plan: &LaunchPlan) -> Result<Vec<QmpCommand>, LaunchError> {
    let contents = DiskContents {
        base: &plan.base,
        delta: &plan.delta,
        blank: &delta::blank(&plan.datastore, plan.delta_size),
        // An auto-remove container's delta disk need not survive a power loss.
        kept: !plan.spec.auto_remove,
        nodes: CONTENTS.map(|(_, node)| node),
        first: 1,
    };
    let mut commands = contents.plug()?;
    let log = fs::File::options().append(true).create(true).open(&plan.log);
    commands.push(QmpCommand::add_fd(LOG_FDSET, log.map_err(LaunchError::io("open", &plan.log))?));
    Ok(commands)
}

impl Spare {
    /// Hands the spare over to the plan's run and resumes it. Kills the spare on failure.
    pub async fn assign_to_run(
        self,
        plan: &LaunchPlan,
        confinement: &ProcessConfinement,
    ) -> Result<(QemuProcess, Monitor), LaunchError> {
        match self.hand_over(plan, confinement).await {
            Ok(()) => Ok((self.process, self.monitor)),
            Err(error) => {
                self.end().await;
                Err(error)
            }
        }
    }

    async fn hand_over(
        &self,
        plan: &LaunchPlan,
        confinement: &ProcessConfinement,
    ) -> Result<(), LaunchError> {
        let Spare { process, monitor, directory } = self;
        let plan_copy = plan.clone();
        let mut commands = delta::off_thread(&plan.delta, move || open_files(&plan_copy)).await?;
        let log = json!({ "out": disks::path(LOG_FDSET), "append": true });
        let log = json!({ "id": "log", "backend": { "type": "file", "data": log } });
        commands.push(QmpCommand::new("chardev-add", log));
        commands.push(QmpCommand::new("device_add", command_line::log_device()));
        // The guest stays paused until QEMU has joined its cgroup and the disks and log are
        // attached.
        let (admitted, plugged) =
            tokio::join!(confinement.admit(process.pid()), monitor.execute_all(commands));
        let admitted = admitted.and_then(|()| process.restore_oom_score());
        admitted.map_err(LaunchError::io("confine", &directory.path))?;
        plugged.map_err(|error| in_use(LaunchError::Monitor(error), &plan.delta))?;
        disks::plug(monitor, &plan.volumes).await?;
        let nic_socket_file = (NetworkBackend::of(&plan.network) == NetworkBackend::Switch)
            .then_some(nic_socket::FILE);
        for file in nic_socket_file.into_iter().chain(HANDOVER_FILES) {
            let target = plan.run_directory.join(file);
            fs::rename(directory.path.join(file), &target)
                .map_err(LaunchError::io("move", &target))?;
        }
        // The pid file is in the run directory, so a restarted node would adopt this VM instead of
        // killing it as a spare. Resume the guest.
        monitor.execute("cont", json!(null)).await.map(drop).map_err(LaunchError::Monitor)
    }

    /// Whether the spare can still be assigned to a run.
    pub fn is_alive(&self) -> bool {
        self.monitor.is_open()
    }

    /// Kills the VM and removes its directory.
    pub async fn end(self) {
        self.process.end().await;
    }
}
