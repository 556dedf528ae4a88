//! Services. This file has the client commands and the queries.
//!
//! `tasks` applies the controller's steps, and `readiness` protects the minimum of ready replicas.
//! `frontends` allocates virtual IPs and ports, `rules` derives placement rules, and `index` has the
//! derived data. `slots` chooses the slots of a scale-down, and `old_frontends` keeps the names and
//! ports of the tasks that a rollout has not replaced yet.
//!
//! Does not: decide the steps; `crate::services` does.

mod events;
mod frontends;
pub(crate) mod index;
mod old_frontends;
mod readiness;
mod rules;
mod slots;
mod tasks;

pub(crate) use readiness::Obstacle;

use super::admit::invalid;
use super::cell::bootstrap::id_taken;
use super::names::{check_name, taken};
use super::{ApplyContext, Fleet, hash};
use berth_model::change::{Answer, Change};
use berth_model::network::Network;
use berth_model::rejection::NameKind;
use berth_model::service::{
    Rollout, RolloutState, Service, ServiceCommand, ServiceSpec, Swarm, TaskPlacement,
};
use berth_model::{ContainerVm, DockerAction, EndpointId, ImageId, Record, Rejection, ServiceId};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Maximum bytes of a swarm's document.
const SWARM_TEXT_MAX: usize = 64 << 10;

impl Fleet {
    pub fn swarm(&self, endpoint: EndpointId) -> Option<&Swarm> {
        self.swarms.get(&endpoint).map(AsRef::as_ref)
    }

    pub fn service(&self, id: ServiceId) -> Option<&Service> {
        self.services.get(&id).map(AsRef::as_ref)
    }

    /// Returns the services of all endpoints, ordered by ID.
    pub fn services(&self) -> impl ExactSizeIterator<Item = &Service> {
        self.services.values().map(AsRef::as_ref)
    }

    /// Returns the services that an endpoint owns, ordered by name.
    pub fn services_of(&self, endpoint: EndpointId) -> impl Iterator<Item = &Service> {
        let from = self.indexes.services.names.range((endpoint, String::new())..);
        let own = from.take_while(move |((owner, _), _)| *owner == endpoint);
        own.filter_map(|(_, id)| self.service(*id))
    }

    pub fn service_named(&self, endpoint: EndpointId, name: &str) -> Option<&Service> {
        self.service(*self.indexes.services.names.get(&(endpoint, name.to_owned()))?)
    }

    /// Returns a service's tasks in every phase, ordered by slot.
    pub fn tasks_of(&self, id: ServiceId) -> impl Iterator<Item = &ContainerVm> {
        let members = self.indexes.services.tasks.get(&id).into_iter().flat_map(|it| &it.members);
        members.filter_map(|((_, task), _)| self.container(*task))
    }

    /// Returns the IDs of all services, and of the removed services that still have tasks.
    pub fn services_with_work(&self) -> BTreeSet<ServiceId> {
        self.services.keys().chain(self.indexes.services.tasks.keys()).copied().collect()
    }

    /// Returns the services whose record or tasks differ from those in `older`.
    pub fn services_changed(&self, older: &Fleet) -> BTreeSet<ServiceId> {
        let mut changed = BTreeSet::new();
        let (index, before) = (&self.indexes.services.tasks, &older.indexes.services.tasks);
        changed.extend(changed_keys(&older.services, &self.services));
        if !self.extensions.ptr_eq(&older.extensions) {
            let is_held = |fleet: &Fleet, id| fleet.hold_on(&Record::Service(id)).is_some();
            changed.extend(
                self.services.keys().filter(|id| is_held(self, **id) != is_held(older, **id)),
            );
        }
        if !index.is_empty() || !before.is_empty() {
            let vms = self.containers_changed(older);
            let vms = vms.filter_map(|(id, vm)| vm.or_else(|| older.container(id)));
            changed.extend(vms.filter_map(|vm| Some(vm.task()?.service)));
        }
        changed
    }

    /// Returns a service of the endpoint that runs the image, or would after a rollback.
    pub fn service_using_image(&self, endpoint: EndpointId, image: ImageId) -> Option<&Service> {
        let uses = |service: &&Service| service.specs().any(|spec| spec.template.image == image);
        self.services_of(endpoint).find(uses)
    }

