//! Tests that send orders to the agent, running on the simulated hypervisor, and check the reported
//! facts.

use super::*;
use crate::output;
use crate::test_host::{Machine, Stage, container};
use berth_model::Timestamp;
use berth_model::assignment::Want;
use berth_model::container::StopOrder;
use berth_model::stream::OutputFrom;
use berth_node_base::testing::DEADLINE;

/// Formats a fact as `started 1`, `exited 1 7`, `failed 1 128` or `discarded 1`: the first byte of
/// the container id, then the exit code.
fn show(fact: &Fact) -> String {
    match fact {
        Fact::VmStarted { container, .. } => format!("started {}", container.as_bytes()[0]),
        Fact::VmExited { container, exit, .. } => {
            format!("exited {} {}", container.as_bytes()[0], exit.code)
        }
        Fact::VmStartFailed { container, exit, .. } => {
            format!("failed {} {}", container.as_bytes()[0], exit.code)
        }
        Fact::Discarded { container } => format!("discarded {}", container.as_bytes()[0]),
        Fact::VmFound(found) => format!("found {}", found.container.as_bytes()[0]),
        Fact::RollAnswered => "answered".to_owned(),
        Fact::VmChecked { health, .. } => health.name().to_owned(),
        Fact::ExecEnded { code, .. } => format!("exec ended {code}"),
        Fact::NicLeased { address, .. } => format!("leased {address}"),
        Fact::VmMoving { .. } => "moving".to_owned(),
        Fact::VmMoved { .. } => "moved".to_owned(),
        Fact::VmStayed { .. } => "stayed".to_owned(),
    }
}

async fn check(node: &mut Stage, expected: &[&str]) {
    for expected in expected {
        assert_eq!(show(&node.fact().await), *expected);
    }
}

#[actix_rt::test]
async fn assigned_run_starts_and_its_exit_is_reported() {
    let machine = Machine::new();
    let mut node = machine.node().await;
    let run = node.run("print hello; exit 7");
    node.assign(true, &[(container(1), 1, run)]).await;
    check(&mut node, &["started 1", "exited 1 7"]).await;
}

#[actix_rt::test]
async fn cpu_shares_changed_while_checking_for_prior_run_are_applied() {
    let machine = Machine::new();
    let mut node = machine.node().await;
    let [first, second] = [100, 50].map(|cpu| {
        let mut order = node.order("sleep 1000");
        Arc::make_mut(&mut order.spec).demand.shares.cpu = Some(cpu);
        Want::Run(Box::new(order))
    });
    node.assign(true, &[(container(1), 1, first)]).await;
    node.assign(false, &[(container(1), 1, second)]).await;
    check(&mut node, &["started 1"]).await;
    let directory = machine.run_directory().join(format!("{}/1", container(1)));
    let mut shares = machine.hypervisor.shares_in(&directory).unwrap();
    let updated = shares.wait_for(|shares| shares.cpu == Some(50));
    tokio::time::timeout(DEADLINE, updated).await.expect("the new shares are applied").unwrap();
}

#[actix_rt::test]
async fn run_removed_from_assignment_is_killed() {
    let machine = Machine::new();
    let mut node = machine.node().await;
    let (one, two) = (node.run("sleep 1000"), node.run("sleep 1000"));
    node.assign(true, &[(container(1), 1, one)]).await;
    check(&mut node, &["started 1"]).await;
    node.assign(false, &[(container(2), 1, two)]).await;
    let facts = [show(&node.fact().await), show(&node.fact().await)];
    assert!(facts.contains(&"exited 1 137".to_owned()), "{facts:?}");
    assert!(facts.contains(&"started 2".to_owned()), "{facts:?}");
}

#[actix_rt::test]
async fn stop_order_delivers_requested_signal_to_container() {
    let machine = Machine::new();
    let mut node = machine.node().await;
    let run = node.run("sleep 1000");
    node.assign(true, &[(container(1), 1, run)]).await;
    check(&mut node, &["started 1"]).await;
    let run = Box::new(node.order("sleep 1000"));
    let order = StopOrder { signal: 15, grace_seconds: Some(100) };
    node.assign(false, &[(container(1), 1, Want::Stop { run, order })]).await;
    check(&mut node, &["exited 1 143"]).await;
}

