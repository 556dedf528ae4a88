//! `berth get`: lists objects, and with `--watch` prints them again when they change.

mod columns;
mod watch;

pub use columns::{
    BACKUPS, CLUSTERS, CONTAINER_NETWORKS, CONTAINER_VMS, Columns, DATASTORES, ENDPOINTS, HOSTS,
    IMAGES, NETWORKS, PLACEMENTS, POLICIES, RULES, VOLUME_SCHEDULES, VOLUME_STORES, VOLUMES,
};

use super::connection::Connection;
use super::mobility::MIGRATIONS;
use super::output::{self, Format};
use anyhow::{Context, Result, bail};
use berth_cli_base::pages;
use berth_client::view::{CellView, ListView};
use berth_client::{Client, ClientError, ListQuery};
use serde::Serialize;

/// List or show objects of the cell.
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "Examples:\n  \
    berth get hosts\n  \
    berth get container-vms --label app=web --watch\n  \
    berth get volumes data --output json")]
pub struct Arguments {
    /// Kind of object.
    #[arg(value_enum)]
    kind: Kind,
    /// Name, ID or ID prefix of one object [default: list all].
    object: Option<String>,
    /// List only objects with this label, as `name` or `name=value` (repeatable).
    #[arg(long = "label", short = 'l', value_name = "LABEL")]
    labels: Vec<String>,
    /// List only objects of this endpoint. Applies to container VMs, migrations, placements, rules,
    /// volumes and images.
    #[arg(long)]
    endpoint: Option<String>,
    /// List only objects in this cluster. Applies to container VMs, hosts, migrations and placements.
    #[arg(long)]
    cluster: Option<String>,
    /// Accept a possibly stale response from any replica, even if the cell has no leader.
    #[arg(long)]
    stale: bool,
    /// Print the output again whenever it changes, until interrupted.
    #[arg(long, short)]
    watch: bool,
    #[command(flatten)]
    connection: Connection,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Kind {
    Cell,
    #[value(alias = "cluster")]
    Clusters,
    #[value(alias = "policy")]
    Policies,
    #[value(alias = "host")]
    Hosts,
    #[value(alias = "datastore")]
    Datastores,
    #[value(alias = "network")]
    Networks,
    #[value(alias = "endpoint")]
    Endpoints,
    #[value(alias = "image")]
    Images,
    #[value(aliases = ["container-vm", "containers", "container", "vms", "vm"])]
    ContainerVms,
    #[value(alias = "migration")]
    Migrations,
    #[value(alias = "placement")]
    Placements,
    #[value(alias = "rule")]
    Rules,
    #[value(alias = "volume")]
    Volumes,
}

impl Kind {
    /// Returns the event kinds that can change a listing of this object kind. Listings include
    /// totals and names of related objects, so the events of those objects count too.
    fn events(self) -> &'static [&'static str] {
        match self {
            // The cell and volumes emit no events.
            Kind::Cell | Kind::Volumes => &[],
            Kind::Networks => &["host"],
            Kind::Clusters => &["cluster", "host", "container-vm", "placement"],
            Kind::Policies => &["cluster"],
            Kind::Hosts => &["host", "datastore", "container-vm", "placement"],
            Kind::Datastores => &["datastore", "host", "container-vm", "placement"],
            Kind::Endpoints => &["endpoint", "image", "container-vm", "placement"],
            Kind::Images => &["image", "datastore"],
            Kind::ContainerVms | Kind::Migrations => &["container-vm"],
            Kind::Placements => &["placement"],
            Kind::Rules => &["rule", "host", "datastore", "container-vm", "placement"],
        }
    }
}

pub async fn run(arguments: Arguments) -> Result<()> {
    let is_single_object = arguments.object.is_some() || arguments.kind == Kind::Cell;
    if is_single_object && (!arguments.labels.is_empty() || arguments.endpoint.is_some()) {
        bail!("--label and --endpoint filter lists; omit them for a single object");
    }
    let has_cluster = matches!(
        arguments.kind,
        Kind::ContainerVms | Kind::Hosts | Kind::Migrations | Kind::Placements
    );
    if arguments.cluster.is_some() && (is_single_object || !has_cluster) {
        bail!("--cluster filters lists of container VMs, hosts, migrations and placements");
    }
    let client = arguments.connection.client()?;
    let client = if arguments.stale { client.reading_stale() } else { client };
    let format = arguments.connection.output;
    let command = GetCommand { client: &client, format, object: arguments.object };
    let query = ListQuery {
        labels: arguments.labels,
        endpoint: arguments.endpoint,
        cluster: arguments.cluster,
        stale: arguments.stale,
        status: arguments.kind == Kind::Rules,
        ..ListQuery::default()
    };
    let render = async || command.fetch_and_render(arguments.kind, &query).await;
    if !arguments.watch {
        return output::text(&render().await?);
    }
    let kinds = arguments.kind.events();

    let separator = if format == Format::Yaml { "---\n" } else { "\n" };
    watch::follow(&client, kinds, separator, render).await
}

