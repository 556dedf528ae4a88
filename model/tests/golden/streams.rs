//! Golden encodings of the stream messages between a node and the replica that serves a client.

use super::{
    CONTAINER, DATASTORE, ENDPOINT, IMAGE, VOLUME, check, networks, order, process, volumes,
};
use berth_model::container::guest_operation::GuestOperation;
use berth_model::disk_copy::{DiskCopy, StoredDisk};
use berth_model::guest::StartFailure;
use berth_model::image::registry::{
    Credentials, Distribution, FoundRepository, LayerStep, Platform, PullOrder, PullSelector,
    PushOrder, RegistryErrorKind, Repository, SearchOrder,
};
use berth_model::image::{ImageConfig, ImageLayer};
use berth_model::stream::{
    ExecRequest, FromNode, ImageRecipe, ImageTransferOrder, LoadedImage, OutputFrom, OutputStream,
    Sample, SavedImage, StreamRefusal, StreamRequest, ToNode, VolumeStreamRequest,
};
use berth_model::{
    BlobDigest, Bytes, DatastoreId, Epoch, ExecId, ExecSpec, ExecState, ExecStatus, HostId,
    LayerId, Timestamp,
};
use expect_test::expect;

const EXEC: ExecId = ExecId::from_bytes([0xec; 32]);
const DIGEST: BlobDigest = BlobDigest::from_bytes([0xb1; 32]);

fn repository() -> Repository {
    let [registry, path, name] = ["r", "p", "n"].map(str::to_owned);
    Repository { registry, path, name }
}

fn credentials() -> Credentials {
    let [username, password, identity_token, registry_token] =
        ["u", "p", "i", "r"].map(str::to_owned);
    Credentials { username, password, identity_token, registry_token }
}

pub(super) fn spec() -> ExecSpec {
    ExecSpec {
        process: process(),
        privileged: true,
        stdin: false,
        stdout: true,
        stderr: false,
        detach_keys: "ctrl-p".to_owned(),
    }
}

