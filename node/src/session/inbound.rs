//! Handles each inbound message from a scheduler.

use super::generation_check::{AssignmentVerdict, WelcomeOutcome};
use super::{AgentOrders, HEARTBEAT, Session, SessionState};
use actix::Context;
use berth_model::auth::certificate::by_name;
use berth_model::session::{FromNode, FromScheduler, Schedulers};
use std::sync::Arc;

/// The number of unanswered heartbeats that is always tolerated, whatever timeout the leader
/// announces.
const MISSED_HEARTBEATS_MIN: u64 = 3;

impl Session {
    pub(super) fn received(&mut self, message: FromScheduler, context: &mut Context<Self>) {
        match message {
            FromScheduler::Welcome { cell, incarnation, silent_after_ms } => {
                let SessionState::Registering { replica, link } = &self.state else {
                    return self.lose("unexpected welcome message", context);
                };
                tracing::info!(replica, %cell, silent_after_ms, "registered with the leader");
                let link = link.clone();
                let welcome = self.obedience.welcomed(cell, incarnation);
                if welcome == WelcomeOutcome::Past {
                    let incarnation = incarnation.0;
                    tracing::error!(replica, %cell, incarnation,
                        "the scheduler belongs to an earlier incarnation of the cell");
                    return self.lose("welcomed by an earlier incarnation of the cell", context);
                }
                let beat_ms = u64::try_from(HEARTBEAT.as_millis()).unwrap_or(u64::MAX);
                // Use half of the leader's timeout, so that this node reaches a new leader before
                // that leader declares it unresponsive.
                let patience = (silent_after_ms / 2 / beat_ms).max(MISSED_HEARTBEATS_MIN);
                self.route.welcomed(*replica);
                self.around.metrics.sessions_opened.inc();
                self.enter(SessionState::Registered { link, sequence: 0, answered: 0, patience });
                self.assigned = false;
                self.whole_wanted = None;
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
                self.lose("refused", context);
            }
            FromScheduler::Assignment(update) => {
                if matches!(self.state, SessionState::Registered { .. }) {
                    let verdict = self.obedience.update(&update);
                    self.follow(verdict);
                }
            }
            FromScheduler::Heard { sequence: heard } => {
                if let SessionState::Registered { answered, .. } = &mut self.state {
                    *answered = heard;
                }
            }
            FromScheduler::ReportKept { last } => {
                let settled = self.outbox.keep(last);
                self.beats_without_keep = 0;
                self.around.metrics.facts_reported.inc_by(settled as u64);
                if self.roll.take_if(|roll| *roll <= last).is_some() {
                    self.roll_call_committed();
                }
                self.report();
            }
            FromScheduler::Schedulers(schedulers) => self.learn(schedulers),
            FromScheduler::Watch(watch) => self.watch(*watch),
            FromScheduler::Directory(update) => {
                if matches!(self.state, SessionState::Registered { .. }) {
                    self.around.networks.learn(*update);
                }
            }
        }
    }

    /// The cell has recorded this host's runs, so its assignments can be applied.
    fn roll_call_committed(&mut self) {
        self.obedience.told();
        self.save_floor();
        if std::mem::take(&mut self.too_early) {
            let reason = "the roll call had to be answered first".to_owned();
            // The leader already has the assignment, so request it at once instead of at the next
            // heartbeat.
            if !self.send(FromNode::WholeWanted { reason: reason.clone() }) {
                self.whole_wanted = Some(reason);
            }
        }
    }

    fn save_floor(&self) {
        if let Some(files) = &self.files {
            files.floor.send_replace(self.obedience.floor());
        }
    }

    fn follow(&mut self, verdict: AssignmentVerdict) {
        match verdict {
            AssignmentVerdict::Obey(assignment) => {
                let generation = assignment.generation;
                let whole = i64::try_from(generation.0).unwrap_or(i64::MAX);
                self.around.metrics.assignment_generation.set(whole);
                self.around.metrics.assignments_obeyed.inc();
                self.save_floor();
                self.whole_wanted = None;
                let first = !std::mem::replace(&mut self.assigned, true);
                self.notify_agent(AgentOrders::Obey { assignment: Arc::new(assignment), first });
                self.send(FromNode::Obeyed { generation });
            }
            AssignmentVerdict::Older { floor } => {
                tracing::error!(
                    floor = floor.0,
                    "rejected an assignment older than one already applied"
                );
                self.around.metrics.assignment_refused("older");
                let reason = format!("generation {} was already applied", floor.0);
                self.whole_wanted = Some(reason);
            }
            AssignmentVerdict::WholeWanted { reason } => {
                tracing::warn!(
                    reason,
                    "cannot apply the assignment update; requesting the full assignment"
                );
                self.around.metrics.assignment_refused("misfit");
                self.send(FromNode::WholeWanted { reason });
            }
            AssignmentVerdict::Untold => self.too_early = true,
        }
    }

    /// Applies a new scheduler list. The leader sends it when the schedulers or the revocations
    /// change, or after this node was disconnected.
    fn learn(&mut self, schedulers: Schedulers) {
        if self.around.heard.as_ref().is_some_and(|heard| !schedulers.follows(heard)) {
            return;
        }
        if self.route.learn(&schedulers.addresses) {
            let replicas: Vec<u64> = schedulers.addresses.keys().copied().collect();
            tracing::info!(?replicas, "scheduler addresses updated");
        }
        if let Some(files) = &self.files {
            files.schedulers.send_replace(Some(schedulers.clone()));
        }
        self.around.tls.revoke(by_name(&schedulers.revoked));
        self.around.networks.close(&schedulers.addresses);
        self.around.schedulers.send_replace(schedulers.addresses.keys().copied().collect());
        self.around.heard = Some(schedulers);
    }
}
