//! Plans the commands that create or configure one object.

use super::bodies::{ClusterBody, EndpointBody, HostBody};
use super::plan::{Plan, within};
use crate::errors::{Problem, gone};
use crate::{availability, container_networks, endpoint_commands, lookup, policies, show};
use berth_docker_notation::network::default_network;
use berth_model::availability::AvailabilityPolicy;
use berth_model::command::{CommandBody, NewNetwork, NewRule};
use berth_model::network::DEFAULT_NETWORK;
use berth_model::view::{DockerSettings, PolicyRequest, RuleRequest};
use berth_model::{ClusterId, Endpoint, EndpointId, EndpointPolicy, Extension, RuleId};

pub fn create_cluster(
    plan: &mut Plan,
    name: &str,
    body: &ClusterBody,
) -> Result<ClusterId, Problem> {
    let id = ClusterId::from_bytes(plan.write.derive_short(&format!("cluster id {name}")));
    // `CreateCluster` has no field for `published_ports`, so `configure_cluster` sets it.
    let request = PolicyRequest { published_ports: None, ..body.policy.0.policy.clone() };
    let policy = policies::policy_of_new(&plan.fleet, request);
    policy
        .and_then(|policy| {
            plan.push(CommandBody::CreateCluster { id, name: name.to_owned(), policy })
        })
        .map_err(|problem| within("policy", problem))?;
    Ok(id)
}

pub fn configure_cluster(
    plan: &mut Plan,
    cluster: ClusterId,
    body: &ClusterBody,
    may_arm: bool,
) -> Result<(), Problem> {
    let set = policies::set(&plan.fleet, cluster, body.policy.0.clone());
    set.and_then(|set| plan.push(set)).map_err(|problem| within("policy", problem))?;
    if let Some(patch) = &body.availability {
        // An operator disarms a cluster for maintenance, so a periodic apply must not arm it.
        let armed = plan.fleet.availability_policy(cluster).armed;
        let base = AvailabilityPolicy { armed, ..AvailabilityPolicy::default() };
        availability::patched(&base, patch)
            .map(|policy| {
                Box::new(AvailabilityPolicy { armed: policy.armed && (armed || may_arm), ..policy })
            })
            .and_then(|policy| plan.push(CommandBody::SetAvailability { cluster, policy }))
            .map_err(|problem| within("availability", problem))?;
    }
    let balancing = plan.fleet.cell_balancing(cluster).into();
    if let Some(settings) = body.cell_balancing.filter(|settings| *settings != balancing) {
        plan.push(crate::policies::set_cell_balancing(cluster, settings))?;
    }
    let current = plan.fleet.cluster(cluster).and_then(|it| it.failover_clusters.as_ref());
    if current.is_none() && body.failover_clusters.is_none() {
        return Ok(());
    }
    let set = policies::set_failover(&plan.fleet, cluster, body.failover_clusters.as_deref());
    set.and_then(|set| plan.push(set)).map_err(|problem| within("failover_clusters", problem))
}

/// Replaces the labels that operators have set on a host.
pub fn label_host(plan: &mut Plan, name: &str, body: HostBody) -> Result<(), Problem> {
    let missing = || Problem::not_found(format!("no host `{name}`")).at("name");
    let host = plan.fleet.host_named(name).ok_or_else(missing)?;
    let removed = host.meta.labels.keys().map(|name| (name.clone(), None));
    let labels =
        removed.chain(body.labels.into_iter().map(|(name, value)| (name, Some(value)))).collect();
    let set = CommandBody::ChangeHosts { hosts: [host.id].into(), maintenance: None, labels };
    plan.push(set).map_err(|problem| within("labels", problem))
}

pub fn create_endpoint(
    plan: &mut Plan,
    name: &str,
    body: &EndpointBody,
) -> Result<EndpointId, Problem> {
    endpoint_commands::check_name(name)?;
    let id = EndpointId::from_bytes(plan.write.derive_short(&format!("endpoint id {name}")));
    let defaults = endpoint_commands::defaults(&body.settings);
    plan.push(CommandBody::CreateEndpoint { id, name: name.to_owned(), defaults })?;
    Ok(id)
}

/// Gives every setting that `body` omits its default, so that the body replaces all settings.
pub fn with_defaults(endpoint: &Endpoint, mut body: EndpointBody) -> EndpointBody {
    let mut blank = Endpoint { extension: Extension::EMPTY, ..endpoint.clone() };
    blank.meta.labels.clear();
    let (docker, builder) = (&mut body.docker, blank.builder());
    docker.placement_labels.get_or_insert(blank.shows_placement_labels());
    docker.privileged.get_or_insert(blank.allows_privileged());
    docker.docker_socket.get_or_insert(blank.allows_docker_socket());
    docker.builder_cpu_millis.get_or_insert(builder.cpu.0);
    docker.builder_memory_bytes.get_or_insert(builder.memory.0);
    docker.builder_image.get_or_insert(builder.image);
    body.settings.cold_boot.get_or_insert(blank.boots_cold());
    body.policy.get_or_insert_default();
    body.disk_limits.get_or_insert_default();
    body
}

