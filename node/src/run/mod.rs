//! The node process: starts every component in dependency order and waits for shutdown.
//!
//! Guarantees:
//! - Running VMs are adopted before any assignment is applied.
//! - Configuration and host errors are reported before the first session.
//! - Container VMs keep running after shutdown, and the next node process adopts them.

mod error;
mod hypervisor;

pub use error::NodeError;

use crate::agent::{self, Agent, Locate, SetReportSink};
use crate::facts::{FactsCollector, FactsError, FencingSafeguards, StaticHostFacts};
use crate::mailbox::Mailbox;
use crate::networks::Networks;
use crate::options::{GuestEgress, Options, Settings};
use crate::self_check::{Problems, SelfCheck};
use crate::session::{self, FactsGathered, LeaderContact, SendObservations, Session};
use crate::volumes::backups::BackupStores;
use crate::{connectivity, keeper, keeper_link, metrics_server, streams, usage, vm, witness};
use berth_metrics::clones::CloneMetrics;
use berth_metrics::node::NodeMetrics;
use berth_metrics::vm::VmMetrics;
use berth_metrics::{Registry, certificate};
use berth_model::HostId;
use berth_model::session::{FromNode, Schedulers};
use berth_node_datastore::{Reached, ReachedReader, Registrar, locks};
use berth_node_images::registry::Registries;
use berth_node_images::{self as images, Loader};
use berth_wire::identity::{Identity, Role};
use berth_wire::tls::Tls;
use hypervisor::{confiner, hypervisor, prepare_for_failover};
use std::fs;
use std::net::TcpListener;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// Interval at which the host's capacity and capabilities are collected again for the leader.
const FACTS_PERIOD: Duration = Duration::from_secs(10);

/// Runs the node until `shutdown` completes. Call it inside an actix system.
pub async fn run(options: Options, shutdown: impl Future<Output = ()>) -> Result<(), NodeError> {
    let settings = options.validate()?;
    let tls = Tls::load(&settings.tls)?;
    run_with(settings, tls, shutdown).await
}

