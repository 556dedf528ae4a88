//! The agent: the actor that owns every container VM of this host.
//!
//! ```text
//!  session ─ AgentOrders ─► assignment ┐                           ┌─► vm::start, stop, kill
//!  VMs ───── facts ───────► local ─────┴─► assignment_diff ─ steps ┼─► discard
//!     └────► session (reports)                                     └─► facts again
//!  streams ─ Locate ─► a run's output directory and handle
//! ```
//!
//! | module | purpose |
//! |---|---|
//! | `prior_run` | checks whether a run was started before |
//! | `reports` | queues facts for the session |
//! | `roll_call` | answers the roll call of a restored cell |
//! | `migrations` | tracks incoming and outgoing runs |
//! | `discard` | deletes the files of a removed container VM |
//! | `locate`, `runs` | look up one run, or list all |
//! | `inspection` | boots VMs for offline inspection |
//!
//! Guarantees:
//! - The agent executes the steps of `assignment_diff` and nothing else.
//! - No fact is lost between a VM and the session.
//! - After a restart, it adopts all running VMs before it applies an assignment.
//!
//! It makes no decisions and never waits for a disk. Blocking work runs elsewhere and returns its
//! result as a message.

mod discard;
mod inspection;
mod locate;
mod migrations;
mod prior_run;
mod reports;
mod roll_call;
mod runs;

pub use discard::sweep;
pub use inspection::{InspectVm, InspectionError, InspectionGuard};
pub use locate::{Locate, Located};
pub use reports::SetReportSink;
pub use runs::ListRuns;

use crate::assignment_diff::migrations::LocalMigration;
use crate::assignment_diff::{DiffStep, LocalVm, StopSent, diff};
use crate::mailbox::{Mailbox, Posted};
use crate::networks::Networks;
use crate::session::{AgentOrders, Report};
use crate::vm::migration::MigrationChannels;
use crate::vm::{self, VmFacts, VmHandle, VmPhase};
use crate::vm_settings::VmSettings;
use crate::volumes;
use actix::{Actor, Addr, AsyncContext as _, Context, Handler};
use berth_metrics::node::NodeMetrics;
use berth_metrics::vm::VmMetrics;
use berth_model::assignment::{Assignment, Want};
use berth_model::secret::Deliveries;
use berth_model::{ContainerId, DatastoreId, Epoch, Fact};
use berth_node_datastore::ReachedReader;
use berth_node_hypervisor::Hypervisor;
use prior_run::{PriorRun, RunQuery};
use std::collections::{BTreeMap, VecDeque};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, watch};

#[doc(hidden)]
pub use crate::compat::in_agent::*;

const MAILBOX: usize = 1024;
/// Capacity of the channel on which VMs send facts (events such as a start or exit) to the agent. A
/// VM waits when the channel is full, so no fact is lost.
const FACTS_CAPACITY: usize = 1024;
/// Interval at which the agent retries failed operations and tries again to send its queued reports
/// to the session.
const TICK: Duration = Duration::from_secs(1);

/// The parts of the node that the agent depends on.
pub struct AgentContext {
    pub run_directory: PathBuf,
    pub datastores: ReachedReader,
    pub hypervisor: Arc<dyn Hypervisor>,
    pub networks: Networks,
    /// Live migration channels that are waiting for the node's stream thread to connect them to the
    /// other host.
    pub passages: MigrationChannels,
    pub vm_metrics: VmMetrics,
    pub metrics: NodeMetrics,
}

