//! Creates and starts the tasks of a service, with the operations on ordinary containers.
//!
//! Tasks that do not differ share one planned container and one command.

use crate::containers::create::{self, Creation, PlannedContainer};
use crate::containers::run;
use crate::outcome;
use crate::task_template::TaskTemplate;
use crate::{Context, OperationError, Target, View};
use berth_docker_notation::service::placeholders::TaskNames;
use berth_model::command::CommandBody;
use berth_model::endpoint_policy::CLUSTER_LABEL;
use berth_model::service::{
    NewTask, NewTasks, SERVICE_ID_LABEL, SERVICES_LABEL, Service, ServiceCommand, ServiceStep,
    TEMPLATE_LABEL, Template,
};
use berth_model::volume::KNOWN;
use berth_model::{Change, ContainerId, ContainerVm, LogDriver, ServiceId, VmState};
use berth_scheduler::{Fleet, SubmitError};
use berth_scheduler_core::services::Vacancy;
use std::time::Duration;

/// Tools recognise the containers of tasks by this empty label.
const TASK_MARK_LABEL: &str = "com.docker.swarm.task";
/// Where disks or images restrict the choice of hosts, a service is placed in this many rounds. Each
/// round sees the placements of the rounds before it.
const ROUNDS: usize = 64;
/// Maximum time for which a round waits for the planner.
const ROUND_DEADLINE: Duration = Duration::from_secs(10);
/// Maximum time to prepare the volumes, files and image of a task.
const PREPARE_DEADLINE: Duration = Duration::from_secs(30 * 60);
/// Time for which a preparation continues after its service has changed. A volume that is being
/// committed must finish, or it could not be removed again.
const PREPARE_GRACE: Duration = Duration::from_secs(10);

/// Resolves a template into the container of one task, without changing anything. Also returns
/// whether other tasks need a container of their own.
pub async fn plan(
    context: &Context,
    view: &View,
    template: &Template,
    names: TaskNames<'_>,
) -> Result<(PlannedContainer, bool), OperationError> {
    let decoded = TaskTemplate::decode(template)?;
    let (definition, is_specific) = decoded.task(names)?;
    let (document, warnings) = (decoded.document(names)?, decoded.warnings);
    let request = Creation { definition, document, warnings, ..Creation::default() };
    let mut planned = create::resolve(context, view, request).await?;
    let (id, spec) = (planned.new.id, &mut planned.new.spec);
    if planned.new.reservation.is_some() {
        return Err(OperationError::bad(
            "a service cannot use a reservation; leave the label berth.reservation out",
        ));
    }
    if spec.hostname == id.short() {
        spec.hostname.clear();
    }
    if template.placement.chooses_clusters() && !spec.labels.contains_key(CLUSTER_LABEL) {
        spec.demand.cluster = None;
    }
    // During an upgrade, keep tasks off the hosts that cannot carry a service's connections.
    if view.fleet.hosts().any(|host| host.facts.labels.contains_key(SERVICES_LABEL)) {
        spec.demand.host_labels.insert(SERVICES_LABEL.to_owned(), KNOWN.to_owned());
    }
    let mut has_own_tag = false;
    if let LogDriver::Syslog(syslog) = &mut spec.log {
        let own = names.task.id;
        has_own_tag = syslog.tag.contains(&id.short());
        syslog.tag = syslog
            .tag
            .replace(&id.to_string(), &own.to_string())
            .replace(&id.short(), &own.short());
    }
    spec.image_reference.clone_from(&template.image_reference);
    // The service's rules select by these labels, and guide the placement of volumes and images.
    spec.labels.insert(SERVICE_ID_LABEL.to_owned(), names.service.to_string());
    spec.labels.insert(TEMPLATE_LABEL.to_owned(), template.id.to_string());
    spec.labels.insert(TASK_MARK_LABEL.to_owned(), String::new());
    planned.mount_secrets(view, &template.secrets)?;
    let is_specific = is_specific || has_own_tag || planned.has_anonymous_volumes();
    Ok((planned, is_specific))
}

/// Commits steps for this version of a service. Fails with the first step that was rejected.
pub(crate) async fn advance(
    context: &Context,
    view: &View,
    (id, version): (ServiceId, u64),
    steps: Vec<ServiceStep>,
) -> Result<u64, SubmitError> {
    let command = CommandBody::Service(Box::new(ServiceCommand::Advance { id, version, steps }));
    let accepted = context.submit(view.endpoint, command).await?;
    if let Change::ServiceAdvanced { refused: Some(rejection) } = accepted.change {
        return Err(SubmitError::Rejected(*rejection));
    }
    Ok(accepted.revision.index)
}

