//! The guest side of the protocol, driven by a script instead of a guest agent.

mod saved;

pub use saved::{GuestControl, SavedGuest};

use super::exec::SimulatedExecs;
use super::script::{Script, ScriptStep};
use berth_model::container::health::CheckResult;
use berth_model::guest::{
    ExitCause, ExitStatus, GuestSpec, GuestStatus, GuestToHost, HostToGuest, PROTOCOL_MAX,
    PROTOCOL_MIN, STDIN_WINDOW, StartFailure,
};
use berth_model::stream::Sample;
use berth_model::{Health, HealthReport};
use berth_wire::channel::{Endpoint, TO_GUEST_MESSAGE_MAX};
use berth_wire::codec;
use berth_wire::record::{RecordEncoder, Stream};
use std::collections::VecDeque;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream};
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

const SIGKILL: u8 = 9;

/// Runs the script until the VM stops, and returns whether the guest initiated the stop. A guest
/// that is `awaiting` an incoming migration stays paused until it is resumed.
pub async fn run(
    script: Script,
    log: &Path,
    mut connections: mpsc::UnboundedReceiver<DuplexStream>,
    mut controls: mpsc::UnboundedReceiver<GuestControl>,
    mut power: watch::Receiver<bool>,
    awaiting: bool,
) -> bool {
    if script.begins_with(ScriptStep::NeverReady) {
        // Accept connections but never serve them, like a guest that hangs during boot.
        let _ = power.wait_for(|on| !on).await;
        return false;
    }
    let mut guest = Guest {
        script,
        at: 0,
        endpoint: Endpoint::guest(PROTOCOL_MIN..=PROTOCOL_MAX),
        hosts_met: 0,
        status: GuestStatus::Idle,
        waiting: VecDeque::new(),
        log: log.to_owned(),
        records: 0,
        log_bytes: 0,
        stdin: VecDeque::new(),
        stdin_received: 0,
        stdin_ended: false,
        stubborn: false,
        immortal: false,
        halted: false,
        paused: false,
        pending_signal: None,
        flush_duration: Duration::ZERO,
        pending_flush: None,
        execs: SimulatedExecs::default(),
        mute: false,
        health: None,
        paused_for_migration: awaiting,
        by_guest: None,
    };
    let mut stream = None;
    let mut buffer = vec![0; 32 << 10];
    while guest.by_guest.is_none() {
        let pause = if guest.paused_for_migration { None } else { guest.run_script() };
        if guest.by_guest.is_some() {
            break;
        }
        guest.flush(&mut stream).await;
        tokio::select! {
            biased;
            off = power.wait_for(|on| !on) => {
                drop(off);
                return false;
            }
            Some(control) = controls.recv() => guest.apply_control(control),
            connection = connections.recv() => match connection {
                Some(connection) => stream = Some(connection),
                None => return false,
            },
            count = read(&mut stream, &mut buffer), if !guest.paused_for_migration => match count {
                0 => stream = None,
                count => guest.receive(&buffer[..count]),
            },
            () = sleep_or_wait(pause) => guest.at += 1,
        }
    }
    guest.flush(&mut stream).await;
    guest.by_guest.unwrap_or(false)
}

/// Reads from the connection to the node. Never completes if there is no connection.
async fn read(stream: &mut Option<DuplexStream>, buffer: &mut [u8]) -> usize {
    match stream {
        Some(stream) => stream.read(buffer).await.unwrap_or(0),
        None => std::future::pending().await,
    }
}

async fn sleep_or_wait(pause: Option<Duration>) {
    match pause {
        Some(pause) => tokio::time::sleep(pause).await,
        None => std::future::pending().await,
    }
}

struct Guest {
    script: Script,
    at: usize,
    endpoint: Endpoint,
    hosts_met: u64,
    status: GuestStatus,
    /// Messages for the node that do not fit in the channel's send window yet.
    waiting: VecDeque<GuestToHost>,
    log: PathBuf,
    /// Number of records written to the container's output log.
    records: u64,
    log_bytes: u64,
    stdin: VecDeque<Vec<u8>>,
    stdin_received: u64,
    stdin_ended: bool,
    stubborn: bool,
    immortal: bool,
    halted: bool,
    paused: bool,
    /// A signal that arrived while the process was paused.
    pending_signal: Option<u8>,
    /// Time that the guest spends flushing its disk after the process exits.
    flush_duration: Duration,
    /// End time of the flush in progress, and the exit status to report then.
    pending_flush: Option<(Instant, ExitStatus)>,
    execs: SimulatedExecs,
    mute: bool,
    health: Option<HealthReport>,
    /// Whether the VM is paused for a migration.
    paused_for_migration: bool,
    /// `None` while the VM runs. After it has stopped, `Some(true)` if the guest itself initiated
    /// the stop.
    by_guest: Option<bool>,
}