/// Like [`run`], but with a certificate that the caller has loaded and may renew.
pub async fn run_with(
    settings: Settings,
    tls: Tls,
    shutdown: impl Future<Output = ()>,
) -> Result<(), NodeError> {
    check_identity(tls.identity(), settings.host)?;
    for path in [&settings.run_directory, &settings.state_directory] {
        fs::create_dir_all(path)
            .map_err(|source| NodeError::Directory { path: path.clone(), source })?;
    }
    let _lock = lock(&settings.run_directory)?;
    keeper::name_host(&settings.run_directory, settings.host)
        .map_err(|source| NodeError::Directory { path: settings.run_directory.clone(), source })?;
    let registry = Registry::new();
    let metrics = NodeMetrics::register(&registry).map_err(NodeError::Registry)?;
    let vm_metrics = VmMetrics::register(&registry).map_err(NodeError::Registry)?;
    let clones = CloneMetrics::register(&registry).map_err(NodeError::Registry)?;
    berth_metrics::process::register(&registry).map_err(NodeError::Registry)?;
    let own_tls = tls.clone();
    certificate::register_with(&registry, move || own_tls.expires_at_ms())
        .map_err(NodeError::Registry)?;
    let (server, address) = metrics_server::serve(settings.metrics_listen, Some(&tls), registry)?;
    let server_handle = server.handle();
    actix_rt::spawn(server);
    let name = &settings.host_name;
    tracing::info!(host = %settings.host, name, metrics = %address, "node starting");

    let (mut registrar, datastores) = Registrar::new(&settings);
    // Check which datastores are reachable before adopting any running VM, because a run's files
    // are stored on datastores.
    let registrar = blocking(move || {
        registrar.survey();
        registrar
    })
    .await;
    let saved_schedulers = known_schedulers(&settings.state_directory);
    // Use the configured schedulers until the cell has sent its own list.
    let schedulers_on_disk = saved_schedulers
        .as_ref()
        .map_or(&settings.schedulers, |saved_schedulers| &saved_schedulers.addresses);
    let schedulers = watch::Sender::new(schedulers_on_disk.keys().copied().collect());
    // Set up networking before spare VMs are started and before any VM is adopted.
    let networks = open_networks(&settings).await;
    networks.block_destinations(&settings.closed);
    networks.block_schedulers(schedulers_on_disk);
    networks.reserve([settings.stream_listen.port(), address.port()].into());
    actix_rt::spawn(networks.clone().run(metrics.clone()));
    let confiner = confiner(&settings, &metrics).await?;
    let hypervisor =
        hypervisor(&settings, confiner.clone(), clones).await.map_err(NodeError::Hypervisor)?;
    metrics.shares.set(i64::from(hypervisor.weighs()));
    let run_directory = settings.run_directory.clone();
    if let Err(error) = blocking(move || vm::remove_incomplete_runs(&run_directory)).await {
        tracing::warn!(%error, "cannot remove incomplete run directories");
    }
    let saved_runs = vm::saved_settings(&settings.run_directory)
        .await
        .map_err(|source| NodeError::Adopt { path: settings.run_directory.clone(), source })?;
    let migration_channels = vm::migration::MigrationChannels::default();
    let context = agent::AgentContext {
        run_directory: settings.run_directory.clone(),
        datastores: datastores.clone(),
        hypervisor: hypervisor.clone(),
        networks: networks.clone(),
        passages: migration_channels.clone(),
        vm_metrics,
        metrics: metrics.clone(),
    };
    let (agent, changes) = Agent::start(context, saved_runs);
    let (keeper_leases, leases) = watch::channel(None);
    let (contact, safeguards) = connect_keeper(&settings, &agent, keeper_leases, &metrics);
    let check = SelfCheck {
        tls: tls.clone(),
        datastores: settings.datastores.iter().map(|it| it.name.clone()).collect(),
        leases,
        contact: contact.subscribe(),
        agent: Mailbox::new(&agent, metrics.mailbox("agent")),
    };
    sweep(&datastores, settings.host).await;
    actix_rt::spawn(crate::replaced_disks::expiry::run(datastores.clone()));

    let (listener, stream_address) = listen(&settings)?;
    let registries = Registries::new(settings.registries.clone());
    let mut backups = BackupStores::new(&settings.backup_stores).map_err(NodeError::Backups)?;
    backups.record_mounts(&settings.state_directory);
    let loader = Loader::new(settings.host, &settings.limits, registries, metrics.clone());
    let context = streams::StreamContext {
        tls: tls.clone(),
        agent: Mailbox::<Locate>::new(&agent, metrics.mailbox("agent")),
        visits: Mailbox::new(&agent, metrics.mailbox("agent")),
        changes,
        datastores: datastores.clone(),
        loader,
        schedulers: schedulers.subscribe(),
        metrics: metrics.clone(),
        limit: settings.limits.streams,
        image_grace: Duration::from_secs(settings.limits.image_grace_seconds),
        hypervisor: hypervisor.clone(),
        image_tool: settings.qemu_img.clone(),
        backups,
        passages: migration_channels,
    };
    // Streams get their own thread, so that encrypting an archive cannot delay a heartbeat.
    let streams = actix_rt::Arbiter::new();
    streams.spawn(streams::serve(listener, context));

    let static_facts = StaticHostFacts {
        accelerator: hypervisor.accelerator(),
        cpu: hypervisor.cpu(),
        hypervisor: hypervisor.description(),
        compatibility: hypervisor.compatibility(),
        stream_address,
        metrics_address: address,
        shares: hypervisor.weighs(),
        networks: networks.clone(),
        guard: safeguards.clone(),
    };
    // Wait for the switch before collecting the host facts, or the node would register with the
    // cell as having no network support.
    networks.wait_for_switch().await;
    let mut labelled = settings.clone();
    labelled.labels.extend(hypervisor.cpu_labels());
    let collector = FactsCollector::new(labelled, static_facts, registrar, metrics.clone());
    let (collector, facts) = gather(collector).await;
    let session = Session::start(
        session::SessionContext {
            tls,
            seeds: settings.schedulers.clone(),
            floor: session::FLOOR.load(&settings.state_directory).map_err(|source| {
                NodeError::State { path: settings.state_directory.clone(), source }
            })?,
            heard: saved_schedulers,
            schedulers,
            contact: contact.clone(),
            state_directory: settings.state_directory.clone(),
            agent: Mailbox::new(&agent, metrics.mailbox("agent")),
            networks: networks.clone(),
            metrics: metrics.clone(),
        },
        facts?,
    );
    let reports = Mailbox::new(&session, metrics.mailbox("session"));
    Mailbox::new(&agent, metrics.mailbox("agent")).ask(SetReportSink(reports)).await;
    let session_mailbox = Mailbox::new(&session, metrics.mailbox("session"));
    actix_rt::spawn(keep_gathering(
        collector,
        session_mailbox,
        networks,
        safeguards,
        check.start(),
    ));
    let observations = Mailbox::new(&session, metrics.mailbox("session"));
    let (runs, fencing) = (Mailbox::new(&agent, metrics.mailbox("agent")), metrics.fencing);
    actix_rt::spawn(usage::run(contact.subscribe(), runs, observations.clone(), fencing.clone()));
    actix_rt::spawn(prepare_for_failover(contact.subscribe(), hypervisor.clone()));
    let send_sightings =
        move |sightings| observations.post(SendObservations(FromNode::Sightings(sightings)));
    actix_rt::spawn(witness::run(contact.subscribe(), datastores, fencing, send_sightings));

    shutdown.await;
    tracing::info!("node stopping; container VMs keep running");
    streams.stop();
    hypervisor.close().await;
    server_handle.stop(false).await;
    blocking(move || confiner.close()).await;
    Ok(())
}

