//! The actor's part in a migration: hands its VM to the migration, then resumes, takes over or
//! releases the run.

use super::VmActor;
use crate::vm::guest_link::{self, GuestLinkRequest};
use crate::vm::lifecycle::{
    LifecycleEvent, LifecycleState, MigrationEvent, PreviousState, Stopping,
};
use crate::vm::migration::{
    AbortConditions, CopyWork, MigrationDecision, MigrationDirective, MigrationParticipant,
    MigrationResult, MigrationRole, MigrationSide, Receiving, RunOwner, Sending, SwitchOver,
};
use crate::vm::records;
use actix::prelude::*;

use berth_node_hypervisor::{Hypervisor, LaunchPlan, RunningVm};

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Delay between attempts to find an existing VM, and between attempts to resume a paused VM.
const RETRY: Duration = Duration::from_secs(1);

/// A migration whose outcome the actor must determine before it may control a run that this node
/// process did not start.
pub enum PendingMigration {
    /// An incoming migration.
    Ordered(MigrationDirective),
    /// The last migration that a previous node process started. It may already have completed.
    Inherited(MigrationRole),
}

impl VmActor {
    /// Starts sending the run to another host, if a migration has been ordered and the run is ready
    /// for it.
    pub(super) fn consider_sending(&mut self, context: &mut Context<Self>) {
        let is_new = |role: &MigrationRole| {
            role.side == MigrationSide::Source
                && self.migrated.is_none_or(|last| last < role.order.number)
        };
        if matches!(self.state, LifecycleState::Running { stopping: Stopping::No, .. })
            && self
                .applied_orders
                .migration
                .as_ref()
                .is_some_and(|directive| is_new(&directive.part))
        {
            self.event(LifecycleEvent::Migrating(MigrationEvent::Ordered), context);
        }
    }

    pub(super) fn send(&mut self, context: &mut Context<Self>) {
        let Some(MigrationDirective { part: role, passages: channels, twins: mirrors }) =
            self.applied_orders.migration.clone()
        else {
            return;
        };
        if let Some(resume_retry) = self.resume_retry.take() {
            context.cancel_future(resume_retry);
        }
        let sending = Sending {
            channels,
            abort_conditions: self.begin_migration(&role),
            requests: self.requests.clone(),
            started_at: self.started_at.unwrap_or_else(berth_node_base::clock::now),
            log_credit: self.log_credit,
            buffer: self.buffer.clone(),
            is_handing_over: self.is_handing_over.clone(),
            mirrors,
            facts: self.facts.clone(),
        };
        let mut participant = MigrationParticipant::new(
            self.settings.clone(),
            role,
            self.machine.borrow().clone(),
            self.orders_receiver.clone(),
            SwitchOver::new(self.networks.run_directory()),
        );
        // Stop syslog forwarding and save its offset first. The host that owns the run after the
        // migration resumes from that offset.
        let stopped = self.stop_forwarding();
        let resolve = async move {
            stopped.await;
            (participant.settle(CopyWork::Send(sending)).await, participant)
        };
        context.spawn(resolve.into_actor(self).map(|(outcome, participant), actor, context| {
            if !actor.report_outcome(outcome, &participant, context) {
                return actor.event(LifecycleEvent::Migrating(MigrationEvent::Moved), context);
            }
            actor.request(GuestLinkRequest::Stay, context);
            if actor.is_handing_over.swap(false, Ordering::Relaxed) {
                actor.granted_credit = 0;
                actor.grant_credit(context);
            }
            actor.resumes_here(&participant, context);
            actor.forward_output();
            actor.event(LifecycleEvent::Migrating(MigrationEvent::Stayed), context);
        }));
    }

    /// Resolves a pending migration, then reports the run's previous state to the lifecycle.
    pub(super) fn resolve_pending_migration(
        &mut self,
        pending: PendingMigration,
        context: &mut Context<Self>,
    ) {
        let (role, work) = match pending {
            PendingMigration::Ordered(MigrationDirective {
                part: role,
                passages: channels,
                twins: mirrors,
            }) => {
                let (abort_conditions, hypervisor) =
                    (self.begin_migration(&role), self.hypervisor.clone());
                (
                    role,
                    CopyWork::Receive(Receiving {
                        channels,
                        abort_conditions,
                        hypervisor,
                        mirrors,
                    }),
                )
            }
            PendingMigration::Inherited(role) => (role, CopyWork::Nothing),
        };
        self.migrated = Some(role.order.number);
        let mut participant = MigrationParticipant::new(
            self.settings.clone(),
            role,
            None,
            self.orders_receiver.clone(),
            SwitchOver::new(self.networks.run_directory()),
        );
        let (hypervisor, plan) = (self.hypervisor.clone(), self.plan.clone());
        let resolve = async move {
            if matches!(work, CopyWork::Nothing) {
                participant.machine = find(hypervisor.as_ref(), &plan).await;
            }
            (participant.settle(work).await, participant)
        };
        context.spawn(resolve.into_actor(self).map(
            |(outcome, participant), actor, context| match (
                actor.report_outcome(outcome, &participant, context),
                participant.machine.clone(),
            ) {
                (false, _) => actor.event(LifecycleEvent::Left(PreviousState::Elsewhere), context),
                (true, None) => actor.find_previous_state(context),
                (true, Some(machine)) => actor.take_over(machine, participant, context),
            },
        ));
    }

