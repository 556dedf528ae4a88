//! Golden tests of the stored formats. These bytes must never change: every later release reads the
//! logs and snapshots that the first release wrote.

mod api_addresses;
mod level_10;
mod level_11;
mod level_12;
mod level_14;
mod level_15;
mod tenants;

use super::super::format::{decode_command, encode_command};
use super::super::testing::*;
use super::super::{Fleet, format::FormatError, hash};
use super::revocations::revoke;
use super::tokens::{create, new_token, token_id};
use berth_model::auth::certificate::{Certificate, CertificateSubject};
use berth_model::auth::token::Joiner;
use berth_model::cluster::ClusterPolicy;
use berth_model::command::{
    Bootstrap, Command, CommandBody, ContainerUpdate, Decision, NewImage, NewToken, NewVolume,
    PlaceItem, Planned, Principal, RemovedImage, Reserve, ReserveItem,
};
use berth_model::container::StopOrder;
use berth_model::endpoint::EndpointDefaults;
use berth_model::image::{ImageConfig, ImageLayer};
use berth_model::report::Fact;
use berth_model::volume::{NfsExport, StorePlace};
use berth_model::{
    Access, Bytes, CellId, Datastore, EndpointId, Epoch, FeatureLevel, Grant, IdempotencyKey,
    JobReport, JobState, LayerId, Meta, Placement, PlacementSpec, Quota, RequestId, RuleKind,
    Scope, Timestamp, VolumeSchedule, VolumeStore, VolumeWork,
};
use expect_test::expect;
use std::net::Ipv4Addr;
use std::sync::Arc;

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[test]
fn command_encoding_version_4_is_stable() {
    let command = Command {
        principal: Principal::Certificate(Certificate {
            holder: CertificateSubject::new("client", "ci"),
            issued_at: Timestamp(1),
        }),
        endpoint: ENDPOINT,
        request: RequestId::from_bytes([3; 16]),
        traceparent: Some("00-ab".to_owned()),
        key: Some(IdempotencyKey::from_bytes([4; 16])),
        deadline: Some(Timestamp(1_700_000_000_000)),
        condition: None,
        body: CommandBody::StartContainer { id: vm_id(5) },
    };
    let bytes = encode_command(&command);
    expect!["01010400a8aa9a7a0306636c69656e740263690110010101010101010101010101010101011003030303030303030303030303030303010530302d616201100404040404040404040404040404040401fd0068e5cf8b0100000008200505050505050505050505050505050505050505050505050505050505050505"].assert_eq(&hex(&bytes));
    assert_eq!(decode_command(&bytes).unwrap(), command);
}

#[test]
fn place_and_observe_encoding_version_4_is_stable() {
    let place = CommandBody::Place {
        planned: Planned { at: 300, by: 7 },
        items: vec![PlaceItem {
            container: vm_id(5),
            decision: Decision::Host { host: host_id(6), epoch: Epoch(7) },
        }],
    };
    let observe = CommandBody::Observe {
        host: host_id(6),
        facts: vec![Fact::VmExited {
            container: vm_id(5),
            epoch: Epoch(7),
            exit: exit(-1),
            finished_at: Timestamp(9),
        }],
    };
    for (body, expected) in [
        (
            place,
            expect![
                "01010400f078435d0210010101010101010101010101010101011003030303030303030303030303030303000000000bfb2c01070120050505050505050505050505050505050505050505050505050505050505050501100606060606060606060606060606060607"
            ],
        ),
        (
            observe,
            expect![
                "01010400a8b0e35e0210010101010101010101010101010101011003030303030303030303030303030303000000000c100606060606060606060606060606060601012005050505050505050505050505050505050505050505050505050505050505050701000009"
            ],
        ),
    ] {
        let command = command(ENDPOINT, body);
        let bytes = encode_command(&command);
        expected.assert_eq(&hex(&bytes));
        assert_eq!(decode_command(&bytes).unwrap(), command);
    }
}

