//! `berth status`: the health and capacity of the cell, on one screen.

use crate::verbs::connection::Connection;
use crate::verbs::output::{self, Format};
use anyhow::Result;
use berth_cli_base::units;
use berth_client::view::RiskView;
use berth_client::view::{ClusterSummaryView, MemberRole, OverviewView, ReplicasView};
use std::collections::BTreeMap;

/// Maximum number of rows in the table of clusters and in the table of problems, so that `berth
/// status` fits in 24 lines.
const ROWS_MAX: usize = 6;
const CLUSTERS_MAX: usize = 5;

/// Show the health and capacity of the cell, and what needs attention.
///
/// It also works while the cell has no leader. A tenant sees its own container VMs and quota.
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "Examples:\n  \
    berth status\n  \
    berth status --output json")]
pub struct Arguments {
    #[command(flatten)]
    connection: Connection,
}

#[derive(serde::Serialize)]
struct Status {
    #[serde(flatten)]
    overview: OverviewView,
    /// `None` if they are unknown.
    risks: Option<Vec<RiskView>>,
}

pub async fn run(Arguments { connection }: Arguments) -> Result<()> {
    let client = connection.client()?.reading_stale();
    let endpoint = client.caller().await?.endpoint;
    let risks = client.risks().await.ok().map(|view| view.items);
    if connection.output != Format::Table {
        return output::structured(
            connection.output,
            &Status { overview: client.overview().await?, risks },
        );
    }
    let replicas = if endpoint.is_none() { Some(client.replicas().await?) } else { None };
    // The health is read last, so that it includes every failure that the other lines show.
    let overview = client.overview().await?;
    let first = endpoint.map_or_else(|| ("Cell", overview.cell.clone()), |name| ("Endpoint", name));
    output::text(&render(first, replicas.as_ref(), &overview, risks.as_deref()))
}

fn render(
    first: (&str, String),
    replicas: Option<&ReplicasView>,
    view: &OverviewView,
    risks: Option<&[RiskView]>,
) -> String {
    let health = match view.attention.first() {
        None => "ok",
        Some(worst) if worst.critical => "critical",
        Some(_) => "warning",
    };
    let open: Vec<_> = risks.unwrap_or_default().iter().filter(|it| !it.accepted).collect();
    let count = match risks.map(<[_]>::len) {
        None => "unknown; see `berth get risks`".to_owned(),
        Some(0) => "none".to_owned(),
        Some(all) => {
            format!("{} open, {} accepted; see `berth get risks`", open.len(), all - open.len())
        }
    };
    let mut facts = vec![first, ("Health", health.to_owned()), ("Risks", count)];
    if let Some(replicas) = replicas {
        facts.extend([("Schedulers", schedulers(replicas)), ("Hosts", counts(&view.hosts))]);
    }
    let migrating = (view.migrations > 0).then(|| format!("; {} migrating", view.migrations));
    facts.push(("Container VMs", counts(&view.container_vms) + &migrating.unwrap_or_default()));
    let mut text: String =
        facts.iter().map(|(name, value)| format!("{name:15}{value}\n")).collect();

    let mut clusters: Vec<&ClusterSummaryView> = view.clusters.iter().collect();
    if clusters.len() > CLUSTERS_MAX {
        let usage =
            |it: &ClusterSummaryView| share(it.allocated.memory_bytes, it.allocatable.memory_bytes);
        clusters.sort_by_key(|cluster| std::cmp::Reverse(usage(cluster)));
    }
    if !clusters.is_empty() {
        let header = ["cluster", "hosts up", "placed", "cpu", "memory", "free if a host fails"];
        let rows = clusters.iter().take(CLUSTERS_MAX).map(|cluster| row(cluster)).collect();
        text += &format!("\n{}", output::render_table(&header, rows));
        text += &more(clusters.len() as u64, CLUSTERS_MAX, "`berth get clusters`");
    }
    if !view.attention.is_empty() {
        let rows = view.attention.iter().take(ROWS_MAX).map(|item| {
            let severity = if item.critical { "critical" } else { "warning" };
            let object = if item.kind == "cell" {
                "cell".to_owned()
            } else {
                format!("{} {}", item.kind, item.name)
            };
            vec![severity.to_owned(), object, item.summary.clone()]
        });
        text += &format!(
            "\n{}",
            output::render_table(&["severity", "object", "problem"], rows.collect())
        );
        let has_holds = view.attention.iter().any(|item| item.kind == "hold");
        let commands = if has_holds { "`berth hold ls` and `berth ui`" } else { "`berth ui`" };
        text += &more(view.attention.len() as u64 + view.attention_omitted, ROWS_MAX, commands);
    }
    // Risks get the rows that problems leave, after a blank line and a header.
    let rows = open.iter().take(ROWS_MAX.saturating_sub(view.attention.len() + 2));
    let rows: Vec<_> = rows.map(|it| vec![it.id.clone(), super::risks::summary(it, 1)]).collect();
    if let shown @ 1.. = rows.len() {
        text += &format!("\n{}", output::render_table(&["risk", "effect"], rows));
        text += &more(open.len() as u64, shown, "`berth get risks`");
    }
    text
}

