//! Warms up an idle VM by running an empty container in it, so that the real container starts
//! faster.
//!
//! The warm-up uses scratch disks: an empty image, and a delta disk that is deleted afterwards.

use super::super::command_line::NetworkBackend;
use super::super::delta::{self, DiskTools};
use super::super::qmp::{Monitor, QmpCommand};
use super::super::sockets;
use super::disks::DiskContents;
use crate::LaunchError;
use berth_model::guest::{
    BASE_SERIAL, Capabilities, DELTA_SERIAL, GuestNetwork, GuestSpec, GuestStatus, GuestToHost,
    HostToGuest, PROTOCOL_MAX, PROTOCOL_MIN, ProcessSpec, Stdio, UNASSIGNED_MAC, WARM_UP_ARGUMENT,
};
use berth_model::{Bytes, Confinement, ContainerId, Limits};
use berth_node_squashfs as squashfs;
use berth_wire::channel::{Endpoint, TO_HOST_MESSAGE_MAX};
use berth_wire::codec;
use rand::RngCore as _;
use serde_json::json;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

/// Minimum timeout for a warm-up, counted from the VM's start and sized for a busy host. If twice
/// the node's boot timeout is longer, that is used instead.
pub const TIMEOUT: Duration = Duration::from_secs(120);
/// First QEMU fd set id used for the scratch disks.
const FIRST_SCRATCH_FDSET: u32 = 100;
const DELTA_SIZE: Bytes = Bytes::mib(64);

/// The location of the scratch disks for warm-ups.
#[derive(Clone, Debug)]
pub struct WarmUpDisks {
    /// Directory of the scratch disks, with the same layout as a datastore.
    pub directory: PathBuf,
    pub makers: DiskTools,
    pub timeout: Duration,
}

impl WarmUpDisks {
    /// Resumes the VM, runs the warm-up, and leaves the VM paused with no disk contents attached.
    pub async fn warm_up(
        &self,
        run_directory: &Path,
        monitor: &Monitor,
        network: NetworkBackend,
    ) -> Result<(), LaunchError> {
        let base = self.base().await?;
        let scratch_directory =
            self.directory.join("containers").join(berth_node_base::randomness::word());
        std::fs::create_dir_all(&scratch_directory)
            .map_err(LaunchError::io("make", &scratch_directory))?;
        let delta = scratch_directory.join("delta.qcow2");
        let created = delta::make(&self.makers, &self.directory, &delta, DELTA_SIZE).await;
        let contents = DiskContents {
            base: &base,
            delta: &delta,
            blank: &delta::blank(&self.directory, DELTA_SIZE),
            kept: false,
            nodes: ["scratch-base", "scratch-delta"],
            first: FIRST_SCRATCH_FDSET,
        };
        let plug = created.and_then(|()| contents.plug());
        // The delta disk is already open, so its directory can be removed.
        std::fs::remove_dir_all(&scratch_directory)
            .map_err(LaunchError::io("remove", &scratch_directory))?;
        let plug = plug?;
        monitor.execute("cont", json!(null)).await.map_err(LaunchError::Monitor)?;
        let conversation = async {
            let stream = sockets::connect(run_directory, sockets::AGENT).await?;
            let plug = async { monitor.execute_all(plug).await.map_err(io::Error::other) };
            run_requests(stream, plug, network).await
        };
        let result = tokio::time::timeout(self.timeout, conversation).await;
        let failed = |last_words: String| LaunchError::NotStarted { last_words };
        match result {
            Ok(Ok(())) => {}
            Ok(Err(error)) => return Err(failed(format!("warm-up failed: {error}"))),
            Err(_) => return Err(failed("warm-up timed out".to_owned())),
        }
        let mut commands = vec![QmpCommand::new("stop", json!(null))];
        commands.extend(contents.unplug());
        monitor.execute_all(commands).await.map_err(LaunchError::Monitor)
    }

