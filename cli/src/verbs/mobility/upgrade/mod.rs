//! `berth cluster upgrade-hosts`: a tool for the cell's rolling maintenance, which runs a command for
//! each drained host.
//!
//! Guarantees: the command runs only for a host that this process has claimed. Commands that are
//! running when the maintenance stops are awaited and reported.

mod serial;

use super::drain::POLL_INTERVAL;
use super::preview;
use super::rolling::patch;
use crate::verbs::connection::Connection;
use crate::verbs::get;
use crate::verbs::output::{self, Format};
use crate::verbs::polling::retry_unavailable;
use anyhow::{Context, Result, anyhow, bail, ensure};
use berth_cli_base::units::parse_seconds;
use berth_cli_base::{clock, pages, progress};
use berth_client::view::{
    HostPhase, HostView, PreviewRequest, RollingAction, RollingHostRequest, RollingRequest,
    RollingState, RollingView,
};
use berth_client::{Client, ClientError, ListQuery, WriteOptions};
use berth_model::FeatureLevel;
use berth_model::notation::escape_line;
use berth_model::rolling::{RollingMaintenance, RollingOptions};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use std::time::Duration;

const HOST_VARIABLE: &str = "BERTH_UPGRADE_HOST";
const OPTIONS: &WriteOptions = &WriteOptions::NONE;

/// Run a rolling upgrade of a cluster's hosts.
///
/// Starts a rolling maintenance, and runs COMMAND on this machine for each drained host. COMMAND gets
/// the host's name in BERTH_UPGRADE_HOST. The cell returns the host to service once it is connected.
/// The first failure stops the upgrade and leaves that host drained.
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "Examples:\n  \
    berth cluster upgrade-hosts default -- ./upgrade-host.sh\n  \
    berth cluster upgrade-hosts default --hosts rack=r1 --parallel 4 -- ./upgrade-host.sh")]
pub struct Arguments {
    /// Name or ID of the cluster.
    cluster: String,
    /// Upgrade only these hosts, such as h1,h2 or rack=r1 (repeatable).
    #[arg(long, value_name = "HOSTS")]
    hosts: Vec<String>,
    /// Maximum number of hosts out of service at once. Hosts after the first are drained only while
    /// the cluster keeps its failover capacity [default: 1].
    #[arg(long, value_name = "HOSTS")]
    parallel: Option<u32>,
    /// Continue the cluster's rolling maintenance. Runs COMMAND again for the hosts that have failed or
    /// are claimed, so make sure that no earlier COMMAND is still running.
    #[arg(long, conflicts_with_all = ["from", "hosts", "settle"])]
    resume: bool,
    /// Start again at this host, and undrain the host afterwards. Hosts are upgraded in name order.
    #[arg(long, value_name = "HOST")]
    from: Option<String>,
    /// Seconds to wait for a host to drain, and again for it to reconnect.
    #[arg(long, value_name = "SECONDS", value_parser = parse_seconds::<u32>, default_value_t = 3600)]
    timeout: u32,
    /// Seconds that a host must stay connected after the command. A host that has started to reboot
    /// still appears connected for a few seconds.
    #[arg(long, value_name = "SECONDS", value_parser = parse_seconds::<u32>, default_value_t = 30)]
    settle: u32,
    /// Show the moves and the risks that they add, and change nothing.
    #[arg(long, conflicts_with = "resume")]
    dry_run: bool,
    #[command(flatten)]
    connection: Connection,
    /// Program to run for each host, and its arguments.
    #[arg(last = true, required_unless_present = "dry_run", value_name = "COMMAND")]
    command: Vec<String>,
}

struct Upgrade<'a> {
    client: Client,
    arguments: &'a Arguments,
}

pub async fn run(arguments: Arguments) -> Result<()> {
    let upgrade = Upgrade { client: arguments.connection.client()?, arguments: &arguments };
    if arguments.dry_run {
        upgrade.check_start().await?;
        return preview::show(&upgrade.client, &upgrade.operation(), arguments.connection.output)
            .await;
    }
    if upgrade.client.cell().await?.feature_level < FeatureLevel::HOST_GROUPS.0 {
        return serial::run(&arguments).await;
    }
    let first = if arguments.resume { upgrade.resume().await? } else { upgrade.start().await? };
    let last = upgrade.work(first).await?;
    if last.state != RollingState::Done {
        return Err(interrupted(&last));
    }
    let mut done = upgrade.hosts().await?;
    done.retain(|host| {
        last.hosts.iter().any(|it| it.host == host.name && it.phase == HostPhase::Done)
    });
    match arguments.connection.output {
        Format::Table if last.hosts.is_empty() => {
            output::line(&format!("{} has no hosts", last.cluster))
        }
        format @ (Format::Table | Format::Json | Format::Yaml) => {
            get::print_all(&get::HOSTS, done, format)
        }
    }
}

