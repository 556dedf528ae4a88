//! The policy of an endpoint, its Docker address, and its forced deletion.

use super::bounds;
use super::endpoint::explicit_null;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// An endpoint's limits beyond its resource quota. An absent field means no limit.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct EndpointPolicyView {
    /// Names of the clusters that the endpoint may use. Empty means all.
    pub clusters: Vec<String>,
    /// The cluster for containers and volumes that do not specify a cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub default_cluster: Option<String>,
    /// The endpoint's reserved host ports, such as `8000-8099`. Empty means any port that is not
    /// reserved.
    pub port_ranges: Vec<String>,
    /// The registries that the endpoint may use, or `*`. Empty means the scheduler's
    /// `docker.registries`.
    pub registries: Vec<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_images: Option<u32>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_image_bytes: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_networks: Option<u32>,
    /// Limit on the sustained rate of requests with the endpoint's credentials, applied on each
    /// replica.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub requests_per_second: Option<u32>,
}

/// The body of `PATCH /v1/endpoints/{endpoint}/policy`. Omitted fields are unchanged. Null or an
/// empty list removes a setting.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct EndpointPolicyPatch {
    /// Names or ids of the clusters that the endpoint may use.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Vec<String>", length(max = 1024), inner(length(min = 1, max = bounds::NAME_MAX), regex(pattern = bounds::NAME)))]
    pub clusters: Option<Vec<String>>,
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "explicit_null")]
    #[schemars(with = "Option<String>", length(min = 1, max = bounds::NAME_MAX), regex(pattern = bounds::NAME))]
    pub default_cluster: Option<Option<String>>,
    /// Host ports to reserve for the endpoint, such as `8000-8099`. The endpoint can then publish
    /// no other ports.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(
        with = "Vec<String>",
        length(max = 64),
        inner(length(min = 1, max = 11), regex(pattern = r"^[1-9][0-9]{0,4}(-[1-9][0-9]{0,4})?$"))
    )]
    pub port_ranges: Option<Vec<String>>,
    /// Registries as in image names, such as `registry.example:5000`, or `*` for any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(
        with = "Vec<String>",
        length(max = 64),
        inner(length(min = 1, max = 255), regex(pattern = r"^(\*|[a-z0-9._:\[\]-]+)$"))
    )]
    pub registries: Option<Vec<String>>,
    /// Name or id of the datastore that receives the endpoint's new images.
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "explicit_null")]
    #[schemars(with = "Option<String>", length(min = 1, max = bounds::NAME_MAX), regex(pattern = bounds::NAME))]
    pub image_store: Option<Option<String>>,
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "explicit_null")]
    #[schemars(with = "Option<u32>", range(min = 0, max = bounds::COUNT_MAX))]
    pub max_images: Option<Option<u32>>,
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "explicit_null")]
    #[schemars(with = "Option<u64>", range(min = 0, max = bounds::SUM_MAX))]
    pub max_image_bytes: Option<Option<u64>>,
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "explicit_null")]
    #[schemars(with = "Option<u32>", range(min = 0, max = bounds::COUNT_MAX))]
    pub max_networks: Option<Option<u32>>,
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "explicit_null")]
    #[schemars(with = "Option<u32>", range(min = 1, max = bounds::COUNT_MAX))]
    pub requests_per_second: Option<Option<u32>>,
}

/// Where the answering replica serves the Docker API.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct DockerAddressView {
    /// The Docker API's listening address. If its IP address is unspecified, use the IP address at
    /// which `/v1` was reached.
    pub address: String,
    pub tls: bool,
}

/// A forced deletion that has not finished. Repeat the request to continue it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct EndpointDeletionView {
    /// The number of container VMs that have yet to be removed.
    pub container_vms: u32,
    /// One of the endpoint's objects that has yet to be removed.
    pub waiting_for: String,
}
