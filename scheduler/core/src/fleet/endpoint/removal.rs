//! The deletion of an endpoint: at once if it is empty, or by force in bounded steps.
//!
//! Guarantees: from the first forced step on, the endpoint's credentials are revoked and nothing new
//! is created in it. Every step starts from the objects that are left, so any client can resume.

use crate::fleet::cluster::in_use;
use crate::fleet::{ApplyContext, Fleet, hash};
use berth_model::change::Answer;
use berth_model::command::RemovedImage;
use berth_model::{
    Change, CommandBody, EndpointId, FeatureLevel, FleetEventKind, Rejection, Subject, VolumeState,
};

/// Maximum number of objects of one type that a single step of an endpoint's deletion removes.
const BATCH_SIZE: usize = 256;

impl Fleet {
    pub(in crate::fleet) fn remove_endpoint(&mut self, at: ApplyContext, id: EndpointId) -> Answer {
        let Some(endpoint) = self.endpoints.get(&id).cloned() else {
            return Err(Rejection::NoSuchEndpoint);
        };
        if let Some(by) = self.owned_by(id) {
            return Err(in_use(format!("endpoint {}", endpoint.name), by));
        }
        self.names.endpoints.remove(&endpoint.name);
        self.revoke_endpoint(at, &endpoint.name);
        self.hash.take(hash::endpoint(&endpoint));
        self.endpoints.remove(&id);
        self.unindex_policy(&endpoint);
        self.tokens.forget_endpoint(id);
        self.forget_volume_stores(id);
        self.forget_volume_schedules(id);
        self.forget_networks(at, id);
        self.forget_swarm(id);
        self.emit(at, id, Subject::Endpoint(id), FleetEventKind::Removed);
        self.events.reserve.forget(id);
        self.docker_events.reserve.forget(id);
        Ok(Change::EndpointRemoved { endpoint: id })
    }

    pub(in crate::fleet) fn purge_endpoint(
        &mut self,
        at: ApplyContext,
        id: EndpointId,
        remove_volumes: bool,
    ) -> Answer {
        if at.endpoint != EndpointId::SYSTEM {
            return Err(Rejection::NoSuchEndpoint);
        }
        if self.change_endpoint(at, id, |endpoint| endpoint.deleting = true)? != Change::Nothing {
            let name = self.endpoint(id).map(|it| it.name.clone()).unwrap_or_default();
            self.revoke_endpoint(at, &name);
            self.tokens.forget_endpoint(id);
            self.forget_volume_schedules(id);
        }
        self.remove_some(ApplyContext { endpoint: id, ..at }, remove_volumes);
        match self.owned_by(id) {
            None => self.remove_endpoint(at, id),
            Some(_) => Ok(Change::EndpointConfigured { endpoint: id }),
        }
    }

    /// Removes one batch of the endpoint's objects. An object that is still in use stays for a
    /// later step.
    fn remove_some(&mut self, at: ApplyContext, remove_volumes: bool) {
        let owner = at.endpoint;
        self.disable_swarm(at);
        // Remove file server VMs last, so that they outlive the containers that mount their
        // volumes, even if those containers are removed in a later batch.
        let is_ordered = self.feature_level >= FeatureLevel::SYSTEM_VMS;
        let part = |is_last: bool| {
            let all = self.containers_of(owner);
            all.filter(move |vm| (is_ordered && vm.spec.is_file_server()) == is_last)
        };
        for id in batch(part(false).chain(part(true)).map(|vm| vm.id)) {
            let _ = self.remove_container(at, id, true);
        }
        let _ = self.release(at, &batch(self.reservations_of(owner).map(|held| held.id)));
        for id in batch(self.rules_of(owner).map(|rule| rule.id)) {
            let _ = self.remove_rule(at, id);
        }
        if self.owned_containers(owner).next().is_some() {
            return;
        }
        self.remove_unused_secrets(at);
        let volumes = self.volumes_of(owner).filter(|it| it.state != VolumeState::Removing);
        for id in batch(volumes.map(|volume| volume.id)) {
            let _ = self.remove_volume(at, id, !remove_volumes);
        }
        for id in batch(self.networks_of(owner).map(|network| network.id)) {
            let _ = self.remove_network(at, id);
        }
        let images = self.images_of(owner).map(|image| RemovedImage {
            id: image.id,
            references: image.references.iter().cloned().collect(),
            whole: true,
            force: true,
        });
        for image in batch(images) {
            let _ = self.remove_image(at, image);
        }
    }

    /// Rejects a command that would add an object to an endpoint that is being deleted.
    pub(in crate::fleet) fn check_not_deleting(
        &self,
        id: EndpointId,
        body: &CommandBody,
    ) -> Result<(), Rejection> {
        let owner = if let CommandBody::CreateToken(new) = body { new.endpoint } else { id };
        let creates = matches!(
            body,
            CommandBody::CreateContainer(_)
                | CommandBody::CreateExtendedContainer { .. }
                | CommandBody::CreateNetwork(_)
                | CommandBody::CreateRule(_)
                | CommandBody::CreateToken(_)
                | CommandBody::CreateVolume(_)
                | CommandBody::RecordImage(_)
        );
        if creates { self.check_not_being_deleted(owner) } else { Ok(()) }
    }

    /// Checks that the endpoint exists and accepts new objects.
    pub(in crate::fleet) fn check_open_endpoint(&self, id: EndpointId) -> Result<(), Rejection> {
        if id != EndpointId::SYSTEM && !self.endpoints.contains_key(&id) {
            return Err(Rejection::NoSuchEndpoint);
        }
        self.check_not_being_deleted(id)
    }

    fn check_not_being_deleted(&self, owner: EndpointId) -> Result<(), Rejection> {
        match self.endpoint(owner).filter(|endpoint| endpoint.deleting) {
            Some(endpoint) => Err(Rejection::Invalid {
                what: "endpoint".to_owned(),
                value: endpoint.name.clone(),
                rule: "it is being deleted; finish that with `berth endpoint delete --force`"
                    .to_owned(),
            }),
            None => Ok(()),
        }
    }

    /// Names one object that keeps the endpoint from being removed.
    pub fn owned_by(&self, id: EndpointId) -> Option<String> {
        let service = self.services_of(id).next();
        service
            .map(|service| format!("service {}", service.name()))
            .or_else(|| {
                self.owned_containers(id).next().map(|vm| format!("container VM {}", vm.name))
            })
            .or_else(|| {
                self.secrets_of(id)
                    .next()
                    .map(|it| format!("{} {}", it.kind().name_kind(), it.name))
            })
            .or_else(|| {
                let volume = self.volumes().find(|volume| volume.endpoint() == id);
                volume.map(|volume| format!("volume {}", volume.name))
            })
            .or_else(|| {
                // The endpoint's default network does not block the endpoint's removal, because
                // that network is created implicitly and removed with the endpoint.
                let network = self.networks_of(id).find(|network| !network.is_default());
                network.map(|network| format!("network {}", network.name))
            })
            .or_else(|| self.reservations_of(id).next().map(|held| held.id.to_string()))
            .or_else(|| self.images_of(id).next().map(|image| format!("image {}", image.id)))
            .or_else(|| {
                let mut rules = self.rules().filter(|rule| rule.meta.endpoint == id);
                rules.next().map(|rule| format!("rule {}", rule.name))
            })
    }
}

fn batch<T>(all: impl Iterator<Item = T>) -> Vec<T> {
    all.take(BATCH_SIZE).collect()
}
