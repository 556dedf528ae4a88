//! API calls for HA: the availability policies of clusters, and incidents (the records of host
//! failures).

use crate::options::{ListQuery, WriteOptions, segment};
use crate::view::{AvailabilityPatch, AvailabilityView, IncidentView, ListView};
use crate::{Client, ClientError};
use reqwest::Method;

impl Client {
    pub async fn availability(&self, cluster: &str) -> Result<AvailabilityView, ClientError> {
        self.object(&availability(cluster)).await
    }

    /// Changes a cluster's availability policy. Omitted fields keep their values.
    pub async fn patch_availability(
        &self,
        cluster: &str,
        request: &AvailabilityPatch,
        options: &WriteOptions,
    ) -> Result<AvailabilityView, ClientError> {
        self.write(Method::PATCH, &availability(cluster), options, Some(request)).await
    }

    /// Enables or disables automatic failover in a cluster.
    pub async fn set_armed(
        &self,
        cluster: &str,
        armed: bool,
        options: &WriteOptions,
    ) -> Result<AvailabilityView, ClientError> {
        let path = format!("{}/{}", availability(cluster), if armed { "arm" } else { "disarm" });
        self.write(Method::POST, &path, options, None::<&()>).await
    }

    pub async fn release_brake(
        &self,
        cluster: &str,
        options: &WriteOptions,
    ) -> Result<AvailabilityView, ClientError> {
        let path = format!("{}/release-brake", availability(cluster));
        self.write(Method::POST, &path, options, None::<&()>).await
    }

    /// Lists incidents, oldest first. The `state` filter is `open` or `closed`.
    pub async fn incidents(
        &self,
        query: &ListQuery,
    ) -> Result<ListView<IncidentView>, ClientError> {
        self.get("/v1/incidents", &query.query()).await
    }

    pub async fn incident(&self, number: u64) -> Result<IncidentView, ClientError> {
        self.object(&format!("/v1/incidents/{number}")).await
    }

    /// Asserts, as an operator, that an unresponsive host is powered off, so that its container VMs
    /// may restart on other hosts. If the host is in fact running, two container VMs may write to
    /// the same volume.
    pub async fn fence_host(
        &self,
        host: &str,
        options: &WriteOptions,
    ) -> Result<IncidentView, ClientError> {
        let path = format!("/v1/hosts/{}/fence", segment(host));
        self.write(Method::POST, &path, options, None::<&()>).await
    }
}

fn availability(cluster: &str) -> String {
    format!("/v1/clusters/{}/availability", segment(cluster))
}
