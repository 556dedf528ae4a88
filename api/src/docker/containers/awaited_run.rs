//! Locates the run that a client attaches to, which may not have started yet, and opens its stream.
//!
//! Guarantees: the node is dialled as soon as the run has a host, so the output of a short run is
//! not missed. If the output is not available any more, the client gets an error and never an empty
//! stream.

use super::logs;
use crate::docker::call::Call;
use crate::outcome::{self, SchedulerStopping};
use crate::streams::{NodeStream, StreamError};
use berth_model::stream::{OutputFrom, StreamRefusal, StreamRequest};
use berth_model::{
    ContainerId, ContainerVm, DatastoreId, DockerAction, DockerEvent, DockerEventSubject, Epoch,
    Host, HostId, HostState, Timestamp, VmState,
};
use berth_scheduler::Fleet;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use std::time::Duration;

/// A node that has not yet got its assignment is asked again after this long, or at the next
/// change of the fleet.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// Hosts that are asked at once for a run that nobody saw here.
const QUERIED_HOSTS_MAX: usize = 64;

/// A run as its client found it.
pub struct AwaitedRun {
    pub container: ContainerId,
    /// Of the fleet that it was read from.
    index: u64,
    /// The epoch at that time.
    pub epoch: Epoch,
    /// Whether that run goes on, and whether its process ran already.
    pub present: RunPhase,
    datastore: Option<DatastoreId>,
}

/// The state of the run when the client attached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RunPhase {
    Running,
    Starting,
    /// The next one is awaited.
    Down,
}

impl AwaitedRun {
    pub fn new(vm: &ContainerVm, index: u64) -> Self {
        let present = match &vm.state {
            VmState::Running { .. } => RunPhase::Running,
            VmState::Starting { .. } => RunPhase::Starting,
            VmState::Pending { .. }
            | VmState::Created
            | VmState::Waiting { .. }
            | VmState::Exited { .. }
            | VmState::Removing { .. } => RunPhase::Down,
        };
        Self { container: vm.id, index, epoch: vm.epoch, present, datastore: vm.datastore }
    }
}

/// The location of the run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RunLocation {
    /// It has a host.
    On { host: HostId, epoch: Epoch, up: bool, started_at: Option<Timestamp> },
    /// It is over, and its container was removed before this replica saw it run.
    Missed(Epoch),
    /// There is none and there will be none.
    Nothing,
}

/// `seen`: the index up to which it is known not to have ended.
fn target(fleet: &Fleet, run: &AwaitedRun, seen: u64) -> Option<RunLocation> {
    let wanted = match run.present {
        RunPhase::Running | RunPhase::Starting => run.epoch,
        RunPhase::Down => fleet.incarnation().epoch_after(run.epoch),
    };
    let Some(vm) = fleet.container(run.container) else {
        let missed = match fleet.happenings_after(seen) {
            Ok(happenings) => first_end(happenings, run.container, wanted),
            // Too much happened since to say.
            Err(_) => Some(wanted),
        };
        return Some(missed.map_or(RunLocation::Nothing, RunLocation::Missed));
    };
    let on = |host: HostId, up, started_at| {
        Some(RunLocation::On { host, epoch: vm.epoch, up, started_at })
    };
    if vm.epoch < wanted {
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
        // It ran and is started again: its output is in the log.
        VmState::Waiting { ended, .. } => match vm.last_host {
            Some(host) => on(host, false, ended.as_ref().and_then(|ended| ended.started_at)),
            None => Some(RunLocation::Nothing),
        },
        VmState::Pending { .. } | VmState::Created => Some(RunLocation::Nothing),
    }
}

