//! Golden encodings of the session messages between a node and the leader.

use super::{CONTAINER, DATASTORE, check, networks, order};
use berth_model::auth::certificate::{CertificateSubject, Revocation};
use berth_model::availability::FenceNumber;
use berth_model::availability::witness::{
    Fence, FencedRun, HostConnectivity, LeaseObservation, LeaseStatus, LeaseWatch, MachineKind,
    WatchedLease,
};
use berth_model::cluster::host::{Accelerator, DatastoreFacts, HostFacts, NumaNode, Supply};
use berth_model::container::{Exit, StopOrder};
use berth_model::migration::{Copies, MigrationCost, MigrationNumber, MigrationOrder, Progress};
use berth_model::secret::{Plaintext, SecretsUpdate};
use berth_model::service::{Backend, BackendNic, Frontend, ServiceDirectoryUpdate, VirtualAddress};
use berth_model::session::{FromNode, FromScheduler, HeldState, Schedulers};
use berth_model::set_digest::SetDigest;
use berth_model::tables::{Rows, Table, TableChange};
use berth_model::{
    AssignmentUpdate, Bytes, CellId, Epoch, ExecId, Fact, FoundVm, Generation, Health, HostId,
    HostPort, Incarnation, MilliCpus, Protocol, Report, Resources, ServiceId, Subnet,
    SwitchAddress, Timestamp, VmOrder, Want,
};
use expect_test::expect;
use std::sync::Arc;

const HOST: HostId = HostId::from_bytes([0x40; 16]);
const FENCE: FenceNumber = FenceNumber { incarnation: Incarnation(1), count: 2 };
const MIGRATION: MigrationNumber = MigrationNumber { incarnation: Incarnation(1), count: 3 };

fn services() -> ServiceDirectoryUpdate {
    let (service, network) = (ServiceId::from_bytes([0x50; 32]), networks::NETWORK);
    let (address, names) = (Some([10, 0, 0, 5].into()), vec!["web".to_owned()]);
    let port = HostPort { protocol: Protocol::Tcp, port: 8080, address: [0; 4].into() };
    let addresses = vec![VirtualAddress { network, address, names }];
    let frontend = Frontend { addresses, ports: vec![(port, 80)], alone: true };
    let nic = BackendNic {
        network,
        subnet: Subnet { address: [10, 0, 0, 0].into(), prefix: 24 },
        gateway: [10, 0, 0, 1].into(),
        address: networks::ADDRESS,
        mac: [1; 6],
    };
    let at = SwitchAddress { address: ([192, 0, 2, 1], 7131).into(), key: [4; 32] };
    let backend = Backend { at, nics: vec![nic], is_suspect: true };
    ServiceDirectoryUpdate {
        whole: true,
        frontends: vec![(service, Some(frontend))],
        backends: vec![((service, CONTAINER), Some(backend))],
    }
}

fn secrets() -> SecretsUpdate {
    let [one, two] = [0x5e, 0x5f].map(|byte| berth_model::SecretId::from_bytes([byte; 32]));
    let added = [(one, Ok(Plaintext::new(&[7]))), (two, Err("e".to_owned()))].into();
    SecretsUpdate { needed: [one].into(), added }
}

fn facts() -> HostFacts {
    let capacity = Resources { cpu: MilliCpus(1), memory: Bytes(2) };
    let datastore = DatastoreFacts {
        name: "store".to_owned(),
        capacity: Bytes(3),
        free: Bytes(4),
        class: "ssd".to_owned(),
        labels: [].into(),
    };
    HostFacts {
        name: "h1".to_owned(),
        cluster: "default".to_owned(),
        capacity,
        accelerator: Accelerator::Tcg,
        vm_overhead: Bytes(5),
        datastores: [(DATASTORE, datastore)].into(),
        stream_address: "h1:1".to_owned(),
        boot_id: "boot".to_owned(),
        kernel: "6".to_owned(),
        hypervisor: "7".to_owned(),
        build: "8".to_owned(),
        labels: [("a".to_owned(), "b".to_owned())].into(),
        supply: Supply {
            cores: 9,
            threads: 10,
            numa: vec![NumaNode { id: 11, capacity }],
            domain: vec![("rack".to_owned(), "r1".to_owned())],
            networks: ["net".to_owned()].into(),
            resources: [("gpu".to_owned(), 12)].into(),
            shares: true,
        },
    }
}

