//! The state that operations run in: the replica's [`Operations`], and one request's [`Context`].

use crate::access::{Caller, Denied};
use crate::controllers::Controllers;
use crate::event_publisher::{self, EventPublisher};
use crate::image_prefetch::ImagePrefetcher;
use crate::listener::stopped;
use crate::streams::Streams;
use crate::{OperationError, SharedState, View};
use berth_metrics::api::ApiMetrics;
use berth_model::command::{CommandBody, Condition};
use berth_model::view::SYSTEM_ENDPOINT;
use berth_model::{
    ContainerVm, DockerAction, EndpointId, EndpointPolicy, IdempotencyKey, RequestId,
};
use berth_scheduler::{Accepted, Consistency, Fleet, Request, Scheduler, SubmitError};
use berth_wire::tls::Tls;
use rand::Rng;
use sha2::{Digest, Sha256};
use std::sync::{Arc, PoisonError};
use tokio::sync::watch;

/// The handles that the operations of one API server use.
pub struct Operations {
    pub scheduler: Scheduler,
    pub streams: Streams,
    pub metrics: ApiMetrics,
    pub event_publisher: EventPublisher,
    pub controllers: Arc<Controllers>,
    pub shared: Arc<SharedState>,
    /// Becomes true when the server should stop.
    pub stop: watch::Receiver<bool>,
}

impl Operations {
    /// `tls` is this scheduler's identity towards nodes. Values with a common `shared` have common
    /// controllers, which follow the `stop` of the first value.
    pub fn new(
        shared: Arc<SharedState>,
        scheduler: Scheduler,
        tls: Tls,
        metrics: ApiMetrics,
        stop: watch::Receiver<bool>,
    ) -> Arc<Self> {
        let streams = Streams::new(tls, metrics.clone());
        let mut known = shared.controllers.lock().unwrap_or_else(PoisonError::into_inner);
        let controllers = known.upgrade().unwrap_or_else(|| {
            Controllers::new(scheduler.clone(), streams.clone(), metrics.clone(), stop.clone())
        });
        *known = Arc::downgrade(&controllers);
        drop(known);
        let event_publisher = EventPublisher::start(scheduler.clone());
        Arc::new(Self { scheduler, streams, metrics, event_publisher, controllers, shared, stop })
    }
}

/// The hash of a client's idempotency key. A retry derives the same ids and command keys from it.
#[derive(Clone, Copy, Debug)]
pub struct RetryKey([u8; 32]);

impl RetryKey {
    pub fn new(key: &[u8]) -> Self {
        Self(Sha256::digest(key).into())
    }

    pub fn derive(self, purpose: &str) -> [u8; 32] {
        Sha256::new().chain_update(self.0).chain_update(purpose).finalize().into()
    }

    /// Like [`Self::derive`], for 16-byte ids.
    pub fn derive_short(self, purpose: &str) -> [u8; 16] {
        let mut bytes = [0; 16];
        bytes.copy_from_slice(&self.derive(purpose)[..16]);
        bytes
    }

    /// Returns the key of the command that performs `step` of the request.
    pub fn of_step(self, step: &str) -> IdempotencyKey {
        IdempotencyKey::from_bytes(self.derive_short(step))
    }
}

/// One authorized request: its caller, and the endpoint that it is for.
#[derive(Clone)]
pub struct Context {
    pub operations: Arc<Operations>,
    pub caller: Caller,
    /// The endpoint's name.
    pub endpoint: String,
    /// Whether the endpoint is the server's default, which may not have been created yet.
    pub is_default_endpoint: bool,
    /// W3C trace context of the client.
    pub traceparent: Option<String>,
    /// The id that the request's commands carry. `None` gives each its own.
    pub request_id: Option<RequestId>,
    pub retry_key: Option<RetryKey>,
    /// Whether the server acts on its own, for a build. Only then can it see and create the builder.
    pub is_internal: bool,
}

impl Context {
    pub fn new(operations: Arc<Operations>, caller: Caller, endpoint: String) -> Self {
        Self {
            operations,
            caller,
            endpoint,
            is_default_endpoint: false,
            traceparent: None,
            request_id: None,
            retry_key: None,
            is_internal: false,
        }
    }

    /// Returns a context for the server's own work on behalf of this request.
    pub fn internal(&self) -> Context {
        Context { is_internal: true, retry_key: None, ..self.clone() }
    }

    /// Resolves when the caller's credential expires or is revoked. A stream must not outlive its
    /// credential.
    pub async fn credential_invalidated(&self) {
        self.caller.credential_invalidated(&self.operations.scheduler).await;
    }