    /// Returns the path of an empty base image, creating it if necessary.
    async fn base(&self) -> Result<PathBuf, LaunchError> {
        let path = self.directory.join("nothing.squashfs");
        if path.exists() {
            return Ok(path);
        }
        let temporary =
            self.directory.join(format!(".nothing.{}", berth_node_base::randomness::word()));
        let target = temporary.clone();
        let created =
            tokio::task::spawn_blocking(move || squashfs::write_bare(&target, &["etc", "tmp"]));
        let created = created.await.unwrap_or_else(|error| Err(io::Error::other(error)));
        created.map_err(LaunchError::io("make", &temporary))?;
        std::fs::rename(&temporary, &path).map_err(LaunchError::io("name", &path))?;
        Ok(path)
    }
}

/// Exchanges messages with the guest agent until the warm-up is complete and the agent holds no
/// unacknowledged message. It would resend such a message to its next peer, in every clone of the
/// VM. That peer would take it for the start of its container, or for the end of its own warm-up.
///
/// The scratch disks are attached only after the agent is ready. The guest reads each disk's size
/// once, at boot, and at that time must see the very large placeholder disks, so that any disk
/// attached later fits.
async fn run_requests(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    plug: impl Future<Output = io::Result<()>>,
    network: NetworkBackend,
) -> io::Result<()> {
    let mut plug = Some(plug);
    let mut endpoint = Endpoint::host(PROTOCOL_MIN..=PROTOCOL_MAX);
    endpoint.reconnected(rand::random());
    let mut buffer = vec![0; 16 << 10];
    let mut finished = false;
    while !(finished && endpoint.all_taken()) {
        while !endpoint.outgoing().is_empty() {
            let count = stream.write(endpoint.outgoing()).await?;
            endpoint.written(count);
        }
        let count = stream.read(&mut buffer).await?;
        if count == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        if endpoint.receive(&buffer[..count]).is_err() {
            endpoint.reconnected(rand::random());
        }
        while let Some(message) = endpoint.pop() {
            let message = codec::decode(&message, TO_HOST_MESSAGE_MAX).map_err(io::Error::other)?;
            match message {
                GuestToHost::Ready { standing: GuestStatus::Idle, .. } => {
                    let Some(plug) = plug.take() else { continue };
                    plug.await?;
                    for message in warm_up_requests(network) {
                        endpoint.send(&codec::encode(&message)).map_err(io::Error::other)?;
                    }
                }
                GuestToHost::Rehearsed => finished = true,
                GuestToHost::StartFailed(failure) => return Err(io::Error::other(failure.text)),
                GuestToHost::SetupFailed { text } => return Err(io::Error::other(text)),
                GuestToHost::Ready { .. }
                | GuestToHost::Started { .. }
                | GuestToHost::StdinCredit { .. }
                | GuestToHost::Stats(_)
                | GuestToHost::Exited(_)
                | GuestToHost::FlushFailed { .. }
                | GuestToHost::Health(_)
                | GuestToHost::Frozen { .. }
                | GuestToHost::VolumeFrozen { .. }
                | GuestToHost::NicsSet { .. }
                | GuestToHost::ReadModule(_)
                | GuestToHost::Exec { .. } => {}
            }
            // A bare acknowledgement is lost if the socket closes or the VM pauses before the guest
            // has read it. A request carries the acknowledgement too, and the agent confirms it.
            if finished {
                endpoint.send(&codec::encode(&clock())).map_err(io::Error::other)?;
            }
        }
    }
    Ok(())
}

fn clock() -> HostToGuest {
    HostToGuest::Clock { unix_ns: berth_node_base::clock::now().0.saturating_mul(1_000_000) }
}

/// Returns the same requests, in the same order, that a container VM receives at start.
fn warm_up_requests(network: NetworkBackend) -> [HostToGuest; 3] {
    let mut bytes = vec![0; 64];
    rand::rng().fill_bytes(&mut bytes);
    [clock(), HostToGuest::Entropy { bytes }, HostToGuest::Rehearse(Box::new(spec(network)))]
}

