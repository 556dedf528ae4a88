//! A drain stops a task that cannot move, if its service can spare it. The task
//! starts again when a host is free.

use super::immovable;
use crate::fleet::admit::AdmissionRequest;
use crate::fleet::{ApplyContext, Fleet};
use berth_model::availability::{HaPolicy, Mobility};
use berth_model::change::Answer;

use berth_model::{Change, ContainerId, ContainerVm, Filter, Host, Record, Rejection, ServiceId};

impl Fleet {
    /// Whether a drain may stop the container VM if it finds no target. The service must be able to
    /// spare all its tasks on the drained hosts, or the stop would not help the drain.
    pub(crate) fn may_evict(&self, vm: &ContainerVm) -> bool {
        let host_of = |vm: &ContainerVm| self.host(vm.state.charged()?.0);
        let service = vm.task().and_then(|task| self.service(task.service));
        let Some((service, own)) = service.zip(host_of(vm)) else { return false };
        let mut staying = self.tasks_of(service.id).filter(|it| {
            self.is_ready(it) && host_of(it).is_some_and(|it| it.id != own.id && !it.maintenance)
        });
        self.is_evictable(vm, service.id)
            && self.check_minimum(vm).is_ok()
            && vm.spec.exported_volumes().next().is_none()
            && staying.nth(service.spec.minimum().saturating_sub(1) as usize).is_some()
    }

    fn is_evictable(&self, vm: &ContainerVm, service: ServiceId) -> bool {
        self.has_safeguards()
            && self.may_leave(vm).is_ok()
            && self.check_live_migratable(vm).is_ok()
            && HaPolicy::of(&vm.spec).mobility != Mobility::Never
            && self.hold_on(&Record::Service(service)).is_none()
    }

    /// Whether every other host has the service's maximum of replicas, so that a drain need not search.
    pub(crate) fn needs_eviction(&self, vm: &ContainerVm) -> bool {
        let service = vm.task().and_then(|task| self.service(task.service));
        let limit = service.and_then(|it| Some((it.id, it.spec.template.placement.max_per_host?)));
        let own = vm.state.charged().and_then(|(id, _)| self.host(id));
        let Some(((service, max), own)) = limit.zip(own) else { return false };
        let is_full = |host: &Host| {
            let tasks = self
                .placed_on(host.id)
                .filter(|it| !it.state.is_stopping())
                .filter_map(ContainerVm::task);
            tasks.filter(|it| it.service == service).count() >= max as usize
        };
        let matched = self.matched(vm.endpoint(), vm.labels());
        let request = AdmissionRequest::create(&vm.spec.demand, None).by(vm.endpoint(), &matched);
        let drain = self.cluster(own.cluster).and_then(|it| it.drain.as_ref());
        let within = drain.map_or(Some(own.cluster), |drain| drain.to);
        let is_target = |host: &&Host| {
            host.id != own.id
                && within.is_none_or(|id| id == host.cluster)
                && !self
                    .admit(host, &request)
                    .is_err_and(|why| matches!(why.filter(), Filter::Availability | Filter::Rules))
        };
        let mut targets = self.hosts().filter(is_target).peekable();
        self.is_evictable(vm, service)
            && self
                .service(service)
                .is_some_and(|it| it.spec.minimum() > 0 || self.ready_replicas(service) > 1)
            && targets.peek().is_some()
            && targets.all(is_full)
    }

    pub(crate) fn project_eviction(&mut self, id: ContainerId) -> bool {
        self.evict_task(self.at_present(), id).is_ok()
    }

    pub(in crate::fleet) fn evict_task(&mut self, at: ApplyContext, id: ContainerId) -> Answer {
        self.check_no_roll_call()?;
        let vm = self.touchable(at, id)?;
        let is_drained = vm.state.charged().is_some_and(|(host, _)| {
            self.drain_of(host).is_some() && self.hold_on(&Record::Host(host)).is_none()
        });
        if !is_drained || !(self.needs_eviction(vm) || self.may_evict(vm)) {
            return Err(Rejection::ServiceConflict("no drain has to stop the task".to_owned()));
        }
        self.check_minimum(vm).map_err(|why| immovable(vm, why))?;
        self.order_stop(at, id, true);
        Ok(Change::ContainerChanged { container: id })
    }
}
