//! Plans a whole input. The order of the commands lets objects refer to each other in any order.

use super::bodies::{ClusterBody, EndpointBody, Named, Owned, Settings};
use super::export::{self, Key, Kind, Objects};
use super::plan::{Plan, owner, within};
use super::sets::Scope;
use super::waiting::Waiting;
use super::{objects, sign_in};
use crate::errors::{Problem, ProblemKind, gone};
use crate::request::WriteRequest;
use crate::{container_networks, show, volume_schedules, volume_stores};
use berth_model::command::CommandBody;
use berth_model::service::ServiceCommand;
use berth_model::view::{ApplyView, ContainerNetworkRequest, ObjectChangeView, SYSTEM_ENDPOINT};
use berth_model::volume::default_store_of;
use berth_model::{ClusterId, EndpointId, FeatureLevel, NetworkId, PortRange, Record, RuleKind};
use berth_scheduler::Fleet;
use std::collections::BTreeMap;
use std::mem::take;

/// Returns the commands that make `fleet` match `settings`, and the changes that they make.
/// Leaves only the services in `settings`.
pub fn plan(
    fleet: &Fleet,
    write: &WriteRequest,
    settings: &mut Settings,
    scope: &Scope,
) -> Result<(Plan, Report), Problem> {
    let needed =
        if scope.set.is_some() { FeatureLevel::SAFEGUARDS } else { FeatureLevel::EXTENSIONS };
    if fleet.feature_level() < needed {
        let detail = "some schedulers run an older release, which cannot record the objects that \
                      an apply creates; upgrade them first";
        return Err(Problem::new(ProblemKind::NotSupported, detail));
    }
    let listed = positions(settings)?;
    if scope.prune && listed.is_empty() {
        let detail = "prune: the input has no objects, so every applied object would be removed; \
                      list at least one object";
        return Err(Problem::new(ProblemKind::Contradiction, detail));
    }
    let before = export::with_sets(fleet)?;
    let is_pruned = |key: &Key, record: &Record| {
        !listed.contains_key(key) && scope.removes(fleet.extension(record))
    };
    let records =
        before.iter().filter_map(|(key, object)| Some((key.clone(), object.record.clone()?)));
    let pruned = records.filter(|(key, record)| is_pruned(key, record)).collect();
    let plan = Plan::new(fleet, write, String::new());
    let mut apply = Apply { plan, fleet, before: &before, listed: &listed, pruned, scope };
    let waiting = Waiting::take(fleet, settings);
    if let (Some(removed), Some(first)) = (apply.pruned.keys().next(), waiting.first()) {
        let detail = format!(
            "prune: {removed} would be removed while {first} waits for a host; join the hosts \
             first, or apply without pruning"
        );
        return Err(Problem::new(ProblemKind::Conflict, detail));
    }
    apply.all(settings)?;
    apply.update_sets()?;

    let changes = export::changes(&before, &export::with_sets(&apply.plan.fleet)?);
    Ok((apply.plan, Report { changes, waiting, listed: listed.into_keys().collect() }))
}

pub struct Report {
    pub changes: BTreeMap<Key, ObjectChangeView>,
    pub waiting: Waiting,
    listed: Vec<Key>,
}

impl Report {
    pub fn view(self, fleet: &Fleet, dry_run: bool) -> ApplyView {
        let Report { changes, waiting: Waiting(waiting), listed } = self;
        let unchanged =
            listed.iter().filter(|it| !changes.contains_key(it) && !waiting.contains_key(it));
        let unchanged = u32::try_from(unchanged.count()).unwrap_or(u32::MAX);
        let waiting = waiting
            .iter()
            .map(|(key, why)| key.change("wait", vec![export::effect("reason", why)]));
        ApplyView {
            cell: show::cell_name(fleet),
            dry_run,
            changes: changes.into_values().chain(waiting).collect(),
            unchanged,
        }
    }
}

