//! The container's lifecycle, from setup to exit.

use super::flush::{self, Flush};
use super::health::Checks;
use super::{Agent, ContainerExit, Phase, log_failure};
use crate::container::{Process, StartResult, secrets};
use crate::error::{AgentError, ErrorContext as _};
use crate::host_files::HostFiles;
use crate::modules;
use crate::output::Output;
use crate::power::{self, log_to_console};
use crate::root::Root;
use crate::source::{End, MAIN, Source, Token};
use crate::stall::StallWatch;
use crate::volumes::Volumes;
use crate::{cgroup, clock, devices, modprobe, network};
use berth_model::guest::{
    ExitCause, ExitStatus, FLUSH_SINCE, GuestSpec, GuestStatus, GuestToHost, LOG_PORT, StartFailure,
};
use berth_model::shared_volume::storage_links;
use berth_wire::codec;
use rustix::io::Errno;
use rustix::process::{WaitOptions, wait};

impl Agent {
    pub(super) fn set_up(&mut self, spec: &GuestSpec) -> Result<(), AgentError> {
        match self.phase {
            Phase::Idle => {}
            Phase::Starting { .. }
            | Phase::Running { .. }
            | Phase::Ending { .. }
            | Phase::Closed { .. } => {
                log_to_console("ignoring a second setup: this guest already has a container");
                return Ok(());
            }
        }
        self.output = Output::new(spec.log_credit);
        let log = if self.warming_up { Ok(()) } else { self.open_log() };
        let mut root = match log.and_then(|()| Root::mount(spec, &mut self.uevents)) {
            Ok(root) => root,
            Err(error) => return self.setup_failed(&error, None),
        };
        match self.prepare_sandbox(spec, &mut root.volumes) {
            Ok(container) => {
                self.checks = Checks::new(spec);
                self.phase = Phase::Starting { container: Box::new(container), root };
                Ok(())
            }
            Err(error) => self.setup_failed(&error, Some(root)),
        }
    }

    fn open_log(&mut self) -> Result<(), AgentError> {
        let port = devices::open_port(LOG_PORT, &mut self.uevents)?;
        self.log = Some(Source::register_quiet(&self.poller, Token::Log, port)?);
        Ok(())
    }

    /// Performs all setup steps after the root is mounted, and starts the container's process.
    fn prepare_sandbox(
        &mut self,
        spec: &GuestSpec,
        volumes: &mut Volumes,
    ) -> Result<Process, AgentError> {
        volumes.mount(spec, &mut self.uevents)?;
        // Discard the NFS kernel modules, except in a warm-up run: the real container that follows
        // the warm-up may need them.
        if !self.warming_up {
            modules::discard(modules::NFS)?;
        }
        let configured = self.nics.take();
        let node_set_nics = configured.is_some();
        let nics =
            configured.map(|nics| *nics).or_else(|| spec.network.as_ref().map(network::single_nic));
        self.host_files = Some(HostFiles::write(spec, nics.as_ref())?);
        secrets::stage(spec, &std::mem::take(&mut self.secrets))?;
        cgroup::make(spec)?;
        let group = cgroup::events()?;
        self.poller.add_notification(Token::Group, &group)?;
        self.group = Some(group);
        if spec.limits.memory.is_some() {
            match StallWatch::set(&self.poller) {
                Ok(stalls) => self.stalls = Some(stalls),
                // Failure to watch for memory stalls is not fatal: the kernel's OOM killer still
                // enforces the memory limit.
                Err(error) => log_to_console(&error.text()),
            }
        }
        self.interfaces.before_process_start(&spec.process);
        if let Some(nics) = &nics {
            self.interfaces.reconcile(&nics.nics, &mut self.uevents)?;
        }
        for link in storage_links(&spec.volumes).into_values() {
            self.interfaces.add_storage(link)?;
        }
        if node_set_nics {
            self.send_to_node(GuestToHost::NicsSet { slots: self.interfaces.slots() });
        }
        if self.warming_up {
            super::warm_up::provide_program()?;
        } else {
            modprobe::install()?;
        }
        volumes.exports.start(spec)?;
        Process::start(spec, &self.poller)
    }

