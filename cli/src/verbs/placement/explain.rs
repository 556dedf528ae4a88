//! `berth explain`: shows where a container VM would be placed, or why it cannot be placed.

use super::demand::{DemandArguments, format_demand, parse_label};
use crate::verbs::connection::Connection;
use crate::verbs::output::{self, Format};
use anyhow::{Context, Result};
use berth_client::view::{
    ClusterChoiceView, ContainerVmRequest, ContainerVmView, DemandView, ExplanationView, StateView,
    TrialView,
};
use berth_client::{Client, ListQuery};

/// Explain where a container VM would be placed, or why it cannot be.
///
/// Shows the chosen host, or the filter that rejects each host and a smaller request that would
/// fit. Nothing is created. The exit status is non-zero if the request fits nowhere.
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "Examples:\n  \
    berth explain web\n  \
    berth explain --cpus 8 --memory 16g")]
pub struct Arguments {
    /// Name or ID of an existing container VM, to show its placement or why it is waiting.
    container: Option<String>,
    #[command(flatten)]
    demand: DemandArguments,
    /// Image that the host must be able to reach [default: any image in the cell].
    #[arg(long)]
    image: Option<String>,
    /// Label for placement rules to match, as name=value (repeatable).
    #[arg(long, short, value_parser = parse_label)]
    label: Vec<(String, String)>,
    /// Endpoint whose quota and rules apply [default: system].
    #[arg(long)]
    endpoint: Option<String>,
    #[command(flatten)]
    connection: Connection,
}

pub async fn run(arguments: Arguments) -> Result<()> {
    let client = arguments.connection.client()?;
    let format = arguments.connection.output;
    match arguments.container {
        Some(container) => {
            anyhow::ensure!(
                arguments.demand.is_empty()
                    && arguments.image.is_none()
                    && arguments.label.is_empty()
                    && arguments.endpoint.is_none(),
                "pass either a container VM or the flags of a request, not both"
            );
            explain_existing(&client.container_vm(&container).await?, format)?;
            // Also explain the choice of cluster. Ignore errors, because older schedulers do not
            // support this API call.
            match client.explain_cluster(&container).await {
                Ok(choice) if format == Format::Table && choice.clusters.len() > 1 => {
                    show_clusters(&choice)
                }
                Ok(_) | Err(_) => Ok(()),
            }
        }
        None => {
            let image = match arguments.image {
                Some(image) => image,
                None => any_image(&client, arguments.endpoint.clone()).await?,
            };
            let request = ContainerVmRequest {
                image,
                demand: arguments.demand.request(),
                labels: arguments.label.into_iter().collect(),
                endpoint: arguments.endpoint,
                ..ContainerVmRequest::default()
            };
            let placement = client.try_container_vm(&request).await?;
            show_trial(&placement, format)?;
            // Exit with a non-zero status, so that scripts can detect that no host can take the
            // requested container VM.
            anyhow::ensure!(placement.place.is_some(), "no host can take this request");
            Ok(())
        }
    }
}

/// Returns the id of any loaded image, for `berth explain` without `--image`. Placement needs an
/// image, because the chosen host must reach a datastore that holds the image.
async fn any_image(client: &Client, endpoint: Option<String>) -> Result<String> {
    let owner = endpoint.as_ref().map_or("the cell".to_owned(), |name| format!("`{name}`"));
    let query = ListQuery { limit: Some(1), endpoint, ..ListQuery::default() };
    let images = client.images(&query).await?.items;
    let image = images.into_iter().next();
    let none =
        || format!("{owner} has no image yet; load one, or use `berth place`, which needs none");
    image.map(|image| image.id).with_context(none)
}

fn show_clusters(choice: &ClusterChoiceView) -> Result<()> {
    output::line(&format!(
        "cluster {}: {}\n",
        choice.cluster.as_deref().unwrap_or("not chosen"),
        choice.reason
    ))?;
    let rows = choice
        .clusters
        .iter()
        .map(|one| vec![one.name.clone(), one.why.clone().unwrap_or_else(|| "yes".to_owned())]);
    output::table(&["cluster", "has room"], rows.collect())
}

