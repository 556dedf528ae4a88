//! Tracks runs that migrate to and from this host, and reports the outcomes.
//!
//! Guarantees:
//! - A run that migrated away is forgotten only when nothing of it remains here, so it can return
//!   at once.
//! - Streams that request such a run are redirected to its new host.

use super::prior_run::{RunQuery, settings_of};
use super::{Agent, TICK};
use crate::assignment_diff::migrations::{
    LocalMigration, LocalMigrationStage, MigrationDiffStep, diff, migration_of,
};
use crate::assignment_diff::{LocalVm, StopSent};
use crate::vm::migration::{self, MigrationDirective, MigrationRole, MigrationSide, RunOwner};
use crate::vm::{self, VmHandle, VmPhase};
use crate::volumes::mirror_copy;
use actix::{ActorFutureExt as _, AsyncContext as _, Context, WrapFuture as _};
use berth_model::assignment::{VmOrder, Want};
use berth_model::migration::MigrationNumber;
use berth_model::{ContainerId, Fact};

impl Agent {
    /// Executes the pending migration steps, and returns whether there were any.
    pub(super) fn settle_migrations(&mut self, context: &mut Context<Self>) -> bool {
        let Some(assignment) = self.assignment.clone() else { return false };
        let steps = diff(&self.local, &self.migrations, Some(&assignment));
        for (container, step) in &steps {
            if let Some(name) = step.name() {
                self.services.metrics.step_taken(name);
            }
            let order = assignment.vms.get(container);
            let ordered = order.and_then(|order| Some((order, migration_of(order)?.number)));
            let Some((order, number)) = ordered else {
                self.migrations.remove(container);
                self.outcomes.remove(container);
                continue;
            };
            let stage = match step {
                MigrationDiffStep::Receive => {
                    if let Err(reason) = self.receive(*container, order) {
                        let reason =
                            format!("the target cannot receive the container VM: {reason}");
                        self.give_up(*container, order, number, reason, context);
                    }
                    LocalMigrationStage::Open
                }
                MigrationDiffStep::Settle => {
                    let reason = "the run has ended or is not on the expected host".to_owned();
                    self.give_up(*container, order, number, reason, context);
                    LocalMigrationStage::Open
                }
                MigrationDiffStep::Report | MigrationDiffStep::Forget => {
                    self.unsent.extend(self.outcomes.get(container).cloned());
                    LocalMigrationStage::Settled { told: true }
                }
            };
            self.migrations.insert(*container, LocalMigration { number, stage });
        }
        !steps.is_empty()
    }

    /// Returns the instructions for this host's side of a migration, or `None` unless `order` is to
    /// send or receive the run.
    pub(super) fn migration(&self, order: &VmOrder) -> Option<MigrationDirective> {
        let side = if is_received(order) { MigrationSide::Target } else { MigrationSide::Source };
        let (Want::Send { run, order } | Want::Receive { run, order }) = &order.want else {
            return None;
        };
        let mirrors = mirror_copy::of(&self.services.datastores.borrow(), &run.spec, &order.copies);
        let role = MigrationRole { side, order: (**order).clone() };
        Some(MigrationDirective {
            part: role,
            passages: self.services.passages.clone(),
            twins: mirrors,
        })
    }

    /// Records `fact`, the outcome of a migration, when it is reported to the cell.
    pub(super) fn migrated(
        &mut self,
        container: ContainerId,
        number: MigrationNumber,
        fact: &Fact,
        context: &mut Context<Self>,
    ) {
        // A run adopted after a node restart reports its last migration, however old. Ignore the
        // outcome if a newer migration is known.
        if self.migrations.get(&container).is_none_or(|known| known.number <= number) {
            let stage = LocalMigrationStage::Settled { told: true };
            self.migrations.insert(container, LocalMigration { number, stage });
            self.outcomes.insert(container, fact.clone());
        }
        self.changes.send_modify(|count| *count += 1);
        let Some(mut phase) =
            self.runs.get(&container).filter(|run| has_left(run)).map(VmHandle::phase)
        else {
            return;
        };
        // An error means that the run's actor has already stopped.
        let cleaned = async move { phase.wait_for(|phase| *phase == VmPhase::Ended).await.is_ok() };
        context.spawn(cleaned.into_actor(self).map(move |_, actor, context| {
            actor.finish_departure(container);
            actor.settle(context);
        }));
    }

    fn finish_departure(&mut self, container: ContainerId) {
        let has_ended = |run: &VmHandle| has_left(run) && *run.phase().borrow() == VmPhase::Ended;
        if self.runs.get(&container).is_some_and(has_ended) {
            self.departed.extend(self.runs.remove_entry(&container));
            self.forget(container);
        }
    }

    fn receive(&mut self, container: ContainerId, order: &VmOrder) -> Result<(), String> {
        let (Want::Receive { run, .. }, Some(migration)) = (&order.want, self.migration(order))
        else {
            return Err("the assignment has no such migration".to_owned());
        };
        let (reached, epoch) = (self.services.datastores.borrow().clone(), order.epoch);
        let query =
            RunQuery { container, epoch, datastore: order.datastore, order: (**run).clone() };
        let settings = settings_of(&reached, &self.services.run_directory, query)?;

        let (hypervisor, facts) = (self.services.hypervisor.clone(), self.facts.clone());
        let (networks, metrics) =
            (self.services.networks.clone(), self.services.vm_metrics.clone());
        let bases = Default::default();
        let handle = vm::receive(settings, migration, bases, hypervisor, networks, facts, metrics);
        self.local.insert(container, LocalVm::Run { epoch, ending: StopSent::NotAsked });
        self.exit_facts.remove(&container);
        self.apply_order(&container, &handle);
        self.register_run(container, epoch, handle);
        Ok(())
    }

    fn give_up(
        &mut self,
        container: ContainerId,
        order: &VmOrder,
        number: MigrationNumber,
        reason: String,
        context: &mut Context<Self>,
    ) {
        let datastore = self.services.datastores.borrow().get(&order.datastore).cloned();
        // If the datastore is unreachable, this host can be sure that the VM stayed on the source
        // only if it is the target and the migration copies no disks. A target that received disk
        // copies may have run the VM on them, which only its record beside those disks would show.
        let is_sure_to_stay =
            is_received(order) && migration_of(order).is_some_and(|one| one.copies.is_empty());
        let settle = async move {
            let settled = match datastore {
                Some(datastore) => {
                    let directory = datastore.container(container);
                    migration::settle_without_run(directory, container, number, reason).await
                }
                // Only this host, the target, could have committed the migration. It did not, so
                // the VM stayed on the source host.
                None if is_sure_to_stay => Ok(Fact::VmStayed { container, number, reason }),
                None => Err(std::io::Error::other("the container VM's datastore is unreachable")),
            };
            if let Err(error) = &settled {
                let container = container.short();
                tracing::warn!(container, %number, %error,
                    "cannot record the outcome of a migration; will retry");
                tokio::time::sleep(TICK).await;
            }
            settled
        };
        context.spawn(settle.into_actor(self).map(move |settled, actor, context| match settled {
            Ok(fact) => actor.observed(fact, context),
            Err(_) => {
                if actor.migrations.get(&container)
                    == Some(&LocalMigration { number, stage: LocalMigrationStage::Open })
                {
                    actor.migrations.remove(&container);
                }
                actor.settle(context);
            }
        }));
    }
}

fn is_received(order: &VmOrder) -> bool {
    matches!(order.want, Want::Receive { .. })
}

fn has_left(run: &VmHandle) -> bool {
    matches!(run.owner(), RunOwner::At(_))
}
