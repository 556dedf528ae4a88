//! The actor of one run: receives events, steps the lifecycle and executes its actions.
//!
//! The actor makes no decisions. Each action starts an operation, and each operation ends in an
//! event. The actor's own mailbox is unused. Orders arrive through a watch channel, guest events
//! through a bounded channel, and everything else through futures that the actor spawned.

mod machine;
mod migration;
mod networks;
mod output;
mod reporting;
mod volumes;

pub use migration::PendingMigration;

use super::VmFacts;
use super::dhcp_leases::NicLeases;
use super::guest_link::{self, Queues};
use super::handle::{RunOrders, VmHandle, VmPhase};
use super::lifecycle::{self, LifecycleAction, LifecycleEvent, LifecycleState, OrderEvent, Timer};
use super::migration::RunOwner;
use super::translation::phase_of;
use crate::networks::Networks;
use crate::output::{OutputBuffer, Readers};
use crate::vm_settings::VmSettings;
use actix::prelude::*;
use berth_metrics::vm::VmMetrics;
use berth_model::guest::{ExitStatus, HostToGuest};
use berth_model::migration::MigrationNumber;
use berth_model::{Attachments, Fact, Health, HealthReport, NetworkId, Timestamp};
use berth_node_hypervisor::{BootSlot, Deadlines, Hypervisor, LaunchPlan, RunningVm, StartGuard};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;

/// Queue capacities for requests and stdin chunks to the guest link. Senders wait while a queue is
/// full.
const REQUESTS: usize = 32;
const STDIN_CHUNKS: usize = 4;
/// Interval between checks of the VM's resource usage and of the files that its guest can grow.
const TICK: Duration = Duration::from_secs(10);

pub fn spawn(
    settings: VmSettings,
    hypervisor: Arc<dyn Hypervisor>,
    networks: Networks,
    facts: VmFacts,
    metrics: VmMetrics,
    first: LifecycleEvent,
    pending_migration: Option<PendingMigration>,
) -> VmHandle {
    let settings = Arc::new(settings);
    let (migration, owner) = match &pending_migration {
        Some(PendingMigration::Ordered(migration)) => (Some(migration.clone()), RunOwner::Open),
        Some(PendingMigration::Inherited(_)) => (None, RunOwner::Open),
        None => (None, RunOwner::Here),
    };
    let (orders, orders_receiver) = watch::channel(RunOrders { migration, ..RunOrders::default() });
    let owner = watch::Sender::new(owner);
    let (requests, requests_end) = mpsc::channel(REQUESTS);
    let (stdin, stdin_end) = mpsc::channel(STDIN_CHUNKS);
    let adopted = first == LifecycleEvent::Adopt;
    let (phase, phase_end) =
        watch::channel(if adopted { VmPhase::Adopting } else { VmPhase::Preparing });
    let (frozen, frozen_end) = watch::channel(false);
    let disk_error = watch::Sender::new(false);
    let (attached, attached_end) = watch::channel(None);
    let (health, health_end) = watch::channel(HealthReport::default());
    let (machine, machine_end) = watch::channel(None);
    let readers = Readers::default();
    let handle = VmHandle {
        settings: settings.clone(),
        orders: Arc::new(orders),
        requests: requests.clone(),
        stdin,
        phase: phase_end,
        owner: owner.subscribe(),
        frozen: frozen_end,
        disk_error: disk_error.subscribe(),
        attached: attached_end,
        halts: Arc::default(),
        health: health_end,
        machine: machine_end,
        readers: readers.clone(),
        adopted,
        facts: facts.clone(),
    };
    let log_credit = hypervisor.log_limit().0;
    let actor = VmActor {
        buffer: OutputBuffer::of(&settings.plan()),
        plan: settings.plan(),
        container: settings.container.to_string(),
        deadlines: volumes::deadlines(hypervisor.deadlines(), &settings.order.spec),
        settings,
        hypervisor,
        networks,
        facts,
        metrics,
        state: LifecycleState::New,
        first: Some(first),
        adopted,
        orders_receiver,
        applied_orders: RunOrders::default(),
        requests,
        queues: Some(Queues { requests: requests_end, stdin: stdin_end, inherited: None }),
        link: None,
        slot: None,
        start: None,
        timers: BTreeMap::new(),
        outbox: VecDeque::new(),
        is_reporting: false,
        started_at: None,
        timestamps: PhaseTimestamps::default(),
        phase,
        frozen,
        disk_error,
        attachments: None,
        leases: NicLeases::default(),
        attached,
        health,
        log_credit,
        is_log_credit_known: false,
        granted_credit: 0,
        is_handing_over: Arc::default(),
        is_trimming: false,
        readers,
        forwarding: None,
        forwarding_stop: None,
        pending_migration,
        migrated: None,
        owner,
        abort_migration: watch::Sender::new(false),
        resume_retry: None,
        exited: None,
        flush_error: None,
        reported_health: None,
        metric_state: None,
        machine,
        is_released: false,
    };
    actor.start();
    handle
}