#[actix_rt::test]
async fn new_epoch_starts_after_old_run_has_ended() {
    let machine = Machine::new();
    let mut node = machine.node().await;
    let run = node.run("sleep 1000");
    node.assign(true, &[(container(1), 1, run.clone())]).await;
    check(&mut node, &["started 1"]).await;
    node.assign(false, &[(container(1), 2, run)]).await;
    check(&mut node, &["exited 1 137", "started 1"]).await;
    assert_eq!(machine.hypervisor.running(), 1);
}

#[actix_rt::test]
async fn discard_kills_run_and_deletes_its_directory() {
    let machine = Machine::new();
    let mut node = machine.node().await;
    let run = node.run("sleep 1000");
    node.assign(true, &[(container(1), 1, run)]).await;
    check(&mut node, &["started 1"]).await;
    assert!(machine.datastore.container(container(1)).exists());
    node.assign(false, &[(container(1), 1, Want::Discard)]).await;
    check(&mut node, &["exited 1 137", "discarded 1"]).await;
    assert!(!machine.datastore.container(container(1)).exists());
    // In a new session the agent reports the discard again, because a new leader may not have
    // received the first report.
    node.assign(true, &[(container(1), 1, Want::Discard)]).await;
    check(&mut node, &["discarded 1"]).await;
}

#[actix_rt::test]
async fn late_client_can_read_output_of_removed_container() {
    let machine = Machine::new();
    let mut node = machine.node().await;
    let run = node.run("print hello; exit 0");
    node.assign(true, &[(container(1), 1, run)]).await;
    check(&mut node, &["started 1", "exited 1 0"]).await;
    node.assign(false, &[(container(1), 1, Want::Discard)]).await;
    let original_directory = machine.datastore.container(container(1));
    let early = node.locator().ask(Locate(container(1))).await.flatten();
    assert!(
        early.is_none_or(|located| located.directory != original_directory),
        "the original directory has been moved away"
    );
    check(&mut node, &["discarded 1"]).await;
    node.assign(false, &[]).await;
    let located = node.locator().ask(Locate(container(1))).await.flatten().unwrap();
    let (directory, readers) = (&located.directory, located.readers());
    let reader = output::Reader::attach(directory, Epoch(1), OutputFrom::Start, &readers).await;
    let mut reader = reader.unwrap();
    assert_eq!(reader.next().await.unwrap().unwrap().data, b"hello\n");
    assert!(reader.next().await.is_none());
}

#[actix_rt::test]
async fn exit_is_reported_again_in_new_session_without_restarting_run() {
    let machine = Machine::new();
    let mut node = machine.node().await;
    let run = node.run("exit 3");
    node.assign(true, &[(container(1), 1, run.clone())]).await;
    check(&mut node, &["started 1", "exited 1 3"]).await;
    node.assign(false, &[(container(1), 1, run.clone())]).await;
    node.lose_session().await;
    assert!(node.no_fact());
    node.assign(true, &[(container(1), 1, run)]).await;
    check(&mut node, &["exited 1 3"]).await;
    assert_eq!(machine.hypervisor.running(), 0);
}

#[actix_rt::test]
async fn restarted_node_reports_recorded_exit_without_restarting_run() {
    let machine = Machine::new();
    let mut node = machine.node().await;
    let run = node.run("exit 3");
    node.assign(true, &[(container(1), 1, run.clone())]).await;
    check(&mut node, &["started 1", "exited 1 3"]).await;
    drop(node);
    let mut node = machine.node().await;
    node.assign(true, &[(container(1), 1, run)]).await;
    check(&mut node, &["exited 1 3"]).await;
    assert_eq!(machine.hypervisor.running(), 0);
}

