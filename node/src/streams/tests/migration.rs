//! Tests of live migration between two nodes, and of the streams that follow a migrating run.

use super::*;
use berth_model::migration::{MigrationNumber, MigrationOrder};
use berth_model::{Bytes, Incarnation, RunOrder};

/// A bandwidth limit so low that a migration never completes.
const SLOW: Option<Bytes> = Some(Bytes(1000));

/// Creates two hosts that share a datastore, and runs `script` on the first.
async fn two_hosts(script: &str) -> (Host, Host, RunOrder) {
    let (one, other) = Machine::two();
    let authority = Arc::new(Authority::create("cell", one.directory.path()).unwrap());
    let mut source = Host::of(1, one, authority.clone(), 16).await;
    let target = Host::of(2, other, authority, 16).await;
    source.run(script).await;
    source.started().await;
    let run = source.node.order(script);
    (source, target, run)
}

fn order(count: u64, from: &Host, to: &Host) -> MigrationOrder {
    MigrationOrder {
        number: MigrationNumber { incarnation: Incarnation(0), count },
        from: from.id,
        to: to.id,
        address: to.address.to_string(),
        bandwidth: None,
        seconds: 60,
        cancelled: false,
        copies: Default::default(),
    }
}

impl Host {
    async fn assign_migration(&mut self, first: bool, run: &RunOrder, order: &MigrationOrder) {
        let sends = order.from == self.id;
        let (run, order) = (Box::new(run.clone()), Box::new(order.clone()));
        let want = if sends { Want::Send { run, order } } else { Want::Receive { run, order } };
        self.node.assign(first, &[(container(1), 1, want)]).await;
    }

    async fn moved(&mut self) {
        let fact = self.node.fact().await;
        assert!(matches!(fact, Fact::VmMoved { .. }), "{fact:?}");
    }

    async fn stayed(&mut self) -> String {
        let fact = self.node.fact().await;
        let Fact::VmStayed { reason, .. } = fact else { panic!("{fact:?}") };
        reason
    }

    async fn exited(&mut self) -> i32 {
        let fact = self.node.fact().await;
        let Fact::VmExited { exit, .. } = fact else { panic!("{fact:?}") };
        exit.code
    }
}

async fn migrate(count: u64, run: &RunOrder, source: &mut Host, target: &mut Host) {
    let order = order(count, source, target);
    source.assign_migration(false, run, &order).await;
    target.assign_migration(false, run, &order).await;
    target.moved().await;
    target.started().await;
    source.moved().await;
}

/// Checks that the run is alive on `host`: it echoes stdin and exits on EOF.
async fn assert_still_running(host: &mut Host) {
    let mut client = host.attach(OutputFrom::Now, true).await;
    client.accepted().await;
    client.send(ToNode::Data(b"here".to_vec())).await;
    client.send(ToNode::Eof).await;
    assert_eq!(client.all().await, ("here".into(), String::new(), FromNode::End));
    assert_eq!(host.exited().await, 7);
}

#[actix_rt::test]
async fn run_migrates_back_and_forth_and_exits_once() {
    let (mut one, mut other, run) = two_hosts("cat; exit 7").await;
    for count in [1, 3] {
        migrate(count, &run, &mut one, &mut other).await;
        migrate(count + 1, &run, &mut other, &mut one).await;
    }
    other.node.assign(false, &[]).await;
    one.run("cat; exit 7").await;
    assert_eq!(one.machine.hypervisor.running(), 1);
    assert_still_running(&mut one).await;
    assert!(other.node.no_fact());
}

#[actix_rt::test]
async fn migration_outcome_is_reported_again_in_new_session_and_after_reboot() {
    let (mut source, mut target, run) = two_hosts("cat; exit 7").await;
    migrate(1, &run, &mut source, &mut target).await;
    let order = order(1, &source, &target);
    for host in [&mut source, &mut target] {
        host.assign_migration(true, &run, &order).await;
        host.moved().await;
    }
    // Simulate a reboot of the source host.
    let (datastore, hypervisor) = (source.machine.datastore.clone(), Arc::default());
    let machine = Machine { directory: tempfile::tempdir().unwrap(), datastore, hypervisor };
    let mut rebooted = Host::of(1, machine, source.authority.clone(), 16).await;
    rebooted.assign_migration(true, &run, &order).await;
    rebooted.moved().await;
    assert_eq!(rebooted.machine.hypervisor.running(), 0);
    assert_still_running(&mut target).await;
}

