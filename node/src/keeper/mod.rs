//! The keeper: a separate process that renews this host's lease on every datastore, freezes runs
//! whose leases are about to expire, and kills fenced runs.
//!
//! ```text
//!  writer thread per datastore: lease, fences ─►┐          ┌─► process: freeze, thaw, kill
//!  survey thread: the runs of this host ───────►├─ decide ─┼─► writers: renewals
//!  link: messages from the node ───────────────►│          ├─► link: status, runs to stop
//!  clock: ten ticks a second ──────────────────►┘          └─► watchdog thread
//! ```
//!
//! The node's side consists of [`crate::keeper_link`], [`admit`] and the records in `disks`.
//!
//! Guarantees:
//! - The keeper works without the node and without any scheduler.
//! - Disk I/O never blocks its clock, and a hung datastore does not block the others.
//! - On shutdown it leaves no run frozen and disarms the watchdog.
//!
//! `crate::witness` reads the leases of other hosts. A dead keeper cannot freeze anything, so the
//! watchdog covers that case.

mod admission;
pub mod decide;
mod disks;
pub mod fences;
mod options;
mod probe_lock;
mod process;
mod service;
mod survey;
pub mod watchdog;
mod writer;

pub use admission::{LaunchPermit, admit, name_host};
pub use disks::mark_exactly_one;
#[doc(hidden)]
pub use disks::mark_exactly_one as guard_from_now_on;
pub use options::{Options, Timers};
pub use service::{FromKeeper, KeeperStatus, NodeHeartbeat, ToKeeper, socket};

use berth_model::availability::witness::Fence;
use berth_node_base::clock::{Millis, since_boot_ms};
use berth_node_base::control::{self, ControlError};
use berth_node_base::state_file::StateFile;
use berth_node_base::validation::OptionsError;
use berth_wire::envelope::Format;
use decide::{
    Activity, HealthChange, Keeper, KeeperDecision, KeeperHealth, KeeperPolicy, KeeperStep,
    LeaseState, NodeState, Renewal, RunId,
};
use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;
use std::sync::mpsc::SyncSender;
use std::thread::JoinHandle;
use std::time::Duration;
use survey::Surveyed;
use tokio::sync::{mpsc, watch};
use watchdog::Watchdog;

#[doc(hidden)]
pub use crate::compat::in_keeper::*;

const TICK: Duration = Duration::from_millis(100);
/// Capacity of the keeper's event channel. Senders wait when it is full.
const EVENTS_CAPACITY: usize = 64;
/// How long a newly started keeper waits for its first lease renewals before it acts on runs. Until
/// then it holds no lease, and would briefly freeze all runs. A keeper with a watchdog does not
/// wait, because the watchdog may be about to reset the host.
const FIRST_RENEWALS_TIMEOUT: Millis = 500;
/// File in the run directory with the lease duration that the node last sent.
const LEASE_SECONDS: StateFile<u32> = StateFile::new("lease-seconds", Format(0x4e06));

