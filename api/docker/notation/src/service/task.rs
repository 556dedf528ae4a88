//! Lists and renders the tasks of services.
//!
//! Guarantees: a task is `running` only once it is healthy, and while its host responds. The docker
//! CLI takes that state as the end of a deployment.

use super::request::ServiceRequest;
use crate::filter::Filters;
use crate::{Invalid, time};
use berth_model::service::{NewTask, Service, TaskPhase};
use berth_model::{ContainerId, ContainerVm, Health, Host, HostId, ServiceId, Timestamp, VmState};
use berth_scheduler_core::fleet::Fleet;
use berth_scheduler_core::services::task_problem;
use serde::Serialize;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

/// Filters that `GET /tasks` supports.
pub const FILTERS: &[&str] =
    &[UP_TO_DATE, "desired-state", "id", "label", "name", "node", "runtime", "service"];
/// The filter with which the docker CLI's progress display selects the tasks of the current template.
pub const UP_TO_DATE: &str = "_up-to-date";

/// Docker's names for the states of a task.
const STATES: &str = "new allocated pending assigned accepted preparing ready starting running \
     complete shutdown failed rejected remove orphaned";
/// Maximum number of [`missing`] tasks. The docker CLI shows a progress bar for at most 20 slots.
const MISSING_MAX: usize = 20;

/// A task as Docker clients see it.
#[derive(Clone, Copy)]
pub struct ListedTask<'a> {
    pub id: ContainerId,
    pub service: &'a Service,
    pub slot: u32,
    template: u64,
    /// `None` for a task that the controller cannot create.
    pub vm: Option<&'a ContainerVm>,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct TaskBody<'a> {
    #[serde(rename = "ID")]
    id: ContainerId,
    version: Version,
    created_at: String,
    updated_at: String,
    labels: Empty,
    spec: &'a Value,
    #[serde(rename = "ServiceID")]
    service_id: ServiceId,
    slot: u32,
    #[serde(rename = "NodeID", skip_serializing_if = "Option::is_none")]
    node_id: Option<HostId>,
    status: Status,
    desired_state: &'static str,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    networks_attachments: Vec<Value>,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct Version {
    index: u64,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct Status {
    timestamp: String,
    state: &'static str,
    message: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    err: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    container_status: Option<ContainerStatus>,
    port_status: Empty,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct ContainerStatus {
    #[serde(rename = "ContainerID")]
    container_id: ContainerId,
    exit_code: i32,
}

#[derive(Serialize)]
struct Empty {}

/// Returns the tasks of `services` that pass the filters. The caller applies `service` and `node`.
pub fn select<'a>(
    fleet: &'a Fleet,
    services: &[&'a Service],
    filters: &Filters,
) -> Result<Vec<ListedTask<'a>>, Invalid> {
    let mut desired = filters.values("desired-state").iter();
    if let Some(state) = desired.find(|state| !STATES.split(' ').any(|it| it == state.as_str())) {
        return Err(Invalid::bad(format!("invalid filter 'desired-state={state}'")));
    }
    let only_current = filters.boolean(UP_TO_DATE)? == Some(true);
    let mut selected = Vec::new();
    if !filters.pass("runtime", |runtime| runtime == "container") {
        return Ok(selected);
    }
    for service in services.iter().copied().filter(|it| filters.pass_labels(&it.spec.labels)) {
        let vms = fleet.tasks_of(service.id);
        let vms = vms.filter(|vm| !matches!(vm.state, VmState::Removing { .. }));
        let tasks = vms.filter_map(|vm| ListedTask::of(service, vm)).chain(missing(fleet, service));
        selected.extend(tasks.filter(|task| {
            (!only_current || task.template == service.spec.template.id)
                && filters.pass("id", |prefix| task.id.to_string().starts_with(prefix))
                && filters.pass("name", |prefix| task.name().starts_with(prefix))
                && filters.pass("desired-state", |state| state == task.desired_state())
        }));
    }
    Ok(selected)
}

/// Returns stand-ins for the tasks that the controller cannot create. Clients look for errors in
/// tasks only, so these carry the service's problem.
pub fn missing<'a>(fleet: &Fleet, service: &'a Service) -> Vec<ListedTask<'a>> {
    if service.problem.is_none() {
        return Vec::new();
    }
    let template = service.spec.template.id;
    let (mut filled, mut updated) = (BTreeSet::new(), BTreeSet::new());
    for task in fleet.tasks_of(service.id).filter(|vm| is_wanted(vm)).filter_map(ContainerVm::task)
    {
        filled.insert(task.slot);
        updated.extend((task.template == template).then_some(task.slot));
    }
    let slots = || fleet.slots(service).iter();
    let mut vacant: Vec<u32> =
        slots().filter(|it| !filled.contains(it)).take(MISSING_MAX).collect();
    if vacant.is_empty() {
        // A start-first update needs a second task in a slot.
        vacant.extend(slots().find(|it| !updated.contains(it)));
    }
    let stand_in = |slot: u32| {
        let mut bytes = *service.id.as_bytes();
        bytes.iter_mut().zip(slot.to_le_bytes()).for_each(|(byte, mask)| *byte ^= mask);
        ListedTask { id: ContainerId::from_bytes(bytes), service, slot, template, vm: None }
    };
    vacant.into_iter().map(stand_in).collect()
}