#[test]
fn rule_and_reservation_encoding_version_4_is_stable() {
    let place = Placement { delta: Some(store_id(7)), ..on(6) };
    let item = ReserveItem { hold_ms: Some(60_000), ..reserve_item(5, place) };
    let placement = PlacementSpec { demand: demand(), labels: labels("app=web") };
    let reserve = CommandBody::Reserve(Box::new(Reserve {
        planned: Planned { at: 300, by: 7 },
        wishes: vec![Arc::new(placement)],
        items: vec![item],
        gang: None,
    }));
    let scope = Scope::Domain("rack".to_owned());
    let spread = rule(1, "app=web", RuleKind::Spread { scope, max_skew: 2 });
    for (body, expected) in [
        (
            reserve,
            expect![
                "0101040035c19bda02100101010101010101010101010101010110030303030303030303030303030303030000000015fb2c010701fbe803fc0000002000000000fd0000008002000000000000000000000000000103617070037765620110050505050505050505050505050505050010010101010101010101010101010101011006060606060606060606060606060606000110070707070707070707070707070707070001fb60ea0000"
            ],
        ),
        (
            spread,
            expect![
                "01010400b2ecb0ae0210010101010101010101010101010101011003030303030303030303030303030303000000001210010101010101010101010101010101010672756c652d31010203617070010377656200000301047261636b0200"
            ],
        ),
    ] {
        let command = command(ENDPOINT, body);
        let bytes = encode_command(&command);
        expected.assert_eq(&hex(&bytes));
        assert_eq!(decode_command(&bytes).unwrap(), command);
    }
}

#[test]
fn replica_command_encoding_version_4_is_stable() {
    for (body, expected) in [
        (
            speaks(2, FeatureLevel::FIRST),
            expect![
                "01010400efe9b8c00002100000000000000000000000000000000010030303030303030303030303030303030000000019020100c00002010201"
            ],
        ),
        (
            CommandBody::RaiseLevel { to: FeatureLevel(2), replicas: vec![1, 2] },
            expect![
                "01010400c2a6fcae000210000000000000000000000000000000001003030303030303030303030303030303000000001a02020102"
            ],
        ),
        (
            CommandBody::ReplicaLeft { replica: 3 },
            expect![
                "01010400e456fc08000210000000000000000000000000000000001003030303030303030303030303030303000000002003"
            ],
        ),
        (
            revoke("client", "alice"),
            expect![
                "010104001d921807000210000000000000000000000000000000001003030303030303030303030303030303000000002106636c69656e7405616c69636500fbe803"
            ],
        ),
    ] {
        let command =
            Command { principal: Principal::Scheduler(2), ..command(EndpointId::SYSTEM, body) };
        let bytes = encode_command(&command);
        expected.assert_eq(&hex(&bytes));
        assert_eq!(decode_command(&bytes).unwrap(), command);
    }
}

#[test]
fn image_command_encoding_version_4_is_stable() {
    let layer = ImageLayer { id: LayerId::from_bytes([2; 32]), size: Bytes::mib(4) };
    let (references, config) = (vec!["a:1".to_owned()], ImageConfig::default());
    let record = CommandBody::RecordImage(Box::new(NewImage {
        id: IMAGE,
        references: references.clone(),
        config,
        document: "{}".to_owned(),
        size: Bytes::mib(4),
        layers: vec![layer],
        datastore: store_id(100),
    }));
    let removed = RemovedImage { id: IMAGE, references, whole: true, force: false };
    for (body, expected) in [
        (
            record,
            expect![
                "01010400ae22a503021001010101010101010101010101010101100303030303030303030303030303030300000000062001010101010101010101010101010101010101010101010101010101010101010103613a310000000000000000000000027b7dfc0000400001200202020202020202020202020202020202020202020202020202020202020202fc000040001064646464646464646464646464646464"
            ],
        ),
        (
            CommandBody::TagImage { id: IMAGE, reference: "a:1".to_owned() },
            expect![
                "01010400ba9d55c20210010101010101010101010101010101011003030303030303030303030303030303000000002620010101010101010101010101010101010101010101010101010101010101010103613a31"
            ],
        ),
        (
            CommandBody::RemoveImage(Box::new(removed)),
            expect![
                "01010400de1ba276021001010101010101010101010101010101100303030303030303030303030303030300000000272001010101010101010101010101010101010101010101010101010101010101010103613a310100"
            ],
        ),
    ] {
        let command = command(ENDPOINT, body);
        let bytes = encode_command(&command);
        expected.assert_eq(&hex(&bytes));
        assert_eq!(decode_command(&bytes).unwrap(), command);
    }
}