/// Starts the keeper client and the connectivity check. Returns the channel on which the session
/// publishes its leader contact, and the fencing status from the keeper and the lock probes.
fn connect_keeper(
    settings: &Settings,
    agent: &actix::Addr<Agent>,
    leases: watch::Sender<Option<std::collections::BTreeSet<String>>>,
    metrics: &NodeMetrics,
) -> (watch::Sender<LeaderContact>, FencingSafeguards) {
    let terms = session::TERMS.load(&settings.state_directory).unwrap_or_else(|error| {
        tracing::warn!(%error, "cannot read the saved lease duration and landmarks");
        None
    });
    let contact = watch::Sender::new(LeaderContact { terms, ..LeaderContact::default() });
    let (heartbeat_sender, heartbeat) = watch::channel(keeper::NodeHeartbeat::default());
    actix_rt::spawn(connectivity::run(
        contact.subscribe(),
        heartbeat_sender,
        metrics.fencing.clone(),
    ));
    let (is_strong, late) = (watch::Sender::new(false), watch::Sender::default());
    let locks = locks::probe(&settings.datastores, settings.host, &metrics.fencing);
    let safeguards =
        FencingSafeguards { is_strong: is_strong.subscribe(), late: late.subscribe(), locks };
    actix_rt::spawn(keeper_link::run_keeper_client(keeper_link::KeeperClient {
        run_directory: settings.run_directory.clone(),
        word: heartbeat,
        is_strong,
        late,
        leases,
        agent: Mailbox::new(agent, metrics.mailbox("agent")),
        metrics: metrics.clone(),
    }));
    (contact, safeguards)
}

async fn open_networks(settings: &Settings) -> Networks {
    let way_out = match settings.guest_egress {
        GuestEgress::Allow => true,
        GuestEgress::LoopbackProtected => false,
    };
    let run_directory = settings.run_directory.clone();
    blocking(move || Networks::open(&run_directory, way_out)).await
}

/// Loads the saved scheduler list. Without it, the node falls back to the configured schedulers.
fn known_schedulers(state_directory: &Path) -> Option<Schedulers> {
    session::SCHEDULERS.load(state_directory).unwrap_or_else(|error| {
        tracing::warn!(%error, "cannot read the saved scheduler addresses");
        None
    })
}

fn check_identity(found: &Identity, host: HostId) -> Result<(), NodeError> {
    let expected = host.to_string();
    if found.role == Role::Node && found.id == expected {
        return Ok(());
    }
    Err(NodeError::Identity { found: found.clone(), expected })
}

/// Locks the run directory. Two nodes that shared it would both adopt the running VMs.
fn lock(run_directory: &Path) -> Result<fs::File, NodeError> {
    let path = run_directory.join("node.lock");
    let failed = |source| NodeError::Directory { path: path.clone(), source };
    let file = fs::OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(false)
        .open(&path)
        .map_err(failed)?;
    match rustix::fs::flock(&file, rustix::fs::FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => Ok(file),
        Err(rustix::io::Errno::WOULDBLOCK) => Err(NodeError::Running(run_directory.to_owned())),
        Err(error) => Err(failed(error.into())),
    }
}

