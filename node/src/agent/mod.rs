//! The agent: the actor that owns every container VM of this host.
//!
//! ```text
//!  session ─ Obey ─► assignment ┐                         ┌─► vm::start, stop, kill
//!  VMs ───── facts ─► local ────┴─► assignment_diff ─ steps ─► discard
//!     └────► session (reports)                            └─► facts again
//!  streams ─ Locate ─► a run's output directory and handle
//! ```
//!
//! | module | purpose |
//! |---|---|
//! | `look` | checks whether a run was started before |
//! | `reports` | queues facts for the session |
//! | `roll` | answers the roll call of a restored cell |
//! | `migrations` | tracks incoming and outgoing runs |
//! | `discard` | deletes the files of a removed container VM |
//! | `locate`, `runs` | look up one run, or list all |
//! | `visit` | boots VMs for offline inspection |
//!
//! Guarantees:
//! - The agent executes the steps of `assignment_diff` and nothing else.
//! - No fact is lost between a VM and the session.
//! - After a restart, it adopts all running VMs before it applies an assignment.
//!
//! It makes no decisions and never waits for a disk. Blocking work runs elsewhere and returns its
//! result as a message.

mod discard;
mod locate;
mod look;
mod migrations;
mod reports;
mod roll;
mod runs;
mod visit;

pub use discard::sweep;
pub use locate::{Locate, Located};
pub use reports::Introduce;
pub use runs::ListRuns;
pub use visit::{NoVisit, Visit, Visitor};

use crate::assignment_diff::migrations::Known;
use crate::assignment_diff::{Ending, Local, Step, diff};
use crate::mailbox::{Mailbox, Posted};
use crate::networks::Networks;
use crate::session::{Orders, Report};
use crate::vm::migration::Passages;
use crate::vm::{self, Phase, VmFacts, VmHandle};
use crate::vm_settings::VmSettings;
use crate::volumes;
use actix::{Actor, Addr, AsyncContext as _, Context, Handler};
use berth_metrics::node::NodeMetrics;
use berth_metrics::vm::VmMetrics;
use berth_model::assignment::{Assignment, Want};
use berth_model::{ContainerId, DatastoreId, Epoch, Fact};
use berth_node_datastore::ReachedReader;
use berth_node_hypervisor::Hypervisor;
use look::{Look, Wanted};
use std::collections::{BTreeMap, VecDeque};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, watch};

const MAILBOX: usize = 1024;
/// Facts on their way from the VMs; a VM that finds it full waits, and nothing is lost.
const FACTS: usize = 1024;
/// What failed is tried again, and what was not taken is sent again, at each beat.
const BEAT: Duration = Duration::from_secs(1);

/// The parts of the node that the agent depends on.
pub struct Surroundings {
    pub run_directory: PathBuf,
    pub datastores: ReachedReader,
    pub hypervisor: Arc<dyn Hypervisor>,
    pub networks: Networks,
    pub passages: Passages,
    pub vm_metrics: VmMetrics,
    pub metrics: NodeMetrics,
}

pub struct Agent {
    around: Surroundings,
    session: Option<Mailbox<Report>>,
    facts: VmFacts,
    /// Of this session; none before its first.
    assignment: Option<Arc<Assignment>>,
    local: BTreeMap<ContainerId, Local>,
    runs: BTreeMap<ContainerId, VmHandle>,
    /// How each ended run ended, as it was told.
    ends: BTreeMap<ContainerId, Fact>,
    migrations: BTreeMap<ContainerId, Known>,
    /// Of those that are settled, as it was told.
    outcomes: BTreeMap<ContainerId, Fact>,
    /// Runs that are other hosts', for as long as their places are remembered.
    departed: BTreeMap<ContainerId, VmHandle>,
    places: BTreeMap<ContainerId, (Epoch, PathBuf)>,
    forgotten: VecDeque<ContainerId>,
    /// Machines in which errands are done while their container VM does not run.
    visits: BTreeMap<ContainerId, visit::Open>,
    /// Discards that failed, to be tried again.
    undiscarded: BTreeMap<ContainerId, DatastoreId>,
    unsent: Vec<Fact>,
    /// How many lost runs hold `unsent` back.
    holds: usize,
    /// The cell is to be told of all that runs here.
    roll_called: bool,
    /// Rises whenever [`Locate`] may answer otherwise.
    changes: watch::Sender<u64>,
}