#[test]
fn token_command_encoding_version_4_is_stable() {
    let join = Grant::Join { process: Joiner::Replica(4), left: 2 };
    let joiner = NewToken { lifetime_ms: Some(60_000), ..new_token(2, join) };
    for (body, expected) in [
        (
            create(new_token(1, Grant::Api(Access::Operator))),
            expect![
                "0101040084c0247a04100909090909090909090909090909090910000000000000000000000000000000001003030303030303030303030303030303000000001b100101010101010101010101010101010107746f6b656e2d3110000000000000000000000000000000000001010101010101010101010101010101010101010101010101010101010101010100"
            ],
        ),
        (
            create(joiner),
            expect![
                "010104009c21415204100909090909090909090909090909090910000000000000000000000000000000001003030303030303030303030303030303000000001b100202020202020202020202020202020207746f6b656e2d32100000000000000000000000000000000001020402020202020202020202020202020202020202020202020202020202020202020201fb60ea"
            ],
        ),
        (
            CommandBody::SpendToken { id: token_id(2) },
            expect![
                "01010400d610138d04100909090909090909090909090909090910000000000000000000000000000000001003030303030303030303030303030303000000001d1002020202020202020202020202020202"
            ],
        ),
    ] {
        let command = Command {
            principal: Principal::Token(token_id(9)),
            ..command(EndpointId::SYSTEM, body)
        };
        let bytes = encode_command(&command);
        expected.assert_eq(&hex(&bytes));
        assert_eq!(decode_command(&bytes).unwrap(), command);
    }
}

