//! Finds the objects that requests refer to: by name, by id, or by an unambiguous short form.

use super::call::Call;
use super::errors::{Problem, ProblemKind};
use berth_api_operations::access::{Caller, Denied};
use berth_docker_notation::image::reference::{self, Reference};
use berth_model::view::SYSTEM_ENDPOINT;
use berth_model::{
    Cluster, ContainerVm, Datastore, Endpoint, EndpointId, Host, Image, Reservation, Rule, Token,
    Volume, VolumeStore,
};
use berth_scheduler::Fleet;
use berth_scheduler_core::fleet::Prefixed;

fn missing(kind: &str, name: &str) -> Problem {
    let name: String = name.chars().take(80).collect();
    Problem::not_found(format!("no {kind} `{name}`"))
}

/// Resolves an endpoint name to the endpoint's id. `system` or no name yields `EndpointId::SYSTEM`,
/// the owner of the cell's own objects.
pub fn owner(fleet: &Fleet, name: Option<&str>) -> Result<EndpointId, Problem> {
    match name {
        None | Some(SYSTEM_ENDPOINT) => Ok(EndpointId::SYSTEM),
        Some(name) => endpoint(fleet, name).map(|endpoint| endpoint.id),
    }
}

pub fn endpoint<'a>(fleet: &'a Fleet, name: &str) -> Result<&'a Endpoint, Problem> {
    let by_id = || name.parse().ok().and_then(|id| fleet.endpoint(id));
    fleet.endpoint_named(name).or_else(by_id).ok_or_else(|| match name {
        SYSTEM_ENDPOINT => {
            Problem::not_found("`system` is the cell itself, not an endpoint; see /v1/cell")
        }
        name => missing("endpoint", name),
    })
}

pub fn cluster<'a>(fleet: &'a Fleet, name: &str) -> Result<&'a Cluster, Problem> {
    let by_id = || name.parse().ok().and_then(|id| fleet.cluster(id));
    fleet.cluster_named(name).or_else(by_id).ok_or_else(|| missing("cluster", name))
}

pub fn host<'a>(fleet: &'a Fleet, name: &str) -> Result<&'a Host, Problem> {
    let by_id = || name.parse().ok().and_then(|id| fleet.host(id));
    fleet.host_named(name).or_else(by_id).ok_or_else(|| missing("host", name))
}

pub fn datastore<'a>(fleet: &'a Fleet, name: &str) -> Result<&'a Datastore, Problem> {
    let by_id = || name.parse().ok().and_then(|id| fleet.datastore(id));
    fleet.datastore_named(name).or_else(by_id).ok_or_else(|| missing("datastore", name))
}

/// Finds a host in one of the clusters that `owner` may use.
pub fn own_host<'a>(fleet: &'a Fleet, owner: EndpointId, name: &str) -> Result<&'a Host, Problem> {
    let found = host(fleet, name).ok().filter(|host| fleet.allows_cluster(owner, host.cluster));
    found.ok_or_else(|| missing("host", name))
}

/// Finds a datastore, unless it is reachable only from clusters that `owner` may not use.
pub fn own_datastore<'a>(
    fleet: &'a Fleet,
    owner: EndpointId,
    name: &str,
) -> Result<&'a Datastore, Problem> {
    let is_foreign = |datastore: &Datastore| {
        let mut clusters = fleet.clusters_at(datastore.id).peekable();
        clusters.peek().is_some() && !clusters.any(|id| fleet.allows_cluster(owner, id))
    };
    datastore(fleet, name)
        .ok()
        .filter(|it| !is_foreign(it))
        .ok_or_else(|| missing("datastore", name))
}

pub fn volume_store<'a>(
    fleet: &'a Fleet,
    endpoint: &Endpoint,
    label: &str,
) -> Result<&'a VolumeStore, Problem> {
    let not_found = || Problem::not_found(format!("{} has no volume store {label}", endpoint.name));
    fleet.volume_store(endpoint.id, label).ok_or_else(not_found)
}

pub fn reservation<'a>(
    caller: &Caller,
    fleet: &'a Fleet,
    id: &str,
) -> Result<&'a Reservation, Problem> {
    let found = id.parse().ok().and_then(|id| fleet.reservation(id));
    let is_visible = |reservation: &&Reservation| {
        !reservation.is_for_migration() && caller.reaches(reservation.meta.endpoint)
    };
    found.filter(is_visible).ok_or_else(|| missing("placement", id))
}

/// Finds a token by id or name. A cell-wide token takes precedence over tenant tokens of that name.
pub fn token<'a>(caller: &Caller, fleet: &'a Fleet, name: &str) -> Result<&'a Token, Problem> {
    let visible = || fleet.tokens().filter(|token| caller.reaches(token.meta.endpoint));
    let id = name.parse().ok();
    if let Some(token) = visible().find(|token| Some(token.id) == id) {
        return Ok(token);
    }
    let named: Vec<&Token> = visible().filter(|token| token.name == name).collect();
    match (named.iter().find(|token| token.meta.endpoint == EndpointId::SYSTEM), &named[..]) {
        (Some(token), _) | (None, [token]) => Ok(token),
        (None, []) => Err(missing("token", name)),
        (None, _) => {
            let detail = format!("several endpoints have a token `{name}`; use its id");
            Err(Problem::new(ProblemKind::Ambiguous, detail))
        }
    }
}

