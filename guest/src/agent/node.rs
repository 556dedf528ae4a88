//! Messages from and to the node.

use super::{Agent, POWER_OFF_TIMEOUT, Phase, SECOND, SIGKILL, log_failure};
use crate::error::{AgentError, ErrorContext as _};
use crate::power::log_to_console;
use crate::{cgroup, clock};
use berth_model::guest::{FLUSH_SECONDS, GuestNics, GuestStatus, GuestToHost, HostToGuest};
use berth_wire::channel::{Full, TO_GUEST_MESSAGE_MAX};
use berth_wire::codec;
use std::collections::VecDeque;

impl Agent {
    pub(super) fn receive_from_node(&mut self) -> Result<bool, AgentError> {
        let mut progressed = false;
        match self.port.fill(&mut self.buffer) {
            Ok(None) => {}
            // A zero-length read means that the host side of the virtio port is disconnected. An
            // epoll event signals when it reconnects.
            Ok(Some(0)) => self.port.readable = false,
            Ok(Some(count)) => {
                progressed = true;
                if let Err(error) = self.endpoint.receive(&self.buffer[..count]) {
                    log_to_console(&format!("agent port: {error}"));
                }
            }
            Err(error) => return Err(error).during(|| "read the agent port"),
        }
        if self.endpoint.hosts_met() != self.handshakes && self.endpoint.is_in_sync() {
            self.handshakes = self.endpoint.hosts_met();
            self.detach_execs();
            let ready = GuestToHost::Ready {
                kernel: rustix::system::uname().release().to_string_lossy().into_owned(),
                agent: env!("CARGO_PKG_VERSION").to_string(),
                uptime_ns: clock::uptime_ns(),
                standing: self.current_status(),
            };
            self.report_flush_error();
            self.send_to_node(ready);
            self.send_health();
        }
        while let Some(message) = self.endpoint.pop() {
            progressed = true;
            match codec::decode(&message, TO_GUEST_MESSAGE_MAX) {
                Ok(message) => self.apply_message(message)?,
                Err(error) => log_to_console(&format!("invalid message from the node: {error}")),
            }
        }
        Ok(progressed)
    }

    fn apply_message(&mut self, message: HostToGuest) -> Result<(), AgentError> {
        match message {
            HostToGuest::Setup(spec) => self.set_up(&spec)?,
            HostToGuest::Rehearse(spec) => self.start_warm_up(&spec)?,
            HostToGuest::Clock { unix_ns } => {
                // While no container exists, no process can observe a clock jump, so set the clock
                // directly instead of adjusting it gradually.
                let idle = matches!(self.phase, Phase::Idle);
                let result =
                    if idle { clock::set_wall_ns(unix_ns) } else { self.wall.follow(unix_ns) };
                log_failure(result);
            }
            HostToGuest::Entropy { bytes } => log_failure(clock::add_entropy(&bytes)),
            HostToGuest::StdinData { bytes } => self.stdin.push(bytes),
            HostToGuest::StdinEof => self.stdin.end(),
            HostToGuest::Resize { rows, columns } => {
                if let Some(container) = self.container() {
                    container.resize(rows, columns);
                }
            }
            HostToGuest::Signal { number } => {
                self.signal(number);
                // End any temporary freeze of the container, because a frozen process cannot handle
                // the signal.
                self.halt(0);
            }
            HostToGuest::LogCredit { upto } => self.output.set_credit(upto),
            HostToGuest::SampleStats => {
                let stats = cgroup::sample(self.interfaces.device());
                self.send_to_node(GuestToHost::Stats(Box::new(stats)));
            }
            HostToGuest::Freeze { frozen } => {
                if matches!(self.phase, Phase::Running { .. }) {
                    self.paused = frozen;
                    self.freeze();
                }
            }
            HostToGuest::Halt { seconds } => {
                if matches!(self.phase, Phase::Running { .. }) {
                    self.halt(seconds);
                }
            }
            HostToGuest::Exec { exec, say: exec_message } => {
                self.apply_exec_message(exec, exec_message)
            }
            HostToGuest::Limit(limits) => {
                if matches!(self.phase, Phase::Starting { .. } | Phase::Running { .. }) {
                    log_failure(cgroup::limit(&limits));
                }
            }
            HostToGuest::GrowVolume { volume, size } => {
                if let Phase::Starting { root, .. } | Phase::Running { root, .. } = &mut self.phase
                {
                    log_failure(root.volumes.grow(volume, size));
                }
            }
            HostToGuest::FreezeVolume { volume, seconds } => self.freeze_volume(volume, seconds),
            HostToGuest::SetNics(nics) => self.set_nics(nics),
            HostToGuest::Secret { id, data } => {
                if matches!(self.phase, Phase::Idle) {
                    self.secrets.insert(id, data);
                }
            }
            HostToGuest::Module(chunk) => self.relay_module_chunk(&chunk),
            HostToGuest::PowerOff => self.begin_power_off(),
            HostToGuest::HostShutdown => {
                self.records_exit = false;
                self.begin_power_off();
            }
        }
        Ok(())
    }

