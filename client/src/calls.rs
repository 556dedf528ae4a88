//! The core `/v1` operations, one method for each.

use crate::options::{ListQuery, WriteOptions, segment};
use crate::view::{
    CapacityRequest, CapacityView, CellView, CertificateRequest, CertificateView,
    ClusterPolicyView, ClusterRequest, ClusterView, ContainerVmRequest, ContainerVmView,
    DatastoreChange, DatastoreView, DiskLimitsView, DockerSettings, EndpointPatch, EndpointRequest,
    EndpointSettings, EndpointView, HostPatch, HostView, ImageView, JoinRequest, JoinedView,
    ListView, NetworkView, NewTokenView, PodView, PolicyRequest, RevocationRequest, RevocationView,
    RevocationsView, StopRequest, TokenRequest, TokenView, TrialView, WhatIfRequest, WhatIfView,
};
use crate::{Client, ClientError, RequestKind};
use reqwest::Method;

impl Client {
    pub async fn cell(&self) -> Result<CellView, ClientError> {
        self.object("/v1/cell").await
    }

    /// Like [`Client::cell`], but returns the queried replica's possibly stale state, even without
    /// a leader.
    pub async fn cell_stale(&self) -> Result<CellView, ClientError> {
        self.get("/v1/cell", &[("consistency", "stale".to_owned())]).await
    }

    pub async fn clusters(&self, query: &ListQuery) -> Result<ListView<ClusterView>, ClientError> {
        self.get("/v1/clusters", &query.query()).await
    }

    pub async fn cluster(&self, cluster: &str) -> Result<ClusterView, ClientError> {
        self.object(&format!("/v1/clusters/{}", segment(cluster))).await
    }

    pub async fn create_cluster(
        &self,
        request: &ClusterRequest,
        options: &WriteOptions,
    ) -> Result<ClusterView, ClientError> {
        self.write(Method::POST, "/v1/clusters", options, Some(request)).await
    }

    /// Deletes a cluster, which must have no hosts.
    pub async fn delete_cluster(
        &self,
        cluster: &str,
        options: &WriteOptions,
    ) -> Result<(), ClientError> {
        self.delete(&format!("/v1/clusters/{}", segment(cluster)), options).await
    }

    pub async fn policies(
        &self,
        query: &ListQuery,
    ) -> Result<ListView<ClusterPolicyView>, ClientError> {
        self.get("/v1/policies", &query.query()).await
    }

    pub async fn policy(&self, cluster: &str) -> Result<ClusterPolicyView, ClientError> {
        self.object(&format!("/v1/policies/{}", segment(cluster))).await
    }

    /// Replaces a cluster's placement policy. Omitted fields take their defaults.
    pub async fn set_policy(
        &self,
        cluster: &str,
        request: &PolicyRequest,
        options: &WriteOptions,
    ) -> Result<ClusterPolicyView, ClientError> {
        let path = format!("/v1/policies/{}", segment(cluster));
        self.write(Method::PUT, &path, options, Some(request)).await
    }

    /// Like [`Self::set_policy`], with all settings.
    pub async fn set_policy_with(
        &self,
        cluster: &str,
        request: &crate::view::PolicyOptions,
        options: &WriteOptions,
    ) -> Result<ClusterPolicyView, ClientError> {
        let path = format!("/v1/policies/{}", segment(cluster));
        self.write(Method::PUT, &path, options, Some(request)).await
    }

    pub async fn hosts(&self, query: &ListQuery) -> Result<ListView<HostView>, ClientError> {
        self.get("/v1/hosts", &query.query()).await
    }

    pub async fn host(&self, host: &str) -> Result<HostView, ClientError> {
        self.object(&format!("/v1/hosts/{}", segment(host))).await
    }

    /// Puts a host into maintenance mode, or takes it out.
    pub async fn patch_host(
        &self,
        host: &str,
        request: &HostPatch,
        options: &WriteOptions,
    ) -> Result<HostView, ClientError> {
        let path = format!("/v1/hosts/{}", segment(host));
        self.write(Method::PATCH, &path, options, Some(request)).await
    }

