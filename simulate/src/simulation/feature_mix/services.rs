//! Services: their clients, the leader's controller, deposed leaders, and the behaviour of tasks.

use super::cell::Cell;
use super::{Violation, workload};
use berth_model::command::Principal;
use berth_model::service::{NewTask, NewTasks, ServiceCommand, ServiceSpec, ServiceStep, Template};
use berth_model::{
    Change, Command, CommandBody, ContainerId, ContainerSpec, ContainerVm, EndpointId, Exit,
    Extension, Fact, Health, Rejection, RequestId, ServiceId, Timestamp,
};
use berth_scheduler_core::fleet::Fleet;
use berth_scheduler_core::services::{ServicePlan, plan, plan_with_sample};
use std::sync::Arc;

/// The number of services that the clients keep in the cell.
pub const SERVICES: usize = 2;

#[derive(Clone, Default)]
pub struct Services {
    /// The container spec of each template, by the template's ID.
    specs: Vec<ContainerSpec>,
    /// The plans of deposed leaders, which have not reached the log yet.
    stale: Vec<(ServiceId, ServicePlan)>,
}

/// Creates a service if one is missing. Otherwise sometimes changes a service.
pub fn act(cell: &mut Cell) -> Result<(), Violation> {
    let fleet = Arc::clone(&cell.fleet);
    let Some(service) = cell.pick(fleet.services()).filter(|_| fleet.services().len() >= SERVICES)
    else {
        let (id, owner) = (ServiceId::random(cell.rng.source()), workload::tenant(cell));
        let spec = new_spec(cell, &format!("service-{}", id.short()), None);
        return cell.apply_as(owner, body(ServiceCommand::Create { id, spec })).map(drop);
    };
    let (id, name, version) = (service.id, service.name(), None);
    let command = match cell.rng.within(0..50) {
        0..6 => ServiceCommand::Update { id, version, spec: new_spec(cell, name, None) },
        6..9 => {
            let spec = new_spec(cell, name, Some(Arc::clone(&service.spec.template)));
            ServiceCommand::Update { id, version, spec }
        }
        9 => ServiceCommand::RollBack { id, version },
        10 => ServiceCommand::Remove { id },
        _ => return Ok(()),
    };
    cell.apply(body(command)).map(drop)
}

/// Runs one pass of the controller. During the fault phase, a deposed leader may have made the same
/// plan, which is then carried out a second time, and late.
pub fn control(cell: &mut Cell) -> Result<(), Violation> {
    for (id, stale) in std::mem::take(&mut cell.services.stale) {
        if cell.fault(600) {
            cell.services.stale.push((id, stale));
        } else {
            drop(cell.apply(advance(id, &stale, stale.steps.clone()))?);
            place(cell, id, &stale)?;
        }
    }
    for id in cell.fleet.services_with_work() {
        let mut plan = plan(&cell.fleet, id, Timestamp(cell.now));
        if let Some(service) = cell.fleet.service(id).filter(|_| plan.needs_sample) {
            let sample = &cell.services.specs[service.spec.template.id as usize];
            plan = plan_with_sample(&cell.fleet, id, Timestamp(cell.now), Ok(sample));
        }
        if !plan.steps.is_empty() {
            let answer = cell.apply(advance(id, &plan, plan.steps.clone()))?;
            if answer != Ok(Change::ServiceAdvanced { refused: None }) {
                return Err(format!("agreement: apply rejects {:?}: {answer:?}", plan.steps));
            }
        }
        let problem = place(cell, id, &plan)?.map(|rejection| rejection.to_string());
        let problem = problem.or_else(|| plan.problem.clone());
        let service = cell.fleet.service(id).filter(|it| it.version() == plan.version);
        if service.is_some_and(|service| service.problem != problem) {
            let report = advance(id, &plan, vec![ServiceStep::Report(problem)]);
            cell.require(EndpointId::SYSTEM, report)?;
        }
        if !(plan.steps.is_empty() && plan.add.is_empty()) && cell.fault(200) {
            cell.services.stale.push((id, plan));
        }
    }
    Ok(())
}

/// Returns a node's next report about a running task. During the fault phase, the tasks of a bad
/// template never become healthy, and any task may fail.
pub fn fact_of(cell: &mut Cell, vm: &ContainerVm) -> Option<Fact> {
    let (container, epoch) = (vm.id, vm.epoch);
    let is_starting = vm.health == Some(Health::Starting);
    let is_bad = is_starting && vm.labels().contains_key(workload::BAD);
    if !cell.fault(if is_bad { 1000 } else { 10 }) {
        return is_starting.then_some(Fact::VmChecked {
            container,
            epoch,
            health: Health::Healthy,
        });
    }
    if vm.health.is_some() && cell.rng.permille(500) {
        return Some(Fact::VmChecked { container, epoch, health: Health::Unhealthy });
    }
    let code = i32::from(cell.rng.permille(800));
    let exit = Exit { code, oom_killed: false, error: String::new() };
    Some(Fact::VmExited { container, epoch, exit, finished_at: Timestamp(cell.now) })
}

/// Returns a random spec, with a new template unless `template` is set.
fn new_spec(cell: &mut Cell, name: &str, template: Option<Arc<Template>>) -> ServiceSpec {
    let template = template.unwrap_or_else(|| {
        let id = cell.services.specs.len() as u64;
        let (template, spec) = workload::template(cell, id);
        cell.services.specs.push(spec);
        Arc::new(template)
    });
    workload::service_spec(cell, name, template)
}

/// Starts and creates the plan's tasks, and returns the first rejection. The real controller repeats
/// a rejected step forever, so such a step is only tried on a copy, and the cell can settle.
fn place(
    cell: &mut Cell,
    id: ServiceId,
    plan: &ServicePlan,
) -> Result<Option<Rejection>, Violation> {
    let mut steps: Vec<ServiceStep> = plan.start.iter().copied().map(ServiceStep::Start).collect();
    for vacancy in &plan.add {
        let (slot, attempt, template) = (vacancy.slot, vacancy.attempt, vacancy.template);
        let tasks = vec![NewTask { id: ContainerId::random(cell.rng.source()), slot, attempt }];
        let (spec, extension) = (cell.services.specs[template as usize].clone(), Extension::EMPTY);
        steps.push(ServiceStep::Add(Box::new(NewTasks { template, spec, extension, tasks })));
    }
    let mut first = None;
    for step in steps {
        let body = advance(id, plan, vec![step]);
        let request = RequestId::from_bytes([0; 16]);
        let command = Command::new(Principal::Local, EndpointId::SYSTEM, request, body.clone());
        let mut copy = Fleet::clone(&cell.fleet);
        match copy.apply(cell.fleet.index() + 1, Timestamp(cell.now), command) {
            Ok(Change::ServiceAdvanced { refused: Some(why) }) => first = first.or(Some(*why)),
            Ok(_) => cell.require(EndpointId::SYSTEM, body)?,
            // The service has a new version, and so gets a new plan.
            Err(_) => break,
        }
    }
    Ok(first)
}

fn advance(id: ServiceId, plan: &ServicePlan, steps: Vec<ServiceStep>) -> CommandBody {
    body(ServiceCommand::Advance { id, version: plan.version, steps })
}

fn body(command: ServiceCommand) -> CommandBody {
    CommandBody::Service(Box::new(command))
}