impl Agent {
    /// Starts on the current arbiter and adopts `left`, the runs that an earlier node process left.
    pub fn start(
        around: Surroundings,
        mut left: Vec<VmSettings>,
    ) -> (Addr<Agent>, watch::Receiver<u64>) {
        // The newest epoch of a container is adopted last, and is its run.
        left.sort_by_key(|settings| (settings.container, settings.epoch));
        let (changes, changed) = watch::channel(0);
        let agent = Agent::create(|context| {
            context.set_mailbox_capacity(MAILBOX);
            let (facts, incoming) = mpsc::channel(FACTS);
            context.add_stream(futures_util::stream::unfold(incoming, |mut incoming| async {
                incoming.recv().await.map(|fact| (fact, incoming))
            }));
            let mut agent = Agent {
                around,
                session: None,
                facts,
                assignment: None,
                local: BTreeMap::new(),
                runs: BTreeMap::new(),
                ends: BTreeMap::new(),
                migrations: BTreeMap::new(),
                outcomes: BTreeMap::new(),
                departed: BTreeMap::new(),
                places: BTreeMap::new(),
                forgotten: VecDeque::new(),
                visits: BTreeMap::new(),
                undiscarded: BTreeMap::new(),
                unsent: Vec::new(),
                holds: 0,
                roll_called: false,
                changes,
            };
            left.into_iter().for_each(|settings| agent.adopt(settings));
            agent
        });
        (agent, changed)
    }

    fn adopt(&mut self, settings: VmSettings) {
        if settings.visits.is_some() {
            return self.end_left_visit(settings);
        }
        let (container, epoch) = (settings.container, settings.epoch);
        tracing::info!(container = container.short(), epoch = epoch.0, "adopted an existing run");
        let (hypervisor, facts) = (self.around.hypervisor.clone(), self.facts.clone());
        let (networks, metrics) = (self.around.networks.clone(), self.around.vm_metrics.clone());
        let handle = vm::adopt(settings, hypervisor, networks, facts, metrics);
        if let Some(older) = self.runs.remove(&container) {
            older.kill();
            let_go(older);
        }
        self.local.insert(container, Local::Run { epoch, ending: Ending::Adopted });
        self.hold(container, epoch, handle);
    }

    fn hold(&mut self, container: ContainerId, epoch: Epoch, handle: VmHandle) {
        let directory = handle.settings().directory.clone();
        self.places.insert(container, (epoch, directory));
        self.runs.insert(container, handle);
        self.departed.remove(&container);
        self.changes.send_modify(|count| *count += 1);
    }

