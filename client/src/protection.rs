//! Calls for risks, the protection of workloads, and previews.

use crate::{Client, ClientError, WriteOptions, options::segment};
use berth_model::view::{PreviewRequest, PreviewView, ProtectionView, RiskAcceptance, RisksView};
use reqwest::Method;

impl Client {
    pub async fn risks(&self) -> Result<RisksView, ClientError> {
        self.object("/v1/risks").await
    }

    pub async fn accept_risk(
        &self,
        request: &RiskAcceptance,
        options: &WriteOptions,
    ) -> Result<RiskAcceptance, ClientError> {
        self.write(Method::POST, "/v1/risks/acceptance", options, Some(request)).await
    }

    pub async fn container_vm_protection(&self, name: &str) -> Result<ProtectionView, ClientError> {
        self.object(&format!("/v1/container-vms/{}/protection", segment(name))).await
    }

    pub async fn service_protection(&self, name: &str) -> Result<ProtectionView, ClientError> {
        self.object(&format!("/v1/services/{}/protection", segment(name))).await
    }

    pub async fn preview(&self, request: &PreviewRequest) -> Result<PreviewView, ClientError> {
        self.post_idempotent("/v1/previews", request).await
    }
}
