//! Golden encodings of the messages between a node and its guest agents, which keep running while
//! the node is upgraded.

use super::{CONTAINER, VOLUME, check, process};
use berth_model::container::exec::{FromExec, ToExec};
use berth_model::container::guest_operation::GuestOperation;
use berth_model::container::health::{CheckResult, HealthCheck};
use berth_model::guest::{
    ExitCause, ExitStatus, GuestLease, GuestNetwork, GuestNic, GuestNics, GuestSpec, GuestStatus,
    GuestToHost, HostToGuest, ModuleChunk, ModuleRequest, StartFailure, TmpfsMount,
};
use berth_model::stream::OutputStream;
use berth_model::{Bytes, Confinement, Health, HealthReport, Limits, MilliCpus};
use expect_test::expect;
use std::net::Ipv4Addr;

fn limits() -> Limits {
    Limits {
        memory: Some(Bytes(1)),
        cpu: Some(MilliCpus(2)),
        pids: Some(3),
        cpus: "0-1".to_owned(),
    }
}

fn guest() -> GuestSpec {
    let network = GuestNetwork {
        mac: [1; 6],
        address: Ipv4Addr::new(10, 0, 2, 15),
        prefix: 24,
        gateway: Some(Ipv4Addr::new(10, 0, 2, 2)),
        mtu: 1500,
        dns: vec![Ipv4Addr::new(10, 0, 2, 3).into()],
        dns_search: vec!["s".to_owned()],
        dns_options: vec!["o".to_owned()],
    };
    let health = HealthCheck {
        command: vec!["true".to_owned()],
        interval_ms: 1,
        timeout_ms: 2,
        start_period_ms: 3,
        start_interval_ms: 4,
        retries: 5,
    };
    let confinement = Confinement {
        sysctls: [("a".to_owned(), "b".to_owned())].into(),
        tmpfs: vec![TmpfsMount { mode: 0o1777, ..TmpfsMount::new("/t") }],
        init: true,
        ..Confinement::default()
    };
    GuestSpec {
        container: CONTAINER,
        visit: true,
        hostname: "h".to_owned(),
        domain_name: "d".to_owned(),
        base_serial: "base".to_owned(),
        delta_serial: "delta".to_owned(),
        process: process(),
        network: Some(network),
        extra_hosts: vec![("db".to_owned(), "10.0.0.1".to_owned())],
        limits: limits(),
        volumes: vec!["/v".to_owned()],
        shm_size: Bytes(4),
        confinement,
        health: Some(health),
        log_credit: 5,
    }
}

fn nics() -> GuestNics {
    let nic = GuestNic {
        slot: 2,
        mac: [1; 6],
        address: Ipv4Addr::new(10, 0, 0, 2),
        prefix: 24,
        mtu: 1400,
        gateway: Some(Ipv4Addr::new(10, 0, 0, 1)),
        address6: Some(("fd00:1::a00:2".parse().expect("an address"), 64)),
        gateway6: Some("fd00:1::a00:1".parse().expect("an address")),
        lease: Some(GuestLease { server: Ipv4Addr::new(10, 0, 0, 1), seconds: 9 }),
    };
    GuestNics {
        nics: vec![nic],
        dns: vec![Ipv4Addr::new(10, 0, 0, 3).into()],
        dns_search: vec!["s".to_owned()],
        dns_options: vec!["o".to_owned()],
    }
}

fn module() -> ModuleRequest {
    ModuleRequest { pid: 1, kernel: "k".to_owned(), name: "m".to_owned(), offset: 2 }
}