/// Creates tasks for the first of `vacancies`, and for as many others as fit in the same round.
pub(crate) async fn add(
    context: &Context,
    view: &View,
    service: &Service,
    vacancies: &[Vacancy],
) -> Result<(), OperationError> {
    let Some(template) = vacancies.first().and_then(|it| service.template(it.template)) else {
        return Ok(());
    };
    let round = round_size(&view.fleet, service);
    let alike =
        vacancies.iter().filter(|it| it.template == template.id).take(round.unwrap_or(usize::MAX));
    // The planner takes the tasks of one command in the order of their IDs. With that order equal to
    // the order of the slots, the tasks that remain after a scale-down are spread too.
    let mut ids: Vec<_> = alike.clone().map(|_| ContainerId::random(&mut rand::rng())).collect();
    ids.sort_unstable();
    let new = |(it, id): (&Vacancy, _)| NewTask { id, slot: it.slot, attempt: it.attempt };
    let mut tasks: Vec<NewTask> = alike.zip(ids).map(new).collect();
    let names = TaskNames { service: service.id, service_name: service.name(), task: tasks[0] };
    let (mut planned, is_specific) = plan(context, view, template, names).await?;
    if is_specific {
        tasks.truncate(1);
    }
    let ids: Vec<ContainerId> = tasks.iter().map(|task| task.id).collect();
    let added = async {
        bounded(context, service, Box::pin(planned.create_dependencies(context, view))).await?;
        let (spec, extension) = (planned.new.spec.clone(), planned.extension.clone());
        let new = Box::new(NewTasks { template: template.id, spec, extension, tasks });
        let steps = vec![ServiceStep::Add(new)];
        Ok(advance(context, view, (service.id, service.version()), steps).await?)
    };
    let added: Result<u64, OperationError> = added.await;
    if added.is_err() {
        planned.roll_back(context, view).await;
    }
    let index = added?;
    if round.is_some() {
        await_planner(context, index, &ids).await;
    }
    Ok(())
}

/// Starts the first of `tasks`, and as many others as fit in the same round.
pub(crate) async fn start(
    context: &Context,
    view: &View,
    service: &Service,
    tasks: &[ContainerId],
) -> Result<(), OperationError> {
    let round = round_size(&view.fleet, service);
    let tasks = &tasks[..tasks.len().min(round.unwrap_or(usize::MAX))];
    for vm in tasks.iter().filter_map(|id| view.fleet.container(*id)) {
        if round.is_some() || !vm.spec.volumes.is_empty() {
            let prepared = run::prepare_start(context, Target { view, vm, name: &vm.name }, true);
            bounded(context, service, Box::pin(prepared)).await?;
        }
    }
    let steps = tasks.iter().copied().map(ServiceStep::Start).collect();
    let index = advance(context, view, (service.id, service.version()), steps).await?;
    if round.is_some() {
        await_planner(context, index, tasks).await;
    }
    Ok(())
}

/// Runs the preparation of a task until its deadline, or until the service is updated or removed. A
/// copy on a stalled host never fails, and the service gets no other job meanwhile.
async fn bounded<T>(
    context: &Context,
    service: &Service,
    preparation: impl Future<Output = Result<T, OperationError>>,
) -> Result<T, OperationError> {
    let (id, version) = (service.id, service.version());
    let mut fleets = context.operations.scheduler.watch();
    let given_up = async {
        let changed = outcome::settled(&mut fleets, 0, |fleet| {
            fleet.service(id).is_none_or(|it| it.version() != version).then_some(())
        });
        let _ = tokio::time::timeout(PREPARE_DEADLINE, changed).await;
        tokio::time::sleep(PREPARE_GRACE).await;
    };
    tokio::select! {
        result = preparation => result,
        () = given_up => Err(OperationError::unavailable(
            "timed out preparing a task's image and volumes; check the hosts and their datastores",
        )),
    }
}

/// Moves a task for which the planner found no host to a cluster with room, if there is one.
pub(crate) async fn relocate_refused(context: &Context, view: &View, service: &Service) {
    let is_refused = |vm: &&ContainerVm| {
        matches!(vm.state, VmState::Waiting { refused: Some(_), .. })
            && view.fleet.is_relocatable(vm)
    };
    for vm in view.fleet.tasks_of(service.id).filter(is_refused).take(ROUNDS) {
        if context.image_prefetcher().relocate(vm.id, true).await.is_none() {
            break;
        }
    }
}

/// Returns the number of tasks per round, or `None` if all tasks can be placed at once, because every
/// host reaches the datastore that holds the image and there is no other.
fn round_size(fleet: &Fleet, service: &Service) -> Option<usize> {
    let image = fleet.image(service.meta.endpoint, service.spec.template.image)?;
    let is_everywhere = image.datastores.iter().any(|id| fleet.is_reached_by_all(*id));
    let is_simple = is_everywhere && fleet.datastores().all(|it| fleet.is_reached_by_all(it.id));
    (!is_simple).then(|| (service.spec.replicas as usize).div_ceil(ROUNDS).max(1))
}

/// Waits until the planner has decided on all of `tasks`. After the deadline, the next round only
/// spreads less well.
async fn await_planner(context: &Context, index: u64, tasks: &[ContainerId]) {
    let is_undecided = |vm: &ContainerVm| {
        matches!(
            vm.state,
            VmState::Pending { refused: None } | VmState::Waiting { refused: None, .. }
        )
    };
    let decided = |fleet: &Fleet| {
        (!tasks.iter().filter_map(|id| fleet.container(*id)).any(is_undecided)).then_some(())
    };
    let mut fleets = context.operations.scheduler.watch();
    let _ =
        tokio::time::timeout(ROUND_DEADLINE, outcome::settled(&mut fleets, index, decided)).await;
}
