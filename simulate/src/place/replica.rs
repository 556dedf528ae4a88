//! A replica process: the production scheduler without its HTTP listeners, controlled by commands
//! on standard input.
//!
//! Guarantees: the process exits when standard input closes, so it never outlives the benchmark.

use super::load::Load;
use super::orders::{Checked, Configuration, ReplicaCommand, ReplicaResponse};
use super::{ENDPOINT, PlaceError};
use crate::checks::over_capacity;
use crate::clock::{self, milliseconds};
use berth_metrics::Registry;
use berth_model::VmState;
use berth_scheduler::{BootstrapOptions, Fleet, Scheduler};
use berth_wire::tls::Tls;
use std::io::{BufRead, Write};
use std::path::Path;
use std::time::Duration;
use tokio::sync::mpsc;

/// Timeout when waiting for a leader, for all nodes to connect, or for a lagging replica.
const WAIT_TIMEOUT: Duration = Duration::from_secs(300);
/// The longest heartbeat timeout that a scheduler accepts.
const SILENT_AFTER_MAX: Duration = Duration::from_secs(600);

/// Runs until standard input ends. Must be called inside an actix system.
pub async fn run(configuration: &Path) -> Result<(), PlaceError> {
    let text = std::fs::read_to_string(configuration)
        .map_err(PlaceError::file_error("read", configuration))?;
    let configuration: Configuration =
        serde_json::from_str(&text).map_err(PlaceError::Configuration)?;
    let tls = Tls::load(&configuration.tls_files())?;
    let Configuration { options, replica, peers, nodes_listen, data, .. } = configuration;
    let listen = peers.get(&replica).copied().ok_or(PlaceError::Replicas(options.replicas))?;
    let synthetic = options.synthetic_cell();
    let bootstrap = BootstrapOptions {
        clusters: synthetic.clusters(),
        endpoints: vec![(ENDPOINT.to_owned(), Default::default())],
    };
    let raft = berth_raft::Options::new(replica, peers, listen, data);
    let mut settings = berth_scheduler::Options::new(raft, nodes_listen, bootstrap);
    settings.planners = usize::try_from(options.planners).unwrap_or(1);
    if !options.has_sessions() {
        // Hosts that are registered without a node session send no heartbeats. Use the longest
        // heartbeat timeout, so that they are not declared unresponsive during the benchmark.
        settings.silent_after = SILENT_AFTER_MAX;
    }
    let scheduler = berth_scheduler::start(settings, tls, &Registry::new()).await?;
    let load = Load { scheduler: scheduler.clone(), synthetic, options };

    let mut orders = orders();
    let ended = loop {
        let order = tokio::select! {
            order = orders.recv() => order,
            reason = scheduler.stopped() => break Err(PlaceError::Stopped(format!("{reason}"))),
        };
        let Some(order) = order else { break Ok(()) };
        let response = tokio::select! {
            response = execute(&load, order?) => response,
            reason = scheduler.stopped() => break Err(PlaceError::Stopped(format!("{reason}"))),
            // The benchmark sends no command before it has the previous response, so `recv` can
            // return here only at the end of input.
            _ = orders.recv() => break Ok(()),
        };
        write_response(&response)?;
    };
    scheduler.shutdown().await;
    ended
}

/// Reads commands from standard input on a dedicated thread, because such a read cannot be
/// cancelled.
fn orders() -> mpsc::UnboundedReceiver<Result<ReplicaCommand, PlaceError>> {
    let (sender, receiver) = mpsc::unbounded_channel();
    std::thread::spawn(move || {
        for line in std::io::stdin().lock().lines() {
            let Ok(line) = line else { return };
            let order = serde_json::from_str(&line).map_err(PlaceError::Order);
            if sender.send(order).is_err() {
                return;
            }
        }
    });
    receiver
}

fn write_response(response: &ReplicaResponse) -> Result<(), PlaceError> {
    let mut line = serde_json::to_string(response).map_err(PlaceError::Order)?;
    line.push('\n');
    let mut out = std::io::stdout().lock();
    out.write_all(line.as_bytes())
        .and_then(|()| out.flush())
        .map_err(PlaceError::file_error("write to", Path::new("standard output")))
}

