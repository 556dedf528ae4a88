//! Golden tests of the stored formats of feature level 5.

use super::*;
use crate::fleet::event_reserve::RESERVE_MAX;
use berth_model::command::Relocation;
use berth_model::{DockerEvent, EndpointPolicy, Event, PortRange};

/// Returns a `SetEndpointPolicy` command in which every field has a non-default value.
fn set_policy() -> CommandBody {
    let policy = EndpointPolicy {
        clusters: [CLUSTER, OTHER_CLUSTER].into(),
        default_cluster: Some(OTHER_CLUSTER),
        ports: vec![PortRange { first: 8000, last: 8099 }],
        registries: vec!["docker.io".to_owned()],
        max_images: Some(10),
        max_image_bytes: Some(Bytes::gib(1)),
        max_networks: Some(11),
        requests_per_second: Some(12),
    };
    let (policy, image_store) = (Box::new(policy), Some(store_id(101)));
    CommandBody::SetEndpointPolicy { endpoint: ENDPOINT, policy, image_store }
}

fn set_failover_clusters() -> CommandBody {
    CommandBody::SetFailoverClusters { cluster: CLUSTER, clusters: Some([OTHER_CLUSTER].into()) }
}

fn drain() -> CommandBody {
    CommandBody::DrainCluster { cluster: CLUSTER, to: Some(OTHER_CLUSTER), move_pinned: true }
}

#[test]
fn level_5_command_encoding_is_stable() {
    let container = Some((vm_id(5), store_id(102)));
    let volumes = vec![(volume_id(6), "default.side".to_owned(), store_id(103))];
    let bodies = [
        set_policy(),
        CommandBody::PurgeEndpoint { id: ENDPOINT, remove_volumes: true },
        set_failover_clusters(),
        drain(),
        CommandBody::UndrainCluster { cluster: CLUSTER },
        CommandBody::Relocate(Box::new(Relocation { container, volumes })),
    ];
    let lines = bodies.map(|body| {
        let command = command(EndpointId::SYSTEM, body);
        let bytes = encode_command(&command);
        assert_eq!(decode_command(&bytes).unwrap(), command);
        hex(&bytes)
    });
    expect![[r#"
        010104008d45f558021000000000000000000000000000000000100303030303030303030303030303030300000000471001010101010101010101010101010101021001010101010101010101010101010101100202020202020202020202020202020201100202020202020202020202020202020201fb401ffba31f0109646f636b65722e696f010a01fc00000040010b010c011065656565656565656565656565656565
        01010400d686dc2002100000000000000000000000000000000010030303030303030303030303030303030000000048100101010101010101010101010101010101
        0101040011f46d2a02100000000000000000000000000000000010030303030303030303030303030303030000000049100101010101010101010101010101010101011002020202020202020202020202020202
        01010400887999eb0210000000000000000000000000000000001003030303030303030303030303030303000000004a100101010101010101010101010101010101100202020202020202020202020202020201
        0101040030c8ef560210000000000000000000000000000000001003030303030303030303030303030303000000004b1001010101010101010101010101010101
        01010400a53b6c290210000000000000000000000000000000001003030303030303030303030303030303000000004c0120050505050505050505050505050505050505050505050505050505050505050510666666666666666666666666666666660110060606060606060606060606060606060c64656661756c742e736964651067676767676767676767676767676767"#]].assert_eq(&lines.join("\n"));
}

/// Every field that snapshot version 6 adds has a non-default value in this test.
#[test]
fn snapshot_encoding_version_6_is_stable() {
    let mut cell = Cell::new();
    cell.raise_level(FeatureLevel::TENANTS);
    for (n, cluster) in [(1, "main"), (2, "side")] {
        cell.host(n, facts(n, cluster, &[100 + n]));
        cell.apply(new_image(&["busybox:latest"], 100 + n)).unwrap();
    }
    cell.apply(new_container(1, spec(demand()))).unwrap();
    cell.place(1, Decision::Datastore(store_id(101))).unwrap();
    let relocation = Relocation { container: Some((vm_id(1), store_id(102))), volumes: Vec::new() };
    cell.apply(CommandBody::Relocate(Box::new(relocation))).unwrap();
    cell.run(1, 2);
    for body in [
        set_policy(),
        set_failover_clusters(),
        CommandBody::SetMaintenance { host: host_id(1), maintenance: true },
        drain(),
        CommandBody::PurgeEndpoint { id: ENDPOINT, remove_volumes: false },
    ] {
        cell.apply_as_system(body).unwrap();
    }
    // Fill the per-endpoint event buffers directly: doing so through the log would take tens of
    // thousands of commands.
    let fleet = &mut cell.fleet;
    let event = fleet.endpoint_events_after(ENDPOINT, 0).unwrap().next().cloned().unwrap();
    let docker_event = fleet.docker_events_of(ENDPOINT).next().cloned().unwrap();
    let docker_event = |index| Arc::new(DockerEvent { index, ..docker_event.clone() });
    fleet.events.reserve.skip(&Event { index: 1, ..event.clone() });
    fleet.docker_events.reserve.skip(&docker_event(2));
    for index in (3..).take(RESERVE_MAX + 1) {
        fleet.events.reserve.keep(ENDPOINT, Event { index, ..event.clone() });
        fleet.docker_events.reserve.keep(ENDPOINT, docker_event(index));
    }
    assert_eq!(fleet.container(vm_id(1)).unwrap().relocated_from, Some(CLUSTER));

    let bytes = fleet.encode();
    assert_eq!(bytes[2..4], [6, 0]);
    let digest: [u8; 32] = <sha2::Sha256 as sha2::Digest>::digest(&bytes).into();
    let (length, hash) = (bytes.len(), fleet.state_hash());
    expect!["34338 bytes, sha256 87d2b89e18b7246cadb51677a7a356cd678336a6313f12d9fe20080712e4dc49, state hash 95ce9862d7f14e44"]
        .assert_eq(&format!("{length} bytes, sha256 {}, state hash {hash:016x}", hex(&digest)));
    let decoded = Fleet::decode(&bytes).unwrap();
    assert_eq!(decoded.endpoint(ENDPOINT), fleet.endpoint(ENDPOINT));
    assert_eq!(decoded.cluster(CLUSTER), fleet.cluster(CLUSTER));
    assert_eq!(decoded.container(vm_id(1)), fleet.container(vm_id(1)));
    assert_eq!(decoded.events.reserve, fleet.events.reserve);
    assert_eq!(decoded.docker_events.reserve, fleet.docker_events.reserve);
    assert_eq!((decoded.encode(), decoded.state_hash()), (bytes, hash));
}
