//! Starts an endpoint's builder on demand.
//!
//! The builder is created and started like a client's container, so quota, placement and the
//! registry allow-list apply. A fixed container name keeps the builder unique across concurrent
//! requests and replicas. An idle builder exits and is then removed, but its cache volume remains.

use crate::containers::create::Creation;
use crate::containers::guest_operations;
use crate::containers::logs::{Log, LogQuery};
use crate::containers::output::Captured;
use crate::containers::{create, run};
use crate::images::{pull, remove};
use crate::lease::Lease;
use crate::outcome;
use crate::streams::{NodeStream, StreamChunk};
use crate::{Context, ErrorKind, OperationError, Target, View};
use berth_docker_notation::container::document;
use berth_docker_notation::network::host_gateway;
use berth_model::ContainerVm;
use berth_model::builder::{
    BUILDER_LABEL, BUILDER_NAME, BuilderSettings, CACHE_VOLUME, PREPARE_ENGINE,
};
use berth_model::container::definition::{
    ContainerDefinition, MountDefinition, NicSelection, VolumeDefinition,
};
use berth_model::container::guest_operation::GuestOperation;
use berth_model::guest::TmpfsMount;
use berth_model::image::registry::Credentials;
use berth_model::{ContainerId, VmState};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};

const SOCKET: &str = "/run/builder.sock";

/// Interval between keep-alive pings, well below the builder's idle timeout.
const PING_INTERVAL: Duration = Duration::from_secs(30);

const BUFFER: usize = 256 << 10;

const IDLE_SECONDS: u32 = 120;
const CACHE_CAPACITY: &str = "10GB";
/// Timeout for each step of starting the builder, except the image pull.
const STEP_DEADLINE: Duration = Duration::from_secs(300);
const LOG_DEADLINE: Duration = Duration::from_secs(5);
const LOG_MAX: usize = 16 << 10;
/// Maximum number of iterations of the loop that starts the builder. A start takes two or three
/// iterations, or twice as many if the previous builder is still exiting.
const STEPS_MAX: usize = 12;

/// Shell script that runs Docker Engine in the builder and stops it when idle. Every connection
/// first updates the socket's modification time. The idle watcher renames the socket before its
/// final check, so a client either keeps this builder alive or fails to connect and starts a new
/// builder.
///
/// The script starts containerd itself, because dockerd would allow it only 15 seconds to start,
/// too little on a busy host under TCG. One NAT rule replaces the engine's iptables rules, which
/// take half of its start time. The bridge uses an address range reserved for benchmarks, so it
/// does not overlap a network of the endpoint.
const RUN_ENGINE: &str = r#"
is_idle() { [ $(($(date +%s) - $(stat -c %Y $1))) -ge $idle ]; }
while sleep 5; do
  [ -S $socket ] || continue
  [ $(grep -c $socket /proc/net/unix) -le 1 ] || touch $socket
  is_idle $socket || continue
  mv $socket $socket.idle
  if is_idle $socket.idle; then kill $$; break; fi
  mv $socket.idle $socket
done &
printf '%s\n' 'version = 2' 'disabled_plugins = ["io.containerd.grpc.v1.cri"]' >/run/containerd.toml
containerd --config=/run/containerd.toml --log-level=error &
keep=$(($(stat -f -c '%b * %S' /var/lib/docker) / 2))
echo '{"builder": {"gc": {"enabled": true, "defaultKeepStorage": "'$keep'"}}}' >/run/engine.json
iptables -t nat -A POSTROUTING -s 198.19.255.0/24 -j MASQUERADE &
exec dockerd --host=unix://$socket --config-file=/run/engine.json --storage-driver=overlay2 \
  --containerd=/run/containerd/containerd.sock --host-gateway-ip=$host_gateway \
  --bip=198.19.255.1/24 --iptables=false --ip6tables=false --mtu=$mtu --log-level=error
"#;

/// An endpoint's builder. Connections to its Docker Engine go through its node and guest agent, not
/// over a network.
#[derive(Clone)]
pub struct Builder {
    /// The internal context of the caller that started the build.
    pub context: Context,
    pub id: ContainerId,
}

/// A builder whose Docker Engine responds.
pub struct Started {
    pub builder: Builder,
    /// While it exists, the builder is neither migrated nor stopped as idle, even if a build has no
    /// connection to it for minutes.
    pub lease: Lease,
    pub has_booted: bool,
}

/// Makes one request to a builder's Docker Engine, which also keeps the builder from idling.
pub type Ping<F> = fn(Builder) -> F;

/// Starts the builder if necessary, and waits until its Docker Engine responds to `ping`.
pub async fn start<F>(context: &Context, ping: Ping<F>) -> Result<Started, OperationError>
where
    F: Future<Output = Result<(), String>> + Send + 'static,
{
    let context = context.internal();
    // Start the builder VM in a separate task, so that a client disconnect cannot leave the VM
    // created but never started.
    let started = tokio::spawn(async move { bring_up(&context, ping).await }).await;
    let started = started.map_err(|error| OperationError::internal(error.to_string()))?;
    started.map_err(|error| {
        // Docker clients would take a 404 to mean that the build route is unsupported.
        let kind = if error.kind == ErrorKind::NotFound { ErrorKind::Internal } else { error.kind };
        OperationError { kind, ..error }.prefixed("cannot start the builder")
    })
}

