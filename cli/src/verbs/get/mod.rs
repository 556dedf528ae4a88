//! `berth get`: lists objects, and with `--watch` prints them again when they change.

mod columns;
mod filters;
mod services;
pub mod watch;

pub use columns::{
    BACKUPS, CLUSTERS, CONTAINER_NETWORKS, CONTAINER_VMS, Columns, DATASTORES, ENDPOINTS, HOSTS,
    IMAGES, NETWORKS, PLACEMENTS, POLICIES, RULES, VOLUME_SCHEDULES, VOLUME_STORES, VOLUMES,
};
pub use services::{CONFIGS, SECRETS, SERVICES};

use super::connection::Connection;
use super::default_endpoint;
use super::mobility::MIGRATIONS;
use super::output::{self, Format};
use anyhow::{Context, Result, bail};
use berth_cli_base::progress;
use berth_client::view::{CellView, ListView, PodView, SecretView};
use berth_client::{Client, ClientError, ListOptions, ListQuery, Listed};
use berth_model::pod::POD_LABEL;
use berth_model::secret::SecretKind;
use columns::{ENDPOINT_NETWORKS, PODS};
use filters::{Filters, natural_key};
use serde::Serialize;
use services::TASKS;
use std::cell::Cell;

/// Maximum number of objects in one page of a list.
const PAGE_MAX: u32 = 1000;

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
    /// Name, ID or ID prefix of one object [default: list all]. For hosts, also several names, or
    /// selectors such as rack=r1. For tasks, their service.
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
    #[value(alias = "endpoint-network")]
    EndpointNetworks,
    #[value(alias = "image")]
    Images,
    #[value(aliases = ["container-vm", "containers", "container", "vms", "vm"])]
    ContainerVms,
    #[value(alias = "pod")]
    Pods,
    #[value(alias = "migration")]
    Migrations,
    #[value(alias = "placement")]
    Placements,
    #[value(alias = "rule")]
    Rules,
    #[value(alias = "volume")]
    Volumes,
    #[value(alias = "service")]
    Services,
    #[value(alias = "task")]
    Tasks,
    #[value(alias = "secret")]
    Secrets,
    #[value(alias = "config")]
    Configs,
    #[value(alias = "risk")]
    Risks,
}

impl Kind {
    /// Returns the event kinds that can change a listing of this object kind. Listings include
    /// totals and names of related objects, so the events of those objects count too.
    fn events(self) -> &'static [&'static str] {
        match self {
            // These kinds emit no events, or also change without an event.
            Kind::Cell | Kind::Risks | Kind::Volumes | Kind::EndpointNetworks => &[],
            Kind::Services | Kind::Tasks | Kind::Secrets | Kind::Configs => &[],
            Kind::Networks => &["host"],
            Kind::Clusters => &["cluster", "host", "container-vm", "placement"],
            Kind::Policies => &["cluster"],
            Kind::Hosts => &["host", "datastore", "container-vm", "placement"],
            Kind::Datastores => &["datastore", "host", "container-vm", "placement"],
            Kind::Endpoints => &["endpoint", "image", "container-vm", "placement"],
            Kind::Images => &["image", "datastore"],
            Kind::ContainerVms | Kind::Pods | Kind::Migrations => &["container-vm"],
            Kind::Placements => &["placement"],
            Kind::Rules => &["rule", "host", "datastore", "container-vm", "placement"],
        }
    }
}

