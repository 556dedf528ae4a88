//! `berth endpoint show`: all settings of one endpoint, and its usage.

use crate::verbs::connection::Connection;
use crate::verbs::output::{self, Format};
use anyhow::{Result, bail};
use berth_cli_base::{pages, units};
use berth_client::view::{ContainerNetworkView, EndpointView, VolumeStoreView};
use berth_client::{Client, ListQuery};

#[derive(serde::Serialize)]
struct EndpointDetails {
    #[serde(flatten)]
    endpoint: EndpointView,
    volume_stores: Vec<VolumeStoreView>,
    container_networks: Vec<ContainerNetworkView>,
}

pub async fn run(endpoint: Option<String>, connection: &Connection) -> Result<()> {
    let client = connection.client()?;
    let endpoint = match endpoint {
        Some(name) => client.endpoint(&name).await?,
        None => sole_endpoint(&client).await?,
    };
    let id = &endpoint.id;
    let volume_stores = pages::all(async |query| client.volume_stores(id, &query).await).await?;
    let container_networks =
        pages::all(async |query| client.container_networks(id, &query).await).await?;
    let details = EndpointDetails { endpoint, volume_stores, container_networks };
    if connection.output != Format::Table {
        return output::structured(connection.output, &details);
    }
    let rows = settings(&details).into_iter().chain(usage(&details.endpoint));
    output::table(
        &["setting", "value"],
        rows.map(|(name, value)| vec![name.to_owned(), value]).collect(),
    )
}

/// Returns the credential's endpoint. Fails unless exactly one endpoint is visible to the
/// credential.
async fn sole_endpoint(client: &Client) -> Result<EndpointView> {
    match <[EndpointView; 1]>::try_from(client.endpoints(&ListQuery::default()).await?.items) {
        Ok([only]) => Ok(only),
        Err(_) => bail!("name an endpoint; `berth get endpoints` lists them"),
    }
}

fn settings(
    EndpointDetails { endpoint, volume_stores, container_networks }: &EndpointDetails,
) -> Vec<(&'static str, String)> {
    let policy = &endpoint.policy;
    let list = |values: &[String], none: &str| match values {
        [] => none.to_owned(),
        values => values.join(", "),
    };
    let stores: Vec<String> = volume_stores.iter().map(store).collect();
    let networks: Vec<String> = container_networks.iter().map(|it| it.name.clone()).collect();
    let disks = endpoint.disk_limits;
    let limit = |rate: Option<String>| list(rate.as_slice(), "unlimited");
    let rate = policy.requests_per_second.map(|rate| rate.to_string());
    vec![
        ("name", endpoint.name.clone()),
        ("id", endpoint.id.clone()),
        ("state", if endpoint.deleting { "being deleted" } else { "active" }.to_owned()),
        ("clusters", list(&policy.clusters, "all")),
        ("default cluster", list(policy.default_cluster.as_slice(), "chosen by the scheduler")),
        ("port ranges", list(&policy.port_ranges, "any port that is not reserved")),
        ("registries", list(&policy.registries, "as in the scheduler's configuration")),
        ("image store", list(endpoint.image_store.as_slice(), "chosen by the scheduler")),
        ("volume stores", list(&stores, "none")),
        ("container networks", list(&networks, "none")),
        ("requests per second", list(rate.as_slice(), "unlimited")),
        ("default cpus", units::cpus(endpoint.default_cpu_millis)),
        ("default memory", units::bytes(endpoint.default_memory_bytes)),
        ("default disk", units::bytes(endpoint.default_disk_bytes)),
        ("disk read bytes per second", limit(disks.read_bytes_per_second.map(units::bytes))),
        ("disk write bytes per second", limit(disks.write_bytes_per_second.map(units::bytes))),
        ("disk reads per second", limit(disks.reads_per_second.map(|it| it.to_string()))),
        ("disk writes per second", limit(disks.writes_per_second.map(|it| it.to_string()))),
        ("cold boot", endpoint.cold_boot.to_string()),
        ("placement labels", endpoint.placement_labels.to_string()),
        ("privileged containers", endpoint.privileged.to_string()),
        ("Docker socket", endpoint.docker_socket.to_string()),
        ("builder image", endpoint.builder_image.clone()),
        ("builder CPUs", units::cpus(endpoint.builder_cpu_millis)),
        ("builder memory", units::bytes(endpoint.builder_memory_bytes)),
    ]
}

fn store(store: &VolumeStoreView) -> String {
    let class = store.class.as_ref().map(|class| match class.as_str() {
        "*" => "any datastore".to_owned(),
        class => format!("class {class}"),
    });
    let place = store.datastore.clone().or(class).or_else(|| store.nfs.clone());
    format!("{} ({})", store.label, place.unwrap_or_default())
}

fn usage(endpoint: &EndpointView) -> [(&'static str, String); 7] {
    let EndpointView { quota, usage, policy, .. } = endpoint;
    let format_usage = |used: u64, limit: Option<u64>, show: fn(u64) -> String| {
        format!("{} of {}", show(used), limit.map_or("unlimited".to_owned(), show))
    };
    let count = |used: u32, limit: Option<u32>| {
        format_usage(used.into(), limit.map(u64::from), |it| it.to_string())
    };
    [
        ("cpus", format_usage(usage.cpu_millis, quota.cpu_millis, units::cpus)),
        ("memory", format_usage(usage.memory_bytes, quota.memory_bytes, units::bytes)),
        ("disk", format_usage(usage.disk_bytes, quota.disk_bytes, units::bytes)),
        ("containers", count(usage.container_vms, quota.container_vms)),
        ("images", count(endpoint.images, policy.max_images)),
        ("image size", format_usage(endpoint.image_bytes, policy.max_image_bytes, units::bytes)),
        ("networks", count(endpoint.networks, policy.max_networks)),
    ]
}