impl Builder {
    pub fn running(context: &Context, view: &View) -> Option<Builder> {
        let vm = view.fleet.container_named(view.endpoint, BUILDER_NAME)?;
        let runs = vm.is_builder() && matches!(vm.state, VmState::Running { .. });
        runs.then(|| Builder { context: context.internal(), id: vm.id })
    }

    /// Opens a connection to the Docker Engine.
    pub async fn connect(&self) -> Result<DuplexStream, OperationError> {
        let stream = self.open(GuestOperation::Connect { path: SOCKET.to_owned() }).await?;
        let (ours, theirs) = tokio::io::duplex(BUFFER);
        tokio::spawn(relay(stream, theirs));
        Ok(ours)
    }

    /// Returns a tar archive of a small file in the builder.
    pub async fn pack(&self, path: String) -> Result<Vec<u8>, OperationError> {
        let stream = self.open(GuestOperation::Pack { path }).await?;
        crate::containers::files::store::exchange(stream, futures_util::stream::empty()).await
    }

    async fn open(&self, operation: GuestOperation) -> Result<NodeStream, OperationError> {
        let view = self.context.view().await?;
        let vm = view.fleet.container(self.id);
        let vm = vm.filter(|vm| matches!(vm.state, VmState::Running { .. }));
        let vm = vm.ok_or_else(|| connection_error("it has stopped"))?;
        let target = Target { view: &view, vm, name: BUILDER_NAME };
        guest_operations::open(&self.context, target, operation).await.map_err(connection_error)
    }

    /// Takes a lease on the builder. Returns `None` if the builder is stopping.
    async fn reserve<F>(
        &self,
        vm: &ContainerVm,
        ping: Ping<F>,
    ) -> Result<Option<Lease>, OperationError>
    where
        F: Future<Output = Result<(), String>> + Send + 'static,
    {
        let Some(mut lease) = Lease::take(&self.context.image_prefetcher(), vm).await? else {
            return Ok(None);
        };
        let builder = self.clone();
        lease.run(async move {
            loop {
                tokio::time::sleep(PING_INTERVAL).await;
                // Ignore failed keep-alive pings: if the builder is lost, the build's own requests
                // report the error.
                let _ = ping(builder.clone()).await;
            }
        });
        Ok(Some(lease))
    }
}

async fn bring_up<F>(context: &Context, ping: Ping<F>) -> Result<Started, OperationError>
where
    F: Future<Output = Result<(), String>> + Send + 'static,
{
    for _ in 0..STEPS_MAX {
        let view = context.view().await?;
        let Some(vm) = view.fleet.container_named(view.endpoint, BUILDER_NAME) else {
            create(context, &view).await?;
            continue;
        };
        if !vm.is_builder() {
            return Err(OperationError::conflict(format!(
                "a container has its name, {BUILDER_NAME}; rename or remove that container"
            )));
        }
        let builder = Builder { context: context.clone(), id: vm.id };
        if matches!(vm.state, VmState::Created) {
            return boot(builder, Target { view: &view, vm, name: BUILDER_NAME }, ping).await;
        }
        if matches!(vm.state, VmState::Running { .. })
            && let Some(lease) = builder.reserve(vm, ping).await?
            && let Ok(Ok(())) = tokio::time::timeout(STEP_DEADLINE, ping(builder.clone())).await
        {
            return Ok(Started { builder, lease, has_booted: false });
        }
        await_change(context, vm.id, &vm.state).await?;
    }
    Err(OperationError::unavailable("it keeps stopping; see `berth get events`"))
}

