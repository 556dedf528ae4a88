//! `berth get`: lists objects, and with `--watch` prints them again when they change.

mod columns;
mod fetch;
mod filters;
mod labels;
mod services;
pub mod watch;

pub use columns::{
    BACKUPS, CLUSTERS, CONTAINER_NETWORKS, CONTAINER_VMS, Columns, DATASTORES, ENDPOINTS, HOSTS,
    IMAGES, NETWORKS, PLACEMENTS, POLICIES, RULES, VOLUME_SCHEDULES, VOLUME_STORES, VOLUMES,
};
pub use services::{CONFIGS, SECRETS, SERVICES};

use super::connection::Connection;
use super::output::{self, Format};
use crate::grammar::nouns;
use anyhow::Result;
use berth_cli_base::progress;
use berth_client::Client;
use berth_client::view::CellView;
use clap::builder::PossibleValue;
use fetch::GetCommand;
use filters::{Filters, natural_key};
use serde::Serialize;
use std::cell::Cell;
use std::sync::LazyLock;

/// List or show objects of the cell.
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "Examples:\n  \
    berth get hosts\n  \
    berth get hosts rack=r1\n  \
    berth get container-vms --label app=web --watch\n  \
    berth get container-vms --host h1 --state running --limit 20\n  \
    berth get tasks web\n  \
    berth get volumes data --output json")]
pub struct Arguments {
    /// Kind of object.
    #[arg(value_enum)]
    kind: Kind,
    /// Names, IDs or ID prefixes of objects [default: list all]. For hosts, also selectors such as
    /// rack=r1. For tasks, their service.
    #[arg(value_name = "OBJECT")]
    objects: Vec<String>,
    #[command(flatten)]
    filters: Filters,
    /// Accept a possibly stale response from any replica, even if the cell has no leader.
    #[arg(long)]
    stale: bool,
    /// Print the output again whenever it changes, until interrupted.
    #[arg(long, short)]
    watch: bool,
    #[command(flatten)]
    connection: Connection,
}

/// A kind of object. [`nouns`] has its names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Cell,
    Clusters,
    Policies,
    Hosts,
    Datastores,
    Networks,
    Endpoints,
    EndpointNetworks,
    ContainerNetworks,
    Images,
    ContainerVms,
    Pods,
    Migrations,
    Placements,
    Rules,
    Volumes,
    VolumeStores,
    VolumeSchedules,
    ReplacedDisks,
    Services,
    Tasks,
    Secrets,
    Configs,
    Risks,
    Replicas,
    Incidents,
    Holds,
    Users,
    Tokens,
}

impl clap::ValueEnum for Kind {
    fn value_variants<'a>() -> &'a [Self] {
        static ALL: LazyLock<Vec<Kind>> =
            LazyLock::new(|| nouns::all().map(|it| it.kind).collect());
        &ALL
    }

    fn to_possible_value(&self) -> Option<PossibleValue> {
        let noun = nouns::of(*self);
        Some(PossibleValue::new(noun.plural).aliases(noun.spellings()))
    }
}

impl Kind {
    /// Returns the kind that a command with or without `--endpoint` means.
    pub fn within(self, endpoint: Option<&String>) -> Kind {
        if self == Kind::Networks && endpoint.is_some() { Kind::ContainerNetworks } else { self }
    }

    /// Whether an object's address is its endpoint and its name. `--endpoint` is then no filter.
    pub fn is_addressed_by_endpoint(self) -> bool {
        matches!(
            self,
            Kind::EndpointNetworks
                | Kind::ContainerNetworks
                | Kind::VolumeStores
                | Kind::VolumeSchedules
        )
    }
}