fn explain_existing(container: &ContainerVmView, format: Format) -> Result<()> {
    let refused = match &container.state {
        StateView::Pending { refused } | StateView::Waiting { refused } => refused.as_ref(),
        StateView::Created
        | StateView::Starting { .. }
        | StateView::Running { .. }
        | StateView::Exited { .. }
        | StateView::Removing => None,
    };
    match (format, refused) {
        (Format::Json | Format::Yaml, _) => output::structured(format, &container.state),
        (Format::Table, Some(refused)) => {
            output::text(&refusal(&container.name, Some(&container.demand), refused))
        }
        (Format::Table, None) => output::line(&format!(
            "{} ({}) is {}{}{}",
            container.name,
            format_demand(&container.demand),
            container.condition.as_deref().unwrap_or(container.state.phase()),
            container.host.as_ref().map_or(String::new(), |host| format!(", host {host}")),
            container
                .datastore
                .as_ref()
                .map_or(String::new(), |datastore| format!(", datastore {datastore}")),
        )),
    }
}

fn show_trial(trial: &TrialView, format: Format) -> Result<()> {
    if format != Format::Table {
        return output::structured(format, trial);
    }
    match (&trial.place, &trial.explanation) {
        (Some(place), _) => {
            let datastore = place.datastore.as_deref().unwrap_or("none");
            output::line(&format!(
                "{} would go to host {}, datastore {datastore}, in cluster {}",
                format_demand(&trial.demand),
                place.host,
                place.cluster
            ))?;
            trial.victims.iter().try_for_each(|victim| {
                output::line(&format!("{} {} would be preempted", victim.kind, victim.id))
            })
        }
        (None, Some(explanation)) => {
            output::text(&refusal("this", Some(&trial.demand), explanation))
        }
        (None, None) => output::line("there is no host to place it on"),
    }
}

/// Formats the explanation of a refused placement: first the summary, which ends by suggesting a
/// constraint to relax, then for each placement filter the number of hosts that it rejected and
/// their reasons.
pub fn refusal(
    subject: &str,
    demand: Option<&DemandView>,
    explanation: &ExplanationView,
) -> String {
    let demand = demand.map_or(String::new(), |demand| format!(" ({})", format_demand(demand)));
    let mut text = format!("{subject} fits nowhere{demand}: {}\n", explanation.summary);
    for (filter, count) in &explanation.refused {
        text.push_str(&format!("\n{filter} refuses {count} of {}\n", explanation.considered));
        for host in explanation.hosts.iter().filter(|host| host.filter == *filter) {
            text.push_str(&format!("  {}: {}\n", host.host, host.reason));
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use berth_client::view::HostRefusalView;

    #[test]
    fn refusal_lists_filters_hosts_and_suggested_relaxation() {
        let explanation = ExplanationView {
            summary: "0 of 2 hosts fit; it would fit with 6 cpu less".to_owned(),
            considered: 2,
            refused: [("capacity".to_owned(), 1), ("rules".to_owned(), 1)].into(),
            hosts: vec![
                HostRefusalView {
                    host: "h1".to_owned(),
                    filter: "capacity".to_owned(),
                    reason: "8 cpu needed, 2 cpu free".to_owned(),
                },
                HostRefusalView {
                    host: "h2".to_owned(),
                    filter: "rules".to_owned(),
                    reason: "another host is asked for".to_owned(),
                },
            ],
            relaxation: Some("6 cpu less".to_owned()),
        };
        let demand = DemandView {
            cpu_millis: 8000,
            memory_bytes: 512 << 20,
            disk_bytes: 8 << 30,
            host: Some("h1".to_owned()),
            ..DemandView::default()
        };
        assert_eq!(
            refusal("this", Some(&demand), &explanation),
            "this fits nowhere (8 cpu, 512 MiB memory, 8 GiB disk, host h1): 0 of 2 hosts fit; it \
             would fit with 6 cpu less\n\n\
             capacity refuses 1 of 2\n  h1: 8 cpu needed, 2 cpu free\n\n\
             rules refuses 1 of 2\n  h2: another host is asked for\n"
        );
    }
}