struct VmActor {
    settings: Arc<VmSettings>,
    plan: LaunchPlan,
    container: String,
    deadlines: Deadlines,
    hypervisor: Arc<dyn Hypervisor>,
    networks: Networks,
    facts: VmFacts,
    metrics: VmMetrics,
    state: LifecycleState,
    /// The first lifecycle event, which the actor processes when it starts. `None` afterwards.
    first: Option<LifecycleEvent>,
    adopted: bool,
    orders_receiver: watch::Receiver<RunOrders>,
    applied_orders: RunOrders,
    requests: mpsc::Sender<guest_link::GuestLinkRequest>,
    /// Receiving ends of the guest link's queues, taken when the link starts.
    queues: Option<Queues>,
    link: Option<tokio::task::JoinHandle<()>>,
    slot: Option<BootSlot>,
    start: Option<StartGuard>,
    timers: BTreeMap<Timer, SpawnHandle>,
    outbox: VecDeque<Fact>,
    is_reporting: bool,
    started_at: Option<Timestamp>,
    timestamps: PhaseTimestamps,
    phase: watch::Sender<VmPhase>,
    /// Whether the container is frozen, as last reported by the guest agent.
    frozen: watch::Sender<bool>,
    disk_error: watch::Sender<bool>,
    /// The network attachments with which the guest is configured.
    attachments: Option<Attachments>,
    leases: NicLeases,
    /// The attached networks, as last reported by the guest agent.
    attached: watch::Sender<Option<BTreeSet<NetworkId>>>,
    health: watch::Sender<HealthReport>,
    /// Offset up to which the size limit of the log allows output.
    log_credit: u64,
    /// False until the guest's setup, the arrival of a migration, or an adopted run's first trim.
    is_log_credit_known: bool,
    /// The credit that this actor last sent to the guest. The output buffer may keep it below `log_credit`.
    granted_credit: u64,
    /// Set by a migration once it has given the guest all of `log_credit`.
    is_handing_over: Arc<AtomicBool>,
    buffer: OutputBuffer,
    is_trimming: bool,
    /// The clients attached to the run's log.
    readers: Readers,
    /// The task that forwards the run's output to syslog.
    forwarding: Option<tokio::task::JoinHandle<()>>,
    forwarding_stop: Option<oneshot::Sender<()>>,
    /// A migration whose outcome (which host owns the run) must be determined before this actor may
    /// control the VM. `None` once the actor has begun to determine it.
    pending_migration: Option<PendingMigration>,
    /// Number of the last migration that was started on this host.
    migrated: Option<MigrationNumber>,
    owner: watch::Sender<RunOwner>,
    /// Signals to a migration in progress that the run must end.
    abort_migration: watch::Sender<bool>,
    /// The task that retries resuming a paused VM.
    resume_retry: Option<SpawnHandle>,
    /// The exit status that the guest agent reported.
    exited: Option<ExitStatus>,
    /// The reason why the guest could not flush its cached writes.
    flush_error: Option<String>,
    reported_health: Option<Health>,
    /// The state label under which this run is currently counted in the metrics.
    metric_state: Option<&'static str>,
    machine: watch::Sender<Option<Arc<dyn RunningVm>>>,
    /// Whether every `VmHandle` of this actor has been dropped.
    is_released: bool,
}