    fn setup_failed(&mut self, error: &AgentError, root: Option<Root>) -> Result<(), AgentError> {
        let text = error.text();
        log_to_console(&format!("setup failed: {text}"));
        root.map_or(Ok(()), Root::unmount).unwrap_or_else(|error| log_to_console(&error.text()));
        self.close(GuestStatus::SetupFailed { text: text.clone() });
        self.send_to_node(GuestToHost::SetupFailed { text });
        Ok(())
    }

    pub(super) fn poll_container(&mut self) -> Result<bool, AgentError> {
        let Phase::Starting { container, .. } = &mut self.phase else { return Ok(false) };
        let Some(result) = container.poll_start(&self.poller)? else { return Ok(false) };
        match result {
            StartResult::Ready => self.started(),
            StartResult::Failed(failure) => self.start_failed(failure),
        }
        Ok(true)
    }

    fn started(&mut self) {
        match std::mem::replace(&mut self.phase, Phase::Idle) {
            Phase::Starting { container, root } => {
                let (pid, time_ns) = (container.pid, clock::wall_ns());
                self.phase = Phase::Running { container, root };
                self.deferred_signals.program_started(clock::uptime_ns());
                self.send_to_node(GuestToHost::Started { pid, time_ns });
            }
            other @ (Phase::Idle
            | Phase::Running { .. }
            | Phase::Ending { .. }
            | Phase::Closed { .. }) => self.phase = other,
        }
    }

    fn start_failed(&mut self, failure: StartFailure) {
        match std::mem::replace(&mut self.phase, Phase::Idle) {
            Phase::Starting { root, .. } => {
                log_failure(self.thaw_and_unmount(root));
                self.close(GuestStatus::StartFailed(failure.clone()));
                self.send_to_node(GuestToHost::StartFailed(failure));
            }
            other @ (Phase::Idle
            | Phase::Running { .. }
            | Phase::Ending { .. }
            | Phase::Closed { .. }) => self.phase = other,
        }
    }

    /// Thaws any frozen volumes and unmounts all file systems.
    fn thaw_and_unmount(&mut self, root: Root) -> Result<(), AgentError> {
        self.frozen.thaw_all();
        root.unmount()
    }

    fn close(&mut self, status: GuestStatus) {
        self.phase = Phase::Closed { status, since: clock::uptime_ns() };
    }

    /// Reaps exited children.
    pub(super) fn reap(&mut self) -> Result<bool, AgentError> {
        match self.signals.read(&mut self.buffer) {
            Ok(None) => return Ok(false),
            Ok(Some(_)) => {}
            Err(error) => return Err(error).during(|| "read signals"),
        }
        loop {
            match wait(WaitOptions::NOHANG) {
                Ok(None) | Err(Errno::CHILD) => return Ok(true),
                Ok(Some((pid, status))) => {
                    let pid = pid.as_raw_nonzero().get();
                    let cause = match (status.exit_status(), status.terminating_signal()) {
                        (Some(code), _) => ExitCause::Code((code & 0xff) as u8),
                        (None, Some(signal)) => ExitCause::Signal((signal & 0x7f) as u8),
                        (None, None) => continue,
                    };
                    self.child_ended(pid, cause)?;
                }
                Err(error) => return Err(error).during(|| "reap children"),
            }
        }
    }

