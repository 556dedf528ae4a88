//! `berth audit`: reads the audit logs of all given schedulers, and merges them by time.

use crate::verbs::connection::Connection;
use crate::verbs::output::{self, Format};
use anyhow::Result;
use berth_cli_base::{clock, progress, units};
use berth_client::AuditQuery;
use berth_client::view::NamedAuditEntry;
use std::collections::BTreeMap;

/// Show the audit log: changes, denials, execs, attaches and copies.
///
/// Each scheduler records the requests that it serves, so name all of them in --api. An admin of an
/// endpoint sees only that endpoint's entries. With `--output json`, each entry is one line.
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "Examples:\n  \
    berth audit --endpoint team --since 1h\n  \
    berth audit --result denied --output json")]
pub struct Arguments {
    /// Show only entries of this endpoint.
    #[arg(long)]
    endpoint: Option<String>,
    /// Show only entries of this user, principal or token name.
    #[arg(long)]
    principal: Option<String>,
    /// Show only the entry of this request.
    #[arg(long, value_name = "ID")]
    request: Option<String>,
    /// Show only entries with this result.
    #[arg(long, value_parser = ["ok", "denied", "throttled", "failed", "interrupted"])]
    result: Option<String>,
    /// Show only entries that are newer than this, such as 30m.
    #[arg(long, value_name = "AGE", value_parser = units::parse_seconds::<u64>)]
    since: Option<u64>,
    /// Show only entries that are older than this.
    #[arg(long, value_name = "AGE", value_parser = units::parse_seconds::<u64>)]
    until: Option<u64>,
    /// Number of entries to show, counted from the newest.
    #[arg(long, short = 'n', default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    limit: u32,
    #[command(flatten)]
    connection: Connection,
}

pub async fn run(arguments: Arguments) -> Result<()> {
    let Arguments { endpoint, principal, request, result, since, until, limit, connection } =
        arguments;
    let ago = |seconds: u64| clock::wall().0.saturating_sub(seconds.saturating_mul(1000));
    let mut query = AuditQuery::default();
    (query.endpoint, query.principal, query.request_id) = (endpoint, principal, request);
    (query.since_ms, query.until_ms) = (since.map(ago), until.map(ago));
    (query.result, query.limit) = (result, Some(limit));
    let (client, mut logs, mut failures) = (connection.client()?, BTreeMap::new(), Vec::new());
    for (_, server) in client.each() {
        match server.named_audit(&query).await {
            Ok(log) => drop(logs.insert(log.replica, log)),
            Err(error) => failures.push(anyhow::Error::from(error)),
        }
    }
    if let Some(failure) = failures.pop_if(|_| logs.is_empty()) {
        return Err(failure);
    }
    failures.iter().for_each(|failure| progress::line(&format!("warning: {failure:#}")));
    let replicas = logs.values().map(|log| log.replicas as usize).max().unwrap_or(0);
    if logs.len() < replicas {
        progress::line(&format!(
            "warning: this is the log of {} of {replicas} schedulers; name all in --api",
            logs.len()
        ));
    }
    let has_more = logs.values().any(|log| log.more);
    let mut entries: Vec<NamedAuditEntry> = logs.into_values().flat_map(|log| log.items).collect();
    entries.sort_by_key(|it| it.entry.at_ms);
    let older = entries.len().saturating_sub(limit as usize);
    if has_more || older > 0 {
        progress::line("older entries are not shown; use --limit or --until");
    }
    show(&entries[older..], connection.output)
}

fn show(entries: &[NamedAuditEntry], format: Format) -> Result<()> {
    let row = |NamedAuditEntry { entry, user }: &NamedAuditEntry| {
        vec![
            units::time(entry.at_ms),
            user.clone().unwrap_or_default(),
            entry.token.as_ref().map_or(entry.principal.clone(), |name| format!("token/{name}")),
            entry.endpoint.clone(),
            entry.result.clone(),
            entry.action.clone(),
            entry.object.clone().unwrap_or_default(),
            entry.request_id.clone(),
        ]
    };
    let header = ["time", "user", "principal", "endpoint", "result", "action", "object", "request"];
    match format {
        Format::Table => output::table(&header, entries.iter().map(row).collect()),
        Format::Json => {
            entries.iter().try_for_each(|entry| output::line(&serde_json::to_string(entry)?))
        }
        Format::Yaml => output::structured(format, &entries),
    }
}