/// The start times of the phases of a start or stop.
#[derive(Default)]
struct PhaseTimestamps {
    started_at: Option<Instant>,
    phase_started_at: Option<Instant>,
    stop_phase_started_at: Option<Instant>,
}

impl Actor for VmActor {
    type Context = Context<Self>;

    fn started(&mut self, context: &mut Self::Context) {
        self.wait_for_orders(context);
        context.run_interval(TICK, |actor, context| actor.periodic_check(context));
        self.timestamps.started_at = Some(Instant::now());
        if let Some(first) = self.first.take() {
            self.event(first, context);
        }
    }
}

impl Drop for VmActor {
    fn drop(&mut self) {
        for task in [self.link.take(), self.forwarding.take()].into_iter().flatten() {
            task.abort();
        }
        self.metrics.moved(self.metric_state.take(), None);
        self.metrics.forget(&self.container, &self.settings.order.name);
        self.metrics.forget_owner(&self.container, &self.settings.order.endpoint.to_string());
        if self.machine.send_replace(None).is_some() {
            self.metrics.machine_runs(false);
        }
    }
}

impl VmActor {
    fn event(&mut self, event: LifecycleEvent, context: &mut Context<Self>) {
        let (settings, state) =
            (&self.settings, std::mem::replace(&mut self.state, LifecycleState::New));
        tracing::debug!(container = %settings.container, epoch = settings.epoch.0, ?event, "event");
        let now = berth_node_base::clock::now();
        let (state, actions) = lifecycle::step(state, event, now, &self.deadlines);
        self.state = state;
        self.publish_state();
        for action in actions {
            self.execute_action(action, context);
        }
        self.consider_sending(context);
        self.stop_if_released(context);
    }

    fn execute_action(&mut self, action: LifecycleAction, context: &mut Context<Self>) {
        match action {
            LifecycleAction::FindWhatIsLeft => self.find_previous_state(context),
            LifecycleAction::Prepare => self.prepare(context),
            LifecycleAction::Queue => self.queue(context),
            LifecycleAction::Launch => self.launch(context),
            LifecycleAction::Connect => self.connect(context),
            LifecycleAction::SetUp => self.set_up(context),
            LifecycleAction::Signal(number) => {
                self.send_to_guest(HostToGuest::Signal { number }, context);
                self.thaw(context);
            }
            LifecycleAction::Arm(timer, after) => {
                self.disarm(timer, context);
                let armed = context.run_later(after, move |actor, context| {
                    actor.timers.remove(&timer);
                    actor.event(LifecycleEvent::Expired(timer), context);
                });
                self.timers.insert(timer, armed);
            }
            LifecycleAction::Disarm(timer) => self.disarm(timer, context),
            LifecycleAction::AskExecuting => self.ask_executing(context),
            LifecycleAction::LookForEnd => self.check_for_exit_record(context),
            LifecycleAction::PowerOff => self.power_off(context),
            LifecycleAction::SeekEnd => self.seek_end(context),
            LifecycleAction::Record(verdict) => self.record(verdict, context),
            LifecycleAction::TellStarted(at) => self.report_started(at, context),
            LifecycleAction::TellEnded(verdict) => self.report_ended(&verdict, context),
            LifecycleAction::Send => self.send(context),
            LifecycleAction::GiveUp => {
                self.abort_migration.send_modify(|abort_migration| *abort_migration = true)
            }
            LifecycleAction::Leave => self.leave(),
            LifecycleAction::Clean => self.clean(context),
            LifecycleAction::Finish => context.stop(),
        }
    }