/// Finds a rule visible to the caller by id, `endpoint/name` or an unambiguous name.
pub fn rule<'a>(caller: &Caller, fleet: &'a Fleet, name_or_id: &str) -> Result<&'a Rule, Problem> {
    if let Some((owner_name, name)) = name_or_id.split_once('/') {
        let owner = owner_for(caller, fleet, Some(owner_name))?;
        return fleet.rule_named(owner, name).ok_or_else(|| missing("rule", name_or_id));
    }
    let by_id = name_or_id.parse().ok().and_then(|id| fleet.rule(id));
    if let Some(rule) = by_id.filter(|rule| caller.reaches(rule.meta.endpoint)) {
        return Ok(rule);
    }
    let owners = owners(caller, fleet).into_iter();
    let mut named = owners.filter_map(|owner| fleet.rule_named(owner, name_or_id));
    match (named.next(), named.next()) {
        (Some(rule), None) => Ok(rule),
        (Some(_), Some(_)) => Err(ambiguous("rule", name_or_id)),
        (None, _) => Err(missing("rule", name_or_id)),
    }
}

/// Returns the endpoint whose objects a call refers to: the `endpoint` parameter, or else the
/// calling tenant's own endpoint. The result `SYSTEM` means the objects of all endpoints.
pub fn asked_owner(call: &Call, fleet: &Fleet) -> Result<EndpointId, Problem> {
    owner_for(&call.caller, fleet, call.text("endpoint"))
}

/// Like [`asked_owner`], but returns a filter on the owning endpoint: `None` selects all objects,
/// and `SYSTEM` selects only objects that belong to the cell itself.
pub fn owner_filter(call: &Call, fleet: &Fleet) -> Result<Option<EndpointId>, Problem> {
    let is_filtered = call.caller.endpoint.is_some() || call.text("endpoint").is_some();
    is_filtered.then(|| asked_owner(call, fleet)).transpose()
}

/// Resolves the endpoint that a request names. Without a name, returns a tenant's own endpoint, or
/// `SYSTEM` for a cell-wide caller.
pub fn owner_for(
    caller: &Caller,
    fleet: &Fleet,
    name: Option<&str>,
) -> Result<EndpointId, Problem> {
    match (caller.endpoint, name) {
        (None, name) => owner(fleet, name),
        (Some(own), None) => Ok(own),
        (Some(_), Some(name)) => own_endpoint(caller, fleet, name).map(|endpoint| endpoint.id),
    }
}

/// Like [`owner_for`], for a new object that `system` cannot own.
pub fn required_owner(
    caller: &Caller,
    fleet: &Fleet,
    name: Option<&str>,
) -> Result<EndpointId, Problem> {
    let owner = Some(owner_for(caller, fleet, name)?).filter(|it| *it != EndpointId::SYSTEM);
    owner.ok_or_else(|| Problem::contradiction("endpoint", "name an endpoint, such as `default`"))
}

/// Refuses the owner `system` for a request whose field `at` needs an endpoint.
pub fn require_endpoint(owner: EndpointId, at: &str) -> Result<(), Problem> {
    if owner != EndpointId::SYSTEM {
        return Ok(());
    }
    let detail = "needs an `endpoint`, such as `default`: `system` has no volumes, networks or registry access";
    Err(Problem::contradiction(at, detail))
}

/// Finds an endpoint that the caller may access. A tenant gets the same error for any other
/// endpoint, whether or not it exists.
pub fn own_endpoint<'a>(
    caller: &Caller,
    fleet: &'a Fleet,
    name: &str,
) -> Result<&'a Endpoint, Problem> {
    match endpoint(fleet, name) {
        Ok(found) if caller.reaches(found.id) => Ok(found),
        Err(problem) if caller.endpoint.is_none() => Err(problem),
        Ok(_) | Err(_) => Err(Denied::OtherEndpoint.into()),
    }
}

/// Returns the endpoints whose objects the caller may access: a tenant's own endpoint, or `SYSTEM`
/// and every endpoint for a cell-wide caller.
fn owners(caller: &Caller, fleet: &Fleet) -> Vec<EndpointId> {
    let all = || fleet.endpoints().map(|endpoint| endpoint.id);
    caller
        .endpoint
        .map_or_else(|| std::iter::once(EndpointId::SYSTEM).chain(all()).collect(), |own| vec![own])
}

fn ambiguous(kind: &str, name: &str) -> Problem {
    Problem::new(
        ProblemKind::Ambiguous,
        format!("several endpoints have a {kind} `{name}`; use endpoint/{name}"),
    )
}

