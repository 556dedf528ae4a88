//! Resolves the cluster that a request selects with the label `berth.cluster`, or the endpoint's
//! default cluster. Pure.

use berth_docker_notation::Invalid;
use berth_model::endpoint_policy::CLUSTER_LABEL;
use berth_model::{Cluster, ClusterId, EndpointId};
use berth_scheduler_core::fleet::Fleet;
use std::collections::BTreeMap;

/// Maximum number of clusters listed in an error message.
const LISTED_MAX: usize = 16;

/// Looks up one of the endpoint's clusters by name or ID. A cluster that the endpoint may not use
/// gives the same error as a nonexistent cluster.
pub fn named<'a>(
    fleet: &'a Fleet,
    endpoint: EndpointId,
    name: &str,
) -> Result<&'a Cluster, Invalid> {
    let found = fleet.cluster_named(name).or_else(|| fleet.cluster(name.parse().ok()?));
    found.filter(|cluster| fleet.allows_cluster(endpoint, cluster.id)).ok_or_else(|| {
        let mut names: Vec<&str> = fleet.clusters_of(endpoint).map(|it| it.name.as_str()).collect();
        names.sort_unstable();
        let more = if names.len() > LISTED_MAX { ", …" } else { "" };
        names.truncate(LISTED_MAX);
        let name: String = name.chars().take(80).collect();
        Invalid::bad(format!(
            "this endpoint has no cluster {name:?}; use one of: {}{more}",
            names.join(", ")
        ))
    })
}

pub fn of_labels(
    fleet: &Fleet,
    endpoint: EndpointId,
    labels: &BTreeMap<String, String>,
) -> Result<Option<ClusterId>, Invalid> {
    let named = labels.get(CLUSTER_LABEL).map(|name| named(fleet, endpoint, name));
    Ok(named.transpose()?.map(|cluster| cluster.id))
}

pub fn default_of(fleet: &Fleet, endpoint: EndpointId) -> Option<ClusterId> {
    fleet.endpoint(endpoint)?.policy.default_cluster
}
