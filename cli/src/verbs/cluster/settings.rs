//! All settings of a cluster: `berth cluster set`, and their part of `berth cluster show`.

use super::{ha, policy};
use crate::verbs::connection::Connection;
use crate::verbs::output::{self, Format};
use crate::verbs::rejection::with_host_reasons;
use anyhow::{Context, Result, ensure};
use berth_cli_base::units::{parse_word, word};
use berth_client::view::{AvailabilityView, ClusterView, FailoverRequest};
use berth_client::{Client, WriteOptions};
use berth_model::availability::BalancingMode;

const OPTIONS: &WriteOptions = &WriteOptions::NONE;

/// Change any settings of a cluster, and keep the others.
///
/// `berth cluster show` lists the settings by the names of these flags. The defaults below are those of a
/// new cluster. The four groups are changed one after another, and an error names those already changed.
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "Examples:\n  \
    berth cluster set default --tolerate-domain rack --memory-reserve 10%\n  \
    berth cluster set east --balancing automatic --fail-over-to west")]
pub struct Set {
    /// Name or ID of the cluster.
    cluster: String,
    #[command(flatten)]
    connection: Connection,
    #[command(flatten, next_help_heading = "Placement")]
    policy: policy::PolicyFlags,
    #[command(flatten, next_help_heading = "Availability")]
    ha: ha::HaFlags,
    /// Fence hosts and fail over automatically (default true).
    #[arg(long, value_name = "ENABLED")]
    armed: Option<bool>,
    #[command(flatten, next_help_heading = "Balancing between clusters and datastores")]
    balancing: BalancingFlags,
    /// Other clusters to which container VMs may fail over: their names, `any` or `none` (default any).
    #[arg(
        long,
        value_name = "CLUSTERS",
        value_delimiter = ',',
        help_heading = "Failover to other clusters"
    )]
    fail_over_to: Vec<String>,
}

#[derive(Clone, Debug, Default, PartialEq, clap::Args)]
pub struct BalancingFlags {
    /// Moves into and out of the cluster: off, advise or automatic (default advise).
    #[arg(long, value_name = "MODE", value_parser = parse_word::<BalancingMode>)]
    pub cluster_balancing: Option<BalancingMode>,
    /// Moves of disks between its datastores: off, advise or automatic (default advise).
    #[arg(long, value_name = "MODE", value_parser = parse_word::<BalancingMode>)]
    pub storage_balancing: Option<BalancingMode>,
    /// Keep the used space of its datastores below this share, 10% to 99% (default 80%).
    #[arg(long, value_name = "PERCENT", value_parser = |text: &str| text.trim_end_matches('%').parse::<u8>())]
    pub space_threshold: Option<u8>,
}

/// The settings of a cluster, as the API returns them.
#[derive(serde::Serialize)]
pub struct Settings {
    cluster: ClusterView,
    pub availability: AvailabilityView,
}

impl BalancingFlags {
    /// Writes only if a flag changes a setting.
    pub async fn apply(&self, client: &Client, cluster: &str) -> Result<ClusterView> {
        let before = client.cluster(cluster).await?;
        let mut view = before.cell_balancing;
        view.clusters = self.cluster_balancing.unwrap_or(view.clusters);
        view.storage = self.storage_balancing.unwrap_or(view.storage);
        view.space_threshold_percent = self.space_threshold.unwrap_or(view.space_threshold_percent);
        if view == before.cell_balancing {
            return Ok(before);
        }
        Ok(client.put_cell_balancing(cluster, &view, OPTIONS).await?)
    }
}

pub async fn set(set: Set) -> Result<()> {
    let (client, cluster) = (set.connection.client()?, set.cluster.as_str());
    let mut changed = Vec::new();
    let mut record = |group: &'static str, outcome: Result<()>| {
        let earlier = match changed.is_empty() {
            true => String::new(),
            false => format!("; those for {} were", changed.join(" and ")),
        };
        changed.push(group);
        outcome.with_context(|| {
            format!("the {group} settings of `{cluster}` were not changed{earlier}")
        })
    };
    if set.policy != policy::PolicyFlags::default() {
        record("placement", set.policy.apply(&client, cluster).await.map(drop))?;
    }
    if set.ha != ha::HaFlags::default() || set.armed.is_some() {
        let response = client.patch_availability(cluster, &set.ha.patch(set.armed), OPTIONS).await;
        record("availability", with_host_reasons(response).map(drop))?;
    }
    if set.balancing != BalancingFlags::default() {
        record("balancing", set.balancing.apply(&client, cluster).await.map(drop))?;
    }
    if !set.fail_over_to.is_empty() {
        let mut request = FailoverRequest::default();
        request.clusters = match &set.fail_over_to[..] {
            [only] if only == "any" => None,
            [only] if only == "none" => Some(Vec::new()),
            names => Some(names.to_vec()),
        };
        let response = client.set_failover_clusters(cluster, &request, OPTIONS).await;
        record("failover", with_host_reasons(response).map(drop))?;
    }
    ensure!(!changed.is_empty(), "no setting was given; `berth cluster set --help` lists them");
    let settings = Settings::fetch(&client, cluster).await?;
    match set.connection.output {
        Format::Table => output::table(&["setting", "value"], settings.rows()),
        format @ (Format::Json | Format::Yaml) => output::structured(format, &settings),
    }
}

impl Settings {
    pub async fn fetch(client: &Client, cluster: &str) -> Result<Settings> {
        let (cluster, availability) =
            tokio::try_join!(client.cluster(cluster), client.availability(cluster))?;
        Ok(Settings { cluster, availability })
    }

    /// Returns each setting as the name and the value of its flag.
    pub fn rows(&self) -> Vec<Vec<String>> {
        let balancing = self.cluster.cell_balancing;
        let targets = match self.cluster.failover_clusters.as_deref() {
            None => "any".to_owned(),
            Some([]) => "none".to_owned(),
            Some(names) => names.join(","),
        };
        let own = [
            ("armed", self.availability.policy.armed.to_string()),
            ("cluster-balancing", word(&balancing.clusters)),
            ("storage-balancing", word(&balancing.storage)),
            ("space-threshold", format!("{}%", balancing.space_threshold_percent)),
            ("fail-over-to", targets),
        ];
        let all = policy::flags_of(&self.cluster.policy)
            .into_iter()
            .chain(ha::flags_of(&self.availability));
        all.chain(own).map(|(flag, value)| vec![flag.to_owned(), value]).collect()
    }
}
