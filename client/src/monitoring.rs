//! API calls for cell summaries, container VM logs and usage, and Prometheus.

use crate::options::segment;
use crate::{Client, ClientError, RequestKind, WriteOptions};
use berth_model::view::{
    CallerView, CertificateView, EventPageView, LogsView, MonitorCertificateRequest,
    MonitorRevocationRequest, MonitorRevocationView, OverviewView, PlacementReasonsView,
    SampleView, TargetGroupView,
};
use reqwest::Method;

impl Client {
    /// The name, role and scope of this client's credential.
    pub async fn caller(&self) -> Result<CallerView, ClientError> {
        self.object("/v1/caller").await
    }

    pub async fn overview(&self) -> Result<OverviewView, ClientError> {
        self.object("/v1/overview").await
    }

    /// Returns the newest `limit` events, oldest first. If `object` is set to an object's full id,
    /// returns only that object's events.
    pub async fn newest_events(
        &self,
        object: Option<&str>,
        limit: u32,
    ) -> Result<EventPageView, ClientError> {
        let mut query = vec![("newest", "true".to_owned()), ("limit", limit.to_string())];
        query.extend(object.map(|id| ("object", id.to_owned())));
        query.extend(self.stale.then(|| ("consistency", "stale".to_owned())));
        self.get("/v1/events", &query).await
    }

    pub async fn explain_placement(
        &self,
        container: &str,
    ) -> Result<PlacementReasonsView, ClientError> {
        self.object(&format!("/v1/container-vms/{}/placement", segment(container))).await
    }

    /// Returns the last `tail` lines of a container's output.
    pub async fn logs(&self, container: &str, tail: u32) -> Result<LogsView, ClientError> {
        let path = format!("/v1/container-vms/{}/logs", segment(container));
        self.get(&path, &[("tail", tail.to_string())]).await
    }

    pub async fn usage(&self, container: &str) -> Result<SampleView, ClientError> {
        self.object(&format!("/v1/container-vms/{}/usage", segment(container))).await
    }

    /// Returns the metrics of the first scheduler that responds, in Prometheus format.
    pub async fn metrics(&self) -> Result<String, ClientError> {
        crate::response::text(self.send(RequestKind::Read, "/metrics", |request| request).await?)
            .await
    }

    pub async fn prometheus_targets(&self) -> Result<Vec<TargetGroupView>, ClientError> {
        self.get("/v1/prometheus/targets", &[]).await
    }

    pub async fn issue_monitor_certificate(
        &self,
        request: &MonitorCertificateRequest,
    ) -> Result<CertificateView, ClientError> {
        self.post_idempotent("/v1/monitors/certificates", request).await
    }

    pub async fn revoke_monitor_certificates(
        &self,
        request: &MonitorRevocationRequest,
    ) -> Result<MonitorRevocationView, ClientError> {
        self.write(Method::POST, "/v1/monitors/revocations", &WriteOptions::NONE, Some(request))
            .await
    }
}
