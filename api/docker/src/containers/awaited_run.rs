//! Locates the run that a client attaches to, which may not have started yet, and opens its stream.
//!
//! Guarantees: the node is dialled as soon as the run has a host, so the output of a short run is
//! not missed. If the output is not available any more, the client gets an error and never an empty
//! stream.

use crate::call::Call;
use berth_api_operations::containers::logs;
use berth_api_operations::outcome::{self, SchedulerStopping};
use berth_api_operations::streams::{NodeStream, StreamError};
use berth_model::stream::{OutputFrom, StreamRefusal, StreamRequest};
use berth_model::{
    ContainerId, ContainerVm, DatastoreId, DockerAction, DockerEvent, DockerEventSubject, Epoch,
    Host, HostId, HostState, Timestamp, VmState,
};
use berth_scheduler::Fleet;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use std::time::Duration;

/// Delay before retrying the attach stream to a node that has not yet been assigned the run. A
/// fleet change triggers the retry earlier.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// Maximum number of hosts that are asked in parallel for the output of a run that started and
/// ended before this replica observed it.
const QUERIED_HOSTS_MAX: usize = 64;

/// The state of a container's run at the time a client attached.
pub struct AwaitedRun {
    pub container: ContainerId,
    /// Raft log index of the fleet snapshot from which the run's state was read.
    index: u64,
    /// The container's epoch when the client attached.
    pub epoch: Epoch,
    /// Whether the run was starting, running or absent when the client attached.
    pub phase: RunPhase,
    datastore: Option<DatastoreId>,
}

/// The state of the run when the client attached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RunPhase {
    Running,
    Starting,
    /// The container has no active run, so the client waits for the next run.
    Down,
}

impl AwaitedRun {
    pub fn new(vm: &ContainerVm, index: u64) -> Self {
        let phase = match &vm.state {
            VmState::Running { .. } => RunPhase::Running,
            VmState::Starting { .. } => RunPhase::Starting,
            VmState::Pending { .. }
            | VmState::Created
            | VmState::Waiting { .. }
            | VmState::Exited { .. }
            | VmState::Removing { .. } => RunPhase::Down,
        };
        Self { container: vm.id, index, epoch: vm.epoch, phase, datastore: vm.datastore }
    }
}

/// The result of locating the run that a client attaches to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RunLocation {
    /// The run was placed on `host`.
    On { host: HostId, epoch: Epoch, up: bool, started_at: Option<Timestamp> },
    /// The awaited run has ended, and its container was removed before this replica saw the
    /// container running. Holds the run's epoch.
    Missed(Epoch),
    /// The container has no run to attach to, and none will start.
    Nothing,
}

/// Locates the run that a client attaches to, or returns `None` if the caller must keep waiting.
/// The run is known not to have ended up to Raft log index `seen`.
fn locate_run(fleet: &Fleet, run: &AwaitedRun, seen: u64) -> Option<RunLocation> {
    let awaited_epoch = match run.phase {
        RunPhase::Running | RunPhase::Starting => run.epoch,
        RunPhase::Down => fleet.incarnation().epoch_after(run.epoch),
    };
    let Some(vm) = fleet.container(run.container) else {
        let missed = match fleet.all_docker_events_after(seen) {
            Ok(events) => first_end(events, run.container, awaited_epoch),
            // The Docker event history no longer reaches back to log index `seen`, so assume that
            // the awaited run started and ended unobserved.
            Err(_) => Some(awaited_epoch),
        };
        return Some(missed.map_or(RunLocation::Nothing, RunLocation::Missed));
    };
    let on = |host: HostId, up, started_at| {
        Some(RunLocation::On { host, epoch: vm.epoch, up, started_at })
    };
    if vm.epoch < awaited_epoch {
        let removed = matches!(vm.state, VmState::Removing { .. });
        return removed.then_some(RunLocation::Nothing);
    }
    match &vm.state {
        VmState::Starting { host, .. } => on(*host, true, None),
        VmState::Running { host, started_at, .. } => on(*host, true, Some(*started_at)),
        VmState::Exited { started_at, .. } => match vm.last_host {
            Some(host) => on(host, false, *started_at),
            None => Some(RunLocation::Nothing),
        },
        VmState::Removing { host, .. } => match host.or(vm.last_host) {
            Some(host) => on(host, false, None),
            None => Some(RunLocation::Nothing),
        },
        // The run has ended and the container is restarting, so the run's output is in the log.
        VmState::Waiting { ended, .. } => match vm.last_host {
            Some(host) => on(host, false, ended.as_ref().and_then(|ended| ended.started_at)),
            None => Some(RunLocation::Nothing),
        },
        VmState::Pending { .. } | VmState::Created => Some(RunLocation::Nothing),
    }
}

