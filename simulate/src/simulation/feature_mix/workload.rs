//! Random demands, labels, rules, container VMs and services.

use super::Violation;
use super::cell::Cell;
use super::features::Feature;
use super::topology::{FAST, GPU, SSD};
use crate::simulation::fixture;
use crate::synthetic;
use berth_model::command::{NewContainer, NewRule, NewVolume};
use berth_model::file_disk;
use berth_model::placement::rule::{DatastoreSelector, HostSelector, Term};
use berth_model::service::{
    Constraint, FailureAction, RestartCondition, ServiceSpec, TaskPlacement, TaskRestart, Template,
    UpdateOrder, UpdatePolicy,
};
use berth_model::shared_volume::SHARED_OPTION;
use berth_model::volume::Mount;
use berth_model::{
    Bytes, CommandBody, ContainerId, ContainerSpec, Demand, EndpointId, HealthCheck, MilliCpus,
    Permille, PlacementSpec, Protocol, PublishedPort, RestartPolicy, RuleId, RuleKind, RuleSpec,
    Scope, Selector, Strength, VolumeId, VolumeMount, VolumePlace,
};
use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::Arc;

pub const TENANTS: [EndpointId; 2] =
    [EndpointId::from_bytes([1; 16]), EndpointId::from_bytes([2; 16])];
/// Label that records how a reservation was made: `reservation` or `gang`.
pub const ORIGIN: &str = "origin";
/// Label of the tasks of a bad template.
pub const BAD: &str = "bad";
const APPS: [&str; 2] = ["db", "web"];
const HA_LABELS: [(&str, &str); 6] = [
    ("berth.ha", "off"),
    ("berth.ha", "exactly-one"),
    ("berth.ha.delta", "kept"),
    ("berth.ha.delta", "expendable"),
    ("berth.ha.move", "cold"),
    ("berth.ha.move", "never"),
];

/// Returns true with this probability if the seed has `feature` enabled.
fn uses(cell: &mut Cell, feature: Feature, permille: u32) -> bool {
    cell.features.has(feature) && cell.rng.permille(permille)
}

pub fn tenant(cell: &mut Cell) -> EndpointId {
    TENANTS[usize::from(cell.rng.permille(250))]
}

/// Moves a random container VM to another app, or out of all apps.
pub fn relabel(cell: &mut Cell) -> Result<(), Violation> {
    let fleet = Arc::clone(&cell.fleet);
    let Some(id) = cell.pick(fleet.containers().map(|vm| vm.id)) else { return Ok(()) };
    let app = APPS.get(cell.rng.within(0..3) as usize).map(|it| (*it).to_owned());
    let labels = BTreeMap::from([("app".to_owned(), app)]);
    cell.apply(CommandBody::LabelContainer { id, labels, in_spec: true }).map(drop)
}

pub fn placement_spec(cell: &mut Cell) -> PlacementSpec {
    let fleet = Arc::clone(&cell.fleet);
    let machine = Bytes::mib(512 << cell.rng.within(0..3));
    let mut demand = Demand {
        cpu: MilliCpus(500 << cell.rng.within(0..3)),
        memory: Bytes(machine.0 / 2),
        machine_memory: Some(machine),
        memory_reservation: if cell.rng.permille(150) { machine } else { Bytes::ZERO },
        disk: Bytes::gib(1),
        ..Demand::default()
    };
    // Derive a request's host, cluster and datastore pins from one host, so that the pins are
    // consistent.
    if let Some(host) = cell.pick(fleet.hosts()) {
        demand.host = uses(cell, Feature::HostPin, 150).then_some(host.id);
        demand.cluster = uses(cell, Feature::ClusterPin, 250).then_some(host.cluster);
        if uses(cell, Feature::DatastorePin, 250) {
            demand.datastore = cell.pick(host.facts.datastores.keys().copied());
        }
    }
    if uses(cell, Feature::HostLabels, 300) {
        demand.host_labels.insert(FAST.0.to_owned(), FAST.1.to_owned());
    }
    if uses(cell, Feature::NamedResources, 300) {
        demand.resources.insert(GPU.to_owned(), 1);
    }
    demand.numa = uses(cell, Feature::Numa, 300).then(|| cell.rng.within(1..3) as u8);
    if uses(cell, Feature::Priority, 600) {
        demand.priority = cell.rng.within(0..5) as i16 - 2;
    }
    let app = ("app", APPS[cell.rng.within(0..2) as usize]);
    let shard = ("shard", if cell.rng.permille(500) { "1" } else { "2" });
    let ha = uses(cell, Feature::HaLabels, 400).then(|| cell.pick(HA_LABELS)).flatten();
    let labels = [app, shard].into_iter().chain(ha);
    PlacementSpec { demand, labels: labels.map(|(k, v)| (k.to_owned(), v.to_owned())).collect() }
}

