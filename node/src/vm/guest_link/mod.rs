//! The link to the guest agent: a resumable channel over the VM's socket.
//!
//! ```text
//!  requests, stdin ──► window ──► channel ──► socket ──► agent
//!  events ◄────────────────────── channel ◄── socket ◄──
//! ```
//!
//! The link runs as its own task until it is dropped with its VM. A broken connection is reopened,
//! and the channel resumes where it stopped.
//!
//! | module | purpose |
//! |---|---|
//! | `outbound` | outbound requests and stdin |
//! | `inbound` | inbound responses and events |
//! | `modules` | serves kernel modules to the guest |
//! | `link_transfer` | transfers the link during a migration |
//!
//! Guarantees:
//! - Requests stay in order, and so does stdin.
//! - Stdin never exceeds the guest agent's credit.
//! - An unresponsive guest agent is reported repeatedly.
//!
//! The caller interprets the events.

mod inbound;
mod link_transfer;
mod modules;
mod outbound;

use super::exec::{ExecReceivers, ExecSink, ExecSinks};
use berth_model::container::exec::ToExec;
use berth_model::guest::{
    CLOCKS_SINCE, DEVICES_SINCE, ExitStatus, FILES_SINCE, GuestNics, GuestStatus, HostToGuest,
    NICS_SINCE, PROTOCOL_MAX, PROTOCOL_MIN, SHARED_VOLUMES_SINCE, StartFailure, VOLUMES_SINCE,
};
use berth_model::handover::AgentLink;
use berth_model::migration::MigrationNumber;
use berth_model::shared_volume::storage_links;
use berth_model::stream::Sample;
use berth_model::volume::Mount;
use berth_model::{HealthReport, Limits, VolumeId};
use berth_node_hypervisor::{GuestStream, RunningVm};
use berth_wire::channel::Endpoint;
use bytes::Bytes;
use std::collections::VecDeque;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, ReadHalf, WriteHalf};
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

/// How often a running agent is told the time and asked what its container uses.
const TICK: Duration = Duration::from_secs(10);
/// Between attempts to connect.
const RETRY: Duration = Duration::from_millis(200);
/// Requests that may wait for room in the channel before more are taken.
const WAITING_MAX: usize = 32;
const OLDER_THAN_VOLUMES: &str = "the guest agent is too old to support volumes; run `berth assets` on the host and restart \
     the node";
const OLDER_THAN_NETWORKS: &str = "the guest agent is too old to support networks; run `berth assets` on the host and restart \
     the node";
const OLDER_THAN_DEVICES: &str = "the guest agent is too old to support devices and volume subpaths; run `berth assets` on \
     the host and restart the node";

const OLDER_THAN_SHARED_VOLUMES: &str = "the guest agent is too old to support shared volumes; run `berth assets` on the host and \
     restart the node";

const OLDER_THAN_FILES: &str = "the guest agent is too old to support bind mounts and privileged containers; run `berth assets` \
     on the host and restart the node";

/// A request to the guest agent.
#[derive(Debug)]
pub enum GuestLinkRequest {
    Say(HostToGuest),
    Resize {
        rows: u16,
        columns: u16,
    },
    Freeze(bool),
    Limit(Box<Limits>),
    Sample(oneshot::Sender<Sample>),
    /// See [`HostToGuest::FreezeVolume`].
    FreezeVolume {
        volume: VolumeId,
        seconds: u16,
        answer: oneshot::Sender<bool>,
    },
    /// See [`HostToGuest::SetNics`]. Answered with the slots that there are.
    SetNics {
        nics: Box<GuestNics>,
        answer: oneshot::Sender<Vec<u8>>,
    },
    /// Answered once it is certain to reach the agent, on whichever host the run goes on; and never if not.
    Sure(ExactlyOnce, oneshot::Sender<()>),
    /// Its machine is halted, perhaps to go on at another host: until `Stay` nothing is heard of the agent, and neither
    /// stdin nor `Sure` is taken. Not answered if the agent was never met.
    HandOver(oneshot::Sender<AgentLink>),
    Stay,
    /// The execs that came along in this migration; answered once, and for no other.
    Arrivals(MigrationNumber, oneshot::Sender<Vec<ExecReceivers>>),
}

/// A message that must be delivered exactly once, even across a migration.
#[derive(Debug)]
pub enum ExactlyOnce {
    /// A process beside the main one.
    Start(ExecSink, ToExec),
    Say(u32, ToExec),
    /// Only all that was asked before.
    Nothing,
}

#[derive(Debug)]
pub enum Stdin {
    Data { bytes: Bytes, taken: oneshot::Sender<()> },
    Eof,
}

