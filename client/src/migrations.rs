//! API calls for migrations, host drains and balancing.

use crate::options::{ListQuery, WriteOptions, segment};
use crate::view::{
    AdviceView, HostDrainView, ListView, MigrationRequest, MigrationView, MigrationsView,
    ShutdownRequest, StrandedView,
};
use crate::{Client, ClientError};
use reqwest::Method;

impl Client {
    /// Lists migrations, oldest first. The `state` filter is `open` or `ended`.
    pub async fn migrations(
        &self,
        query: &ListQuery,
    ) -> Result<ListView<MigrationView>, ClientError> {
        self.get("/v1/migrations", &query.query()).await
    }

    pub async fn migration(&self, number: u64) -> Result<MigrationView, ClientError> {
        self.object(&format!("/v1/migrations/{number}")).await
    }

    /// Fetches a migration, waiting up to `seconds` (1 to 25) for it to end.
    pub async fn await_migration(
        &self,
        number: u64,
        seconds: u8,
    ) -> Result<MigrationView, ClientError> {
        self.get(&format!("/v1/migrations/{number}"), &[("wait", seconds.to_string())]).await
    }

    /// Migrates a container VM. A migration that starts and then fails is reported in its `state`,
    /// not as an error.
    pub async fn migrate(
        &self,
        container: &str,
        request: &MigrationRequest,
        options: &WriteOptions,
    ) -> Result<MigrationsView, ClientError> {
        let path = format!("/v1/container-vms/{}/migrate", segment(container));
        self.write(Method::POST, &path, options, Some(request)).await
    }

    /// Cancels a container VM's migration. If the source and destination hosts have already
    /// committed to the move, the migration still completes.
    pub async fn cancel_migration(
        &self,
        container: &str,
        options: &WriteOptions,
    ) -> Result<MigrationsView, ClientError> {
        let path = format!("/v1/container-vms/{}/cancel-migration", segment(container));
        self.write(Method::POST, &path, options, None::<&()>).await
    }

    /// Returns the container VMs that remain on a host. For a host that is not draining, returns
    /// how a drain would move them.
    pub async fn host_drain(&self, host: &str) -> Result<HostDrainView, ClientError> {
        self.object(&format!("/v1/hosts/{}/drain", segment(host))).await
    }

    /// Lists the objects, such as volumes, that are stored on datastores that only this host can
    /// reach.
    pub async fn stranded_on_host(&self, host: &str) -> Result<StrandedView, ClientError> {
        self.get(&format!("/v1/hosts/{}/stranded", segment(host)), &[]).await
    }

    /// Starts draining a host. The drain lasts until the host leaves maintenance mode.
    pub async fn drain_host(
        &self,
        host: &str,
        options: &WriteOptions,
    ) -> Result<HostDrainView, ClientError> {
        let path = format!("/v1/hosts/{}/drain", segment(host));
        self.write(Method::POST, &path, options, None::<&()>).await
    }

    /// Prepares a host for shutdown, but does not power it off.
    pub async fn shut_down_host(
        &self,
        host: &str,
        request: &ShutdownRequest,
        options: &WriteOptions,
    ) -> Result<HostDrainView, ClientError> {
        let path = format!("/v1/hosts/{}/shutdown", segment(host));
        self.write(Method::POST, &path, options, Some(request)).await
    }

    /// Returns the migrations recommended to balance a cluster.
    pub async fn advice(&self, cluster: &str) -> Result<AdviceView, ClientError> {
        self.get(&format!("/v1/clusters/{}/balance", segment(cluster)), &[]).await
    }

    /// Starts as many of the recommended migrations as the cluster's limits allow.
    pub async fn balance(
        &self,
        cluster: &str,
        options: &WriteOptions,
    ) -> Result<AdviceView, ClientError> {
        let path = format!("/v1/clusters/{}/balance", segment(cluster));
        self.write(Method::POST, &path, options, None::<&()>).await
    }
}
