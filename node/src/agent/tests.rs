//! Tests that send orders to the agent, running on the simulated hypervisor, and check the reported
//! facts.

use super::*;
use crate::output;
use crate::stage::{Machine, Stage, container};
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
async fn what_is_assigned_runs_and_its_end_is_reported() {
    let machine = Machine::new();
    let mut node = machine.node().await;
    let run = node.run("print hello; exit 7");
    node.obey(true, &[(container(1), 1, run)]).await;
    check(&mut node, &["started 1", "exited 1 7"]).await;
}

#[actix_rt::test]
async fn other_shares_reach_a_run_that_is_still_looked_for() {
    let machine = Machine::new();
    let mut node = machine.node().await;
    let [first, second] = [100, 50].map(|cpu| {
        let mut order = node.order("sleep 1000");
        Arc::make_mut(&mut order.spec).demand.shares.cpu = Some(cpu);
        Want::Run(Box::new(order))
    });
    node.obey(true, &[(container(1), 1, first)]).await;
    node.obey(false, &[(container(1), 1, second)]).await;
    check(&mut node, &["started 1"]).await;
    let directory = machine.run_directory().join(format!("{}/1", container(1)));
    let mut shares = machine.hypervisor.shares_in(&directory).unwrap();
    let weighed = shares.wait_for(|shares| shares.cpu == Some(50));
    tokio::time::timeout(DEADLINE, weighed).await.expect("it weighs less").unwrap();
}

#[actix_rt::test]
async fn what_is_not_assigned_any_more_is_ended() {
    let machine = Machine::new();
    let mut node = machine.node().await;
    let (one, two) = (node.run("sleep 1000"), node.run("sleep 1000"));
    node.obey(true, &[(container(1), 1, one)]).await;
    check(&mut node, &["started 1"]).await;
    node.obey(false, &[(container(2), 1, two)]).await;
    let facts = [show(&node.fact().await), show(&node.fact().await)];
    assert!(facts.contains(&"exited 1 137".to_owned()), "{facts:?}");
    assert!(facts.contains(&"started 2".to_owned()), "{facts:?}");
}

#[actix_rt::test]
async fn a_stop_order_ends_the_run_by_its_signal() {
    let machine = Machine::new();
    let mut node = machine.node().await;
    let run = node.run("sleep 1000");
    node.obey(true, &[(container(1), 1, run)]).await;
    check(&mut node, &["started 1"]).await;
    let run = Box::new(node.order("sleep 1000"));
    let order = StopOrder { signal: 15, grace_seconds: Some(100) };
    node.obey(false, &[(container(1), 1, Want::Stop { run, order })]).await;
    check(&mut node, &["exited 1 143"]).await;
}

#[actix_rt::test]
async fn a_run_under_a_new_epoch_begins_after_the_old_one_has_ended() {
    let machine = Machine::new();
    let mut node = machine.node().await;
    let run = node.run("sleep 1000");
    node.obey(true, &[(container(1), 1, run.clone())]).await;
    check(&mut node, &["started 1"]).await;
    node.obey(false, &[(container(1), 2, run)]).await;
    check(&mut node, &["exited 1 137", "started 1"]).await;
    assert_eq!(machine.hypervisor.running(), 1);
}

#[actix_rt::test]
async fn a_discarded_container_is_ended_and_its_directory_is_gone() {
    let machine = Machine::new();
    let mut node = machine.node().await;
    let run = node.run("sleep 1000");
    node.obey(true, &[(container(1), 1, run)]).await;
    check(&mut node, &["started 1"]).await;
    assert!(machine.datastore.container(container(1)).exists());
    node.obey(false, &[(container(1), 1, Want::Discard)]).await;
    check(&mut node, &["exited 1 137", "discarded 1"]).await;
    assert!(!machine.datastore.container(container(1)).exists());
    // A new leader may not have received the report.
    node.obey(true, &[(container(1), 1, Want::Discard)]).await;
    check(&mut node, &["discarded 1"]).await;
}

#[actix_rt::test]
async fn who_comes_late_finds_the_output_of_a_run_that_was_removed_at_its_end() {
    let machine = Machine::new();
    let mut node = machine.node().await;
    let run = node.run("print hello; exit 0");
    node.obey(true, &[(container(1), 1, run)]).await;
    check(&mut node, &["started 1", "exited 1 0"]).await;
    node.obey(false, &[(container(1), 1, Want::Discard)]).await;
    let place = machine.datastore.container(container(1));
    let early = node.locator().ask(Locate(container(1))).await.flatten();
    assert!(early.is_none_or(|located| located.directory != place), "nothing is there now");
    check(&mut node, &["discarded 1"]).await;
    node.obey(false, &[]).await;
    let located = node.locator().ask(Locate(container(1))).await.flatten().unwrap();
    let (directory, readers) = (&located.directory, located.readers());
    let reader = output::Reader::attach(directory, Epoch(1), OutputFrom::Start, &readers).await;
    let mut reader = reader.unwrap();
    assert_eq!(reader.next().await.unwrap().unwrap().data, b"hello\n");
    assert!(reader.next().await.is_none());
}