#[test]
fn level_2_command_encoding_is_stable() {
    let defaults = EndpointDefaults::default();
    let bootstrap = Bootstrap {
        cell: CellId::from_bytes([9; 16]),
        clusters: Vec::new(),
        endpoints: vec![(ENDPOINT, "default".to_owned(), defaults.clone())],
    };
    let (id, quota) = (ENDPOINT, Quota::default());
    let order = Some(StopOrder { signal: 15, grace_seconds: Some(10) });
    let options = labels("Capacity=10GB");
    let volume = NewVolume { options, ..new_volume(5, 100) };
    let (server, path) = (Ipv4Addr::new(10, 0, 0, 5), "/srv".to_owned());
    let export = NfsExport { server, path, uid: 1000, gid: 1000, minor: 2 };
    let store =
        VolumeStore { place: StorePlace::Nfs(export), capacity: Bytes::gib(1), quota: None };
    let label = "shared".to_owned();
    let (store_name, name) = ("vault".to_owned(), "nightly".to_owned());
    let back_up = VolumeWork::BackUp { store: store_name.clone(), name: name.clone(), keep: 7 };
    let (since, state) = (Timestamp(9), JobState::Done { note: "1 MiB changed".to_owned() });
    let report = Box::new(JobReport { state, snapshots: Some(Vec::new()) });
    let schedule = Some(Box::new(VolumeSchedule {
        selector: selector("app=db"),
        every_minutes: 1440,
        keep: 7,
        store: Some(store_name),
    }));
    for (body, expected) in [
        (
            CommandBody::FoundCell { bootstrap, level: FeatureLevel(2) },
            expect![
                "01010400897f1675021001010101010101010101010101010101100303030303030303030303030303030300000000281009090909090909090909090909090909000110010101010101010101010101010101010764656661756c74fbe803fc00000020fd000000000200000002"
            ],
        ),
        (
            CommandBody::RestartContainer { id: vm_id(5), order },
            expect![
                "01010400cfaf682302100101010101010101010101010101010110030303030303030303030303030303030000000029200505050505050505050505050505050505050505050505050505050505050505010f010a"
            ],
        ),
        (
            CommandBody::SetUpEndpoint { id, defaults, quota, cold_boot: true },
            expect![
                "0101040055a6ae880210010101010101010101010101010101011003030303030303030303030303030303000000002a1001010101010101010101010101010101fbe803fc00000020fd00000000020000000000000001"
            ],
        ),
        (
            CommandBody::CreateVolume(Box::new(volume)),
            expect![
                "0101040051a0a2940210010101010101010101010101010101011003030303030303030303030303030303000000002b100505050505050505050505050505050506646174612d350764656661756c74001064646464646464646464646464646464046d61696efd000000800200000001084361706163697479043130474200000000"
            ],
        ),
        (
            CommandBody::RemoveVolume { id: volume_id(5), keep: true },
            expect![
                "01010400697951070210010101010101010101010101010101011003030303030303030303030303030303000000002c100505050505050505050505050505050501"
            ],
        ),
        (
            CommandBody::VolumeGone { id: volume_id(5) },
            expect![
                "01010400c2b685dc0210010101010101010101010101010101011003030303030303030303030303030303000000002d1005050505050505050505050505050505"
            ],
        ),
        (
            CommandBody::ResizeVolume { id: volume_id(5), size: Bytes::gib(20) },
            expect![
                "010104007d00803c0210010101010101010101010101010101011003030303030303030303030303030303000000002e1005050505050505050505050505050505fd0000000005000000"
            ],
        ),
        (
            CommandBody::SetVolumeStore { endpoint: ENDPOINT, label, store: Some(Box::new(store)) },
            expect![
                "0101040006ad52a20210010101010101010101010101010101011003030303030303030303030303030303000000002f10010101010101010101010101010101010673686172656401020a000005042f737276fbe803fbe80302fc0000004000"
            ],
        ),
        (
            CommandBody::SetDatastoreMaintenance { datastore: store_id(100), maintenance: true },
            expect![
                "0101040007bc411902100101010101010101010101010101010110030303030303030303030303030303030000000030106464646464646464646464646464646401"
            ],
        ),
        (
            CommandBody::StartVolumeJob { id: volume_id(5), work: Box::new(back_up) },
            expect![
                "010104008a38ea6f02100101010101010101010101010101010110030303030303030303030303030303030000000031100505050505050505050505050505050502057661756c74076e696768746c7907"
            ],
        ),
        (
            CommandBody::TellVolumeJob { id: volume_id(5), since, report },
            expect![
                "010104003985e32702100101010101010101010101010101010110030303030303030303030303030303030000000032100505050505050505050505050505050509020d31204d6942206368616e6765640100"
            ],
        ),
        (
            CommandBody::SetVolumeSchedule { endpoint: ENDPOINT, name, schedule },
            expect![
                "010104003d631122021001010101010101010101010101010101100303030303030303030303030303030300000000331001010101010101010101010101010101076e696768746c790101020361707001026462fba0050701057661756c74"
            ],
        ),
        (
            CommandBody::LabelVolume { id: volume_id(5), labels: labels("app=db") },
            expect![
                "01010400cfdeb4090210010101010101010101010101010101011003030303030303030303030303030303000000003410050505050505050505050505050505050103617070026462"
            ],
        ),
        (
            CommandBody::ForgetDatastore { datastore: store_id(100) },
            expect![
                "0101040056671ac6021001010101010101010101010101010101100303030303030303030303030303030300000000351064646464646464646464646464646464"
            ],
        ),
        (
            CommandBody::CreateNetwork(Box::new(new_network(5))),
            expect![
                "010104000ef0b4f502100101010101010101010101010101010110030303030303030303030303030303030000000036200505050505050505050505050505050505050505050505050505050505050505056e65742d35010a0500001d00000000fb78050000040000"
            ],
        ),
        (
            CommandBody::RemoveNetwork { id: network_id(5) },
            expect![
                "01010400b20ad08402100101010101010101010101010101010110030303030303030303030303030303030000000037200505050505050505050505050505050505050505050505050505050505050505"
            ],
        ),
        (
            CommandBody::ConnectContainer { id: vm_id(5), nic: Box::new(nic(5)) },
            expect![
                "0101040073d6930b0210010101010101010101010101010101011003030303030303030303030303030303000000003820050505050505050505050505050505050505050505050505050505050505050520050505050505050505050505050505050505050505050505050505050505050500000000000000000000000000000000000000"
            ],
        ),
        (
            CommandBody::DisconnectContainer { id: vm_id(5), network: network_id(5) },
            expect![
                "010104001900d23602100101010101010101010101010101010110030303030303030303030303030303030000000039200505050505050505050505050505050505050505050505050505050505050505200505050505050505050505050505050505050505050505050505050505050505"
            ],
        ),
        (
            CommandBody::SetUpCluster {
                cluster: CLUSTER,
                policy: ClusterPolicy::default(),
                ports_where_it_runs: true,
            },
            expect![
                "01010400a42b00e70210010101010101010101010101010101011003030303030303030303030303030303000000003a100101010101010101010101010101010101fba00ffbe803fbd0070000000000074e6568616c656d01"
            ],
        ),
        (
            CommandBody::SetUpContainer {
                id: vm_id(5),
                update: Box::new(ContainerUpdate { cpu_shares: Some(1), ..Default::default() }),
                docker_request: "{}".to_owned(),
            },
            expect![
                "01010400d2a43fcc0210010101010101010101010101010101011003030303030303030303030303030303000000003b2005050505050505050505050505050505050505050505050505050505050505050000000101000000027b7d"
            ],
        ),
    ] {
        let command = command(ENDPOINT, body);
        let bytes = encode_command(&command);
        expected.assert_eq(&hex(&bytes));
        assert_eq!(decode_command(&bytes).unwrap(), command);
    }
}

