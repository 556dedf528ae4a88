//! `berth events`: prints the cell's events in log order.

use super::connection::Connection;
use super::output::{self, Format};
use anyhow::{Context, Result};
use berth_cli_base::units;
use berth_client::view::EventView;
use berth_model::revision::OpaqueRevision;
use futures_util::StreamExt;
use std::pin::pin;

/// Show the cell's events.
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "Examples:\n  \
    berth events\n  \
    berth events --follow --output json")]
pub struct Arguments {
    /// Show only events after this revision [default: start at the oldest retained event].
    #[arg(long, value_name = "REVISION")]
    after: Option<OpaqueRevision>,
    /// Keep printing new events until interrupted.
    #[arg(long, short)]
    follow: bool,
    #[command(flatten)]
    connection: Connection,
}

pub async fn run(arguments: Arguments) -> Result<()> {
    let client = arguments.connection.client()?;
    let format = arguments.connection.output;
    let mut after = arguments.after;
    loop {
        let page = client.events(after.as_ref()).await?;
        page.items.iter().try_for_each(|event| show(event, format))?;
        after = Some(page.after);
        if !page.more {
            break;
        }
    }
    if !arguments.follow {
        return Ok(());
    }
    let mut revisions = pin!(client.follow(after));
    while let Some(revision) = revisions.next().await {
        let revision = revision.context("the event stream was interrupted")?;
        revision.events.iter().try_for_each(|event| show(event, format))?;
    }
    Ok(())
}

/// Prints one event as its own line or YAML document, so that consumers can process the output as a
/// stream.
fn show(event: &EventView, format: Format) -> Result<()> {
    match format {
        Format::Table => output::line(&line(event)),
        Format::Json => {
            output::line(&serde_json::to_string(event).context("cannot write an event as JSON")?)
        }
        Format::Yaml => {
            output::line("---")?;
            output::structured(format, event)
        }
    }
}

pub fn line(event: &EventView) -> String {
    let what = match (event.phase.as_deref(), &event.detail) {
        // Print a container VM's `created` phase (disk allocated) as `ready`, because the earlier
        // event that adds the VM to the cell is also printed as `created`.
        (Some("created"), _) => "ready".to_owned(),
        (Some(phase), _) => phase.to_owned(),
        (None, Some(detail)) => format!("{} {detail}", event.what),
        (None, None) => event.what.clone(),
    };
    let name = event.name.as_deref().unwrap_or(&event.id);
    let at = units::time(event.at_ms);
    format!("{at}  {:12}  {:18}  {name}  ({})", event.kind, what, event.endpoint)
}