    /// Makes a cell that was restored from a backup stop waiting for this host to report its
    /// running VMs.
    pub async fn give_up_host(
        &self,
        host: &str,
        options: &WriteOptions,
    ) -> Result<HostView, ClientError> {
        let path = format!("/v1/hosts/{}/give-up", segment(host));
        self.write(Method::POST, &path, options, None::<&()>).await
    }

    /// Deletes a host from the cell. The host must be unresponsive and have no container VMs or
    /// reservations.
    pub async fn delete_host(&self, host: &str, options: &WriteOptions) -> Result<(), ClientError> {
        self.delete(&format!("/v1/hosts/{}", segment(host)), options).await
    }

    pub async fn datastores(
        &self,
        query: &ListQuery,
    ) -> Result<ListView<DatastoreView>, ClientError> {
        self.get("/v1/datastores", &query.query()).await
    }

    pub async fn datastore(&self, datastore: &str) -> Result<DatastoreView, ClientError> {
        self.object(&format!("/v1/datastores/{}", segment(datastore))).await
    }

    /// Puts a datastore into maintenance mode, or takes it out.
    pub async fn patch_datastore(
        &self,
        datastore: &str,
        request: &DatastoreChange,
        options: &WriteOptions,
    ) -> Result<DatastoreView, ClientError> {
        let path = format!("/v1/datastores/{}", segment(datastore));
        self.write(Method::PATCH, &path, options, Some(request)).await
    }

    /// Removes a datastore from the cell. The datastore must already be unreachable from every
    /// host, and nothing may be placed on it.
    pub async fn forget_datastore(
        &self,
        datastore: &str,
        options: &WriteOptions,
    ) -> Result<(), ClientError> {
        self.delete(&format!("/v1/datastores/{}", segment(datastore)), options).await
    }

    pub async fn networks(&self, query: &ListQuery) -> Result<ListView<NetworkView>, ClientError> {
        self.get("/v1/networks", &query.query()).await
    }

    pub async fn network(&self, network: &str) -> Result<NetworkView, ClientError> {
        self.object(&format!("/v1/networks/{}", segment(network))).await
    }

    pub async fn endpoints(
        &self,
        query: &ListQuery,
    ) -> Result<ListView<EndpointView>, ClientError> {
        self.get("/v1/endpoints", &query.query()).await
    }

    pub async fn endpoint(&self, endpoint: &str) -> Result<EndpointView, ClientError> {
        self.object(&format!("/v1/endpoints/{}", segment(endpoint))).await
    }

    pub async fn create_endpoint(
        &self,
        request: &EndpointRequest,
        options: &WriteOptions,
    ) -> Result<EndpointView, ClientError> {
        self.write(Method::POST, "/v1/endpoints", options, Some(request)).await
    }

    /// Replaces an endpoint's settings. Omitted settings take their defaults, and omitted quotas
    /// become unlimited.
    pub async fn put_endpoint(
        &self,
        endpoint: &str,
        request: &EndpointSettings,
        options: &WriteOptions,
    ) -> Result<EndpointView, ClientError> {
        let path = format!("/v1/endpoints/{}", segment(endpoint));
        self.write(Method::PUT, &path, options, Some(request)).await
    }

    /// Changes the given settings of an endpoint and keeps the others.
    pub async fn patch_endpoint(
        &self,
        endpoint: &str,
        request: &EndpointPatch,
        options: &WriteOptions,
    ) -> Result<EndpointView, ClientError> {
        let path = format!("/v1/endpoints/{}", segment(endpoint));
        self.write(Method::PATCH, &path, options, Some(request)).await
    }

    pub async fn patch_docker_settings(
        &self,
        endpoint: &str,
        request: &DockerSettings,
        options: &WriteOptions,
    ) -> Result<EndpointView, ClientError> {
        let path = format!("/v1/endpoints/{}/docker", segment(endpoint));
        self.write(Method::PATCH, &path, options, Some(request)).await
    }

