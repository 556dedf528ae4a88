//! Tests of the messages that the guest link sends, for each protocol version of the agent.

use super::*;
use berth_model::container::exec::FromExec;
use berth_model::guest::{ExitCause, GuestToHost};
use berth_model::{ExecId, Incarnation, VolumeId, VolumeMount};
use berth_wire::channel::TO_GUEST_MESSAGE_MAX;
use berth_wire::codec;
use std::ops::RangeInclusive;

fn transfer(from: &mut Endpoint, to: &mut Endpoint) {
    loop {
        let bytes = from.outgoing().to_vec();
        if bytes.is_empty() {
            return;
        }
        from.written(bytes.len());
        to.receive(&bytes).unwrap();
    }
}

/// Returns a link that is connected to an agent with a running container, and the agent's endpoint.
fn connected(protocols: RangeInclusive<u16>) -> (GuestLinkTask, Endpoint) {
    let (mut link, mut agent) =
        (GuestLinkTask::new(Duration::from_secs(1)), Endpoint::guest(protocols));
    link.endpoint.reconnected(1);
    transfer(&mut link.endpoint, &mut agent);
    transfer(&mut agent, &mut link.endpoint);
    link.running = true;
    (link, agent)
}

fn delivered_messages(link: &mut GuestLinkTask, agent: &mut Endpoint) -> Vec<HostToGuest> {
    link.flush_queue();
    transfer(&mut link.endpoint, agent);
    let messages = std::iter::from_fn(|| agent.pop());
    messages.map(|message| codec::decode(&message, TO_GUEST_MESSAGE_MAX).unwrap()).collect()
}

#[test]
fn tick_sends_time_and_sample_request_unless_request_is_outstanding() {
    let (mut link, mut agent) = connected(PROTOCOL_MIN..=PROTOCOL_MAX);
    for _ in 0..2 {
        link.tick();
        // A second tick queues nothing while the agent has not answered.
        link.tick();
        let messages = delivered_messages(&mut link, &mut agent);
        let [HostToGuest::Clock { unix_ns }, HostToGuest::SampleStats] = &messages[..] else {
            panic!("{messages:?}");
        };
        assert!(*unix_ns > 0);
        link.dispatch_message(GuestToHost::Stats(Box::default()));
    }
}

#[test]
fn older_agent_gets_no_clock_updates_and_plain_freeze_instead_of_timed_freeze() {
    let (mut link, mut agent) = connected(PROTOCOL_MIN..=3);
    link.tick();
    assert_eq!(delivered_messages(&mut link, &mut agent), [HostToGuest::SampleStats]);
    for (seconds, frozen) in [(9, true), (0, false)] {
        link.enqueue(GuestLinkRequest::Send(HostToGuest::Halt { seconds }));
        assert_eq!(delivered_messages(&mut link, &mut agent), [HostToGuest::Freeze { frozen }]);
    }
    // Ending a temporary freeze (`Halt` with 0 seconds) must not thaw a container that the user has
    // paused.
    link.enqueue(GuestLinkRequest::Freeze(true));
    link.enqueue(GuestLinkRequest::Send(HostToGuest::Halt { seconds: 0 }));
    let paused = HostToGuest::Freeze { frozen: true };
    assert_eq!(delivered_messages(&mut link, &mut agent), [paused.clone(), paused]);
}

#[test]
fn older_agent_refuses_setup_with_volumes() {
    let mount = VolumeMount {
        alias: None,
        volume: VolumeId::from_bytes([1; 16]),
        path: "/data".to_owned(),
        read_only: false,
        copy: true,
        keep: false,
        link: None,
        subpath: String::new(),
        found: None,
    };
    let (directory, volume) = ("/own".to_owned(), Mount::Volume(mount).text());
    let (old, _) = connected(PROTOCOL_MIN..=VOLUMES_SINCE - 1);
    assert_eq!(old.unsupported_feature(std::slice::from_ref(&directory)), None);
    assert_eq!(old.unsupported_feature(&[directory, volume.clone()]), Some(OLDER_THAN_VOLUMES));
    assert_eq!(connected(PROTOCOL_MIN..=PROTOCOL_MAX).0.unsupported_feature(&[volume]), None);
}

