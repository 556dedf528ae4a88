//! Golden encodings of the small enums embedded in messages.

use super::{check, networks};
use berth_model::cluster::host::Accelerator;
use berth_model::container::NetworkMode;
use berth_model::container::confinement::UlimitResource;
use berth_model::container::guest_operation::{ChangeKind, GuestOperation};
use berth_model::container::log_driver::{Syslog, SyslogFormat, SyslogServer};
use berth_model::guest::{ExitCause, Stdio};
use berth_model::image::registry::{PullSelector, RegistryErrorKind};
use berth_model::stream::{OutputFrom, OutputStream};
use berth_model::{BlobDigest, Bytes, Health, LogDriver, RestartPolicy};
use expect_test::expect;

#[test]
fn stdio_exit_cause_and_ulimit_encodings_are_stable() {
    let stdio =
        [Stdio::Pipes { stdin: true }, Stdio::Terminal { stdin: true, rows: 24, columns: 80 }];
    check(
        &stdio,
        &expect![[r#"
        Pipes 0001
        Terminal 01011850
    "#]],
    );
    check(
        &[ExitCause::Code(1), ExitCause::Signal(2)],
        &expect![[r#"
        Code 0001
        Signal 0102
    "#]],
    );
    check(
        &[OutputFrom::Start, OutputFrom::Now, OutputFrom::Offset(3)],
        &expect![[r#"
        Start 00
        Now 01
        Offset 0203
    "#]],
    );
    check(
        &[OutputStream::Stdout, OutputStream::Stderr],
        &expect![[r#"
        Stdout 00
        Stderr 01
    "#]],
    );
    check(
        &UlimitResource::ALL.map(|(_, resource)| resource),
        &expect![[r#"
        AddressSpace 00
        Core 01
        Cpu 02
        Data 03
        FileSize 04
        Locks 05
        LockedMemory 06
        MessageQueues 07
        Nice 08
        OpenFiles 09
        Processes 0a
        Resident 0b
        RealTimePriority 0c
        RealTimeTime 0d
        PendingSignals 0e
        Stack 0f
    "#]],
    );
}

#[test]
fn guest_operation_encodings_are_stable() {
    use berth_model::container::guest_operation::OfflineAccess::{
        Direct, Forwarded, ReadOnly, Tmpfs,
    };
    use berth_model::container::guest_operation::OfflineMount;
    use berth_model::files::{FilesOperation, StoreRequest};
    let path = || "/p".to_owned();
    let operations = [
        GuestOperation::Processes,
        GuestOperation::Changes,
        GuestOperation::Look { path: path() },
        GuestOperation::Pack { path: path() },
        GuestOperation::Unpack { path: path(), keep_kinds: true, owner: Some("o".to_owned()) },
        GuestOperation::Export,
        GuestOperation::PackChanges,
        GuestOperation::Files(FilesOperation::UpdateCopies { paths: vec![path()] }),
        GuestOperation::Connect { path: path() },
        GuestOperation::UnpackOffline {
            path: path(),
            keep_kinds: true,
            owner: None,
            mounts: vec![OfflineMount { path: path(), access: Tmpfs }],
        },
        GuestOperation::Accept { session: 7 },
    ];
    let requests = [
        StoreRequest::List { paths: vec![path()], pushed_only: true },
        StoreRequest::Resolve { paths: vec![(path(), true)] },
        StoreRequest::Push,
        StoreRequest::Pack { paths: vec![path()] },
        StoreRequest::Remove { paths: vec![path()], force: true },
        StoreRequest::Unpack { subpath: path(), is_files_volume: true, keep_kinds: false },
        StoreRequest::Move { from: path(), to: "/q".to_owned() },
    ];
    check(
        &[
            FilesOperation::Store { volume: super::VOLUME, request: StoreRequest::Push },
            FilesOperation::UpdateCopies { paths: vec![path()] },
            FilesOperation::NotifyWatchers,
        ],
        &expect![[r#"
        Store 00107070707070707070707070707070707002
        UpdateCopies 0101022f70
        NotifyWatchers 02
    "#]],
    );
    check(
        &requests,
        &expect![[r#"
            List 0001022f7001
            Resolve 0101022f7001
            Push 02
            Pack 0301022f70
            Remove 0401022f7001
            Unpack 05022f700100
            Move 06022f70022f71
        "#]],
    );
    check(
        &operations,
        &expect![[r#"
            Processes 00
            Changes 01
            Look 02022f70
            Pack 03022f70
            Unpack 04022f700101016f
            Export 05
            PackChanges 06
            Files 070101022f70
            Connect 08022f70
            UnpackOffline 09022f70010001022f7003
            Accept 0a07
        "#]],
    );
    check(
        &[Direct, Forwarded { is_new: true }, ReadOnly, Tmpfs],
        &expect![[r#"
        Direct 00
        Forwarded 0101
        ReadOnly 02
        Tmpfs 03
    "#]],
    );
    check(
        &[ChangeKind::Modified, ChangeKind::Added, ChangeKind::Deleted],
        &expect![[r#"
        Modified 00
        Added 01
        Deleted 02
    "#]],
    );
}

#[test]
fn container_vm_enum_encodings_are_stable() {
    let restarts = [
        RestartPolicy::No,
        RestartPolicy::OnFailure { most: Some(1) },
        RestartPolicy::Always,
        RestartPolicy::UnlessStopped,
    ];
    check(
        &restarts,
        &expect![[r#"
        No 00
        OnFailure 010101
        Always 02
        UnlessStopped 03
    "#]],
    );
    check(
        &[
            NetworkMode::None,
            NetworkMode::Egress,
            NetworkMode::Attached(Box::new(networks::attachments())),
        ],
        &expect![[r#"
        None 00
        Egress 01
        Attached 02012030303030303030303030303030303030303030303030303030303030303030300a00000201010101010101020101610101620020c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c00101203030303030303030303030303030303030303030303030303030303030303030016e0a000000180a0000010a000000190101720a00000901fb780501010161016210e0e0e0e0e0e0e0e0e0e0e0e0e0e0e0e003040500070201fd0000010000000000000000000000004001036c616e0101000a000035010201030101350000000036383701036c616e
    "#]],
    );
    check(
        &[Health::Starting, Health::Healthy, Health::Unhealthy],
        &expect![[r#"
        Starting 00
        Healthy 01
        Unhealthy 02
    "#]],
    );
    check(
        &[Accelerator::Kvm, Accelerator::Tcg, Accelerator::Simulated],
        &expect![[r#"
        Kvm 00
        Tcg 01
        Simulated 02
    "#]],
    );
}

#[test]
fn log_driver_encodings_are_stable() {
    let syslog = Syslog {
        server: SyslogServer::Unix("/s".to_owned()),
        facility: 1,
        format: SyslogFormat::Rfc5424,
        tag: "t".to_owned(),
    };
    let drivers = [
        LogDriver::Kept { most: Some(Bytes(1)) },
        LogDriver::None,
        LogDriver::Syslog(Box::new(syslog)),
    ];
    check(
        &drivers,
        &expect![[r#"
        Kept 000101
        None 01
        Syslog 0202022f7301020174
    "#]],
    );
    let servers = [SyslogServer::Udp, SyslogServer::Tcp, SyslogServer::Unix];
    check(
        &servers.map(|server| server("s".to_owned())),
        &expect![[r#"
        Udp 000173
        Tcp 010173
        Unix 020173
    "#]],
    );
    let formats = [
        SyslogFormat::Plain,
        SyslogFormat::Rfc3164,
        SyslogFormat::Rfc5424,
        SyslogFormat::Rfc5424Micro,
    ];
    check(
        &formats,
        &expect![[r#"
        Plain 00
        Rfc3164 01
        Rfc5424 02
        Rfc5424Micro 03
    "#]],
    );
}

#[test]
fn registry_enum_encodings_are_stable() {
    let digest = BlobDigest::from_bytes([0xb1; 32]);
    let selectors =
        [PullSelector::Tag("t".to_owned()), PullSelector::Digest(digest), PullSelector::AllTags];
    check(
        &selectors,
        &expect![[r#"
        Tag 000174
        Digest 0120b1b1b1b1b1b1b1b1b1b1b1b1b1b1b1b1b1b1b1b1b1b1b1b1b1b1b1b1b1b1b1b1
        AllTags 02
    "#]],
    );
    let error_kinds = [
        RegistryErrorKind::Missing,
        RegistryErrorKind::Unauthorized,
        RegistryErrorKind::Other,
        RegistryErrorKind::Unreachable,
    ];
    check(
        &error_kinds,
        &expect![[r#"
        Missing 00
        Unauthorized 01
        Other 02
        Unreachable 03
    "#]],
    );
}
