//! `berth cluster rolling`: starts, watches and steers the rolling maintenance of a cluster.

use super::preview;
use crate::verbs::connection::Connection;
use crate::verbs::get::watch;
use crate::verbs::output::{self, Format};
use anyhow::Result;
use berth_cli_base::units::{self, parse_seconds, parse_word};
use berth_client::WriteOptions;
use berth_client::view::{
    HostPhase, PreviewRequest, RollingAction, RollingHostRequest, RollingHostView, RollingPatch,
    RollingRequest, RollingView,
};

/// Drain a cluster's hosts in turn, for a tool to work on.
///
/// The cell drains as many hosts at once as failover capacity, rules and --parallel allow. A tool
/// claims each drained host and reports when it has finished. `berth cluster upgrade-hosts` is such
/// a tool.
#[derive(Clone, Debug, clap::Subcommand)]
#[command(after_help = "Examples:\n  \
    berth cluster rolling start default --hosts rack=r1 --parallel 4\n  \
    berth cluster rolling status default --watch\n  \
    berth cluster rolling host default h1 claim --worker me")]
pub enum Verb {
    /// Start a rolling maintenance.
    Start {
        #[command(flatten)]
        target: Target,
        /// Maintain only these hosts, such as h1,h2 or rack=r1 (repeatable).
        #[arg(long, value_name = "HOSTS")]
        hosts: Vec<String>,
        /// Maximum number of hosts out of service at once [default: 10].
        #[arg(long, value_name = "HOSTS")]
        parallel: Option<u32>,
        /// Seconds to wait for a host to drain, and again for it to return [default: 3600].
        #[arg(long, value_name = "SECONDS", value_parser = parse_seconds::<u32>)]
        timeout: Option<u32>,
        /// Seconds that a host must stay connected after the work [default: 30].
        #[arg(long, value_name = "SECONDS", value_parser = parse_seconds::<u32>)]
        settle: Option<u32>,
        /// Drain one host at a time even if the cluster then lacks its failover capacity.
        #[arg(long)]
        use_failover_capacity: bool,
        /// Show the moves and the risks that they add, and change nothing.
        #[arg(long)]
        dry_run: bool,
    },
    /// Show the state of the maintenance, and the hosts that are out of service or skipped.
    Status {
        #[command(flatten)]
        target: Target,
        /// Print the output again whenever it changes, until interrupted.
        #[arg(long, short)]
        watch: bool,
    },
    /// Drain and hand out no further host. Claimed hosts still return to service.
    Pause(Target),
    /// Continue a paused or stopped maintenance, and retry its failed hosts.
    Resume {
        #[command(flatten)]
        target: Target,
        /// Change the maximum number of hosts out of service at once.
        #[arg(long, value_name = "HOSTS")]
        parallel: Option<u32>,
    },
    /// End the maintenance, and return the hosts that no tool has claimed to service.
    Cancel(Target),
    /// Claim a drained host, report the outcome of the work, or retry or skip a host.
    Host {
        #[command(flatten)]
        target: Target,
        /// Name or ID of the host.
        host: String,
        /// claim, finish, fail, retry or skip.
        #[arg(value_parser = parse_word::<RollingAction>)]
        action: RollingAction,
        /// A name that is unique to the tool's process, for claim, finish and fail.
        #[arg(long, value_name = "NAME")]
        worker: Option<String>,
        /// Why the work failed.
        #[arg(long, value_name = "TEXT")]
        reason: Option<String>,
    },
}

#[derive(Clone, Debug, clap::Args)]
pub struct Target {
    /// Name or ID of the cluster.
    cluster: String,
    #[command(flatten)]
    connection: Connection,
}

pub async fn run(verb: Verb) -> Result<()> {
    let (Verb::Start { target, .. }
    | Verb::Status { target, .. }
    | Verb::Pause(target)
    | Verb::Resume { target, .. }
    | Verb::Cancel(target)
    | Verb::Host { target, .. }) = verb.clone();
    let (client, cluster, format) =
        (target.connection.client()?, &target.cluster, target.connection.output);
    let options = &WriteOptions::NONE;
    let view = match verb {
        Verb::Start {
            hosts, parallel, timeout, settle, use_failover_capacity, dry_run, ..
        } => {
            let mut request = RollingRequest::default();
            request.hosts = Some(hosts).filter(|hosts| !hosts.is_empty());
            (request.timeout_seconds, request.settle_seconds) = (timeout, settle);
            (request.parallel, request.use_failover_capacity) = (parallel, use_failover_capacity);
            let operation = PreviewRequest::RollingMaintenance {
                cluster: cluster.clone(),
                options: request.clone(),
            };
            if dry_run {
                return preview::show(&client, &operation, format).await;
            }
            preview::warn(&client, &operation).await;
            client.start_rolling_maintenance(cluster, &request, options).await
        }
        Verb::Status { watch: false, .. } => client.rolling_maintenance(cluster).await,
        Verb::Status { watch: true, .. } => {
            let current = async || render(&client.rolling_maintenance(cluster).await?, format);
            let separator = if format == Format::Yaml { "---\n" } else { "\n" };
            return watch::follow(&client, &["cluster"], separator, current).await;
        }
        Verb::Pause(_) => {
            client.patch_rolling_maintenance(cluster, &patch(true, None), options).await
        }
        Verb::Resume { parallel, .. } => {
            client.patch_rolling_maintenance(cluster, &patch(false, parallel), options).await
        }
        Verb::Cancel(_) => client.cancel_rolling_maintenance(cluster, options).await,
        Verb::Host { host, action, worker, reason, .. } => {
            let mut request = RollingHostRequest::default();
            (request.action, request.worker, request.reason) = (action, worker, reason);
            client.step_rolling_host(cluster, &host, &request, options).await
        }
    };
    output::text(&render(&view?, format)?)
}

pub(super) fn patch(paused: bool, parallel: Option<u32>) -> RollingPatch {
    let mut patch = RollingPatch::default();
    (patch.paused, patch.parallel) = (Some(paused), parallel);
    patch
}

fn render(view: &RollingView, format: Format) -> Result<String> {
    if format != Format::Table {
        return output::serialize(format, view);
    }
    let done = view.hosts.iter().filter(|host| host.phase == HostPhase::Done).count();
    let summary = vec![
        view.cluster.clone(),
        view.state.name().to_owned(),
        format!("{done} of {}", view.hosts.len()),
        view.parallel.to_string(),
        view.reason.clone().unwrap_or_default(),
    ];
    let summary =
        output::render_table(&["cluster", "state", "done", "parallel", "reason"], vec![summary]);
    let row = |host: &RollingHostView| {
        let [worker, reason] =
            [&host.worker, &host.reason].map(|it| it.clone().unwrap_or_default());
        vec![
            host.host.clone(),
            host.phase.name().to_owned(),
            units::time(host.since_ms),
            worker,
            reason,
        ]
    };
    let shown =
        view.hosts.iter().filter(|it| ![HostPhase::Pending, HostPhase::Done].contains(&it.phase));
    let rows: Vec<Vec<String>> = shown.map(row).collect();
    if rows.is_empty() {
        return Ok(summary);
    }
    Ok(format!(
        "{summary}\n{}",
        output::render_table(&["host", "phase", "since", "worker", "reason"], rows)
    ))
}