fn more(all: u64, shown: usize, command: &str) -> String {
    match all.saturating_sub(shown as u64) {
        0 => String::new(),
        omitted => format!("and {omitted} more; see {command}\n"),
    }
}

fn schedulers(view: &ReplicasView) -> String {
    let all = view.items.len();
    let Some(leader) = view.leader else { return format!("{all}, without a leader") };
    let up =
        view.items.iter().filter(|it| it.role == MemberRole::Leader || it.running == Some(true));
    format!("{} of {all} up, led by {leader}", up.count())
}

fn counts(counts: &BTreeMap<String, u64>) -> String {
    let mut present: Vec<_> = counts.iter().filter(|(_, count)| **count > 0).collect();
    present.sort_by_key(|(_, count)| std::cmp::Reverse(**count));
    let parts: Vec<_> = present.iter().map(|(name, count)| format!("{count} {name}")).collect();
    if parts.is_empty() { "none".to_owned() } else { parts.join(", ") }
}

fn share(part: u64, total: u64) -> u128 {
    (u128::from(part) * 100).checked_div(total.into()).unwrap_or_default()
}

fn row(cluster: &ClusterSummaryView) -> Vec<String> {
    let (used, limit) = (&cluster.allocated, &cluster.allocatable);
    let headroom = cluster.headroom.as_ref().map(|headroom_view| {
        match (u64::try_from(headroom_view.cpu_millis), u64::try_from(headroom_view.memory_bytes)) {
            (Ok(cpu), Ok(memory)) => format!("{} cpu, {}", units::cpus(cpu), units::bytes(memory)),
            _ => "none".to_owned(),
        }
    });
    let connected = cluster.hosts.get("connected").copied().unwrap_or_default();
    vec![
        cluster.name.clone(),
        format!("{connected} of {}", cluster.hosts.values().sum::<u64>()),
        cluster.placed.to_string(),
        format!(
            "{}% of {}",
            share(used.cpu_millis, limit.cpu_millis),
            units::cpus(limit.cpu_millis)
        ),
        format!(
            "{}% of {}",
            share(used.memory_bytes, limit.memory_bytes),
            units::bytes(limit.memory_bytes)
        ),
        headroom.unwrap_or_else(|| "no other host".to_owned()),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn large_cell_fits_one_screen_with_fullest_clusters_first() {
        let resources = |n: u64| json!({"cpu_millis": n * 1000, "memory_bytes": n << 30});
        let cluster = |n: u64| json!({"name": format!("c{n}"), "hosts": {"connected": 99, "dead": 1}, "placed": n, "allocatable": resources(100), "allocated": resources(n), "headroom": {"cpu_millis": 1000, "memory_bytes": -1}});
        let problem = json!({"critical": true, "kind": "host", "name": "h1", "summary": "dead"});
        let view = json!({"cell": "c", "hosts": {"connected": 9900, "dead": 100}, "container_vms": {"running": 5, "exited": 0}, "migrations": 0, "clusters": (0..100).map(cluster).collect::<Vec<_>>(), "attention": vec![problem; 10], "attention_omitted": 90});
        let replicas = ReplicasView { leader: None, items: Vec::new() };
        let text = render(
            ("Cell", "c".to_owned()),
            Some(&replicas),
            &serde_json::from_value(view).unwrap(),
            Some(&[]),
        );
        assert!(text.lines().count() < 24 && text.lines().all(|line| line.len() <= 80), "{text}");
        assert!(
            text.lines()
                .nth(8)
                .is_some_and(|line| line.starts_with("c99") && line.ends_with("none")),
            "{text}"
        );
        assert!(
            text.contains("critical") && text.ends_with("and 94 more; see `berth ui`\n"),
            "{text}"
        );
    }
}