/// Waits for the run and opens the node's stream, which comes with the run's epoch; `None` if there will be no run. `whole`: also what a
/// run wrote that goes on already.
pub async fn open(
    call: &Call,
    run: &AwaitedRun,
    whole: bool,
    stdin: bool,
) -> Result<Option<(NodeStream, Epoch)>, StreamError> {
    let from = match run.present {
        RunPhase::Running if !whole => OutputFrom::Now,
        RunPhase::Running | RunPhase::Starting | RunPhase::Down => OutputFrom::Start,
    };
    let mut fleets = call.docker.scheduler.watch();
    let mut seen = run.index;
    loop {
        let found = outcome::settled(&mut fleets, run.index, |fleet| {
            let found = target(fleet, run, seen);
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
        match call.docker.streams.open(node, request).await {
            Ok(stream) => return Ok(Some((stream, epoch))),
            // The run has a host, but the host's node has not heard of it yet.
            Err(StreamError::Refused(StreamRefusal::NotHere(_) | StreamRefusal::OtherEpoch(_)))
                if up =>
            {
                if let Ok(Err(_)) = tokio::time::timeout(RETRY_INTERVAL, fleets.changed()).await {
                    return Err(StreamError::Failed(SchedulerStopping.to_string()));
                }
            }
            // It is over; what it wrote is in the log.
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

/// The output of a run that is over.
async fn from_log(
    call: &Call,
    fleet: &Fleet,
    run: &AwaitedRun,
    epoch: Epoch,
    started_at: Option<Timestamp>,
) -> Result<NodeStream, StreamError> {
    let vm = fleet.container(run.container);
    // Of one that is being removed, the log may be gone before its record is.
    let vm = vm.filter(|vm| !matches!(vm.state, VmState::Removing { .. })).ok_or_else(removed)?;
    let source = logs::source(fleet, vm);
    let (host, datastore) = source.map_err(|error| StreamError::Failed(error.message))?;
    let first = fleet.incarnation().epoch_after(Epoch(0));
    let request = StreamRequest::Logs {
        container: vm.id,
        datastore,
        epoch,
        follow: false,
        // Runs before this one are left out by time; the first has none before it.
        since: started_at.filter(|_| epoch != first || vm.ended_before.is_some()),
        until: None,
        tail: None,
    };
    call.docker.streams.open(host, request).await
}

/// The output of a run that came and went unseen. Its host keeps that for some seconds. Which one it was
/// is not told any more, so that all are asked that reach its datastore.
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
    let mut answers: FuturesUnordered<_> =
        hosts.map(|host| call.docker.streams.open(host, request.clone())).collect();
    while let Some(answer) = answers.next().await {
        if let Ok(stream) = answer {
            return Ok(stream);
        }
    }
    Err(removed())
}

fn removed() -> StreamError {
    StreamError::Failed("the container was removed before its output could be read".to_owned())
}

/// The first run from `wanted` on that has ended.
fn first_end<'a>(
    mut happenings: impl Iterator<Item = &'a DockerEvent>,
    container: ContainerId,
    wanted: Epoch,
) -> Option<Epoch> {
    happenings.find_map(|happening| {
        let DockerAction::Died { epoch, .. } = happening.told.deed else { return None };
        let own =
            matches!(&happening.told.subject, DockerEventSubject::Container { id, .. } if *id == container);
        (own && epoch >= wanted).then_some(epoch)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use berth_model::container::NetworkMode;
    use berth_model::{DockerEventBody, EndpointId};

    #[test]
    fn a_run_that_came_and_went_unseen_is_no_run_that_never_was() {
        let happening = |container: u8, deed| {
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
                told: DockerEventBody { subject, deed },
            }
        };
        let died = |epoch| DockerAction::Died { epoch: Epoch(epoch), code: 0, lasted_ms: 1 };
        let all = [
            happening(1, died(1)),
            happening(2, died(2)),
            happening(1, DockerAction::Started),
            happening(1, died(2)),
            happening(1, DockerAction::Removed),
        ];
        let check = |wanted| first_end(all.iter(), ContainerId::from_bytes([1; 32]), Epoch(wanted));
        assert_eq!((check(1), check(2), check(3)), (Some(Epoch(1)), Some(Epoch(2)), None));
    }
}