/// The reason the keeper cannot run.
#[derive(Debug, thiserror::Error)]
pub enum KeeperError {
    #[error(transparent)]
    Options(#[from] OptionsError),
    #[error(transparent)]
    Control(#[from] ControlError),
    #[error("cannot read the boot id")]
    BootId(#[source] io::Error),
    #[error("cannot start a thread")]
    Thread(#[source] io::Error),
    #[error(
        "cannot open the watchdog {}; check whether another process has it open", path.display())]
    Watchdog {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error(
        "watchdog {} cannot be disarmed, so stopping the keeper would reset the host; load its \
         driver with nowayout=0",
        .0.display()
    )]
    NoWayOut(PathBuf),
}

/// An input to the keeper's main loop.
enum KeeperEvent {
    /// A lease renewal finished. `fences` is `None` if it failed.
    Renewed {
        datastore: usize,
        fences: Option<Vec<Fence>>,
    },
    Surveyed(Surveyed),
    Heartbeat(NodeHeartbeat),
}

/// Runs the keeper until `shutdown` completes and the remaining runs are safe without a keeper.
pub async fn run(options: Options, shutdown: impl Future<Output = ()>) -> Result<(), KeeperError> {
    options.validate()?;
    let listener = control::bind(&socket(&options.run_directory)).await?;
    let (events, mut event_receiver) = mpsc::channel(EVENTS_CAPACITY);
    let mut runtime = KeeperRuntime::start(&options, &events)?;
    let serving = actix_rt::spawn(service::serve(listener, events, runtime.status.subscribe()));
    let mut clock = tokio::time::interval(TICK);
    clock.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Skip);
    tokio::pin!(shutdown);
    let (host, datastores) = (options.host_id, options.datastores.len());
    let watchdog = options.watchdog.as_ref().map(|path| path.display().to_string());
    tracing::info!(%host, datastores, watchdog, "keeper started");
    while !runtime.run_round(since_boot_ms()) {
        tokio::select! {
            () = &mut shutdown, if !runtime.is_stopping => {
                runtime.is_stopping = true;
                runtime.keeper.leave(since_boot_ms());
            }
            _ = clock.tick() => {}
            Some(event) = event_receiver.recv() => runtime.apply_event(event, since_boot_ms()),
        }
    }
    serving.abort();
    // Wait until the aborted server task has ended, so that the keeper's listening socket is
    // released.
    let _ = serving.await;
    if let Some(watchdog) = runtime.watchdog {
        // `disarm` logs its own errors.
        let _ = tokio::task::spawn_blocking(move || watchdog.disarm()).await;
    }
    tracing::info!(
        "keeper stopped; leases that runs depend on are withdrawn, the others will expire"
    );
    Ok(())
}

/// Executes the decisions of [`Keeper`].
struct KeeperRuntime {
    keeper: Keeper,
    datastores: Vec<String>,
    writers: Vec<SyncSender<Renewal>>,
    /// Datastores whose first lease renewal has not finished. The keeper waits for them until
    /// `waits_until` at most.
    awaiting_first_renewal: BTreeSet<usize>,
    waits_until: Millis,
    surveyed: Option<Surveyed>,
    watchdog: Option<Watchdog>,
    lease_seconds: watch::Sender<Option<u32>>,
    status: watch::Sender<KeeperStatus>,
    is_stopping: bool,
}

impl KeeperRuntime {
    fn start(
        options: &Options,
        events: &mpsc::Sender<KeeperEvent>,
    ) -> Result<KeeperRuntime, KeeperError> {
        let boot = berth_node_base::clock::boot_id().map_err(KeeperError::BootId)?;
        let saved_lease_seconds = LEASE_SECONDS.load(&options.run_directory).unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot read the saved lease duration; using the configured one \
                until the node sends it");
            None
        });
        let policy = KeeperPolicy {
            lease_ms: millis(saved_lease_seconds.unwrap_or(options.timers.gone_after)),
            slow_after_ms: millis(options.timers.slow_after),
            node_silent_after_ms: millis(options.timers.node_silent_after),
        };
        let writer = |datastore| writer::start(options, datastore, &boot, events.clone());
        let writers: Vec<_> = options.datastores.iter().map(writer).collect::<Result<_, _>>()?;
        survey::start(options, events.clone())?;
        // Open the watchdog last: opening arms it, and a startup failure after that would reset the
        // host.
        let watchdog = options.watchdog.as_deref().map(Watchdog::open).transpose()?;
        let is_strong = watchdog.as_ref().is_some_and(|watchdog| watchdog.is_strong);
        let now = since_boot_ms();
        Ok(KeeperRuntime {
            keeper: Keeper::new(policy, writers.len(), now),
            datastores: options.datastores.iter().map(|store| store.name.clone()).collect(),
            awaiting_first_renewal: (0..writers.len()).filter(|_| watchdog.is_none()).collect(),
            waits_until: now + FIRST_RENEWALS_TIMEOUT,
            writers,
            surveyed: None,
            watchdog,
            lease_seconds: LEASE_SECONDS.keep(options.run_directory.clone()),
            status: watch::Sender::new(KeeperStatus { is_strong, ..KeeperStatus::default() }),
            is_stopping: false,
        })
    }

    fn apply_event(&mut self, event: KeeperEvent, now: Millis) {
        match event {
            KeeperEvent::Renewed { datastore, fences } => {
                self.awaiting_first_renewal.remove(&datastore);
                self.keeper.renewed(datastore, fences.as_deref(), now);
            }
            KeeperEvent::Surveyed(surveyed) => self.surveyed = Some(surveyed),
            KeeperEvent::Heartbeat(NodeHeartbeat { standing, lease_seconds }) => {
                self.keeper.record_heartbeat(standing, lease_seconds.map(millis), now);
                if lease_seconds.is_some() && *self.lease_seconds.borrow() != lease_seconds {
                    tracing::info!(lease_seconds, "using the cell's lease duration");
                    self.lease_seconds.send_replace(lease_seconds);
                }
            }
        }
    }

    /// Runs one decision round, and returns whether the keeper should exit.
    fn run_round(&mut self, now: Millis) -> bool {
        let renewals = self.keeper.renewals(now);
        let waits = now < self.waits_until;
        let should_exit = match &self.surveyed {
            Some(surveyed) if !waits || self.awaiting_first_renewal.is_empty() => {
                let decision = self.keeper.decide(&surveyed.survey, now);
                self.execute_step(surveyed, decision)
            }
            Some(_) | None => self.is_stopping && !waits,
        };
        for renewal in renewals {
            let datastore = renewal.datastore;
            if self.writers[datastore].try_send(renewal).is_err() {
                self.keeper.renewed(datastore, None, now);
            }
        }
        let leases = self.datastores.iter().cloned().zip(self.keeper.leases(now)).collect();
        let judgement = KeeperHealth { leases, node: Some(self.keeper.node(now)) };
        self.status.send_modify(|status| {
            decide::health_changes(&status.judgement, &judgement).into_iter().for_each(log);
            status.judgement = judgement;
        });
        should_exit
    }

    fn execute_step(&self, surveyed: &Surveyed, decision: KeeperDecision) -> bool {
        // Freeze, thaw or kill all the runs before logging anything, because logging may block on a
        // disk.
        let taken: Vec<_> = (decision.steps.iter())
            .filter_map(|(id, step)| Some((*id, *step, surveyed.processes.get(id)?.apply(*step))))
            .collect();
        if let Some(watchdog) = &self.watchdog {
            watchdog.reset_at(decision.reset_at);
        }
        self.status.send_modify(|status| {
            for (RunId { container, epoch }, step, (is_new, outcome)) in taken {
                match (outcome, step) {
                    (Err(error), _) if is_new || step == KeeperStep::Thaw => {
                        tracing::error!(%container, %epoch, step = step.name(), %error,
                            "cannot freeze, thaw or kill a run");
                    }
                    _ if !is_new => {}
                    (_, KeeperStep::Freeze) => {
                        status.freezes += 1;
                        tracing::error!(%container, %epoch,
                            "froze a run because its lease is about to expire");
                    }
                    (_, KeeperStep::Thaw) => tracing::warn!(%container, %epoch, "thawed a run"),
                    (_, KeeperStep::Kill) => {
                        status.kills += 1;
                        tracing::error!(%container, %epoch,
                            "killed a run that is fenced, or has no \
                            valid lease while the keeper stops");
                    }
                }
            }
            for fence in &decision.obeyed {
                status.obeyed += 1;
                tracing::warn!(%fence, "fence applied");
            }
            let runs = surveyed.survey.runs.iter();
            status.frozen = runs.filter(|run| run.activity == Activity::Frozen).count() as u64;
            status.stops = decision.stops;
        });
        decision.over
    }
}

fn log(change: HealthChange) {
    match change {
        HealthChange::Lease { datastore, state: LeaseState::Starting } => {
            tracing::debug!(datastore, "acquiring the lease");
        }
        HealthChange::Lease { datastore, state: LeaseState::Kept } => {
            tracing::info!(datastore, "lease is held");
        }
        HealthChange::Lease { datastore, state: LeaseState::Slow } => {
            tracing::warn!(datastore, "lease renewal is slow");
        }
        HealthChange::Lease { datastore, state: LeaseState::Gone } => {
            tracing::error!(datastore, "lease is lost");
        }
        HealthChange::Node(NodeState::Alive) => tracing::info!("node is responsive"),
        HealthChange::Node(NodeState::Silent) => tracing::warn!("node is unresponsive"),
    }
}

fn millis(seconds: u32) -> Millis {
    Millis::from(seconds) * 1000
}

fn thread(name: &str, work: impl FnOnce() + Send + 'static) -> Result<JoinHandle<()>, KeeperError> {
    std::thread::Builder::new().name(name.to_owned()).spawn(work).map_err(KeeperError::Thread)
}

#[cfg(test)]
mod tests;
