//! Generators for hosts, policies, rules, placement specs, and steps that use them.

use super::{CLUSTERS, Step};
use crate::fleet::testing::*;
use berth_model::cluster::host::{NumaNode, Supply};
use berth_model::cluster::{Admission, ClusterPolicy, Strategy as Plan};
use berth_model::endpoint::Quota;
use berth_model::placement::demand::{DiskDemand, Shares};
use berth_model::placement::reservation::PlacementSpec;
use berth_model::placement::rule::{
    DatastoreSelector, HostSelector, RuleKind, RuleSpec, Scope, Selector, Strength, Term,
};
use berth_model::{
    Bytes, ClusterId, DatastoreFault, Demand, HostFacts, MilliCpus, Permille, Resources,
};
use proptest::prelude::*;
use std::collections::{BTreeMap, BTreeSet};

pub(super) fn host() -> impl Strategy<Value = (u8, Box<HostFacts>)> {
    let fault_domain = prop_oneof![
        1 => Just(Vec::new()),
        5 => (0..2_u8, 0..3_u8).prop_map(|(zone, rack)| vec![
            ("zone".to_owned(), format!("z{zone}")),
            ("rack".to_owned(), format!("r{rack}")),
        ]),
        1 => (0..3_u8).prop_map(|rack| vec![("rack".to_owned(), format!("r{rack}"))]),
    ];
    let stores =
        prop::collection::btree_set(prop_oneof![2 => Just(100_u8), 1 => 101..104_u8], 0..4);
    let features =
        (0..3_u64, any::<bool>(), any::<bool>(), any::<bool>(), 0..3_usize, any::<bool>());
    let slow = prop::option::weighted(0.3, 100..104_u8);
    (1..13_u8, 0..3_usize, 1..9_u64, 1..9_u64, fault_domain, stores, features, slow).prop_map(
        |(n, cluster, cpus, gib, domain, stores, (gpus, shares, ssd, net, nodes, heavy), slow)| {
            let stores: Vec<u8> = stores.into_iter().collect();
            let mut facts = facts(n, CLUSTERS[cluster], &stores);
            facts.capacity = Resources { cpu: MilliCpus::whole(cpus), memory: Bytes::gib(gib) };
            for (id, store) in &mut facts.datastores {
                let n = id.as_bytes()[0];
                store.capacity = Bytes::gib(30 + u64::from(n % 3) * 20);
                if n.is_multiple_of(2) {
                    store.class = "ssd".to_owned();
                }
            }
            if let Some(store) = slow {
                facts.labels.extend([problem_label(store, DatastoreFault::Slow)]);
            }
            facts.vm_overhead = if heavy { Bytes::mib(64) } else { Bytes::ZERO };
            if ssd {
                facts.labels.insert("disk".to_owned(), "ssd".to_owned());
            }
            let networks = if net { BTreeSet::from(["net".to_owned()]) } else { BTreeSet::new() };
            let half =
                Resources { cpu: MilliCpus(cpus * 1000 / 2), memory: Bytes((gib << 30) / 2) };
            let numa = (0..nodes as u16).map(|id| NumaNode { id, capacity: half }).collect();
            let resources = if gpus == 0 {
                BTreeMap::new()
            } else {
                BTreeMap::from([("gpu".to_owned(), gpus)])
            };
            facts.supply =
                Supply { cores: 0, threads: 0, numa, domain, networks, resources, shares };
            (n, Box::new(facts))
        },
    )
}

