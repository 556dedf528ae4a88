//! The initial state of the outage simulation: hosts in two racks, rules, volumes, and container VMs
//! that cover all label settings. `layout` chooses the clusters and datastores.

use super::super::fixture as first;
use super::super::rng::SimRng;
use super::layout::{
    CELL_WIDE, FIRST_LOCAL, Layout, cluster_id, cluster_name, datastore_id, shared_in,
};
use super::tenants::{Request, SECOND_TENANT};
use crate::cell::{self, ENDPOINT, ENDPOINT_NAME};
use crate::synthetic;
use berth_model::availability::{
    AvailabilityPolicy, BalancingGoal, BalancingMode, FENCES_LABEL, FENCES_WEAK, IsolationResponse,
};
use berth_model::cluster::host::DatastoreFacts;
use berth_model::command::{Bootstrap, CommandBody, NewContainer, NewRule, NewVolume};
use berth_model::endpoint::EndpointDefaults;
use berth_model::migration::MIGRATES_LABEL;
use berth_model::placement::rule::{HostSelector, Term};
use berth_model::volume::{KNOWN, StorePlace, VOLUMES_LABEL, default_store_of};
use berth_model::{
    Bytes, CellId, ContainerId, ContainerSpec, DatastoreId, EndpointId, FeatureLevel, HostFacts,
    MilliCpus, Resources, RestartPolicy, RuleId, RuleKind, RuleSpec, Scope, Selector, Strength,
    VolumeId, VolumeMount, VolumePlace, VolumeStore,
};
use std::collections::BTreeMap;
use std::ops::Range;

const RACK: &str = "rack";
/// The label by which placement rules select container VMs.
const KIND: &str = "kind";
/// Label of the container VMs that compete for the same volume.
pub const SHARES: &str = "shares";

/// The labels of each container VM, and the number of the volume that it writes.
const KINDS: [(&str, Option<u8>); 15] = [
    ("kind=apart", Some(0)),
    ("kind=apart berth.ha=exactly-one berth.ha.isolation=leave", None),
    ("kind=apart berth.ha.move=cold", None),
    ("kind=pair", Some(1)),
    ("kind=pair berth.ha.after=vm-0", None),
    ("kind=racked berth.ha.isolation=power-off", None),
    ("kind=racked", Some(2)),
    ("kind=bound berth.ha=exactly-one berth.ha.move=cold", None),
    ("kind=homely", None),
    ("berth.ha.isolation=leave", None),
    ("shares=yes", Some(3)),
    ("shares=yes berth.ha.move=never", Some(3)),
    ("berth.ha=exactly-one", None),
    ("berth.ha.delta=expendable", None),
    ("berth.ha.delta=expendable berth.ha.move=cold", None),
];
/// The numbers of the first tenant's container VMs.
pub const VMS: Range<usize> = 0..12;
/// The numbers of the second tenant's container VMs, which exist only in a cell with several
/// clusters.
pub const SECOND_TENANTS_VMS: Range<usize> = VMS.end..KINDS.len();

pub fn host(number: u32, layout: &Layout) -> HostFacts {
    let capacity = Resources { cpu: MilliCpus::whole(4), memory: Bytes::gib(4) };
    let mut facts = cell::facts(format!("host-{number}"), capacity, Bytes::ZERO);
    facts.cluster = cluster_name(layout.cluster_of(number as usize));
    for position in layout.mounts(cell::host_id(number)) {
        let (capacity, class, labels) = (Bytes::gib(100), String::new(), BTreeMap::new());
        let name =
            format!("{}-{position}", if position < FIRST_LOCAL { "shared" } else { "local" });
        let datastore = DatastoreFacts { name, capacity, free: capacity, class, labels };
        facts.datastores.insert(datastore_id(position), datastore);
    }
    let labels = [
        (FENCES_LABEL, FENCES_WEAK),
        (MIGRATES_LABEL, "simulated"),
        (VOLUMES_LABEL, KNOWN),
        (berth_model::recovery::KEEPS_DISKS_LABEL, KNOWN),
    ];
    facts.labels.extend(labels.map(|(label, value)| (label.to_owned(), value.to_owned())));
    facts.supply.domain = vec![(RACK.to_owned(), format!("rack-{}", number % 2))];
    facts
}

pub fn bootstrap_command(layout: &Layout) -> CommandBody {
    let cluster = |number| (cluster_id(number), cluster_name(number), first::policy());
    let endpoint = |(id, name): (_, &str)| (id, name.to_owned(), EndpointDefaults::default());
    let bootstrap = Bootstrap {
        cell: CellId::from_bytes([1; 16]),
        clusters: (0..layout.clusters).map(cluster).collect(),
        endpoints: tenants(layout).map(endpoint).collect(),
    };
    CommandBody::FoundCell { bootstrap, level: FeatureLevel::NEWEST }
}

pub fn tenants(layout: &Layout) -> impl Iterator<Item = (EndpointId, &'static str)> + use<> {
    let second = layout.is_multi_cluster().then_some((SECOND_TENANT, "second"));
    [(ENDPOINT, ENDPOINT_NAME)].into_iter().chain(second)
}