impl Guest {
    /// Runs script steps until one of them blocks. If that step is a sleep, returns how long to
    /// sleep. Any message from the node restarts the sleep from its beginning, so scripts are
    /// unsuitable for timing measurements.
    fn run_script(&mut self) -> Option<Duration> {
        if let Some((until, status)) = self.pending_flush {
            let left = until.saturating_duration_since(Instant::now());
            if !left.is_zero() {
                return Some(left);
            }
            self.pending_flush = None;
            self.flush_disks(status);
        }
        while matches!(self.status, GuestStatus::Running { .. }) && self.by_guest.is_none() {
            let step = self.script.0.get(self.at).cloned().unwrap_or(ScriptStep::Exit(0));
            match step {
                ScriptStep::Print(text) => self.write(Stream::Stdout, text.as_bytes()),
                ScriptStep::Warn(text) => self.write(Stream::Stderr, text.as_bytes()),
                ScriptStep::Sleep(time) => return Some(time),
                ScriptStep::Cat => {
                    while let Some(bytes) = self.stdin.pop_front() {
                        self.write(Stream::Stdout, &bytes);
                        let upto = self.stdin_received + STDIN_WINDOW;
                        self.send(GuestToHost::StdinCredit { upto });
                    }
                    if !self.stdin_ended {
                        return None;
                    }
                }
                ScriptStep::Exit(code) => self.exit(ExitCause::Code(code)),
                ScriptStep::Settle(time) => self.flush_duration = time,
                ScriptStep::Stubborn => self.stubborn = true,
                ScriptStep::Immortal => self.immortal = true,
                ScriptStep::Vanish => self.by_guest = Some(true),
                ScriptStep::Mute => {
                    self.mute = true;
                    return None;
                }
                ScriptStep::FailLaunch
                | ScriptStep::NeverReady
                | ScriptStep::FailSetup
                | ScriptStep::Missing
                | ScriptStep::Forever => return None,
            }
            self.at += 1;
        }
        self.pending_flush.map(|(until, _)| until.saturating_duration_since(Instant::now()))
    }

    async fn flush(&mut self, stream: &mut Option<DuplexStream>) {
        // Send nothing to the node while the simulated guest is unresponsive, paused or flushing
        // its disk. A real guest agent is also silent during a disk flush.
        if self.mute || self.paused_for_migration || self.pending_flush.is_some() {
            return;
        }
        let Some(open) = stream else { return };
        loop {
            while let Some(message) = self.waiting.front() {
                if self.endpoint.send(&codec::encode(message)).is_err() {
                    break;
                }
                self.waiting.pop_front();
            }
            let outgoing = self.endpoint.outgoing();
            let length = outgoing.len();
            if length == 0 {
                return;
            }
            if open.write_all(outgoing).await.is_err() {
                *stream = None;
                return;
            }
            self.endpoint.written(length);
        }
    }

    fn receive(&mut self, bytes: &[u8]) {
        // Ignore errors: the protocol layer itself reports a desynchronized stream to the host.
        let _ = self.endpoint.receive(bytes);
        if self.endpoint.hosts_met() > self.hosts_met {
            self.hosts_met = self.endpoint.hosts_met();
            let ready = GuestToHost::Ready {
                kernel: "simulated".to_owned(),
                agent: env!("CARGO_PKG_VERSION").to_owned(),
                uptime_ns: 0,
                standing: self.status.clone(),
            };
            self.send(ready);
            self.report_health();
        }
        while let Some(message) = self.endpoint.pop() {
            if let Ok(message) = codec::decode(&message, TO_GUEST_MESSAGE_MAX) {
                self.apply_request(message);
            }
        }
    }

