//! Fuzz tests for the messages that a node exchanges with guests, schedulers and stream clients.

use berth_fuzz::Fuzz;
use berth_model::auth::certificate::{CertificateSubject, Revocation};
use berth_model::container::exec::{FromExec, ToExec};
use berth_model::container::guest_operation::GuestOperation;
use berth_model::guest::{
    Capabilities, ExitCause, ExitStatus, GuestStatus, GuestToHost, HostToGuest, ProcessSpec,
    StartFailure, Stdio,
};
use berth_model::session::{self, FromScheduler, Schedulers};
use berth_model::stream::{self, ExecRequest, OutputFrom, OutputStream, StreamRequest, ToNode};
use berth_model::{
    CellId, ContainerId, DatastoreId, EndpointId, Epoch, ExecId, ExecSpec, Incarnation, Timestamp,
    VolumeId,
};
use berth_wire::channel::{TO_GUEST_MESSAGE_MAX, TO_HOST_MESSAGE_MAX};
use berth_wire::codec;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::sync::Arc;

fn fuzz_decoding<T: Serialize + DeserializeOwned>(
    messages: impl IntoIterator<Item = T>,
    limit: usize,
) {
    let seeds = messages.into_iter().map(|message| codec::encode(&message));
    Fuzz::new(seeds).run(|input| codec::decode::<T>(input, limit));
}

#[test]
fn arbitrary_guest_to_host_messages_do_not_panic() {
    let exited = ExitStatus {
        cause: ExitCause::Signal(9),
        oom_killed: true,
        time_ns: 1 << 60,
        log_bytes: 300,
    };
    let running = GuestStatus::Running { pid: 2, stdin_received: 0, stdin_upto: 65_536 };
    let (kernel, agent) = ("6.1.0-cloud-amd64".to_owned(), "0.1.0".to_owned());
    let failure = StartFailure { code: 127, text: "no such file".to_owned() };
    let exec_message = |message| GuestToHost::Exec { exec: 1 << 30, said: message };
    let output = FromExec::Output { stream: OutputStream::Stdout, bytes: vec![7; 300] };
    let messages = [
        GuestToHost::Ready { kernel, agent, uptime_ns: 1, standing: running },
        GuestToHost::StartFailed(failure.clone()),
        GuestToHost::SetupFailed { text: "no disk".to_owned() },
        GuestToHost::Stats(Box::default()),
        GuestToHost::Exited(exited),
        GuestToHost::Frozen { frozen: true },
        GuestToHost::VolumeFrozen { volume: VolumeId::from_bytes([4; 16]), frozen: true },
        exec_message(FromExec::Started { pid: 300 }),
        exec_message(FromExec::StartFailed(failure)),
        exec_message(output),
        exec_message(FromExec::StdinCredit { upto: 1 << 40 }),
        exec_message(FromExec::Exited(ExitCause::Code(1))),
    ];
    fuzz_decoding(messages, TO_HOST_MESSAGE_MAX);
}

fn shell() -> ProcessSpec {
    ProcessSpec {
        arguments: vec!["sh".to_owned(), "-c".to_owned()],
        environment: vec!["A=b".to_owned()],
        working_directory: "/".to_owned(),
        user: "1000:1000".to_owned(),
        capabilities: Capabilities::DOCKER_DEFAULT,
        stdio: Stdio::Terminal { stdin: true, rows: 24, columns: 80 },
        groups: vec!["wheel".to_owned()],
        no_new_privileges: true,
        ulimits: vec![],
        oom_score_adjustment: -500,
    }
}

fn unpack() -> GuestOperation {
    GuestOperation::Unpack {
        path: "/etc".to_owned(),
        keep_kinds: true,
        owner: Some("root".to_owned()),
    }
}

#[test]
fn arbitrary_host_to_guest_messages_do_not_panic() {
    let exec_message = |message| HostToGuest::Exec { exec: 1 << 30, say: message };
    let messages = [
        HostToGuest::Clock { unix_ns: 1 << 60 },
        HostToGuest::Entropy { bytes: vec![7; 32] },
        HostToGuest::StdinData { bytes: b"input\n".to_vec() },
        HostToGuest::Resize { rows: 24, columns: 80 },
        HostToGuest::Freeze { frozen: true },
        HostToGuest::Halt { seconds: 10 },
        HostToGuest::FreezeVolume { volume: VolumeId::from_bytes([4; 16]), seconds: 10 },
        exec_message(ToExec::Start(Box::new(shell()))),
        exec_message(ToExec::Errand(GuestOperation::Processes)),
        exec_message(ToExec::Errand(GuestOperation::Pack { path: "/etc/passwd".to_owned() })),
        exec_message(ToExec::Errand(unpack())),
        exec_message(ToExec::Stdin(vec![7; 300])),
        exec_message(ToExec::Resize { rows: 24, columns: 80 }),
        exec_message(ToExec::OutputCredit { upto: 1 << 40 }),
    ];
    fuzz_decoding(messages, TO_GUEST_MESSAGE_MAX);
}

#[test]
fn arbitrary_scheduler_to_node_messages_do_not_panic() {
    let (cell, incarnation) = (CellId::from_bytes([1; 16]), Incarnation(0));
    let addresses = [(1, "192.0.2.1:7131"), (2, "[2001:db8::2]:7131")]
        .map(|(replica, address)| (replica, address.parse().unwrap()));
    let alice = CertificateSubject::new("client", "alice");
    let revocation = Revocation { at: Timestamp(1 << 40), ends: Timestamp(1 << 41) };
    let schedulers = Schedulers {
        cell,
        incarnation,
        as_of: 300,
        addresses: addresses.into(),
        revoked: Arc::new([(alice, revocation)].into()),
    };
    let messages = [
        FromScheduler::Welcome { cell, incarnation, silent_after_ms: 5000 },
        FromScheduler::Redirect { leader: Some(2) },
        FromScheduler::Refused { reason: "no such cluster".to_owned() },
        FromScheduler::ReportKept { last: 300 },
        FromScheduler::Schedulers(schedulers),
    ];
    fuzz_decoding(messages, session::MESSAGE_MAX);
}

#[test]
fn arbitrary_stream_requests_do_not_panic() {
    let (container, epoch) = (ContainerId::from_bytes([1; 32]), Epoch(3));
    let datastore = DatastoreId::from_bytes([2; 16]);
    let logs = StreamRequest::Logs {
        container,
        datastore,
        epoch,
        follow: true,
        since: Some(Timestamp(1)),
        until: None,
        tail: Some(10),
    };
    let attach = StreamRequest::Attach { container, epoch, from: OutputFrom::Start, stdin: true };
    let spec = ExecSpec {
        process: shell(),
        privileged: true,
        stdin: true,
        stdout: true,
        stderr: false,
        detach_keys: "ctrl-p,ctrl-q".to_owned(),
    };
    let exec = |ask| {
        let exec = ExecId::from_bytes([3; 32]);
        ToNode::Request(StreamRequest::Exec { container, exec, ask })
    };
    let messages = [
        ToNode::Request(logs),
        ToNode::Request(attach),
        ToNode::Request(StreamRequest::Errand { container, epoch, errand: unpack() }),
        ToNode::Request(StreamRequest::Backups {
            store: "vault".to_owned(),
            endpoint: EndpointId::SYSTEM,
        }),
        exec(ExecRequest::Create { epoch, spec: Box::new(spec) }),
        exec(ExecRequest::Start { attach: true, size: Some((24, 80)) }),
        ToNode::Data(b"input\n".to_vec()),
        ToNode::Eof,
    ];
    fuzz_decoding(messages, stream::MESSAGE_MAX);
}