    pub async fn disk_limits(&self, endpoint: &str) -> Result<DiskLimitsView, ClientError> {
        self.object(&format!("/v1/endpoints/{}/disk-limits", segment(endpoint))).await
    }

    /// Replaces the disk limits of the endpoint's new container VMs.
    pub async fn put_disk_limits(
        &self,
        endpoint: &str,
        request: &DiskLimitsView,
        options: &WriteOptions,
    ) -> Result<EndpointView, ClientError> {
        let path = format!("/v1/endpoints/{}/disk-limits", segment(endpoint));
        self.write(Method::PUT, &path, options, Some(request)).await
    }

    /// Deletes an endpoint, which must own no objects.
    pub async fn delete_endpoint(
        &self,
        endpoint: &str,
        options: &WriteOptions,
    ) -> Result<(), ClientError> {
        self.delete(&format!("/v1/endpoints/{}", segment(endpoint)), options).await
    }

    pub async fn images(&self, query: &ListQuery) -> Result<ListView<ImageView>, ClientError> {
        self.get("/v1/images", &query.query()).await
    }

    /// Fetches an image by reference, id or id prefix. The name is looked up among the images of
    /// the endpoint named `system`.
    pub async fn image(&self, image: &str) -> Result<ImageView, ClientError> {
        self.object(&format!("/v1/images/{}", segment(image))).await
    }

    pub async fn container_vms(
        &self,
        query: &ListQuery,
    ) -> Result<ListView<ContainerVmView>, ClientError> {
        self.get("/v1/container-vms", &query.query()).await
    }

    /// Fetches a container VM by id, id prefix or name. Use `endpoint/name` if the name is not
    /// unique.
    pub async fn container_vm(&self, container: &str) -> Result<ContainerVmView, ClientError> {
        self.object(&format!("/v1/container-vms/{}", segment(container))).await
    }

    /// Fetches one page of pods. A pod's `id` is the id of its container VM.
    pub async fn pods(&self, query: &ListQuery) -> Result<ListView<PodView>, ClientError> {
        self.get("/v1/pods", &query.query()).await
    }

    pub async fn create_container_vm(
        &self,
        request: &ContainerVmRequest,
        options: &WriteOptions,
    ) -> Result<ContainerVmView, ClientError> {
        self.write(Method::POST, "/v1/container-vms", options, Some(request)).await
    }

    /// Dry run of creating a container VM: returns where it would be placed, or why it does not
    /// fit.
    pub async fn try_container_vm(
        &self,
        request: &ContainerVmRequest,
    ) -> Result<TrialView, ClientError> {
        let path = "/v1/container-vms?dry_run=true";
        self.write(Method::POST, path, &WriteOptions::default(), Some(request)).await
    }

    pub async fn start_container_vm(
        &self,
        container: &str,
        options: &WriteOptions,
    ) -> Result<ContainerVmView, ClientError> {
        let path = format!("/v1/container-vms/{}/start", segment(container));
        self.write(Method::POST, &path, options, None::<&()>).await
    }

    pub async fn stop_container_vm(
        &self,
        container: &str,
        request: &StopRequest,
        options: &WriteOptions,
    ) -> Result<ContainerVmView, ClientError> {
        let path = format!("/v1/container-vms/{}/stop", segment(container));
        self.write(Method::POST, &path, options, Some(request)).await
    }

    /// Removes the constraints that pin a container VM to one host and one datastore.
    pub async fn unpin_container_vm(
        &self,
        container: &str,
        options: &WriteOptions,
    ) -> Result<ContainerVmView, ClientError> {
        let path = format!("/v1/container-vms/{}/unpin", segment(container));
        self.write(Method::POST, &path, options, None::<&()>).await
    }

    pub async fn delete_container_vm(
        &self,
        container: &str,
        options: &WriteOptions,
    ) -> Result<(), ClientError> {
        self.delete(&format!("/v1/container-vms/{}", segment(container)), options).await
    }

