//! `berth events`: prints the cell's events in log order.

use super::connection::Connection;
use super::get::{self, Kind};
use super::output::{self, Format};
use anyhow::{Context, Result};
use berth_cli_base::{progress, units};
use berth_client::view::EventView;
use berth_client::{Client, ClientError, EventsOptions, EventsQuery};
use berth_model::revision::OpaqueRevision;
use futures_util::StreamExt;
use std::pin::pin;

/// Maximum number of events in one page.
const PAGE_MAX: u32 = 1000;
const KINDS: [&str; 8] =
    ["cluster", "host", "datastore", "endpoint", "image", "container-vm", "placement", "rule"];

/// Show the cell's events.
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "Examples:\n  \
    berth events\n  \
    berth events --object web --tail 20\n  \
    berth events --follow --output json")]
pub struct Arguments {
    /// Show only events after this revision [default: start at the oldest retained event].
    #[arg(long, value_name = "REVISION")]
    after: Option<OpaqueRevision>,
    /// Show only events about this endpoint's objects.
    #[arg(long)]
    endpoint: Option<String>,
    /// Show only events about objects of this kind.
    #[arg(long, value_parser = KINDS)]
    kind: Option<String>,
    /// Show only events about this container VM, or about this object of the --kind. A deleted
    /// object needs its full ID.
    #[arg(long, value_name = "NAME")]
    object: Option<String>,
    /// Show only this many of the newest events, 1 to 1000.
    #[arg(long, short = 'n', value_name = "COUNT")]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=i64::from(PAGE_MAX)))]
    tail: Option<u32>,
    /// Show only this many of the oldest events.
    #[arg(long, value_name = "COUNT", conflicts_with_all = ["tail", "follow"])]
    #[arg(value_parser = clap::value_parser!(u32).range(1..))]
    limit: Option<u32>,
    /// Keep printing new events until interrupted.
    #[arg(long, short)]
    follow: bool,
    #[command(flatten)]
    connection: Connection,
}

pub async fn run(arguments: Arguments) -> Result<()> {
    let client = arguments.connection.client()?;
    let format = arguments.connection.output;
    let mut options = EventsOptions::default();
    options.newest = arguments.tail.is_some();
    if let Some(object) = &arguments.object {
        options.object = Some(object_id(&client, &arguments, object).await?);
    }
    let mut query = EventsQuery {
        after: arguments.after,
        endpoint: arguments.endpoint,
        kind: arguments.kind,
        limit: Some(arguments.tail.or(arguments.limit).unwrap_or(PAGE_MAX).min(PAGE_MAX)),
    };
    let mut remaining = arguments.limit.map_or(usize::MAX, |limit| limit as usize);
    loop {
        let page = client.events_with(&query, &options).await?;
        page.items.iter().take(remaining).try_for_each(|event| show(event, format))?;
        if page.items.len() > remaining {
            progress::line("berth: more events exist; raise --limit, or use --tail");
            return Ok(());
        }
        remaining -= page.items.len();
        query.after = Some(page.after);
        if !page.more {
            break;
        }
    }
    if !arguments.follow {
        return Ok(());
    }
    let mut revisions = pin!(client.follow_with(query, options));
    while let Some(revision) = revisions.next().await {
        let revision = revision.context("the event stream was interrupted")?;
        revision.events.iter().try_for_each(|event| show(event, format))?;
    }
    Ok(())
}

/// Returns the full id of the object that `--object` names. An unknown name is returned unchanged,
/// because it can be the id of a deleted object.
async fn object_id(client: &Client, arguments: &Arguments, object: &str) -> Result<String> {
    let kind = arguments.kind.as_deref().unwrap_or("container-vm");
    let kind = <Kind as clap::ValueEnum>::from_str(kind, false).map_err(anyhow::Error::msg)?;
    let name = match &arguments.endpoint {
        Some(endpoint)
            if matches!(kind, Kind::ContainerVms | Kind::Rules) && !object.contains('/') =>
        {
            format!("{endpoint}/{object}")
        }
        Some(_) | None => object.to_owned(),
    };
    let is_unknown = |error: &anyhow::Error| {
        let problem = error.downcast_ref::<ClientError>().and_then(ClientError::problem);
        problem.is_some_and(|problem| problem.status == 404)
    };
    match get::object(client, kind, Some(&name), None).await {
        Ok(found) => Ok(found["id"].as_str().unwrap_or(object).to_owned()),
        Err(error) if is_unknown(&error) => Ok(object.to_owned()),
        Err(error) => Err(error),
    }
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
