//! `berth balance`: shows the migrations recommended for a cluster, and runs them with `--apply`.

use super::{MIGRATIONS, await_end};
use crate::verbs::connection::Connection;
use crate::verbs::get;
use crate::verbs::output::{self, Format};
use crate::verbs::rejection::with_host_reasons;
use anyhow::{Context, Result, bail};
use berth_cli_base::units::word;
use berth_cli_base::{pages, progress};
use berth_client::view::{AdviceView, ImbalanceView, MigrationView, PreviewRequest};
use berth_client::{Client, ListQuery, WriteOptions};
use berth_model::availability::BalancingMode;

/// Show or apply the moves that would balance the cell or one cluster.
///
/// The plan for the cell moves container VMs between clusters and hosts, and disks between
/// datastores. For one cluster, also lists the hosts that could be emptied and powered off.
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "Examples:\n  \
    berth balance\n  \
    berth balance default\n  \
    berth balance default --apply")]
pub struct Arguments {
    /// Name or ID of the cluster [default: the whole cell].
    cluster: Option<String>,
    /// Run the migrations, within the cluster's limits, until no more are recommended.
    #[arg(long)]
    apply: bool,
    #[command(flatten)]
    connection: Connection,
}

pub async fn run(arguments: Arguments) -> Result<()> {
    let Arguments { cluster, apply: is_applied, connection } = arguments;
    let (client, format) = (connection.client()?, connection.output);
    super::preview::warn(&client, &PreviewRequest::Balance { cluster: cluster.clone() }).await;
    let holds = client.holds().await.into_iter().flat_map(|it| it.items);
    crate::verbs::warnings::print(holds.filter(|it| it.reason == "moves").map(|it| it.summary));
    let Some(cluster) = cluster else {
        return super::cell_plan::run(&client, is_applied, format).await;
    };
    if !is_applied {
        return show(&client.advice(&cluster).await?, format);
    }
    let mut ended = Vec::new();
    let outcome = apply(&client, &cluster, &mut ended).await;
    match format {
        Format::Table if ended.is_empty() => output::line("nothing was moved")?,
        Format::Table | Format::Json | Format::Yaml => get::print_all(&MIGRATIONS, ended, format)?,
    }
    outcome
}

async fn apply(client: &Client, cluster: &str, ended: &mut Vec<MigrationView>) -> Result<()> {
    loop {
        // Migrations that other clients started also count against the cluster's limits on
        // concurrent migrations. While any is running, a refused balancing move is therefore not an
        // error.
        let other_migrations = open_migrations(client, cluster).await?;
        let advice = with_host_reasons(client.balance(cluster, &WriteOptions::NONE).await)
            .with_context(|| format!("`{cluster}` was not balanced"))?;
        let Some(first) = advice.proposals.first() else { return Ok(()) };
        if let Some(why) = first.refused.as_ref().filter(|_| other_migrations.is_empty()) {
            bail!("{why}");
        }
        let round_start = ended.len();
        for number in advice.proposals.iter().flat_map(|proposal| &proposal.begun) {
            let one = await_end(client, *number).await?;
            progress::line(&format!(
                "{}: from {} to {}, {}",
                one.name,
                one.from,
                one.to,
                super::state_label(&one)
            ));
            ended.push(one);
        }
        if let Some((name, why)) =
            ended[round_start..].iter().find_map(|it| Some((&it.name, it.why.as_ref()?)))
        {
            bail!("{name} was not moved: {why}");
        }
        for other in other_migrations {
            await_end(client, other.number).await?;
        }
    }
}

async fn open_migrations(client: &Client, cluster: &str) -> Result<Vec<MigrationView>> {
    let (cluster, state) = (Some(cluster.to_owned()), Some("open".to_owned()));
    let query = ListQuery { cluster, state, ..ListQuery::default() };
    Ok(pages::all_of(query, async |query| client.migrations(&query).await).await?)
}

fn show(advice: &AdviceView, format: Format) -> Result<()> {
    if format != Format::Table {
        return output::structured(format, advice);
    }
    let rows = advice.proposals.iter().flat_map(|proposal| {
        proposal.moves.iter().map(|one| {
            let (mode, reason) = (one.manner.name().to_owned(), proposal.reason.clone());
            vec![one.name.clone(), one.from.clone(), one.to.clone(), mode, reason]
        })
    });
    let (before, goal) = (imbalance(advice.before), word(&advice.goal));
    if advice.proposals.is_empty() {
        let off = if advice.mode == BalancingMode::Off { "; balancing is off" } else { "" };
        output::line(&format!(
            "nothing should move{off}; hosts differ by {before} (goal: {goal})"
        ))?;
    } else {
        output::table(&["name", "from", "to", "mode", "reason"], rows.collect())?;
        let after = imbalance(advice.after);
        output::line(&format!("hosts differ by {before}, afterwards by {after} (goal: {goal})"))?;
    }
    if advice.could_be_emptied.is_empty() {
        return Ok(());
    }
    output::line(&format!(
        "could be emptied and powered off: {}",
        advice.could_be_emptied.join(", ")
    ))
}

fn imbalance(imbalance: ImbalanceView) -> String {
    let percent = |millionths: u64| format!("{}.{} %", millionths / 10_000, millionths / 1000 % 10);
    let [cpu, memory] = [imbalance.cpu_millionths, imbalance.memory_millionths].map(percent);
    format!("{cpu} cpu and {memory} memory")
}
