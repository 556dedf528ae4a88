//! Publishes Docker events for client actions that change no state, such as attach, exec and copy.
//!
//! ```text
//!  calls ── EventPublisher ──► queue ──► one command per batch ──► the log ──► `docker events`
//! ```
//!
//! Guarantees: events keep their order. A caller that changed something can wait until its event is
//! recorded. Other callers do not wait.
//!
//! Does not: publish the events that the fleet derives itself; see `berth_model::DockerAction`.

use crate::access::Caller;
use crate::controllers::SUBMIT_DEADLINE;
use berth_model::RequestId;
use berth_model::command::CommandBody;
use berth_model::container::NetworkMode;
use berth_model::{
    Bytes, ContainerId, ContainerVm, DockerAction, DockerEventBody, DockerEventSubject, EndpointId,
};
use berth_scheduler::Request;
use berth_scheduler::Scheduler;
use std::collections::BTreeMap;
use tokio::sync::{mpsc, oneshot};

/// Capacity of the event queue. Publishers block while the queue is full.
const QUEUE_MAX: usize = 4096;
/// Maximum number of events per command. Together with [`BATCH_BYTES_MAX`], this ensures that a
/// command fits in the Raft log.
const BATCH_MAX: usize = 256;
const BATCH_BYTES_MAX: usize = 64 << 10;

/// A Docker event that is queued for the Raft log.
struct QueuedEvent {
    caller: Caller,
    endpoint: EndpointId,
    event: DockerEventBody,
    /// Notifies the waiting publisher. Signalled or dropped once the event has been committed or
    /// lost.
    ack: Option<oneshot::Sender<()>>,
}

/// A handle for queueing events.
#[derive(Clone)]
pub struct EventPublisher(mpsc::Sender<QueuedEvent>);

impl EventPublisher {
    /// Starts the publishing task, which ends when the last handle is dropped.
    pub fn start(scheduler: Scheduler) -> EventPublisher {
        let (sender, waiting) = mpsc::channel(QUEUE_MAX);
        tokio::spawn(publish_batches(scheduler, waiting));
        EventPublisher(sender)
    }

    pub async fn publish(&self, caller: &Caller, endpoint: EndpointId, event: DockerEventBody) {
        self.queue(QueuedEvent { caller: caller.clone(), endpoint, event, ack: None }).await;
    }

    /// Publishes an event and waits until it is visible to clients that request events.
    pub async fn publish_and_wait(
        &self,
        caller: &Caller,
        endpoint: EndpointId,
        event: DockerEventBody,
    ) {
        let (ack, acked) = oneshot::channel();
        self.queue(QueuedEvent { caller: caller.clone(), endpoint, event, ack: Some(ack) }).await;
        // Ignore the error: if the event is lost, `ack` is dropped, which also ends the wait.
        let _ = acked.await;
    }

    async fn queue(&self, queued: QueuedEvent) {
        if self.0.send(queued).await.is_err() {
            tracing::debug!("the event publisher has stopped");
        }
    }
}

/// Builds an event for an action on a container.
pub fn of_container(vm: &ContainerVm, action: DockerAction) -> DockerEventBody {
    let subject = DockerEventSubject::Container {
        id: vm.id,
        name: vm.name.clone(),
        image: vm.spec.image_reference.clone(),
        network: vm.spec.network.kind(),
        labels: vm.spec.labels.clone(),
    };
    DockerEventBody { subject, deed: action }
}

/// Builds the event for a container prune, which refers to no specific container.
pub fn of_prune(reclaimed: Bytes) -> DockerEventBody {
    let subject = DockerEventSubject::Container {
        id: ContainerId::from_bytes([0; 32]),
        name: String::new(),
        image: String::new(),
        network: NetworkMode::None,
        labels: BTreeMap::new(),
    };
    DockerEventBody { subject, deed: DockerAction::Pruned { reclaimed } }
}

async fn publish_batches(scheduler: Scheduler, mut waiting: mpsc::Receiver<QueuedEvent>) {
    let mut received = Vec::new();
    while waiting.recv_many(&mut received, BATCH_MAX).await > 0 {
        let mut rest = std::mem::take(&mut received).into_iter().peekable();
        while let Some(first) = rest.next() {
            let QueuedEvent { caller, endpoint, event: published, ack } = first;
            let mut batch_bytes = published.text_bytes();
            let (mut batch, mut acks) = (vec![published], vec![ack]);
            let fits = |queued: &QueuedEvent, batch_bytes: usize| {
                queued.endpoint == endpoint
                    && queued.caller.principal == caller.principal
                    && batch_bytes + queued.event.text_bytes() <= BATCH_BYTES_MAX
            };
            while let Some(next) = rest.next_if(|queued| fits(queued, batch_bytes)) {
                batch_bytes += next.event.text_bytes();
                batch.push(next.event);
                acks.push(next.ack);
            }
            let body = CommandBody::Tell { told: batch };
            let published = scheduler.submit(request(&caller, endpoint, body)).await;
            if let Err(error) = published {
                tracing::warn!(%error, "cannot record Docker events of client actions");
            }
            for ack in acks.into_iter().flatten() {
                // Ignore the error: the request that waited for this event is gone if its client
                // disconnected.
                let _ = ack.send(());
            }
        }
    }
}

/// Builds the unconditional request that commits `body` on behalf of `caller`.
pub(crate) fn request(caller: &Caller, endpoint: EndpointId, body: CommandBody) -> Request {
    Request {
        principal: caller.principal.clone(),
        endpoint,
        key: None,
        request_id: RequestId::random(&mut rand::rng()),
        traceparent: None,
        deadline: SUBMIT_DEADLINE,
        condition: None,
        body,
    }
}