#[actix_rt::test]
async fn cancelled_expired_or_impossible_migration_leaves_run_on_source() {
    let (mut source, mut target, run) = two_hosts("cat; exit 7").await;
    let slow = MigrationOrder { bandwidth: SLOW, ..order(1, &source, &target) };
    source.assign_migration(false, &run, &slow).await;
    target.assign_migration(false, &run, &slow).await;
    target.assign_migration(false, &run, &MigrationOrder { cancelled: true, ..slow }).await;
    assert_eq!(target.stayed().await, "the migration was cancelled");
    // Act as the cell would after the cancellation: order the source host to run the container
    // without migrating it.
    source.run("cat; exit 7").await;
    source.stayed().await;

    let late = MigrationOrder { bandwidth: SLOW, seconds: 1, ..order(2, &source, &target) };
    source.assign_migration(false, &run, &late).await;
    target.assign_migration(false, &run, &late).await;
    assert_eq!(source.stayed().await, "the migration timed out after 1 s");
    target.stayed().await;

    let elsewhere = RunOrder { image_datastore: DatastoreId::from_bytes([9; 16]), ..run };
    target.assign_migration(false, &elsewhere, &order(3, &source, &target)).await;
    assert!(target.stayed().await.contains("cannot reach datastore"));
    assert_eq!(source.machine.hypervisor.running(), 1);
    assert_still_running(&mut source).await;
    assert!(target.node.no_fact());
}

#[actix_rt::test]
async fn run_exiting_during_migration_reports_aborted_migration_before_exit() {
    let (mut source, mut target, run) = two_hosts("cat; exit 7").await;
    let slow = MigrationOrder { bandwidth: SLOW, ..order(1, &source, &target) };
    target.assign_migration(false, &run, &slow).await;
    source.assign_migration(false, &run, &slow).await;
    let mut client = source.attach(OutputFrom::Now, true).await;
    client.accepted().await;
    client.send(ToNode::Eof).await;
    source.stayed().await;
    assert_eq!(source.exited().await, 7);
}

#[actix_rt::test]
async fn target_accepts_run_only_from_source_host_named_in_order() {
    let (source, mut target, run) = two_hosts("cat").await;
    let order = order(1, &source, &target);
    target.assign_migration(false, &run, &order).await;
    let request = || StreamRequest::HandOver { container: container(1), number: order.number };
    let other_host = HostId::from_bytes([3; 16]).to_string();
    let mut by_node = target.ask_by(Role::Node, &other_host, request()).await;
    let mut by_scheduler = target.ask(request()).await;
    assert!(matches!(by_node.next().await, Some(FromNode::Refused(_))));
    assert!(matches!(by_scheduler.next().await, Some(FromNode::Refused(_))));
    target.ask_by(Role::Node, &source.id.to_string(), request()).await.accepted().await;
}

#[actix_rt::test]
async fn streams_are_redirected_to_migration_target() {
    let (mut source, mut target, run) = two_hosts("print one; cat; print two; exit 7").await;
    let (container, epoch, datastore) = (container(1), Epoch(1), source.machine.datastore.id);
    let mut attached = source.attach(OutputFrom::Start, true).await;
    let mut logs = source.ask(source.logs(true, None)).await;
    let mut stats = source.ask(StreamRequest::Stats { container, epoch, follow: true }).await;
    for client in [&mut attached, &mut logs, &mut stats] {
        client.accepted().await;
    }
    migrate(1, &run, &mut source, &mut target).await;

    attached.send(ToNode::Data(b"late\n".to_vec())).await;
    let (mut out, _, end) = attached.all().await;
    let FromNode::Moved { to, offset } = end else { panic!("{end:?}") };
    assert_eq!(to, target.id);
    attached.0.close().await.unwrap();
    let Some(FromNode::Untaken(undelivered)) = attached.next().await else {
        panic!("the undelivered input was not returned")
    };
    assert_eq!(attached.next().await, Some(FromNode::End));
    let mut attached = target.attach(OutputFrom::Offset(offset), true).await;
    attached.accepted().await;
    attached.send(*undelivered).await;
    attached.send(ToNode::Eof).await;
    out += &attached.all().await.0;
    assert_eq!(out, "one\nlate\ntwo\n");

    let (out, _, end) = logs.all().await;
    let FromNode::Moved { offset, .. } = end else { panic!("{end:?}") };
    let until = None;
    let request = StreamRequest::LogsFrom { container, datastore, epoch, offset, until };
    let mut logs = target.ask(request).await;
    logs.accepted().await;
    assert_eq!(out + &logs.all().await.0, "one\nlate\ntwo\n");

    let mut last = stats.next().await;
    while matches!(last, Some(FromNode::Stats(_))) {
        last = stats.next().await;
    }
    assert_eq!(last, Some(FromNode::Moved { to, offset: 0 }));
    assert!(source.node.no_fact());
}