    /// Resolves when the request's streams must end regardless of pending output: the server is
    /// stopping, or the caller's credential has become invalid.
    pub async fn cut_off(&self) -> OperationError {
        tokio::select! {
            () = stopped(self.operations.stop.clone()) => crate::outcome::SchedulerStopping.into(),
            () = self.credential_invalidated() => {
                let text = "your token has expired or was revoked";
                OperationError { message: text.to_owned(), ..Denied::UnknownToken.into() }
            }
        }
    }

    /// Performs a linearizable read, so the view includes every command acknowledged before this
    /// call.
    pub async fn view(&self) -> Result<View, OperationError> {
        let fleet = self.operations.scheduler.read(Consistency::Linearizable).await?.fleet;
        let name = &self.endpoint;
        let system = (name == SYSTEM_ENDPOINT).then_some(EndpointId::SYSTEM);
        let endpoint = fleet.endpoint_named(name).map(|endpoint| endpoint.id).or(system);
        let endpoint = endpoint.ok_or_else(|| match self.is_default_endpoint {
            true => {
                OperationError::unavailable(format!("endpoint {name} is not set up yet; try again"))
            }
            false => OperationError::bad(format!(
                "the cell has no endpoint {name:?}; see `berth get endpoints`"
            )),
        })?;
        // Check access again: since the caller was authorized, the endpoint name may have been
        // reassigned to a different endpoint.
        if !self.caller.reaches(endpoint) {
            return Err(Denied::UnknownEndpoint.into());
        }
        Ok(View { fleet, endpoint, shows_builder: self.is_internal })
    }

    /// Returns the registries that the endpoint may use. An empty list allows all registries.
    pub async fn registries(&self) -> Result<Vec<String>, OperationError> {
        let view = self.view().await?;
        let allowed =
            view.fleet.endpoint(view.endpoint).map(|endpoint| &endpoint.policy.registries);
        Ok(match allowed.filter(|allowed| !allowed.is_empty()) {
            Some(allowed) if allowed.iter().any(|it| it == EndpointPolicy::ANY_REGISTRY) => {
                Vec::new()
            }
            Some(allowed) => allowed.clone(),
            None => self.operations.shared.registries.get().cloned().unwrap_or_default(),
        })
    }

    /// Returns the latest fleet state that this replica has applied. The state includes every
    /// command whose submission has returned.
    pub fn newest(&self) -> Arc<Fleet> {
        self.operations.scheduler.watch().borrow().clone()
    }

    /// Returns the bytes of a new object's id. They are random, unless the request may be retried.
    pub fn new_id<const N: usize>(&self, purpose: &str) -> [u8; N] {
        let bytes = self.retry_key.map_or_else(|| rand::rng().random(), |key| key.derive(purpose));
        std::array::from_fn(|position| bytes[position])
    }

    /// Whether an earlier attempt of this request committed `step`.
    pub fn has_done(&self, fleet: &Fleet, step: &str) -> bool {
        self.retry_key.is_some_and(|key| fleet.has_done(&key.of_step(step)))
    }

    /// Commits a command on behalf of the caller. A retry of the request commits it again.
    pub async fn submit(
        &self,
        endpoint: EndpointId,
        body: CommandBody,
    ) -> Result<Accepted, SubmitError> {
        self.operations.scheduler.submit(self.request(endpoint, body)).await
    }

    /// Commits a command that takes effect once, however often the request is retried. `step`
    /// distinguishes the commands of one request.
    pub async fn submit_step(
        &self,
        endpoint: EndpointId,
        step: &str,
        condition: Option<Condition>,
        body: CommandBody,
    ) -> Result<Accepted, SubmitError> {
        let key = self.retry_key.map(|key| key.of_step(step));
        let request = Request { key, condition, ..self.request(endpoint, body) };
        self.operations.scheduler.submit(request).await
    }

    fn request(&self, endpoint: EndpointId, body: CommandBody) -> Request {
        let request = event_publisher::request(&self.caller, endpoint, body);
        let request_id = self.request_id.unwrap_or(request.request_id);
        tracing::debug!(request = %request_id, command = request.body.name(), "submitting an API command");
        Request { request_id, traceparent: self.traceparent.clone(), ..request }
    }

    /// Returns a prefetcher that copies images to the datastores where this request needs them.
    pub fn image_prefetcher(&self) -> ImagePrefetcher<'_> {
        let (scheduler, streams) = (&self.operations.scheduler, &self.operations.streams);
        ImagePrefetcher { scheduler, streams, principal: &self.caller.principal }
    }

    /// Publishes a Docker event about a container.
    pub async fn publish_event(&self, vm: &ContainerVm, action: DockerAction) {
        let event = event_publisher::of_container(vm, action);
        self.operations.event_publisher.publish(&self.caller, vm.endpoint(), event).await;
    }
}