fn spec(network: NetworkBackend) -> GuestSpec {
    GuestSpec {
        container: ContainerId::from_bytes([0; 32]),
        visit: false,
        hostname: "rehearsal".to_owned(),
        domain_name: String::new(),
        base_serial: BASE_SERIAL.to_owned(),
        delta_serial: DELTA_SERIAL.to_owned(),
        process: ProcessSpec {
            arguments: vec!["/init".to_owned(), WARM_UP_ARGUMENT.to_owned()],
            environment: vec![],
            working_directory: String::new(),
            user: String::new(),
            capabilities: Capabilities::DOCKER_DEFAULT,
            stdio: Stdio::Pipes { stdin: false },
            groups: vec![],
            no_new_privileges: false,
            ulimits: vec![],
            oom_score_adjustment: 0,
        },
        network: (network != NetworkBackend::None).then(|| GuestNetwork {
            mac: UNASSIGNED_MAC,
            address: [10, 0, 2, 15].into(),
            prefix: 24,
            gateway: Some([10, 0, 2, 2].into()),
            mtu: if network == NetworkBackend::Switch {
                berth_model::network::MTU.into()
            } else {
                0
            },
            dns: vec![],
            dns_search: vec![],
            dns_options: vec![],
        }),
        extra_hosts: vec![],
        limits: Limits { memory: Some(Bytes::mib(64)), cpu: None, pids: None, cpus: String::new() },
        volumes: vec![],
        shm_size: Bytes::mib(64),
        confinement: Confinement::default(),
        health: None,
        log_credit: 1 << 20,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use berth_wire::channel::TO_GUEST_MESSAGE_MAX;
    use tokio::io::DuplexStream;

    /// Runs a guest agent that sends the next of `replies` for the warm-up request and for each
    /// later request.
    async fn serve(agent: &mut Endpoint, port: &mut DuplexStream, replies: &[&[GuestToHost]]) {
        let (mut replies, mut buffer) = (replies.iter(), vec![0; 64 << 10]);
        let (mut is_ready, mut is_requested) = (false, false);
        while let count @ 1.. = port.read(&mut buffer).await.unwrap() {
            agent.receive(&buffer[..count]).unwrap();
            if agent.is_in_sync() && !std::mem::replace(&mut is_ready, true) {
                let ready = GuestToHost::Ready {
                    kernel: String::new(),
                    agent: String::new(),
                    uptime_ns: 0,
                    standing: GuestStatus::Idle,
                };
                agent.send(&codec::encode(&ready)).unwrap();
            }
            while let Some(request) = agent.pop() {
                let request = codec::decode(&request, TO_GUEST_MESSAGE_MAX).unwrap();
                is_requested |= matches!(request, HostToGuest::Rehearse(_));
                let reply = if is_requested { replies.next() } else { None };
                for message in reply.copied().unwrap_or_default() {
                    agent.send(&codec::encode(message)).unwrap();
                }
            }
            while !agent.outgoing().is_empty() {
                let count = port.write(agent.outgoing()).await.unwrap();
                agent.written(count);
            }
        }
    }

    #[tokio::test]
    async fn guest_that_pauses_at_the_end_of_its_warm_up_has_no_message_to_resend() {
        let run = [GuestToHost::Started { pid: 2, time_ns: 0 }, GuestToHost::Rehearsed];
        let late = [GuestToHost::StdinCredit { upto: 1 }];
        let cases: [&[&[GuestToHost]]; 2] = [&[&run], &[&run, &late]];
        for replies in cases {
            let (stream, mut port) = tokio::io::duplex(1 << 20);
            let mut agent = Endpoint::guest(PROTOCOL_MIN..=PROTOCOL_MAX);
            tokio::select! {
                biased;
                result = run_requests(stream, async { Ok(()) }, NetworkBackend::None) => {
                    result.unwrap();
                }
                () = serve(&mut agent, &mut port, replies) => panic!("the node disconnected"),
            }
            assert!(agent.all_taken(), "{replies:?}");
        }
    }
}