    fn apply_request(&mut self, message: HostToGuest) {
        match message {
            HostToGuest::Setup(spec) => {
                self.set_up();
                self.check_health(&spec);
            }
            HostToGuest::StdinData { bytes } => {
                self.stdin_received += bytes.len() as u64;
                if let GuestStatus::Running { stdin_received, stdin_upto, .. } = &mut self.status {
                    *stdin_received = self.stdin_received;
                    *stdin_upto = self.stdin_received + STDIN_WINDOW;
                }
                self.stdin.push_back(bytes);
            }
            HostToGuest::StdinEof => self.stdin_ended = true,
            HostToGuest::Signal { number } => {
                if std::mem::take(&mut self.halted) {
                    self.send(GuestToHost::Frozen { frozen: false });
                }
                self.pending_signal = Some(number);
                self.receive_signal();
            }
            HostToGuest::SampleStats => {
                self.send(GuestToHost::Stats(Box::new(Sample {
                    processes: 1,
                    time_ns: now_ns(),
                    ..Sample::default()
                })));
            }
            // Acknowledge the request to freeze the container's processes, but keep running the
            // script. The only effect is that signals other than SIGKILL wait until the container
            // is thawed.
            HostToGuest::Freeze { frozen } => {
                self.paused = frozen;
                self.send(GuestToHost::Frozen { frozen });
                self.receive_signal();
            }
            HostToGuest::Halt { seconds } => {
                self.halted = seconds > 0;
                self.send(GuestToHost::Frozen { frozen: self.halted });
            }
            HostToGuest::FreezeVolume { volume, seconds } => {
                self.send(GuestToHost::VolumeFrozen { volume, frozen: seconds > 0 });
            }
            // A simulated guest never requests kernel modules.
            HostToGuest::Module(_) => {}
            HostToGuest::SetNics(nics) => {
                let slots = nics.nics.iter().map(|nic| nic.slot).collect();
                self.send(GuestToHost::NicsSet { slots });
            }
            HostToGuest::Exec { exec, say: request } => {
                for response in self.execs.handle_message(exec, request) {
                    self.send(GuestToHost::Exec { exec, said: response });
                }
            }
            HostToGuest::Rehearse(_) => self.send(GuestToHost::Rehearsed),
            HostToGuest::PowerOff | HostToGuest::HostShutdown => self.by_guest = Some(true),
            HostToGuest::Clock { .. }
            | HostToGuest::Entropy { .. }
            | HostToGuest::Resize { .. }
            | HostToGuest::LogCredit { .. }
            | HostToGuest::Limit(_)
            | HostToGuest::Secret { .. }
            | HostToGuest::GrowVolume { .. } => {}
        }
    }

    fn receive_signal(&mut self) {
        let is_delivered = |number: &mut u8| *number == SIGKILL || !self.paused;
        let Some(number) = self.pending_signal.take_if(is_delivered) else { return };
        let running = matches!(self.status, GuestStatus::Running { .. });
        let is_delivered = number == SIGKILL || !self.stubborn;
        if running && is_delivered && !self.immortal {
            self.exit(ExitCause::Signal(number));
        }
    }

    fn set_up(&mut self) {
        if self.status != GuestStatus::Idle {
            return;
        }
        match self.script.0.first() {
            Some(ScriptStep::FailSetup) => {
                let text = "cannot mount the delta disk: simulated failure".to_owned();
                self.status = GuestStatus::SetupFailed { text: text.clone() };
                self.send(GuestToHost::SetupFailed { text });
            }
            Some(ScriptStep::Missing) => {
                let text = "exec: \"missing\": executable file not found in $PATH".to_owned();
                let failure = StartFailure { code: 127, text };
                self.status = GuestStatus::StartFailed(failure.clone());
                self.send(GuestToHost::StartFailed(failure));
            }
            Some(_) | None => {
                self.status =
                    GuestStatus::Running { pid: 2, stdin_received: 0, stdin_upto: STDIN_WINDOW };
                self.send(GuestToHost::Started { pid: 2, time_ns: now_ns() });
            }
        }
    }

    /// Runs the health check once, as a script that takes no time.
    fn check_health(&mut self, spec: &GuestSpec) {
        let Some(check) = &spec.health else { return };
        let code = match Script::read(&check.command).0.first() {
            Some(ScriptStep::Exit(code)) => i32::from(*code),
            Some(_) | None => 0,
        };
        let health = if code == 0 { Health::Healthy } else { Health::Unhealthy };
        let (started_ns, output) = (now_ns(), String::new());
        let result = CheckResult { began_ns: started_ns, ended_ns: started_ns, code, output };
        self.health =
            Some(HealthReport { health, failing: u32::from(code != 0), log: vec![result] });
        self.report_health();
    }

    fn report_health(&mut self) {
        self.waiting.extend(self.health.clone().map(|report| GuestToHost::Health(report.into())));
    }

    fn exit(&mut self, cause: ExitCause) {
        let log_bytes = self.log_bytes;
        let status = ExitStatus { cause, oom_killed: false, time_ns: now_ns(), log_bytes };
        self.write(Stream::Exit, &codec::encode(&status));
        if self.flush_duration.is_zero() {
            return self.flush_disks(status);
        }
        self.status = GuestStatus::Ending;
        self.pending_flush = Some((Instant::now() + self.flush_duration, status));
    }

    fn flush_disks(&mut self, status: ExitStatus) {
        self.status = GuestStatus::Exited(status);
        self.send(GuestToHost::Exited(status));
    }

    fn send(&mut self, message: GuestToHost) {
        self.waiting.push_back(message);
    }

    fn write(&mut self, stream: Stream, bytes: &[u8]) {
        let mut record = Vec::new();
        RecordEncoder::starting_at(self.records).encode(stream, now_ns(), bytes, &mut record);
        self.records += 1;
        self.log_bytes += record.len() as u64;
        let file = std::fs::File::options().append(true).create(true).open(&self.log);
        if let Err(error) = file.and_then(|mut file| file.write_all(&record)) {
            tracing::warn!(log = %self.log.display(), %error, "cannot write simulated output");
        }
    }
}

fn now_ns() -> u64 {
    berth_node_base::clock::now().0 * 1_000_000
}
