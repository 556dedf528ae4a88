//! Records facts from the VMs and queues them until the session accepts them.

use super::{Agent, hold_until_ended};
use crate::assignment_diff::LocalVm;
use crate::assignment_diff::migrations::LocalMigrationStage;
use crate::mailbox::{Mailbox, Posted};
use crate::session::Report;
use actix::{AsyncContext as _, Context, Handler, Message, StreamHandler};
use berth_model::{ContainerId, Epoch, Exit, Fact};
use berth_node_base::clock;
use std::time::Duration;

/// Docker's exit code for a container that could not be started.
const NOT_STARTED: i32 = 128;
/// Time for which exit reports are held back after a run is found to have ended with a host
/// failure. Such runs are discovered one at a time, and one batched report lets the cell restart
/// them in priority and dependency order.
const LOSS_BATCH_DELAY: Duration = Duration::from_millis(500);

/// Sets the mailbox to which the agent reports facts (VM events). Facts are queued until it is set.
#[derive(Message)]
#[rtype(result = "()")]
pub struct SetReportSink(pub Mailbox<Report>);

impl Agent {
    pub(super) fn failed(
        &mut self,
        container: ContainerId,
        epoch: Epoch,
        error: String,
        context: &mut Context<Self>,
    ) {
        tracing::error!(
            container = container.short(),
            epoch = epoch.0,
            error,
            "cannot start the run"
        );
        let exit = Exit { code: NOT_STARTED, oom_killed: false, error };
        let finished_at = clock::now();
        self.observed(Fact::VmStartFailed { container, epoch, exit, finished_at }, context);
    }

    pub(super) fn observed(&mut self, fact: Fact, context: &mut Context<Self>) {
        match &fact {
            Fact::VmStarted { .. }
            | Fact::Discarded { .. }
            | Fact::VmFound(_)
            | Fact::VmChecked { .. }
            | Fact::ExecEnded { .. }
            | Fact::NicLeased { .. }
            | Fact::VmMoving { .. }
            | Fact::RollAnswered => {}
            Fact::VmMoved { container, number, .. } | Fact::VmStayed { container, number, .. } => {
                self.migrated(*container, *number, &fact, context);
            }
            Fact::VmExited { container, epoch, .. }
            | Fact::VmStartFailed { container, epoch, .. } => {
                self.ended(*container, *epoch, &fact);
            }
        }
        if matches!(&fact, Fact::VmExited { exit, .. } if exit.is_lost_with_host()) {
            self.report_delays += 1;
            context.run_later(LOSS_BATCH_DELAY, |agent, _| {
                agent.report_delays -= 1;
                agent.send();
            });
        }
        self.unsent.push(fact);
        self.settle(context);
    }

    fn ended(&mut self, container: ContainerId, epoch: Epoch, fact: &Fact) {
        match self.local.get(&container) {
            Some(LocalVm::Run { epoch: current, .. }) if *current == epoch => {
                self.local.insert(container, LocalVm::Ended { epoch, told: true });
                self.exit_facts.insert(container, fact.clone());
                if let Some(handle) = self.runs.remove(&container) {
                    hold_until_ended(handle);
                }
                self.changes.send_modify(|count| *count += 1);
            }
            Some(
                LocalVm::Run { .. }
                | LocalVm::Ended { .. }
                | LocalVm::Discarding
                | LocalVm::Discarded { .. },
            )
            | None => {}
        }
    }

    /// Sends the queued facts (VM events) to the session with the leader. If its mailbox is full,
    /// they stay queued until the agent's next tick.
    pub(super) fn send(&mut self) {
        let Some(session) = self.session.as_ref().filter(|_| self.report_delays == 0) else {
            return;
        };
        if !self.unsent.is_empty() && session.post(Report(self.unsent.clone())) {
            self.unsent.clear();
        }
    }

    /// Marks all facts as unreported, because a new leader may not have the reports sent to the
    /// previous leader.
    pub(super) fn resend_facts(&mut self) {
        for local in self.local.values_mut() {
            match local {
                LocalVm::Ended { told: reported, .. } | LocalVm::Discarded { told: reported } => {
                    *reported = false
                }
                LocalVm::Run { .. } | LocalVm::Discarding => {}
            }
        }
        for known in
            self.migrations.values_mut().filter(|known| known.stage != LocalMigrationStage::Open)
        {
            known.stage = LocalMigrationStage::Settled { told: false };
        }
    }
}

impl StreamHandler<Fact> for Agent {
    fn handle(&mut self, fact: Fact, context: &mut Self::Context) {
        self.observed(fact, context);
    }
}

impl Handler<Posted<SetReportSink>> for Agent {
    type Result = ();

    fn handle(&mut self, posted: Posted<SetReportSink>, _: &mut Self::Context) {
        self.session = Some(posted.take().0);
        self.send();
    }
}