/// Fetches one object as the JSON that the API returns.
pub async fn object(client: &Client, kind: Kind, name: &str) -> Result<serde_json::Value> {
    let command = GetCommand { client, format: Format::Json, object: Some(name.to_owned()) };
    Ok(serde_json::from_str(&command.fetch_and_render(kind, &ListQuery::default()).await?)?)
}

/// The parameters of one `berth get`: the API client, the output format and, if only one object is
/// requested, that object's name.
struct GetCommand<'a> {
    client: &'a Client,
    format: Format,
    object: Option<String>,
}

impl GetCommand<'_> {
    async fn fetch_and_render(&self, kind: Kind, query: &ListQuery) -> Result<String> {
        let client = self.client;
        let object = self.object.as_deref();
        match kind {
            Kind::Cell => match object {
                Some(object) => bail!("`{object}`: `berth get cell` takes no name"),
                None => cell(&client.cell().await?, self.format),
            },
            Kind::Clusters => match object {
                Some(name) => one(&CLUSTERS, &client.cluster(name).await?, self.format),
                None => self.list(&CLUSTERS, query, async |q| client.clusters(&q).await).await,
            },
            Kind::Policies => match object {
                Some(name) => one(&POLICIES, &client.policy(name).await?, self.format),
                None => self.list(&POLICIES, query, async |q| client.policies(&q).await).await,
            },
            Kind::Hosts => match object {
                Some(name) => one(&HOSTS, &client.host(name).await?, self.format),
                None => self.list(&HOSTS, query, async |q| client.hosts(&q).await).await,
            },
            Kind::Datastores => match object {
                Some(name) => one(&DATASTORES, &client.datastore(name).await?, self.format),
                None => self.list(&DATASTORES, query, async |q| client.datastores(&q).await).await,
            },
            Kind::Networks => match object {
                Some(name) => one(&NETWORKS, &client.network(name).await?, self.format),
                None => self.list(&NETWORKS, query, async |q| client.networks(&q).await).await,
            },
            Kind::Endpoints => match object {
                Some(name) => one(&ENDPOINTS, &client.endpoint(name).await?, self.format),
                None => self.list(&ENDPOINTS, query, async |q| client.endpoints(&q).await).await,
            },
            Kind::Images => match object {
                Some(name) => one(&IMAGES, &client.image(name).await?, self.format),
                None => self.list(&IMAGES, query, async |q| client.images(&q).await).await,
            },
            Kind::ContainerVms => match object {
                Some(name) => one(&CONTAINER_VMS, &client.container_vm(name).await?, self.format),
                None => {
                    self.list(&CONTAINER_VMS, query, async |q| client.container_vms(&q).await).await
                }
            },
            Kind::Migrations => match object {
                Some(number) => {
                    let number = number.parse().context("expected a migration number")?;
                    one(&MIGRATIONS, &client.migration(number).await?, self.format)
                }
                None => self.list(&MIGRATIONS, query, async |q| client.migrations(&q).await).await,
            },
            Kind::Placements => match object {
                Some(name) => one(&PLACEMENTS, &client.placement(name).await?, self.format),
                None => self.list(&PLACEMENTS, query, async |q| client.placements(&q).await).await,
            },
            Kind::Rules => match object {
                Some(name) => one(&RULES, &client.rule(name).await?, self.format),
                None => self.list(&RULES, query, async |q| client.rules(&q).await).await,
            },
            Kind::Volumes => match object {
                Some(name) => one(&VOLUMES, &client.volume(name).await?, self.format),
                None => self.list(&VOLUMES, query, async |q| client.volumes(&q).await).await,
            },
        }
    }

    async fn list<T: Serialize>(
        &self,
        columns: &Columns<T>,
        query: &ListQuery,
        page: impl AsyncFn(ListQuery) -> Result<ListView<T>, ClientError>,
    ) -> Result<String> {
        render_list(columns, pages::all_of(query.clone(), page).await?, self.format)
    }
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
    items.sort_by(|a, b| (columns.name)(a).cmp((columns.name)(b)));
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
