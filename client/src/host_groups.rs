//! API calls on several hosts, and for rolling maintenance. A selector is a host's name, or a
//! condition such as `rack=r1`.

use crate::options::{WriteOptions, segment};
use crate::view::{
    CapacityRequest, CapacityView, HostChange, HostDrainsView, HostsView, RollingHostRequest,
    RollingPatch, RollingRequest, RollingView, StrandedView,
};
use crate::{Client, ClientError};
use reqwest::Method;

/// Options of a capacity query.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct CapacityOptions {
    /// Simulates the loss of every host, however large the cell is.
    pub exact: bool,
    /// Counts placements on the hosts of these selectors.
    pub hosts: Vec<String>,
    /// Simulates the loss of all hosts of these selectors, instead of the worst single host.
    pub lose: Vec<String>,
}

impl Client {
    /// Changes all selected hosts, or none.
    pub async fn change_hosts(
        &self,
        selectors: &[String],
        request: &HostChange,
        options: &WriteOptions,
    ) -> Result<HostsView, ClientError> {
        let path = format!("/v1/hosts?{}", repeated("host", selectors).join("&"));
        self.write(Method::PATCH, &path, options, Some(request)).await
    }

    /// Starts draining the selected hosts. No container VM moves between them.
    pub async fn drain_hosts(
        &self,
        selectors: &[String],
        options: &WriteOptions,
    ) -> Result<HostDrainsView, ClientError> {
        self.write(Method::POST, &drains(selectors), options, None::<&()>).await
    }

    pub async fn host_drains(&self, selectors: &[String]) -> Result<HostDrainsView, ClientError> {
        self.get(&drains(selectors), &[]).await
    }

    /// Lists the objects on datastores that only the selected hosts reach.
    pub async fn stranded_on_hosts(
        &self,
        selectors: &[String],
    ) -> Result<StrandedView, ClientError> {
        self.get(&format!("/v1/stranded?{}", repeated("host", selectors).join("&")), &[]).await
    }

    pub async fn capacity_with(
        &self,
        request: &CapacityRequest,
        options: &CapacityOptions,
    ) -> Result<CapacityView, ClientError> {
        let exact = Vec::from_iter(options.exact.then(|| "exact=true".to_owned()));
        let query =
            [exact, repeated("host", &options.hosts), repeated("lose", &options.lose)].concat();
        self.post_idempotent(&format!("/v1/capacity?{}", query.join("&")), request).await
    }

    /// Fetches the cluster's current or last rolling maintenance.
    pub async fn rolling_maintenance(&self, cluster: &str) -> Result<RollingView, ClientError> {
        self.object(&rolling(cluster)).await
    }

    pub async fn start_rolling_maintenance(
        &self,
        cluster: &str,
        request: &RollingRequest,
        options: &WriteOptions,
    ) -> Result<RollingView, ClientError> {
        self.write(Method::POST, &rolling(cluster), options, Some(request)).await
    }

    pub async fn patch_rolling_maintenance(
        &self,
        cluster: &str,
        request: &RollingPatch,
        options: &WriteOptions,
    ) -> Result<RollingView, ClientError> {
        self.write(Method::PATCH, &rolling(cluster), options, Some(request)).await
    }

    pub async fn cancel_rolling_maintenance(
        &self,
        cluster: &str,
        options: &WriteOptions,
    ) -> Result<RollingView, ClientError> {
        self.write(Method::POST, &format!("{}/cancel", rolling(cluster)), options, None::<&()>)
            .await
    }

    /// Claims a drained host, reports the outcome of the work, or retries or skips a host.
    pub async fn step_rolling_host(
        &self,
        cluster: &str,
        host: &str,
        request: &RollingHostRequest,
        options: &WriteOptions,
    ) -> Result<RollingView, ClientError> {
        let path = format!("{}/hosts/{}", rolling(cluster), segment(host));
        self.write(Method::POST, &path, options, Some(request)).await
    }
}

fn repeated(name: &str, values: &[String]) -> Vec<String> {
    values.iter().map(|value| format!("{name}={}", segment(value))).collect()
}

fn drains(selectors: &[String]) -> String {
    format!("/v1/host-drains?{}", repeated("host", selectors).join("&"))
}

fn rolling(cluster: &str) -> String {
    format!("/v1/clusters/{}/rolling-maintenance", segment(cluster))
}
