//! Proptest strategies for commands. IDs come from small ranges, so that commands often target the
//! same objects.

mod extensions;
mod migrations;
mod networks;
mod services;
mod tenants;
mod volumes;

pub use migrations::{migration_commands, with_migration_number};
pub use services::with_service_version;
pub use tenants::tenant_commands;
pub use volumes::with_current_job;

use super::super::super::testing::*;
use super::super::revocations::revoke;
use super::super::tokens::{new_token, token_id};
use berth_model::auth::token::Joiner;
use berth_model::cluster::ClusterPolicy;
use berth_model::cluster::host::NumaNode;
use berth_model::command::{
    Command, CommandBody, ContainerUpdate, Decision, NewContainer, NewRule, NewToken, PlaceItem,
    Planned, Principal, RemovedImage, Reserve, ReserveItem,
};
use berth_model::container::StopOrder;
use berth_model::endpoint::{EndpointDefaults, Quota};
use berth_model::placement::rule::{HostSelector, Term};
use berth_model::protection::{ImageCopy, ProtectionCommand};
use berth_model::report::Fact;
use berth_model::{
    Access, Admission, Bytes, ContainerSpec, Demand, DiskDemand, EndpointId, Epoch, Explanation,
    FeatureLevel, GangId, Grant, Health, IdempotencyKey, MilliCpus, NumaNodes, Permille, Placement,
    PlacementSpec, Resources, RestartPolicy, RuleId, RuleKind, RuleSpec, Scope, Selector, Strength,
    Timestamp, Victim,
};
use proptest::prelude::*;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

fn body() -> impl Strategy<Value = CommandBody> {
    prop_oneof![
        8 => host_commands(),
        20 => container_commands(),
        8 => place_commands(),
        8 => reservation_commands(),
        6 => rule_commands(),
        3 => policy_commands(),
        2 => token_commands(),
        1 => replica_commands(),
        4 => volumes::volume_commands(),
        4 => networks::network_commands(),
        4 => migration_commands(),
        5 => tenant_commands(),
        4 => extensions::extension_commands(),
        8 => services::service_commands(),
    ]
}

fn vm() -> std::ops::Range<u8> {
    1..6
}

fn host() -> std::ops::Range<u8> {
    1..5
}

fn store() -> impl Strategy<Value = u8> {
    prop_oneof![Just(100_u8), 101..104_u8]
}

pub fn labels() -> impl Strategy<Value = BTreeMap<String, String>> {
    prop::collection::btree_map("a|b", "x|y", 0..3)
}

fn host_commands() -> impl Strategy<Value = CommandBody> {
    let stores = prop::collection::vec(store(), 0..3);
    let supply = (0..3_u64, prop::option::of(0..2_u8), 0..3_usize, labels());
    prop_oneof![
            1 => any::<bool>().prop_map(|new| if new { found_cell() } else { bootstrap() }),
            5 => (host(), any::<bool>(), stores, 0..6_u64, supply).prop_map(
                |(n, main, stores, cpus, (gpus, rack, nodes, labels))| {
                    let mut facts = migrating(switched(n, storing(n, &stores)));
                    facts.cluster = if main { "main" } else { "side" }.to_owned();
                    facts.capacity =
                        Resources { cpu: MilliCpus::whole(cpus), memory: Bytes::gib(cpus) };
                    facts.labels.extend(labels);
    facts.labels.insert(berth_model::disk_copy::COPIES_DISKS_LABEL.to_owned(), "1".to_owned());
                    let supply = &mut facts.supply;
                    supply.networks.extend((n > 1).then(|| "lan".to_owned()));
                    supply.resources.insert("gpu".to_owned(), gpus);
                    supply.domain =
                        rack.map(|n| ("rack".to_owned(), n.to_string())).into_iter().collect();
                    let capacity = Resources { cpu: MilliCpus::whole(2), memory: Bytes::gib(2) };
                    supply.numa = (0..nodes).map(|id| NumaNode { id: id as u16, capacity }).collect();
                    CommandBody::HostSeen { host: host_id(n), facts: Box::new(facts) }
                }
            ),
            1 => host().prop_map(|n| CommandBody::HostSilent { host: host_id(n) }),
            1 => (host(), any::<bool>()).prop_map(|(n, maintenance)| {
                CommandBody::SetMaintenance { host: host_id(n), maintenance }
            }),
            1 => host().prop_map(|n| CommandBody::RemoveHost { host: host_id(n) }),
            2 => store().prop_map(|n| new_image(&["busybox:latest"], n)),
            1 => image_change(),
            1 => image_copy(),
        ]
}

