//! `docker stats`: resource usage as sampled inside the guest.

use crate::answer::{self, Answer, BodySender};
use crate::call::Call;
use crate::error::DockerError;
use berth_api_operations::Target;
use berth_api_operations::containers::follow_migration;
use berth_api_operations::containers::output::ClientGone;
use berth_api_operations::outcome;
use berth_api_operations::streams::{StreamChunk, StreamError, StreamReceiver, StreamSender};
use berth_docker_notation::container::stats;
use berth_model::stream::{Sample, StreamRequest};
use berth_model::{ContainerId, ContainerVm, Host, HostId, VmState};
use berth_scheduler::{Fleet, Fleets};
use bytes::Bytes;
use hyper::StatusCode;
use serde_json::Value;
use std::io;
use std::time::Duration;

/// Interval at which `docker stats` sends an empty sample while the container is not running.
const PAUSE: Duration = Duration::from_secs(1);

pub async fn stats(call: Call) -> Result<Answer, DockerError> {
    // As in Docker Engine, stream samples if the `stream` parameter is absent.
    let follow = call.query.text("stream").is_empty() || call.query.truth("stream");
    let once = call.query.truth("one-shot");
    if follow && once {
        return Err(DockerError::bad("cannot have stream=true and one-shot=true"));
    }
    let view = call.view().await?;
    let vm = view.container(&call.name)?.clone();
    if follow {
        let (answer, sender) = answer::stream("application/json");
        tokio::spawn(async move {
            tokio::select! {
                () = stream_samples(&call, vm, &sender) => {}
                () = call.peer.hung_up() => {}
                () = call.credential_invalidated() => {
                    let _gone = sender.send(Err(io::Error::other("the credential has ended"))).await;
                }
                () = sender.closed() => {}
            }
        });
        return Ok(answer);
    }
    if !matches!(vm.state, VmState::Running { .. }) {
        return Ok(answer::json(StatusCode::OK, &stats::empty_stats(&vm)));
    }
    let host = Target { view: &view, vm: &vm, name: &call.name }.running_on()?;
    let request = StreamRequest::Stats { container: vm.id, epoch: vm.epoch, follow: !once };
    let mut samples = Samples::open(&call, host, vm.id, request).await?;
    let first = samples.next().await?;
    // CPU usage can only be computed from two samples.
    let second = if once { None } else { samples.next().await? };
    let body = match (first, second) {
        (Some(first), Some(second)) => stats::show(&vm, Some(&first), &second),
        (Some(only), None) => stats::show(&vm, None, &only),
        (None, _) => stats::empty_stats(&vm),
    };
    Ok(answer::json(StatusCode::OK, &body))
}

/// The resource samples of one run, followed across migrations.
struct Samples<'a> {
    call: &'a Call,
    container: ContainerId,
    request: StreamRequest,
    stream: (StreamSender, StreamReceiver),
}

impl<'a> Samples<'a> {
    async fn open(
        call: &'a Call,
        host: &Host,
        container: ContainerId,
        request: StreamRequest,
    ) -> Result<Samples<'a>, StreamError> {
        let stream = call.operations.streams.open(host, request.clone()).await?.split();
        Ok(Samples { call, container, request, stream })
    }

    async fn next(&mut self) -> Result<Option<Sample>, StreamError> {
        loop {
            match self.stream.1.next().await {
                Ok(Some(StreamChunk::Stats(sample))) => return Ok(Some(*sample)),
                Ok(Some(_)) => {}
                Ok(None) => return Ok(None),
                Err(StreamError::Moved { to, .. }) => {
                    let opened =
                        follow_migration::open(self.call, self.container, to, &self.request);
                    self.stream = opened.await?.split();
                }
                Err(error) => return Err(error),
            }
        }
    }
}

/// Streams samples across all runs of a container, until the container is removed.
async fn stream_samples(call: &Call, mut vm: ContainerVm, sender: &BodySender) {
    let mut fleets = call.operations.scheduler.watch();
    let mut index = fleets.borrow().index();
    loop {
        let Some((running, host)) = next_run(&mut fleets, index, &vm, sender).await else { return };
        vm = running;
        let fleet = fleets.borrow().clone();
        index = fleet.index();
        let Some(host) = fleet.host(host) else { return };
        let request = StreamRequest::Stats { container: vm.id, epoch: vm.epoch, follow: true };
        if let Err(error) = samples(call, host, request, &vm, sender).await {
            // Abort the response so that the client detects the interruption.
            let _ = sender.send(Err(io::Error::other(error))).await;
            return;
        }
        // The node ended the stats stream because the run has ended. Wait until the fleet also
        // records the end of the run.
        let (id, epoch) = (vm.id, vm.epoch);
        let over = |fleet: &Fleet| {
            let running = fleet.container(id).filter(|vm| vm.epoch == epoch);
            let running = running.is_some_and(|vm| matches!(vm.state, VmState::Running { .. }));
            (!running).then_some(())
        };
        if outcome::settled(&mut fleets, index, over).await.is_err() {
            return;
        }
    }
}

/// Waits until the container runs, and sends empty samples meanwhile. Returns `None` if the
/// container is removed.
async fn next_run(
    fleets: &mut Fleets,
    index: u64,
    vm: &ContainerVm,
    sender: &BodySender,
) -> Option<(ContainerVm, HostId)> {
    let run = |fleet: &Fleet| match fleet.container(vm.id) {
        None => Some(None),
        Some(vm) => match &vm.state {
            VmState::Running { host, .. } => Some(Some((vm.clone(), *host))),
            VmState::Removing { .. } => Some(None),
            VmState::Pending { .. }
            | VmState::Created
            | VmState::Waiting { .. }
            | VmState::Starting { .. }
            | VmState::Exited { .. } => None,
        },
    };
    let mut running = std::pin::pin!(outcome::settled(fleets, index, run));
    let mut pauses = tokio::time::interval(PAUSE);
    loop {
        tokio::select! {
            biased;
            found = &mut running => return found.ok().flatten(),
            _ = pauses.tick() => send_sample(&stats::empty_stats(vm), sender).await.ok()?,
        }
    }
}

async fn send_sample(body: &Value, sender: &BodySender) -> Result<(), ClientGone> {
    sender.send(Ok(Bytes::from(format!("{body}\n")))).await.map_err(|_| ClientGone)
}

async fn samples(
    call: &Call,
    host: &Host,
    request: StreamRequest,
    vm: &ContainerVm,
    sender: &BodySender,
) -> Result<(), StreamError> {
    let mut samples = Samples::open(call, host, vm.id, request).await?;
    let mut previous: Option<Sample> = None;
    while let Some(sample) = samples.next().await? {
        if send_sample(&stats::show(vm, previous.as_ref(), &sample), sender).await.is_err() {
            return Ok(());
        }
        previous = Some(sample);
    }
    Ok(())
}
