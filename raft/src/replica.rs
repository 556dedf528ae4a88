//! Starts a replica: opens its files and spawns its threads.
//!
//! ```text
//!   log state ─► referenced snapshot ─► machine.restore ─► raft-rs replays the later entries
//! ```
//!
//! Guarantees: a directory that is damaged, or belongs to another cell, replica or group, is
//! rejected without guessing. The applied index given to raft-rs is exactly that of the restored
//! snapshot.

use std::fs::File;
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::mpsc::{Receiver, channel};

use berth_metrics::raft::RaftMetrics;
use berth_wire::planted::{self, Bug};
use berth_wire::tls::{Identity, Role, Tls};
use raft::{Config, RawNode, ReadOnlyOption};
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};
use tokio::sync::watch;

use crate::background::BackgroundRunner;
use crate::batch::Batch;
use crate::clock::{self, Moment};
use crate::core::clocks::Clocks;
use crate::core::disk_space::DiskSpaceReports;
use crate::core::election_timeout::ElectionTimeout;
use crate::core::hashes::Hashes;
use crate::core::members::Membership;
use crate::core::proposals::Proposals;
use crate::core::reads::Reads;
use crate::core::{Core, CoreInput, LoopProgress};
use crate::handle::{Inbox, ReplicaHandle};
use crate::log::storage::RaftStorage;
use crate::log::writer::{self, Fatal, LogWriter};
use crate::log::{Durable, EngineLog, FOUNDING, LogError, LogStore, Position};
use crate::machine::StateMachine;
use crate::members::Members;
use crate::net::{Net, NetContext, SendSnapshot};
use crate::options::{Options, OptionsError, ReplicaId};
use crate::outbox::{Outbox, PeerQueue};
use crate::slog_bridge;
use crate::snapshots::{SnapshotError, Snapshots};
use crate::status::{self, Status};

/// Starts replicas.
pub struct Replica;

