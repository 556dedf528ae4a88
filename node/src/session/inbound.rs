//! Handles each inbound message from a scheduler.

use super::generation_check::{AssignmentVerdict, WelcomeOutcome};
use super::{AgentOrders, HEARTBEAT, Session, SessionState};
use crate::networks::Networks;
use actix::Context;
use berth_model::auth::certificate::by_name;
use berth_model::session::{FromNode, FromScheduler, Schedulers};
use berth_model::tables::ReceivedTables;
use std::sync::Arc;

/// The number of unanswered heartbeats that is always tolerated, whatever timeout the leader
/// announces.
const MISSED_HEARTBEATS_MIN: u64 = 3;

impl Session {
    pub(super) fn received(&mut self, message: FromScheduler, context: &mut Context<Self>) {
        // An acknowledgement can wait behind large updates, which show just as well that the leader is alive.
        if let SessionState::Registered { sequence, answered, .. } = &mut self.state {
            *answered = *sequence;
        }
        match message {
            FromScheduler::Welcome { cell, incarnation, silent_after_ms } => {
                let SessionState::Registering { replica, link } = &self.state else {
                    return self.reconnect("unexpected welcome message", context);
                };
                if !self.admits(cell, incarnation) {
                    return self.reconnect("the leader is of another incarnation", context);
                }
                tracing::info!(replica, %cell, silent_after_ms, "registered with the leader");
                let link = link.clone();
                let welcome = self.generation_check.welcomed(cell, incarnation);
                let beat_ms = u64::try_from(HEARTBEAT.as_millis()).unwrap_or(u64::MAX);
                // Give up on a silent leader after half of the time in which a leader declares a
                // node unresponsive. This node then reaches a new leader before that timeout
                // expires.
                let missed_heartbeats_max =
                    (silent_after_ms / 2 / beat_ms).max(MISSED_HEARTBEATS_MIN);
                self.route.welcomed(*replica);
                self.dependencies.metrics.sessions_opened.inc();
                self.enter(SessionState::Registered {
                    link,
                    sequence: 0,
                    answered: 0,
                    missed_heartbeats_max,
                });
                self.assigned = false;
                self.resync_reason = None;
                self.outbox.rewind();
                self.send_host_facts();
                self.report();
                if welcome == WelcomeOutcome::Anew {
                    tracing::info!(%cell, "answering the roll call before applying assignments");
                    self.notify_agent(AgentOrders::AnswerRoll);
                }
            }
            FromScheduler::Redirect { leader } => {
                self.route.redirected(leader);
                if matches!(self.state, SessionState::Registered { .. }) {
                    self.notify_agent(AgentOrders::SessionLost);
                }
                self.dial(context);
            }
            FromScheduler::Refused { reason } => {
                tracing::error!(reason, "the leader rejected this host");
                self.reconnect("refused", context);
            }
            FromScheduler::Assignment(update) => {
                if matches!(self.state, SessionState::Registered { .. }) {
                    let verdict = self.generation_check.update(&update);
                    self.apply_verdict(verdict);
                }
            }
            FromScheduler::Heard { .. } => {}
            FromScheduler::ReportKept { last } => {
                let committed = self.outbox.acknowledge(last);
                self.beats_without_commit = 0;
                self.dependencies.metrics.facts_reported.inc_by(committed as u64);
                if self.roll_call_last_fact.take_if(|roll| *roll <= last).is_some() {
                    self.roll_call_committed();
                }
                self.report();
            }
            FromScheduler::Schedulers(schedulers) => self.update_schedulers(schedulers),
            FromScheduler::Time(time) => self.compare_clock(time),
            FromScheduler::Drained(is_drained) => {
                self.dependencies.networks.set_drained(is_drained)
            }
            FromScheduler::Watch(watch) => self.watch(*watch),
            FromScheduler::HostRanges(_)
            | FromScheduler::Services(_)
            | FromScheduler::Secrets(_)
            | FromScheduler::Directory(_)
            | FromScheduler::Rows(_)
            | FromScheduler::Tables(_)
                if !matches!(self.state, SessionState::Registered { .. }) => {}
            FromScheduler::Secrets(update) => self.pending_orders.update_secrets(*update),
            FromScheduler::Rows(rows) => self.tables.push(*rows),
            FromScheduler::Tables(commit) => {
                self.dependencies.networks.update_tables(self.tables.commit(commit));
            }
            FromScheduler::HostRanges(update) => self.without_tables().block_hosts(*update),
            FromScheduler::Services(update) => self.without_tables().update_services(*update),
            FromScheduler::Directory(update) => self.without_tables().update_directory(*update),
        }
    }

