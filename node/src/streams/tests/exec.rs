//! Tests of exec streams.

use super::*;

/// Builds the spec of a `docker exec` request.
pub(super) fn exec_spec(command: &str, stdin: bool) -> berth_model::ExecSpec {
    use berth_model::guest::{Capabilities, ProcessSpec, Stdio};
    berth_model::ExecSpec {
        process: ProcessSpec {
            arguments: vec![command.to_owned()],
            environment: vec![],
            working_directory: String::new(),
            user: String::new(),
            capabilities: Capabilities::DOCKER_DEFAULT,
            stdio: Stdio::Pipes { stdin },
            groups: vec![],
            no_new_privileges: false,
            ulimits: vec![],
            oom_score_adjustment: 0,
        },
        privileged: false,
        stdin,
        stdout: true,
        stderr: true,
        detach_keys: String::new(),
    }
}

impl Host {
    pub(super) async fn exec(&self, number: u8, ask: ExecRequest) -> Client {
        let exec = berth_model::ExecId::from_bytes([number; 32]);
        self.ask(StreamRequest::Exec { container: container(1), exec, ask }).await
    }

    pub(super) async fn create_exec(&self, number: u8, command: &str, stdin: bool) {
        let spec = Box::new(exec_spec(command, stdin));
        let mut client = self.exec(number, ExecRequest::Create { epoch: Epoch(1), spec }).await;
        client.accepted().await;
        assert_eq!(client.next().await, Some(FromNode::End));
    }

    pub(super) async fn start_exec(&self, number: u8, attach: bool) -> Client {
        self.exec(number, ExecRequest::Start { attach, size: None }).await
    }

    pub(super) async fn exec_status(&self, number: u8) -> berth_model::ExecStatus {
        let mut client = self.exec(number, ExecRequest::Inspect).await;
        client.accepted().await;
        match client.next().await {
            Some(FromNode::Exec(state)) => state.standing,
            other => panic!("{other:?}"),
        }
    }
}

#[actix_rt::test]
async fn exec_has_own_output_and_exit_code_and_starts_once() {
    let mut host = Host::new().await;
    host.run("sleep 1000").await;
    host.started().await;
    host.create_exec(1, "print out; warn err; exit 7", false).await;
    assert_eq!(host.exec_status(1).await, ExecStatus::Created);
    let mut client = host.start_exec(1, true).await;
    client.accepted().await;
    let expected = ("out\n".to_owned(), "err\n".to_owned(), FromNode::End);
    assert_eq!(client.all().await, expected);
    assert_eq!(host.exec_status(1).await, ExecStatus::Ended { code: 7, pid: Some(3) });

    let mut again = host.start_exec(1, true).await;
    let refused = again.next().await;
    assert!(
        matches!(refused, Some(FromNode::Refused(StreamRefusal::ExecStarted(_)))),
        "{refused:?}"
    );
    let mut unknown = host.start_exec(2, true).await;
    let refused = unknown.next().await;
    assert!(
        matches!(refused, Some(FromNode::Refused(StreamRefusal::NoSuchExec(_)))),
        "{refused:?}"
    );
}

#[actix_rt::test]
async fn exec_stdin_continues_beyond_initial_flow_control_window() {
    let mut host = Host::new().await;
    host.run("sleep 1000").await;
    host.started().await;
    host.create_exec(1, "cat", true).await;
    let client = host.start_exec(1, true).await;
    let (mut sender, receiver) = client.0.split();
    let text = "x".repeat(200_000);
    let sent = text.clone();
    let sending = async move {
        for _ in 0..5 {
            sender.send(&ToNode::Data(sent.clone().into_bytes())).await.unwrap();
        }
        sender.send(&ToNode::Eof).await.unwrap();
        sender
    };
    let receiving = async move {
        let (mut receiver, mut length) = (receiver, 0);
        loop {
            match receiver.receive::<FromNode>().await.unwrap() {
                Some(FromNode::Accepted) => {}
                Some(FromNode::Output { data, .. }) => length += data.len(),
                other => return (length, other),
            }
        }
    };
    let both = async { tokio::join!(sending, receiving) };
    let (_sender, received) =
        tokio::time::timeout(DEADLINE, both).await.expect("all output arrives in time");
    assert_eq!(received, (5 * text.len(), Some(FromNode::End)));
    assert_eq!(host.exec_status(1).await, ExecStatus::Ended { code: 0, pid: Some(3) });
}

#[actix_rt::test]
async fn exec_start_failure_and_detached_exec_exit_are_recorded() {
    let mut host = Host::new().await;
    host.run("sleep 1000").await;
    host.started().await;
    host.create_exec(1, "missing", false).await;
    let mut client = host.start_exec(1, true).await;
    client.accepted().await;
    let failure = client.next().await;
    assert!(matches!(&failure, Some(FromNode::NotStarted(why)) if why.code == 127), "{failure:?}");
    assert_eq!(host.exec_status(1).await, ExecStatus::Ended { code: 127, pid: None });
    let fact = host.node.fact().await;
    assert!(matches!(fact, Fact::ExecEnded { code: 127, .. }), "{fact:?}");

    host.create_exec(2, "cat", true).await;
    let mut client = host.start_exec(2, false).await;
    client.accepted().await;
    assert_eq!(client.next().await, Some(FromNode::End));
    // The stdin of a detached exec is closed, so `cat` exits.
    let ended = async {
        while host.exec_status(2).await != (ExecStatus::Ended { code: 0, pid: Some(3) }) {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(DEADLINE, ended).await.expect("the exec's exit is recorded");
}

/// Waits until all attach and exec streams are closed. Pauses the tokio clock, so that timers fire
/// immediately.
async fn wait_until_streams_closed(host: &Host) {
    let open = ["attach", "exec"].map(|kind| host.context.metrics.streams_open(kind));
    tokio::time::pause();
    let leaving = async {
        while open.iter().any(|open| open.get() > 0) {
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    };
    tokio::time::timeout(5 * DEADLINE, leaving).await.expect("all stream slots are freed");
}

#[actix_rt::test]
async fn disconnect_frees_stream_slot_while_stdin_is_blocked() {
    let mut host = Host::new().await;
    host.run("sleep 1000").await;
    host.started().await;
    host.create_exec(1, "mute", true).await;
    let main = host.attach(OutputFrom::Start, true).await;
    for mut client in [main, host.start_exec(1, true).await] {
        client.accepted().await;
        // Send more stdin than the flow control window allows, both to the main process and to the
        // exec.
        client.send(ToNode::Data(vec![b'x'; 200_000])).await;
        client.send(ToNode::Data(vec![b'x'; 200_000])).await;
        client.send(ToNode::Eof).await;
    }
    wait_until_streams_closed(&host).await;
}

#[actix_rt::test]
async fn disconnect_before_exec_starts_frees_stream_slot() {
    let mut host = Host::new().await;
    host.run("sleep 1000").await;
    host.started().await;
    host.create_exec(1, "never-ready", false).await;
    let client = host.start_exec(1, true).await;
    while host.exec_status(1).await != ExecStatus::Starting {
        tokio::task::yield_now().await;
    }
    drop(client);
    wait_until_streams_closed(&host).await;
}