fn policy() -> impl Strategy<Value = ClusterPolicy> {
    let plan = prop_oneof![Just(Plan::Pack), Just(Plan::Spread), Just(Plan::Balance)];
    let admission_policy = prop_oneof![
        3 => Just(Admission::Off),
        1 => (100..500_u32, 100..500_u32).prop_map(|(cpu, memory)| Admission::Percentage {
            cpu: Permille(cpu),
            memory: Permille(memory),
        }),
        1 => (1..3_u8).prop_map(|count| Admission::HostFailures { count }),
        1 => (1..3_u8).prop_map(|failures| Admission::Slots {
            cpu: MilliCpus(500),
            memory: Bytes::mib(512),
            failures,
        }),
        1 => prop::collection::btree_set((1..13_u8).prop_map(host_id), 1..3)
            .prop_map(|hosts| Admission::FailoverHosts { hosts }),
    ];
    (plan, admission_policy, 1..3_u32, 0..200_u32).prop_map(
        |(strategy, admission, over, reserve)| ClusterPolicy {
            strategy,
            admission,
            cpu_overcommit: Permille(1000 * over),
            memory_overcommit: Permille(1000 * over),
            disk_overcommit: Permille(1000),
            memory_reserve: Permille(reserve),
            disk_reserve: Permille(reserve),
            ..ClusterPolicy::default()
        },
    )
}

fn selector() -> impl Strategy<Value = Selector> {
    let set = |value: &str| BTreeSet::from([value.to_owned()]);
    prop_oneof![
        1 => Just(Selector::default()),
        4 => prop_oneof![Just("web"), Just("db")]
            .prop_map(move |app| Selector { terms: vec![Term::In("app".to_owned(), set(app))] }),
    ]
}

fn scope() -> impl Strategy<Value = Scope> {
    prop_oneof![
        3 => Just(Scope::Host),
        3 => Just(Scope::Domain("rack".to_owned())),
        1 => Just(Scope::Domain("zone".to_owned())),
        1 => Just(Scope::Domain("floor".to_owned())),
        1 => Just(Scope::Cluster),
        2 => Just(Scope::Datastore),
    ]
}

fn kind() -> impl Strategy<Value = RuleKind> {
    let same = prop::option::of(Just("set".to_owned()));
    prop_oneof![
        scope().prop_map(|scope| RuleKind::Together { scope }),
        (scope(), same).prop_map(|(scope, unless_same)| RuleKind::Apart { scope, unless_same }),
        (scope(), 1..3_u32).prop_map(|(scope, count)| RuleKind::AtMost { scope, count }),
        (scope(), 1..3_u32).prop_map(|(scope, max_skew)| RuleKind::Spread { scope, max_skew }),
        (scope(), selector()).prop_map(|(scope, with)| RuleKind::Near { scope, with }),
        (scope(), selector()).prop_map(|(scope, from)| RuleKind::Away { scope, from }),
        (any::<bool>(), any::<bool>()).prop_map(|(not, cluster)| {
            let labels = Selector { terms: vec![Term::Exists("disk".to_owned())] };
            let within = if cluster {
                HostSelector { clusters: BTreeSet::from(["main".to_owned()]), ..Default::default() }
            } else {
                HostSelector { labels, ..Default::default() }
            };
            RuleKind::Hosts { within, not }
        }),
        any::<bool>().prop_map(|not| {
            let class = Some("ssd".to_owned());
            RuleKind::Datastores { within: DatastoreSelector { class, ..Default::default() }, not }
        }),
    ]
}

pub(super) fn rule() -> impl Strategy<Value = RuleSpec> {
    let strength = prop_oneof![
        Just(Strength::Required),
        (1..1000_u16).prop_map(|weight| Strength::Preferred { weight }),
    ];
    let each = prop::option::weighted(0.3, Just("set".to_owned()));
    (selector(), each, strength, kind()).prop_map(|(selector, each, strength, kind)| RuleSpec {
        selector,
        each,
        strength,
        kind,
    })
}

