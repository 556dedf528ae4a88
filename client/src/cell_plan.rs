//! API calls for the balancing plan of the whole cell.

use crate::options::{WriteOptions, segment};
use crate::view::{CellBalancingView, CellPlanView, ClusterView};
use crate::{Client, ClientError};
use reqwest::Method;

impl Client {
    /// Returns the moves that would balance the cell's clusters, datastores and hosts.
    pub async fn cell_plan(&self) -> Result<CellPlanView, ClientError> {
        self.get("/v1/balance", &[]).await
    }

    /// Starts as many of those moves as the limits allow.
    pub async fn balance_cell(&self, options: &WriteOptions) -> Result<CellPlanView, ClientError> {
        self.write(Method::POST, "/v1/balance", options, None::<&()>).await
    }

    pub async fn cell_balancing(&self, cluster: &str) -> Result<CellBalancingView, ClientError> {
        self.object(&format!("/v1/clusters/{}/cell-balancing", segment(cluster))).await
    }

    /// Replaces a cluster's settings for balancing between clusters and between datastores.
    pub async fn put_cell_balancing(
        &self,
        cluster: &str,
        settings: &CellBalancingView,
        options: &WriteOptions,
    ) -> Result<ClusterView, ClientError> {
        let path = format!("/v1/clusters/{}/cell-balancing", segment(cluster));
        self.write(Method::PUT, &path, options, Some(settings)).await
    }
}