/// Returns the path of each object in the request body. Refuses duplicates.
fn positions(settings: &Settings) -> Result<BTreeMap<Key, String>, Problem> {
    let rules = settings.rules.iter().map(|rule| {
        Key::owned(Kind::Rule, rule.endpoint.as_deref().unwrap_or(SYSTEM_ENDPOINT), &rule.name)
    });
    let lists: [Vec<Key>; 9] = [
        settings.clusters.iter().map(|it| Key::named(Kind::Cluster, &it.name)).collect(),
        settings.endpoints.iter().map(|it| Key::named(Kind::Endpoint, &it.name)).collect(),
        settings.volume_stores.iter().map(|it| key(Kind::VolumeStore, it)).collect(),
        settings.volume_schedules.iter().map(|it| key(Kind::VolumeSchedule, it)).collect(),
        settings.container_networks.iter().map(|it| key(Kind::ContainerNetwork, it)).collect(),
        rules.collect(),
        settings.services.iter().map(|it| key(Kind::Service, it)).collect(),
        settings.hosts.iter().map(|it| Key::named(Kind::Host, &it.name)).collect(),
        settings.sign_ins.iter().map(|it| Key::named(Kind::SignIn, &it.name)).collect(),
    ];
    let mut positions = BTreeMap::new();
    for (index, key) in lists.into_iter().flat_map(|list| list.into_iter().enumerate()) {
        let at = format!("{}[{index}]", key.kind.list());
        if let Some(first) = positions.insert(key.clone(), at.clone()) {
            let detail = format!("{key} is also listed at {first}; remove one");
            return Err(Problem::contradiction(at, detail));
        }
    }
    Ok(positions)
}

fn key<T>(kind: Kind, object: &Owned<T>) -> Key {
    Key::owned(kind, &object.endpoint, &object.name)
}

struct Apply<'a> {
    plan: Plan,
    /// The fleet before the apply.
    fleet: &'a Fleet,
    before: &'a Objects,
    listed: &'a BTreeMap<Key, String>,
    pruned: BTreeMap<Key, Record>,
    scope: &'a Scope,
}