pub async fn run(mut arguments: Arguments) -> Result<()> {
    if arguments.kind == Kind::Hosts && super::selector::single_host(&arguments.objects).is_none() {
        arguments.filters.hosts = std::mem::take(&mut arguments.objects);
    }
    if let [_, second, ..] = &arguments.objects[..] {
        bail!("`{second}`: name one object, or list them all and filter the list");
    }
    let is_single_object = arguments.kind == Kind::Cell
        || (!arguments.objects.is_empty() && arguments.kind != Kind::Tasks);
    arguments.filters.check(arguments.kind, is_single_object)?;
    let client = arguments.connection.client()?;
    let client = if arguments.stale { client.reading_stale() } else { client };
    let format = arguments.connection.output;
    let command = GetCommand {
        client: &client,
        format,
        object: arguments.objects.pop(),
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
    watch::follow(&client, arguments.kind.events(), separator, render).await
}

/// Fetches one object as the JSON that the API returns.
pub async fn object(client: &Client, kind: Kind, name: &str) -> Result<serde_json::Value> {
    let command = GetCommand {
        client,
        format: Format::Json,
        object: Some(name.to_owned()),
        filters: Filters::default(),
        stale: false,
        has_more: Cell::new(false),
    };
    Ok(serde_json::from_str(&command.fetch_and_render(kind).await?)?)
}

/// The parameters of one `berth get`.
struct GetCommand<'a> {
    client: &'a Client,
    format: Format,
    /// The object's name, if only one object is requested.
    object: Option<String>,
    filters: Filters,
    stale: bool,
    /// Whether `--limit` cut the last list short.
    has_more: Cell<bool>,
}