#[test]
fn host_to_guest_encoding_is_stable() {
    let messages = [
        HostToGuest::Setup(Box::new(guest())),
        HostToGuest::Clock { unix_ns: 1 },
        HostToGuest::Entropy { bytes: vec![2] },
        HostToGuest::StdinData { bytes: vec![3] },
        HostToGuest::StdinEof,
        HostToGuest::Resize { rows: 24, columns: 80 },
        HostToGuest::Signal { number: 15 },
        HostToGuest::LogCredit { upto: 4 },
        HostToGuest::SampleStats,
        HostToGuest::PowerOff,
        HostToGuest::Freeze { frozen: true },
        HostToGuest::Exec { exec: 5, say: ToExec::Eof },
        HostToGuest::Limit(Box::new(limits())),
        HostToGuest::Rehearse(Box::new(guest())),
        HostToGuest::Halt { seconds: 6 },
        HostToGuest::GrowVolume { volume: VOLUME, size: Bytes(7) },
        HostToGuest::FreezeVolume { volume: VOLUME, seconds: 9 },
        HostToGuest::SetNics(Box::new(nics())),
        HostToGuest::Module(Box::new(ModuleChunk { request: module(), size: 3, bytes: vec![4] })),
        HostToGuest::HostShutdown,
        HostToGuest::Secret {
            id: berth_model::SecretId::from_bytes([0x5e; 32]),
            data: berth_model::secret::Plaintext::new(&[7]),
        },
    ];
    check(
        &messages,
        &expect![[r#"
            Setup 0020c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0010168016404626173650564656c7461010273680103413d62022f77036170700500010105776865656c010003010101010101010a00020f18010a000202fbdc0501000a00020301017301016f010264620831302e302e302e3101010102010303302d3101022f7604fcfb2504a8000000010161016200000001022f7400fbff0300000000000000000000000101010474727565010203040505
            Clock 0101
            Entropy 020102
            StdinData 030103
            StdinEof 04
            Resize 051850
            Signal 060f
            LogCredit 0704
            SampleStats 08
            PowerOff 09
            Freeze 0a01
            Exec 0b0503
            Limit 0c01010102010303302d31
            Rehearse 0d20c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0c0010168016404626173650564656c7461010273680103413d62022f77036170700500010105776865656c010003010101010101010a00020f18010a000202fbdc0501000a00020301017301016f010264620831302e302e302e3101010102010303302d3101022f7604fcfb2504a8000000010161016200000001022f7400fbff0300000000000000000000000101010474727565010203040505
            Halt 0e06
            GrowVolume 0f107070707070707070707070707070707007
            FreezeVolume 10107070707070707070707070707070707009
            SetNics 1101020101010101010a00000218fb7805010a00000101fd00000100000000000000000a0000024001fd00000100000000000000000a000001010a0000010901000a00000301017301016f
            Module 1201016b016d02030104
            HostShutdown 13
            Secret 14205e5e5e5e5e5e5e5e5e5e5e5e5e5e5e5e5e5e5e5e5e5e5e5e5e5e5e5e5e5e5e5e0107
        "#]],
    );
}

fn exited() -> ExitStatus {
    ExitStatus { cause: ExitCause::Signal(9), oom_killed: true, time_ns: 1, log_bytes: 2 }
}

fn failure() -> StartFailure {
    StartFailure { code: 127, text: "t".to_owned() }
}

#[test]
fn guest_to_host_encoding_is_stable() {
    let result = CheckResult { began_ns: 1, ended_ns: 2, code: 3, output: "o".to_owned() };
    let health = HealthReport { health: Health::Unhealthy, failing: 4, log: vec![result] };
    let messages = [
        GuestToHost::Ready {
            kernel: "k".to_owned(),
            agent: "a".to_owned(),
            uptime_ns: 1,
            standing: GuestStatus::Idle,
        },
        GuestToHost::Started { pid: 1, time_ns: 2 },
        GuestToHost::StartFailed(failure()),
        GuestToHost::SetupFailed { text: "t".to_owned() },
        GuestToHost::StdinCredit { upto: 3 },
        GuestToHost::Stats(Box::default()),
        GuestToHost::Exited(exited()),
        GuestToHost::Frozen { frozen: true },
        GuestToHost::Exec { exec: 4, said: FromExec::StdinCredit { upto: 5 } },
        GuestToHost::Health(Box::new(health)),
        GuestToHost::Rehearsed,
        GuestToHost::VolumeFrozen { volume: VOLUME, frozen: true },
        GuestToHost::NicsSet { slots: vec![0, 2] },
        GuestToHost::ReadModule(Box::new(module())),
        GuestToHost::FlushFailed { text: "t".to_owned() },
    ];
    check(
        &messages,
        &expect![[r#"
        Ready 00016b01610100
        Started 010102
        StartFailed 027f0174
        SetupFailed 030174
        StdinCredit 0403
        Stats 05000000000000000000000000000000
        Exited 060109010102
        Frozen 0701
        Exec 08040305
        Health 09020401010206016f
        Rehearsed 0a
        VolumeFrozen 0b107070707070707070707070707070707001
        NicsSet 0c020002
        ReadModule 0d01016b016d02
        FlushFailed 0e0174
    "#]],
    );
}

#[test]
fn guest_status_encoding_is_stable() {
    let statuses = [
        GuestStatus::Idle,
        GuestStatus::Starting,
        GuestStatus::Running { pid: 1, stdin_received: 2, stdin_upto: 3 },
        GuestStatus::Ending,
        GuestStatus::Exited(exited()),
        GuestStatus::StartFailed(failure()),
        GuestStatus::SetupFailed { text: "t".to_owned() },
    ];
    check(
        &statuses,
        &expect![[r#"
        Idle 00
        Starting 01
        Running 02010203
        Ending 03
        Exited 040109010102
        StartFailed 057f0174
        SetupFailed 060174
    "#]],
    );
}

#[test]
fn exec_message_encoding_is_stable() {
    let requests = [
        ToExec::Start(Box::new(process())),
        ToExec::Errand(GuestOperation::Processes),
        ToExec::Stdin(vec![1]),
        ToExec::Eof,
        ToExec::Resize { rows: 24, columns: 80 },
        ToExec::OutputCredit { upto: 2 },
        ToExec::Leave,
    ];
    check(
        &requests,
        &expect![[r#"
        Start 00010273680103413d62022f77036170700500010105776865656c010003
        Errand 0100
        Stdin 020101
        Eof 03
        Resize 041850
        OutputCredit 0502
        Leave 06
    "#]],
    );
    let responses = [
        FromExec::Started { pid: 1 },
        FromExec::StartFailed(failure()),
        FromExec::Output { stream: OutputStream::Stderr, bytes: vec![2] },
        FromExec::StdinCredit { upto: 3 },
        FromExec::Exited(ExitCause::Code(4)),
    ];
    check(
        &responses,
        &expect![[r#"
        Started 0001
        StartFailed 017f0174
        Output 02010102
        StdinCredit 0303
        Exited 040004
    "#]],
    );
}
