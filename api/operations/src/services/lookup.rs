//! Finds the tasks and the nodes that a caller may see. [`View::service`] finds services.
//!
//! Guarantees: the host of every listed task is a listed node. A tenant sees no other host, except
//! the [own node](own_node). The tasks of a removed service are never listed.

use crate::{Context, OperationError, View};
use berth_docker_notation::filter::Filters;
use berth_docker_notation::service::node::Node;
use berth_docker_notation::service::task::{self, ListedTask};
use berth_model::service::Service;
use berth_model::{ContainerVm, Host, HostId};
use std::collections::{BTreeMap, BTreeSet};

/// Every host's ID starts with `host-`, so a shorter prefix could be the name of another host.
const NODE_PREFIX_MIN: usize = 12;

/// Returns the host that stands for the client's own node: the endpoint's oldest.
pub fn own_node(view: &View) -> Option<&Host> {
    view.fleet.hosts_allowed(view.endpoint).min_by_key(|host| host.meta.created)
}

/// Returns the nodes, ordered by ID.
pub fn nodes<'a>(context: &Context, view: &'a View) -> Vec<Node<'a>> {
    let (fleet, is_detailed) = (&view.fleet, context.caller.endpoint.is_none());
    let tasks = fleet.services_of(view.endpoint).flat_map(|service| fleet.tasks_of(service.id));
    let of_tasks: BTreeSet<HostId> = tasks.filter_map(task::host_of).collect();
    let mut hosts: BTreeMap<HostId, &Host> =
        of_tasks.into_iter().filter_map(|id| Some((id, fleet.host(id)?))).collect();
    match is_detailed {
        true => hosts.extend(fleet.hosts_allowed(view.endpoint).map(|host| (host.id, host))),
        false => hosts.extend(own_node(view).map(|host| (host.id, host))),
    }
    hosts.into_values().map(|host| Node { host, is_detailed }).collect()
}

/// Resolves a node by host name, or else by its ID or a prefix of it.
pub fn node<'a>(context: &Context, view: &'a View, name: &str) -> Result<Node<'a>, OperationError> {
    let nodes = nodes(context, view);
    if let Some(node) = nodes.iter().find(|node| node.host.facts.name == name) {
        return Ok(*node);
    }
    let is_prefix = |id: HostId| name.len() >= NODE_PREFIX_MIN && id.to_string().starts_with(name);
    let found = nodes.into_iter().filter(|node| is_prefix(node.host.id));
    only("node", name, found)
}

/// Returns the tasks that pass the filters, ordered by service and slot.
pub fn tasks<'a>(
    context: &Context,
    view: &'a View,
    filters: &Filters,
) -> Result<Vec<ListedTask<'a>>, OperationError> {
    let mut services: Vec<&Service> = match filters.values("service") {
        [] => view.fleet.services_of(view.endpoint).collect(),
        names => names.iter().map(|name| view.service(name)).collect::<Result<_, _>>()?,
    };
    services.sort_by(|one, other| one.name().cmp(other.name()));
    services.dedup_by_key(|service| service.id);
    let mut hosts = BTreeSet::new();
    for name in filters.values("node") {
        hosts.insert(node(context, view, name)?.host.id);
    }
    let mut tasks = task::select(&view.fleet, &services, filters)?;
    if !hosts.is_empty() {
        tasks.retain(|it| it.vm.and_then(task::host_of).is_some_and(|host| hosts.contains(&host)));
    }
    Ok(tasks)
}

/// Resolves a task by ID, name or ID prefix. The full ID also finds a task that is being removed,
/// which a client may still know from the log.
pub fn task<'a>(view: &'a View, name: &str) -> Result<ListedTask<'a>, OperationError> {
    let fleet = &view.fleet;
    let listed = |vm: &'a ContainerVm| {
        let service = fleet.service(vm.task()?.service)?;
        ListedTask::of(service, vm).filter(|_| service.meta.endpoint == view.endpoint)
    };
    let by_id = name.parse().ok().and_then(|id| fleet.container(id));
    if let Some(found) =
        by_id.or_else(|| fleet.container_named(view.endpoint, name)).and_then(listed)
    {
        return Ok(found);
    }
    let services: Vec<&Service> = fleet.services_of(view.endpoint).collect();
    let mut filters = Filters::default();
    filters.add("id", name);
    only("task", name, task::select(fleet, &services, &filters)?.into_iter())
}

fn only<T>(
    kind: &str,
    name: &str,
    mut found: impl Iterator<Item = T>,
) -> Result<T, OperationError> {
    match (found.next(), found.next()) {
        (Some(one), None) => Ok(one),
        (None, _) => Err(OperationError::not_found(format!("{kind} {name} not found"))),
        (Some(_), Some(_)) => Err(OperationError::bad(format!(
            "{kind} {name} is ambiguous: several ids start with it"
        ))),
    }
}
