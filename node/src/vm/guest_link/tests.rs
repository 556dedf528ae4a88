//! Tests of the messages that the guest link sends, for each protocol version of the agent.

use super::*;
use berth_model::container::exec::FromExec;
use berth_model::guest::{ExitCause, GuestToHost};
use berth_model::{ExecId, Incarnation, VolumeId, VolumeMount};
use berth_wire::channel::TO_GUEST_MESSAGE_MAX;
use berth_wire::codec;
use std::ops::RangeInclusive;

fn pass(from: &mut Endpoint, to: &mut Endpoint) {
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
fn met(protocols: RangeInclusive<u16>) -> (GuestLinkTask, Endpoint) {
    let (mut link, mut agent) =
        (GuestLinkTask::new(Duration::from_secs(1)), Endpoint::guest(protocols));
    link.endpoint.reconnected(1);
    pass(&mut link.endpoint, &mut agent);
    pass(&mut agent, &mut link.endpoint);
    link.running = true;
    (link, agent)
}

fn heard(link: &mut GuestLinkTask, agent: &mut Endpoint) -> Vec<HostToGuest> {
    link.fill();
    pass(&mut link.endpoint, agent);
    let said = std::iter::from_fn(|| agent.pop());
    said.map(|message| codec::decode(&message, TO_GUEST_MESSAGE_MAX).unwrap()).collect()
}

#[test]
fn a_running_guest_is_told_the_time_at_each_beat_that_it_answered() {
    let (mut link, mut agent) = met(PROTOCOL_MIN..=PROTOCOL_MAX);
    for _ in 0..2 {
        link.tick();
        // A second tick queues nothing while the agent has not answered.
        link.tick();
        let told = heard(&mut link, &mut agent);
        let [HostToGuest::Clock { unix_ns }, HostToGuest::SampleStats] = &told[..] else {
            panic!("{told:?}");
        };
        assert!(*unix_ns > 0);
        link.dispatch_message(GuestToHost::Stats(Box::default()));
    }
}

#[test]
fn an_older_agent_is_told_what_it_knows() {
    let (mut link, mut agent) = met(PROTOCOL_MIN..=3);
    link.tick();
    assert_eq!(heard(&mut link, &mut agent), [HostToGuest::SampleStats]);
    for (seconds, frozen) in [(9, true), (0, false)] {
        link.take(GuestLinkRequest::Say(HostToGuest::Halt { seconds }));
        assert_eq!(heard(&mut link, &mut agent), [HostToGuest::Freeze { frozen }]);
    }
    // A container that the user has paused stays paused.
    link.take(GuestLinkRequest::Freeze(true));
    link.take(GuestLinkRequest::Say(HostToGuest::Halt { seconds: 0 }));
    let paused = HostToGuest::Freeze { frozen: true };
    assert_eq!(heard(&mut link, &mut agent), [paused.clone(), paused]);
}

#[test]
fn an_older_agent_is_not_set_up_with_volumes() {
    let mount = VolumeMount {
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
    let (old, _) = met(PROTOCOL_MIN..=VOLUMES_SINCE - 1);
    assert_eq!(old.unsupported_feature(std::slice::from_ref(&directory)), None);
    assert_eq!(old.unsupported_feature(&[directory, volume.clone()]), Some(OLDER_THAN_VOLUMES));
    assert_eq!(met(PROTOCOL_MIN..=PROTOCOL_MAX).0.unsupported_feature(&[volume]), None);
}

#[test]
fn an_older_agent_is_not_set_up_with_nics() {
    let nics = GuestNics { nics: vec![], dns: vec![], dns_search: vec![], dns_options: vec![] };
    let told = HostToGuest::SetNics(Box::new(nics.clone()));
    // Some agents with protocol version 4 support volumes but not NICs.
    for (last, refused, told) in
        [(4, Some(OLDER_THAN_NETWORKS), vec![]), (PROTOCOL_MAX, None, vec![told])]
    {
        let (mut link, mut agent) = met(PROTOCOL_MIN..=last);
        assert_eq!(link.unsupported_feature(&[]), None);
        let (answer, mut answered) = oneshot::channel();
        link.take(GuestLinkRequest::SetNics { nics: Box::new(nics.clone()), answer });
        assert_eq!(link.unsupported_feature(&[]), refused);
        assert_eq!(heard(&mut link, &mut agent), told);
        link.dispatch_message(GuestToHost::NicsSet { slots: vec![0, 2] });
        assert_eq!(answered.try_recv(), Ok(vec![0, 2]));
    }
}

#[test]
fn who_wants_a_volume_to_go_on_hears_when_it_does() {
    let volume = VolumeId::from_bytes([1; 16]);
    let freeze = |link: &mut GuestLinkTask, seconds| {
        let (answer, answered) = oneshot::channel();
        link.take(GuestLinkRequest::FreezeVolume { volume, seconds, answer });
        answered
    };
    let (mut link, mut agent) = met(PROTOCOL_MIN..=PROTOCOL_MAX);
    let mut answers = [9, 0].map(|seconds| freeze(&mut link, seconds));
    let told = [9, 0].map(|seconds| HostToGuest::FreezeVolume { volume, seconds });
    assert_eq!(heard(&mut link, &mut agent), told);
    link.dispatch_message(GuestToHost::VolumeFrozen { volume, frozen: true });
    assert_eq!(answers[0].try_recv(), Ok(true));
    assert!(answers[1].try_recv().is_err());
    link.dispatch_message(GuestToHost::VolumeFrozen { volume, frozen: false });
    assert_eq!(answers[1].try_recv(), Ok(false));

    let (mut link, mut agent) = met(PROTOCOL_MIN..=VOLUMES_SINCE - 1);
    assert_eq!(freeze(&mut link, 9).try_recv(), Ok(false));
    assert_eq!(heard(&mut link, &mut agent), []);
}

const NUMBER: MigrationNumber = MigrationNumber { incarnation: Incarnation(0), count: 1 };

fn hand_over(link: &mut GuestLinkTask) -> AgentLink {
    let (answer, mut answered) = oneshot::channel();
    link.take(GuestLinkRequest::HandOver(answer));
    answered.try_recv().unwrap()
}

/// Restores the saved link on the target host. Returns the link and the events that it inherits.
fn go_on(saved: AgentLink, agent: &mut Endpoint) -> (GuestLinkTask, Vec<GuestEvent>) {
    let mut link = GuestLinkTask::new(Duration::from_secs(1));
    let news = link.inherit(NUMBER, saved);
    link.endpoint.reconnected(2);
    pass(&mut link.endpoint, agent);
    pass(agent, &mut link.endpoint);
    (link, news)
}

fn surely(link: &mut GuestLinkTask, sure: ExactlyOnce) -> oneshot::Receiver<()> {
    let (taken, was_taken) = oneshot::channel();
    link.take(GuestLinkRequest::Sure(sure, taken));
    was_taken
}

#[test]
fn stdin_that_was_on_its_way_to_a_guest_that_moved_reaches_it_once() {
    let data = |bytes: &[u8]| HostToGuest::StdinData { bytes: bytes.to_vec() };
    let (mut source, mut agent) = met(PROTOCOL_MIN..=PROTOCOL_MAX);
    let (taken, mut was_taken) = oneshot::channel();
    source.stdin = Some(Stdin::Data { bytes: Bytes::from_static(b"abcdef"), taken });
    source.dispatch_message(GuestToHost::StdinCredit { upto: 2 });
    assert_eq!(heard(&mut source, &mut agent), [data(b"ab")]);
    source.dispatch_message(GuestToHost::StdinCredit { upto: 4 });
    source.fill();
    assert!(was_taken.try_recv().is_err(), "two bytes wait for credit");
    let saved = hand_over(&mut source);
    assert!(was_taken.try_recv().is_ok());

    let (mut target, _) = go_on(saved, &mut agent);
    assert_eq!(heard(&mut target, &mut agent), [data(b"cd")]);
    target.dispatch_message(GuestToHost::StdinCredit { upto: 100 });
    assert_eq!(heard(&mut target, &mut agent), [data(b"ef")]);
}

#[test]
fn an_end_that_the_source_has_heard_is_known_to_the_target() {
    let (mut source, mut agent) = met(PROTOCOL_MIN..=PROTOCOL_MAX);
    let cause = ExitCause::Code(3);
    let status = ExitStatus { cause, oom_killed: false, time_ns: 1, log_bytes: 0 };
    source.dispatch_message(GuestToHost::Health(Box::default()));
    source.dispatch_message(GuestToHost::Exited(status));
    let (_, news) = go_on(hand_over(&mut source), &mut agent);
    assert!(
        matches!(news[..], [GuestEvent::Health(_), GuestEvent::Exited(told)] if told == status)
    );
}

#[test]
fn an_exec_goes_on_at_the_target_an_errand_is_left_and_what_comes_late_waits() {
    let to = |exec, say| HostToGuest::Exec { exec, say };
    let (mut source, mut agent) = met(PROTOCOL_MIN..=PROTOCOL_MAX);
    let [(exec, _ends), (errand, _more)] =
        [ExecSink::new(1, Some(ExecId::from_bytes([1; 32]))), ExecSink::new(2, None)];
    source.listeners.add(exec);
    source.listeners.add(errand);
    source.dispatch_message(GuestToHost::Exec { exec: 1, said: FromExec::Started { pid: 9 } });
    assert!(surely(&mut source, ExactlyOnce::Say(1, ToExec::Stdin(vec![7; 5]))).try_recv().is_ok());
    let saved = hand_over(&mut source);
    let mut late = surely(&mut source, ExactlyOnce::Say(1, ToExec::Eof));
    assert!(late.try_recv().is_err());

    let (mut target, _) = go_on(saved, &mut agent);
    let told = [to(1, ToExec::Stdin(vec![7; 5])), to(2, ToExec::Leave)];
    assert_eq!(heard(&mut target, &mut agent), told);
    let (answer, mut answered) = oneshot::channel();
    target.take(GuestLinkRequest::Arrivals(NUMBER, answer));
    let [mut ends] = <[ExecReceivers; 1]>::try_from(answered.try_recv().unwrap()).unwrap();
    assert_eq!(ends.from.stdin_sent, 5);
    assert_eq!(ends.said.try_recv(), Ok(FromExec::Started { pid: 9 }));

    // If the migration is aborted instead, the source sends the deferred request.
    source.take(GuestLinkRequest::Stay);
    assert!(late.try_recv().is_ok());
    assert_eq!(source.waiting.back(), Some(&to(1, ToExec::Eof)));
}