/// An error from starting a replica.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error("invalid raft settings")]
    Options(#[from] OptionsError),
    #[error(
        "certificate {found} is not valid for replica {id}; it needs the role scheduler and the \
         replica id as its id"
    )]
    Identity { found: Identity, id: ReplicaId },
    #[error("cannot {verb} {path}")]
    Directory {
        verb: &'static str,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error(transparent)]
    Log(#[from] LogError),
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    #[error(
        "log belongs to replica {found} of cell {found_cell}, not to {expected} of \
         {expected_cell}; choose the right directory"
    )]
    ForeignLog { found: ReplicaId, found_cell: String, expected: ReplicaId, expected_cell: String },
    #[error("cannot restore snapshot {index}: {detail}")]
    Restore { index: u64, detail: String },
    #[error("cannot start raft from this log")]
    Raft(#[from] raft::Error),
    #[error("cannot listen on {address}")]
    Listen {
        address: SocketAddr,
        #[source]
        source: io::Error,
    },
    #[error("cannot start a thread")]
    Thread(#[source] io::Error),
}

impl Replica {
    /// Starts a replica from the files in its directory. A failed write to its log ends the
    /// process.
    pub async fn start(
        options: Options,
        tls: Tls,
        machine: impl StateMachine,
        metrics: RaftMetrics,
    ) -> Result<ReplicaHandle, StartError> {
        let fatal: Fatal = Arc::new(|message| {
            tracing::error!("{message}");
            std::process::abort();
        });
        Self::start_with(options, tls, machine, metrics, None, fatal).await
    }

    /// Like [`Self::start`], but with a custom log store and fatal error handler.
    pub(crate) async fn start_with(
        options: Options,
        tls: Tls,
        machine: impl StateMachine,
        metrics: RaftMetrics,
        log: Option<Arc<dyn LogStore>>,
        fatal: Fatal,
    ) -> Result<ReplicaHandle, StartError> {
        let start = move || {
            options.validate()?;
            check_identity(&options, &tls)?;
            let log = match log {
                Some(log) => log,
                None => Arc::new(open_log(&options)?),
            };
            let snapshots = Snapshots::open(options.directory.join("snapshots"))?;
            let cell = tls.identity().cell.clone();
            let files = ReplicaFiles { cell, log, snapshots };
            launch(OpenedReplica::open(options, files, machine, metrics)?, tls, fatal)
        };
        // Reading the log and the snapshot is slow, so do not block the caller's runtime.
        match tokio::task::spawn_blocking(start).await {
            Ok(started) => started,
            Err(error) => Err(StartError::Thread(io::Error::other(error))),
        }
    }
}

fn check_identity(options: &Options, tls: &Tls) -> Result<(), StartError> {
    let identity = tls.identity();
    if identity.role != Role::Scheduler || identity.id != options.id.to_string() {
        return Err(StartError::Identity { found: identity.clone(), id: options.id });
    }
    Ok(())
}

pub(crate) fn open_log(options: &Options) -> Result<EngineLog, StartError> {
    let path = options.directory.join("log");
    std::fs::create_dir_all(&path).map_err(|source| StartError::Directory {
        verb: "create",
        path: path.clone(),
        source,
    })?;
    let log = EngineLog::open(&path, options)?;
    // raft-engine syncs its directory when it rotates log files, but not when it creates the first
    // log file. Sync the directories here, or a power cut could lose that file and the Raft vote
    // stored in it.
    let replica_directory = options.directory.as_path();
    let parent = replica_directory.parent().filter(|parent| !parent.as_os_str().is_empty());
    for path in [Some(path.as_path()), Some(replica_directory), parent].into_iter().flatten() {
        File::open(path).and_then(|directory| directory.sync_all()).map_err(|source| {
            StartError::Directory { verb: "sync", path: path.to_owned(), source }
        })?;
    }
    Ok(log)
}

/// The stored state from which a replica starts.
pub(crate) struct ReplicaFiles {
    pub(crate) cell: String,
    pub(crate) log: Arc<dyn LogStore>,
    pub(crate) snapshots: Snapshots,
}

/// A replica that has read its files but is not running yet.
pub(crate) struct OpenedReplica<M> {
    options: Options,
    machine: M,
    metrics: RaftMetrics,
    files: ReplicaFiles,
    node: RawNode<RaftStorage>,
    durable: Durable,
    progress: LoopProgress,
}

/// The receiving ends of the Raft loop's channels.
pub(crate) struct CoreChannels {
    pub(crate) inbox: Receiver<CoreInput>,
    pub(crate) queues: UnboundedReceiver<PeerQueue>,
    pub(crate) outgoing_snapshots: UnboundedReceiver<SendSnapshot>,
    pub(crate) status: watch::Receiver<Status>,
    pub(crate) members: watch::Receiver<Members>,
}

/// The background job runner, fatal error handler and initial values of the Raft loop.
pub(crate) struct CoreWorkers {
    pub(crate) background: BackgroundRunner,
    pub(crate) fatal: Fatal,
    /// A value that differs on each start of the replica, which makes request IDs unique across
    /// restarts.
    pub(crate) nonce: u64,
    pub(crate) now: Moment,
}

impl<M: StateMachine> OpenedReplica<M> {
    pub(crate) fn open(
        options: Options,
        files: ReplicaFiles,
        mut machine: M,
        metrics: RaftMetrics,
    ) -> Result<Self, StartError> {
        let (durable, last) = load(&options, &files)?;
        files.snapshots.clear(durable.snapshot)?;
        let (applied, applied_ms) = match durable.snapshot {
            None => (durable.truncated.index, 0),
            Some(position) => restore(&mut machine, &files.snapshots, position, &metrics)?,
        };
        let storage =
            RaftStorage::open(files.log.clone(), &durable, last, options.log_memory_bytes)?;
        // Read the timestamp of the newest log entry, even if that entry is not yet applied, so
        // that new entries never get an earlier timestamp.
        let newest = Batch::decode(&storage.newest_at_open).map_or(0, |batch| batch.time_ms);
        let reapplied =
            u64::from(planted::is(Bug::AppliedTwice) && applied > durable.truncated.index);
        let node =
            RawNode::new(&config(&options, applied - reapplied), storage, &slog_bridge::logger())?;
        let progress = LoopProgress::new(applied, applied_ms, newest);
        Ok(Self { options, machine, metrics, files, node, durable, progress })
    }

    /// Builds the Raft loop, ready to run. `start_writer` starts the log writer.
    pub(crate) fn core<W>(
        self,
        workers: CoreWorkers,
        start_writer: impl FnOnce(writer::WriterContext, &Fatal) -> Result<(LogWriter, W), StartError>,
    ) -> Result<(Core<M>, CoreChannels, W), StartError> {
        let Self { options, machine, metrics, files, node, durable, progress } = self;
        let CoreWorkers { background, fatal, nonce, now } = workers;
        let ReplicaFiles { cell: _, log, snapshots } = files;
        let (queue, inbox) = channel();
        let inbox_sender = Inbox::new(queue);
        let members = durable.members.clone();
        let (members_sender, members_receiver) = watch::channel(
            members.clone().with_addresses(&options.moved).with_addresses(&options.peers),
        );
        let (outbox, queues) = Outbox::new(metrics.clone());
        let addresses = members_receiver.borrow().addresses.clone();
        outbox.set_peers(addresses.iter().filter(|(peer, _)| **peer != options.id));
        let (send_snapshot, outgoing_snapshots) = unbounded_channel();
        let persisted = {
            let inbox_sender = inbox_sender.clone();
            Box::new(move |number| {
                // Ignore a send error: the Raft loop may have exited.
                let _ = inbox_sender.push(CoreInput::Persisted(number));
            })
        };
        let writer_context = writer::WriterContext {
            log,
            snapshots: snapshots.clone(),
            outbox: outbox.clone(),
            persisted,
            metrics: metrics.clone(),
        };
        let (writer, write_worker) = start_writer(writer_context, &fatal)?;
        let (status, status_receiver) = watch::channel(Status {
            id: options.id,
            role: status::Role::Follower,
            term: durable.term,
            leader: None,
            commit: durable.commit,
            applied: progress.applied,
            settled: false,
        });
        let core = Core {
            proposals: Proposals::new(options.in_flight_limit, nonce),
            reads: Reads::new(options.in_flight_limit, options.id, nonce),
            hashes: Hashes::default(),
            election_timeout: ElectionTimeout::new(nonce ^ options.id.rotate_left(32)),
            clocks: Clocks::new(progress.stamped_ms, now.at),
            disk_space: DiskSpaceReports::default(),
            members: Membership::new(members, members_sender, nonce),
            options,
            node,
            machine,
            inbox: inbox_sender,
            outbox,
            send_snapshot,
            writer,
            snapshots,
            durable,
            progress,
            status,
            metrics,
            fatal,
            background,
            now,
        };
        let channels = CoreChannels {
            inbox,
            queues,
            outgoing_snapshots,
            status: status_receiver,
            members: members_receiver,
        };
        Ok((core, channels, write_worker))
    }
}

/// Loads the log's state, or creates the initial state for a new log.
///
/// The initial members of a group start as if the first log entry had been compacted, so no replica
/// stores that entry. A replica that joins later has an empty log and cannot fetch that entry. It
/// therefore receives a snapshot, which contains the membership.
fn load(options: &Options, files: &ReplicaFiles) -> Result<(Durable, u64), StartError> {
    let (id, cell) = (options.id, files.cell.clone());
    let Some((durable, last)) = files.log.load()? else {
        let joins = options.peers.is_empty();
        let first = if joins { Position::default() } else { FOUNDING };
        let durable = Durable {
            cell,
            replica: id,
            members: Members::initial(&options.peers),
            term: first.term,
            vote: 0,
            commit: first.index,
            truncated: first,
            snapshot: None,
            unproven: true,
        };
        files.log.append(&[], &durable)?;
        return Ok((durable, first.index));
    };
    if durable.cell != cell || durable.replica != id {
        return Err(StartError::ForeignLog {
            found: durable.replica,
            found_cell: durable.cell,
            expected: id,
            expected_cell: cell,
        });
    }
    Ok((durable, last))
}

/// Restores the state machine from a snapshot. Returns the log index and the timestamp of the last
/// entry that the snapshot includes.
fn restore(
    machine: &mut impl StateMachine,
    snapshots: &Snapshots,
    position: Position,
    metrics: &RaftMetrics,
) -> Result<(u64, u64), StartError> {
    let (header, bytes) = snapshots.read(&snapshots.path(position))?;
    let index = position.index;
    machine.restore(index, &bytes).map_err(|detail| StartError::Restore { index, detail })?;
    machine.applied(index);
    metrics.snapshot_bytes.set(bytes.len() as i64);
    Ok((index, header.time_ms))
}

/// Returns the raft-rs configuration for a replica that has applied the log up to `applied`.
pub(crate) fn config(options: &Options, applied: u64) -> Config {
    Config {
        id: options.id,
        election_tick: options.election_ticks,
        heartbeat_tick: options.heartbeat_ticks,
        applied,
        check_quorum: true,
        pre_vote: true,
        // The next two settings allow up to 32 MiB of unacknowledged entries per follower.
        max_size_per_msg: 512 << 10,
        max_inflight_msgs: 64,
        // The Raft loop batches commands itself. raft-rs's batching would merge messages without a
        // size limit.
        batch_append: false,
        max_uncommitted_size: 64 << 20,
        max_committed_size_per_ready: 16 << 20,
        // Lease-based reads are unsafe: the leader's lease is measured in Raft loop ticks, so it
        // does not expire while the process is paused.
        read_only_option: ReadOnlyOption::Safe,
        ..Config::default()
    }
}

/// Starts the threads of a replica.
fn launch<M: StateMachine>(
    opened: OpenedReplica<M>,
    tls: Tls,
    fatal: Fatal,
) -> Result<ReplicaHandle, StartError> {
    let address = opened.options.listen;
    let listener =
        TcpListener::bind(address).map_err(|source| StartError::Listen { address, source })?;
    let workers = CoreWorkers {
        background: BackgroundRunner::Threads,
        fatal,
        nonce: clock::start_nonce(),
        now: clock::moment(),
    };
    let (core, channels, ()) = opened.core(workers, |writer_context, fatal| {
        Ok((LogWriter::start(writer_context, fatal.clone()).map_err(StartError::Thread)?, ()))
    })?;
    let CoreChannels { inbox, queues, outgoing_snapshots, status, members } = channels;
    let context = NetContext {
        id: core.options.id,
        tls,
        members: members.clone(),
        inbox: core.inbox.clone(),
        snapshots: core.snapshots.clone(),
        metrics: core.metrics.clone(),
        snapshot_rate: core.options.snapshot_bytes_per_second,
        peer_connected: Arc::default(),
        receiving: Arc::new(AtomicBool::new(false)),
    };
    let net =
        Net::start(context, listener, queues, outgoing_snapshots).map_err(StartError::Thread)?;
    let (stopped, stopped_receiver) = watch::channel(None);
    let handle = ReplicaHandle {
        inbox: core.inbox.clone(),
        status,
        stopped: stopped_receiver,
        members,
        metrics: core.metrics.clone(),
        command_limit: core.options.command_limit,
    };
    std::thread::Builder::new()
        .name("raft".into())
        .spawn(move || core.run(inbox, net, stopped))
        .map_err(StartError::Thread)?;
    Ok(handle)
}