    /// Spawns `work` and feeds the event that it returns to the lifecycle.
    fn spawn_event(
        &mut self,
        context: &mut Context<Self>,
        work: impl Future<Output = LifecycleEvent> + 'static,
    ) {
        let work = work.into_actor(self);
        context.spawn(work.map(|event, actor, context| actor.event(event, context)));
    }

    fn disarm(&mut self, timer: Timer, context: &mut Context<Self>) {
        if let Some(armed) = self.timers.remove(&timer) {
            context.cancel_future(armed);
        }
    }

    fn wait_for_orders(&mut self, context: &mut Context<Self>) {
        let mut orders_receiver = self.orders_receiver.clone();
        let next = async move {
            orders_receiver.changed().await.map(|()| orders_receiver.borrow_and_update().clone())
        };
        context.spawn(next.into_actor(self).map(|changed, actor, context| match changed {
            Ok(orders) => {
                let before = std::mem::replace(&mut actor.applied_orders, orders.clone());
                actor.orders_receiver.mark_unchanged();
                actor.wait_for_orders(context);
                if let Some(limits) =
                    orders.limits.filter(|now| before.limits.as_ref() != Some(now))
                {
                    actor.limit(limits, context);
                }
                if let Some(frozen) = orders.frozen.filter(|_| before.frozen != orders.frozen) {
                    actor.freeze(frozen, context);
                }
                if let Some(stop) = orders.stop.filter(|_| before.stop != orders.stop) {
                    actor.event(LifecycleEvent::Order(OrderEvent::Stop(stop)), context);
                }
                if orders.kill && !before.kill {
                    actor.event(LifecycleEvent::Order(OrderEvent::Kill), context);
                }
                actor.consider_sending(context);
            }
            Err(_) => {
                actor.is_released = true;
                actor.stop_if_released(context);
            }
        }));
    }

    /// Stops the actor once every `VmHandle` has been dropped. A running VM is left for the next
    /// node process to adopt. If the run's outcome is already known, the actor first completes the
    /// run's shutdown.
    fn stop_if_released(&mut self, context: &mut Context<Self>) {
        if !self.is_released {
            return;
        }
        match self.state {
            LifecycleState::New
            | LifecycleState::Adopting { .. }
            | LifecycleState::Preparing { .. }
            | LifecycleState::Queued
            | LifecycleState::Launching { .. }
            | LifecycleState::Booting
            | LifecycleState::SettingUp { .. }
            | LifecycleState::Running { .. }
            | LifecycleState::Sending { .. } => context.stop(),
            LifecycleState::Ending { .. }
            | LifecycleState::Seeking { .. }
            | LifecycleState::Recording { .. }
            | LifecycleState::Telling { .. }
            | LifecycleState::Cleaning { .. }
            | LifecycleState::Done { .. }
            | LifecycleState::Leaving
            | LifecycleState::Elsewhere => {}
        }
    }

    /// Records the duration of the start phase that has just finished.
    fn record_start_phase(&mut self, phase: &str) {
        let now = Instant::now();
        if let Some(previous) = self.timestamps.phase_started_at.replace(now) {
            self.metrics.phase_took(phase, now.duration_since(previous).as_secs_f64());
        }
    }

    /// Records the duration of the stop phase that has just finished.
    fn record_stop_phase(&mut self, phase: &str) {
        let now = Instant::now();
        if let Some(previous) = self.timestamps.stop_phase_started_at.replace(now) {
            self.metrics.end_phase_took(phase, now.duration_since(previous).as_secs_f64());
        }
    }

    /// Publishes the state to watchers and metrics.
    fn publish_state(&mut self) {
        if !matches!(self.state, LifecycleState::Launching { .. } | LifecycleState::Booting) {
            self.slot = None;
            self.start.take_if(|_| !matches!(self.state, LifecycleState::SettingUp { .. }));
        }
        let phase = phase_of(&self.state);
        self.phase.send_if_modified(|current| std::mem::replace(current, phase) != phase);
        if self.metric_state != phase.name() {
            self.metrics.moved(self.metric_state, phase.name());
            self.metric_state = phase.name();
        }
    }
}