async fn create(context: &Context, view: &View) -> Result<(), OperationError> {
    crate::containers::files::check_level(view)?;
    let endpoint = view.fleet.endpoint(view.endpoint);
    let endpoint =
        endpoint.ok_or_else(|| OperationError::unavailable("the endpoint was deleted"))?;
    let BuilderSettings { image, cpu, memory } = endpoint.builder();
    let image = remove::builder_image(view).map_or(image, |(present, _)| present);
    if view.image(&image).is_err() {
        let pulled =
            async { pull::open_one(context, &image, Credentials::default()).await?.finish().await };
        pulled.await.map_err(|error| {
            OperationError::internal(format!(
                "cannot pull its image {image}: {error}; load that image, or ask an admin to run \
                 `berth endpoint set {} --builder-image IMAGE`",
                endpoint.name
            ))
        })?;
    }
    let mut volume = VolumeDefinition { name: Some(CACHE_VOLUME.to_owned()), ..Default::default() };
    if view.fleet.volume_named(view.endpoint, CACHE_VOLUME).is_none() {
        volume.options.insert("Capacity".to_owned(), CACHE_CAPACITY.to_owned());
    }
    let script = format!(
        "{PREPARE_ENGINE}socket={SOCKET} idle={IDLE_SECONDS} host_gateway={}{RUN_ENGINE}",
        host_gateway::ADDRESS
    );
    let mut definition = ContainerDefinition {
        image: image.to_string(),
        labels: [(BUILDER_LABEL.to_owned(), "true".to_owned())].into(),
        auto_remove: true,
        ..Default::default()
    };
    let ContainerDefinition { process, resources, confinement, network, storage, .. } =
        &mut definition;
    (process.user, process.stop_timeout_seconds) = ("0".to_owned(), Some(30));
    process.entrypoint = Some(vec!["sh".to_owned(), "-c".to_owned(), script]);
    (resources.cpu, resources.memory) = (Some(cpu), Some(memory));
    // dockerd does not reap the orphaned shims of finished build steps, so it needs an init process.
    (confinement.init, confinement.privileged) = (true, true);
    network.nics = NicSelection::bridge();
    let (path, subpath) = ("/var/lib/docker".to_owned(), String::new());
    let run = TmpfsMount { exec: true, devices: true, suid: true, ..TmpfsMount::new("/run") };
    storage.mounts = vec![
        MountDefinition::Volume { path, volume, read_only: false, copy: true, subpath },
        MountDefinition::Tmpfs(run),
    ];
    let (name, document) = (Some(BUILDER_NAME.to_owned()), document::of(&definition));
    let request = Creation { name, definition, document, ..Creation::default() };
    match create::submit(context, &context.view().await?, request).await {
        // A concurrent request created the builder first.
        Err(_) if context.newest().container_named(view.endpoint, BUILDER_NAME).is_some() => Ok(()),
        created => created.map(drop),
    }
}

async fn boot<F>(
    builder: Builder,
    target: Target<'_>,
    ping: Ping<F>,
) -> Result<Started, OperationError>
where
    F: Future<Output = Result<(), String>> + Send + 'static,
{
    let context = &builder.context;
    run::start(context, target).await?;
    let (fleet, mut log, mut lease) = (context.newest(), None, None);
    if let Some(vm) = fleet.container(builder.id) {
        // Open the builder's log before the ping, because a builder that fails is removed together
        // with its log.
        let query = LogQuery { follow: true, ..LogQuery::default() };
        log = Log::open(context, &fleet, vm, query).await.ok().flatten();
        lease = builder.reserve(vm, ping).await?;
    }
    // If the builder has already stopped, the ping fails and the log shows the reason.
    let error = match tokio::time::timeout(STEP_DEADLINE, ping(builder.clone())).await {
        Ok(Ok(())) => {
            return Ok(Started { builder, lease: lease.unwrap_or_default(), has_booted: true });
        }
        Ok(Err(error)) => error,
        Err(_) => timed_out().message,
    };
    let mut output = Captured::new(LOG_MAX);
    if let Some(log) = log {
        // An incomplete log is still the best explanation.
        let _ = tokio::time::timeout(LOG_DEADLINE, log.forward(context, &mut output)).await;
    }
    let stderr = String::from_utf8_lossy(&output.stderr);
    Err(OperationError::internal(format!(
        "its Docker Engine did not start: {}; the builder image needs dockerd and sh",
        stderr.trim().lines().next_back().unwrap_or(&error)
    )))
}

/// Relays bytes between the stream to the builder's Docker Engine and `io`, until either side
/// closes. A half-close is not forwarded, because Docker Engine treats a half-closed connection as
/// closed.
async fn relay(stream: NodeStream, io: DuplexStream) {
    let (mut sender, mut receiver) = stream.split();
    let (mut reader, mut writer) = tokio::io::split(io);
    let up = async {
        let mut buffer = vec![0; BUFFER];
        while let Ok(length @ 1..) = reader.read(&mut buffer).await {
            // Ignore send errors: the builder's Docker Engine may respond before it has read the
            // whole request. The relay then ends when the response has been forwarded.
            let _ = sender.data(&buffer[..length]).await;
        }
    };
    let down = async {
        while let Ok(Some(StreamChunk::Output { data, .. })) = receiver.next().await
            && writer.write_all(&data).await.is_ok()
        {}
    };
    tokio::select! {
        () = up => {}
        () = down => {}
    }
}

pub fn connection_error(error: impl std::fmt::Display) -> OperationError {
    OperationError::internal(format!(
        "the connection to the builder failed: {error}; if it was moved or stopped, build again"
    ))
}

/// Waits for a state change of a builder that is exiting or is being started by another request.
async fn await_change(
    context: &Context,
    id: ContainerId,
    state: &VmState,
) -> Result<(), OperationError> {
    let mut fleets = context.operations.scheduler.watch();
    let changed = outcome::settled(&mut fleets, 0, |fleet| {
        fleet.container(id).is_none_or(|vm| vm.state != *state).then_some(())
    });
    Ok(tokio::time::timeout(STEP_DEADLINE, changed).await.map_err(|_| timed_out())??)
}

fn timed_out() -> OperationError {
    OperationError::unavailable(format!(
        "no answer in {} seconds; see `berth describe vm {BUILDER_NAME}`",
        STEP_DEADLINE.as_secs()
    ))
}
