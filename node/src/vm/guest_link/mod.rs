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
use berth_model::docker_socket::SocketMount;
use berth_model::guest::{
    CLOCKS_SINCE, DEVICES_SINCE, DOCKER_SOCKET_SINCE, ExitStatus, FILE_DISKS_SINCE, FILES_SINCE,
    GuestNics, GuestStatus, HostToGuest, NICS_SINCE, PROTOCOL_MAX, PROTOCOL_MIN, SECRETS_SINCE,
    SHARED_VOLUMES_SINCE, StartFailure, VOLUMES_SINCE,
};
use berth_model::handover::AgentLink;
use berth_model::migration::MigrationNumber;
use berth_model::secret::{Plaintext, SecretMount};
use berth_model::shared_volume::storage_links;
use berth_model::stream::Sample;
use berth_model::volume::Mount;
use berth_model::{HealthReport, Limits, SecretId, VolumeId};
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

/// Interval at which a running guest agent is sent the time and asked for a usage sample.
const TICK: Duration = Duration::from_secs(10);
/// Delay between connection attempts.
const RETRY: Duration = Duration::from_millis(200);
/// Maximum number of messages queued for the guest agent while its channel is full. At this limit,
/// the link accepts no further requests.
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

const OLDER_THAN_SECRETS: &str = "the guest agent is too old to support secrets and configs; run `berth assets` on the host \
     and restart the node";

/// A request to the guest agent.
#[derive(Debug)]
pub enum GuestLinkRequest {
    Send(HostToGuest),
    Resize {
        rows: u16,
        columns: u16,
    },
    Freeze(bool),
    /// See [`HostToGuest::Secret`]. One request has them all, so that `Setup` cannot overtake any.
    Secrets(Vec<(SecretId, Plaintext)>),
    Limit(Box<Limits>),
    Sample(oneshot::Sender<Sample>),
    /// See [`HostToGuest::FreezeVolume`].
    FreezeVolume {
        volume: VolumeId,
        seconds: u16,
        answer: oneshot::Sender<bool>,
    },
    /// See [`HostToGuest::SetNics`]. The response lists the NIC slots that exist.
    SetNics {
        nics: Box<GuestNics>,
        answer: oneshot::Sender<Vec<u8>>,
    },
    /// Sends a message to the guest agent exactly once. The oneshot is signalled once delivery is
    /// certain, on whichever host the run continues, and otherwise never.
    SendExactlyOnce(ExactlyOnce, oneshot::Sender<()>),
    /// Saves the link's state for the target host while the VM is paused for a migration. Until
    /// `Stay` signals that the migration was aborted, the link reads nothing from the agent and
    /// accepts neither stdin nor `SendExactlyOnce`. Not answered if the handshake with the agent
    /// never completed.
    HandOver(oneshot::Sender<AgentLink>),
    Stay,
    /// Requests the execs that arrived in this migration. Answered only once, and only for that
    /// migration.
    Arrivals(MigrationNumber, oneshot::Sender<Vec<ExecReceivers>>),
}

/// A message that must be delivered exactly once, even across a migration.
#[derive(Debug)]
pub enum ExactlyOnce {
    /// Starts an exec.
    Start(ExecSink, ToExec),
    Send(u32, ToExec),
    /// Sends nothing. Its acknowledgement shows that all earlier requests will reach the guest
    /// agent.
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
        status: GuestStatus,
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
    /// The agent has not answered a request within the silence timeout.
    Silent,
    /// The link has failed permanently.
    Broken(String),
}

/// The receiving ends of the link's queues, created once per run.
#[derive(Debug)]
pub struct Queues {
    pub requests: mpsc::Receiver<GuestLinkRequest>,
    pub stdin: mpsc::Receiver<Stdin>,
    /// The link state saved by the source host, if the run has migrated to this host.
    pub inherited: Option<(MigrationNumber, Box<AgentLink>)>,
}

/// Builds the message that sets the guest's clock. Its timestamp is refreshed when the message is
/// actually sent.
pub fn time() -> HostToGuest {
    HostToGuest::Clock { unix_ns: berth_node_base::clock::now().0.saturating_mul(1_000_000) }
}