#[test]
fn older_agent_refuses_setup_with_nics() {
    let nics = GuestNics { nics: vec![], dns: vec![], dns_search: vec![], dns_options: vec![] };
    let expected = HostToGuest::SetNics(Box::new(nics.clone()));
    // Some agents with protocol version 4 support volumes but not NICs.
    for (last, refused, expected) in
        [(4, Some(OLDER_THAN_NETWORKS), vec![]), (PROTOCOL_MAX, None, vec![expected])]
    {
        let (mut link, mut agent) = connected(PROTOCOL_MIN..=last);
        assert_eq!(link.unsupported_feature(&[]), None);
        let (answer, mut answered) = oneshot::channel();
        link.enqueue(GuestLinkRequest::SetNics { nics: Box::new(nics.clone()), answer });
        assert_eq!(link.unsupported_feature(&[]), refused);
        assert_eq!(delivered_messages(&mut link, &mut agent), expected);
        link.dispatch_message(GuestToHost::NicsSet { slots: vec![0, 2] });
        assert_eq!(answered.try_recv(), Ok(vec![0, 2]));
    }
}

#[test]
fn older_agent_gets_no_secrets_and_refuses_setup() {
    let (id, data) = (SecretId::from_bytes([1; 32]), Plaintext::new(b"hunter2"));
    let mount = SecretMount { secret: id, path: "/p".to_owned(), uid: 0, gid: 0, mode: 0o444 };
    let mounts = [Mount::Secret(mount).text()];
    let message = HostToGuest::Secret { id, data: data.clone() };
    for (last, refused, expected) in
        [(SECRETS_SINCE - 1, Some(OLDER_THAN_SECRETS), vec![]), (PROTOCOL_MAX, None, vec![message])]
    {
        let (mut link, mut agent) = connected(PROTOCOL_MIN..=last);
        link.enqueue(GuestLinkRequest::Secrets(vec![(id, data.clone())]));
        assert_eq!(link.unsupported_feature(&mounts), refused);
        assert_eq!(delivered_messages(&mut link, &mut agent), expected);
    }
}

#[test]
fn volume_thaw_is_answered_only_by_thaw_confirmation() {
    let volume = VolumeId::from_bytes([1; 16]);
    let freeze = |link: &mut GuestLinkTask, seconds| {
        let (answer, answered) = oneshot::channel();
        link.enqueue(GuestLinkRequest::FreezeVolume { volume, seconds, answer });
        answered
    };
    let (mut link, mut agent) = connected(PROTOCOL_MIN..=PROTOCOL_MAX);
    let mut answers = [9, 0].map(|seconds| freeze(&mut link, seconds));
    let expected = [9, 0].map(|seconds| HostToGuest::FreezeVolume { volume, seconds });
    assert_eq!(delivered_messages(&mut link, &mut agent), expected);
    link.dispatch_message(GuestToHost::VolumeFrozen { volume, frozen: true });
    assert_eq!(answers[0].try_recv(), Ok(true));
    assert!(answers[1].try_recv().is_err());
    link.dispatch_message(GuestToHost::VolumeFrozen { volume, frozen: false });
    assert_eq!(answers[1].try_recv(), Ok(false));

    let (mut link, mut agent) = connected(PROTOCOL_MIN..=VOLUMES_SINCE - 1);
    assert_eq!(freeze(&mut link, 9).try_recv(), Ok(false));
    assert_eq!(delivered_messages(&mut link, &mut agent), []);
}

const NUMBER: MigrationNumber = MigrationNumber { incarnation: Incarnation(0), count: 1 };

fn hand_over(link: &mut GuestLinkTask) -> AgentLink {
    let (answer, mut answered) = oneshot::channel();
    link.enqueue(GuestLinkRequest::HandOver(answer));
    answered.try_recv().unwrap()
}

/// Restores the saved link on the target host. Returns the link and the events that it inherits.
fn restore_on_target(saved: AgentLink, agent: &mut Endpoint) -> (GuestLinkTask, Vec<GuestEvent>) {
    let mut link = GuestLinkTask::new(Duration::from_secs(1));
    let events = link.inherit(NUMBER, saved);
    link.endpoint.reconnected(2);
    transfer(&mut link.endpoint, agent);
    transfer(agent, &mut link.endpoint);
    (link, events)
}