pub async fn run(mut arguments: Arguments) -> Result<()> {
    arguments.kind = arguments.kind.within(arguments.filters.endpoint.as_ref());
    if arguments.kind == Kind::Hosts && super::selector::single_host(&arguments.objects).is_none() {
        arguments.filters.hosts = std::mem::take(&mut arguments.objects);
    }
    let names_objects = !arguments.objects.is_empty() && arguments.kind != Kind::Tasks;
    arguments.filters.check(arguments.kind, names_objects)?;
    let client = arguments.connection.client()?;
    let client = if arguments.stale { client.reading_stale() } else { client };
    let format = arguments.connection.output;
    let command = GetCommand {
        client: &client,
        format,
        objects: arguments.objects,
        filters: arguments.filters,
        stale: arguments.stale,
        has_more: Cell::new(false),
    };
    let report_more = || progress::line("berth: more objects exist; raise --limit or add a filter");
    if !arguments.watch {
        output::text(&command.fetch_and_render(arguments.kind).await?)?;
        if command.has_more.get() {
            report_more();
        }
        return Ok(());
    }
    let render = async || {
        let had_more = command.has_more.get();
        let text = command.fetch_and_render(arguments.kind).await;
        if command.has_more.get() && !had_more {
            report_more();
        }
        text
    };
    let separator = if format == Format::Yaml { "---\n" } else { "\n" };
    watch::follow(&client, nouns::of(arguments.kind).events, separator, render).await
}

/// Fetches one object as the JSON that the API returns.
pub async fn object(
    client: &Client,
    kind: Kind,
    name: Option<&str>,
    endpoint: Option<String>,
) -> Result<serde_json::Value> {
    let mut filters = Filters::default();
    filters.endpoint = endpoint;
    filters.check(kind, true)?;
    let objects = Vec::from_iter(name.map(str::to_owned));
    let command = GetCommand {
        client,
        format: Format::Json,
        objects,
        filters,
        stale: false,
        has_more: Cell::new(false),
    };
    Ok(serde_json::from_str(&command.fetch_and_render(kind).await?)?)
}

/// Prints one object.
pub fn print<T: Serialize>(columns: &Columns<T>, item: &T, format: Format) -> Result<()> {
    output::text(&one(columns, item, format)?)
}

/// Prints a list of objects, sorted by name.
pub fn print_all<T: Serialize>(columns: &Columns<T>, items: Vec<T>, format: Format) -> Result<()> {
    output::text(&render_list(columns, items, format)?)
}

/// Renders objects, sorted by name, as a table, JSON or YAML.
fn render_list<T: Serialize>(
    columns: &Columns<T>,
    mut items: Vec<T>,
    format: Format,
) -> Result<String> {
    items.sort_by_cached_key(|item| natural_key((columns.name)(item)));
    match format {
        Format::Table => {
            Ok(output::render_table(columns.header, items.iter().map(columns.row).collect()))
        }
        Format::Json | Format::Yaml => output::serialize(format, &items),
    }
}

/// Renders one object as a single-row table, JSON or YAML.
fn one<T: Serialize>(columns: &Columns<T>, item: &T, format: Format) -> Result<String> {
    match format {
        Format::Table => Ok(output::render_table(columns.header, vec![(columns.row)(item)])),
        Format::Json | Format::Yaml => output::serialize(format, item),
    }
}

fn cell(view: &CellView, format: Format) -> Result<String> {
    match format {
        Format::Table => Ok(output::render_table(&["property", "value"], cell_rows(view))),
        Format::Json | Format::Yaml => output::serialize(format, view),
    }
}

fn cell_rows(cell: &CellView) -> Vec<Vec<String>> {
    let replica = &cell.replica;
    let leader = replica.leader.map_or("none".to_owned(), |leader| leader.to_string());
    let mut rows = vec![
        ("cell", cell.cell.clone()),
        ("answered by replica", format!("{} ({})", replica.id, replica.role)),
        ("leader", leader),
        ("term", replica.term.to_string()),
        ("applied", format!("{} of {}", replica.applied, replica.commit)),
        ("build", format!("{}, feature level {}", cell.build, cell.feature_level)),
    ];
    if let Some(call) = &cell.roll_call {
        let hosts = call.hosts.join(", ");
        let waits = format!("{} hosts have yet to report their VMs: {hosts}", call.awaited);
        rows.push(("restored", waits));
    }
    let containers: Vec<String> =
        cell.container_vms.iter().map(|(phase, count)| format!("{count} {phase}")).collect();
    rows.push(("container VMs", containers.join(", ")));
    rows.into_iter().map(|(what, value)| vec![what.to_owned(), value]).collect()
}