pub struct Agent {
    services: AgentContext,
    session: Option<Mailbox<Report>>,
    facts: VmFacts,
    /// The assignment (list of VMs to run) received in the current session with the leader. `None`
    /// until the first one arrives.
    assignment: Option<Arc<Assignment>>,
    /// The secrets and configs of the assignment. They are never written to a file.
    secrets: Deliveries,
    local: BTreeMap<ContainerId, LocalVm>,
    runs: BTreeMap<ContainerId, VmHandle>,
    /// The exit that was reported for each ended run, kept so that it can be reported again.
    exit_facts: BTreeMap<ContainerId, Fact>,
    migrations: BTreeMap<ContainerId, LocalMigration>,
    /// The outcome that was reported for each container's finished migration, kept so that it can
    /// be reported again.
    outcomes: BTreeMap<ContainerId, Fact>,
    /// Handles of runs that migrated to other hosts. A handle is kept as long as its container has
    /// an entry in `locations`.
    departed: BTreeMap<ContainerId, VmHandle>,
    locations: BTreeMap<ContainerId, (Epoch, PathBuf)>,
    forgotten: VecDeque<ContainerId>,
    /// The VMs that serve guest operations for stopped container VMs.
    inspections: BTreeMap<ContainerId, inspection::InspectionVm>,
    /// Container directories whose deletion failed and will be retried.
    failed_discards: BTreeMap<ContainerId, DatastoreId>,
    /// The order under which each `Discarded` container's directory was deleted.
    discard_orders: BTreeMap<ContainerId, berth_model::VmOrder>,
    unsent: Vec<Fact>,
    /// Number of runs recently found to have ended with a host failure. While it is nonzero, the
    /// reports in `unsent` are held back, so that these exits reach the leader in one batch.
    report_delays: usize,
    /// Whether the cell is waiting for a report of all runs on this host.
    roll_call_pending: bool,
    /// Incremented whenever the result of [`Locate`] may have changed.
    changes: watch::Sender<u64>,
}

impl Agent {
    /// Starts the agent on the current arbiter, and adopts the `existing` runs of a previous node
    /// process.
    pub fn start(
        services: AgentContext,
        mut existing: Vec<VmSettings>,
    ) -> (Addr<Agent>, watch::Receiver<u64>) {
        // Adopt a container's newest epoch last, so that it becomes the current run.
        existing.sort_by_key(|settings| (settings.container, settings.epoch));
        let (changes, changed) = watch::channel(0);
        let agent = Agent::create(|context| {
            context.set_mailbox_capacity(MAILBOX);
            let (facts, incoming) = mpsc::channel(FACTS_CAPACITY);
            context.add_stream(futures_util::stream::unfold(incoming, |mut incoming| async {
                incoming.recv().await.map(|fact| (fact, incoming))
            }));
            let mut agent = Agent {
                services,
                session: None,
                facts,
                assignment: None,
                secrets: Deliveries::new(),
                local: BTreeMap::new(),
                runs: BTreeMap::new(),
                exit_facts: BTreeMap::new(),
                migrations: BTreeMap::new(),
                outcomes: BTreeMap::new(),
                departed: BTreeMap::new(),
                locations: BTreeMap::new(),
                forgotten: VecDeque::new(),
                inspections: BTreeMap::new(),
                failed_discards: BTreeMap::new(),
                discard_orders: BTreeMap::new(),
                unsent: Vec::new(),
                report_delays: 0,
                roll_call_pending: false,
                changes,
            };
            existing.into_iter().for_each(|settings| agent.adopt(settings));
            agent
        });
        (agent, changed)
    }

    fn adopt(&mut self, settings: VmSettings) {
        if settings.visits.is_some() {
            return self.end_orphaned_inspection(settings);
        }
        let (container, epoch) = (settings.container, settings.epoch);
        tracing::info!(container = container.short(), epoch = epoch.0, "adopted an existing run");
        let (hypervisor, facts) = (self.services.hypervisor.clone(), self.facts.clone());
        let (networks, metrics) =
            (self.services.networks.clone(), self.services.vm_metrics.clone());
        let handle = vm::adopt(settings, hypervisor, networks, facts, metrics);
        if let Some(older) = self.runs.remove(&container) {
            older.kill();
            hold_until_ended(older);
        }
        self.local.insert(container, LocalVm::Run { epoch, ending: StopSent::Adopted });
        self.register_run(container, epoch, handle);
    }

