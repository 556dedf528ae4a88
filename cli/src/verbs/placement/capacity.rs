//! `berth capacity` and `berth what-if`: read-only queries about free capacity and host loss.

use super::demand::{DemandArguments, parse_label};
use crate::verbs::connection::Connection;
use crate::verbs::output::{self, Format};
use crate::verbs::rejection::with_host_reasons;
use anyhow::Result;
use berth_client::CapacityOptions;
use berth_client::view::{
    AfterLossView, CapacityRequest, CapacityView, PlacementItem, WhatIfOptions, WhatIfView,
};

/// Count how many more container VMs of a given size fit.
///
/// Shows the count for each cluster, and the count after the worst single host failure. --host also
/// takes several hosts, such as h1,h2 or rack=r1.
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "Examples:\n  \
    berth capacity --cpus 2 --memory 4g\n  \
    berth capacity --memory 512m --cluster default\n  \
    berth capacity --memory 512m --host rack=r1\n  \
    berth capacity --memory 512m --lose rack=r1")]
pub struct CapacityArguments {
    #[command(flatten)]
    demand: DemandArguments,
    /// Label for placement rules to match, as name=value (repeatable).
    #[arg(long, short, value_parser = parse_label)]
    label: Vec<(String, String)>,
    /// Endpoint that would own the container VMs [default: system].
    #[arg(long)]
    endpoint: Option<String>,
    /// Stop counting once this many container VMs fit.
    #[arg(long)]
    most: Option<u64>,
    /// Simulate the failure of every host. In a large cell, this can take minutes.
    #[arg(long)]
    exact: bool,
    /// Count again after the loss of these hosts together, such as h1,h2 or rack=r1 (repeatable).
    #[arg(long, value_name = "HOSTS", conflicts_with = "exact")]
    lose: Vec<String>,
    #[command(flatten)]
    connection: Connection,
}

/// Simulate a failure or drain without changing anything.
#[derive(Clone, Debug, clap::Subcommand)]
#[command(after_help = "Examples:\n  \
    berth what-if lose h1 h2\n  \
    berth what-if lose-cluster east\n  \
    berth what-if drain rack=r1")]
pub enum WhatIf {
    /// Show where container VMs would go if these hosts failed together.
    Lose {
        /// Names of the hosts that fail, or selectors such as rack=r1.
        #[arg(required = true)]
        hosts: Vec<String>,
        #[command(flatten)]
        connection: Connection,
    },
    /// Show where container VMs would go if all hosts of a cluster failed.
    ///
    /// A real loss of several hosts at once trips the HA circuit breaker. These failovers then wait
    /// for `berth ha release-brake`.
    LoseCluster {
        /// Cluster that fails.
        cluster: String,
        #[command(flatten)]
        connection: Connection,
    },
    /// Show where container VMs would go if these hosts were drained together.
    Drain {
        /// Names of the hosts to drain, or selectors such as rack=r1.
        #[arg(required = true)]
        hosts: Vec<String>,
        #[command(flatten)]
        connection: Connection,
    },
}

pub async fn capacity(mut arguments: CapacityArguments) -> Result<()> {
    let mut options = CapacityOptions::default();
    (options.exact, options.lose) = (arguments.exact, arguments.lose);
    options
        .hosts
        .extend(arguments.demand.host.take_if(|host| !berth_model::selector::is_name(host)));
    let request = CapacityRequest {
        request: PlacementItem {
            demand: arguments.demand.request(),
            labels: arguments.label.into_iter().collect(),
            ..PlacementItem::default()
        },
        endpoint: arguments.endpoint,
        most: arguments.most,
    };
    let client = arguments.connection.client()?;
    let response = with_host_reasons(client.capacity_with(&request, &options).await)?;
    show_capacity(&response, !options.lose.is_empty(), arguments.connection.output)
}

fn show_capacity(response: &CapacityView, is_loss_given: bool, format: Format) -> Result<()> {
    if format != Format::Table {
        return output::structured(format, response);
    }
    let row = |name: &str, now: u64| vec![name.to_owned(), now.to_string()];
    let mut rows: Vec<Vec<String>> =
        response.clusters.iter().map(|one| row(&one.cluster, one.now)).collect();
    rows.push(row("(all)", response.now));
    output::table(&["cluster", "fit now"], rows)?;
    let Some(loss) = &response.after_loss else { return Ok(()) };
    if is_loss_given {
        let AfterLossView { host, fit, homeless, .. } = loss;
        return output::line(&format!(
            "after the loss of {host}: {fit} fit, and {homeless} of the lost cannot be placed"
        ));
    }
    let tried = match loss.exact {
        true => format!("all {} hosts tried", loss.tried),
        false => format!("the {} largest hosts tried; --exact tries all", loss.tried),
    };
    output::line(&format!(
        "after the worst single host failure ({}): {} fit, and {} of its own cannot be placed \
         ({tried})",
        loss.host, loss.fit, loss.homeless
    ))
}

pub async fn what_if(question: WhatIf) -> Result<()> {
    let mut request = WhatIfOptions::default();
    let connection = match question {
        WhatIf::Lose { hosts, connection } => {
            request.lose = Some(hosts);
            connection
        }
        WhatIf::LoseCluster { cluster, connection } => {
            request.lose_cluster = Some(cluster);
            connection
        }
        WhatIf::Drain { mut hosts, connection } => {
            let clusters = hosts.iter().filter_map(|it| it.strip_prefix("cluster="));
            crate::verbs::warnings::print(clusters.map(|name| format!("a drain of hosts stays in their cluster; see `berth cluster drain {name} --dry-run`")));
            if hosts.len() == 1 {
                request.drain = hosts.pop();
            } else {
                request.drain_hosts = Some(hosts);
            }
            connection
        }
    };
    let response = with_host_reasons(connection.client()?.what_if_with(&request).await)?;
    show_moves(&response, connection.output)
}

pub fn move_table(
    moves: &[berth_client::view::MoveView],
    more: impl IntoIterator<Item = Vec<String>>,
) -> Result<()> {
    let rows: Vec<Vec<String>> = moves
        .iter()
        .map(|one| {
            let refused = one.explanation.as_ref().map_or("", |why| why.summary.as_str());
            let to = one.to.as_ref().map_or(refused, |place| place.host.as_str());
            let name = one.name.clone().unwrap_or_else(|| one.id.clone());
            vec![one.kind.clone(), name, one.from.clone(), to.to_owned()]
        })
        .chain(more)
        .collect();
    output::table(&["kind", "name", "from", "to"], rows)
}

fn show_moves(response: &WhatIfView, format: Format) -> Result<()> {
    if format != Format::Table {
        return output::structured(format, response);
    }
    move_table(&response.moves, [])?;
    for cluster in &response.suspended {
        output::line(&format!(
            "cluster {cluster} would be braked or is disarmed: its restarts would wait for an operator"
        ))?;
    }
    output::line(&format!("{} can be placed, {} cannot", response.placed, response.refused))
}