/// Returns the requests that create each tenant's image and the first tenant's volume stores. Hosts
/// must have reported the datastores first.
pub fn images_and_stores(layout: &Layout) -> Vec<Request> {
    let mut requests = Vec::new();
    for (datastore, label) in stores(layout) {
        let image = CommandBody::RecordImage(Box::new(synthetic::image(datastore)));
        requests.extend(tenants(layout).map(|(tenant, _)| (tenant, image.clone())));
        let place = StorePlace::Datastore { datastore, folder: ENDPOINT_NAME.to_owned() };
        let store = Some(Box::new(VolumeStore { place, capacity: Bytes::gib(1), quota: None }));
        let body = CommandBody::SetVolumeStore { endpoint: ENDPOINT, label, store };
        requests.push((EndpointId::SYSTEM, body));
    }
    requests
}

pub fn volumes(layout: &Layout) -> impl Iterator<Item = CommandBody> + use<> {
    (0..4).zip(stores(layout).into_iter().cycle()).map(|(number, (datastore, store))| {
        CommandBody::CreateVolume(Box::new(NewVolume {
            id: volume_id(number),
            name: format!("volume-{number}"),
            store,
            place: VolumePlace::Disk { datastore, folder: ENDPOINT_NAME.to_owned() },
            size: Bytes::gib(1),
            options: BTreeMap::new(),
            labels: BTreeMap::new(),
            anonymous: false,
            epoch: None,
            snapshots: Vec::new(),
        }))
    })
}

/// Returns a random availability policy with short timers, so that they expire within a run.
pub fn policy(rng: &mut SimRng) -> AvailabilityPolicy {
    let mut policy = AvailabilityPolicy::DEFAULT;
    policy.lease_seconds = [5, 10, 10, 15][rng.within(0..4) as usize];
    policy.unheard_seconds = 15;
    if rng.permille(300) {
        policy.isolation = IsolationResponse::PowerOff;
    }
    policy.restarts_per_datastore = [1, 64][rng.within(0..2) as usize];
    policy.move_back = rng.permille(500);
    policy.migration.seconds = 20;
    let goals = [BalancingGoal::Reservations, BalancingGoal::Use, BalancingGoal::Pack];
    let balancing = &mut policy.balancing;
    (balancing.mode, balancing.goal) = (BalancingMode::Automatic, goals[rng.within(0..3) as usize]);
    // Allow many migrations per hour, so that load balancing stops because the cluster is balanced
    // and not because it hit this limit.
    (balancing.threshold, balancing.hold_seconds, balancing.moves_per_hour) = (5, 5, 60);
    policy
}

/// Returns the rules that exist from the start.
pub fn rules() -> [NewRule; 5] {
    let among = |numbers: &[u32]| {
        let names = numbers.iter().map(|number| format!("host-{number}")).collect();
        RuleKind::Hosts { within: HostSelector { names, ..HostSelector::default() }, not: false }
    };
    let required = Strength::Required;
    [
        rule(1, "apart", required, RuleKind::Apart { scope: Scope::Host, unless_same: None }),
        rule(2, "pair", required, RuleKind::Together { scope: Scope::Host }),
        rule(3, "racked", required, RuleKind::Together { scope: Scope::Domain(RACK.to_owned()) }),
        rule(4, "bound", required, among(&[1, 2, 3])),
        rule(5, "homely", Strength::Preferred { weight: 100 }, among(&[0])),
    ]
}

/// Returns the placement rule that operators add and remove during the simulation. VMs that are
/// already placed may violate it when it is added.
pub fn late_rule() -> NewRule {
    let mut new =
        rule(6, "few", Strength::Required, RuleKind::AtMost { scope: Scope::Host, count: 3 });
    new.spec.selector = Selector::default();
    new
}

pub fn name(number: usize) -> String {
    format!("vm-{number}")
}

/// Returns the container VM with this number. Some VMs have no restart policy, so only the loss of
/// their host restarts them.
pub fn container(id: ContainerId, number: usize) -> NewContainer {
    let (labels, volume) = KINDS[number];
    let mounts = volume.map(|number| VolumeMount {
        alias: None,
        volume: volume_id(number),
        path: "/data".to_owned(),
        read_only: false,
        copy: true,
        keep: false,
        link: None,
        subpath: String::new(),
        found: None,
    });
    let restart = if number % 5 == 1 { RestartPolicy::No } else { RestartPolicy::Always };
    let labels = labels.split(' ').filter_map(|label| label.split_once('='));
    let labels = labels.map(|(label, value)| (label.to_owned(), value.to_owned())).collect();
    let image = synthetic::IMAGE;
    let spec =
        ContainerSpec { image, labels, ..first::spec(false, Vec::from_iter(mounts), restart) };
    let (name, labels) = (name(number), BTreeMap::new());
    NewContainer { id, name, spec, labels, reservation: None }
}

fn rule(number: u8, name: &str, strength: Strength, kind: RuleKind) -> NewRule {
    let selector = Selector { terms: vec![Term::In(KIND.to_owned(), [name.to_owned()].into())] };
    let spec = RuleSpec { selector, each: None, strength, kind };
    let (id, labels) = (RuleId::from_bytes([number; 16]), BTreeMap::new());
    NewRule { id, name: name.to_owned(), spec, labels }
}

fn volume_id(number: u8) -> VolumeId {
    VolumeId::from_bytes([number + 1; 16])
}

/// The shared datastores, each with the label of its volume store.
fn stores(layout: &Layout) -> Vec<(DatastoreId, String)> {
    let cell_wide = layout.has_cell_wide.then(|| (datastore_id(CELL_WIDE), "wide".to_owned()));
    let own = |number| (datastore_id(shared_in(number)), default_store_of(&cluster_name(number)));
    cell_wide.into_iter().chain((0..layout.clusters).map(own)).collect()
}