    fn register_run(&mut self, container: ContainerId, epoch: Epoch, handle: VmHandle) {
        let directory = handle.settings().directory.clone();
        self.locations.insert(container, (epoch, directory));
        self.runs.insert(container, handle);
        self.departed.remove(&container);
        self.changes.send_modify(|count| *count += 1);
    }

    /// Executes the steps that bring the local runs in line with the assignment, until none remain.
    /// Background work calls this again when it completes.
    fn settle(&mut self, context: &mut Context<Self>) {
        self.forget_other_discards();
        loop {
            if self.settle_migrations(context) {
                continue;
            }
            let steps = diff(&self.local, self.assignment.as_deref());
            if steps.is_empty() {
                break;
            }
            for step in steps {
                if let Some(name) = step.name() {
                    self.services.metrics.step_taken(name);
                }
                self.execute_step(step, context);
            }
        }
        self.send();
    }

    fn execute_step(&mut self, step: DiffStep, context: &mut Context<Self>) {
        match step {
            DiffStep::Start { container, epoch, datastore, order } => {
                let run = LocalVm::Run { epoch, ending: StopSent::NotAsked };
                self.local.insert(container, run);
                self.exit_facts.remove(&container);
                self.check_prior_run(
                    RunQuery { container, epoch, datastore, order: *order },
                    context,
                );
            }
            DiffStep::Stop { container, order } => {
                self.send_stop(container, StopSent::Stopping(order));
            }
            DiffStep::Freeze { container, frozen } => {
                self.send_stop(
                    container,
                    if frozen { StopSent::Frozen } else { StopSent::NotAsked },
                );
                // To thaw, call the VM directly: `send_stop` with `StopSent::NotAsked` above sent
                // nothing to it.
                if let Some(handle) = self.runs.get(&container).filter(|_| !frozen) {
                    handle.freeze(false);
                }
            }
            DiffStep::Kill { container } => self.send_stop(container, StopSent::Killed),
            DiffStep::Discard { container, datastore } => {
                self.local.insert(container, LocalVm::Discarding);
                self.departed.remove(&container);
                let order = self.assignment.as_ref().and_then(|it| it.vms.get(&container));
                self.discard_orders.extend(order.map(|order| (container, order.clone())));
                self.discard(container, datastore, context);
            }
            DiffStep::ReportExit { container, epoch } => {
                self.local.insert(container, LocalVm::Ended { epoch, told: true });
                self.unsent.extend(self.exit_facts.get(&container).cloned());
            }
            DiffStep::ReportDiscarded { container } => {
                self.local.insert(container, LocalVm::Discarded { told: true });
                self.unsent.push(Fact::Discarded { container });
            }
            DiffStep::Forget { container } => self.forget(container),
        }
    }

    /// Passes a run's entry in the current assignment on to its VM. The limits, networks or volume
    /// sizes may have changed since the run started, or while the agent checked whether it had been
    /// started before.
    fn apply_order(&self, container: &ContainerId, handle: &VmHandle) {
        let assignment = self.assignment.as_ref();
        let Some(order) = assignment.and_then(|all| all.vms.get(container)) else { return };
        if order.epoch != handle.settings().epoch {
            return;
        }
        handle.provide_secrets(&self.secrets);
        handle.migrate(self.migration(order));
        if !matches!(order.want, Want::Receive { .. } | Want::Discard) {
            handle.set_is_ours(true);
        }
        match &order.want {
            Want::Run(run) | Want::Pause(run) | Want::Receive { run, .. } => {
                handle.limit(run.spec.limits());
                handle.set_cpu_shares(run.spec.demand.shares);
                if let Some(attachments) = run.spec.network.attachments() {
                    handle.attach(attachments);
                }
                // If a datastore is unreachable, the next assignment retries the resize.
                if let Ok(disks) = volumes::disks(&self.services.datastores.borrow(), &run.spec) {
                    handle.grow(disks);
                }
            }
            // Never grow the disks of a VM that is migrating away.
            Want::Send { .. } | Want::Stop { .. } | Want::Discard => {}
        }
    }

