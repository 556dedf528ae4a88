//! `berth scheduler`: a replica, its nodes listener and its two HTTP APIs.

use super::founding::{self, Permit};
use super::{
    Arguments, ShutdownSignal, peer_addresses, public_certificate, raise_open_files, renewal,
    signing,
};
use anyhow::{Context, Result};
use berth_api::audit::{AuditLog, AuditOptions};
use berth_api::{Operations, SharedState};

use berth_cli_base::config::{self, SchedulerConfig};
use berth_metrics::Registry;
use berth_metrics::api::ApiMetrics;
use berth_model::monitoring::ListenAddress;
use berth_scheduler::{BootstrapOptions, Options};

use std::sync::Arc;
use std::time::Duration;

pub async fn run(arguments: Arguments) -> Result<()> {
    let mut shutdown = ShutdownSignal::listen()?;
    raise_open_files();
    let config: SchedulerConfig = config::load(&arguments.config, &arguments.set)?;
    let tls = signing::load_certificate(&config)?;
    let cell = tls.identity().cell.clone();
    founding::check(&arguments.config, &config, &cell)?;
    let registry = Registry::new();
    let api_metrics = ApiMetrics::register(&registry).context("cannot register metrics")?;
    berth_metrics::process::register(&registry).context("cannot register metrics")?;
    let listeners = (
        config.api.listener("api").map_err(anyhow::Error::msg)?,
        config.docker.listener().listener("docker").map_err(anyhow::Error::msg)?,
    );
    if let Some(files) = &config.public_tls {
        let has_tls = listeners.0.tls || listeners.1.tls;
        anyhow::ensure!(has_tls, "public_tls has no effect without TLS; set api.tls or docker.tls");
        public_certificate::follow(
            &tls,
            &files.certificate,
            &files.key,
            config.tls.key.with_file_name("last-public-tls.key"),
        );
    }

    let mut options = options(&config, &cell)?;
    options.api = Some(ListenAddress { address: listeners.0.address, tls: listeners.0.tls });
    let scheduler = berth_scheduler::start(options, tls.clone(), &registry)
        .await
        .context("cannot start the scheduler")?;
    actix_rt::spawn(founding::finish(config.clone(), cell, scheduler.clone()));
    let audit = AuditOptions {
        directory: config.audit.directory.clone().unwrap_or_else(|| config.data.join("audit")),
        file_bytes: config.audit.file_bytes,
        files: config.audit.files,
    };
    let log = AuditLog::open(&audit, config.replica)
        .with_context(|| format!("cannot open the audit log in {}", audit.directory.display()))?;
    let shared = Arc::new(SharedState::with_audit(log));
    let (issuer_config, group) = (config.clone(), scheduler.clone());
    let issuer = async move || renewal::issuer_of_scheduler(&issuer_config, &group);
    actix_rt::spawn(signing::maintain(config.clone(), tls.clone(), scheduler.clone()));
    actix_rt::spawn(peer_addresses::keep(config.data.clone(), scheduler.clone()));
    actix_rt::spawn(renewal::keep_renewed(tls.clone(), config.tls.files(), issuer));
    let (stop_controllers, stop) = tokio::sync::watch::channel(false);
    let operations =
        Operations::new(shared.clone(), scheduler.clone(), tls.clone(), api_metrics.clone(), stop);
    // The Docker API comes first, because its list of allowed registries applies to `/v1` too.
    let docker = berth_api::docker::listen(
        berth_api::docker::Options {
            listener: listeners.1,
            endpoint: config.docker.endpoint.clone(),
            registries: config.docker.registries.clone(),
        },
        shared.clone(),
        scheduler.clone(),
        tls.clone(),
        api_metrics.clone(),
    )
    .await
    .context("cannot serve the Docker endpoint")?;
    let api = berth_api::v1::listen(
        berth_api::v1::Options {
            authority: Some(config.authority_path()),
            ..berth_api::v1::Options::new(listeners.0)
        },
        shared,
        scheduler.clone(),
        tls,
        api_metrics,
        registry,
    )
    .await
    .context("cannot serve /v1")?;
    operations.start_controllers();
    tracing::info!(
        replica = config.replica,
        api = %api.address(),
        docker = %docker.address(),
        nodes = %config.nodes.listen,
        "scheduler started"
    );

    let stopped = tokio::select! {
        () = shutdown.received() => None,
        reason = scheduler.stopped() => Some(reason),
    };
    tracing::info!("scheduler shutting down");
    stop_controllers.send_replace(true);
    docker.shutdown().await;
    api.shutdown().await;
    // If this replica is the Raft leader, `shutdown` first transfers leadership, so that the other
    // replicas need not wait for an election timeout.
    scheduler.shutdown().await;
    match stopped {
        None => Ok(()),
        Some(reason) => anyhow::bail!("the replica failed: {reason}"),
    }
}

fn options(config: &SchedulerConfig, cell: &str) -> Result<Options> {
    let mut raft = berth_raft::Options::new(
        config.replica,
        config.peers().map_err(anyhow::Error::msg)?,
        config.raft.listen,
        config.data.clone(),
    );
    if Permit::find(&config.data, cell) == Some(Permit::Replace) {
        // As after a restore, this replica continues alone.
        let address = raft.peers.get(&config.replica).copied().unwrap_or(config.raft.listen);
        raft.peers = [(config.replica, address)].into();
    }
    raft.moved = peer_addresses::load(&config.data);
    raft.snapshot_bytes_per_second = config.raft.snapshot_bytes_per_second;
    let bootstrap = BootstrapOptions {
        clusters: config
            .clusters
            .iter()
            .map(|cluster| (cluster.name.clone(), cluster.policy()))
            .collect(),
        endpoints: vec![(config.docker.endpoint.clone(), Default::default())],
    };
    let mut options = Options::new(raft, config.nodes.listen, bootstrap);
    options.nodes_advertise = config.nodes.advertise;
    options.space.low_water = config.raft.low_water_bytes;
    options.silent_after = Duration::from_millis(config.nodes.silent_after_ms);
    options.planners = config.planning.planners;
    options.fence_commands = config.fence.clone();
    options.placement_queue = config.planning.queue_items;
    (options.backup, options.has_local_backups) =
        (config.backup_options(), config.backup.is_none());
    options.authority = Some(config.authority_path());
    options.key_file = config.key_file();
    options.max_hold = config.planning.max_hold_ms.map(Duration::from_millis);
    Ok(options)
}