    /// Releases the guest link and the NIC socket of a run that has migrated to another host.
    pub(super) fn leave(&mut self) {
        if let Some(link) = self.link.take() {
            link.abort();
        }
        self.queues = None;
        self.networks.unplug(&self.settings.run_directory);
    }

    fn begin_migration(&mut self, role: &MigrationRole) -> AbortConditions {
        let (container, side) = (self.settings.container, role.side.name());
        let order = &role.order;
        tracing::info!(%container, number = %order.number, side, from = %order.from, to = %order.to,
            "migration started");
        self.migrated = Some(order.number);
        self.owner.send_replace(RunOwner::Open);
        self.abort_migration.send_replace(false);
        AbortConditions::new(
            order.clone(),
            self.orders_receiver.clone(),
            self.abort_migration.subscribe(),
        )
    }

    /// Logs and reports the migration's outcome. Returns whether this host owns the run.
    fn report_outcome(
        &mut self,
        outcome: MigrationResult,
        participant: &MigrationParticipant,
        context: &mut Context<Self>,
    ) -> bool {
        let (role, cost, decision) = (&participant.part, participant.cost, outcome.decision);
        let (container, number, side) = (self.settings.container, role.order.number, role.side);
        match decision {
            MigrationDecision::Moved => {
                tracing::info!(%container, %number, side = side.name(),
                    cost.total_ms = cost.total_ms, cost.downtime_ms = cost.downtime_ms,
                    cost.sent_bytes = cost.sent.0,
                    "migration completed");
            }
            MigrationDecision::Stayed => {
                let reason = &outcome.reason;
                tracing::warn!(%container, %number, side = side.name(), reason,
                    "migration aborted; the run stays on the source");
            }
        }
        self.metrics.migration_ended(side.name(), decision.word());
        if decision == MigrationDecision::Moved && participant.link.is_some() {
            self.metrics.migration_took("downtime", cost.downtime_ms as f64 / 1e3);
            self.metrics.migration_took("total", cost.total_ms as f64 / 1e3);
        }
        self.owner.send_replace(role.owner_after(decision));
        self.queue_report(outcome.fact(container, number, cost), context);
        side.keeps(decision)
    }

    /// Takes ownership of a VM that this actor did not launch.
    fn take_over(
        &mut self,
        machine: Arc<dyn RunningVm>,
        participant: MigrationParticipant,
        context: &mut Context<Self>,
    ) {
        self.started_at = records::started_at(&self.settings.run_directory);
        self.log_credit = self.log_credit.max(participant.log_credit);
        self.is_log_credit_known = participant.link.is_some();
        self.vm_launched(machine.clone(), context);
        self.resumes_here(&participant, context);
        if let Some(link) = participant.link {
            if let Some(queues) = &mut self.queues {
                queues.inherited = Some((participant.part.order.number, link));
            }
            // Delay trimming the log, so that clients that were attached on the source host can
            // reconnect here without missing output.
            self.await_late_readers(context);
            self.grant_credit(context);
            self.announce(machine, context);
        }
        self.event(
            LifecycleEvent::Left(PreviousState::Machine { started_at: self.started_at }),
            context,
        );
    }

    fn resumes_here(&mut self, participant: &MigrationParticipant, context: &mut Context<Self>) {
        // The guest's clock may have stopped while the VM was paused.
        self.send_to_guest(guest_link::time(), context);
        let Some(machine) = participant.machine.clone().filter(|_| participant.is_stuck) else {
            return;
        };
        let resume = async move {
            let retry = async {
                while machine.go_on().await.is_err() {
                    tokio::time::sleep(RETRY).await;
                }
            };
            tokio::select! {
                _ = machine.ended() => {}
                () = retry => {}
            }
        };
        self.resume_retry = Some(context.spawn(resume.into_actor(self)));
    }
}

/// Finds a VM that a previous node process left. Retries on errors, because the VM may still be
/// running.
async fn find(hypervisor: &dyn Hypervisor, plan: &LaunchPlan) -> Option<Arc<dyn RunningVm>> {
    loop {
        match hypervisor.adopt(&plan.run_directory, &plan.name()).await {
            Ok(machine) => return machine,
            Err(error) => {
                let container = plan.container;
                tracing::error!(%container, %error,
                    "cannot determine the state of an existing run; will retry");
                tokio::time::sleep(RETRY).await;
            }
        }
    }
}