    fn child_ended(&mut self, pid: i32, cause: ExitCause) -> Result<(), AgentError> {
        let is_main =
            self.container().is_some_and(|container| i64::from(container.pid) == i64::from(pid));
        if !is_main {
            self.flush.child_ended(pid, cause);
            self.freezer_ended(pid, cause);
            self.exec_exited(pid, cause);
            return Ok(());
        }
        // Read the main process's start result before handling its exit, because the process may
        // have exited immediately after it started.
        self.woken(Token::Process(MAIN, End::Status));
        while self.poll_container()? {}
        let starved = self.stalls.take().is_some_and(|stalls| stalls.killed);
        let oom_killed = starved || cgroup::oom_killed();
        let exit = ContainerExit { cause, oom_killed, time_ns: clock::wall_ns() };
        match std::mem::replace(&mut self.phase, Phase::Idle) {
            Phase::Running { mut container, root } => {
                self.stuck_at = None;
                self.flush = Flush::begin(std::mem::take(&mut container.nfs_mounts));
                container.stdin = None;
                self.stdin.discard();
                for end in [End::Stdout, End::Stderr] {
                    container.woken(end);
                }
                self.phase = Phase::Ending { container, root, exit, recorded: None };
                self.withdraw_health();
            }
            // The container is not running, so there is no exit to handle. If the main process
            // failed to start, that has already been reported to the node.
            other @ (Phase::Idle
            | Phase::Starting { .. }
            | Phase::Ending { .. }
            | Phase::Closed { .. }) => self.phase = other,
        }
        Ok(())
    }

    /// Syncs the disks if the container's main process has not exited soon after SIGKILL. The sync
    /// runs in a child process, so that the agent can still report the exit if it happens.
    pub(super) fn flush_if_stuck(&mut self) {
        if self.stuck_at.take_if(|at| clock::uptime_ns() >= *at).is_some() {
            log_failure(flush::spawn(&[], || power::sync_disks().is_err().into()).map(drop));
        }
    }

    pub(super) fn report_flush_error(&mut self) {
        let Some(text) = self.flush.error.clone() else { return };
        log_to_console(&text);
        if self.endpoint.protocol() >= Some(FLUSH_SINCE) {
            self.send_to_node(GuestToHost::FlushFailed { text });
        }
    }

    /// Completes the container's exit once its output is logged and its NFS mounts are flushed:
    /// writes the exit record, flushes the disks, and reports the exit to the node.
    pub(super) fn finish_exit(&mut self) -> Result<bool, AgentError> {
        let give_up = self.overdue();
        // Exec processes die with the container's main process. Wait until their exits are reported
        // to the node before reporting the container's.
        if !self.execs.is_empty() && !give_up && matches!(self.phase, Phase::Ending { .. }) {
            return Ok(false);
        }
        let Phase::Ending { container, exit, recorded, .. } = &mut self.phase else {
            return Ok(false);
        };
        let Some(status) = *recorded else {
            // Write the exit record to the log only after the NFS flush, because the node treats a
            // container with an exit record as cleanly shut down.
            if !container.output_ended() && !give_up || !self.flush.is_finished() {
                return Ok(false);
            }
            let status = ExitStatus {
                cause: exit.cause,
                oom_killed: exit.oom_killed,
                time_ns: exit.time_ns,
                log_bytes: self.output.accepted(),
            };
            if self.records_exit {
                self.output.accept_exit(status.time_ns, &codec::encode(&status));
            }
            *recorded = Some(status);
            return Ok(true);
        };
        if !self.output.waiting().is_empty() && !give_up {
            return Ok(false);
        }
        match std::mem::replace(&mut self.phase, Phase::Idle) {
            Phase::Ending { root, .. } => {
                log_failure(root.record_exit(&status));
                if let Err(error) = self.thaw_and_unmount(root) {
                    self.flush.error.get_or_insert(error.text());
                }
                if self.warming_up {
                    self.finish_warm_up();
                    return Ok(true);
                }
                self.close(GuestStatus::Exited(status));
                self.report_flush_error();
                self.send_to_node(GuestToHost::Exited(status));
            }
            other @ (Phase::Idle
            | Phase::Starting { .. }
            | Phase::Running { .. }
            | Phase::Closed { .. }) => self.phase = other,
        }
        Ok(true)
    }
}