fn image_copy() -> impl Strategy<Value = CommandBody> {
    (store(), any::<bool>()).prop_map(|(n, is_new)| {
        let copy = ImageCopy { endpoint: ENDPOINT, image: IMAGE, datastore: store_id(n) };
        CommandBody::Protection(Box::new(if is_new {
            ProtectionCommand::RecordImageCopy(copy)
        } else {
            ProtectionCommand::DropImageCopy(copy)
        }))
    })
}

fn image_change() -> impl Strategy<Value = CommandBody> {
    (any::<bool>(), any::<bool>(), any::<bool>()).prop_map(|(tag, whole, force)| {
        let references = vec!["busybox:latest".to_owned(), "busybox:2".to_owned()];
        if tag {
            return CommandBody::TagImage { id: IMAGE, reference: references[1].clone() };
        }
        CommandBody::RemoveImage(Box::new(RemovedImage { id: IMAGE, references, whole, force }))
    })
}

fn container_commands() -> impl Strategy<Value = CommandBody> {
    let reservation = prop::option::weighted(0.2, 0..4_u8);
    let fact = (host(), vm(), 0..4_u64, 0..6_u8);
    let volume = prop::option::weighted(0.3, (0..4_u8, any::<bool>()));
    let network = networks::network();
    prop_oneof![
        4 => (vm(), new_demand(), any::<bool>(), labels(), reservation, volume, network).prop_map(
            |(n, demand, auto_remove, labels, reservation, volume, network)| {
                let mut spec = ContainerSpec { demand, network, ..mounting(volume.as_slice()) };
                spec.auto_remove = auto_remove;
                // Containers without auto-remove get the `Always` restart policy.
                spec.restart = if auto_remove { RestartPolicy::No } else { RestartPolicy::Always };
                let CommandBody::CreateContainer(new) = new_container(n, spec) else {
                    unreachable!("a create");
                };
                let reservation = reservation.map(reservation_id);
                CommandBody::CreateContainer(Box::new(NewContainer { labels, reservation, ..*new }))
            }
        ),
        4 => vm().prop_map(|n| CommandBody::StartContainer { id: vm_id(n) }),
        3 => (vm(), prop::option::of((0..70_u8, prop::option::of(0..5_u32))), 0..3_u8).prop_map(
            |(n, order, restart_choice)| {
                let id = vm_id(n);
                let order =
                    order.map(|(signal, grace_seconds)| StopOrder { signal, grace_seconds });
                if restart_choice == 0 {
                    CommandBody::RestartContainer { id, order }
                } else {
                    CommandBody::StopContainer { id, order }
                }
            }
        ),
        1 => (vm(), any::<bool>()).prop_map(|(n, paused)| {
            CommandBody::PauseContainer { id: vm_id(n), paused }
        }),
        2 => (vm(), labels(), any::<bool>()).prop_map(|(n, labels, in_spec)| {
            let labels = labels.into_iter().map(|(name, value)| (name, Some(value))).collect();
            CommandBody::LabelContainer { id: vm_id(n), labels, in_spec }
        }),
        1 => (vm(), 0..4_u8).prop_map(|(n, name)| {
            CommandBody::RenameContainer { id: vm_id(n), name: format!("name-{name}") }
        }),
        2 => (vm(), any::<bool>()).prop_map(|(n, force)| {
            CommandBody::RemoveContainer { id: vm_id(n), force }
        }),
        2 => (vm(), 0..3000_u64, 1..3000_u64, 0..600_u64).prop_map(|(n, cpu, memory, reserved)| {
            let update = ContainerUpdate {
                cpu: Some(MilliCpus(cpu)),
                memory: Some(Bytes::mib(memory)),
                memory_reservation: Some(Bytes::mib(reserved)).filter(|_| reserved % 2 == 0),
                ..ContainerUpdate::default()
            };
            let (id, update) = (vm_id(n), Box::new(update));
            if cpu % 2 == 0 {
                CommandBody::UpdateContainer { id, update }
            } else {
                let docker_request = reserved.to_string();
                CommandBody::SetUpContainer { id, update, docker_request }
            }
        }),
        1 => (vm(), 1..20_u8).prop_map(|(n, signal)| {
            CommandBody::SignalContainer { id: vm_id(n), signal }
        }),
        1 => vm().prop_map(|n| CommandBody::VisitContainer { id: vm_id(n) }),
        6 => fact.prop_map(|(host, vm, epoch, kind)| {
            let (container, epoch, at) = (vm_id(vm), Epoch(epoch), Timestamp(1));
            let fact = match kind {
                0 => Fact::VmStarted { container, epoch, started_at: at },
                1 => Fact::VmExited { container, epoch, exit: exit(1), finished_at: at },
                2 => Fact::VmStartFailed { container, epoch, exit: exit(2), finished_at: at },
                3 => Fact::VmChecked { container, epoch, health: Health::Healthy },
                4 => networks::leased(container, epoch, host),
                _ => Fact::Discarded { container },
            };
            CommandBody::Observe { host: host_id(host), facts: vec![fact] }
        }),
    ]
}

