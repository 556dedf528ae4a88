//! Fuzz tests for the guest protocol. No sequence of guest messages may crash the node or exceed
//! its memory bounds.

use super::*;
use berth_fuzz::Fuzz;
use berth_model::container::exec::{FromExec, OUTPUT_WINDOW};
use berth_model::guest::{ExitCause, GuestStatus, GuestToHost};
use berth_model::stream::OutputStream;
use berth_wire::channel::TO_HOST_MESSAGE_MAX;
use berth_wire::codec;

const EXEC: u32 = 5;

fn seeds() -> [Vec<GuestToHost>; 2] {
    let ready = GuestToHost::Ready {
        kernel: "6.1.0".to_owned(),
        agent: "0.1.0".to_owned(),
        uptime_ns: 1 << 40,
        standing: GuestStatus::Running { pid: 2, stdin_received: 100, stdin_upto: 1 << 20 },
    };
    let exec_message = |decoded| GuestToHost::Exec { exec: EXEC, said: decoded };
    let output = FromExec::Output { stream: OutputStream::Stdout, bytes: vec![7; 300] };
    let ordinary = vec![
        ready.clone(),
        GuestToHost::Started { pid: 2, time_ns: 1 << 60 },
        GuestToHost::StdinCredit { upto: 1 << 30 },
        exec_message(FromExec::Started { pid: 300 }),
        exec_message(output),
        exec_message(FromExec::StdinCredit { upto: 1 << 40 }),
        GuestToHost::Stats(Box::default()),
        exec_message(FromExec::Exited(ExitCause::Code(1))),
    ];
    [ordinary, vec![ready; 2 * WAITING_MAX]]
}

#[test]
fn arbitrary_guest_messages_keep_node_buffers_bounded() {
    // The memory limit below can hold because flow control bounds the data that a guest may have in
    // flight.
    let fuzz = Fuzz::new(seeds().map(|decoded| codec::encode(&decoded)));
    fuzz.with_memory(8 << 20, 64).run(|input| -> Result<(), berth_wire::codec::CodecError> {
        let decoded: Vec<GuestToHost> = codec::decode(input, TO_HOST_MESSAGE_MAX)?;
        let mut link = GuestLinkTask::new(Duration::from_secs(1));
        link.size = Some((24, 80));
        link.frozen = Some(true);
        let (sink, ExecReceivers { messages: mut received, .. }) = ExecSink::new(EXEC, None);
        link.exec_sinks.add(sink);
        for message in decoded {
            // The resulting event is irrelevant here. Only the memory bounds are checked.
            let _ = link.dispatch_message(message);
            let (taken, _) = oneshot::channel();
            link.stdin = Some(Stdin::Data { bytes: Bytes::from_static(b"input"), taken });
            link.flush_queue();
            assert!(
                link.waiting.len() <= WAITING_MAX,
                "{} messages are queued",
                link.waiting.len()
            );
        }
        let mut got = 0;
        while let Ok(decoded) = received.try_recv() {
            if let FromExec::Output { bytes, .. } = decoded {
                got += bytes.len() as u64;
            }
        }
        assert!(got <= OUTPUT_WINDOW);
        Ok(())
    });
}
