//! Accepts the connections to the Docker sockets of running containers, on the leader.
//!
//! Guarantees: a withdrawn permission closes the open connections, and no later input of the container
//! is parsed. While no leader serves a socket, new connections wait in its backlog.

use crate::Operations;
use crate::controllers::driver::{Controller, Job, Pass, PassError};
use crate::docker_socket::refusal;
use crate::streams::{NodeStream, StreamChunk, StreamError};
use berth_model::container::guest_operation::GuestOperation;
use berth_model::docker_socket::{DOCKER_SOCKET_LABEL, SocketMount};
use berth_model::stream::StreamRequest;
use berth_model::{ContainerId, ContainerVm, EndpointId, Epoch, HostId, VmState};
use berth_scheduler::Fleet;
use futures_util::{StreamExt as _, stream};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream};
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};

/// Maximum number of one container's connections. Each has a process in the guest. Further ones wait.
const CONNECTIONS_MAX: usize = 32;
/// Maximum number of an endpoint's connections on one host, because all tenants share the streams of a node.
const HOST_CONNECTIONS_MAX: usize = 128;
const BUFFER: usize = 32 << 10;
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// A host that is unreachable this often in a row shows in the status. A node restarts faster.
const REPORTED_FAILURES: u32 = 5;
/// Limits the rate of one container's connections, because each costs a TLS handshake.
const ACCEPT_DELAY: Duration = Duration::from_millis(20);
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) struct DockerSockets {
    operations: Arc<Operations>,
    jobs: BTreeMap<Socket, Job>,
    limits: BTreeMap<(EndpointId, HostId), Arc<Semaphore>>,
}

/// A change of any field closes the socket's connections.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Socket {
    container: ContainerId,
    endpoint: EndpointId,
    epoch: Epoch,
    host: HostId,
    refusal: Option<String>,
}

impl DockerSockets {
    pub fn new(operations: Arc<Operations>) -> Self {
        Self { operations, jobs: BTreeMap::new(), limits: BTreeMap::new() }
    }
}

impl Controller for DockerSockets {
    const NAME: &str = "docker_sockets";
    const PERIOD: Duration = Duration::from_secs(2);
    const AFTER_CHANGE: Option<Duration> = Some(Duration::from_millis(100));
    const IDLE_RATIO: u32 = 20;

    async fn pass(&mut self, pass: &Pass) -> Result<(), PassError> {
        let Some(wanted) = pass.compute(sockets).await else { return Ok(()) };
        self.jobs.retain(|socket, job| wanted.contains(socket) && job.is_running());
        self.limits.retain(|_, it| Arc::strong_count(it) > 1);
        for socket in wanted {
            let limit = self
                .limits
                .entry((socket.endpoint, socket.host))
                .or_insert_with(|| Arc::new(Semaphore::new(HOST_CONNECTIONS_MAX)));
            self.jobs.entry(socket).or_insert_with_key(|it| {
                pass.spawn(it.clone().serve(self.operations.clone(), limit.clone()))
            });
        }
        Ok(())
    }
}

fn sockets(fleet: &Fleet) -> BTreeSet<Socket> {
    let socket = |vm: &ContainerVm| {
        let VmState::Running { host, .. } = vm.state else { return None };
        vm.spec.demand.host_labels.get(DOCKER_SOCKET_LABEL)?;
        SocketMount::among(&vm.spec.volumes).next()?;
        let (container, endpoint, epoch) = (vm.id, vm.endpoint(), vm.epoch);
        Some(Socket { container, endpoint, epoch, host, refusal: refusal(fleet, endpoint) })
    };
    fleet.containers().filter_map(socket).collect()
}

impl Socket {
    async fn serve(self, operations: Arc<Operations>, limit: Arc<Semaphore>) {
        let (this, operations, limit, session) = (&self, &operations, &limit, rand::random());
        let accepted = stream::repeat(()).then(|()| async move {
            sleep(ACCEPT_DELAY).await;
            (this.accept(operations, session).await, limit.clone().acquire_owned().await)
        });
        let serve = |((stream, first), permit)| async move {
            let (own, served) = tokio::io::duplex(BUFFER);
            let respond = async {
                this.respond(operations, served).await;
                std::future::pending().await
            };
            tokio::select! {
                () = respond => {}
                () = relay(stream, first, own) => {}
            }
            drop(permit);
        };
        accepted.for_each_concurrent(CONNECTIONS_MAX, serve).await;
    }

    /// Waits for a connection, and returns it with its first data.
    async fn accept(&self, operations: &Operations, session: u64) -> (NodeStream, Vec<u8>) {
        let (container, mut failures) = (self.container.short(), 0);
        loop {
            match self.try_accept(operations, session).await {
                Ok(Some(accepted)) => return accepted,
                Ok(None) => failures = 0,
                Err(error) => {
                    failures = if error.is_host_down() { failures + 1 } else { 0 };
                    if failures == REPORTED_FAILURES {
                        tracing::warn!(%error, %container, "cannot serve the Docker socket");
                    } else {
                        tracing::debug!(%error, %container, "cannot serve the Docker socket");
                    }
                }
            }
            if failures >= REPORTED_FAILURES {
                operations.scheduler.report_unserved_sockets(self.host);
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Returns `None` if the host is not connected, the container is paused, or the guest has given up.
    async fn try_accept(
        &self,
        operations: &Operations,
        session: u64,
    ) -> Result<Option<(NodeStream, Vec<u8>)>, StreamError> {
        let host = {
            let fleet = operations.scheduler.watch().borrow().clone();
            let is_paused = fleet.container(self.container).is_some_and(ContainerVm::is_paused);
            fleet.host(self.host).filter(|it| it.is_connected() && !is_paused).cloned()
        };
        let Some(host) = host else { return Ok(None) };
        let request = StreamRequest::Errand {
            container: self.container,
            epoch: self.epoch,
            errand: GuestOperation::Accept { session },
        };
        let mut stream = operations.streams.open(&host, request).await?;
        let Some(StreamChunk::Output { data, .. }) = stream.receiver.next().await? else {
            return Ok(None);
        };
        Ok(data.get(1..).map(|first| (stream, first.to_vec())))
    }

    async fn respond(&self, operations: &Arc<Operations>, mut connection: DuplexStream) {
        if let Some(reason) = &self.refusal {
            let body = serde_json::json!({"message": reason}).to_string();
            let response = format!(
                "HTTP/1.1 403 Forbidden\r\nContent-Type: application/json\r\nConnection: close\r\n\
                 Content-Length: {}\r\n\r\n{body}",
                body.len()
            );
            // Clients discard a response that precedes their request. An error means that one has left.
            let _ = timeout(REFUSAL_TIMEOUT, connection.read_u8()).await;
            let _ = connection.write_all(response.as_bytes()).await;
        } else if let Some(serve) = operations.shared.docker_socket.get() {
            serve(operations.clone(), self.endpoint, connection).await;
        }
    }
}

/// Relays data until the guest ends the operation, which it does when either side has closed.
async fn relay(stream: NodeStream, first: Vec<u8>, server: DuplexStream) {
    let (reader, mut writer) = tokio::io::split(server);
    if writer.write_all(&first).await.is_ok() {
        crate::pods::relay(stream, reader, writer).await;
    }
}
