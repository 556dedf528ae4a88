//! Migrations, drains of hosts and balancing: one method a call.

use crate::options::{ListQuery, WriteOptions, segment};
use crate::view::{
    AdviceView, HostDrainView, ListView, MigrationRequest, MigrationView, MigrationsView,
    ShutdownRequest, StrandedView,
};
use crate::{Client, ClientError};
use reqwest::Method;

impl Client {
    /// The oldest first; the `state` to ask for is `open` or `ended`.
    pub async fn migrations(
        &self,
        query: &ListQuery,
    ) -> Result<ListView<MigrationView>, ClientError> {
        self.get("/v1/migrations", &query.query()).await
    }

    pub async fn migration(&self, number: u64) -> Result<MigrationView, ClientError> {
        self.object(&format!("/v1/migrations/{number}")).await
    }

    /// The same once it has ended, or after so many seconds: 1 to 25.
    pub async fn await_migration(
        &self,
        number: u64,
        seconds: u8,
    ) -> Result<MigrationView, ClientError> {
        self.get(&format!("/v1/migrations/{number}"), &[("wait", seconds.to_string())]).await
    }

    /// One that began and failed is no error: its `state` says so.
    pub async fn migrate(
        &self,
        container: &str,
        request: &MigrationRequest,
        options: &WriteOptions,
    ) -> Result<MigrationsView, ClientError> {
        let path = format!("/v1/container-vms/{}/migrate", segment(container));
        self.write(Method::POST, &path, options, Some(request)).await
    }

    /// One that its hosts have decided already moves all the same.
    pub async fn cancel_migration(
        &self,
        container: &str,
        options: &WriteOptions,
    ) -> Result<MigrationsView, ClientError> {
        let path = format!("/v1/container-vms/{}/cancel-migration", segment(container));
        self.write(Method::POST, &path, options, None::<&()>).await
    }

    /// What is left there; of a host that is not drained, how that would go.
    pub async fn host_drain(&self, host: &str) -> Result<HostDrainView, ClientError> {
        self.object(&format!("/v1/hosts/{}/drain", segment(host))).await
    }

    /// The stored objects that only this host can reach.
    pub async fn stranded_on_host(&self, host: &str) -> Result<StrandedView, ClientError> {
        self.get(&format!("/v1/hosts/{}/stranded", segment(host)), &[]).await
    }

    /// It goes on until the host's maintenance is ended.
    pub async fn drain_host(
        &self,
        host: &str,
        options: &WriteOptions,
    ) -> Result<HostDrainView, ClientError> {
        let path = format!("/v1/hosts/{}/drain", segment(host));
        self.write(Method::POST, &path, options, None::<&()>).await
    }

    /// Readies it to be switched off, and does not do that.
    pub async fn shut_down_host(
        &self,
        host: &str,
        request: &ShutdownRequest,
        options: &WriteOptions,
    ) -> Result<HostDrainView, ClientError> {
        let path = format!("/v1/hosts/{}/shutdown", segment(host));
        self.write(Method::POST, &path, options, Some(request)).await
    }

    /// What should move there.
    pub async fn advice(&self, cluster: &str) -> Result<AdviceView, ClientError> {
        self.get(&format!("/v1/clusters/{}/balance", segment(cluster)), &[]).await
    }

    /// Begins as much of that as limits allow now.
    pub async fn balance(
        &self,
        cluster: &str,
        options: &WriteOptions,
    ) -> Result<AdviceView, ClientError> {
        let path = format!("/v1/clusters/{}/balance", segment(cluster));
        self.write(Method::POST, &path, options, None::<&()>).await
    }
}