#[actix_rt::test]
async fn an_exit_is_reported_again_to_the_next_session_and_nothing_starts_twice() {
    let machine = Machine::new();
    let mut node = machine.node().await;
    let run = node.run("exit 3");
    node.obey(true, &[(container(1), 1, run.clone())]).await;
    check(&mut node, &["started 1", "exited 1 3"]).await;
    node.obey(false, &[(container(1), 1, run.clone())]).await;
    node.lose_session().await;
    assert!(node.no_fact());
    node.obey(true, &[(container(1), 1, run)]).await;
    check(&mut node, &["exited 1 3"]).await;
    assert_eq!(machine.hypervisor.running(), 0);
}

#[actix_rt::test]
async fn a_restarted_node_reports_an_end_from_the_datastore_and_does_not_start_again() {
    let machine = Machine::new();
    let mut node = machine.node().await;
    let run = node.run("exit 3");
    node.obey(true, &[(container(1), 1, run.clone())]).await;
    check(&mut node, &["started 1", "exited 1 3"]).await;
    drop(node);
    let mut node = machine.node().await;
    node.obey(true, &[(container(1), 1, run)]).await;
    check(&mut node, &["exited 1 3"]).await;
    assert_eq!(machine.hypervisor.running(), 0);
}

#[actix_rt::test]
async fn a_run_that_was_lost_with_its_host_is_over() {
    let machine = Machine::new();
    let directory = machine.datastore.container(container(1));
    std::fs::create_dir_all(&directory).unwrap();
    std::fs::write(output::log_path(&directory, Epoch(1)), b"").unwrap();
    let mut node = machine.node().await;
    let run = node.run("exit 3");
    node.obey(true, &[(container(1), 1, run)]).await;
    let Fact::VmExited { exit, finished_at, .. } = node.fact().await else {
        panic!("it was started, as far as anybody knows");
    };
    assert_eq!(exit.code, 255);
    assert!(finished_at > Timestamp(0));
    assert_eq!(machine.hypervisor.running(), 0);
}

#[actix_rt::test]
async fn without_a_session_nothing_is_started() {
    let machine = Machine::new();
    let mut node = machine.node().await;
    let run = node.run("sleep 1000");
    node.obey(true, &[(container(1), 1, run.clone())]).await;
    check(&mut node, &["started 1"]).await;
    node.obey(false, &[(container(1), 2, run.clone())]).await;
    node.lose_session().await;
    // The old epoch was killed on the last leader's order. The new epoch waits for the next
    // session.
    check(&mut node, &["exited 1 137"]).await;
    let located = node.locator().ask(Locate(container(1))).await.flatten().unwrap();
    assert!(located.run.is_none() && node.no_fact());
    node.obey(true, &[(container(1), 2, run)]).await;
    check(&mut node, &["started 1"]).await;
}

#[actix_rt::test]
async fn a_container_on_a_datastore_out_of_reach_fails_to_start_and_says_why() {
    let machine = Machine::new();
    let mut node = machine.node().await;
    node.datastores.send_replace(Arc::default());
    let run = node.run("exit 0");
    node.obey(true, &[(container(1), 1, run)]).await;
    let Fact::VmStartFailed { exit, .. } = node.fact().await else {
        panic!("it cannot start");
    };
    assert!(exit.error.contains("cannot reach datastore"), "{}", exit.error);
}

#[actix_rt::test]
async fn a_discard_that_fails_is_tried_again() {
    let machine = Machine::new();
    let mut node = machine.node().await;
    let reached = node.datastores.borrow().clone();
    node.datastores.send_replace(Arc::default());
    node.obey(true, &[(container(1), 1, Want::Discard)]).await;
    assert!(node.no_fact());
    node.datastores.send_replace(reached);
    check(&mut node, &["discarded 1"]).await;
}

#[actix_rt::test]
async fn a_cell_that_begins_anew_is_told_what_runs_and_nothing_is_touched_meanwhile() {
    let machine = Machine::new();
    let mut node = machine.node().await;
    let run = node.run("sleep 1000");
    node.obey(true, &[(container(1), 1, run.clone()), (container(2), 4, run)]).await;
    node.fact().await;
    node.fact().await;
    node.lose_session().await;
    node.call_roll().await;
    for (number, epoch) in [(1, 1), (2, 4)] {
        let Fact::VmFound(found) = node.fact().await else { panic!("what runs is told first") };
        assert_eq!((found.container, found.epoch), (container(number), Epoch(epoch)));
        assert_eq!(found.datastore, machine.datastore.id);
        assert!(found.started_at.is_some());
    }
    assert_eq!(node.fact().await, Fact::RollAnswered);
    assert_eq!(machine.hypervisor.running(), 2);
}

#[actix_rt::test]
async fn a_run_that_cannot_be_told_keeps_the_answer_back() {
    let machine = Machine::new();
    let mut node = machine.node().await;
    let run = node.run("sleep 1000");
    node.obey(true, &[(container(1), 1, run)]).await;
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
async fn a_run_of_an_earlier_incarnation_that_left_nothing_is_over() {
    let machine = Machine::new();
    let mut node = machine.node().await;
    let order = berth_model::RunOrder { ran: true, ..node.order("sleep 1000") };
    node.obey(true, &[(container(1), 1, Want::Run(Box::new(order)))]).await;
    check(&mut node, &["failed 1 128"]).await;
    assert_eq!(machine.hypervisor.running(), 0);
}
