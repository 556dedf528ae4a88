//! The settings of a fleet in the form that an apply takes, and the difference between two fleets.

use super::bodies::{ClusterBody, EndpointBody, Named, Owned, StoreBody};
use crate::errors::{Problem, ProblemKind};
use crate::{container_networks, show};
use berth_model::service::ServiceSpec;
use berth_model::view::{
    AvailabilityPolicyView, ContainerNetworkRequest, FieldChangeView, ObjectChangeView,
    RuleRequest, RuleView, VolumeScheduleRequest,
};
use berth_model::{Endpoint, EndpointId, Record, ServiceId};
use berth_scheduler::Fleet;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    Cluster,
    Host,
    Endpoint,
    VolumeStore,
    VolumeSchedule,
    ContainerNetwork,
    Rule,
    Service,
    SignIn,
}

impl Kind {
    const fn name(self) -> &'static str {
        match self {
            Kind::Cluster => "cluster",
            Kind::Host => "host",
            Kind::Endpoint => "endpoint",
            Kind::VolumeStore => "volume-store",
            Kind::VolumeSchedule => "volume-schedule",
            Kind::ContainerNetwork => "container-network",
            Kind::Rule => "rule",
            Kind::Service => "service",
            Kind::SignIn => "sign-in",
        }
    }

    /// Returns the name of the kind's list in [`super::bodies::Settings`].
    pub fn list(self) -> String {
        format!("{}s", self.name().replace('-', "_"))
    }
}

/// Identifies an object across cells.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Key {
    pub kind: Kind,
    /// `endpoint/name` if the object has an owner.
    name: String,
}

impl Key {
    pub fn change(&self, action: &str, fields: Vec<FieldChangeView>) -> ObjectChangeView {
        ObjectChangeView {
            action: action.to_owned(),
            kind: self.kind.name().to_owned(),
            name: self.name.clone(),
            fields,
        }
    }

    pub fn named(kind: Kind, name: &str) -> Key {
        Key { kind, name: name.to_owned() }
    }

    pub fn owned(kind: Kind, endpoint: &str, name: &str) -> Key {
        Key { kind, name: format!("{endpoint}/{name}") }
    }
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.kind.name(), self.name)
    }
}

#[derive(PartialEq)]
pub struct Object {
    /// `None` for a host, which an apply neither creates nor removes.
    pub record: Option<Record>,
    settings: Value,
}

impl Object {
    pub fn show_sets(&mut self, sets: BTreeSet<String>) {
        if !sets.is_empty() {
            self.settings["sets"] = json!(sets);
        }
    }
}

/// Adds the sets of each object to its settings, so that a plan shows their changes.
pub fn with_sets(fleet: &Fleet) -> Result<Objects, Problem> {
    let mut all = objects(fleet)?;
    for object in all.values_mut() {
        let sets = object.record.as_ref().map(|it| fleet.extension(it).applied_sets());
        object.show_sets(sets.unwrap_or_default());
    }
    Ok(all)
}

/// Returns an effect of a change that is not a setting.
pub fn effect(field: &str, text: &str) -> FieldChangeView {
    FieldChangeView { field: field.to_owned(), before: None, after: Some(json!(text).to_string()) }
}

pub type Objects = BTreeMap<Key, Object>;

/// Returns the objects that have settings. Omits endpoints that are being deleted, the rules of
/// services, and the services that no apply created.
pub fn objects(fleet: &Fleet) -> Result<Objects, Problem> {
    let mut all = Objects::new();
    for cluster in fleet.clusters() {
        let mut view = json!(show::cluster(fleet, cluster));
        view["availability"] =
            json!(AvailabilityPolicyView::of(fleet.availability_policy(cluster.id)));
        let object = object::<Named<ClusterBody>>(Record::Cluster(cluster.id), view)?;
        all.insert(Key::named(Kind::Cluster, &cluster.name), object);
    }
    for host in fleet.hosts() {
        let settings = json!({"name": host.facts.name, "labels": host.meta.labels});
        all.insert(Key::named(Kind::Host, &host.facts.name), Object { record: None, settings });
    }
    if let Some(own) = fleet.sign_in() {
        let settings =
            json!(Named { name: own.name.clone(), body: super::sign_in::export(fleet, own) });
        all.insert(
            Key::named(Kind::SignIn, &own.name),
            Object { record: Some(Record::Cell), settings },
        );
    }
    add_rules(fleet, EndpointId::SYSTEM, &mut all);
    for endpoint in fleet.endpoints().filter(|endpoint| !endpoint.deleting) {
        add_endpoint(fleet, endpoint, &mut all)?;
        add_rules(fleet, endpoint.id, &mut all);
    }
    for (id, name, schedule) in fleet.volume_schedules() {
        let Some(endpoint) = fleet.endpoint(id).filter(|it| !it.deleting) else { continue };
        let view = owned(endpoint, name, json!(show::volume_schedule(name, schedule)));
        let record = Record::VolumeSchedule(id, name.to_owned());
        let object = object::<Owned<VolumeScheduleRequest>>(record, view)?;
        all.insert(Key::owned(Kind::VolumeSchedule, &endpoint.name, name), object);
    }
    Ok(all)
}