/// Finds an object visible to the caller by `endpoint/name` or an unambiguous name. `named` looks
/// in one endpoint.
pub fn by_name<T>(
    caller: &Caller,
    fleet: &Fleet,
    kind: &str,
    text: &str,
    named: impl Fn(EndpointId, &str) -> Option<T>,
) -> Result<T, Problem> {
    if let Some((owner_name, name)) = text.split_once('/') {
        let owner = owner(fleet, Some(owner_name)).ok().filter(|owner| caller.reaches(*owner));
        return owner.and_then(|owner| named(owner, name)).ok_or_else(|| missing(kind, text));
    }
    let mut found = owners(caller, fleet).into_iter().filter_map(|owner| named(owner, text));
    match (found.next(), found.next()) {
        (Some(object), None) => Ok(object),
        (Some(_), Some(_)) => Err(ambiguous(kind, text)),
        (None, _) => Err(missing(kind, text)),
    }
}

/// Finds a container VM visible to the caller by id, id prefix, `endpoint/name` or an unambiguous
/// name.
pub fn container_vm<'a>(
    caller: &Caller,
    fleet: &'a Fleet,
    name_or_id: &str,
) -> Result<&'a ContainerVm, Problem> {
    let not_found = || missing("container VM", name_or_id);
    if let Some((owner_name, name)) = name_or_id.split_once('/') {
        let owner = owner(fleet, Some(owner_name)).ok().filter(|owner| caller.reaches(*owner));
        return owner.and_then(|owner| fleet.container_named(owner, name)).ok_or_else(not_found);
    }
    let mut named = owners(caller, fleet)
        .into_iter()
        .filter_map(|owner| fleet.container_named(owner, name_or_id));
    match (named.next(), named.next()) {
        (Some(vm), None) => return Ok(vm),
        (Some(_), Some(_)) => return Err(ambiguous("container VM", name_or_id)),
        (None, _) => {}
    }
    match fleet.container_by_prefix(caller.endpoint.unwrap_or(EndpointId::SYSTEM), name_or_id) {
        Prefixed::One(vm) => Ok(vm),
        Prefixed::None => Err(not_found()),
        Prefixed::Many => Err(Problem::new(
            ProblemKind::Ambiguous,
            format!("several ids start with `{name_or_id}`; use a longer prefix"),
        )),
    }
}

/// Finds a volume visible to the caller by id, `endpoint/name` or an unambiguous name.
pub fn volume<'a>(
    caller: &Caller,
    fleet: &'a Fleet,
    name_or_id: &str,
) -> Result<&'a Volume, Problem> {
    let not_found = || missing("volume", name_or_id);
    if let Some((owner_name, name)) = name_or_id.split_once('/') {
        let owner = owner(fleet, Some(owner_name)).ok().filter(|owner| caller.reaches(*owner));
        return owner.and_then(|owner| fleet.volume_named(owner, name)).ok_or_else(not_found);
    }
    let by_id = name_or_id.parse().ok().and_then(|id| fleet.volume(id));
    if let Some(volume) = by_id {
        return if caller.reaches(volume.endpoint()) { Ok(volume) } else { Err(not_found()) };
    }
    let mut named =
        owners(caller, fleet).into_iter().filter_map(|owner| fleet.volume_named(owner, name_or_id));
    match (named.next(), named.next()) {
        (Some(volume), None) => Ok(volume),
        (Some(_), Some(_)) => Err(ambiguous("volume", name_or_id)),
        (None, _) => Err(not_found()),
    }
}

pub fn image<'a>(
    fleet: &'a Fleet,
    owner: EndpointId,
    name_or_id: &str,
) -> Result<&'a Image, Problem> {
    let not_found = || {
        Problem::not_found(format!(
            "no image `{name_or_id}`; pull it with POST /v1/images or docker pull, or use docker load"
        ))
    };
    let digits = match reference::parse(name_or_id)? {
        Reference::Tag(tag) => {
            if let Some(image) = fleet.image_by_reference(owner, &tag) {
                return Ok(image);
            }
            name_or_id.to_owned()
        }
        Reference::Id(digits) => digits,
        Reference::Digest(digest) => {
            return fleet.image_by_reference(owner, &digest).ok_or_else(not_found);
        }
    };
    match fleet.image_by_prefix(owner, &digits) {
        Prefixed::One(image) => Ok(image),
        Prefixed::None => Err(not_found()),
        Prefixed::Many => Err(Problem::new(
            ProblemKind::Ambiguous,
            format!("several images start with `{name_or_id}`"),
        )),
    }
}

/// Returns `id` if the rule already has it. A rule shows a forgotten datastore by its id, and
/// dropping the last datastore from a rule would select all of them.
pub fn datastore_of_rule(rule: &Rule, id: &str) -> Option<berth_model::DatastoreId> {
    let berth_model::RuleKind::Datastores { within, .. } = &rule.spec.kind else { return None };
    id.parse().ok().filter(|id| within.ids.contains(id))
}
