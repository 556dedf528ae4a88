//! `berth incident` shows the records of host failures. `berth host fence` lets an operator confirm
//! that a host is powered off.

use crate::verbs::connection::Connection;
use crate::verbs::get::{self, Columns};
use crate::verbs::output::{self, Format};
use crate::verbs::rejection::with_host_reasons;
use anyhow::{Context, Result, bail};
use berth_cli_base::{pages, units};
use berth_client::view::{CasualtyView, EvidenceView, IncidentView};
use berth_client::{ListQuery, WriteOptions};
use berth_model::availability::Finding;

/// Show host failures and their effect on container VMs.
///
/// An incident is recorded when a host becomes unresponsive or loses a datastore.
#[derive(Clone, Debug, clap::Subcommand)]
#[command(after_help = "Examples:\n  \
    berth incident list --open\n  \
    berth incident show 3")]
pub enum Verb {
    /// List incidents, oldest first.
    List {
        /// List only open incidents: the host is still unresponsive, or its container VMs are still
        /// being recovered.
        #[arg(long)]
        open: bool,
        /// List only incidents of this host.
        #[arg(long)]
        host: Option<String>,
        /// List only incidents in this cluster.
        #[arg(long)]
        cluster: Option<String>,
        #[command(flatten)]
        connection: Connection,
    },
    /// Show an incident's timeline, evidence and affected container VMs.
    Show {
        /// Incident number.
        number: u64,
        #[command(flatten)]
        connection: Connection,
    },
}

/// Confirm that an unresponsive host is off, to allow failover.
///
/// The host's container VMs are started elsewhere without further proof. If the host is still
/// running, two container VMs may write to the same volume and corrupt it.
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "Examples:\n  \
    berth host fence h2 --yes")]
pub struct FenceArguments {
    /// Name or ID of the host.
    host: String,
    /// Confirm that you have made sure the host is powered off.
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    connection: Connection,
}

pub async fn run(verb: Verb) -> Result<()> {
    match verb {
        Verb::List { open, host, cluster, connection } => {
            let client = connection.client()?;
            let state = open.then(|| "open".to_owned());
            let query = ListQuery { host, cluster, state, ..ListQuery::default() };
            let all = pages::all_of(query, async |query| client.incidents(&query).await).await?;
            get::print_all(&INCIDENTS, all, connection.output)
        }
        Verb::Show { number, connection } => {
            show(&connection.client()?.incident(number).await?, connection.output)
        }
    }
}

pub async fn fence(arguments: FenceArguments) -> Result<()> {
    let FenceArguments { host, yes, connection } = arguments;
    if !yes {
        bail!(
            "fencing starts the container VMs of {host} elsewhere without proof that they have \
             stopped; if they are still running, two VMs may write to one volume and corrupt it; \
             power off {host}, then pass --yes"
        );
    }
    let response = connection.client()?.fence_host(&host, &WriteOptions::NONE).await;
    show(
        &with_host_reasons(response).with_context(|| format!("`{host}` was not fenced"))?,
        connection.output,
    )
}

pub const INCIDENTS: Columns<IncidentView> = Columns {
    header: &[
        "number",
        "host",
        "cluster",
        "started",
        "diagnosis",
        "state",
        "restarted",
        "remaining",
    ],
    row,
    name: |_| "",
};

fn row(incident: &IncidentView) -> Vec<String> {
    let restarted = incident.casualties.iter().filter(|one| one.restarted_at_ms.is_some());
    vec![
        incident.number.to_string(),
        incident.host.clone(),
        incident.cluster.clone(),
        units::time(incident.began_at_ms),
        incident.finding.name().to_owned(),
        state(incident).to_owned(),
        format!("{} / {}", restarted.count(), incident.casualties.len()),
        incident.left.len().to_string(),
    ]
}

fn state(incident: &IncidentView) -> &'static str {
    if incident.open { "open" } else { "closed" }
}

pub fn show(incident: &IncidentView, format: Format) -> Result<()> {
    match format {
        Format::Table => output::text(&incident_report(incident)),
        Format::Json | Format::Yaml => output::structured(format, incident),
    }
}