    /// Returns a service that is on the network, or would be after a rollback.
    pub fn service_using_network(&self, network: &Network) -> Option<&Service> {
        let uses = |spec: &Arc<ServiceSpec>| {
            spec.template.networks.iter().any(|it| it.network == network.id)
        };
        let mut all = self.services().filter(|_| self.has_safeguards());
        self.services_on(network.id).next().or_else(|| all.find(|it| it.previous.iter().any(uses)))
    }

    pub(super) fn apply_service(&mut self, at: ApplyContext, command: ServiceCommand) -> Answer {
        match command {
            ServiceCommand::EnableSwarm { document } => self.enable_swarm(at, document)?,
            ServiceCommand::DisableSwarm => self.disable_swarm(at),
            ServiceCommand::Create { id, spec } => {
                self.atomically(|fleet| fleet.create_service(at, id, spec))?;
            }
            ServiceCommand::Update { id, version, spec } => {
                let service = self.own_service(at, id, version)?.clone();
                let before = Arc::clone(&service.spec);
                self.atomically(|fleet| fleet.update_service(at, service, spec))?;
                self.review_update(at, id, &before);
            }
            ServiceCommand::RollBack { id, version } => {
                let service = self.own_service(at, id, version)?.clone();
                if self.hold_on(&Record::Service(id)).is_some() {
                    let text =
                        "the service is held after a restore of the cell; see `berth status`";
                    return Err(Rejection::ServiceConflict(text.to_owned()));
                }
                self.atomically(|fleet| fleet.roll_back(at, service, None))?;
            }
            ServiceCommand::Remove { id } => {
                self.own_service(at, id, None)?;
                self.remove_service(at, id);
            }
            ServiceCommand::Advance { id, version, steps } => {
                return self.advance_service(at, id, version, steps);
            }
        }
        Ok(Change::ServiceChanged)
    }

    fn enable_swarm(&mut self, at: ApplyContext, document: String) -> Result<(), Rejection> {
        self.check_open_endpoint(at.endpoint)?;
        if document.len() > SWARM_TEXT_MAX {
            let rule = format!("must be at most {SWARM_TEXT_MAX} bytes");
            return Err(invalid("size of a swarm's spec", &document.len().to_string(), &rule));
        }
        let mut meta = match self.swarm(at.endpoint) {
            Some(swarm) => swarm.meta.clone(),
            None => at.meta(at.endpoint, BTreeMap::new()),
        };
        meta.modified = at.index;
        self.forget_swarm(at.endpoint);
        let swarm = Swarm { document, meta };
        self.hash.add(hash::auxiliary_entry(&swarm));
        self.swarms.insert(at.endpoint, Arc::new(swarm));
        Ok(())
    }

    pub(super) fn disable_swarm(&mut self, at: ApplyContext) {
        let services: Vec<ServiceId> = self.services_of(at.endpoint).map(|it| it.id).collect();
        services.into_iter().for_each(|id| self.remove_service(at, id));
        self.remove_unused_secrets(at);
        self.forget_swarm(at.endpoint);
    }

    pub(super) fn forget_swarm(&mut self, endpoint: EndpointId) {
        if let Some(swarm) = self.swarms.remove(&endpoint) {
            self.hash.take(hash::auxiliary_entry(&swarm));
        }
    }

    fn create_service(
        &mut self,
        at: ApplyContext,
        id: ServiceId,
        spec: ServiceSpec,
    ) -> Result<(), Rejection> {
        self.check_open_endpoint(at.endpoint)?;
        if self.service_named(at.endpoint, &spec.name).is_some() {
            return Err(taken(NameKind::Service, &spec.name));
        }
        if self.services.contains_key(&id) || self.indexes.services.tasks.contains_key(&id) {
            return Err(id_taken("service id", &id));
        }
        if self.services_of(at.endpoint).nth(Service::PER_ENDPOINT_MAX - 1).is_some() {
            let max = Service::PER_ENDPOINT_MAX;
            let rule = format!("at most {max} are allowed; remove unused services");
            return Err(invalid("number of services", &(max + 1).to_string(), &rule));
        }
        if self.swarm(at.endpoint).is_none() {
            self.enable_swarm(at, String::new())?;
        }
        let service = Service {
            id,
            spec: Arc::new(spec),
            previous: None,
            ports: Vec::new(),
            addresses: BTreeMap::new(),
            rollout: None,
            problem: None,
            updated_at: at.time,
            meta: at.meta(at.endpoint, BTreeMap::new()),
        };
        self.install_spec(at, service)
    }

