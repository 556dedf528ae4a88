//! The policy of an endpoint, its Docker address, and its forced deletion.

use super::bounds;
use super::endpoint::explicit_null;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// An endpoint's limits beyond its resource quota. An absent field means no limit.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct EndpointPolicyView {
    /// Names of the clusters that it may use. Empty means all.
    pub clusters: Vec<String>,
    /// The cluster of containers and volumes that name none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub default_cluster: Option<String>,
    /// Its reserved host ports, such as `8000-8099`. Empty means any port that is not reserved.
    pub port_ranges: Vec<String>,
    /// The registries that it may use, or `*`. Empty means the scheduler's `docker.registries`.
    pub registries: Vec<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_images: Option<u32>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_image_bytes: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_networks: Option<u32>,
    /// The sustained rate of requests with its credentials, on each replica.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub requests_per_second: Option<u32>,
}

/// The body of `PATCH /v1/endpoints/{endpoint}/policy`. Omitted fields are unchanged. Null or an
/// empty list removes a setting.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct EndpointPolicyPatch {
    /// Names or ids of the clusters that it may use.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Vec<String>", length(max = 1024), inner(length(min = 1, max = bounds::NAME_MAX), regex(pattern = bounds::NAME)))]
    pub clusters: Option<Vec<String>>,
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "explicit_null")]
    #[schemars(with = "Option<String>", length(min = 1, max = bounds::NAME_MAX), regex(pattern = bounds::NAME))]
    pub default_cluster: Option<Option<String>>,
    /// Host ports to reserve for it, such as `8000-8099`. It can then publish no others.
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
    /// Name or id of the datastore that receives its new images.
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
    /// Its listening address. An unspecified IP address stands for the one that `/v1` was reached at.
    pub address: String,
    pub tls: bool,
}

/// A forced deletion that has not finished. Repeat the request to continue it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct EndpointDeletionView {
    /// The number of container VMs that are left.
    pub container_vms: u32,
    /// One object that is left.
    pub waiting_for: String,
}
