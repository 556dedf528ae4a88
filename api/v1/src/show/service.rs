//! Views of services, their tasks, secrets and configs.

use super::container_vm::{published_port, state};
use super::names::{host_name, meta};
use super::service_spec;
use berth_model::ContainerVm;
use berth_model::secret::{Content, Secret};
use berth_model::service::{Service, Task, TaskPhase};
use berth_model::view::{MetaView, RolloutView, SecretView, ServiceView, TaskView, VirtualIpView};
use berth_scheduler::Fleet;
use berth_scheduler_core::services::{status, task_problem};

pub fn service(fleet: &Fleet, service: &Service) -> ServiceView {
    let (spec, status) = (&service.spec, status(fleet, service));
    let rollout = service.rollout.as_ref().map(|rollout| RolloutView {
        state: rollout.state.name().to_owned(),
        reason: Some(rollout.reason.clone()).filter(|reason| !reason.is_empty()),
        started_at_ms: rollout.started_at.0,
        completed_at_ms: rollout.completed_at.map(|at| at.0),
    });
    let virtual_ips = service.addresses.iter().map(|(id, address)| VirtualIpView {
        network: fleet.network(*id).map_or_else(|| id.to_string(), |it| it.name.clone()),
        address: address.to_string(),
    });
    ServiceView {
        id: service.id.to_string(),
        name: spec.name.clone(),
        meta: MetaView { labels: spec.labels.clone(), ..meta(fleet, &service.meta) },
        version: service.version(),
        updated_at_ms: service.updated_at.0,
        image: spec.template.image_reference.clone(),
        replicas: spec.replicas,
        ready: status.ready,
        up_to_date: status.up_to_date,
        min_ready: spec.minimum(),
        converged: status.is_converged,
        problem: status.problem,
        rollout,
        ports: service.ports.iter().map(published_port).collect(),
        virtual_ips: virtual_ips.collect(),
        has_previous_spec: service.previous.is_some(),
        spec: None,
        warnings: Vec::new(),
    }
}

/// Like [`service`], with the settings.
pub fn service_in_full(fleet: &Fleet, stored: &Service) -> ServiceView {
    match service_spec(fleet, stored.meta.endpoint, &stored.spec) {
        Ok(spec) => ServiceView { spec: Some(Box::new(spec)), ..service(fleet, stored) },
        Err(error) => ServiceView { problem: Some(error.to_string()), ..service(fleet, stored) },
    }
}

pub fn task(fleet: &Fleet, service: &Service, vm: &ContainerVm, task: &Task) -> TaskView {
    let host = vm.state.charged().map(|(host, _)| host).or(vm.last_host);
    let phase = match task.phase {
        TaskPhase::Active => "active",
        TaskPhase::Retired => "retired",
        TaskPhase::Failed => "failed",
    };
    // The exit of a retired task is expected.
    let is_stopped = task.phase == TaskPhase::Retired && vm.has_ended();
    TaskView {
        id: vm.id.to_string(),
        name: vm.name.clone(),
        meta: MetaView { labels: vm.spec.labels.clone(), ..meta(fleet, &vm.meta) },
        service: service.name().to_owned(),
        slot: task.slot,
        image: vm.spec.image_reference.clone(),
        up_to_date: task.template == service.spec.template.id,
        phase: phase.to_owned(),
        state: state(fleet, &vm.state),
        ready: fleet.is_ready(vm),
        draining: fleet.is_draining(vm),
        host: host.map(|id| host_name(fleet, id)),
        problem: task_problem(fleet, vm).filter(|_| !is_stopped),
    }
}

/// Shows a secret or a config without its data.
pub fn secret(fleet: &Fleet, secret: &Secret) -> SecretView {
    SecretView {
        id: secret.id.to_string(),
        name: secret.name.clone(),
        meta: meta(fleet, &secret.meta),
        updated_at_ms: secret.updated_at.0,
        key_fingerprint: match &secret.content {
            Content::Secret(sealed) => Some(format!("{:016x}", u64::from_be_bytes(sealed.key))),
            Content::Config(_) => None,
        },
        data_base64: None,
    }
}