impl Apply<'_> {
    fn all(&mut self, settings: &mut Settings) -> Result<(), Problem> {
        self.prune(Kind::Service, remove)?;
        self.clusters(take(&mut settings.clusters))?;
        for Named { name, body } in take(&mut settings.hosts) {
            self.change(&Key::named(Kind::Host, &name), |plan| {
                objects::label_host(plan, &name, body)
            })?;
        }
        self.endpoints(take(&mut settings.endpoints))?;
        self.prune(Kind::SignIn, remove)?;
        for provider in take(&mut settings.sign_ins) {
            self.set(&Key::named(Kind::SignIn, &provider.name), |plan| {
                if let Some(other) = plan.fleet.sign_in().filter(|it| it.name != provider.name) {
                    let detail = format!(
                        "the cell has the provider `{}`; use that name, or prune it",
                        other.name
                    );
                    return Err(Problem::contradiction("name", detail));
                }
                sign_in::set(plan, provider.name, provider.body).map(|()| Record::Cell)
            })?;
        }
        for store in take(&mut settings.volume_stores) {
            self.set(&key(Kind::VolumeStore, &store), |plan| {
                let id = owner(&plan.fleet, &store.endpoint)?;
                let endpoint = plan.fleet.endpoint(id).ok_or_else(|| gone("endpoint"))?;
                let set = volume_stores::set(&plan.fleet, endpoint, &store.name, store.body)?;
                plan.push(set).map(|()| Record::VolumeStore(id, store.name))
            })?;
        }
        for schedule in take(&mut settings.volume_schedules) {
            self.set(&key(Kind::VolumeSchedule, &schedule), |plan| {
                let id = owner(&plan.fleet, &schedule.endpoint)?;
                plan.push(volume_schedules::set(&plan.fleet, id, &schedule.name, schedule.body)?)?;
                Ok(Record::VolumeSchedule(id, schedule.name))
            })?;
        }
        self.networks(take(&mut settings.container_networks))?;
        for rule in take(&mut settings.rules) {
            let endpoint = rule.endpoint.clone().unwrap_or_else(|| SYSTEM_ENDPOINT.to_owned());
            self.set(&Key::owned(Kind::Rule, &endpoint, &rule.name), |plan| {
                let is_system = endpoint == SYSTEM_ENDPOINT;
                let id =
                    if is_system { EndpointId::SYSTEM } else { owner(&plan.fleet, &endpoint)? };
                objects::set_rule(plan, id, rule).map(Record::Rule)
            })?;
        }
        for kind in [Kind::Rule, Kind::VolumeSchedule, Kind::VolumeStore, Kind::Endpoint] {
            self.prune(kind, remove)?;
        }
        // Pruned clusters may be each other's failover clusters.
        self.prune(Kind::Cluster, |plan, record| {
            let &Record::Cluster(cluster) = record else { return Ok(()) };
            plan.push(CommandBody::SetFailoverClusters { cluster, clusters: None })
        })?;
        self.prune(Kind::Cluster, remove)
    }

    fn clusters(&mut self, clusters: Vec<Named<ClusterBody>>) -> Result<(), Problem> {
        for Named { name, body } in &clusters {
            if self.fleet.cluster_named(name).is_none() {
                self.set(&Key::named(Kind::Cluster, name), |plan| {
                    objects::create_cluster(plan, name, body).map(Record::Cluster)
                })?;
            }
        }
        for Named { name, mut body } in clusters {
            body.availability.get_or_insert_default();
            body.cell_balancing.get_or_insert_default();
            body.policy.0.failure_domain.get_or_insert(None);
            self.change(&Key::named(Kind::Cluster, &name), |plan| {
                let id = plan.fleet.cluster_named(&name).ok_or_else(|| gone("cluster"))?.id;
                objects::configure_cluster(plan, id, &body, false)
            })?;
        }
        Ok(())
    }

    fn endpoints(&mut self, endpoints: Vec<Named<EndpointBody>>) -> Result<(), Problem> {
        self.release_ports(&endpoints)?;
        for Named { name, body } in endpoints {
            let key = Key::named(Kind::Endpoint, &name);
            if self.fleet.endpoint_named(&name).is_none() {
                self.set(&key, |plan| {
                    objects::create_endpoint(plan, &name, &body).map(Record::Endpoint)
                })?;
            }
            self.change(&key, |plan| {
                let id = owner(&plan.fleet, &name)?;
                let endpoint = plan.fleet.endpoint(id).ok_or_else(|| gone("endpoint"))?;
                let body = objects::with_defaults(endpoint, body);
                objects::configure_endpoint(plan, id, &body)
            })?;
        }
        Ok(())
    }

    /// Releases the port ranges that the input moves from one endpoint to another.
    fn release_ports(&mut self, endpoints: &[Named<EndpointBody>]) -> Result<(), Problem> {
        let mut wanted: Vec<(&String, PortRange)> = Vec::new();
        for Named { name, body } in endpoints {
            let texts = body.policy.iter().flat_map(|policy| policy.port_ranges.iter().flatten());
            wanted.extend(texts.filter_map(|text| Some((name, text.parse::<PortRange>().ok()?))));
        }
        let fleet = self.fleet;
        for endpoint in fleet.endpoints() {
            let key = Key::named(Kind::Endpoint, &endpoint.name);
            let mut policy = Box::new(endpoint.policy.clone());
            policy.ports.retain(|range| {
                !wanted.iter().any(|(name, it)| **name != endpoint.name && it.overlaps(*range))
            });
            let is_managed = self.listed.contains_key(&key) || self.pruned.contains_key(&key);
            if is_managed && *policy != endpoint.policy {
                let (endpoint, image_store) = (endpoint.id, endpoint.image_store);
                let set = CommandBody::SetEndpointPolicy { endpoint, policy, image_store };
                self.change(&key, |plan| plan.push(set))?;
            }
        }
        Ok(())
    }

    /// A network cannot change, so it is removed and created again. All removals come first,
    /// because they free subnets.
    fn networks(&mut self, networks: Vec<Owned<ContainerNetworkRequest>>) -> Result<(), Problem> {
        self.prune(Kind::ContainerNetwork, remove)?;
        let mut missing = Vec::new();
        for network in networks {
            let key = key(Kind::ContainerNetwork, &network);
            let new = self.change(&key, |plan| {
                let owner = owner(&plan.fleet, &network.endpoint)?;
                let id = NetworkId::from_bytes(plan.write.derive(&format!("id of {key}")));
                let new = container_networks::new_network(id, &network.name, network.body)?;
                if let Some(existing) = plan.fleet.network_named(owner, &network.name) {
                    let id = existing.id;
                    match container_networks::check_same(existing, &new) {
                        Ok(()) => return Ok(None),
                        Err(problem) if problem.kind == ProblemKind::NameTaken => {
                            return Err(problem.at("name"));
                        }
                        Err(_) => {
                            plan.push(CommandBody::RemoveNetwork { id }).map_err(|problem| {
                                let detail = format!(
                                    "its settings differ, so it must be replaced, but {problem}"
                                );
                                Problem { detail, ..problem }.at("name")
                            })?
                        }
                    }
                }
                Ok(Some((owner, new)))
            })?;
            missing.extend(new.map(|new| (key, new)));
        }
        for (key, (owner, new)) in missing {
            let record = Record::Network(new.id);
            self.set(&key, |plan| objects::create_network(plan, owner, new).map(|()| record))?;
        }
        Ok(())
    }

    /// Plans the commands that create or replace an object. Marks the object as applied if it is
    /// new, or if it replaces a marked object.
    fn set(
        &mut self,
        key: &Key,
        commands: impl FnOnce(&mut Plan) -> Result<Record, Problem>,
    ) -> Result<(), Problem> {
        let (fleet, scope) = (self.fleet, self.scope);
        let old =
            self.before.get(key).and_then(|it| it.record.as_ref()).map(|it| fleet.extension(it));
        self.change(key, |plan| {
            let record = commands(plan)?;
            // Only an apply creates a provider, and only a prune removes it.
            if old.is_some_and(|it| !it.applied()) && key.kind != Kind::SignIn {
                return Ok(());
            }
            plan.push(scope.mark(record, old.map(|it| it.applied_sets()).unwrap_or_default(), true))
        })
    }

    /// Adds the listed objects to the set. A prune takes the others out of it.
    fn update_sets(&mut self) -> Result<(), Problem> {
        let scope = self.scope;
        for (key, object) in self.before.iter().filter(|_| scope.set.is_some()) {
            let Some(record) = object.record.clone() else { continue };
            let now = self.plan.fleet.extension(&record);
            if now.applied() {
                let mark = scope.mark(record, now.applied_sets(), self.listed.contains_key(key));
                self.change(key, |plan| plan.push(mark))?;
            }
        }
        Ok(())
    }

    /// Plans commands for an object, and locates their problems in the request body.
    fn change<T>(
        &mut self,
        key: &Key,
        commands: impl FnOnce(&mut Plan) -> Result<T, Problem>,
    ) -> Result<T, Problem> {
        self.plan.object = key.to_string();
        commands(&mut self.plan).map_err(|mut problem| {
            if problem.kind == ProblemKind::RollCall {
                return problem;
            }
            let is_hardware = |kind: &str| problem.detail.contains(&format!("no {kind} `"));
            if is_hardware("host") || is_hardware("datastore") {
                problem.detail.push_str("; check the name, or join the host first");
            }
            match self.listed.get(key) {
                Some(at) => within(at, problem),
                None => Problem { detail: format!("cannot prune {key}: {problem}"), ..problem },
            }
        })
    }

    fn prune(
        &mut self,
        kind: Kind,
        commands: fn(&mut Plan, &Record) -> Result<(), Problem>,
    ) -> Result<(), Problem> {
        for (key, record) in self.pruned.clone().iter().filter(|(key, _)| key.kind == kind) {
            self.change(key, |plan| commands(plan, record))?;
        }
        Ok(())
    }
}