#[actix_rt::test]
async fn run_lost_with_host_is_reported_as_exited() {
    let machine = Machine::new();
    let directory = machine.datastore.container(container(1));
    std::fs::create_dir_all(&directory).unwrap();
    std::fs::write(output::log_path(&directory, Epoch(1)), b"").unwrap();
    let mut node = machine.node().await;
    let run = node.run("exit 3");
    node.assign(true, &[(container(1), 1, run)]).await;
    let Fact::VmExited { exit, finished_at, .. } = node.fact().await else {
        panic!("expected VmExited, because the run may have started");
    };
    assert_eq!(exit.code, 255);
    assert!(finished_at > Timestamp(0));
    assert_eq!(machine.hypervisor.running(), 0);
}

#[actix_rt::test]
async fn no_run_starts_without_leader_session() {
    let machine = Machine::new();
    let mut node = machine.node().await;
    let run = node.run("sleep 1000");
    node.assign(true, &[(container(1), 1, run.clone())]).await;
    check(&mut node, &["started 1"]).await;
    node.assign(false, &[(container(1), 2, run.clone())]).await;
    node.lose_session().await;
    // The run of epoch 1 was killed because of the last assignment. The run of epoch 2 does not
    // start until the next session with a leader.
    check(&mut node, &["exited 1 137"]).await;
    let located = node.locator().ask(Locate(container(1))).await.flatten().unwrap();
    assert!(located.run.is_none() && node.no_fact());
    node.assign(true, &[(container(1), 2, run)]).await;
    check(&mut node, &["started 1"]).await;
}

#[actix_rt::test]
async fn start_on_unreachable_datastore_fails_with_reason() {
    let machine = Machine::new();
    let mut node = machine.node().await;
    node.datastores.send_replace(Arc::default());
    let run = node.run("exit 0");
    node.assign(true, &[(container(1), 1, run)]).await;
    let Fact::VmStartFailed { exit, .. } = node.fact().await else {
        panic!("expected VmStartFailed");
    };
    assert!(exit.error.contains("cannot reach datastore"), "{}", exit.error);
}

#[actix_rt::test]
async fn failed_discard_is_retried() {
    let machine = Machine::new();
    let mut node = machine.node().await;
    let reached = node.datastores.borrow().clone();
    node.datastores.send_replace(Arc::default());
    node.assign(true, &[(container(1), 1, Want::Discard)]).await;
    assert!(node.no_fact());
    node.datastores.send_replace(reached);
    check(&mut node, &["discarded 1"]).await;
}

#[actix_rt::test]
async fn roll_call_reports_runs_and_leaves_them_running() {
    let machine = Machine::new();
    let mut node = machine.node().await;
    let run = node.run("sleep 1000");
    node.assign(true, &[(container(1), 1, run.clone()), (container(2), 4, run)]).await;
    node.fact().await;
    node.fact().await;
    node.lose_session().await;
    node.call_roll().await;
    for (number, epoch) in [(1, 1), (2, 4)] {
        let Fact::VmFound(found) = node.fact().await else {
            panic!("running VMs must be reported first")
        };
        assert_eq!((found.container, found.epoch), (container(number), Epoch(epoch)));
        assert_eq!(found.datastore, machine.datastore.id);
        assert!(found.started_at.is_some());
    }
    assert_eq!(node.fact().await, Fact::RollAnswered);
    assert_eq!(machine.hypervisor.running(), 2);
}

#[actix_rt::test]
async fn roll_call_answer_waits_for_unreachable_datastore() {
    let machine = Machine::new();
    let mut node = machine.node().await;
    let run = node.run("sleep 1000");
    node.assign(true, &[(container(1), 1, run)]).await;
    node.fact().await;
    let reached = node.datastores.borrow().clone();
    node.datastores.send_replace(Arc::default());
    node.call_roll().await;
    assert!(node.no_fact());
    node.datastores.send_replace(reached);
    assert!(matches!(node.fact().await, Fact::VmFound(_)));
    assert_eq!(node.fact().await, Fact::RollAnswered);
}

#[actix_rt::test]
async fn previously_started_run_whose_files_are_missing_fails_to_start() {
    let machine = Machine::new();
    let mut node = machine.node().await;
    let order = berth_model::RunOrder { ran: true, ..node.order("sleep 1000") };
    node.assign(true, &[(container(1), 1, Want::Run(Box::new(order)))]).await;
    check(&mut node, &["failed 1 128"]).await;
    assert_eq!(machine.hypervisor.running(), 0);
}