/// An event from the guest agent.
#[derive(Debug)]
pub enum GuestEvent {
    Ready {
        kernel: String,
        agent: String,
        uptime: Duration,
        standing: GuestStatus,
    },
    Started,
    StartFailed(StartFailure),
    SetupFailed {
        text: String,
    },
    Exited(ExitStatus),
    FlushFailed {
        text: String,
    },
    Sample(Sample),
    Frozen(bool),
    Health(Box<HealthReport>),
    /// It owes an answer for longer than it may.
    Silent,
    /// The link is of no use any more.
    Broken(String),
}

/// The node's ends of the queues, made once for a run.
#[derive(Debug)]
pub struct Queues {
    pub requests: mpsc::Receiver<GuestLinkRequest>,
    pub stdin: mpsc::Receiver<Stdin>,
    /// Of a run that came from another host.
    pub inherited: Option<(MigrationNumber, Box<AgentLink>)>,
}

/// Tells the time of the moment when it goes out.
pub fn time() -> HostToGuest {
    HostToGuest::Clock { unix_ns: berth_node_base::clock::now().0.saturating_mul(1_000_000) }
}

/// Serves the link. Ends only when nobody listens to its news, or after [`GuestEvent::Broken`].
pub async fn run(
    machine: Arc<dyn RunningVm>,
    mut queues: Queues,
    news: mpsc::Sender<GuestEvent>,
    silence: Duration,
    modules: Option<PathBuf>,
) {
    let mut link = GuestLinkTask { modules, ..GuestLinkTask::new(silence) };
    let inherited = queues.inherited.take().map(|(number, saved)| link.inherit(number, *saved));
    for known in inherited.into_iter().flatten() {
        if news.send(known).await.is_err() {
            return;
        }
    }
    loop {
        let Ok(stream) = machine.guest_link().await else {
            // The machine ends, and this task with it; or the hypervisor is frozen.
            tokio::time::sleep(RETRY).await;
            if link.is_unresponsive() && news.send(GuestEvent::Silent).await.is_err() {
                return;
            }
            continue;
        };
        match link.serve(stream, &mut queues, &news).await {
            Ok(()) => tokio::time::sleep(RETRY).await,
            Err(GuestLinkClosed) => return,
        }
    }
}

/// The link is closed for good.
struct GuestLinkClosed;

/// The state of the link's task.
struct GuestLinkTask {
    endpoint: Endpoint,
    silence: Duration,
    /// See [`berth_node_hypervisor::Hypervisor::modules`].
    modules: Option<PathBuf>,
    /// The process runs, as far as the agent said.
    running: bool,
    size: Option<(u16, u16)>,
    frozen: Option<bool>,
    /// Others than it was set up with.
    limits: Option<Box<Limits>>,
    waiting: VecDeque<HostToGuest>,
    /// Bytes of stdin that were sent, and up to where more may be.
    stdin_sent: u64,
    stdin_upto: u64,
    stdin: Option<Stdin>,
    /// What the agent has said, and would not say again to another host.
    exited: Option<ExitStatus>,
    health: Option<HealthReport>,
    /// It was handed over; with what waits for the outcome.
    held: Option<Vec<(ExactlyOnce, oneshot::Sender<()>)>>,
    arrivals: Option<(MigrationNumber, Vec<ExecReceivers>)>,
    samples: Vec<oneshot::Sender<Sample>>,
    /// Who wants a volume to stand still, or else to go on.
    freezes: Vec<(VolumeId, bool, oneshot::Sender<bool>)>,
    /// Who waits for NICs, in the order in which they were told.
    nics: VecDeque<oneshot::Sender<Vec<u8>>>,
    listeners: ExecSinks,
    /// Since when the agent owes an answer.
    asked: Option<Instant>,
    heard: Instant,
}

impl GuestLinkTask {
    fn new(silence: Duration) -> GuestLinkTask {
        GuestLinkTask {
            endpoint: Endpoint::host(PROTOCOL_MIN..=PROTOCOL_MAX),
            silence,
            modules: None,
            running: false,
            size: None,
            frozen: None,
            limits: None,
            waiting: VecDeque::new(),
            stdin_sent: 0,
            stdin_upto: 0,
            stdin: None,
            exited: None,
            health: None,
            held: None,
            arrivals: None,
            samples: Vec::new(),
            freezes: Vec::new(),
            nics: VecDeque::new(),
            listeners: ExecSinks::default(),
            asked: None,
            heard: Instant::now(),
        }
    }

