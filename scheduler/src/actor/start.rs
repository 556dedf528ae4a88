//! Assembles a scheduler: Raft replica, state machine, planners, dispatcher and node listener.

use super::clock::millis;
use super::dispatcher::{Dispatcher, SessionThreads, StopDispatcher};
use super::handle::{Scheduler, SchedulerParts};
use super::listener::{self, ListenerContext};
use super::lookup_index::LookupIndex;
use super::machine::SchedulerMachine;
use super::mover::MoverLoop;
use super::node_session::NodeSessionContext;
use super::placer::{Placer, PlacerContext, Placers};
use super::planner::PlannerActor;
use super::proposer::Proposer;
use super::reader::FleetReader;
use super::self_check::{Rejections, SelfCheck};
use super::{backups, bootstrap, datastores, disk_space, replica_info, revocations};
use crate::options::{Options, OptionsError};
use actix::{Actor, Addr, Arbiter};
use berth_metrics::backup::BackupMetrics;
use berth_metrics::disk::DiskMetrics;
use berth_metrics::raft::RaftMetrics;
use berth_metrics::scheduler::SchedulerMetrics;
use berth_metrics::{Registry, certificate};
use berth_model::{CellId, FeatureLevel, Timestamp};
use berth_raft::Replica;
use berth_scheduler_core::fleet::ReplicaInfo;
use berth_scheduler_core::fleet::format::COMMAND_MAX;
use berth_scheduler_core::planner::Share;
use berth_scheduler_core::planner::placing::WorkerLimits;
use berth_wire::mounts::MountRecord;
use berth_wire::tls::{Role, Tls};
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::net::TcpListener;
use tokio::task::AbortHandle;

/// Number of threads that run node sessions.
const SESSION_ARBITERS: usize = 2;