impl Upgrade<'_> {
    /// Returns whether the upgrade replaces an earlier rolling maintenance.
    async fn check_start(&self) -> Result<bool> {
        let Arguments { cluster, hosts, from, .. } = self.arguments;
        let all = self.hosts().await?;
        if let Some(silent) = all.iter().find(|host| hosts.is_empty() && host.state != "connected")
        {
            bail!(
                "{} is unresponsive; recover or delete it, or leave it out with --hosts",
                silent.name
            );
        }
        if let Some(from) = from {
            let is_known = all.iter().any(|host| [&host.name, &host.id].contains(&from));
            ensure!(is_known, "--from: `{cluster}` has no host `{from}`");
        }
        match self.client.cluster(cluster).await?.rolling_maintenance {
            Some(RollingState::Running | RollingState::Paused) if from.is_none() => bail!(
                "`{cluster}` has a rolling maintenance; continue it with --resume, or end it with \
                 `berth cluster rolling cancel {cluster}`"
            ),
            Some(_) => Ok(true),
            None => Ok(false),
        }
    }

    async fn start(&self) -> Result<RollingView> {
        let cluster = &self.arguments.cluster;
        if self.check_start().await? {
            self.client.cancel_rolling_maintenance(cluster, OPTIONS).await?;
        }
        preview::warn(&self.client, &self.operation()).await;
        let request = self.request();
        let response = self.client.start_rolling_maintenance(cluster, &request, OPTIONS).await;
        response.context("the upgrade was not started")
    }

    fn request(&self) -> RollingRequest {
        let Arguments { hosts, from, .. } = self.arguments;
        let mut request = RollingRequest::default();
        (request.hosts, request.from) =
            (Some(hosts.clone()).filter(|it| !it.is_empty()), from.clone());
        (request.parallel, request.use_failover_capacity) =
            (self.arguments.parallel.or(Some(1)), true);
        request.timeout_seconds =
            Some(self.arguments.timeout.clamp(1, RollingOptions::SECONDS_MAX));
        request.settle_seconds = Some(self.arguments.settle);
        request
    }

    fn operation(&self) -> PreviewRequest {
        PreviewRequest::RollingMaintenance {
            cluster: self.arguments.cluster.clone(),
            options: self.request(),
        }
    }

    async fn resume(&self) -> Result<RollingView> {
        let Arguments { cluster, parallel, .. } = self.arguments;
        let view = self
            .client
            .patch_rolling_maintenance(cluster, &patch(false, *parallel), OPTIONS)
            .await?;
        for host in view.hosts.iter().filter(|host| host.phase == HostPhase::Working) {
            self.report((&host.host, None), RollingAction::Retry, None).await?;
        }
        Ok(view)
    }

    /// Runs the command for each drained host, until the maintenance has ended or stopped.
    async fn work(&self, mut view: RollingView) -> Result<RollingView> {
        let mut running = FuturesUnordered::new();
        let outcome = loop {
            let next =
                self.retry(async || self.client.rolling_maintenance(&view.cluster).await).await;
            match next.context("cannot get the status of the upgrade") {
                Ok(next) if next.started_at_ms == view.started_at_ms => {
                    report_changes(&std::mem::replace(&mut view, next), &view);
                }
                Ok(_) => {
                    break Err(anyhow!("another rolling maintenance has replaced the upgrade"));
                }
                Err(error) => break Err(error),
            }
            if ![RollingState::Running, RollingState::Paused].contains(&view.state) {
                break Ok(view);
            }
            let is_offered =
                |phase| view.state == RollingState::Running && phase == HostPhase::Drained;
            let offered = view.hosts.iter().filter(|host| is_offered(host.phase));
            running.extend(offered.map(|host| self.upgrade(host.host.clone())));
            let until = tokio::time::Instant::now() + POLL_INTERVAL;
            let mut failure = None;
            while let Ok(Some(result)) = tokio::time::timeout_at(until, running.next()).await {
                failure = failure.or(result.err());
            }
            if let Some(error) = failure {
                break Err(error);
            }
            tokio::time::sleep_until(until).await;
        };
        let rest: Vec<Result<()>> = running.collect().await;
        outcome.and_then(|view| rest.into_iter().collect::<Result<()>>().map(|()| view))
    }

    async fn upgrade(&self, host: String) -> Result<()> {
        // Each claim has its own name, so that a host that is seen drained twice is claimed once.
        let worker = format!("upgrade-hosts-{:08x}", rand::random::<u32>());
        match self.report((&host, Some(&worker)), RollingAction::Claim, None).await {
            // Another tool was faster, or the maintenance was paused.
            Err(error) if error.problem().is_some_and(|problem| problem.status == 409) => {
                return Ok(());
            }
            claimed => claimed.with_context(|| format!("cannot claim {host}"))?,
        };
        let (action, reason) = match run_command(self.arguments, &host).await {
            Ok(()) => (RollingAction::Finish, None),
            Err(error) => {
                let reason =
                    format!("{error:#}").chars().take(RollingMaintenance::REASON_MAX).collect();
                (RollingAction::Fail, Some(reason))
            }
        };
        match self.report((&host, Some(&worker)), action, reason).await {
            // The cell or an operator has given the host up, and the status has the reason.
            Err(error) if error.problem().is_some_and(|problem| problem.status == 409) => Ok(()),
            reported => {
                reported.map(drop).with_context(|| format!("cannot report the outcome for {host}"))
            }
        }
    }

    async fn report(
        &self,
        (host, worker): (&str, Option<&str>),
        action: RollingAction,
        reason: Option<String>,
    ) -> Result<RollingView, ClientError> {
        let mut request = RollingHostRequest::default();
        (request.action, request.worker, request.reason) =
            (action, worker.map(str::to_owned), reason);
        self.retry(async || {
            self.client.step_rolling_host(&self.arguments.cluster, host, &request, OPTIONS).await
        })
        .await
    }

    /// Retries for the whole timeout, because the scheduler may run on a host that is being upgraded.
    async fn retry<T>(
        &self,
        request: impl AsyncFn() -> Result<T, ClientError>,
    ) -> Result<T, ClientError> {
        let deadline = clock::now() + Duration::from_secs(self.arguments.timeout.into());
        loop {
            match retry_unavailable(Some(deadline), &request).await {
                Err(error) if error.is_server_unavailable() && clock::now() < deadline => {}
                result => return result,
            }
        }
    }

    async fn hosts(&self) -> Result<Vec<HostView>> {
        let query =
            ListQuery { cluster: Some(self.arguments.cluster.clone()), ..ListQuery::default() };
        Ok(pages::all_of(query, async |query| self.client.hosts(&query).await).await?)
    }
}