#[test]
fn stream_request_encoding_is_stable() {
    let (container, datastore, endpoint, epoch) = (CONTAINER, DATASTORE, ENDPOINT, Epoch(1));
    let [place, _] = volumes::places();
    let copy =
        |disk| Box::new(DiskCopy { disk, from: datastore, to: datastore, token: "t".to_owned() });
    let pull = PullOrder {
        datastore,
        endpoint,
        repository: repository(),
        wanted: PullSelector::AllTags,
        credentials: credentials(),
    };
    let push = PushOrder {
        datastore,
        image: IMAGE,
        repository: repository(),
        tag: "t".to_owned(),
        related: vec!["o".to_owned()],
        credentials: credentials(),
    };
    let recipe = ImageRecipe {
        datastore,
        endpoint,
        document: "{}".to_owned(),
        references: vec!["a:1".to_owned()],
    };
    let transfer = ImageTransferOrder {
        image: IMAGE,
        endpoint,
        from: datastore,
        to: DatastoreId::from_bytes([0xd1; 16]),
        host: HostId::from_bytes([0xf0; 16]),
        address: "a".to_owned(),
    };
    let search = SearchOrder {
        registry: "r".to_owned(),
        term: "t".to_owned(),
        limit: 3,
        credentials: credentials(),
    };
    let logs = StreamRequest::Logs {
        container,
        datastore,
        epoch,
        follow: true,
        since: Some(Timestamp(2)),
        until: None,
        tail: Some(3),
    };
    let requests = [
        StreamRequest::Attach { container, epoch, from: OutputFrom::Now, stdin: true },
        logs,
        StreamRequest::LoadImages { datastore, endpoint },
        StreamRequest::Signal { container, epoch, signal: 9 },
        StreamRequest::Resize { container, epoch, rows: 24, columns: 80 },
        StreamRequest::Stats { container, epoch, follow: true },
        StreamRequest::Errand { container, epoch, errand: GuestOperation::Changes },
        StreamRequest::Visit {
            container,
            datastore,
            order: Box::new(order()),
            errand: GuestOperation::Export,
        },
        StreamRequest::AwaitFrozen { container, epoch, frozen: true },
        StreamRequest::Exec { container, exec: EXEC, ask: ExecRequest::Inspect },
        StreamRequest::DiskUse { datastore, containers: vec![container] },
        StreamRequest::Health { container, epoch },
        StreamRequest::SaveImages {
            images: vec![SavedImage { id: IMAGE, datastore, tags: vec!["a:1".to_owned()] }],
        },
        StreamRequest::PullImages(Box::new(pull)),
        StreamRequest::PushImage(Box::new(push)),
        StreamRequest::MakeImage(Box::new(recipe)),
        StreamRequest::AskRegistry {
            repository: repository(),
            wanted: Some(PullSelector::AllTags),
            credentials: credentials(),
        },
        StreamRequest::CollectImages { datastore, needed: vec![IMAGE] },
        StreamRequest::BringImage(Box::new(transfer)),
        StreamRequest::HaltedErrand { container, epoch, errand: GuestOperation::Changes },
        StreamRequest::SearchRegistry(search),
        StreamRequest::Volumes {
            datastore,
            folder: "f".to_owned(),
            ask: VolumeStreamRequest::Find,
        },
        StreamRequest::Backups { store: "s".to_owned(), endpoint },
        StreamRequest::NfsServer([10, 0, 0, 5].into()),
        StreamRequest::AwaitNics { container, epoch, networks: [networks::NETWORK].into() },
        StreamRequest::HandOver {
            container,
            number: berth_model::migration::MigrationNumber {
                incarnation: berth_model::Incarnation(1),
                count: 2,
            },
        },
        StreamRequest::LogsFrom { container, datastore, epoch, offset: 2, until: None },
        StreamRequest::SendDisk(copy(StoredDisk::Delta { container, size: Bytes(1) })),
        StreamRequest::ReceiveDisk(copy(StoredDisk::Volume(Box::new(volumes::volume(place))))),
        StreamRequest::BaseDiskReaders { datastore, containers: vec![container] },
        StreamRequest::Disks { datastore, ask: berth_model::stream::DiskRequest::ListReplaced },
        StreamRequest::BackupCatalog {
            store: "s".to_owned(),
            endpoint,
            other: Some("o".to_owned()),
        },
    ];
    check(
        &requests,
        &expect![[r#"
            Attach 0020c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0010101
            Logs 0120c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c010d0d0d0d0d0d0d0d0d0d0d0d0d0d0d0d001010102000103
            LoadImages 0210d0d0d0d0d0d0d0d0d0d0d0d0d0d0d0d010e0e0e0e0e0e0e0e0e0e0e0e0e0e0e0e0
            Signal 0320c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c00109
            Resize 0420c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0011850
            Stats 0520c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c00101
            Errand 0620c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c00101
            Visit 0720c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c010d0d0d0d0d0d0d0d0d0d0d0d0d0d0d0d0037765622010101010101010101010101010101010101010101010101010101010101010100762757379626f7800010273680000000168000001000f00fbf4010700000000000000000000000000000001010000000000090000020001027b7d10d0d0d0d0d0d0d0d0d0d0d0d0d0d0d0d004686f7374010110e0e0e0e0e0e0e0e0e0e0e0e0e0e0e0e00105
            AwaitFrozen 0820c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c00101
            Exec 0920c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c020ecececececececececececececececececececececececececececececececec02
            DiskUse 0a10d0d0d0d0d0d0d0d0d0d0d0d0d0d0d0d00120c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0
            Health 0b20c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c001
            SaveImages 0c0120101010101010101010101010101010101010101010101010101010101010101010d0d0d0d0d0d0d0d0d0d0d0d0d0d0d0d00103613a31
            PullImages 0d10d0d0d0d0d0d0d0d0d0d0d0d0d0d0d0d010e0e0e0e0e0e0e0e0e0e0e0e0e0e0e0e001720170016e020175017001690172
            PushImage 0e10d0d0d0d0d0d0d0d0d0d0d0d0d0d0d0d020101010101010101010101010101010101010101010101010101010101010101001720170016e017401016f0175017001690172
            MakeImage 0f10d0d0d0d0d0d0d0d0d0d0d0d0d0d0d0d010e0e0e0e0e0e0e0e0e0e0e0e0e0e0e0e0027b7d0103613a31
            AskRegistry 1001720170016e01020175017001690172
            CollectImages 1110d0d0d0d0d0d0d0d0d0d0d0d0d0d0d0d001201010101010101010101010101010101010101010101010101010101010101010
            BringImage 1220101010101010101010101010101010101010101010101010101010101010101010e0e0e0e0e0e0e0e0e0e0e0e0e0e0e0e010d0d0d0d0d0d0d0d0d0d0d0d0d0d0d0d010d1d1d1d1d1d1d1d1d1d1d1d1d1d1d1d110f0f0f0f0f0f0f0f0f0f0f0f0f0f0f0f00161
            HaltedErrand 1320c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c00101
            SearchRegistry 1401720174030175017001690172
            Volumes 1510d0d0d0d0d0d0d0d0d0d0d0d0d0d0d0d0016602
            Backups 16017310e0e0e0e0e0e0e0e0e0e0e0e0e0e0e0e0
            NfsServer 170a000005
            AwaitNics 1820c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c00101203030303030303030303030303030303030303030303030303030303030303030
            HandOver 1920c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c00102
            LogsFrom 1a20c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c010d0d0d0d0d0d0d0d0d0d0d0d0d0d0d0d0010200
            SendDisk 1b0020c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c00110d0d0d0d0d0d0d0d0d0d0d0d0d0d0d0d010d0d0d0d0d0d0d0d0d0d0d0d0d0d0d0d00174
            ReceiveDisk 1c01107070707070707070707070707070707004646174610764656661756c740010d0d0d0d0d0d0d0d0d0d0d0d0d0d0d0d0046d61696e010101610162010102010173060103762f6e0701030173080110e0e0e0e0e0e0e0e0e0e0e0e0e0e0e0e00304050010d0d0d0d0d0d0d0d0d0d0d0d0d0d0d0d010d0d0d0d0d0d0d0d0d0d0d0d0d0d0d0d00174
            BaseDiskReaders 1d10d0d0d0d0d0d0d0d0d0d0d0d0d0d0d0d00120c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0
            Disks 1e10d0d0d0d0d0d0d0d0d0d0d0d0d0d0d0d001
            BackupCatalog 1f017310e0e0e0e0e0e0e0e0e0e0e0e0e0e0e0e001016f
        "#]],
    );
}

#[test]
fn volume_stream_request_encoding_is_stable() {
    let [disk, _] = volumes::places();
    let volume = Box::new(volumes::volume(disk));
    let requests = [
        VolumeStreamRequest::Sizes(vec![VOLUME]),
        VolumeStreamRequest::Remove { volume: VOLUME, epoch: Epoch(1) },
        VolumeStreamRequest::Find,
        VolumeStreamRequest::Work { volume: volume.clone(), holder: Some((CONTAINER, Epoch(3))) },
        VolumeStreamRequest::LimitedWork {
            volume: volume.clone(),
            holder: None,
            bandwidth: Bytes(2),
        },
        VolumeStreamRequest::KeepCopy { volume: VOLUME, source: DATASTORE },
        VolumeStreamRequest::DetailedWork {
            volume,
            holder: None,
            details: Box::new(berth_model::volume_data::JobDetails::Capture(Default::default())),
        },
    ];
    check(
        &requests,
        &expect![[r#"
            Sizes 00011070707070707070707070707070707070
            Remove 01107070707070707070707070707070707001
            Find 02
            Work 03107070707070707070707070707070707004646174610764656661756c740010d0d0d0d0d0d0d0d0d0d0d0d0d0d0d0d0046d61696e010101610162010102010173060103762f6e0701030173080110e0e0e0e0e0e0e0e0e0e0e0e0e0e0e0e0030405000120c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c003
            LimitedWork 04107070707070707070707070707070707004646174610764656661756c740010d0d0d0d0d0d0d0d0d0d0d0d0d0d0d0d0046d61696e010101610162010102010173060103762f6e0701030173080110e0e0e0e0e0e0e0e0e0e0e0e0e0e0e0e0030405000002
            KeepCopy 05107070707070707070707070707070707010d0d0d0d0d0d0d0d0d0d0d0d0d0d0d0d0
            DetailedWork 06107070707070707070707070707070707004646174610764656661756c740010d0d0d0d0d0d0d0d0d0d0d0d0d0d0d0d0046d61696e010101610162010102010173060103762f6e0701030173080110e0e0e0e0e0e0e0e0e0e0e0e0e0e0e0e003040500000000000000000000
        "#]],
    );
}

#[test]
fn exec_request_and_status_encodings_are_stable() {
    let requests = [
        ExecRequest::Create { epoch: Epoch(1), spec: Box::new(spec()) },
        ExecRequest::Start { attach: true, size: Some((24, 80)) },
        ExecRequest::Inspect,
        ExecRequest::Resize { rows: 24, columns: 80 },
        ExecRequest::Follow { attach: true, leg: 2 },
    ];
    check(
        &requests,
        &expect![[r#"
        Create 0001010273680103413d62022f77036170700500010105776865656c01000301000100066374726c2d70
        Start 0101011850
        Inspect 02
        Resize 031850
        Follow 040102
    "#]],
    );
    let statuses = [
        ExecStatus::Created,
        ExecStatus::Starting,
        ExecStatus::Running { pid: 1 },
        ExecStatus::Ended { code: 2, pid: Some(1) },
    ];
    check(
        &statuses,
        &expect![[r#"
        Created 00
        Starting 01
        Running 0201
        Ended 03040101
    "#]],
    );
}

#[test]
fn stream_message_to_node_encoding_is_stable() {
    let health = StreamRequest::Health { container: CONTAINER, epoch: Epoch(1) };
    let messages = [ToNode::Request(health), ToNode::Data(vec![1, 2]), ToNode::Eof];
    check(
        &messages,
        &expect![[r#"
        Request 000b20c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c001
        Data 01020102
        Eof 02
    "#]],
    );
}

#[test]
fn stream_message_from_node_encoding_is_stable() {
    let loaded = LoadedImage {
        id: IMAGE,
        references: vec!["a:1".to_owned()],
        config: ImageConfig::default(),
        document: "{}".to_owned(),
        size: Bytes(1),
        layers: vec![ImageLayer { id: LayerId::from_bytes([0x1a; 32]), size: Bytes(2) }],
    };
    let sample = Sample {
        cpu_ns: 1,
        memory: Bytes(2),
        memory_limit: Bytes(3),
        processes: 4,
        disk_read: Bytes(5),
        disk_written: Bytes(6),
        received: Bytes(7),
        sent: Bytes(8),
        received_packets: 9,
        sent_packets: 10,
        cpu_user_ns: 11,
        machine_cpu_ns: 12,
        cpus: 13,
        memory_inactive_files: Bytes(14),
        time_ns: 15,
    };
    let [architecture, os, variant] = ["a", "o", "v"].map(str::to_owned);
    let distribution = Distribution {
        media_type: "m".to_owned(),
        digest: DIGEST,
        size: Bytes(1),
        platforms: vec![Platform { architecture, os, variant }],
    };
    let found = FoundRepository {
        name: "n".to_owned(),
        description: "d".to_owned(),
        stars: 1,
        official: true,
    };
    let layer = || "l".to_owned();
    let messages = [
        FromNode::Accepted,
        FromNode::Refused(StreamRefusal::TooMany),
        FromNode::Output { stream: OutputStream::Stderr, time_ns: 1, data: vec![2, 3] },
        FromNode::Progress { layer: layer(), current: Bytes(1), total: Bytes(2) },
        FromNode::Loaded(Box::new(loaded)),
        FromNode::Stats(Box::new(sample)),
        FromNode::Exec(Box::new(ExecState { spec: spec(), standing: ExecStatus::Created })),
        FromNode::Health(Box::default()),
        FromNode::DiskUse(vec![Bytes(1)]),
        FromNode::NotStarted(StartFailure { code: 127, text: "t".to_owned() }),
        FromNode::Layer { layer: layer(), step: LayerStep::Pulled },
        FromNode::Pulling { tag: "t".to_owned() },
        FromNode::Pushed { digest: DIGEST, size: Bytes(1) },
        FromNode::Distribution(Box::new(distribution)),
        FromNode::RegistryRefused { trouble: RegistryErrorKind::Other, reason: "r".to_owned() },
        FromNode::Collected { images: 1, bytes: Bytes(2) },
        FromNode::End,
        FromNode::Failed("f".to_owned()),
        FromNode::Found(vec![found]),
        FromNode::Moved { to: berth_model::HostId::from_bytes([1; 16]), offset: 2 },
        FromNode::Untaken(Box::new(ToNode::Eof)),
    ];
    check(
        &messages,
        &expect![[r#"
        Accepted 00
        Refused 0106
        Output 020101020203
        Progress 03016c0102
        Loaded 042010101010101010101010101010101010101010101010101010101010101010100103613a310000000000000000000000027b7d0101201a1a1a1a1a1a1a1a1a1a1a1a1a1a1a1a1a1a1a1a1a1a1a1a1a1a1a1a1a1a1a1a02
        Stats 050102030405060708090a0b0c0d0e0f
        Exec 06010273680103413d62022f77036170700500010105776865656c01000301000100066374726c2d7000
        Health 07000000
        DiskUse 080101
        NotStarted 097f0174
        Layer 0a016c08
        Pulling 0b0174
        Pushed 0c20b1b1b1b1b1b1b1b1b1b1b1b1b1b1b1b1b1b1b1b1b1b1b1b1b1b1b1b1b1b1b1b101
        Distribution 0d016d20b1b1b1b1b1b1b1b1b1b1b1b1b1b1b1b1b1b1b1b1b1b1b1b1b1b1b1b1b1b1b1b101010161016f0176
        RegistryRefused 0e020172
        Collected 0f0102
        End 10
        Failed 110166
        Found 1201016e01640101
        Moved 13100101010101010101010101010101010102
        Untaken 1402
    "#]],
    );
}

#[test]
fn stream_refusal_encoding_is_stable() {
    let refusals = [
        StreamRefusal::NotHere(CONTAINER),
        StreamRefusal::OtherEpoch(CONTAINER),
        StreamRefusal::NoStdin(CONTAINER),
        StreamRefusal::NoSuchExec(EXEC),
        StreamRefusal::ExecStarted(EXEC),
        StreamRefusal::DatastoreUnreachable(DATASTORE),
        StreamRefusal::TooMany,
        StreamRefusal::Other("o".to_owned()),
        StreamRefusal::UnknownScheduler("4".to_owned()),
    ];
    check(
        &refusals,
        &expect![[r#"
        NotHere 0020c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0
        OtherEpoch 0120c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0
        NoStdin 0220c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0
        NoSuchExec 0320ecececececececececececececececececececececececececececececececec
        ExecStarted 0420ecececececececececececececececececececececececececececececececec
        DatastoreUnreachable 0510d0d0d0d0d0d0d0d0d0d0d0d0d0d0d0d0
        TooMany 06
        Other 07016f
        UnknownScheduler 080134
    "#]],
    );
}

#[test]
fn layer_progress_encoding_is_stable() {
    let (current, total) = (Bytes(1), Bytes(2));
    let steps = [
        LayerStep::Wanted,
        LayerStep::Waiting,
        LayerStep::Present,
        LayerStep::Downloading { current, total },
        LayerStep::Retrying { seconds: 3 },
        LayerStep::Verifying,
        LayerStep::Downloaded,
        LayerStep::Extracting { current, total },
        LayerStep::Pulled,
        LayerStep::Preparing,
        LayerStep::Pushing { current, total },
        LayerStep::Pushed,
        LayerStep::Mounted("m".to_owned()),
    ];
    check(
        &steps,
        &expect![[r#"
        Wanted 00
        Waiting 01
        Present 02
        Downloading 030102
        Retrying 0403
        Verifying 05
        Downloaded 06
        Extracting 070102
        Pulled 08
        Preparing 09
        Pushing 0a0102
        Pushed 0b
        Mounted 0c016d
    "#]],
    );
}