    /// One connection, until it breaks.
    async fn serve(
        &mut self,
        stream: Box<dyn GuestStream>,
        queues: &mut Queues,
        news: &mpsc::Sender<GuestEvent>,
    ) -> Result<(), GuestLinkClosed> {
        let (mut read, mut write) = tokio::io::split(stream);
        let mut buffer = vec![0; 64 << 10];
        let mut beat = tokio::time::interval(TICK);
        beat.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        self.endpoint.reconnected(rand::random());
        loop {
            self.fill();
            let is_held = self.held.is_some();
            // `Stay` must get through.
            let room = self.waiting.len() < WAITING_MAX || is_held;
            let takes_stdin = self.stdin.is_none() && self.running && !is_held;
            let outgoing = self.endpoint.outgoing();
            tokio::select! {
                count = read_some(&mut read, &mut buffer), if !is_held => {
                    if count == 0 {
                        return Ok(());
                    }
                    if !self.receive(&buffer[..count], news).await? {
                        // Out of step on a pipe that stands: greet again.
                        self.endpoint.reconnected(rand::random());
                    }
                }
                written = write_some(&mut write, outgoing), if !outgoing.is_empty() => {
                    match written {
                        0 => return Ok(()),
                        count => self.endpoint.written(count),
                    }
                }
                request = queues.requests.recv(), if room => match request {
                    Some(GuestLinkRequest::Say(HostToGuest::Setup(spec))) => {
                        match self.unsupported_feature(&spec.volumes) {
                            Some(text) => {
                                let text = text.to_owned();
                                news.send(GuestEvent::SetupFailed { text }).await.map_err(|_| GuestLinkClosed)?;
                            }
                            None => self.take(GuestLinkRequest::Say(HostToGuest::Setup(spec))),
                        }
                    }
                    Some(request) => self.take(request),
                    None => return Err(GuestLinkClosed),
                },
                stdin = queues.stdin.recv(), if takes_stdin => match stdin {
                    Some(stdin) => self.stdin = Some(stdin),
                    None => return Err(GuestLinkClosed),
                },
                _ = beat.tick() => {
                    if self.is_unresponsive() {
                        news.send(GuestEvent::Silent).await.map_err(|_| GuestLinkClosed)?;
                    }
                    self.tick();
                }
            }
        }
    }

    /// Why the agent may not set up a container with these mounts, and with NICs if it was to be told of any. An
    /// old one would make a directory of each volume's text. As it is given none, it is not told either that one
    /// grows.
    fn unsupported_feature(&self, mounts: &[String]) -> Option<&'static str> {
        let is_volume = |text: &String| matches!(Mount::read(text), Mount::Volume(_));
        if self.is_older_than(VOLUMES_SINCE) && mounts.iter().any(is_volume) {
            return Some(OLDER_THAN_VOLUMES);
        }
        let is_newer = |text: &String| Mount::read(text).is_device_or_subpath();
        if self.is_older_than(DEVICES_SINCE) && mounts.iter().any(is_newer) {
            return Some(OLDER_THAN_DEVICES);
        }
        if self.is_older_than(SHARED_VOLUMES_SINCE) && !storage_links(mounts).is_empty() {
            return Some(OLDER_THAN_SHARED_VOLUMES);
        }
        let is_newer = |text: &String| Mount::read(text).is_copy_or_privileged();
        if self.is_older_than(FILES_SINCE) && mounts.iter().any(is_newer) {
            return Some(OLDER_THAN_FILES);
        }
        let has_nics = !self.nics.is_empty();
        (self.is_older_than(NICS_SINCE) && has_nics).then_some(OLDER_THAN_NETWORKS)
    }

    fn is_older_than(&self, since: u16) -> bool {
        self.endpoint.protocol().is_some_and(|protocol| protocol < since)
    }

    /// A guest's clock stands still with its machine, and drifts. What one that does not answer was told
    /// would be old when it hears it.
    fn tick(&mut self) {
        if !self.running || self.asked.is_some() {
            return;
        }
        if self.endpoint.protocol().is_some_and(|protocol| protocol >= CLOCKS_SINCE) {
            self.waiting.push_back(time());
        }
        self.ask();
    }

    /// One question at a time: its answer serves all who asked meanwhile.
    fn ask(&mut self) {
        if self.asked.is_none() {
            self.asked = Some(Instant::now());
            self.waiting.push_back(HostToGuest::SampleStats);
        }
    }

    fn is_unresponsive(&self) -> bool {
        let owes = self.asked.is_some_and(|asked| asked.elapsed() >= self.silence);
        owes && self.heard.elapsed() >= self.silence
    }
}

/// Returns zero at end of stream and on any error. Both require a reconnect.
async fn read_some(read: &mut ReadHalf<Box<dyn GuestStream>>, buffer: &mut [u8]) -> usize {
    read.read(buffer).await.unwrap_or(0)
}

async fn write_some(write: &mut WriteHalf<Box<dyn GuestStream>>, bytes: &[u8]) -> usize {
    write.write(bytes).await.unwrap_or(0)
}

#[cfg(test)]
mod parsers;
#[cfg(test)]
mod tests;