    fn update_service(
        &mut self,
        at: ApplyContext,
        mut service: Service,
        spec: ServiceSpec,
    ) -> Result<(), Rejection> {
        if spec.name != service.spec.name {
            let rule = "a service cannot be renamed; create a new service";
            return Err(invalid("service name", &spec.name, rule));
        }
        let unfinished = unfinished(&service);
        let is_new = spec.template.id != service.spec.template.id;
        service.rollout = match unfinished {
            _ if is_new => Some(new_rollout(at, RolloutState::Updating, String::new())),
            Some(state) if state.is_running() => service.rollout,
            Some(state) if state.is_rollback() => {
                Some(new_rollout(at, RolloutState::RollbackStarted, String::new()))
            }
            Some(_) => Some(new_rollout(at, RolloutState::Updating, String::new())),
            // The docker CLI stops waiting for replicas as soon as it reads `completed`.
            None => None,
        };
        if spec != *service.spec {
            let replaced = std::mem::replace(&mut service.spec, Arc::new(spec));
            // The target of an unfinished rollback did run once, but the previous spec ran last.
            let is_best = service.previous.is_none() || !self.has_safeguards();
            if unfinished.is_none_or(|it| it.is_rollback() && is_best) {
                service.previous = Some(replaced);
            }
        }
        self.install_spec(at, service)
    }

    /// Returns to the previous spec. `failure` is the reason for an automatic rollback. The spec of an
    /// unfinished update is forgotten.
    fn roll_back(
        &mut self,
        at: ApplyContext,
        mut service: Service,
        failure: Option<String>,
    ) -> Result<(), Rejection> {
        let Some(previous) = service.previous.take() else {
            let text = format!("service {} does not have a previous spec", service.name());
            return Err(Rejection::ServiceConflict(text));
        };
        let replaced = std::mem::replace(&mut service.spec, previous);
        let is_unproven =
            self.has_safeguards() && unfinished(&service).is_some_and(|it| !it.is_rollback());
        service.previous = (failure.is_none() && !is_unproven).then_some(replaced);
        let reason = failure.unwrap_or_else(|| "manually requested rollback".to_owned());
        service.rollout = Some(new_rollout(at, RolloutState::RollbackStarted, reason));
        self.install_spec(at, service)
    }

    /// Checks the service's spec, and gives it a new version with its addresses, ports and rules.
    /// The caller undoes the changes after a rejection.
    fn install_spec(&mut self, at: ApplyContext, mut service: Service) -> Result<(), Rejection> {
        self.check_service_spec(service.meta.endpoint, &service.spec)?;
        // Two updates in one batch share an index, but must not share a version.
        let is_stored = self.services.contains_key(&service.id);
        service.meta.modified = at.index.max(service.meta.modified + u64::from(is_stored));
        (service.updated_at, service.problem) = (at.time, None);
        self.allocate_frontend(&mut service)?;
        self.keep_old_frontends(at, &mut service);
        self.set_service_rules(at, &service)?;
        self.choose_slots(at, &service);
        let action = if is_stored { DockerAction::Updated } else { DockerAction::Created };
        self.emit_service_event(at, &service, action);
        let tasks = self.port_network(&service).into_iter().flat_map(|_| self.tasks_of(service.id));
        let reachable = Vec::from_iter(tasks.map(|vm| vm.id));
        self.put_service(service);
        reachable.into_iter().for_each(|id| self.announce_everywhere(at, id));
        // A lower minimum may allow a preemption.
        self.note_opportunity(at.index);
        Ok(())
    }

