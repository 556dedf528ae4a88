//! Inbound messages of a node. Reports and changed host facts are proposed to the log, with at most
//! one command of each kind in flight.

use super::{NodeSession, NodeSessionState};
use crate::actor::clock;
use crate::actor::dispatcher::LeasesObserved;
use crate::actor::reports::take_reports;
use actix::{ActorFutureExt as _, AsyncContext as _, Context, WrapFuture as _};
use berth_model::command::{CommandBody, Principal};
use berth_model::self_check::CHECKS_LABEL;
use berth_model::session::{FromNode, FromScheduler};
use std::time::Duration;

/// Maximum number of a node's reports that may wait to be proposed to the Raft log. Beyond that,
/// the session ends and the node resends its reports later.
const REPORTS_MAX: usize = 256;
/// Time within which every live node connects to a new leader. A node without a session dials each
/// known scheduler about once per second, even if some schedulers never respond.
const ROLL_CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// Time after which a host answers the roll call although a scan keeps failing.
const SCAN_TIMEOUT: Duration = Duration::from_secs(120);
const HEARTBEATS_PER_TIME: u64 = 10;
const SCAN_POLL: Duration = Duration::from_millis(200);

impl NodeSession {
    pub(super) fn received(&mut self, message: FromNode, context: &mut Context<Self>) {
        self.due.record_activity();
        match message {
            FromNode::Heartbeat { sequence } if self.state == NodeSessionState::Registered => {
                if self.heard.send(sequence).is_err() {
                    return self.end("broken", context);
                }
                if sequence % HEARTBEATS_PER_TIME == 1
                    && self.facts.labels.contains_key(CHECKS_LABEL)
                {
                    self.send(FromScheduler::Time(clock::wall()), context);
                }
                self.send_deferred_directory(context);
                self.send_drained(context);
            }
            FromNode::Heartbeat { .. } | FromNode::Obeyed { .. } | FromNode::Resume(_) => {}
            FromNode::Register { facts, .. } | FromNode::Facts(facts) => {
                if self.facts != *facts {
                    self.facts_changed = true;
                    // The host's switch may have been upgraded, and then needs the services.
                    self.due.defer_directory();
                }
                self.facts = *facts;
                self.record_facts(context);
            }
            FromNode::Report(report) => {
                if self.reports.len() == REPORTS_MAX {
                    tracing::warn!(
                        host = %self.host,
                        "node sends reports faster than the log commits them"
                    );
                    return self.end("broken", context);
                }
                self.reports.push_back(report);
                self.report(context);
            }
            FromNode::Sightings(sightings) => {
                // Dropping these lease readings when the dispatcher's mailbox is full is harmless,
                // because the node resends them within a second.
                self.mailbox.post(
                    &self.shared.dispatcher,
                    LeasesObserved { witness: self.host, sightings },
                );
            }
            FromNode::Usage(samples) => {
                if self.shared.usage_reports.try_send((self.host, samples)).is_err() {
                    self.shared.metrics.migrations.usage_dropped.inc();
                }
            }
            FromNode::WholeWanted { reason } => {
                tracing::warn!(host = %self.host, %reason, "node requested its full assignment");
                (self.sent, self.held) = (None, None);
                self.refresh(context);
            }
        }
    }

    /// Proposes the node's queued reports to the Raft log as one `Observe` command.
    fn report(&mut self, context: &mut Context<Self>) {
        if self.reporting || self.reports.is_empty() || self.state != NodeSessionState::Registered {
            return;
        }
        // After a restore from backup, the cell waits until every known host has reported its VMs
        // (the roll call). Delay this node's reports at first, so that hosts missing from the
        // backup have time to register and are waited for too.
        let since = clock::now().saturating_duration_since(self.leader_since);
        let remaining_delay = ROLL_CALL_TIMEOUT.saturating_sub(since);
        if !remaining_delay.is_zero() && self.shared.published.fleet.borrow().roll_call().is_some()
        {
            context.run_later(remaining_delay, Self::report);
            return;
        }
        // The roll call must not end before the disks on this host's datastores are known.
        let fleet = self.shared.published.fleet.borrow().clone();
        if fleet.roll_call().is_some()
            && fleet.awaits_scan(&self.facts)
            && clock::now() < self.opened_at + SCAN_TIMEOUT
        {
            context.run_later(SCAN_POLL, Self::report);
            return;
        }
        let (last, facts) = take_reports(&mut self.reports);
        self.reporting = true;
        let proposer = self.shared.proposer.clone();
        let (host, principal) = (self.host, Principal::Node(self.host));
        let proposal = async move {
            proposer.propose_urgent(principal, CommandBody::Observe { host, facts }).await
        };
        context.spawn(proposal.into_actor(self).map(move |outcome, actor, context| {
            actor.reporting = false;
            match outcome {
                Ok(done) => {
                    actor.acknowledged_index = done.index;
                    actor.shared.metrics.reports.inc();
                    actor.send(FromScheduler::ReportKept { last }, context);
                    actor.report(context);
                }
                Err(error) => {
                    tracing::warn!(host = %actor.host, %error, "cannot commit a node report");
                    actor.end("broken", context);
                }
            }
        }));
    }

    /// Proposes the host's changed description (`facts`) to the Raft log, one command at a time. If
    /// the description changes repeatedly during a proposal, only the latest version is proposed
    /// next.
    pub(super) fn record_facts(&mut self, context: &mut Context<Self>) {
        if !self.facts_changed || self.recording || self.state != NodeSessionState::Registered {
            return;
        }
        (self.facts_changed, self.recording) = (false, true);
        let proposer = self.shared.proposer.clone();
        let (host, principal) = (self.host, Principal::Node(self.host));
        let facts = Box::new(self.facts.clone());
        let proposal = async move {
            proposer.propose_urgent(principal, CommandBody::HostSeen { host, facts }).await
        };
        // End the node's session if the proposal fails, so that the node registers again. Otherwise
        // the host's changed description would stay unrecorded until its next change.
        context.spawn(proposal.into_actor(self).map(|outcome, actor, context| {
            actor.recording = false;
            match outcome {
                Ok(_) => actor.record_facts(context),
                Err(error) => {
                    tracing::warn!(host = %actor.host, %error, "cannot record host facts");
                    actor.end("broken", context);
                }
            }
        }));
    }
}