fn add_endpoint(fleet: &Fleet, endpoint: &Endpoint, all: &mut Objects) -> Result<(), Problem> {
    let (id, view) = (endpoint.id, json!(show::endpoint(fleet, endpoint)));
    let own = object::<Named<EndpointBody>>(Record::Endpoint(id), view)?;
    all.insert(Key::named(Kind::Endpoint, &endpoint.name), own);
    for (label, store) in fleet.volume_stores(id) {
        let store = show::volume_store(fleet, id, label, store);
        let mut view = owned(endpoint, label, json!(store));
        if store.nfs.is_some() {
            view["capacity_bytes"] = Value::Null;
        }
        let object = object::<Owned<StoreBody>>(Record::VolumeStore(id, label.to_owned()), view)?;
        all.insert(Key::owned(Kind::VolumeStore, &endpoint.name, label), object);
    }
    for network in fleet.networks_of(id).filter(|network| network.outer.is_some()) {
        let view = owned(endpoint, &network.name, json!(container_networks::view(fleet, network)));
        let object = object::<Owned<ContainerNetworkRequest>>(Record::Network(network.id), view)?;
        all.insert(Key::owned(Kind::ContainerNetwork, &endpoint.name, &network.name), object);
    }
    // Another service may have settings that only the Docker API can express.
    let is_applied = |id: ServiceId| fleet.extension(&Record::Service(id)).applied();
    for stored in fleet.services_of(id).filter(|it| is_applied(it.id)) {
        let key = Key::owned(Kind::Service, &endpoint.name, stored.name());
        all.insert(key, service(fleet, id, stored.id, &stored.spec)?);
    }
    Ok(())
}

pub fn service(
    fleet: &Fleet,
    owner: EndpointId,
    id: ServiceId,
    spec: &ServiceSpec,
) -> Result<Object, Problem> {
    let mut settings = json!(show::service_spec(fleet, owner, spec).map_err(|error| {
        Problem::new(ProblemKind::Conflict, format!("service {}: {error}", spec.name))
    })?);
    settings["endpoint"] = json!(show::endpoint_name(fleet, owner));
    settings["name"] = json!(spec.name);
    Ok(Object { record: Some(Record::Service(id)), settings })
}

fn add_rules(fleet: &Fleet, owner: EndpointId, all: &mut Objects) {
    for stored in fleet.rules_of(owner).filter(|rule| fleet.service_of_rule(rule.id).is_none()) {
        let RuleView { name, meta, select, each, weight, rule, .. } =
            show::rule(fleet, stored, false);
        let key = Key::owned(Kind::Rule, &meta.endpoint, &name);
        let endpoint = (owner != EndpointId::SYSTEM).then_some(meta.endpoint);
        let request =
            RuleRequest { name, endpoint, labels: meta.labels, select, each, weight, rule };
        all.insert(key, Object { record: Some(Record::Rule(stored.id)), settings: json!(request) });
    }
}

fn owned(endpoint: &Endpoint, name: &str, mut view: Value) -> Value {
    view["endpoint"] = json!(endpoint.name);
    view["name"] = json!(name);
    view
}

/// Reduces a view to the members of the body `T`.
fn object<T: Serialize + DeserializeOwned>(record: Record, view: Value) -> Result<Object, Problem> {
    let settings = serde_json::from_value::<T>(view).and_then(serde_json::to_value);
    let failed = |error: serde_json::Error| {
        Problem::new(ProblemKind::Internal, format!("cannot export the settings: {error}"))
    };
    Ok(Object { record: Some(record), settings: settings.map_err(failed)? })
}

/// Groups the objects into the lists of [`super::bodies::Settings`].
pub fn document(objects: Objects) -> BTreeMap<String, Vec<Value>> {
    let mut lists: BTreeMap<String, Vec<Value>> = BTreeMap::new();
    let is_set =
        |(key, it): &(Key, Object)| key.kind != Kind::Host || it.settings["labels"] != json!({});
    for (key, object) in objects.into_iter().filter(is_set) {
        lists.entry(key.kind.list()).or_default().push(object.settings);
    }
    lists
}

pub fn changes(before: &Objects, after: &Objects) -> BTreeMap<Key, ObjectChangeView> {
    let keys: BTreeSet<&Key> = before.keys().chain(after.keys()).collect();
    let change = |key: &Key| {
        let (old, new) = (before.get(key), after.get(key));
        let action = match (old, new) {
            _ if old == new => return None,
            (None, _) => "create",
            (_, None) => "remove",
            (Some(old), Some(new)) if old.record != new.record => "replace",
            (Some(_), Some(_)) => "update",
        };
        let (old, new) = (fields(old), fields(new));
        let names: BTreeSet<&String> = old.keys().chain(new.keys()).collect();
        let changed = names.into_iter().map(|field| FieldChangeView {
            field: field.clone(),
            before: old.get(field).cloned(),
            after: new.get(field).cloned(),
        });
        let view =
            key.change(action, changed.filter(|field| field.before != field.after).collect());
        Some((key.clone(), view))
    };
    keys.into_iter().filter_map(change).collect()
}

/// Returns an object's settings as JSON text, by field path.
fn fields(object: Option<&Object>) -> BTreeMap<String, String> {
    let members = object.and_then(|object| object.settings.as_object()).into_iter().flatten();
    let mut pending: Vec<(String, &Value)> = members
        .filter(|(name, _)| !["name", "endpoint"].contains(&name.as_str()))
        .map(|(name, value)| (name.clone(), value))
        .collect();
    let mut fields = BTreeMap::new();
    while let Some((path, value)) = pending.pop() {
        if let Value::Object(members) = value {
            pending.extend(members.iter().map(|(name, value)| (format!("{path}.{name}"), value)));
        } else {
            fields.insert(path, value.to_string());
        }
    }
    fields
}