    fn send_stop(&mut self, container: ContainerId, stop: StopSent) {
        if let Some(LocalVm::Run { ending, .. }) = self.local.get_mut(&container) {
            *ending = stop;
        }
        // A run has no handle while the agent checks whether it was started before. It then gets
        // the stop order when that check completes.
        if let Some(handle) = self.runs.get(&container) {
            apply_stop(handle, stop);
        }
    }

    fn prior_run_checked(
        &mut self,
        container: ContainerId,
        epoch: Epoch,
        prior_run: PriorRun,
        context: &mut Context<Self>,
    ) {
        let Some(LocalVm::Run { epoch: current, ending }) = self.local.get(&container).cloned()
        else {
            return;
        };
        if current != epoch {
            return;
        }
        let (hypervisor, facts) = (self.services.hypervisor.clone(), self.facts.clone());
        let (networks, metrics) =
            (self.services.networks.clone(), self.services.vm_metrics.clone());
        let handle = match prior_run {
            PriorRun::Fresh(_) if ending == StopSent::Killed => {
                // The run was killed before it ever started.
                self.local.remove(&container);
                return self.settle(context);
            }
            PriorRun::Fresh(settings) => vm::start(*settings, hypervisor, networks, facts, metrics),
            PriorRun::Traces(settings) => {
                vm::adopt(*settings, hypervisor, networks, facts, metrics)
            }
            PriorRun::Impossible(reason) => return self.failed(container, epoch, reason, context),
        };
        apply_stop(&handle, ending);
        self.apply_order(&container, &handle);
        self.register_run(container, epoch, handle);
        self.settle(context);
    }

    fn tick(&mut self, context: &mut Context<Self>) {
        self.retry_discards(context);
        self.answer_roll_call();
        self.send();
    }
}

/// Keeps the handle of a stopping run until the run has ended, because its actor stops when the
/// last handle is dropped.
fn hold_until_ended(handle: VmHandle) {
    actix_rt::spawn(async move {
        // An error means that the actor has stopped already.
        let _ = handle.phase().wait_for(|phase| *phase == VmPhase::Ended).await;
    });
}

fn apply_stop(handle: &VmHandle, ending: StopSent) {
    match ending {
        StopSent::NotAsked | StopSent::Adopted => {}
        StopSent::Frozen => handle.freeze(true),
        StopSent::Stopping(order) => handle.stop(order),
        StopSent::Killed => handle.kill(),
    }
}

impl Actor for Agent {
    type Context = Context<Self>;

    fn started(&mut self, context: &mut Self::Context) {
        context.run_interval(TICK, Self::tick);
    }
}

impl Handler<Posted<AgentOrders>> for Agent {
    type Result = ();

    fn handle(&mut self, posted: Posted<AgentOrders>, context: &mut Self::Context) {
        match posted.take() {
            AgentOrders::SessionLost => self.assignment = None,
            AgentOrders::Secrets(secrets) => self.secrets = secrets,
            AgentOrders::AnswerRoll => {
                self.assignment = None;
                self.roll_call_pending = true;
                // After a restore or recovery, the cell has lost the migration orders that it gave
                // earlier, so clear them on every run.
                self.runs.values().for_each(|run| run.migrate(None));
                self.runs.values().for_each(|run| run.set_is_ours(false));
                self.answer_roll_call();
                self.send();
            }
            AgentOrders::Obey { assignment, first } => {
                if first {
                    self.resend_facts();
                }
                self.assignment = Some(assignment);
                self.runs
                    .iter()
                    .for_each(|(container, handle)| self.apply_order(container, handle));
                self.settle(context);
            }
        }
    }
}

#[cfg(test)]
mod tests;