/// Runs the link. Returns only when the event receiver is dropped, or after [`GuestEvent::Broken`].
pub async fn run(
    machine: Arc<dyn RunningVm>,
    mut queues: Queues,
    events: mpsc::Sender<GuestEvent>,
    silence: Duration,
    modules: Option<PathBuf>,
) {
    let mut link = GuestLinkTask { modules, ..GuestLinkTask::new(silence) };
    let inherited = queues.inherited.take().map(|(number, saved)| link.inherit(number, *saved));
    for event in inherited.into_iter().flatten() {
        if events.send(event).await.is_err() {
            return;
        }
    }
    loop {
        let Ok(stream) = machine.guest_link().await else {
            // Connecting to the guest agent failed, so retry. Either the VM is stopping, which also
            // ends this task, or the hypervisor process is frozen.
            tokio::time::sleep(RETRY).await;
            if link.is_unresponsive() && events.send(GuestEvent::Silent).await.is_err() {
                return;
            }
            continue;
        };
        match link.serve(stream, &mut queues, &events).await {
            Ok(()) => tokio::time::sleep(RETRY).await,
            Err(GuestLinkClosed) => return,
        }
    }
}

/// The link is closed permanently.
struct GuestLinkClosed;

/// The state of the link's task.
struct GuestLinkTask {
    endpoint: Endpoint,
    silence: Duration,
    /// See [`berth_node_hypervisor::Hypervisor::modules`].
    modules: Option<PathBuf>,
    /// Whether the agent has reported that the process is running.
    running: bool,
    size: Option<(u16, u16)>,
    frozen: Option<bool>,
    /// Updated resource limits for the container, which replace those in the setup message.
    limits: Option<Box<Limits>>,
    waiting: VecDeque<HostToGuest>,
    /// Number of stdin bytes sent. `stdin_upto` is the offset up to which the agent has granted
    /// credit.
    stdin_sent: u64,
    stdin_upto: u64,
    stdin: Option<Stdin>,
    /// The container's exit status, as the guest agent reported it. This and `health` are passed to
    /// a migration's target host, because the agent does not report them again.
    exited: Option<ExitStatus>,
    health: Option<HealthReport>,
    /// Exactly-once requests that are held back until a migration's outcome is known. `Some` from
    /// the time that the link's state is saved for the target host.
    deferred: Option<Vec<(ExactlyOnce, oneshot::Sender<()>)>>,
    arrivals: Option<(MigrationNumber, Vec<ExecReceivers>)>,
    samples: Vec<oneshot::Sender<Sample>>,
    /// Pending volume freeze (`true`) and thaw (`false`) requests.
    freezes: Vec<(VolumeId, bool, oneshot::Sender<bool>)>,
    /// Pending `SetNics` requests, in the order sent.
    nics: VecDeque<oneshot::Sender<Vec<u8>>>,
    exec_sinks: ExecSinks,
    /// Time at which the outstanding sample request was sent.
    sample_requested_at: Option<Instant>,
    last_received_at: Instant,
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
            deferred: None,
            arrivals: None,
            samples: Vec::new(),
            freezes: Vec::new(),
            nics: VecDeque::new(),
            exec_sinks: ExecSinks::default(),
            sample_requested_at: None,
            last_received_at: Instant::now(),
        }
    }

    /// Serves one connection until it breaks.
    async fn serve(
        &mut self,
        stream: Box<dyn GuestStream>,
        queues: &mut Queues,
        events: &mpsc::Sender<GuestEvent>,
    ) -> Result<(), GuestLinkClosed> {
        let (mut read, mut write) = tokio::io::split(stream);
        let mut buffer = vec![0; 64 << 10];
        let mut ticker = tokio::time::interval(TICK);
        ticker.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        self.endpoint.reconnected(rand::random());
        loop {
            self.flush_queue();
            let is_handed_over = self.deferred.is_some();
            // After the link's state is saved for a migration, accept requests even if the queue is
            // full. Otherwise `Stay`, which resumes the link after an abort, could not get through.
            let has_capacity = self.waiting.len() < WAITING_MAX || is_handed_over;
            let takes_stdin = self.stdin.is_none() && self.running && !is_handed_over;
            let outgoing = self.endpoint.outgoing();
            tokio::select! {
                count = read_some(&mut read, &mut buffer), if !is_handed_over => {
                    if count == 0 {
                        return Ok(());
                    }
                    if !self.receive(&buffer[..count], events).await? {
                        // The channel is out of sync although the socket is still open, so repeat
                        // the handshake.
                        self.endpoint.reconnected(rand::random());
                    }
                }
                written = write_some(&mut write, outgoing), if !outgoing.is_empty() => {
                    match written {
                        0 => return Ok(()),
                        count => self.endpoint.written(count),
                    }
                }
                request = queues.requests.recv(), if has_capacity => match request {
                    Some(GuestLinkRequest::Send(HostToGuest::Setup(spec))) => {
                        match self.unsupported_feature(&spec.volumes) {
                            Some(text) => {
                                let text = text.to_owned();
                                events.send(GuestEvent::SetupFailed { text }).await.map_err(|_| GuestLinkClosed)?;
                            }
                            None => self.enqueue(GuestLinkRequest::Send(HostToGuest::Setup(spec))),
                        }
                    }
                    Some(request) => self.enqueue(request),
                    None => return Err(GuestLinkClosed),
                },
                stdin = queues.stdin.recv(), if takes_stdin => match stdin {
                    Some(stdin) => self.stdin = Some(stdin),
                    None => return Err(GuestLinkClosed),
                },
                _ = ticker.tick() => {
                    if self.is_unresponsive() {
                        events.send(GuestEvent::Silent).await.map_err(|_| GuestLinkClosed)?;
                    }
                    self.tick();
                }
            }
        }
    }

    /// Returns an error message if the guest agent is too old for these mounts, or for NICs if any
    /// were requested. An agent without volume support would misread a volume's mount string as a
    /// directory to create. This check also ensures that such an agent is never sent `GrowVolume`.
    fn unsupported_feature(&self, mounts: &[String]) -> Option<&'static str> {
        if mounts.iter().any(|text| matches!(Mount::read(text), Mount::Unknown(_))) {
            return Some("this host cannot read one of the container's mounts; upgrade the host");
        }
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
        let is_newer = |text: &String| matches!(Mount::read(text), Mount::Volume(mount) if mount.found.as_ref().is_some_and(|it| it.file_disk_directory().is_some()));
        if self.is_older_than(FILE_DISKS_SINCE) && mounts.iter().any(is_newer) {
            return Some(OLDER_THAN_FILES);
        }
        if self.is_older_than(SECRETS_SINCE) && SecretMount::among(mounts).next().is_some() {
            return Some(OLDER_THAN_SECRETS);
        }
        if self.is_older_than(DOCKER_SOCKET_SINCE) && SocketMount::among(mounts).next().is_some() {
            return Some(
                "the guest agent is too old for the Docker socket; run `berth assets` on the host and restart the node",
            );
        }
        let has_nics = !self.nics.is_empty();
        (self.is_older_than(NICS_SINCE) && has_nics).then_some(OLDER_THAN_NETWORKS)
    }

    fn is_older_than(&self, since: u16) -> bool {
        self.endpoint.protocol().is_some_and(|protocol| protocol < since)
    }

    /// Sets the guest's clock, which drifts and stops while the VM is paused, and requests a usage
    /// sample. Does nothing while the agent is unresponsive, because the time would be stale when
    /// it arrived.
    fn tick(&mut self) {
        if !self.running || self.sample_requested_at.is_some() {
            return;
        }
        if self.endpoint.protocol().is_some_and(|protocol| protocol >= CLOCKS_SINCE) {
            self.waiting.push_back(time());
        }
        self.request_sample();
    }

    /// Requests a usage sample unless a request is outstanding. One response serves all waiting
    /// callers.
    fn request_sample(&mut self) {
        if self.sample_requested_at.is_none() {
            self.sample_requested_at = Some(Instant::now());
            self.waiting.push_back(HostToGuest::SampleStats);
        }
    }

    fn is_unresponsive(&self) -> bool {
        let is_overdue = self
            .sample_requested_at
            .is_some_and(|requested_at| requested_at.elapsed() >= self.silence);
        is_overdue && self.last_received_at.elapsed() >= self.silence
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