/// Waits for the run, then returns the node's stream and the run's epoch, or `None` if no run will
/// start. With `from_start`, the stream includes the earlier output of a run that is already in
/// progress.
pub async fn open(
    call: &Call,
    run: &AwaitedRun,
    from_start: bool,
    stdin: bool,
) -> Result<Option<(NodeStream, Epoch)>, StreamError> {
    let from = match run.phase {
        RunPhase::Running if !from_start => OutputFrom::Now,
        RunPhase::Running | RunPhase::Starting | RunPhase::Down => OutputFrom::Start,
    };
    let mut fleets = call.operations.scheduler.watch();
    let mut seen = run.index;
    loop {
        let found = outcome::settled(&mut fleets, run.index, |fleet| {
            let found = locate_run(fleet, run, seen);
            seen = fleet.index();
            found
        });
        let found = found.await.map_err(|ending| StreamError::Failed(ending.to_string()))?;
        let fleet = fleets.borrow_and_update().clone();
        let (host, epoch, up, started_at) = match found {
            RunLocation::On { host, epoch, up, started_at } => (host, epoch, up, started_at),
            RunLocation::Missed(epoch) => {
                return Ok(Some((query_all_hosts(call, &fleet, run, (epoch, from)).await?, epoch)));
            }
            RunLocation::Nothing => return Ok(None),
        };
        let node = fleet.host(host).ok_or(StreamError::HostUnknown(host))?;
        let request = StreamRequest::Attach { container: run.container, epoch, from, stdin };
        match call.operations.streams.open(node, request).await {
            Ok(stream) => return Ok(Some((stream, epoch))),
            // The run is placed, but the host's node has not received the assignment yet.
            Err(StreamError::Refused(StreamRefusal::NotHere(_) | StreamRefusal::OtherEpoch(_)))
                if up =>
            {
                if let Ok(Err(_)) = tokio::time::timeout(RETRY_INTERVAL, fleets.changed()).await {
                    return Err(StreamError::Failed(SchedulerStopping.to_string()));
                }
            }
            // The run has ended, so read its output from the log.
            Err(StreamError::Refused(
                StreamRefusal::NotHere(_)
                | StreamRefusal::OtherEpoch(_)
                | StreamRefusal::NoStdin(_),
            )) if !up => {
                return Ok(Some((from_log(call, &fleet, run, epoch, started_at).await?, epoch)));
            }
            Err(error) => return Err(error),
        }
    }
}

/// Opens the logged output of a run that has ended.
async fn from_log(
    call: &Call,
    fleet: &Fleet,
    run: &AwaitedRun,
    epoch: Epoch,
    started_at: Option<Timestamp>,
) -> Result<NodeStream, StreamError> {
    let vm = fleet.container(run.container);
    // Treat a container that is being removed as gone, because its log may be deleted before its
    // record in the fleet.
    let vm = vm.filter(|vm| !matches!(vm.state, VmState::Removing { .. })).ok_or_else(removed)?;
    let source = logs::source(fleet, vm);
    let (host, datastore) = source.map_err(|error| StreamError::Failed(error.message))?;
    let first = fleet.incarnation().epoch_after(Epoch(0));
    let request = StreamRequest::Logs {
        container: vm.id,
        datastore,
        epoch,
        follow: false,
        // Exclude earlier runs by timestamp. The container's first run needs no such filter.
        since: started_at.filter(|_| epoch != first || vm.ended_before.is_some()),
        until: None,
        tail: None,
    };
    call.operations.streams.open(host, request).await
}

/// Opens the output of a run that started and ended before this replica observed it. The run's host
/// retains the output for a few seconds. The fleet does not record which host that was, so this
/// queries the hosts that reach the run's datastore.
async fn query_all_hosts(
    call: &Call,
    fleet: &Fleet,
    run: &AwaitedRun,
    (epoch, from): (Epoch, OutputFrom),
) -> Result<NodeStream, StreamError> {
    let may_know = |host: &&Host| {
        matches!(host.state, HostState::Connected { .. })
            && run.datastore.is_some_and(|id| host.facts.datastores.contains_key(&id))
    };
    let request = StreamRequest::Attach { container: run.container, epoch, from, stdin: false };
    let hosts = fleet.hosts().filter(may_know).take(QUERIED_HOSTS_MAX);
    let mut responses: FuturesUnordered<_> =
        hosts.map(|host| call.operations.streams.open(host, request.clone())).collect();
    while let Some(response) = responses.next().await {
        if let Ok(stream) = response {
            return Ok(stream);
        }
    }
    Err(removed())
}

fn removed() -> StreamError {
    StreamError::Failed("the container was removed before its output could be read".to_owned())
}

/// Returns the epoch of the container's first ended run with an epoch of at least `awaited_epoch`.
fn first_end<'a>(
    mut events: impl Iterator<Item = &'a DockerEvent>,
    container: ContainerId,
    awaited_epoch: Epoch,
) -> Option<Epoch> {
    events.find_map(|event| {
        let DockerAction::Died { epoch, .. } = event.told.deed else { return None };
        let is_same_container =
            matches!(&event.told.subject, DockerEventSubject::Container { id, .. } if *id == container);
        (is_same_container && epoch >= awaited_epoch).then_some(epoch)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use berth_model::container::NetworkMode;
    use berth_model::{DockerEventBody, EndpointId};

    #[test]
    fn missed_run_is_found_in_die_events() {
        let event = |container: u8, action| {
            let subject = DockerEventSubject::Container {
                id: ContainerId::from_bytes([container; 32]),
                name: "web".to_owned(),
                image: "busybox".to_owned(),
                network: NetworkMode::Egress,
                labels: Default::default(),
            };
            let endpoint = EndpointId::from_bytes([1; 16]);
            DockerEvent {
                index: 5,
                at: Timestamp(7),
                endpoint,
                told: DockerEventBody { subject, deed: action },
            }
        };
        let died = |epoch| DockerAction::Died { epoch: Epoch(epoch), code: 0, lasted_ms: 1 };
        let all = [
            event(1, died(1)),
            event(2, died(2)),
            event(1, DockerAction::Started),
            event(1, died(2)),
            event(1, DockerAction::Removed),
        ];
        let check = |awaited_epoch| {
            first_end(all.iter(), ContainerId::from_bytes([1; 32]), Epoch(awaited_epoch))
        };
        assert_eq!((check(1), check(2), check(3)), (Some(Epoch(1)), Some(Epoch(2)), None));
    }
}
