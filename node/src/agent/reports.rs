//! Records facts from the VMs and queues them until the session accepts them.

use super::{Agent, let_go};
use crate::assignment_diff::Local;
use crate::assignment_diff::migrations::Stage;
use crate::mailbox::{Mailbox, Posted};
use crate::session::Report;
use actix::{AsyncContext as _, Context, Handler, Message, StreamHandler};
use berth_model::{ContainerId, Epoch, Exit, Fact};
use berth_node_base::clock;
use std::time::Duration;

/// Docker's code for a container that could not be started.
const NOT_STARTED: i32 = 128;
/// Runs that were lost with the host are found one by one. They go into one report, so that the cell can restart
/// them in the order of priorities and dependencies.
const COLLECT_LOSSES: Duration = Duration::from_millis(500);

/// Sets the recipient of facts. Facts are queued until then.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Introduce(pub Mailbox<Report>);

impl Agent {
    pub(super) fn failed(
        &mut self,
        container: ContainerId,
        epoch: Epoch,
        error: String,
        context: &mut Context<Self>,
    ) {
        tracing::error!(container = container.short(), epoch = epoch.0, error,
            "cannot start the run");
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
            self.holds += 1;
            context.run_later(COLLECT_LOSSES, |agent, _| {
                agent.holds -= 1;
                agent.send();
            });
        }
        self.unsent.push(fact);
        self.settle(context);
    }

    fn ended(&mut self, container: ContainerId, epoch: Epoch, fact: &Fact) {
        match self.local.get(&container) {
            Some(Local::Run { epoch: current, .. }) if *current == epoch => {
                self.local.insert(container, Local::Ended { epoch, told: true });
                self.ends.insert(container, fact.clone());
                if let Some(handle) = self.runs.remove(&container) {
                    let_go(handle);
                }
                self.changes.send_modify(|count| *count += 1);
            }
            Some(
                Local::Run { .. }
                | Local::Ended { .. }
                | Local::Discarding
                | Local::Discarded { .. },
            )
            | None => {}
        }
    }

    /// A full mailbox leaves them for the next beat.
    pub(super) fn send(&mut self) {
        let Some(session) = self.session.as_ref().filter(|_| self.holds == 0) else {
            return;
        };
        if !self.unsent.is_empty() && session.post(Report(self.unsent.clone())) {
            self.unsent.clear();
        }
    }

    /// The next leader may not know what the last one was told.
    pub(super) fn tell_anew(&mut self) {
        for local in self.local.values_mut() {
            match local {
                Local::Ended { told, .. } | Local::Discarded { told } => *told = false,
                Local::Run { .. } | Local::Discarding => {}
            }
        }
        for known in self.migrations.values_mut().filter(|known| known.stage != Stage::Open) {
            known.stage = Stage::Settled { told: false };
        }
    }
}

impl StreamHandler<Fact> for Agent {
    fn handle(&mut self, fact: Fact, context: &mut Self::Context) {
        self.observed(fact, context);
    }
}

impl Handler<Posted<Introduce>> for Agent {
    type Result = ();

    fn handle(&mut self, posted: Posted<Introduce>, _: &mut Self::Context) {
        self.session = Some(posted.take().0);
        self.send();
    }
}
