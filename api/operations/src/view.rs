//! Resolves the names in requests. Containers, networks and services are found by id, name or id
//! prefix, and images by reference or id.

use crate::OperationError;
use crate::streams::StreamError;
use berth_model::EndpointId;
use berth_model::network::DEFAULT_NETWORK;
use berth_model::stream::StreamRefusal;
use berth_scheduler::Fleet;
use std::sync::Arc;

use berth_docker_notation::image::reference::{self, Reference};
use berth_docker_notation::network::{self, Listed};
use berth_model::service::Service;
use berth_model::{ContainerVm, Host, Image, Rejection, VmState};
use berth_scheduler_core::fleet::Prefixed;

/// A snapshot of the fleet, and the endpoint that a request is for.
#[derive(Clone)]
pub struct View {
    pub fleet: Arc<Fleet>,
    pub endpoint: EndpointId,
    pub shows_builder: bool,
}

/// The container that an operation is for.
#[derive(Clone, Copy)]
pub struct Target<'a> {
    pub view: &'a View,
    pub vm: &'a ContainerVm,
    /// The name or id that the client used, for error messages.
    pub name: &'a str,
}

impl<'a> Target<'a> {
    /// Returns the container's host, or an error if the container is not running.
    pub fn running_on(self) -> Result<&'a Host, OperationError> {
        let Target { view, vm, name } = self;
        if vm.is_returning() {
            return Err(OperationError::conflict(format!(
                "Container {} is restarting, wait until the container is running",
                vm.id
            )));
        }
        let VmState::Running { host, .. } = vm.state else {
            return Err(OperationError::not_running(name));
        };
        let unknown = || OperationError::internal("the container's host is unknown");
        view.fleet.host(host).ok_or_else(unknown)
    }

    /// Converts the error of a stream to the container's host. A node refuses the stream if the
    /// container has stopped since [`Self::running_on`].
    pub fn stream_error(self, error: StreamError) -> OperationError {
        use StreamRefusal::{NotHere, OtherEpoch};
        match matches!(error, StreamError::Refused(NotHere(_) | OtherEpoch(_))) {
            true => OperationError::not_running(self.name),
            false => error.into(),
        }
    }
}

impl View {
    pub fn target<'a>(&'a self, name: &'a str) -> Result<Target<'a>, OperationError> {
        Ok(Target { view: self, vm: self.container(name)?, name })
    }

    /// Resolves a container as Docker Engine does: by full ID, then by name with or without a
    /// leading slash, then by ID prefix.
    pub fn container(&self, name: &str) -> Result<&ContainerVm, OperationError> {
        let vm = self.container_vm(name)?;
        if self.shows(vm) { Ok(vm) } else { Err(OperationError::no_such_container(name)) }
    }

    pub fn containers(&self) -> impl Iterator<Item = &ContainerVm> {
        self.fleet.containers_of(self.endpoint).filter(|vm| self.shows(vm))
    }

    /// Whether the container VM is visible to this request. Clients can operate on neither file
    /// servers nor the builder.
    pub fn shows(&self, vm: &ContainerVm) -> bool {
        // The fleet lists the containers of all endpoints for `system`.
        vm.endpoint() == self.endpoint
            && !vm.spec.is_file_server()
            && (self.shows_builder || !vm.is_builder())
    }

    fn container_vm(&self, name: &str) -> Result<&ContainerVm, OperationError> {
        if let Ok(id) = name.parse()
            && let Some(vm) = self.fleet.container(id)
            && vm.endpoint() == self.endpoint
            && !matches!(vm.state, VmState::Removing { .. })
        {
            return Ok(vm);
        }
        let bare = name.strip_prefix('/').unwrap_or(name);
        if let Some(vm) = self.fleet.container_named(self.endpoint, bare) {
            return Ok(vm);
        }
        match self.fleet.container_by_prefix(self.endpoint, bare) {
            Prefixed::One(vm) => Ok(vm),
            Prefixed::None => Err(OperationError::no_such_container(name)),
            Prefixed::Many => {
                Err(OperationError::bad(format!("multiple IDs found with provided prefix: {name}")))
            }
        }
    }

    pub fn image(&self, name: &str) -> Result<&Image, OperationError> {
        let reference = reference::parse(name)?;
        let missing = |display_name: &str| {
            OperationError::not_found(format!("No such image: {display_name}"))
        };
        let digits = match &reference {
            Reference::Tag(tag) => {
                if let Some(image) = self.fleet.image_by_reference(self.endpoint, tag) {
                    return Ok(image);
                }
                if !reference::is_id_prefix(name) {
                    return Err(missing(tag));
                }
                name
            }
            Reference::Id(digits) => digits,
            Reference::Digest(digest_reference) => {
                let found = self.fleet.image_by_reference(self.endpoint, digest_reference);
                return found.ok_or_else(|| missing(digest_reference));
            }
        };
        match self.fleet.image_by_prefix(self.endpoint, digits) {
            Prefixed::One(image) => Ok(image),
            Prefixed::None => Err(match reference {
                Reference::Tag(tag) => missing(&tag),
                Reference::Id(_) | Reference::Digest(_) => missing(name),
            }),
            Prefixed::Many => {
                Err(OperationError::bad(format!("multiple IDs found with provided prefix: {name}")))
            }
        }
    }

    pub fn networks(&self) -> Vec<Listed<'_>> {
        let stored = self.fleet.networks_of(self.endpoint);
        let mut all = network::all(self.endpoint, stored, self.fleet.knows_networks());
        if self.is_swarm() {
            // `docker stack deploy` accepts an existing network only if it has this scope, and
            // proxies ignore a virtual IP on any other.
            for it in &mut all {
                let has_services =
                    it.name == DEFAULT_NETWORK && self.fleet.services_on(it.id).next().is_some();
                if it.driver == network::EXTERNAL || has_services {
                    it.scope = network::SWARM_SCOPE;
                }
            }
        }
        all
    }

    pub fn network(&self, name_or_id: &str) -> Result<Listed<'_>, OperationError> {
        Ok(network::find(&self.networks(), name_or_id)?)
    }

    /// Whether the endpoint is in swarm mode.
    pub fn is_swarm(&self) -> bool {
        self.fleet.swarm(self.endpoint).is_some()
    }

    /// Resolves a service by full ID, then by name, then by ID prefix.
    pub fn service(&self, name: &str) -> Result<&Service, OperationError> {
        let by_id = name.parse().ok().and_then(|id| self.fleet.service(id));
        let by_id = by_id.filter(|service| service.meta.endpoint == self.endpoint);
        if let Some(service) = by_id.or_else(|| self.fleet.service_named(self.endpoint, name)) {
            return Ok(service);
        }
        let own = self.fleet.services_of(self.endpoint);
        let mut found = own.filter(|it| !name.is_empty() && it.id.to_string().starts_with(name));
        match (found.next(), found.next()) {
            (Some(service), None) => Ok(service),
            (None, _) => Err(Rejection::NoSuchService(name.to_owned()).into()),
            (Some(_), Some(_)) => Err(OperationError::bad(format!(
                "service {name} is ambiguous: several ids start with it"
            ))),
        }
    }
}