async fn execute(load: &Load, order: ReplicaCommand) -> ReplicaResponse {
    let outcome = match order {
        ReplicaCommand::Ready => ready(&load.scheduler).await,
        ReplicaCommand::AwaitHosts(count) => hosts_connected(&load.scheduler, count).await,
        ReplicaCommand::RecordImages => load.record_images().await.map(|()| ReplicaResponse::Done),
        ReplicaCommand::RegisterHosts => {
            load.register_hosts().await.map(|()| ReplicaResponse::Done)
        }
        ReplicaCommand::Place(wave) => Ok(ReplicaResponse::Placed(load.place(wave).await)),
        ReplicaCommand::Release(wave) => load.release(wave).await.map(|()| ReplicaResponse::Done),
        ReplicaCommand::Create { from, to } => {
            Ok(ReplicaResponse::Stepped(load.create(from, to).await))
        }
        ReplicaCommand::Start { from, to } => {
            Ok(ReplicaResponse::Stepped(load.start(from, to).await))
        }
        ReplicaCommand::OneAtATime { from, to } => {
            Ok(ReplicaResponse::WentAlone(load.one_at_a_time(from, to).await))
        }
        ReplicaCommand::Check { index } => checked(&load.scheduler, index).await,
        ReplicaCommand::Applied { index } => {
            applied(&load.scheduler, index).await.map(|()| ReplicaResponse::Done)
        }
        ReplicaCommand::Insist { number } => {
            load.create_with_retries(number).await.map(|()| ReplicaResponse::Done)
        }
        ReplicaCommand::Snapshot => snapshot(&load.scheduler),
    };
    outcome.unwrap_or_else(ReplicaResponse::Failed)
}

async fn ready(scheduler: &Scheduler) -> Result<ReplicaResponse, String> {
    let mut fleets = scheduler.watch();
    let set_up = fleets.wait_for(|fleet| fleet.cell().is_some());
    with_timeout("the cell is not set up", set_up).await?;
    // A replica that restarts from a snapshot has its state before it hears from the leader.
    let has_leader = async {
        while scheduler.replica().leader.is_none() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        Ok::<(), ()>(())
    };
    with_timeout("no leader is known", has_leader).await?;
    let status = scheduler.replica();
    let leader = status.leader.ok_or("no leader is known")?;
    Ok(ReplicaResponse::Ready { leader, term: status.term })
}

async fn hosts_connected(scheduler: &Scheduler, count: u64) -> Result<ReplicaResponse, String> {
    let mut fleets = scheduler.watch();
    let connected = fleets.wait_for(|fleet| fleet.host_counts().connected >= count);
    with_timeout("not all hosts are connected", connected).await?;
    Ok(ReplicaResponse::Done)
}

async fn applied(scheduler: &Scheduler, index: u64) -> Result<(), String> {
    let mut fleets = scheduler.watch();
    let applied = fleets.wait_for(|fleet| fleet.index() >= index);
    with_timeout("the replica lags behind", applied).await
}

fn snapshot(scheduler: &Scheduler) -> Result<ReplicaResponse, String> {
    let fleet = scheduler.watch().borrow().clone();
    let started = clock::now();
    let bytes = fleet.encode();
    let encode_ms = milliseconds(started.elapsed());
    let started = clock::now();
    let read = Fleet::decode(&bytes).map_err(|error| error.to_string())?;
    let decode_ms = milliseconds(started.elapsed());
    if read.state_hash() != fleet.state_hash() {
        return Err("the snapshot decodes to a different state".to_owned());
    }
    Ok(ReplicaResponse::Snapshot { bytes: bytes.len() as u64, encode_ms, decode_ms })
}

async fn checked(scheduler: &Scheduler, index: u64) -> Result<ReplicaResponse, String> {
    applied(scheduler, index).await?;
    let fleet = scheduler.watch().borrow().clone();
    let counts = VmState::NAMES.iter().zip(fleet.counts());
    Ok(ReplicaResponse::Checked(Checked {
        index: fleet.index(),
        term: scheduler.replica().term,
        state_hash: fleet.state_hash(),
        broken: fleet.check_invariants().err(),
        over_capacity: over_capacity(&fleet),
        silent_hosts: fleet.host_counts().silent,
        running: counts.filter(|(name, _)| **name == "running").map(|(_, count)| count).sum(),
        reservations: fleet.reservations().count() as u64,
    }))
}

async fn with_timeout<T, E>(
    timeout_message: &str,
    waiting: impl Future<Output = Result<T, E>>,
) -> Result<(), String> {
    match tokio::time::timeout(WAIT_TIMEOUT, waiting).await {
        Ok(Ok(_)) => Ok(()),
        Ok(Err(_)) => Err("the replica stopped".to_owned()),
        Err(_) => Err(timeout_message.to_owned()),
    }
}
