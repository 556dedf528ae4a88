//! Scenario tests of the keeper's decisions. The module `stalls` simulates the keeper together with
//! a witness.

mod stalls;

use super::*;
use berth_model::Incarnation;

const POLICY: KeeperPolicy =
    KeeperPolicy { lease_ms: 10_000, slow_after_ms: 3_000, node_silent_after_ms: 5_000 };
const RUN: RunId = RunId { container: ContainerId::from_bytes([1; 32]), epoch: Epoch(3) };
const NUMBER: FenceNumber = FenceNumber { incarnation: Incarnation(0), count: 1 };

fn fence(grace_seconds: u32) -> Fence {
    let run = FencedRun { container: RUN.container, epoch: RUN.epoch, grace_seconds };
    Fence { number: NUMBER, runs: vec![run] }
}

/// A host with two datastores and one run, whose disks are on the first datastore.
struct Host {
    keeper: Keeper,
    promise: Promise,
    activity: Option<Activity>,
}

impl Host {
    /// Creates a host whose two leases were renewed at time 0.
    fn new(promise: Promise) -> Host {
        let mut host = Host { keeper: Keeper::new(POLICY, 2, 0), promise, activity: None };
        host.renew(0, &[]);
        host.decide(0);
        host.activity = Some(Activity::Executing);
        host
    }

    /// Completes any pending lease renewal on the first datastore, which reports `fences`. Renewals
    /// on the second datastore complete only at time 0.
    fn renew(&mut self, now: Millis, fences: &[Fence]) -> Option<Renewal> {
        let renewals = self.keeper.renewals(now);
        self.keeper.renewed(0, Some(fences), now);
        if now == 0 {
            self.keeper.renewed(1, Some(&[]), now);
        }
        renewals.into_iter().find(|renewal| renewal.datastore == 0)
    }

    fn decide(&mut self, now: Millis) -> KeeperDecision {
        let run = |activity| SurveyedRun {
            id: RUN,
            promise: self.promise,
            datastores: vec![0],
            activity,
        };
        let survey = RunSurvey { began: now, runs: self.activity.map(run).into_iter().collect() };
        self.keeper.decide(&survey, now)
    }

    #[track_caller]
    fn check(&mut self, now: Millis, step: Option<KeeperStep>) -> KeeperDecision {
        let decision = self.decide(now);
        assert_eq!(decision.steps, Vec::from_iter(step.map(|step| (RUN, step))), "at {now}");
        decision
    }
}

#[test]
fn unrenewed_lease_is_reported_as_slow_then_as_gone() {
    let host = Host::new(Promise::ExactlyOne);
    let state = |now| host.keeper.leases(now).next().unwrap();
    let states = [2_999, 3_000, 7_999, 8_000].map(state);
    assert_eq!(states, [LeaseState::Kept, LeaseState::Slow, LeaseState::Slow, LeaseState::Gone]);
    let new = Keeper::new(POLICY, 1, 0);
    let states = [1, 10_000].map(|now| new.leases(now).next().unwrap());
    assert_eq!(states, [LeaseState::Starting, LeaseState::Gone]);
}

#[test]
fn exactly_one_run_freezes_before_lease_expiry_and_thaws_on_renewal() {
    let mut host = Host::new(Promise::ExactlyOne);
    assert_eq!(host.check(7_999, None).reset_at, 10_000);
    assert_eq!(host.check(8_000, Some(KeeperStep::Freeze)).reset_at, 10_000);
    assert_eq!(
        host.check(8_100, Some(KeeperStep::Freeze)).reset_at,
        10_000,
        "the freeze is not confirmed yet"
    );
    host.activity = Some(Activity::Frozen);
    assert_eq!(host.check(8_200, None).reset_at, 18_200);
    host.keeper.renewals(20_000);
    host.keeper.renewed(0, None, 20_000);
    host.check(20_000, None);
    host.renew(21_000, &[]);
    host.check(21_000, Some(KeeperStep::Thaw));
    host.check(21_100, None);
}