/// Renders tasks as a JSON list. A brief list omits their networks, and their specs except for the
/// image: the progress display polls five times a second, and reads only the states.
pub fn show_list(fleet: &Fleet, tasks: &[ListedTask<'_>], is_brief: bool) -> String {
    let mut specs = BTreeMap::new();
    for task in tasks {
        specs.entry((task.service.id, task.template)).or_insert_with(|| task.spec(is_brief));
    }
    let bodies =
        tasks.iter().map(|it| it.body(fleet, &specs[&(it.service.id, it.template)], is_brief));
    serde_json::to_string(&bodies.collect::<Vec<_>>()).expect("a task has only strings as keys")
}

pub fn show(fleet: &Fleet, task: &ListedTask<'_>) -> Value {
    let spec = task.spec(false);
    json!(task.body(fleet, &spec, false))
}

/// Returns the host that runs a task, or on which it has ended.
pub fn host_of(vm: &ContainerVm) -> Option<HostId> {
    let is_waiting = matches!(vm.state, VmState::Waiting { .. });
    vm.state.charged().map(|(host, _)| host).or(vm.last_host.filter(|_| !is_waiting))
}

/// Whether the task fills its slot, and is neither stopping nor has ended.
fn is_wanted(vm: &ContainerVm) -> bool {
    vm.task().is_some_and(|task| task.phase == TaskPhase::Active)
        && !vm.state.is_stopping()
        && !vm.has_ended()
        && !matches!(vm.state, VmState::Removing { .. })
}

impl<'a> ListedTask<'a> {
    /// Returns `None` unless `vm` is a task.
    pub fn of(service: &'a Service, vm: &'a ContainerVm) -> Option<ListedTask<'a>> {
        let task = vm.task()?;
        Some(ListedTask {
            id: vm.id,
            service,
            slot: task.slot,
            template: task.template,
            vm: Some(vm),
        })
    }

    fn name(&self) -> String {
        NewTask { id: self.id, slot: self.slot, attempt: 0 }.name(self.service.name())
    }

    fn desired_state(&self) -> &'static str {
        if self.vm.is_none_or(is_wanted) { "running" } else { "shutdown" }
    }

    /// Returns the `TaskTemplate` from which the task was made, as far as its service still has it.
    fn spec(&self, is_brief: bool) -> Value {
        let known = self.service.specs().find(|spec| spec.template.id == self.template);
        if let Some(spec) = known.filter(|_| !is_brief) {
            let mut document = ServiceRequest::stored(&spec.document).document();
            return document["TaskTemplate"].take();
        }
        let of_service = &self.service.spec.template.image_reference;
        let image = self.vm.map_or(of_service, |vm| &vm.spec.image_reference);
        let tty = self.vm.is_some_and(|vm| vm.spec.tty);
        json!({"ContainerSpec": {"Image": image, "TTY": tty}})
    }

    fn body<'b>(&self, fleet: &Fleet, spec: &'b Value, is_brief: bool) -> TaskBody<'b> {
        let created_at = self.vm.map_or(self.service.updated_at, |vm| vm.meta.created_at);
        let (state, since) = self.vm.map_or(("pending", created_at), |vm| state_of(fleet, vm));
        let err = match self.vm {
            Some(vm)
                if matches!(state, "complete" | "shutdown") || vm.state == VmState::Created =>
            {
                self.service.problem.clone().filter(|_| is_wanted(vm))
            }
            Some(vm) => task_problem(fleet, vm),
            None => self.service.problem.clone(),
        };
        let container_status = self.vm.map(|vm| ContainerStatus {
            container_id: vm.id,
            exit_code: if let VmState::Exited { exit, .. } = &vm.state { exit.code } else { 0 },
        });
        let (timestamp, message, port_status) = (time::show(since), state, Empty {});
        let attached = self.vm.filter(|_| !is_brief);
        TaskBody {
            id: self.id,
            version: Version {
                index: self.vm.map_or(self.service.version(), |vm| vm.meta.modified),
            },
            created_at: time::show(created_at),
            updated_at: timestamp.clone(),
            labels: Empty {},
            spec,
            service_id: self.service.id,
            slot: self.slot,
            node_id: self.vm.and_then(host_of),
            status: Status { timestamp, state, message, err, container_status, port_status },
            desired_state: self.desired_state(),
            networks_attachments: attached.map(|vm| attachments(fleet, vm)).unwrap_or_default(),
        }
    }
}