/// Removes files that a killed node of this host left partially created or partially deleted.
async fn sweep(datastores: &ReachedReader, host: HostId) {
    let reached: Arc<Reached> = datastores.borrow().clone();
    blocking(move || {
        for datastore in reached.values() {
            let swept = images::sweep(datastore, host)
                .and_then(|drafts| Ok((drafts, agent::sweep(datastore)?)));
            match swept {
                Ok((0, 0)) => {}
                Ok((drafts, discarded)) => {
                    tracing::info!(datastore = datastore.name, drafts, discarded, "swept");
                }
                Err(error) => {
                    tracing::warn!(datastore = datastore.name, %error,
                        "cannot clean up the datastore");
                }
            }
        }
    })
    .await;
}

/// Binds the stream listener. Returns it with the address to advertise to schedulers.
fn listen(settings: &Settings) -> Result<(TcpListener, String), NodeError> {
    let address = settings.stream_listen;
    let failed = |source| NodeError::Streams { address, source };
    let listener = TcpListener::bind(address).map_err(failed)?;
    listener.set_nonblocking(true).map_err(failed)?;
    let bound = listener.local_addr().map_err(failed)?;
    Ok((listener, settings.stream_advertise.clone().unwrap_or_else(|| bound.to_string())))
}

async fn gather(
    mut collector: FactsCollector,
) -> (FactsCollector, Result<berth_model::HostFacts, FactsError>) {
    blocking(move || {
        let facts = collector.gather();
        (collector, facts)
    })
    .await
}

async fn keep_gathering(
    mut collector: FactsCollector,
    session: Mailbox<FactsGathered>,
    networks: Networks,
    mut safeguards: FencingSafeguards,
    mut problems: watch::Receiver<Problems>,
) {
    let mut clock = tokio::time::interval(FACTS_PERIOD);
    clock.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Skip);
    let (mut address, mut reset) = (networks.address(), None);
    loop {
        tokio::select! {
            _ = clock.tick() => {}
            // Report a new switch address at once, because the cell's networks depend on it.
            () = networks.wait_for_address_change(address) => {}
            () = networks.wait_for_reset_change(reset) => {}
            () = safeguards.changed() => {}
            Ok(()) = problems.changed() => {}
        }
        (address, reset) = (networks.address().or(address), networks.connections_reset());
        let facts;
        (collector, facts) = gather(collector).await;
        match facts {
            Ok(mut facts) => {
                facts.labels.extend(
                    problems.borrow().iter().map(|(label, it)| ((*label).to_owned(), it.clone())),
                );
                // If the session's mailbox is full, these host facts are dropped. They are
                // collected and sent again in the next period.
                session.post(FactsGathered(Box::new(facts)));
            }
            Err(error) => tracing::error!(%error, "cannot collect host facts"),
        }
    }
}

/// Runs `work` on the blocking thread pool. A panic in `work` is a bug, so it is propagated.
async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    match tokio::task::spawn_blocking(work).await {
        Ok(done) => done,
        Err(error) => match error.try_into_panic() {
            Ok(panic) => std::panic::resume_unwind(panic),
            // The blocking task is cancelled only when the runtime shuts down. That also drops this
            // future, so waiting forever is safe.
            Err(_) => std::future::pending().await,
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn second_node_on_same_run_directory_is_refused() {
        let directory = tempfile::tempdir().unwrap();
        let first = lock(directory.path()).unwrap();
        assert!(matches!(lock(directory.path()), Err(NodeError::Running(_))));
        drop(first);
        lock(directory.path()).unwrap();
    }

    #[test]
    fn certificate_for_other_host_or_role_is_refused() {
        let host = HostId::from_bytes([1; 16]);
        let check = |role, id: HostId| {
            check_identity(&Identity::new("cell", role, id.to_string()), host).is_ok()
        };
        assert!(check(Role::Node, host));
        assert!(!check(Role::Keeper, host));
        assert!(!check(Role::Node, HostId::from_bytes([2; 16])));
    }
}