/// Returns a container VM with this demand and these labels. It may get a new volume or a shared
/// volume.
pub fn container(
    cell: &mut Cell,
    owner: EndpointId,
    PlacementSpec { demand, labels }: PlacementSpec,
) -> Result<NewContainer, Violation> {
    let restart = if cell.rng.permille(400) { RestartPolicy::Always } else { RestartPolicy::No };
    let mut volumes = Vec::new();
    for (feature, is_shared) in [(Feature::Volume, false), (Feature::FileServer, true)] {
        if uses(cell, feature, 250) {
            volumes.extend(volume(cell, owner, &demand, is_shared)?.map(mount));
        }
    }
    let plain = fixture::spec(false, Vec::new(), restart);
    let spec = ContainerSpec { image: synthetic::IMAGE, demand, labels, volumes, ..plain };
    let id = ContainerId::random(cell.rng.source());
    let name = format!("vm-{}", id.short());
    Ok(NewContainer { id, name, spec, labels: BTreeMap::new(), reservation: None })
}

/// Returns a new volume, or an existing shared volume. Returns `None` if the cell refuses to create
/// the volume.
fn volume(
    cell: &mut Cell,
    owner: EndpointId,
    demand: &Demand,
    is_shared: bool,
) -> Result<Option<VolumeId>, Violation> {
    let fleet = Arc::clone(&cell.fleet);
    let mut existing = fleet.volumes().filter(|it| it.is_shared() && it.endpoint() == owner);
    if let Some(volume) = existing.next().filter(|_| is_shared) {
        return Ok(Some(volume.id));
    }
    let host = demand.host.and_then(|id| fleet.host(id)).or(cell.pick(fleet.hosts()));
    let Some((datastore, facts)) = cell.pick(host.into_iter().flat_map(|it| &it.facts.datastores))
    else {
        return Ok(None);
    };
    let id = VolumeId::random(cell.rng.source());
    let options = is_shared.then(|| (SHARED_OPTION.to_owned(), true.to_string()));
    // Every second shared volume is a file disk, which its first container attaches and exports.
    let is_file_disk = is_shared && fleet.index().is_multiple_of(2);
    let prefix = if is_file_disk { file_disk::NAME_PREFIX } else { "volume-" };
    let directory =
        is_file_disk.then(|| (file_disk::DIRECTORY_OPTION.to_owned(), format!("/{id}")));
    let new = NewVolume {
        id,
        name: format!("{prefix}{}", fleet.index()),
        store: facts.name.clone(),
        place: VolumePlace::Disk { datastore: *datastore, folder: "volumes".to_owned() },
        size: Bytes::gib(1),
        options: options.into_iter().chain(directory).collect(),
        labels: BTreeMap::new(),
        anonymous: false,
        epoch: None,
        snapshots: Vec::new(),
    };
    Ok(cell.apply_as(owner, CommandBody::CreateVolume(Box::new(new)))?.ok().map(|_| id))
}

fn mount(volume: VolumeId) -> String {
    let mount = VolumeMount {
        alias: None,
        volume,
        path: format!("/{volume}"),
        read_only: false,
        copy: true,
        keep: false,
        link: None,
        subpath: String::new(),
        found: None,
    };
    Mount::Volume(mount).text()
}

/// Returns a service's template, and the container spec of its tasks.
pub fn template(cell: &mut Cell, id: u64) -> (Template, ContainerSpec) {
    let PlacementSpec { demand, mut labels } = placement_spec(cell);
    if cell.rng.permille(400) {
        labels.insert("berth.ha.move".to_owned(), "cold".to_owned());
    }
    let is_bad = cell.rng.permille(300);
    if is_bad {
        labels.insert(BAD.to_owned(), String::new());
    }
    let health = (is_bad || cell.rng.permille(500)).then(|| {
        Box::new(HealthCheck {
            command: vec!["true".to_owned()],
            interval_ms: 1000,
            timeout_ms: 1000,
            start_period_ms: 0,
            start_interval_ms: 1000,
            retries: 1,
        })
    });
    let plain = fixture::spec(false, Vec::new(), RestartPolicy::No);
    let spec = ContainerSpec { image: synthetic::IMAGE, demand, labels, health, ..plain };
    let condition = match cell.rng.within(0..6) {
        0 => RestartCondition::Never,
        1 => RestartCondition::OnFailure,
        _ => RestartCondition::Always,
    };
    let (delay_ms, max_attempts) = (cell.rng.within(0..2000), cell.rng.permille(200).then_some(2));
    let template = Template {
        id,
        image: spec.image,
        image_reference: spec.image_reference.clone(),
        request: String::new(),
        networks: Vec::new(),
        secrets: Vec::new(),
        placement: task_placement(cell),
        restart: TaskRestart { condition, delay_ms, max_attempts, window_ms: None },
    };
    (template, spec)
}