impl GetCommand<'_> {
    async fn fetch_and_render(&self, kind: Kind) -> Result<String> {
        let client = self.client;
        let object = self.object.as_deref();
        match kind {
            Kind::Cell => match object {
                Some(object) => bail!("`{object}`: `berth get cell` takes no name"),
                None => cell(&client.cell().await?, self.format),
            },
            Kind::Clusters => match object {
                Some(name) => one(&CLUSTERS, &client.cluster(name).await?, self.format),
                None => self.list(&CLUSTERS, kind).await,
            },
            Kind::Policies => match object {
                Some(name) => one(&POLICIES, &client.policy(name).await?, self.format),
                None => self.list(&POLICIES, kind).await,
            },
            Kind::Hosts => match object {
                Some(name) => one(&HOSTS, &client.host(name).await?, self.format),
                None => self.list(&HOSTS, kind).await,
            },
            Kind::Datastores => match object {
                Some(name) => one(&DATASTORES, &client.datastore(name).await?, self.format),
                None => self.list(&DATASTORES, kind).await,
            },
            Kind::Networks => match object {
                Some(name) => one(&NETWORKS, &client.network(name).await?, self.format),
                None => self.list(&NETWORKS, kind).await,
            },
            Kind::Endpoints => match object {
                Some(name) => one(&ENDPOINTS, &client.endpoint(name).await?, self.format),
                None => self.list(&ENDPOINTS, kind).await,
            },
            Kind::EndpointNetworks => self.endpoint_networks().await,
            Kind::Images => match object {
                Some(name) => one(&IMAGES, &client.image(name).await?, self.format),
                None => self.list(&IMAGES, kind).await,
            },
            Kind::ContainerVms => match object {
                Some(name) => one(&CONTAINER_VMS, &client.container_vm(name).await?, self.format),
                None => self.list(&CONTAINER_VMS, kind).await,
            },
            Kind::Pods => match object {
                Some(name) => one(&PODS, &self.pod(name).await?, self.format),
                None => self.list(&PODS, kind).await,
            },
            Kind::Migrations => match object {
                Some(number) => {
                    let number = number.parse().context("expected a migration number")?;
                    one(&MIGRATIONS, &client.migration(number).await?, self.format)
                }
                None => self.list(&MIGRATIONS, kind).await,
            },
            Kind::Placements => match object {
                Some(name) => one(&PLACEMENTS, &client.placement(name).await?, self.format),
                None => self.list(&PLACEMENTS, kind).await,
            },
            Kind::Rules => match object {
                Some(name) => one(&RULES, &client.rule(name).await?, self.format),
                None => self.list(&RULES, kind).await,
            },
            Kind::Volumes => match object {
                Some(name) => one(&VOLUMES, &client.volume(name).await?, self.format),
                None => self.list(&VOLUMES, kind).await,
            },
            Kind::Services => match object {
                Some(name) => one(&SERVICES, &client.service(name).await?, self.format),
                None => self.list(&SERVICES, kind).await,
            },
            Kind::Tasks => {
                let service = object.context("name a service, as in `berth get tasks web`")?;
                let page =
                    async |query: &ListQuery, _: &ListOptions| client.tasks(service, query).await;
                self.render_pages(&TASKS, kind, page).await
            }
            Kind::Risks => super::inspect::risks::render(client, object, self.format).await,
            Kind::Secrets => self.secrets(&SECRETS, kind, SecretKind::Secret).await,
            Kind::Configs => self.secrets(&CONFIGS, kind, SecretKind::Config).await,
        }
    }

    async fn secrets(
        &self,
        columns: &Columns<SecretView>,
        kind: Kind,
        stored: SecretKind,
    ) -> Result<String> {
        if let Some(name) = &self.object {
            return one(columns, &self.client.secret(stored, name).await?, self.format);
        }
        let page = async |query: &ListQuery, options: &ListOptions| {
            self.client.secrets(stored, query, options).await
        };
        self.render_pages(columns, kind, page).await
    }

    /// Fetches the pod whose container VM has this name, id or id prefix.
    async fn pod(&self, name: &str) -> Result<PodView> {
        let vm = self.client.container_vm(name).await?;
        let query = ListQuery {
            labels: vec![format!("{POD_LABEL}={}", vm.name)],
            endpoint: Some(vm.meta.endpoint),
            stale: self.stale,
            ..ListQuery::default()
        };
        let pod = self.client.pods(&query).await?.items.pop();
        pod.with_context(|| format!("container VM `{name}` is not a pod; use `berth get vm`"))
    }

    /// Renders an endpoint's networks, or one network given as `name` or `endpoint/name`.
    async fn endpoint_networks(&self) -> Result<String> {
        let (client, object) = (self.client, self.object.as_deref());
        let qualified = object.and_then(|object| object.split_once('/'));
        let endpoint = match (qualified, &self.filters.endpoint) {
            (Some((endpoint, _)), _) => endpoint.to_owned(),
            (None, Some(endpoint)) => endpoint.clone(),
            (None, None) => default_endpoint::find(client).await?,
        };
        if let Some(name) = qualified.map(|(_, name)| name).or(object) {
            let network = client.endpoint_network(&endpoint, name).await?;
            return one(&ENDPOINT_NETWORKS, &network, self.format);
        }
        let page = async |query: &ListQuery, options: &ListOptions| {
            client.endpoint_networks(&endpoint, query, options).await
        };
        self.render_pages(&ENDPOINT_NETWORKS, Kind::EndpointNetworks, page).await
    }

    async fn list<T: Listed + Serialize>(
        &self,
        columns: &Columns<T>,
        kind: Kind,
    ) -> Result<String> {
        let page = async |query: &ListQuery, options: &ListOptions| {
            self.client.list::<T>(query, options).await
        };
        self.render_pages(columns, kind, page).await
    }

    /// Fetches pages until the list ends or `--limit` is reached, and renders their objects.
    async fn render_pages<T: Serialize>(
        &self,
        columns: &Columns<T>,
        kind: Kind,
        page: impl AsyncFn(&ListQuery, &ListOptions) -> Result<ListView<T>, ClientError>,
    ) -> Result<String> {
        let (mut query, options) = self.filters.query(kind, self.stale);
        let mut remaining = self.filters.limit.unwrap_or(u32::MAX);
        let mut items = Vec::new();
        loop {
            query.limit = Some(remaining.min(PAGE_MAX));
            let list = page(&query, &options).await?;
            remaining = remaining.saturating_sub(u32::try_from(list.items.len())?);
            items.extend(list.items);
            query.page = list.next;
            if query.page.is_none() || remaining == 0 {
                self.has_more.set(query.page.is_some());
                return render_list(columns, items, self.format);
            }
        }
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