#[test]
fn migration_command_encoding_is_stable() {
    let (host, policy) = (host_id(1), Some(berth_model::availability::ShutdownPolicy::Migrate));
    let bodies = [
        migrate(&[(5, 2)], berth_model::mobility::MigrationMode::Cold),
        CommandBody::CancelMigration { container: vm_id(5) },
        CommandBody::DrainHost { host },
        CommandBody::ShutDownHost { host, reboot: true, policy },
    ];
    let lines = bodies.map(|body| {
        let command = command(ENDPOINT, body);
        let bytes = encode_command(&command);
        assert_eq!(decode_command(&bytes).unwrap(), command);
        hex(&bytes)
    });
    expect![[r#"
        0101040065cc67620210010101010101010101010101010101011003030303030303030303030303030303000000004201200505050505050505050505050505050505050505050505050505050505050505100202020202020202020202020202020201000561736b6564
        010104000302dbee02100101010101010101010101010101010110030303030303030303030303030303030000000043200505050505050505050505050505050505050505050505050505050505050505
        0101040034e3b356021001010101010101010101010101010101100303030303030303030303030303030300000000441001010101010101010101010101010101
        01010400435f12e5021001010101010101010101010101010101100303030303030303030303030303030300000000451001010101010101010101010101010101010103"#]].assert_eq(&lines.join("\n"));
}

#[test]
fn level_3_command_encoding_is_stable() {
    let command =
        command(ENDPOINT, CommandBody::SetPlacementLabels { endpoint: ENDPOINT, shown: true });
    let bytes = encode_command(&command);
    assert_eq!(decode_command(&bytes).unwrap(), command);
    expect!["01010400bc9e53f002100101010101010101010101010101010110030303030303030303030303030303030000000046100101010101010101010101010101010101"].assert_eq(&hex(&bytes));
}

/// The snapshot is long, so the test compares only its length and SHA-256 digest.
#[test]
fn snapshot_encoding_version_4_is_stable() {
    let mut cell = Cell::shared(2);
    let epoch = cell.run(1, 1);
    cell.exited(1, 1, epoch, 3);
    cell.run(2, 2);
    cell.apply_with_key(1, new_container(3, spec(demand()))).unwrap();
    cell.apply(CommandBody::RemoveContainer { id: vm_id(1), force: false }).unwrap();
    cell.discarded(1, 1);
    cell.apply(rule(1, "app=web", RuleKind::AtMost { scope: Scope::Host, count: 2 })).unwrap();
    cell.reserve(1, placement_spec("app=web"), on(1)).unwrap();
    cell.reserve(2, placement_spec("app=web"), on(2)).unwrap();
    cell.apply(create(new_token(1, Grant::Api(Access::Viewer)))).unwrap();
    cell.apply(revoke("client", "alice")).unwrap();
    let bytes = cell.fleet.encode();
    let digest: [u8; 32] = <sha2::Sha256 as sha2::Digest>::digest(&bytes).into();
    expect!["3795 bytes, sha256 b0ca27b54aa4403ddc2787b95bb1de99760ec5fe643b2a129fc3cab77103e4e5"]
        .assert_eq(&format!("{} bytes, sha256 {}", bytes.len(), hex(&digest)));
    let decoded = Fleet::decode(&bytes).unwrap();
    assert_eq!(decoded.encode(), bytes);
    assert_eq!(decoded.state_hash(), cell.fleet.state_hash());
}

/// Compares only the bytes that version 5 appends to a version 4 snapshot.
#[test]
fn snapshot_encoding_version_5_is_stable() {
    let mut cell = Cell::shared(1);
    cell.raise_level(FeatureLevel::SNAPSHOT_5);
    let epoch = cell.run(1, 1);
    cell.exited(1, 1, epoch, 3);
    cell.run(1, 1);
    cell.apply(CommandBody::RestartContainer { id: vm_id(1), order: None }).unwrap();
    let bytes = cell.fleet.encode();
    assert_eq!(bytes[2..4], [5, 0]);
    expect![
        "012001010101010101010101010101010101010101010101010101010101010101010101fc4a420f00000000000000000000000000000000000000"
    ]
    .assert_eq(&hex(&bytes[bytes.len() - 59..]));
    let decoded = Fleet::decode(&bytes).unwrap();
    assert_eq!(decoded.container(vm_id(1)), cell.fleet.container(vm_id(1)));
    assert_eq!(decoded.encode(), bytes);
    assert_eq!(decoded.state_hash(), cell.fleet.state_hash());
}

/// The state hash must not change, because replicas that still run the first release compute this
/// value and compare it with their peers' hash.
#[test]
fn state_hash_without_volumes_is_stable() {
    assert_eq!(format!("{:016x}", Fleet::default().state_hash()), "defbcc9cb599a078");
    let datastore = Datastore {
        id: store_id(100),
        name: "store-100".to_owned(),
        capacity: Bytes::gib(100),
        class: String::new(),
        free: Bytes::gib(90),
        charged: Bytes::ZERO,
        hosts: Arc::default(),
        maintenance: false,
        meta: Meta {
            endpoint: EndpointId::SYSTEM,
            created: 7,
            modified: 8,
            created_at: Timestamp(9),
            labels: labels(""),
        },
    };
    assert_eq!(format!("{:016x}", hash::datastore(&datastore)), "2126dbb3be804599");
}

#[test]
fn decoding_rejects_corrupt_bytes_and_unsupported_versions() {
    let cell = Cell::shared(1);
    let mut bytes = cell.fleet.encode();
    let last = bytes.len() - 1;
    bytes[last] ^= 1;
    assert!(matches!(Fleet::decode(&bytes), Err(FormatError::Envelope(_))));
    assert!(matches!(Fleet::decode(&[]), Err(FormatError::Envelope(_))));
    let command = encode_command(&command(ENDPOINT, bootstrap()));
    assert!(Fleet::decode(&command).is_err());
    assert!(decode_command(&command[..command.len() - 1]).is_err());
    for version in [1, 3] {
        let other = berth_wire::envelope::seal(berth_wire::envelope::Format(0x0101), version, &[]);
        assert!(decode_command(&other).is_err());
    }
}