    /// Returns the network state for an update from a leader of an earlier release, after which the
    /// digests of the tables no longer hold. Such a leader cannot report the end of a drain.
    fn without_tables(&mut self) -> &Networks {
        self.tables = ReceivedTables::default();
        self.dependencies.networks.set_drained(false);
        &self.dependencies.networks
    }

    /// Handles the commit of this host's roll call answer: the cell has recorded the host's runs,
    /// so assignments can be applied.
    fn roll_call_committed(&mut self) {
        self.generation_check.roll_call_committed();
        self.save_floor();
        if std::mem::take(&mut self.has_ignored_assignment) {
            let reason = "the roll call had to be answered first".to_owned();
            // The leader has already sent an assignment, which was ignored. Request it again at
            // once instead of at the next heartbeat.
            if !self.send(FromNode::WholeWanted { reason: reason.clone() }) {
                self.resync_reason = Some(reason);
            }
        }
    }

    fn save_floor(&self) {
        if let Some(files) = &self.files {
            files.floor.send_replace(self.generation_check.floor());
        }
    }

    fn apply_verdict(&mut self, verdict: AssignmentVerdict) {
        match verdict {
            AssignmentVerdict::Obey(assignment) => {
                let generation = assignment.generation;
                let gauge_value = i64::try_from(generation.0).unwrap_or(i64::MAX);
                self.dependencies.metrics.assignment_generation.set(gauge_value);
                self.dependencies.metrics.assignments_obeyed.inc();
                self.save_floor();
                self.resync_reason = None;
                let first = !std::mem::replace(&mut self.assigned, true);
                self.notify_agent(AgentOrders::Obey { assignment: Arc::new(assignment), first });
                self.send(FromNode::Obeyed { generation });
            }
            AssignmentVerdict::Older { floor } => {
                tracing::error!(
                    floor = floor.0,
                    "rejected an assignment older than one already applied"
                );
                self.dependencies.metrics.assignment_refused("older");
                let reason = format!("generation {} was already applied", floor.0);
                self.resync_reason = Some(reason);
            }
            AssignmentVerdict::WholeWanted { reason } => {
                tracing::warn!(
                    reason,
                    "cannot apply the assignment update; requesting the full assignment"
                );
                self.dependencies.metrics.assignment_refused("misfit");
                self.send(FromNode::WholeWanted { reason });
            }
            AssignmentVerdict::Untold => self.has_ignored_assignment = true,
        }
    }

    /// Applies a new scheduler list. The leader sends it when the schedulers or the certificate
    /// revocations change, or after this node was disconnected.
    fn update_schedulers(&mut self, schedulers: Schedulers) {
        // A list that was saved from a refused incarnation must not outrank that of the right one.
        let current = self.generation_check.floor().map(|floor| floor.incarnation);
        let known = self.dependencies.heard.as_ref().filter(|it| {
            it.incarnation == schedulers.incarnation || current != Some(schedulers.incarnation)
        });
        if !self.admits(schedulers.cell, schedulers.incarnation)
            || known.is_some_and(|known| !schedulers.follows(known))
        {
            return;
        }
        if self.route.set_replicas(&schedulers.addresses) {
            let replicas: Vec<u64> = schedulers.addresses.keys().copied().collect();
            tracing::info!(?replicas, "scheduler addresses updated");
        }
        if let Some(files) = &self.files {
            files.schedulers.send_replace(Some(schedulers.clone()));
        }
        self.dependencies.tls.revoke(by_name(&schedulers.revoked));
        self.dependencies.networks.block_schedulers(&schedulers.addresses);
        self.dependencies.schedulers.send_replace(schedulers.addresses.keys().copied().collect());
        self.dependencies.heard = Some(schedulers);
    }
}