    /// Until nothing is left to do now. What is found out elsewhere comes back and settles again.
    fn settle(&mut self, context: &mut Context<Self>) {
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
                    self.around.metrics.step_taken(name);
                }
                self.carry_out(step, context);
            }
        }
        self.send();
    }

    fn carry_out(&mut self, step: Step, context: &mut Context<Self>) {
        match step {
            Step::Start { container, epoch, datastore, order } => {
                let run = Local::Run { epoch, ending: Ending::NotAsked };
                self.local.insert(container, run);
                self.ends.remove(&container);
                self.look(Wanted { container, epoch, datastore, order: *order }, context);
            }
            Step::Stop { container, order } => {
                self.say(container, Ending::Stopping(order));
            }
            Step::Freeze { container, frozen } => {
                self.say(container, if frozen { Ending::Frozen } else { Ending::NotAsked });
                // `NotAsked` by itself says nothing.
                if let Some(handle) = self.runs.get(&container).filter(|_| !frozen) {
                    handle.freeze(false);
                }
            }
            Step::Kill { container } => self.say(container, Ending::Killed),
            Step::Discard { container, datastore } => {
                self.local.insert(container, Local::Discarding);
                self.departed.remove(&container);
                self.discard(container, datastore, context);
            }
            Step::ReportExit { container, epoch } => {
                self.local.insert(container, Local::Ended { epoch, told: true });
                self.unsent.extend(self.ends.get(&container).cloned());
            }
            Step::ReportDiscarded { container } => {
                self.local.insert(container, Local::Discarded { told: true });
                self.unsent.push(Fact::Discarded { container });
            }
            Step::Forget { container } => self.forget(container),
        }
    }

    /// It may have been given other limits, other networks or larger volumes since it was started, or while it
    /// was looked for.
    fn limit(&self, container: &ContainerId, handle: &VmHandle) {
        let assignment = self.assignment.as_ref();
        let Some(order) = assignment.and_then(|all| all.vms.get(container)) else { return };
        if order.epoch != handle.settings().epoch {
            return;
        }
        handle.migrate(self.migration(order));
        if !matches!(order.want, Want::Receive { .. } | Want::Discard) {
            handle.is_ours(true);
        }
        match &order.want {
            Want::Run(run) | Want::Pause(run) | Want::Receive { run, .. } => {
                handle.limit(run.spec.limits());
                handle.weigh(run.spec.demand.shares);
                if let Some(attachments) = run.spec.network.attachments() {
                    handle.attach(attachments);
                }
                // Of a datastore that is out of reach the next assignment tells again.
                if let Ok(disks) = volumes::disks(&self.around.datastores.borrow(), &run.spec) {
                    handle.grow(disks);
                }
            }
            // No disk grows under a machine that is sent.
            Want::Send { .. } | Want::Stop { .. } | Want::Discard => {}
        }
    }

    fn say(&mut self, container: ContainerId, said: Ending) {
        if let Some(Local::Run { ending, .. }) = self.local.get_mut(&container) {
            *ending = said;
        }
        // A run that is still looked for hears of it when it is found.
        if let Some(handle) = self.runs.get(&container) {
            end(handle, said);
        }
    }

    fn looked(
        &mut self,
        container: ContainerId,
        epoch: Epoch,
        look: Look,
        context: &mut Context<Self>,
    ) {
        let Some(Local::Run { epoch: current, ending }) = self.local.get(&container).cloned()
        else {
            return;
        };
        if current != epoch {
            return;
        }
        let (hypervisor, facts) = (self.around.hypervisor.clone(), self.facts.clone());
        let (networks, metrics) = (self.around.networks.clone(), self.around.vm_metrics.clone());
        let handle = match look {
            Look::Fresh(_) if ending == Ending::Killed => {
                // Nobody wants it any more, and it never was.
                self.local.remove(&container);
                return self.settle(context);
            }
            Look::Fresh(settings) => vm::start(*settings, hypervisor, networks, facts, metrics),
            Look::Traces(settings) => vm::adopt(*settings, hypervisor, networks, facts, metrics),
            Look::Impossible(reason) => return self.failed(container, epoch, reason, context),
        };
        end(&handle, ending);
        self.limit(&container, &handle);
        self.hold(container, epoch, handle);
        self.settle(context);
    }

    fn beat(&mut self, context: &mut Context<Self>) {
        for (container, datastore) in std::mem::take(&mut self.undiscarded) {
            self.discard(container, datastore, context);
        }
        self.answer_roll();
        self.send();
    }
}

/// Holds a run that is coming to its end until nothing of it is left: its actor stops with its last
/// handle.
fn let_go(handle: VmHandle) {
    actix_rt::spawn(async move {
        // An error means that the actor has stopped already.
        let _ = handle.phase().wait_for(|phase| *phase == Phase::Ended).await;
    });
}

fn end(handle: &VmHandle, ending: Ending) {
    match ending {
        Ending::NotAsked | Ending::Adopted => {}
        Ending::Frozen => handle.freeze(true),
        Ending::Stopping(order) => handle.stop(order),
        Ending::Killed => handle.kill(),
    }
}

impl Actor for Agent {
    type Context = Context<Self>;

    fn started(&mut self, context: &mut Self::Context) {
        context.run_interval(BEAT, Self::beat);
    }
}

impl Handler<Posted<Orders>> for Agent {
    type Result = ();

    fn handle(&mut self, posted: Posted<Orders>, context: &mut Self::Context) {
        match posted.take() {
            Orders::SessionLost => self.assignment = None,
            Orders::AnswerRoll => {
                self.assignment = None;
                self.roll_called = true;
                // The cell has forgotten what it ordered.
                self.runs.values().for_each(|run| run.migrate(None));
                self.runs.values().for_each(|run| run.is_ours(false));
                self.answer_roll();
                self.send();
            }
            Orders::Obey { assignment, first } => {
                if first {
                    self.tell_anew();
                }
                self.assignment = Some(assignment);
                self.runs.iter().for_each(|(container, handle)| self.limit(container, handle));
                self.settle(context);
            }
        }
    }
}

#[cfg(test)]
mod tests;