/// Returns Docker's name for the task's state, and the time at which the state began.
fn state_of(fleet: &Fleet, vm: &ContainerVm) -> (&'static str, Timestamp) {
    let is_retired = vm.task().is_some_and(|task| task.phase == TaskPhase::Retired);
    let ready_at = vm.task().and_then(|task| task.ready_at);
    let is_unresponsive = |host: HostId| !fleet.host(host).is_some_and(Host::is_connected);
    match vm.state {
        VmState::Pending { .. } | VmState::Created | VmState::Waiting { .. } => {
            ("pending", vm.meta.created_at)
        }
        VmState::Starting { .. } => ("starting", vm.meta.created_at),
        VmState::Running { host, started_at, .. } if is_unresponsive(host) => {
            ("orphaned", started_at)
        }
        VmState::Running { started_at, stop, .. } => {
            let is_healthy = vm.spec.health.is_none() || vm.health == Some(Health::Healthy);
            match is_healthy || (stop.is_some() && ready_at.is_some()) {
                true => ("running", ready_at.map_or(started_at, |at| at.max(started_at))),
                false => ("starting", started_at),
            }
        }
        VmState::Exited { finished_at, .. } if is_retired => ("shutdown", finished_at),
        VmState::Exited { finished_at, .. } if !vm.has_ended() => ("pending", finished_at),
        VmState::Exited { finished_at, .. } if vm.has_failed() => ("failed", finished_at),
        VmState::Exited { finished_at, .. } => ("complete", finished_at),
        VmState::Removing { .. } => ("shutdown", vm.meta.created_at),
    }
}

fn attachments(fleet: &Fleet, vm: &ContainerVm) -> Vec<Value> {
    let nics = vm.spec.network.attachments().into_iter().flat_map(|attached| &attached.nics);
    let nics = nics.filter(|nic| nic.network.shared_volume().is_none());
    let shown = nics.filter_map(|nic| {
        let network = fleet.network(nic.network)?;
        let address = format!("{}/{}", nic.address, network.subnet.prefix);
        let addresses = Vec::from_iter((!nic.address.is_unspecified()).then_some(address));
        let spec = json!({"Name": network.name, "Labels": network.meta.labels});
        Some(json!({"Network": {"ID": network.id, "Spec": spec}, "Addresses": addresses}))
    });
    shown.collect()
}