/// Generates mostly a few common specs, so that the placement index groups many requests as
/// equivalent, and occasionally a rare spec.
fn placement_spec() -> impl Strategy<Value = PlacementSpec> {
    let size = (1..4_u64, prop_oneof![Just(64_u64), Just(128), Just(512), Just(1024)]);
    let pin = prop::option::weighted(0.2, 100..104_u8);
    let disks = prop_oneof![
        6 => Just(Vec::new()),
        1 => prop::collection::vec((1..25_u64, any::<bool>(), pin), 1..3).prop_map(|disks| {
            disks
                .into_iter()
                .enumerate()
                .map(|(n, (gib, ssd, pin))| DiskDemand {
                    name: format!("disk-{n}"),
                    size: Bytes::gib(gib),
                    labels: class_labels(ssd),
                    datastore: pin.map(store_id),
                })
                .collect::<Vec<_>>()
        }),
    ];
    let rare = (
        prop::option::weighted(0.1, 1..3_u8),
        prop::bool::weighted(0.1),
        prop::bool::weighted(0.1),
        prop::bool::weighted(0.1),
        prop::bool::weighted(0.1),
        prop::bool::weighted(0.1),
        prop::bool::weighted(0.1),
    );
    let pins = (
        prop::option::weighted(0.1, 1..13_u8),
        prop::option::weighted(0.2, 1..4_u8),
        prop::option::weighted(0.15, 100..104_u8),
    );
    let labels =
        (prop::option::of(prop_oneof![Just("web"), Just("db")]), prop::option::of(0..2_u8));
    let disk = prop_oneof![Just(0_u64), Just(5), Just(20)];
    (size, disk, disks, rare, pins, labels).prop_map(
        |((cpus, mib), disk, disks, rare, (host, cluster, store), (app, set))| {
            let (numa, reserve, gpu, ssd, net, shares, label) = rare;
            let mut demand = Demand {
                cpu: MilliCpus(500 * cpus),
                memory: Bytes::mib(mib),
                disk: Bytes::gib(disk),
                disks,
                numa,
                host: host.map(host_id),
                cluster: cluster.map(|n| ClusterId::from_bytes([n; 16])),
                datastore: store.map(store_id),
                datastore_labels: class_labels(ssd),
                ..Demand::default()
            };
            if reserve {
                demand.memory_reservation = Bytes::mib(mib);
            }
            if gpu {
                demand.resources.insert("gpu".to_owned(), 1);
            }
            if net {
                demand.networks.insert("net".to_owned());
            }
            if shares {
                demand.shares = Shares { cpu: Some(200), memory: None };
            }
            if label {
                demand.host_labels.insert("disk".to_owned(), "ssd".to_owned());
            }
            let app = app.map(|app| ("app".to_owned(), app.to_owned()));
            let set = set.map(|set| ("set".to_owned(), set.to_string()));
            PlacementSpec { demand, labels: app.into_iter().chain(set).collect() }
        },
    )
}

fn class_labels(ssd: bool) -> BTreeMap<String, String> {
    if ssd { BTreeMap::from([("class".to_owned(), "ssd".to_owned())]) } else { BTreeMap::new() }
}

fn cluster() -> impl Strategy<Value = ClusterId> {
    (1..4_u8).prop_map(|n| ClusterId::from_bytes([n; 16]))
}

fn clusters() -> impl Strategy<Value = BTreeSet<ClusterId>> {
    prop::collection::btree_set(cluster(), 0..3)
}

pub(super) fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        2 => host().prop_map(|(n, facts)| Step::Host(n, facts)),
        1 => (1..13_u8).prop_map(Step::Silent),
        1 => (1..13_u8, any::<bool>()).prop_map(|(n, on)| Step::Maintenance(n, on)),
        2 => (1..7_u8, rule()).prop_map(|(n, rule)| Step::Rule(n, rule)),
        1 => (1..7_u8).prop_map(Step::RemoveRule),
        1 => (1..4_u8, policy()).prop_map(|(n, policy)| Step::Policy(n, policy)),
        1 => (prop::option::of(1..12_u64), prop::option::of(1..12_u64), prop::option::of(1..12_u32))
            .prop_map(|(cpus, gib, containers)| Step::Quota(Quota {
                cpu: cpus.map(MilliCpus::whole),
                memory: gib.map(Bytes::gib),
                disk: None,
                containers,
            })),
        2 => clusters().prop_map(Step::Scope),
        2 => (cluster(), prop::option::weighted(0.8, clusters()))
            .prop_map(|(cluster, others)| Step::Failover(cluster, others)),
        12 => placement_spec().prop_map(Step::Take),
        1 => placement_spec().prop_map(Step::TakeDatastore),
        3 => Just(Step::Commit),
        1 => Just(Step::Drop),
        3 => (0..40_u8).prop_map(Step::Release),
        8 => placement_spec().prop_map(Step::Query),
    ]
}