#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error(transparent)]
    Options(#[from] OptionsError),
    #[error("the certificate has role {0}; a scheduler needs a certificate with role scheduler")]
    NotAScheduler(Role),
    #[error("the certificate's cell `{0}` is not a cell id; issue a certificate for cell-…")]
    NotACell(String),
    #[error("cannot listen for nodes on {address}; free the port or configure another address")]
    Listen { address: SocketAddr, source: std::io::Error },
    #[error("cannot register metrics")]
    Metrics(#[source] Box<dyn std::error::Error + Send + Sync>),
    #[error(transparent)]
    Raft(#[from] berth_raft::StartError),
}

/// Starts a scheduler. Must be called inside an actix system, and at most once per metrics
/// registry.
pub async fn start(
    options: Options,
    tls: Tls,
    registry: &Registry,
) -> Result<Scheduler, StartError> {
    options.validate()?;
    let identity = tls.identity();
    if identity.role != Role::Scheduler {
        return Err(StartError::NotAScheduler(identity.role));
    }
    let cell: CellId =
        identity.cell.parse().map_err(|_| StartError::NotACell(identity.cell.clone()))?;
    let raft_metrics =
        RaftMetrics::register(registry).map_err(|error| StartError::Metrics(Box::new(error)))?;
    let metrics = SchedulerMetrics::register(registry)
        .map_err(|error| StartError::Metrics(Box::new(error)))?;
    let own_tls = tls.clone();
    certificate::register_with(registry, move || own_tls.expires_at_ms())
        .map_err(|error| StartError::Metrics(Box::new(error)))?;

    let address = options.nodes_listen;
    let listen = |source| StartError::Listen { address, source };
    let nodes = TcpListener::bind(address).await.map_err(listen)?;
    let nodes_address = nodes.local_addr().map_err(listen)?;

    let (id, command_limit) = (options.raft.id, options.raft.command_limit);
    let directory = options.raft.directory.clone();
    let (machine, published) = SchedulerMachine::new(metrics.clone());
    let replica = Replica::start(options.raft, tls.clone(), machine, raft_metrics.clone()).await?;
    let reader = FleetReader::new(replica.clone(), published.clone());
    let proposer = Proposer::new(
        replica.clone(),
        published.fleet.clone(),
        options.propose_timeout,
        metrics.clone(),
    );

    let mut arbiters = Vec::new();
    for number in 0..options.planners {
        let planner = PlannerActor::new(
            id,
            Share::new(number, options.planners),
            published.clone(),
            proposer.with_origin("planner"),
            metrics.clone(),
        );
        let planning = Arbiter::new();
        PlannerActor::start_in_arbiter(&planning.handle(), |_| planner);
        arbiters.push(planning);
    }
    let max_hold_ms = options.max_hold.map(millis);
    let limits = WorkerLimits::new(id, command_limit.min(COMMAND_MAX), max_hold_ms);
    // This replica may lag behind the leader, so workers must confirm that their state is current
    // before they refuse a request.
    let limits = WorkerLimits { confirms: true, ..limits };
    let (placers, inboxes) = Placers::new(options.planners, options.placement_queue);
    for inbox in inboxes {
        let context = PlacerContext {
            inbox,
            published: published.clone(),
            reader: reader.clone(),
            proposer: proposer.with_origin("placer"),
            timeout: options.propose_timeout,
            metrics: metrics.clone(),
        };
        let placing = Arbiter::new();
        let limits = WorkerLimits { planner: rand::random(), ..limits };
        placing.spawn(Placer::new(limits, context).run());
        arbiters.push(placing);
    }

    let (mover, usage_reports, usage) = MoverLoop::new(
        id,
        published.clone(),
        proposer.with_origin("planner"),
        metrics.migrations.clone(),
    );
    let moving = Arbiter::new();
    moving.spawn(mover.run());
    arbiters.push(moving);

    let sessions: Vec<Arbiter> = (0..SESSION_ARBITERS).map(|_| Arbiter::new()).collect();
    let (fenced_hosts, rejections) =
        (options.fence_commands.keys().cloned().collect(), Rejections::default());
    let dispatching = Arbiter::new();
    let dispatcher = Dispatcher::new(
        id,
        published.clone(),
        proposer.clone(),
        metrics.clone(),
        options.silent_after,
        options.fence_commands,
        SessionThreads::new(sessions.iter().map(Arbiter::handle).collect()),
    );
    let dispatcher = Dispatcher::start_in_arbiter(&dispatching.handle(), |_| dispatcher);

    let context = NodeSessionContext {
        published: published.clone(),
        proposer: proposer.clone(),
        metrics: metrics.clone(),
        dispatcher: dispatcher.clone(),
        usage_reports,
        silent_after: options.silent_after,
        key_file: options.key_file.clone(),
        rejections: rejections.clone(),
        tables: std::sync::Arc::default(),
    };
    let listener_context = ListenerContext { tls: tls.clone(), session: context };
    let handles = sessions.iter().map(Arbiter::handle).collect();
    let listening = tokio::spawn(listener::run(nodes, listener_context, handles)).abort_handle();
    let bootstrapping = tokio::spawn(bootstrap::run(
        cell,
        id,
        options.bootstrap,
        published.clone(),
        proposer.with_origin("bootstrap"),
    ))
    .abort_handle();

    let nodes = options.nodes_advertise.unwrap_or(nodes_address);
    let certified_at = Timestamp(tls.issued_at_ms());
    let info = ReplicaInfo { newest: FeatureLevel::NEWEST, nodes, certified_at };
    let replica_info_task = replica_info::run(
        id,
        info,
        options.api,
        replica.members(),
        published.clone(),
        proposer.with_origin("bootstrap"),
    );
    let disk_metrics =
        DiskMetrics::register(registry).map_err(|error| StartError::Metrics(Box::new(error)))?;
    let backup_mount = MountRecord(directory.join("backup-mount"));
    let disk_space_task =
        disk_space::run(options.space, directory, replica.clone(), disk_metrics.clone());
    let revoking = tokio::spawn(revocations::run(tls.clone(), published.revoked.clone()));
    let freshness_task = tokio::spawn(reader.clone().confirm_periodically()).abort_handle();
    let mut tasks = vec![listening, bootstrapping, revoking.abort_handle(), freshness_task];
    tasks.extend(
        [tokio::spawn(replica_info_task), tokio::spawn(disk_space_task)]
            .map(|task| task.abort_handle()),
    );
    let datastore_metrics_task = datastores::run(published.clone(), metrics.datastores.clone());
    tasks.push(tokio::spawn(datastore_metrics_task).abort_handle());
    let backups = options.backup.as_ref().map(|_| BackupMetrics::register(registry)).transpose();
    let backups = backups.map_err(|error| StartError::Metrics(Box::new(error)))?;
    if let Some((backup, metrics)) = options.backup.zip(backups.clone()) {
        let backup_task = backups::run(
            backup,
            backup_mount,
            cell,
            id,
            replica.members(),
            reader.clone(),
            metrics,
        );
        tasks.push(tokio::spawn(backup_task).abort_handle());
    }

    let check = Arc::new(SelfCheck {
        tls,
        keys: options.key_file.clone(),
        fenced_hosts,
        rejections,
        metrics: metrics.clone(),
        raft: raft_metrics,
        disk: disk_metrics,
        backups,
        has_local_backups: options.has_local_backups,
        authority: options.authority,
        panics: Default::default(),
        unserved_sockets: Default::default(),
        unlisted_images: Default::default(),
        history: Default::default(),
    });
    let checking =
        Arc::clone(&check).publish(id, published.clone(), proposer.with_origin("bootstrap"));
    tasks.push(tokio::spawn(checking).abort_handle());
    let lookup = LookupIndex::new(published.fleet.clone());
    tasks.push(tokio::spawn(lookup.clone().follow()).abort_handle());
    arbiters.push(dispatching);
    arbiters.extend(sessions);
    let running = SchedulerTasks { dispatcher, tasks, arbiters };
    let parts = SchedulerParts {
        cell,
        replica,
        published,
        reader,
        placers,
        lookup,
        usage,
        metrics,
        nodes_address,
        check,
        running,
    };
    Ok(Scheduler::new(parts))
}

/// The tasks and threads that must stop with the scheduler.
pub(super) struct SchedulerTasks {
    dispatcher: Addr<Dispatcher>,
    tasks: Vec<AbortHandle>,
    arbiters: Vec<Arbiter>,
}

impl SchedulerTasks {
    /// Stops accepting node sessions, and redirects the existing sessions to other schedulers.
    pub async fn close_sessions(&self) {
        for task in &self.tasks {
            task.abort();
        }
        // An error means that the dispatcher has already stopped.
        let _ = self.dispatcher.send(StopDispatcher).await;
    }

    pub fn stop(self) {
        for task in &self.tasks {
            task.abort();
        }
        for arbiter in &self.arbiters {
            arbiter.stop();
        }
    }
}