#[test]
fn lease_loss_freezes_only_exactly_one_runs_on_that_datastore() {
    Host::new(Promise::AtLeastOne).check(60_000, None);
    let mut host = Host::new(Promise::ExactlyOne);
    host.renew(59_000, &[]);
    host.check(60_000, None);
}

#[test]
fn lease_is_measured_from_start_of_renewal() {
    let mut host = Host::new(Promise::ExactlyOne);
    host.keeper.renewals(1_000);
    assert_eq!(host.keeper.renewals(5_000), [], "only one renewal may be in flight");
    host.keeper.renewed(0, Some(&[]), 7_000);
    host.check(8_999, None);
    host.check(9_000, Some(KeeperStep::Freeze));
}

#[test]
fn lease_is_shortened_before_write_but_lengthened_only_after_write() {
    for (lease_ms, frozen_at) in [(5_000, 3_100), (600_000, 8_000)] {
        let mut host = Host::new(Promise::ExactlyOne);
        host.keeper.record_heartbeat(HostConnectivity::Connected, Some(lease_ms), 100);
        assert_eq!(host.keeper.renewals(100)[0].lease_ms, Some(lease_ms));
        host.check(frozen_at - 1, None);
        host.check(frozen_at, Some(KeeperStep::Freeze));
    }
}

#[test]
fn fence_allows_grace_period_and_is_acknowledged_after_run_exits() {
    let mut host = Host::new(Promise::ExactlyOne);
    host.renew(1_000, &[fence(3)]);
    assert_eq!(host.check(1_000, None).stops, fence(3).runs);
    host.renew(3_000, &[fence(3)]);
    assert_eq!(host.check(3_999, None).stops, fence(1).runs);
    assert_eq!(host.check(4_000, Some(KeeperStep::Kill)).obeyed, []);
    host.activity = Some(Activity::Launching);
    assert_eq!(host.check(4_100, None).obeyed, []);
    host.activity = Some(Activity::Absent);
    assert_eq!(host.check(4_200, None).obeyed, [NUMBER]);
    assert_eq!(host.renew(4_200, &[fence(3)]).unwrap().obeyed, [NUMBER]);
}

#[test]
fn run_survey_older_than_fence_cannot_mark_fence_as_applied() {
    let mut host = Host::new(Promise::ExactlyOne);
    host.renew(1_000, &[fence(0)]);
    let mut acknowledged = |started_at| {
        host.keeper.decide(&RunSurvey { began: started_at, runs: vec![] }, 1_100).obeyed
    };
    assert_eq!(acknowledged(1_000), []);
    assert_eq!(acknowledged(1_001), [NUMBER]);
}

#[test]
fn fence_grace_period_ends_early_when_lease_expires() {
    let mut host = Host::new(Promise::ExactlyOne);
    host.renew(1_000, &[fence(60)]);
    host.check(8_999, None);
    host.check(9_000, Some(KeeperStep::Kill));
    // The fence also gets no grace period if the keeper was stalled past the lease's expiry, and
    // reads the fence before noticing that expiry.
    let mut host = Host::new(Promise::ExactlyOne);
    host.renew(30_000, &[fence(60)]);
    host.check(30_000, Some(KeeperStep::Kill));
}

#[test]
fn keeper_waits_for_node_before_killing_fenced_at_least_one_run() {
    let mut host = Host::new(Promise::AtLeastOne);
    host.renew(30_000, &[fence(60)]);
    assert_eq!(host.check(30_000, None).stops, fence(0).runs);
    host.renew(31_000, &[fence(60)]);
    host.check(31_499, None);
    host.check(31_500, Some(KeeperStep::Kill));
}