/// Follows an attached exec after a migration. Returns the output from the old host, the
/// undelivered input, and the stream to the new host.
async fn follow(mut client: Client, to: &Host) -> (String, Vec<ToNode>, Client) {
    let (out, _, end) = client.all().await;
    let FromNode::Moved { to: new_host, offset: leg } = end else { panic!("{end:?}") };
    assert_eq!(new_host, to.id);
    client.0.close().await.unwrap();
    let mut undelivered = Vec::new();
    while let Some(FromNode::Untaken(input)) = client.next().await {
        undelivered.push(*input);
    }
    let mut next = to.exec(1, ExecRequest::Follow { attach: true, leg }).await;
    next.accepted().await;
    (out, undelivered, next)
}

#[actix_rt::test]
async fn attached_exec_client_is_redirected_through_several_migrations() {
    let (mut one, mut other, run) = two_hosts("cat").await;
    one.create_exec(1, "print first; cat", true).await;
    let mut client = one.start_exec(1, true).await;
    client.accepted().await;
    let mut input = "first\n".to_owned();
    let writing = async {
        for number in 0..50 {
            let line = format!("{number:01000}\n");
            client.send(ToNode::Data(line.clone().into_bytes())).await;
            input += &line;
        }
    };
    tokio::join!(writing, migrate(1, &run, &mut one, &mut other));
    migrate(2, &run, &mut other, &mut one).await;
    migrate(3, &run, &mut one, &mut other).await;
    assert_eq!(other.exec_status(1).await, ExecStatus::Running { pid: 3 });
    client.send(ToNode::Data(b"last\n".to_vec())).await;
    client.send(ToNode::Eof).await;

    let mut output = String::new();
    for to in [&other, &one, &other] {
        let (out, undelivered);
        (out, undelivered, client) = follow(client, to).await;
        output += &out;
        for input in undelivered {
            client.send(input).await;
        }
    }
    let (out, _, end) = client.all().await;
    assert_eq!((output + &out, end), (input + "last\n", FromNode::End));
    assert_eq!(other.exec_status(1).await, ExecStatus::Ended { code: 0, pid: Some(3) });
    assert!(matches!(other.node.fact().await, Fact::ExecEnded { code: 0, .. }));
    assert!(one.node.no_fact());
}

#[actix_rt::test]
async fn exec_state_migrates_and_source_redirects_exec_requests() {
    let (mut source, mut target, run) = two_hosts("cat").await;
    source.create_exec(1, "exit 5", false).await;
    let mut ended = source.start_exec(1, true).await;
    ended.accepted().await;
    ended.all().await;
    source.node.fact().await;
    source.create_exec(2, "print late; exit 6", false).await;
    migrate(1, &run, &mut source, &mut target).await;

    let spec = Box::new(super::exec::exec_spec("cat", true));
    for ask in [
        ExecRequest::Inspect,
        ExecRequest::Resize { rows: 1, columns: 1 },
        ExecRequest::Start { attach: true, size: None },
        ExecRequest::Create { epoch: Epoch(1), spec },
    ] {
        let answer = source.exec(2, ask).await.next().await;
        assert_eq!(answer, Some(FromNode::Moved { to: target.id, offset: 0 }));
    }
    assert_eq!(target.exec_status(1).await, ExecStatus::Ended { code: 5, pid: Some(3) });
    let mut late = target.start_exec(2, true).await;
    late.accepted().await;
    assert_eq!(late.all().await, ("late\n".into(), String::new(), FromNode::End));
}