    fn begin_power_off(&mut self) {
        // Thaw volumes first: a process that is blocked writing to a frozen volume cannot be
        // killed.
        self.frozen.expire_all();
        // Use the longer timeout if the container has NFS mounts, because its process flushes its
        // open NFS files as it exits.
        let writes_nfs = self.container().is_some_and(|it| !it.nfs_mounts.is_empty());
        let timeout = if writes_nfs { FLUSH_SECONDS * SECOND } else { POWER_OFF_TIMEOUT };
        self.power_off_by.get_or_insert(clock::uptime_ns() + timeout);
        self.signal(SIGKILL);
    }

    /// Applies the node's NIC configuration. Before the `Setup` message, the configuration is only
    /// stored; `Setup` then applies it and reports any failure.
    fn set_nics(&mut self, nics: Box<GuestNics>) {
        match self.phase {
            Phase::Idle => self.nics = Some(nics),
            Phase::Starting { .. } | Phase::Running { .. } => {
                log_failure(self.interfaces.reconcile(&nics.nics, &mut self.uevents));
                if let Some(files) = &mut self.host_files {
                    log_failure(files.update(&nics));
                }
                self.send_to_node(GuestToHost::NicsSet { slots: self.interfaces.slots() });
            }
            Phase::Ending { .. } | Phase::Closed { .. } => {}
        }
    }

    /// Freezes the container for at most `seconds`. Zero thaws it.
    fn halt(&mut self, seconds: u16) {
        let until = (seconds > 0).then(|| clock::uptime_ns() + u64::from(seconds) * SECOND);
        let halted = std::mem::replace(&mut self.halted_until, until).is_some();
        if halted || until.is_some() {
            self.freeze();
        }
    }

    /// Thaws the container if its temporary freeze has timed out. Returns whether the container was
    /// thawed.
    pub(super) fn end_halt(&mut self) -> bool {
        let expired = self.halted_until.is_some_and(|until| clock::uptime_ns() >= until);
        if expired {
            log_to_console("the temporary freeze timed out; resuming the container");
            self.halt(0);
        }
        expired
    }

    fn freeze(&mut self) {
        let frozen = self.paused || self.halted_until.is_some();
        if let Some(checks) = &mut self.checks {
            checks.halt(frozen);
        }
        log_failure(cgroup::freeze(frozen));
        self.freezing = Some(frozen);
        self.poll_freezer();
    }

    /// Notifies the node once the cgroup has reached the requested freezer state.
    pub(super) fn poll_freezer(&mut self) {
        if let Some(frozen) = self.freezing.filter(|frozen| *frozen == cgroup::frozen()) {
            self.freezing = None;
            self.send_to_node(GuestToHost::Frozen { frozen });
        }
    }

    pub(super) fn send_to_node(&mut self, message: GuestToHost) {
        queue(&mut self.unsent, message);
    }

    pub(super) fn flush_to_node(&mut self) -> bool {
        if let Some(upto) = self.stdin.credit_to_report() {
            self.send_to_node(GuestToHost::StdinCredit { upto });
        }
        self.fill_channel();
        let mut progressed = false;
        // Write frames one at a time, because the virtio port accepts one frame per write.
        while let outgoing @ [_, ..] = self.endpoint.outgoing() {
            match self.port.write(outgoing) {
                Ok(None) => break,
                Ok(Some(count)) => {
                    self.endpoint.written(count);
                    progressed = true;
                }
                Err(error) => {
                    log_to_console(&format!("write to the agent port: {error}"));
                    self.port.writable = false;
                }
            }
        }
        progressed
    }

    /// Moves queued messages into the channel while they fit in its flow-control window.
    pub(super) fn fill_channel(&mut self) {
        while let Some(message) = self.unsent.front() {
            match self.endpoint.send_owned(codec::encode(message)) {
                Ok(()) => drop(self.unsent.pop_front()),
                Err(Full::Window) => break,
                Err(full @ Full::TooLong { .. }) => {
                    log_to_console(&format!("dropping a message to the node: {full}"));
                    self.unsent.pop_front();
                }
            }
        }
    }

    /// Returns the guest's status, for a newly connected node.
    fn current_status(&self) -> GuestStatus {
        match &self.phase {
            Phase::Idle => GuestStatus::Idle,
            Phase::Starting { .. } => GuestStatus::Starting,
            Phase::Running { container, .. } => GuestStatus::Running {
                pid: container.pid,
                stdin_received: self.stdin.received(),
                stdin_upto: self.stdin.upto(),
            },
            Phase::Ending { .. } => GuestStatus::Ending,
            Phase::Closed { status: standing, .. } => standing.clone(),
        }
    }
}

/// Queues a message for the node. Health reports are produced even without a node, and each
/// supersedes the previous report, so only the newest is kept.
fn queue(unsent: &mut VecDeque<GuestToHost>, message: GuestToHost) {
    if matches!(message, GuestToHost::Health(_)) {
        unsent.retain(|waiting| !matches!(waiting, GuestToHost::Health(_)));
    }
    unsent.push_back(message);
}

#[cfg(test)]
mod tests {
    use super::*;
    use berth_model::HealthReport;

    #[test]
    fn only_newest_unsent_health_report_is_kept() {
        let report = |failing| {
            GuestToHost::Health(Box::new(HealthReport { failing, ..HealthReport::default() }))
        };
        let mut unsent = VecDeque::new();
        for message in [report(1), GuestToHost::Rehearsed, report(2), report(3)] {
            queue(&mut unsent, message);
        }
        assert_eq!(unsent, [GuestToHost::Rehearsed, report(3)]);
    }
}