fn task_placement(cell: &mut Cell) -> TaskPlacement {
    let mut placement = TaskPlacement::default();
    if uses(cell, Feature::HostRule, 300) {
        let labels = Selector { terms: vec![Term::Exists(FAST.0.to_owned())] };
        let hosts = HostSelector { labels, ..HostSelector::default() };
        placement.constraints.push(Constraint { hosts, not: cell.rng.permille(300) });
    }
    if uses(cell, Feature::ClusterScope, 300) {
        placement.spread.push(Scope::Cluster);
    }
    if uses(cell, Feature::RackScope, 300) {
        placement.spread.push(Scope::Domain("rack".to_owned()));
    }
    placement.max_per_host = uses(cell, Feature::AtMost, 300).then(|| cell.rng.within(1..3) as u32);
    placement
}

pub fn service_spec(cell: &mut Cell, name: &str, template: Arc<Template>) -> ServiceSpec {
    // Only the tasks of a service with a frontend are drained before they stop.
    let (protocol, address) = (Protocol::Tcp, Ipv4Addr::UNSPECIFIED);
    let ports = vec![PublishedPort { protocol, port: 80, address, among: (0, 0), taken: 0 }];
    ServiceSpec {
        name: name.to_owned(),
        labels: BTreeMap::new(),
        replicas: cell.rng.within(1..5) as u32,
        min_ready: cell.rng.permille(400).then(|| cell.rng.within(0..5) as u32),
        drain_ms: cell.rng.within(0..3) * 1000,
        template,
        update: update_policy(cell),
        rollback: update_policy(cell),
        ports,
        has_virtual_ip: true,
        document: String::new(),
    }
}

fn update_policy(cell: &mut Cell) -> UpdatePolicy {
    let actions = [FailureAction::Pause, FailureAction::Continue, FailureAction::RollBack];
    let rng = &mut cell.rng;
    UpdatePolicy {
        parallelism: rng.within(0..3) as u32,
        delay_ms: rng.within(0..2) * 2000,
        monitor_ms: rng.within(0..3) * 1000,
        max_failure_ratio: Permille(if rng.permille(250) { 500 } else { 0 }),
        on_failure: actions[rng.within(0..3) as usize],
        order: if rng.permille(500) { UpdateOrder::StartFirst } else { UpdateOrder::StopFirst },
    }
}

/// Returns a random rule, or `None` if the seed has no kind of rule enabled.
pub fn rule(cell: &mut Cell) -> Option<NewRule> {
    let features = cell.features;
    let scopes = [
        (Feature::HostScope, Scope::Host),
        (Feature::RackScope, Scope::Domain("rack".to_owned())),
        (Feature::ZoneScope, Scope::Domain("zone".to_owned())),
        (Feature::ClusterScope, Scope::Cluster),
        (Feature::DatastoreScope, Scope::Datastore),
    ];
    let scope = cell.pick(scopes.into_iter().filter(|(feature, _)| features.has(*feature)));
    let scope = || scope.clone().map_or(Scope::Host, |(_, scope)| scope);
    let (peers, not) = (selector(cell), cell.rng.permille(300));
    let unless_same = cell.rng.permille(300).then(|| "shard".to_owned());
    let labels = Selector { terms: vec![Term::Exists(FAST.0.to_owned())] };
    let hosts = HostSelector { labels, ..HostSelector::default() };
    let stores = DatastoreSelector { class: Some(SSD.to_owned()), ..DatastoreSelector::default() };
    let [count, max_skew] = [2..6, 1..3].map(|range| cell.rng.within(range) as u32);
    let kinds = [
        (Feature::Together, RuleKind::Together { scope: scope() }),
        (Feature::Apart, RuleKind::Apart { scope: scope(), unless_same }),
        (Feature::AtMost, RuleKind::AtMost { scope: scope(), count }),
        (Feature::Spread, RuleKind::Spread { scope: scope(), max_skew }),
        (Feature::Near, RuleKind::Near { scope: scope(), with: peers.clone() }),
        (Feature::Away, RuleKind::Away { scope: scope(), from: peers }),
        (Feature::HostRule, RuleKind::Hosts { within: hosts, not }),
        (Feature::DatastoreRule, RuleKind::Datastores { within: stores, not }),
    ];
    let (_, kind) = cell.pick(kinds.into_iter().filter(|(feature, _)| features.has(*feature)))?;
    let strength = match uses(cell, Feature::PreferredRule, 400) {
        true => Strength::Preferred { weight: cell.rng.within(1..100) as u16 },
        false => Strength::Required,
    };
    let each = cell.rng.permille(250).then(|| "shard".to_owned());
    Some(NewRule {
        id: RuleId::random(cell.rng.source()),
        name: format!("rule-{}", cell.fleet.index()),
        spec: RuleSpec { selector: selector(cell), each, strength, kind },
        labels: BTreeMap::new(),
    })
}

fn selector(cell: &mut Cell) -> Selector {
    let terms = match cell.rng.within(0..10) as usize {
        // An empty selector matches every container VM, including file servers.
        0 => Vec::new(),
        1 => vec![Term::Exists("app".to_owned())],
        choice => {
            vec![Term::In("app".to_owned(), [APPS[usize::from(choice > 6)].to_owned()].into())]
        }
    };
    Selector { terms }
}
