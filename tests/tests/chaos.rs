//! Three real schedulers are killed, paused and partitioned while clients read and write through
//! all of them. The history must be linearizable: no acknowledged write is lost, no write is
//! applied twice, and no read is stale.
//!
//! The write outage after a leader's fault is printed, but never asserted.

use std::time::Duration;

use berth_tests::load::{Caller, Load};
use berth_tests::namespaces::ran_as_root;
use berth_tests::schedulers::{READY_TIMEOUT, REPLICAS, Schedulers};
use berth_tests::{by_length, wait};

const CLIENTS: usize = 6;
/// Number of writes that must be accepted while a fault lasts.
const WRITES_DURING_FAULT: usize = 50;
/// Timeout for the remaining replicas to accept writes after a fault.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    Killed,
    Paused,
    /// All packets to and from the replica are dropped.
    CutOff,
    /// The replica's outgoing packets are dropped.
    Mute,
    /// The replica's incoming packets are dropped.
    Deaf,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Victim {
    Leader,
    Follower,
    /// The fault hits all replicas at once, as in a power loss.
    All,
}

const FAULTS: [(Victim, Fault); 11] = [
    (Victim::Leader, Fault::Killed),
    (Victim::Leader, Fault::Paused),
    (Victim::Leader, Fault::CutOff),
    (Victim::All, Fault::Killed),
    (Victim::Leader, Fault::Mute),
    (Victim::Leader, Fault::Deaf),
    (Victim::Follower, Fault::Killed),
    (Victim::Follower, Fault::Paused),
    (Victim::Follower, Fault::CutOff),
    (Victim::Follower, Fault::Mute),
    (Victim::Follower, Fault::Deaf),
];

/// How long faults are injected. Each fault is injected at least once, even if that takes longer.
fn duration() -> Duration {
    Duration::from_secs(by_length(25, 150))
}

#[test]
fn history_is_linearizable_under_scheduler_faults() {
    if ran_as_root() {
        return;
    }
    let mut schedulers = Schedulers::start("berth-ch", 7);
    let load = Load::start(&schedulers, CLIENTS);
    let mut caller = Caller::new(schedulers.namespace_handles(), 0);
    wait::until(READY_TIMEOUT, "the first write is accepted", || load.accepted_after(0));
    let started = wait::now();
    let mut gaps = Vec::new();
    for (number, (victim, fault)) in FAULTS.into_iter().cycle().enumerate() {
        if number >= FAULTS.len() && started.elapsed() >= duration() {
            break;
        }
        let leader =
            wait::until(READY_TIMEOUT, "all replicas agree on a leader", || caller.leader());
        let victims = match victim {
            Victim::Leader => vec![leader],
            Victim::Follower => vec![(leader + 1) % REPLICAS],
            Victim::All => (0..REPLICAS).collect(),
        };
        victims.iter().for_each(|at| inject(&mut schedulers, fault, *at));
        let since = load.now();
        if victim == Victim::All {
            victims.iter().for_each(|at| heal(&mut schedulers, fault, *at));
        }
        let what = format!("a write is accepted with {victim:?} {fault:?}");
        let gap = wait::until(RECOVERY_TIMEOUT, &what, || load.accepted_after(since));
        let goal = load.accepted() + WRITES_DURING_FAULT;
        wait::until(RECOVERY_TIMEOUT, "more writes are accepted", || match load.accepted() {
            accepted if accepted >= goal => Ok(()),
            accepted => Err(format!("{accepted} of {goal}")),
        });
        if victim != Victim::All {
            victims.iter().for_each(|at| heal(&mut schedulers, fault, *at));
        }
        eprintln!("{victim:?} {fault:?}: next accepted write after {:.2} s", gap.as_secs_f64());
        if victim == Victim::Leader {
            gaps.push(gap);
        }
    }
    wait::until(READY_TIMEOUT, "all replicas agree on a leader after the last fault", || {
        caller.leader()
    });
    let accepted = load.accepted();
    let history = load.stop(&schedulers);
    if let Err(fault) = history.check() {
        panic!("{fault}");
    }
    gaps.sort();
    eprintln!(
        "{} operations, {accepted} accepted writes; leader's fault to next accepted write, {} \
         faults: median {:.2} s, worst {:.2} s",
        history.len(),
        gaps.len(),
        gaps[gaps.len() / 2].as_secs_f64(),
        gaps[gaps.len() - 1].as_secs_f64()
    );
}

fn inject(schedulers: &mut Schedulers, fault: Fault, at: usize) {
    match fault {
        Fault::Killed => schedulers.kill(at),
        Fault::Paused => schedulers.pause(at),
        Fault::Mute => schedulers.mute(at),
        Fault::Deaf => schedulers.deafen(at),
        Fault::CutOff => {
            schedulers.mute(at);
            schedulers.deafen(at);
        }
    }
}

fn heal(schedulers: &mut Schedulers, fault: Fault, at: usize) {
    match fault {
        Fault::Killed => schedulers.restart(at),
        Fault::Paused => schedulers.resume(at),
        Fault::Mute => schedulers.unmute(at),
        Fault::Deaf => schedulers.undeafen(at),
        Fault::CutOff => {
            schedulers.unmute(at);
            schedulers.undeafen(at);
        }
    }
}