fn victims() -> impl Strategy<Value = Vec<Victim>> {
    let victim = prop_oneof![
        vm().prop_map(|n| Victim::ContainerVm(vm_id(n))),
        (0..4_u8).prop_map(|n| Victim::Reservation(reservation_id(n))),
    ];
    prop::collection::vec(victim, 0..3)
}

fn place_commands() -> impl Strategy<Value = CommandBody> {
    let decision = prop_oneof![
        2 => store().prop_map(|n| Decision::Datastore(store_id(n))),
        2 => (host(), 0..4_u64)
            .prop_map(|(n, e)| Decision::Host { host: host_id(n), epoch: Epoch(e) }),
        1 => (host(), 0..4_u64, 0..4_u16).prop_map(|(n, e, nodes)| Decision::Bound {
            host: host_id(n),
            epoch: Epoch(e),
            numa: NumaNodes(nodes)
        }),
        1 => (host(), victims())
            .prop_map(|(n, victims)| Decision::Displace { host: host_id(n), victims }),
        1 => Just(Decision::Nowhere(Explanation::default())),
    ];
    (vm(), decision).prop_map(|(n, decision)| CommandBody::Place {
        planned: Planned::default(),
        items: vec![PlaceItem { container: vm_id(n), decision }],
    })
}

fn reservation_commands() -> impl Strategy<Value = CommandBody> {
    let spec = (new_demand(), labels(), prop::collection::vec(1..60_u64, 0..3)).prop_map(
        |(demand, labels, disks)| {
            let disks = (0..).zip(disks).map(|(n, size)| DiskDemand {
                name: format!("disk-{n}"),
                size: Bytes::gib(size),
                ..DiskDemand::default()
            });
            Arc::new(PlacementSpec { demand: Demand { disks: disks.collect(), ..demand }, labels })
        },
    );
    let item = (0..4_u8, 0..2_u32, any::<bool>(), host(), store(), 0..4_u16, victims());
    let items = prop::collection::vec((item, prop::option::of(0..600_000_u64)), 1..4);
    let specs = prop::collection::vec(spec, 1..3);
    let id = 0..4_u8;
    prop_oneof![
        5 => (specs, items, any::<bool>()).prop_map(|(specs, items, gang)| {
            let items = items.into_iter().map(|(item, hold_ms)| {
                let (id, spec, own, host, store, numa, victims) = item;
                let demand = specs.get(spec as usize).map(|spec| spec.demand.clone());
                let demand = demand.unwrap_or_default();
                let place = Placement {
                    host: host_id(host),
                    numa: if demand.numa.is_some() { NumaNodes(numa) } else { NumaNodes::NONE },
                    delta: (demand.disk > Bytes::ZERO).then(|| store_id(store)),
                    disks: demand.disks.iter().map(|_| store_id(store)).collect(),
                };
                let endpoint = if own { ENDPOINT } else { OTHER_ENDPOINT };
                ReserveItem { id: reservation_id(id), wish: spec, endpoint, place, hold_ms, victims }
            });
            CommandBody::Reserve(Box::new(Reserve {
                planned: Planned::default(),
                items: items.collect(),
                wishes: specs,
                gang: gang.then(|| GangId::from_bytes([1; 16])),
            }))
        }),
        1 => prop::collection::vec(id.clone(), 0..3).prop_map(|ids| CommandBody::Release {
            ids: ids.into_iter().map(reservation_id).collect()
        }),
        1 => (id, prop::option::of(0..9_000_000_u64)).prop_map(|(id, at)| CommandBody::Extend {
            id: reservation_id(id),
            expires_at: at.map(Timestamp)
        }),
    ]
}

fn selector() -> impl Strategy<Value = Selector> {
    let term = ("a|b", "x|y", 0..4_u8).prop_map(|(name, value, kind)| match kind {
        0 => Term::Exists(name),
        1 => Term::Absent(name),
        2 => Term::In(name, BTreeSet::from([value])),
        _ => Term::NotIn(name, BTreeSet::from([value])),
    });
    prop::collection::vec(term, 0..2).prop_map(|terms| Selector { terms })
}

