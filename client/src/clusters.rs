//! API calls that involve several clusters: migrating between clusters, draining a cluster, setting
//! the clusters that VMs fail over to, and explaining which cluster a VM is placed in.

use crate::options::{WriteOptions, segment};
use crate::view::{
    ClusterChoiceView, ClusterDrainRequest, ClusterDrainView, ClusterView, FailoverRequest,
    MigrationOptions, MigrationsView, StrandedView, WhatIfOptions, WhatIfView,
};
use crate::{Client, ClientError};
use reqwest::Method;

impl Client {
    /// Like [`Client::migrate`], with a target cluster.
    pub async fn migrate_with(
        &self,
        container: &str,
        request: &MigrationOptions,
        options: &WriteOptions,
    ) -> Result<MigrationsView, ClientError> {
        let path = format!("/v1/container-vms/{}/migrate", segment(container));
        self.write(Method::POST, &path, options, Some(request)).await
    }

    /// Like [`Client::what_if`], but can also simulate the loss of a cluster.
    pub async fn what_if_with(&self, request: &WhatIfOptions) -> Result<WhatIfView, ClientError> {
        self.post_idempotent("/v1/what-if", request).await
    }

    pub async fn explain_cluster(&self, container: &str) -> Result<ClusterChoiceView, ClientError> {
        self.get(&format!("/v1/container-vms/{}/clusters", segment(container)), &[]).await
    }

    pub async fn cluster_drain(&self, cluster: &str) -> Result<ClusterDrainView, ClientError> {
        self.get(&format!("/v1/clusters/{}/drain", segment(cluster)), &[]).await
    }

    /// Lists the objects, such as volumes, that are stored on datastores that only this cluster can
    /// reach.
    pub async fn stranded_in_cluster(&self, cluster: &str) -> Result<StrandedView, ClientError> {
        self.get(&format!("/v1/clusters/{}/stranded", segment(cluster)), &[]).await
    }

    /// Starts draining a cluster. The drain lasts until [`Client::undrain_cluster`].
    pub async fn drain_cluster(
        &self,
        cluster: &str,
        request: &ClusterDrainRequest,
        options: &WriteOptions,
    ) -> Result<ClusterDrainView, ClientError> {
        let path = format!("/v1/clusters/{}/drain", segment(cluster));
        self.write(Method::POST, &path, options, Some(request)).await
    }

    pub async fn undrain_cluster(
        &self,
        cluster: &str,
        options: &WriteOptions,
    ) -> Result<ClusterDrainView, ClientError> {
        let path = format!("/v1/clusters/{}/undrain", segment(cluster));
        self.write(Method::POST, &path, options, None::<&()>).await
    }

    pub async fn failover_clusters(&self, cluster: &str) -> Result<FailoverRequest, ClientError> {
        self.object(&format!("/v1/clusters/{}/failover", segment(cluster))).await
    }

    pub async fn set_failover_clusters(
        &self,
        cluster: &str,
        request: &FailoverRequest,
        options: &WriteOptions,
    ) -> Result<ClusterView, ClientError> {
        let path = format!("/v1/clusters/{}/failover", segment(cluster));
        self.write(Method::PUT, &path, options, Some(request)).await
    }
}