#[test]
fn fenced_at_least_one_run_is_always_killed_same_delay_after_stop_is_due() {
    // Columns: case, datastore with the fence, grace period, time the fence is read, time the run
    // must stop.
    let cases = [
        ("a fence without grace", 0, 0, 1_000, 1_000),
        ("the grace ends", 0, 3, 1_000, 4_000),
        ("its lease lapses during the grace", 0, 60, 1_000, 9_000),
        ("its lease has lapsed, and another datastore has the fence", 1, 60, 11_000, 11_000),
    ];
    for (case, datastore, grace_seconds, read, due) in cases {
        let mut host = Host::new(Promise::AtLeastOne);
        for (now, fences) in [(read - 1_000, vec![]), (read, vec![fence(grace_seconds)])] {
            host.keeper.renewals(now);
            host.keeper.renewed(datastore, Some(&fences), now);
        }
        for now in [due, due + 1_499] {
            let KeeperDecision { steps, stops, .. } = host.decide(now);
            assert_eq!((steps, stops), (vec![], fence(0).runs), "{case}, at {now}");
        }
        assert_eq!(host.decide(due + 1_500).steps, [(RUN, KeeperStep::Kill)], "{case}");
    }
}

#[test]
fn exiting_keeper_kills_fenced_run_without_waiting_for_node() {
    let mut host = Host::new(Promise::AtLeastOne);
    host.renew(1_000, &[fence(0)]);
    host.check(1_000, None);
    host.keeper.leave(1_100);
    host.check(1_100, Some(KeeperStep::Kill));
}

#[test]
fn watchdog_resets_host_if_killed_run_does_not_exit() {
    let mut host = Host::new(Promise::AtLeastOne);
    host.renew(1_000, &[fence(0)]);
    host.check(1_000, None);
    host.check(2_500, Some(KeeperStep::Kill));
    assert_eq!(host.check(40_000, Some(KeeperStep::Kill)).reset_at, 32_500);
}

#[test]
fn fence_is_deleted_only_long_after_fenced_runs_are_removed() {
    let mut host = Host::new(Promise::ExactlyOne);
    host.activity = Some(Activity::Absent);
    host.renew(1_000, &[fence(0)]);
    host.decide(1_100);
    host.decide(700_000);
    assert_eq!(host.renew(700_000, &[fence(0)]).unwrap().spent, []);
    host.activity = None;
    host.decide(700_100);
    assert_eq!(host.renew(700_100, &[]).unwrap().spent, [NUMBER]);
    assert_eq!(host.renew(702_000, &[]).unwrap().obeyed, []);
}

#[test]
fn restarted_keeper_thaws_runs_only_after_first_renewal() {
    for (fences, step) in [(vec![], KeeperStep::Thaw), (vec![fence(60)], KeeperStep::Kill)] {
        let (keeper, promise) = (Keeper::new(POLICY, 2, 50), Promise::ExactlyOne);
        let mut host = Host { keeper, promise, activity: Some(Activity::Executing) };
        host.check(50, Some(KeeperStep::Freeze));
        host.renew(100, &fences);
        host.check(100, Some(step));
    }
}

#[test]
fn exiting_keeper_withdraws_leases_that_runs_depend_on() {
    let mut host = Host::new(Promise::ExactlyOne);
    host.keeper.leave(500);
    assert!(!host.check(500, None).over);
    assert_eq!(host.renew(600, &[]).unwrap().lease_ms, None);
    assert!(host.check(600, None).over);

    let mut host = Host::new(Promise::AtLeastOne);
    host.keeper.leave(500);
    assert!(host.check(500, None).over);
}

#[test]
fn exiting_keeper_kills_runs_that_cannot_be_thawed() {
    let mut host = Host::new(Promise::ExactlyOne);
    host.check(8_000, Some(KeeperStep::Freeze));
    host.activity = Some(Activity::Frozen);
    host.keeper.leave(9_000);
    assert!(!host.check(9_000, None).over);
    assert!(!host.check(11_000, Some(KeeperStep::Kill)).over);
    host.activity = None;
    assert!(host.check(11_100, None).over);
}

#[test]
fn lease_reports_node_connectivity_until_node_heartbeats_stop() {
    let mut host = Host::new(Promise::AtLeastOne);
    host.keeper.record_heartbeat(HostConnectivity::Isolated, None, 100);
    assert_eq!(host.renew(100, &[]).unwrap().standing, HostConnectivity::Isolated);
    assert_eq!(host.renew(200, &[]), None);
    assert_eq!(host.renew(5_100, &[]).unwrap().standing, HostConnectivity::AgentDown);
}
