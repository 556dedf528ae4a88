//! `berth risk`, and the risks in `berth get`, `berth status` and `berth describe`.

use crate::verbs::connection::Connection;
use crate::verbs::output::{self, Format};
use anyhow::{Context, Result};
use berth_cli_base::units;
use berth_client::view::{ProtectionView, RiskAcceptance, RiskView};
use berth_client::{Client, WriteOptions};
use berth_model::notation::escape_line;

/// Maximum number of affected objects that a list names for each risk.
pub const NAMES_MAX: usize = 3;

#[derive(Clone, Debug, clap::Subcommand)]
pub enum Verb {
    /// Accept a risk, also for objects that it affects later. It then raises no alert.
    #[command(after_help = "Examples:\n  berth risk accept quorum")]
    Accept(Arguments),
    /// Withdraw the acceptance of a risk.
    #[command(after_help = "Examples:\n  berth risk reopen quorum")]
    Reopen(Arguments),
}

#[derive(Clone, Debug, clap::Args)]
pub struct Arguments {
    /// ID of the risk, from `berth get risks`.
    risk: String,
    #[command(flatten)]
    connection: Connection,
}

pub async fn run(verb: Verb) -> Result<()> {
    let accepted = matches!(verb, Verb::Accept(_));
    let (Verb::Accept(Arguments { risk: id, connection })
    | Verb::Reopen(Arguments { risk: id, connection })) = verb;
    let view = connection
        .client()?
        .accept_risk(&RiskAcceptance { id, accepted }, &WriteOptions::NONE)
        .await?;
    if connection.output != Format::Table {
        return output::structured(connection.output, &view);
    }
    output::line(&format!("{} {}", view.id, if accepted { "accepted" } else { "reopened" }))
}

/// Renders all risks, or the risk `id` with more of its objects.
pub async fn render(client: &Client, id: Option<&str>, format: Format) -> Result<String> {
    let all = client.risks().await?.items;
    let find =
        |id| all.iter().find(|it| it.id == id).with_context(|| format!("there is no risk `{id}`"));
    match (id.map(find).transpose()?, format == Format::Table) {
        (Some(one), true) => Ok(paragraph(one, usize::MAX)),
        (Some(one), false) => output::serialize(format, one),
        (None, true) if all.is_empty() => Ok("no risks\n".to_owned()),
        (None, true) => {
            Ok(all.iter().map(|it| paragraph(it, NAMES_MAX)).collect::<Vec<_>>().join("\n"))
        }
        (None, false) => output::serialize(format, &all),
    }
}

fn paragraph(risk: &RiskView, names_max: usize) -> String {
    let title = format!("{}{}", risk.id, if risk.accepted { " (accepted)" } else { "" });
    let lines =
        [title, format!("  {}", summary(risk, names_max)), format!("  remedy: {}", risk.remedy)];
    lines.iter().fold(String::new(), |text, line| text + &escape_line(line) + "\n")
}

pub fn summary(risk: &RiskView, names_max: usize) -> String {
    let names = &risk.affected[..risk.affected.len().min(names_max)];
    match risk.count.saturating_sub(names.len() as u64) {
        0 if names.is_empty() => risk.summary.clone(),
        0 => format!("{} ({})", risk.summary, names.join(", ")),
        more => format!("{} ({} and {more} more)", risk.summary, names.join(", ")),
    }
}

pub fn protection(view: &ProtectionView) -> Vec<String> {
    let losses = view.losses.iter().map(|it| {
        let reason = it.reason.as_ref().map(|why| format!(" ({why})")).unwrap_or_default();
        format!(
            "Loss of its {}: {}{reason}",
            it.loss.trim_start_matches("domain:"),
            it.outcome.replace('-', " ")
        )
    });
    let datastores = view.datastores.iter().map(|name| format!("Depends on datastore {name}"));
    let volumes = view.volumes.iter().map(|it| {
        format!(
            "Newest backup of volume {}: {}",
            it.name,
            it.backed_up_at_ms.map_or("none".to_owned(), units::time)
        )
    });
    let stopped = view
        .losses
        .is_empty()
        .then(|| "No loss is assessed until it runs on a connected host".to_owned());
    losses.chain(stopped).chain(datastores).chain(volumes).collect()
}