fn remove(plan: &mut Plan, record: &Record) -> Result<(), Problem> {
    let command = match record.clone() {
        Record::Cluster(cluster) => {
            check_unnamed(&plan.fleet, cluster)?;
            CommandBody::RemoveCluster { cluster }
        }
        Record::Endpoint(id) => {
            check_empty(&plan.fleet, id)?;
            CommandBody::RemoveEndpoint { id }
        }
        Record::Rule(id) => CommandBody::RemoveRule { id },
        Record::Network(id) => CommandBody::RemoveNetwork { id },
        Record::VolumeStore(endpoint, label) => {
            CommandBody::SetVolumeStore { endpoint, label, store: None }
        }
        Record::VolumeSchedule(endpoint, name) => {
            CommandBody::SetVolumeSchedule { endpoint, name, schedule: None }
        }
        Record::Service(id) => CommandBody::Service(Box::new(ServiceCommand::Remove { id })),
        Record::Cell => sign_in::command(None),
        // An apply never creates these.
        Record::ContainerVm(_) | Record::Host(_) | Record::Datastore(_) | Record::Volume(_) => {
            return Ok(());
        }
    };
    plan.push(command)
}

/// Refuses a cluster that a rule or a default volume store refers to by name. `RemoveCluster`
/// refuses only references by id.
fn check_unnamed(fleet: &Fleet, id: ClusterId) -> Result<(), Problem> {
    let name = &fleet.cluster(id).ok_or_else(|| gone("cluster"))?.name;
    let rules = fleet.rules().filter(|rule| {
        matches!(&rule.spec.kind, RuleKind::Hosts { within, .. } if within.clusters.contains(name))
    });
    let label = default_store_of(name);
    let owners = fleet.endpoints().filter(|it| fleet.volume_store(it.id, &label).is_some());
    let stores = owners.map(|it| format!("volume store {}/{label}", it.name));
    let mut users = rules.map(|it| format!("rule {}", it.name)).chain(stores);
    let Some(user) = users.next() else { return Ok(()) };
    let detail = format!("{user} names it; remove that first, or list the cluster");
    Err(Problem::new(ProblemKind::InUse, detail))
}

/// Refuses an endpoint with objects that `RemoveEndpoint` would remove with it. The command itself
/// refuses an endpoint with other objects.
fn check_empty(fleet: &Fleet, id: EndpointId) -> Result<(), Problem> {
    let stores = fleet.volume_stores(id).map(|(label, _)| format!("volume store {label}"));
    let schedules = fleet.volume_schedules().filter(|(owner, _, _)| *owner == id);
    let schedules = schedules.map(|(_, name, _)| format!("volume schedule {name}"));
    let tokens = fleet.tokens().filter(|token| token.meta.endpoint == id && !token.is_session());
    let tokens = tokens.map(|token| format!("token {}", token.name));
    let grants =
        fleet.sign_in().into_iter().flat_map(|it| &it.groups).filter(|it| it.endpoint == id);
    let groups = grants.map(|it| format!("the sign-in group {}", it.group));
    let Some(object) = stores.chain(schedules).chain(tokens).chain(groups).next() else {
        return Ok(());
    };
    let detail = format!("it still has {object}; remove that first, or list the endpoint");
    Err(Problem::new(ProblemKind::InUse, detail))
}