async fn run_command(arguments: &Arguments, host: &str) -> Result<()> {
    let (program, words) = arguments.command.split_first().context("no command was given")?;
    let mut command = tokio::process::Command::new(program);
    // Redirect the command's stdout to stderr, because stdout is reserved for the result.
    command.args(words).env(HOST_VARIABLE, host).stdout(std::io::stderr());
    let status = command.status().await.with_context(|| format!("cannot run {program}"))?;
    ensure!(status.success(), "{program} failed with {status}");
    Ok(())
}

fn report_changes(before: &RollingView, now: &RollingView) {
    for (_, host) in before.hosts.iter().zip(&now.hosts).filter(|(old, new)| old.phase != new.phase)
    {
        progress::line(&format!("{}: {}", host.host, host.phase.name()));
    }
    if before.state != now.state {
        progress::line(&format!("{}: {}", now.cluster, now.state.name()));
    }
}

fn interrupted(view: &RollingView) -> anyhow::Error {
    let Some(reason) = view.reason.as_deref().map(escape_line) else {
        return anyhow!("the upgrade was {}", view.state.name());
    };
    let first = view.hosts.iter().find(|host| !host.phase.has_ended());
    let from =
        first.map(|it| format!(", or start again with `--from {}`", it.host)).unwrap_or_default();
    anyhow!("the upgrade has stopped: {reason}; continue with `--resume`{from}")
}
