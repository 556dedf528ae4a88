//! API calls for endpoint policies, forced endpoint deletion, the Docker address and the audit log.

use crate::options::{WriteOptions, segment};
use crate::view::{
    AuditView, DockerAddressView, EndpointDeletionView, EndpointPolicyPatch, EndpointView,
};
use crate::{Client, ClientError};
use reqwest::Method;

/// Filters of the audit log. The default selects the newest 100 entries.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct AuditQuery {
    pub endpoint: Option<String>,
    /// Filters by principal (the authenticated sender of a request), or by the name of the
    /// principal's token.
    pub principal: Option<String>,
    pub request_id: Option<String>,
    pub result: Option<String>,
    pub since_ms: Option<u64>,
    pub until_ms: Option<u64>,
    pub limit: Option<u32>,
}

impl Client {
    pub async fn patch_endpoint_policy(
        &self,
        endpoint: &str,
        request: &EndpointPolicyPatch,
        options: &WriteOptions,
    ) -> Result<EndpointView, ClientError> {
        let path = format!("/v1/endpoints/{}/policy", segment(endpoint));
        self.write(Method::PATCH, &path, options, Some(request)).await
    }

    /// Deletes an endpoint and its objects. Returns `Some` with the remaining objects while the
    /// deletion is incomplete; call again until it returns `None`.
    pub async fn purge_endpoint(
        &self,
        endpoint: &str,
        remove_volumes: bool,
    ) -> Result<Option<EndpointDeletionView>, ClientError> {
        let path = format!(
            "/v1/endpoints/{}?force=true&remove_volumes={remove_volumes}",
            segment(endpoint)
        );
        self.write(Method::DELETE, &path, &WriteOptions::NONE, None::<&()>).await
    }

    /// Returns the Docker API address of the first scheduler that responds.
    pub async fn docker_address(&self) -> Result<DockerAddressView, ClientError> {
        self.get("/v1/docker", &[]).await
    }

    /// Returns the audit log of the first scheduler that responds. Each replica keeps its own log;
    /// see [`Client::each`].
    pub async fn audit(&self, query: &AuditQuery) -> Result<AuditView, ClientError> {
        self.read_audit(query).await
    }

    /// Like [`Self::audit`], with the names of the users.
    pub async fn named_audit(
        &self,
        query: &AuditQuery,
    ) -> Result<crate::view::NamedAuditView, ClientError> {
        self.read_audit(query).await
    }

    async fn read_audit<T: serde::de::DeserializeOwned>(
        &self,
        query: &AuditQuery,
    ) -> Result<T, ClientError> {
        let parameters = [
            ("endpoint", query.endpoint.clone()),
            ("principal", query.principal.clone()),
            ("request_id", query.request_id.clone()),
            ("result", query.result.clone()),
            ("since_ms", query.since_ms.map(|it| it.to_string())),
            ("until_ms", query.until_ms.map(|it| it.to_string())),
            ("limit", query.limit.map(|it| it.to_string())),
        ];
        let parameters = parameters.into_iter().filter_map(|(name, value)| Some((name, value?)));
        self.get("/v1/audit", &parameters.collect::<Vec<_>>()).await
    }

    /// For each server, its URL and a client that uses only this server.
    pub fn each(&self) -> impl Iterator<Item = (&str, Client)> {
        let only = |server| Client { servers: vec![server], ..self.clone() };
        self.servers.iter().map(move |server| (server.url.as_str(), only(server.clone())))
    }
}