pub fn configure_endpoint(
    plan: &mut Plan,
    id: EndpointId,
    body: &EndpointBody,
) -> Result<(), Problem> {
    let mut current = plan.fleet.endpoint(id).ok_or_else(|| gone("endpoint"))?.clone();
    let defaults = endpoint_commands::defaults(&body.settings);
    let quota = endpoint_commands::quota(&body.settings.quota);
    let cold_boot = body.settings.cold_boot.filter(|cold| *cold != current.boots_cold());
    if defaults != current.defaults || quota != current.quota || cold_boot.is_some() {
        plan.push(endpoint_commands::settings_command(id, (defaults, quota, cold_boot)))?;
    }
    let docker = changed(&current, body.docker.clone());
    if docker != DockerSettings::default() {
        plan.push(endpoint_commands::docker_command(&current, docker))?;
    }
    let disk_limits = current.extension.disk_limits().into();
    if let Some(limits) = body.disk_limits.filter(|limits| *limits != disk_limits) {
        plan.push(endpoint_commands::disk_limits_command(id, limits))?;
    }
    let image_store = body.image_store.as_ref().map(|name| lookup::datastore(&plan.fleet, name));
    let image_store = image_store.transpose().map_err(|problem| within("image_store", problem))?;
    let image_store = image_store.map(|datastore| datastore.id);
    if body.policy.is_some() {
        current.policy = EndpointPolicy::default();
    } else if image_store.is_none() {
        return Ok(());
    }
    current.image_store = image_store;
    let patch = body.policy.clone().unwrap_or_default();
    let set = endpoint_commands::policy_command(&plan.fleet, &current, &patch);
    set.and_then(|set| plan.push(set)).map_err(|problem| within("policy", problem))
}

/// Drops the Docker settings that the endpoint already has.
fn changed(endpoint: &Endpoint, mut docker: DockerSettings) -> DockerSettings {
    let builder = endpoint.builder();
    docker.placement_labels.take_if(|it| *it == endpoint.shows_placement_labels());
    docker.privileged.take_if(|it| *it == endpoint.allows_privileged());
    docker.docker_socket.take_if(|it| *it == endpoint.allows_docker_socket());
    docker.builder_image.take_if(|it| *it == builder.image);
    docker.builder_cpu_millis.take_if(|it| *it == builder.cpu.0);
    docker.builder_memory_bytes.take_if(|it| *it == builder.memory.0);
    docker
}

pub fn create_network(plan: &mut Plan, owner: EndpointId, new: NewNetwork) -> Result<(), Problem> {
    container_networks::check_supported(&plan.fleet)?;
    // Create `bridge` first, or the new network could take the subnet intended for it.
    if plan.fleet.network_named(owner, DEFAULT_NETWORK).is_none() {
        plan.push_as(owner, CommandBody::CreateNetwork(Box::new(default_network(owner))))?;
    }
    plan.push_as(owner, CommandBody::CreateNetwork(Box::new(new)))
}

/// Creates or replaces a rule. A rule's labels are fixed, so other labels need a new rule.
pub fn set_rule(
    plan: &mut Plan,
    owner: EndpointId,
    request: RuleRequest,
) -> Result<RuleId, Problem> {
    let RuleRequest { name, labels, select, each, weight, rule, endpoint: _ } = request;
    let existing = plan.fleet.rule_named(owner, &name);
    let datastore =
        |name: &str| match existing.and_then(|rule| lookup::datastore_of_rule(rule, name)) {
            Some(id) => Ok(id),
            None => lookup::datastore(&plan.fleet, name).map(|it| it.id),
        };
    let spec = show::rule_spec(select, each, weight, rule, datastore)
        .map_err(|problem| within("rule.names", problem))?;
    match existing.map(|it| (it.id, it.meta.labels == labels)) {
        Some((id, true)) => {
            return plan.push_as(owner, CommandBody::ReplaceRule { id, spec }).map(|()| id);
        }
        Some((id, false)) => plan.push_as(owner, CommandBody::RemoveRule { id })?,
        None => {}
    }
    let id = RuleId::from_bytes(plan.write.derive_short(&format!("rule id {owner}/{name}")));
    plan.push_as(owner, CommandBody::CreateRule(Box::new(NewRule { id, name, spec, labels })))?;
    Ok(id)
}