#[test]
fn node_to_scheduler_encoding_is_stable() {
    let messages = [
        FromNode::Register { facts: Box::new(facts()), held: Some(Generation(7)) },
        FromNode::Heartbeat { sequence: 1 },
        FromNode::Facts(Box::new(facts())),
        FromNode::Report(Report { last: 2, facts: vec![Fact::RollAnswered] }),
        FromNode::Obeyed { generation: Generation(3) },
        FromNode::WholeWanted { reason: "r".to_owned() },
        FromNode::Sightings(vec![LeaseObservation {
            host: HOST,
            datastore: DATASTORE,
            lease: LeaseStatus::Renewed(HostConnectivity::Isolated),
            fence: Some(FENCE),
            obeyed: true,
        }]),
        FromNode::Usage(vec![(CONTAINER, Resources { cpu: MilliCpus(4), memory: Bytes(5) })]),
        FromNode::Resume(Box::new(HeldState {
            assignment: Some(SetDigest([6; 32])),
            tables: [(Table::Ports, SetDigest([7; 32]))].into(),
        })),
    ];
    check(
        &messages,
        &expect![[r#"
            Register 000268310764656661756c74010201050110d0d0d0d0d0d0d0d0d0d0d0d0d0d0d0d00573746f7265030403737364000468313a3104626f6f740136013701380101610162090a010b010201047261636b02723101036e657401036770750c010107
            Heartbeat 0101
            Facts 020268310764656661756c74010201050110d0d0d0d0d0d0d0d0d0d0d0d0d0d0d0d00573746f7265030403737364000468313a3104626f6f740136013701380101610162090a010b010201047261636b02723101036e657401036770750c01
            Report 03020105
            Obeyed 0403
            WholeWanted 050172
            Sightings 0601104040404040404040404040404040404010d0d0d0d0d0d0d0d0d0d0d0d0d0d0d0d0020201010201
            Usage 070120c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c00405
            Resume 0801060606060606060606060606060606060606060606060606060606060606060601050707070707070707070707070707070707070707070707070707070707070707
        "#]],
    );
}

#[test]
fn scheduler_to_node_encoding_is_stable() {
    let (cell, incarnation) = (CellId::from_bytes([0xce; 16]), Incarnation(1));
    let update = AssignmentUpdate {
        generation: Generation(2),
        base: Some(Generation(1)),
        set: vec![(
            CONTAINER,
            VmOrder { epoch: Epoch(3), datastore: DATASTORE, want: Want::Discard },
        )],
        unset: vec![CONTAINER],
        digest: [4; 32],
    };
    let revocation = Revocation { at: Timestamp(5), ends: Timestamp(6) };
    let schedulers = Schedulers {
        cell,
        incarnation,
        as_of: 7,
        addresses: [(1, "192.0.2.1:7131".parse().expect("an address"))].into(),
        revoked: Arc::new([(CertificateSubject::new("client", "alice"), revocation)].into()),
    };
    let runs = vec![FencedRun { container: CONTAINER, epoch: Epoch(3), grace_seconds: 4 }];
    let fence = Some(Fence { number: FENCE, runs });
    let watched = vec![WatchedLease { host: HOST, datastore: DATASTORE, fence }];
    let (cpu_model, network) = ("m".to_owned(), berth_model::container::NetworkMode::Egress);
    let kind = MachineKind { vcpus: 2, memory: berth_model::Bytes(3), cpu_model, network };
    let landmarks = vec!["h2:1".to_owned()];
    let watch = LeaseWatch { lease_seconds: 10, landmarks, watched, expected: vec![kind] };
    let messages = [
        FromScheduler::Welcome { cell, incarnation, silent_after_ms: 2 },
        FromScheduler::Redirect { leader: Some(3) },
        FromScheduler::Refused { reason: "r".to_owned() },
        FromScheduler::Assignment(Box::new(update)),
        FromScheduler::Heard { sequence: 4 },
        FromScheduler::ReportKept { last: 5 },
        FromScheduler::Schedulers(schedulers),
        FromScheduler::Directory(Box::new(networks::update())),
        FromScheduler::Watch(Box::new(watch)),
        FromScheduler::HostRanges(Box::new(berth_model::network::AddressRangesUpdate {
            whole: true,
            ranges: vec![([10, 0, 0, 1].into(), Some([10, 0, 0, 9].into()))],
        })),
        FromScheduler::Services(Box::new(services())),
        FromScheduler::Secrets(Box::new(secrets())),
        FromScheduler::Time(Timestamp(7)),
        FromScheduler::Drained(true),
        FromScheduler::Rows(Box::new(Rows::Switches(vec![(HOST, None)]))),
        FromScheduler::Tables(vec![(Table::Switches, TableChange::Removed)]),
    ];
    check(
        &messages,
        &expect![[r#"
            Welcome 0010cececececececececececececececece0102
            Redirect 010103
            Refused 020172
            Assignment 030201010120c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c00310d0d0d0d0d0d0d0d0d0d0d0d0d0d0d0d0020120c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c00404040404040404040404040404040404040404040404040404040404040404
            Heard 0404
            ReportKept 0505
            Schedulers 0610cececececececececececececececece0107010100c0000201fbdb1b0106636c69656e7405616c6963650506
            Directory 07010120303030303030303030303030303030303030303030303030303030303030303001203030303030303030303030303030303030303030303030303030303030303030016e0a000000180a0000010a000000190101720a00000901fb780501010161016210e0e0e0e0e0e0e0e0e0e0e0e0e0e0e0e003040500070201fd0000010000000000000000000000004001036c616e0101000a000035012030303030303030303030303030303030303030303030303030303030303030300a0000020120c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0010101010101010377656200c0000201fbdb1b04040404040404040404040404040404040404040404040404040404040404040100fb901f00000000012030303030303030303030303030303030303030303030303030303030303030300a000000180a0000010a0000025001010101010100c0000201fbdb1b0404040404040404040404040404040404040404040404040404040404040404000110404040404040404040404040404040400100c0000201fbdb1b0404040404040404040404040404040404040404040404040404040404040404011040404040404040404040404040404040010100c00002010100c0000201fbef1b
            Watch 080a010468323a3101104040404040404040404040404040404010d0d0d0d0d0d0d0d0d0d0d0d0d0d0d0d00101020120c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c00304010203016d01
            HostRanges 0901010a000001010a000009
            Services 0a01012050505050505050505050505050505050505050505050505050505050505050500101203030303030303030303030303030303030303030303030303030303030303030010a00000501037765620100fb901f0000000050010120505050505050505050505050505050505050505050505050505050505050505020c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c00100c0000201fbdb1b0404040404040404040404040404040404040404040404040404040404040404012030303030303030303030303030303030303030303030303030303030303030300a000000180a0000010a00000201010101010101
            Secrets 0b01205e5e5e5e5e5e5e5e5e5e5e5e5e5e5e5e5e5e5e5e5e5e5e5e5e5e5e5e5e5e5e5e02205e5e5e5e5e5e5e5e5e5e5e5e5e5e5e5e5e5e5e5e5e5e5e5e5e5e5e5e5e5e5e5e000107205f5f5f5f5f5f5f5f5f5f5f5f5f5f5f5f5f5f5f5f5f5f5f5f5f5f5f5f5f5f5f5f010165
            Time 0c07
            Drained 0d01
            Rows 0e0601104040404040404040404040404040404000
            Tables 0f010602
        "#]],
    );
}

#[test]
fn table_encoding_is_stable() {
    let (service, network) =
        (ServiceId::from_bytes([0x50; 32]), berth_model::NetworkId::from_bytes([0x30; 32]));
    let tables = [
        Table::Ranges,
        Table::Frontends,
        Table::Backends(service),
        Table::Networks,
        Table::Members(network),
        Table::Ports,
        Table::Switches,
        Table::Addresses,
    ];
    check(
        &tables,
        &expect![[r#"
            Ranges 00
            Frontends 01
            Backends 02205050505050505050505050505050505050505050505050505050505050505050
            Networks 03
            Members 04203030303030303030303030303030303030303030303030303030303030303030
            Ports 05
            Switches 06
            Addresses 07
        "#]],
    );
    check(
        &tables.map(Rows::empty),
        &expect![[r#"
            Ranges 0000
            Frontends 0100
            Backends 0220505050505050505050505050505050505050505050505050505050505050505000
            Networks 0300
            Members 0420303030303030303030303030303030303030303030303030303030303030303000
            Ports 0500
            Switches 0600
            Addresses 0700
        "#]],
    );
    let digest = SetDigest([1; 32]);
    let changes =
        [TableChange::Changed(digest), TableChange::Replaced(digest), TableChange::Removed];
    check(
        &changes,
        &expect![[r#"
            Changed 000101010101010101010101010101010101010101010101010101010101010101
            Replaced 010101010101010101010101010101010101010101010101010101010101010101
            Removed 02
        "#]],
    );
}

#[test]
fn desired_vm_state_encoding_is_stable() {
    let run = || Box::new(order());
    let stop = StopOrder { signal: 15, grace_seconds: Some(10) };
    let migration = Box::new(MigrationOrder {
        number: MIGRATION,
        from: HOST,
        to: HostId::from_bytes([0x41; 16]),
        address: "h2:1".to_owned(),
        bandwidth: Some(Bytes(4)),
        seconds: 5,
        cancelled: true,
        copies: Copies {
            delta: Some(DATASTORE),
            volumes: vec![(berth_model::VolumeId::from_bytes([7; 16]), DATASTORE)],
            image: None,
        },
    });
    let wants = [
        Want::Run(run()),
        Want::Stop { run: run(), order: stop },
        Want::Discard,
        Want::Pause(run()),
        Want::Send { run: run(), order: migration.clone() },
        Want::Receive { run: run(), order: migration },
    ];
    check(
        &wants,
        &expect![[r#"
            Run 00037765622010101010101010101010101010101010101010101010101010101010101010100762757379626f7800010273680000000168000001000f00fbf4010700000000000000000000000000000001010000000000090000020001027b7d10d0d0d0d0d0d0d0d0d0d0d0d0d0d0d0d004686f7374010110e0e0e0e0e0e0e0e0e0e0e0e0e0e0e0e001
            Stop 01037765622010101010101010101010101010101010101010101010101010101010101010100762757379626f7800010273680000000168000001000f00fbf4010700000000000000000000000000000001010000000000090000020001027b7d10d0d0d0d0d0d0d0d0d0d0d0d0d0d0d0d004686f7374010110e0e0e0e0e0e0e0e0e0e0e0e0e0e0e0e0010f010a
            Discard 02
            Pause 03037765622010101010101010101010101010101010101010101010101010101010101010100762757379626f7800010273680000000168000001000f00fbf4010700000000000000000000000000000001010000000000090000020001027b7d10d0d0d0d0d0d0d0d0d0d0d0d0d0d0d0d004686f7374010110e0e0e0e0e0e0e0e0e0e0e0e0e0e0e0e001
            Send 04037765622010101010101010101010101010101010101010101010101010101010101010100762757379626f7800010273680000000168000001000f00fbf4010700000000000000000000000000000001010000000000090000020001027b7d10d0d0d0d0d0d0d0d0d0d0d0d0d0d0d0d004686f7374010110e0e0e0e0e0e0e0e0e0e0e0e0e0e0e0e0010103104040404040404040404040404040404010414141414141414141414141414141410468323a31010405010110d0d0d0d0d0d0d0d0d0d0d0d0d0d0d0d001100707070707070707070707070707070710d0d0d0d0d0d0d0d0d0d0d0d0d0d0d0d000
            Receive 05037765622010101010101010101010101010101010101010101010101010101010101010100762757379626f7800010273680000000168000001000f00fbf4010700000000000000000000000000000001010000000000090000020001027b7d10d0d0d0d0d0d0d0d0d0d0d0d0d0d0d0d004686f7374010110e0e0e0e0e0e0e0e0e0e0e0e0e0e0e0e0010103104040404040404040404040404040404010414141414141414141414141414141410468323a31010405010110d0d0d0d0d0d0d0d0d0d0d0d0d0d0d0d001100707070707070707070707070707070710d0d0d0d0d0d0d0d0d0d0d0d0d0d0d0d000
        "#]],
    );
}

#[test]
fn reported_fact_encoding_is_stable() {
    let (container, epoch, finished_at) = (CONTAINER, Epoch(1), Timestamp(2));
    let exit = Exit { code: 3, oom_killed: true, error: "e".to_owned() };
    let found = FoundVm {
        container,
        epoch,
        datastore: DATASTORE,
        started_at: Some(Timestamp(4)),
        run: order(),
    };
    let facts = [
        Fact::VmStarted { container, epoch, started_at: Timestamp(4) },
        Fact::VmExited { container, epoch, exit: exit.clone(), finished_at },
        Fact::VmStartFailed { container, epoch, exit, finished_at },
        Fact::Discarded { container },
        Fact::VmFound(Box::new(found)),
        Fact::RollAnswered,
        Fact::VmChecked { container, epoch, health: Health::Healthy },
        Fact::ExecEnded { container, exec: ExecId::from_bytes([0xec; 32]), code: 5 },
        Fact::NicLeased {
            container,
            epoch,
            network: networks::NETWORK,
            address: networks::ADDRESS,
        },
        Fact::VmMoved {
            container,
            number: MIGRATION,
            cost: MigrationCost { total_ms: 4, downtime_ms: 5, sent: Bytes(6) },
        },
        Fact::VmStayed { container, number: MIGRATION, reason: "r".to_owned() },
        Fact::VmMoving {
            container,
            number: MIGRATION,
            progress: Progress { left: Bytes(4), total: Bytes(5) },
        },
    ];
    check(
        &facts,
        &expect![[r#"
            VmStarted 0020c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c00104
            VmExited 0120c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0010601016502
            VmStartFailed 0220c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0010601016502
            Discarded 0320c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0
            VmFound 0420c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c00110d0d0d0d0d0d0d0d0d0d0d0d0d0d0d0d00104037765622010101010101010101010101010101010101010101010101010101010101010100762757379626f7800010273680000000168000001000f00fbf4010700000000000000000000000000000001010000000000090000020001027b7d10d0d0d0d0d0d0d0d0d0d0d0d0d0d0d0d004686f7374010110e0e0e0e0e0e0e0e0e0e0e0e0e0e0e0e001
            RollAnswered 05
            VmChecked 0620c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c00101
            ExecEnded 0720c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c020ecececececececececececececececececececececececececececececececec0a
            NicLeased 0820c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0012030303030303030303030303030303030303030303030303030303030303030300a000002
            VmMoved 0920c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c00103040506
            VmStayed 0a20c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c001030172
            VmMoving 0b20c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c001030405
        "#]],
    );
}