/// Renders an incident as text, with times relative to the start of the incident.
fn incident_report(incident: &IncidentView) -> String {
    let IncidentView { number, host, cluster, began_at_ms: started_at_ms, .. } = incident;
    let after = |at_ms: u64| format!("+{}", units::seconds(at_ms.saturating_sub(*started_at_ms)));
    let is_datastore_lost = incident.finding == Finding::DatastoreLost;
    let is_unnoticed = incident.timeline.first().is_some_and(|step| step.what == "returned");
    let what = match (is_datastore_lost, is_unnoticed) {
        (true, _) => "lost a datastore",
        (false, true) => "restarted and reported lost VMs",
        (false, false) => "became unresponsive",
    };
    let mut text = format!(
        "incident {number} ({}): {host} of {cluster} {what} at {}\n",
        state(incident),
        units::time(*started_at_ms)
    );
    let mut add_table = |header: &[&str], rows: Vec<Vec<String>>| {
        if !rows.is_empty() {
            text.push('\n');
            text.push_str(&output::render_table(header, rows));
        }
    };
    let timeline = incident.timeline.iter();
    let timeline =
        timeline.map(|one| vec![after(one.at_ms), one.what.clone(), one.summary.clone()]);
    add_table(&["time", "step", "summary"], timeline.collect());
    add_table(&EVIDENCE, incident.evidence.iter().map(evidence).collect());
    let casualties = incident.casualties.iter().map(|one| {
        vec![
            one.name.clone(),
            one.fate.clone(),
            after(one.decided_at_ms),
            one.fenced_at_ms.map(after).unwrap_or_default(),
            one.restarted_at_ms.map(after).unwrap_or_default(),
            one.restarted_on.clone().unwrap_or_default(),
            remarks(one),
        ]
    });
    let header = ["container VM", "outcome", "decided", "fenced", "restarted", "host", "notes"];
    add_table(&header, casualties.collect());
    let not_restarted = incident.left.iter().map(|one| vec![one.name.clone(), one.reason.clone()]);
    add_table(&["not restarted", "reason"], not_restarted.collect());
    text
}

pub const EVIDENCE: [&str; 3] = ["datastore", "witness", "lease"];

pub fn evidence(observation: &EvidenceView) -> Vec<String> {
    let reported_state = observation
        .says
        .as_ref()
        .map(|reported_state| format!(", and reports {reported_state}"))
        .unwrap_or_default();
    vec![
        observation.datastore.clone(),
        observation.witness.clone(),
        format!("{}{reported_state}", observation.lease),
    ]
}

fn remarks(casualty: &CasualtyView) -> String {
    let fresh = casualty
        .fresh_delta
        .then(|| "its delta disk was recreated empty (see `berth replaced-disk ls`)".to_owned());
    let overlap = casualty.overlapped_until_ms.map(units::time);
    let overlap = overlap.map(|time| format!("the lost run continued until {time}"));
    let all: Vec<String> = [casualty.waits.clone(), fresh, overlap].into_iter().flatten().collect();
    all.join("; ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn incident_report_uses_relative_times_and_omits_empty_tables() {
        let incident = json!({
            "cell": "", "number": 3, "host": "h2", "cluster": "main", "open": true,
            "began_at_ms": 1000, "finding": "dead", "found_at_ms": 7100, "evidence": [], "left": [],
            "timeline": [{"at_ms": 7100, "what": "found", "summary": "the host is dead"}],
            "casualties": [{
                "id": "", "name": "db", "epoch": 1, "fate": "restarted", "detected_at_ms": 1000,
                "decided_at_ms": 7200, "fenced_at_ms": 7300, "restarted_at_ms": 8050,
                "restarted_on": "h1", "fresh_delta": false,
            }],
        });
        let expected = "\
incident 3 (open): h2 of main became unresponsive at 1970-01-01T00:00:01.000Z

TIME     STEP   SUMMARY
+6.10 s  found  the host is dead

CONTAINER VM  OUTCOME    DECIDED  FENCED   RESTARTED  HOST  NOTES
db            restarted  +6.20 s  +6.30 s  +7.05 s    h1
";
        assert_eq!(incident_report(&serde_json::from_value(incident).unwrap()), expected);
    }
}