fn scope() -> impl Strategy<Value = Scope> {
    prop_oneof![
        Just(Scope::Host),
        Just(Scope::Cluster),
        Just(Scope::Datastore),
        Just(Scope::Domain("rack".to_owned()))
    ]
}

pub fn rule_spec() -> impl Strategy<Value = RuleSpec> {
    let kind = (scope(), selector(), 0..3_u32, any::<bool>(), 0..8_u8).prop_map(
        |(scope, with, count, flag, kind)| match kind {
            0 => RuleKind::Together { scope },
            1 => RuleKind::Apart { scope, unless_same: flag.then(|| "b".to_owned()) },
            2 => RuleKind::AtMost { scope, count },
            3 => RuleKind::Spread { scope, max_skew: count },
            4 => RuleKind::Near { scope, with },
            5 => RuleKind::Away { scope, from: with },
            6 => {
                let within = HostSelector { labels: with, ..HostSelector::default() };
                RuleKind::Hosts { within, not: flag }
            }
            _ => {
                let ids = BTreeSet::from([store_id(100)]);
                let within =
                    berth_model::placement::rule::DatastoreSelector { ids, ..Default::default() };
                RuleKind::Datastores { within, not: flag }
            }
        },
    );
    let each = prop::option::weighted(0.3, "a|b");
    (selector(), each, prop::option::weighted(0.3, 0..3_u16), kind).prop_map(
        |(selector, each, weight, kind)| {
            let strength =
                weight.map_or(Strength::Required, |weight| Strength::Preferred { weight });
            RuleSpec { selector, each, strength, kind }
        },
    )
}

fn rule_commands() -> impl Strategy<Value = CommandBody> {
    let id = (0..4_u8).prop_map(|n| RuleId::from_bytes([n; 16]));
    prop_oneof![
        4 => (id.clone(), rule_spec()).prop_map(|(id, spec)| {
            let name = format!("rule-{}", id.as_bytes()[0]);
            CommandBody::CreateRule(Box::new(NewRule { id, name, spec, labels: BTreeMap::new() }))
        }),
        1 => (id.clone(), rule_spec()).prop_map(|(id, spec)| CommandBody::ReplaceRule { id, spec }),
        2 => id.prop_map(|id| CommandBody::RemoveRule { id }),
    ]
}

fn policy_commands() -> impl Strategy<Value = CommandBody> {
    let quota = (
        prop::option::of(0..9_u64),
        prop::option::of(0..9_u64),
        prop::option::of(0..99_u64),
        prop::option::of(0..9_u32),
    );
    let admission = prop_oneof![
        Just(Admission::Off),
        host().prop_map(|n| Admission::FailoverHosts { hosts: BTreeSet::from([host_id(n)]) }),
        (0..1000_u32).prop_map(|n| Admission::Percentage { cpu: Permille(n), memory: Permille(1) }),
    ];
    let cluster = prop_oneof![Just(CLUSTER), Just(OTHER_CLUSTER)];
    prop_oneof![
        2 => (quota, prop::option::of(any::<bool>())).prop_map(
            |((cpu, memory, disk, containers), cold_boot)| {
                let (id, defaults) = (ENDPOINT, EndpointDefaults::default());
                let quota = Quota {
                    cpu: cpu.map(MilliCpus::whole),
                    memory: memory.map(Bytes::gib),
                    disk: disk.map(Bytes::gib),
                    containers,
                };
                match cold_boot {
                    None => CommandBody::ConfigureEndpoint { id, defaults, quota },
                    Some(cold_boot) => {
                        CommandBody::SetUpEndpoint { id, defaults, quota, cold_boot }
                    }
                }
            }
        ),
        1 => any::<bool>()
            .prop_map(|shown| CommandBody::SetPlacementLabels { endpoint: ENDPOINT, shown }),
        3 => (cluster.clone(), admission, any::<bool>(), 0..3_u32, any::<Option<bool>>()).prop_map(
            |(cluster, admission, preemption, reserve, ports)| {
                let policy = ClusterPolicy {
                    cpu_overcommit: Permille(1000 + 500 * reserve),
                    cpu_reserve: Permille(100 * reserve),
                    disk_reserve: Permille(100 * reserve),
                    admission,
                    preemption,
                    ..ClusterPolicy::default()
                };
                match ports {
                    None => CommandBody::SetPolicy { cluster, policy },
                    Some(ports_where_it_runs) => {
                        CommandBody::SetUpCluster { cluster, policy, ports_where_it_runs }
                    }
                }
            }
        ),
        1 => cluster.prop_map(|cluster| CommandBody::RemoveCluster { cluster }),
        1 => Just(CommandBody::RemoveEndpoint { id: OTHER_ENDPOINT }),
    ]
}