    fn check_service_spec(&self, owner: EndpointId, spec: &ServiceSpec) -> Result<(), Rejection> {
        check_name(NameKind::Service, &spec.name)?;
        let (template, placement) = (&spec.template, &spec.template.placement);
        let drain = usize::try_from(spec.drain_ms).unwrap_or(usize::MAX);
        let text = spec.document.len() + template.request.len();
        let limits = [
            ("length of a service name", spec.name.len(), ServiceSpec::NAME_MAX),
            ("number of replicas", spec.replicas as usize, ServiceSpec::REPLICAS_MAX as usize),
            ("number of published ports", spec.ports.len(), ServiceSpec::PORTS_MAX),
            ("drain time in milliseconds", drain, ServiceSpec::DRAIN_MS_MAX as usize),
            ("size of a service's spec in bytes", text, ServiceSpec::TEXT_MAX),
            ("number of constraints", placement.constraints.len(), TaskPlacement::RULES_MAX),
            ("number of preferences", placement.spread.len(), TaskPlacement::RULES_MAX),
        ];
        if let Some((what, value, max)) = limits.into_iter().find(|(_, value, max)| value > max) {
            return Err(invalid(what, &value.to_string(), &format!("must be at most {max}")));
        }
        if self.image(owner, template.image).is_none_or(|image| image.removed) {
            return Err(Rejection::NoSuchImage(template.image));
        }
        template.secrets.iter().try_for_each(|mount| self.check_secret_mount(owner, mount))
    }

    fn remove_service(&mut self, at: ApplyContext, id: ServiceId) {
        let owner = self.service(id).map_or(at.endpoint, |it| it.meta.endpoint);
        if let Some(service) = self.services.get(&id).cloned() {
            self.emit_service_event(at, &service, DockerAction::Removed);
        }
        self.set_old_frontends(at, id, BTreeMap::new());
        // The record goes first: without a frontend, no task needs to be drained.
        self.take_service(id);
        self.forget_extension(&Record::Service(id));
        self.remove_service_rules(at, id, 0);
        let tasks: Vec<_> = self.tasks_of(id).map(|vm| vm.id).collect();
        tasks.into_iter().for_each(|task| self.retire(at, task));
        self.collect_secrets(owner);
    }

    /// Returns a service that the command may change, if it still has this version.
    fn own_service(
        &self,
        at: ApplyContext,
        id: ServiceId,
        version: Option<u64>,
    ) -> Result<&Service, Rejection> {
        let service = self.service(id).filter(|service| at.may_touch(service.meta.endpoint));
        let service = service.ok_or_else(|| Rejection::NoSuchService(id.to_string()))?;
        match version.is_none_or(|version| version == service.version()) {
            true => Ok(service),
            false => Err(Rejection::ConditionFailed { modified: service.version() }),
        }
    }

    pub(super) fn put_service(&mut self, service: Service) {
        self.limit_admitted_slots(&service);
        self.take_service(service.id);
        self.hash.add(hash::auxiliary_entry(&service));
        let service = Arc::new(service);
        self.services.insert(service.id, Arc::clone(&service));
        self.index_service(&service);
    }

    fn take_service(&mut self, id: ServiceId) {
        if let Some(service) = self.services.remove(&id) {
            self.hash.take(hash::auxiliary_entry(&service));
            self.unindex_service(&service);
        }
    }
}

/// Returns the state of a rollout that has not shown that its template runs.
fn unfinished(service: &Service) -> Option<RolloutState> {
    let Rollout { state, reason, .. } = service.rollout.as_ref()?;
    let is_untried = *state == RolloutState::Completed && !reason.is_empty();
    (state.is_running() || state.is_paused() || is_untried).then_some(*state)
}

fn new_rollout(at: ApplyContext, state: RolloutState, reason: String) -> Rollout {
    let (index, started_at, failed) = (at.index, at.time, BTreeSet::new());
    Rollout { state, index, started_at, completed_at: None, reason, failed }
}

fn changed_keys<'a, V: PartialEq>(
    before: &'a imbl::OrdMap<ServiceId, V>,
    now: &'a imbl::OrdMap<ServiceId, V>,
) -> impl Iterator<Item = ServiceId> {
    use imbl::ordmap::DiffItem::{Add, Remove, Update};
    before.diff(now).map(|(Add(id, _) | Remove(id, _) | Update { new: (id, _), .. })| *id)
}