fn send_exactly_once(link: &mut GuestLinkTask, request: ExactlyOnce) -> oneshot::Receiver<()> {
    let (taken, was_taken) = oneshot::channel();
    link.enqueue(GuestLinkRequest::SendExactlyOnce(request, taken));
    was_taken
}

#[test]
fn in_flight_stdin_is_delivered_once_across_migration() {
    let data = |bytes: &[u8]| HostToGuest::StdinData { bytes: bytes.to_vec() };
    let (mut source, mut agent) = connected(PROTOCOL_MIN..=PROTOCOL_MAX);
    let (taken, mut was_taken) = oneshot::channel();
    source.stdin = Some(Stdin::Data { bytes: Bytes::from_static(b"abcdef"), taken });
    source.dispatch_message(GuestToHost::StdinCredit { upto: 2 });
    assert_eq!(delivered_messages(&mut source, &mut agent), [data(b"ab")]);
    source.dispatch_message(GuestToHost::StdinCredit { upto: 4 });
    source.flush_queue();
    assert!(was_taken.try_recv().is_err(), "two bytes are still waiting for credit");
    let saved = hand_over(&mut source);
    assert!(was_taken.try_recv().is_ok());

    let (mut target, _) = restore_on_target(saved, &mut agent);
    assert_eq!(delivered_messages(&mut target, &mut agent), [data(b"cd")]);
    target.dispatch_message(GuestToHost::StdinCredit { upto: 100 });
    assert_eq!(delivered_messages(&mut target, &mut agent), [data(b"ef")]);
}

#[test]
fn exit_and_health_seen_by_source_reach_target() {
    let (mut source, mut agent) = connected(PROTOCOL_MIN..=PROTOCOL_MAX);
    let cause = ExitCause::Code(3);
    let status = ExitStatus { cause, oom_killed: false, time_ns: 1, log_bytes: 0 };
    source.dispatch_message(GuestToHost::Health(Box::default()));
    source.dispatch_message(GuestToHost::Exited(status));
    let (_, events) = restore_on_target(hand_over(&mut source), &mut agent);
    assert!(
        matches!(events[..], [GuestEvent::Health(_), GuestEvent::Exited(reported)] if reported == status)
    );
}

#[test]
fn link_handover_keeps_execs_detaches_guest_operations_and_defers_late_requests() {
    let to = |exec, message| HostToGuest::Exec { exec, say: message };
    let (mut source, mut agent) = connected(PROTOCOL_MIN..=PROTOCOL_MAX);
    let [(exec, _ends), (operation, _more)] =
        [ExecSink::new(1, Some(ExecId::from_bytes([1; 32]))), ExecSink::new(2, None)];
    source.exec_sinks.add(exec);
    source.exec_sinks.add(operation);
    source.dispatch_message(GuestToHost::Exec { exec: 1, said: FromExec::Started { pid: 9 } });
    assert!(
        send_exactly_once(&mut source, ExactlyOnce::Send(1, ToExec::Stdin(vec![7; 5])))
            .try_recv()
            .is_ok()
    );
    let saved = hand_over(&mut source);
    let mut late = send_exactly_once(&mut source, ExactlyOnce::Send(1, ToExec::Eof));
    assert!(late.try_recv().is_err());

    let (mut target, _) = restore_on_target(saved, &mut agent);
    let expected = [to(1, ToExec::Stdin(vec![7; 5])), to(2, ToExec::Leave)];
    assert_eq!(delivered_messages(&mut target, &mut agent), expected);
    let (answer, mut answered) = oneshot::channel();
    target.enqueue(GuestLinkRequest::Arrivals(NUMBER, answer));
    let [mut receivers] = <[ExecReceivers; 1]>::try_from(answered.try_recv().unwrap()).unwrap();
    assert_eq!(receivers.from.stdin_sent, 5);
    assert_eq!(receivers.messages.try_recv(), Ok(FromExec::Started { pid: 9 }));

    // If the migration is aborted, the source host sends the guest the request that it held back
    // during the migration.
    source.enqueue(GuestLinkRequest::Stay);
    assert!(late.try_recv().is_ok());
    assert_eq!(source.waiting.back(), Some(&to(1, ToExec::Eof)));
}