fn token_commands() -> impl Strategy<Value = CommandBody> {
    let owner = prop_oneof![Just(EndpointId::SYSTEM), Just(ENDPOINT), Just(OTHER_ENDPOINT)];
    let id = (0..4_u8).prop_map(token_id);
    let lifetime = prop::option::of(0..900_000_u64);
    prop_oneof![
        4 => (0..4_u8, owner, prop::option::of(0..3_u32), lifetime).prop_map(
            |(n, endpoint, uses, lifetime_ms)| {
                let grant = match uses {
                    None => Grant::Api(Access::Operator),
                    Some(left) => Grant::Join { process: Joiner::NewHost, left },
                };
                let new = NewToken { endpoint, lifetime_ms, ..new_token(n, grant) };
                CommandBody::CreateToken(Box::new(new))
            }
        ),
        1 => id.clone().prop_map(|id| CommandBody::RevokeToken { id }),
        1 => id.prop_map(|id| CommandBody::SpendToken { id }),
        1 => (0..3_u8).prop_map(|n| revoke(["client", "node", "scheduler"][usize::from(n)], "1")),
    ]
}

fn replica_commands() -> impl Strategy<Value = CommandBody> {
    prop_oneof![
        (1..4_u8).prop_map(|replica| speaks(replica.into(), FeatureLevel::NEWEST)),
        (1..4_u64).prop_map(|replica| CommandBody::ReplicaLeft { replica }),
    ]
}

fn new_demand() -> impl Strategy<Value = Demand> {
    let host = prop::option::weighted(0.2, (1..5_u8).prop_map(host_id));
    let cluster = prop::option::weighted(0.2, Just(CLUSTER));
    let datastore = prop::option::weighted(0.2, store().prop_map(store_id));
    let more = (
        prop::option::weighted(0.2, 1..3_u8),
        prop::option::weighted(0.2, 1..3_u64),
        prop::option::weighted(0.2, 1..3_u64),
        -1..2_i16,
        prop::option::weighted(0.1, Just(("a".to_owned(), "x".to_owned()))),
    );
    (0..4_u64, 0..4_u64, 0..60_u64, host, cluster, datastore, more).prop_map(
        |(cpus, gib, disk, host, cluster, datastore, (numa, gpus, reserved, priority, label))| {
            Demand {
                cpu: MilliCpus::whole(cpus),
                memory: Bytes::gib(gib),
                memory_reservation: Bytes::gib(reserved.unwrap_or(0)),
                disk: Bytes::gib(disk),
                numa,
                resources: gpus.map(|n| ("gpu".to_owned(), n)).into_iter().collect(),
                host_labels: label.into_iter().collect(),
                cluster,
                host,
                datastore,
                priority,
                ..Demand::default()
            }
        },
    )
}

/// Generates one step: a command, the milliseconds that pass before it, and whether the planner
/// runs after it.
pub fn step() -> impl Strategy<Value = (Command, u64, bool)> {
    let endpoint = prop_oneof![
        6 => Just(ENDPOINT),
        1 => Just(OTHER_ENDPOINT),
        1 => Just(EndpointId::SYSTEM)
    ];
    let key = prop::option::weighted(0.3, 0..4_u8);
    let holder = prop::option::weighted(0.1, (0..4_u8).prop_map(token_id));
    (body(), endpoint, (key, holder), 0..400_000_u64, prop::bool::weighted(0.3)).prop_map(
        |(body, endpoint, (key, holder), elapsed_ms, plan)| {
            let key = key.map(|key| IdempotencyKey::from_bytes([key; 16]));
            let for_operators = matches!(
                body,
                CommandBody::SetVolumeStore { .. }
                    | CommandBody::SetVolumeSchedule { .. }
                    | CommandBody::SetEndpointPolicy { .. }
                    | CommandBody::PurgeEndpoint { .. }
                    | CommandBody::ChangeSettings { .. }
            );
            let endpoint = if for_operators { EndpointId::SYSTEM } else { endpoint };
            let principal = holder.map_or(Principal::Local, Principal::Token);
            (Command { key, principal, ..command(endpoint, body) }, elapsed_ms, plan)
        },
    )
}