    /// Counts how many more container VMs of a given size fit, currently and after the worst single
    /// host failure.
    pub async fn capacity(&self, request: &CapacityRequest) -> Result<CapacityView, ClientError> {
        self.post_idempotent("/v1/capacity", request).await
    }

    /// Like [`Self::capacity`], but simulates the loss of every host, however large the cell is.
    pub async fn exact_capacity(
        &self,
        request: &CapacityRequest,
    ) -> Result<CapacityView, ClientError> {
        self.post_idempotent("/v1/capacity?exact=true", request).await
    }

    /// Simulates the loss of hosts or the drain of a host, and returns where their workloads would
    /// be placed.
    pub async fn what_if(&self, request: &WhatIfRequest) -> Result<WhatIfView, ClientError> {
        self.post_idempotent("/v1/what-if", request).await
    }

    pub async fn tokens(&self, query: &ListQuery) -> Result<ListView<TokenView>, ClientError> {
        self.get("/v1/tokens", &query.query()).await
    }

    /// Creates a token. Only this response contains the secret.
    pub async fn create_token(&self, request: &TokenRequest) -> Result<NewTokenView, ClientError> {
        self.post_once("/v1/tokens", request).await
    }

    /// Revokes a token on all schedulers.
    pub async fn revoke_token(&self, token: &str) -> Result<(), ClientError> {
        self.delete(&format!("/v1/tokens/{}", segment(token)), &WriteOptions::NONE).await
    }

    /// Lists the certificate revocations.
    pub async fn revocations(&self) -> Result<RevocationsView, ClientError> {
        self.get("/v1/revocations", &[]).await
    }

    /// Revokes the certificates of one subject, such as a node or a client. Every process of the
    /// cell then rejects these certificates.
    pub async fn revoke_certificates(
        &self,
        request: &RevocationRequest,
    ) -> Result<RevocationView, ClientError> {
        self.write(Method::POST, "/v1/revocations", &WriteOptions::NONE, Some(request)).await
    }

    /// Fetches the cell's CA certificates, in PEM format.
    pub async fn authority(&self) -> Result<String, ClientError> {
        let response = self.send(RequestKind::Read, "/v1/authority", |request| request).await?;
        crate::response::text(response).await
    }

    /// Exchanges a join token and a signing request for a new machine's certificate.
    pub async fn join(&self, request: &JoinRequest) -> Result<JoinedView, ClientError> {
        self.post_once("/v1/join", request).await
    }

    /// Like [`Self::join`]. Also returns the content of the file with the keys that encrypt
    /// secrets, if the token is a scheduler's and the cell has a key.
    pub async fn join_with_keys(
        &self,
        request: &JoinRequest,
    ) -> Result<(JoinedView, Option<String>), ClientError> {
        self.join_replacing(request, None).await
    }

    /// Like [`Self::join_with_keys`]. With `host`, the machine takes the identity of that lost host.
    pub async fn join_replacing(
        &self,
        request: &JoinRequest,
        host: Option<&str>,
    ) -> Result<(JoinedView, Option<String>), ClientError> {
        #[derive(serde::Deserialize)]
        struct JoinResponse {
            #[serde(flatten)]
            joined: JoinedView,
            secret_keys: Option<String>,
        }
        let query = host.map(|it| format!("?replace={}", segment(it))).unwrap_or_default();
        let response: JoinResponse = self.post_once(&format!("/v1/join{query}"), request).await?;
        Ok((response.joined, response.secret_keys))
    }

    /// Requests a certificate for a signing request's key, or renews the client certificate that
    /// this client presents.
    pub async fn issue_certificate(
        &self,
        request: &CertificateRequest,
    ) -> Result<CertificateView, ClientError> {
        self.post_idempotent("/v1/certificates", request).await
    }

    /// Fetches the OpenAPI document of the API.
    pub async fn document(&self) -> Result<serde_json::Value, ClientError> {
        self.get("/v1/openapi.json", &[]).await
    }
}
