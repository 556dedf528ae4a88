//! API calls for services, secrets and configs. Each is named by id, `endpoint/name` or an
//! unambiguous name.

use crate::options::{ListQuery, WriteOptions, segment};
use crate::view::{
    ListView, ScaleRequest, SecretRequest, SecretRotationView, SecretView, ServiceRequest,
    ServiceSettings, ServiceView, TaskView,
};
use crate::{Client, ClientError, ListOptions};
use berth_model::secret::SecretKind;
use reqwest::Method;

impl Client {
    pub async fn services(&self, query: &ListQuery) -> Result<ListView<ServiceView>, ClientError> {
        self.list(query, &ListOptions::default()).await
    }

    pub async fn service(&self, name: &str) -> Result<ServiceView, ClientError> {
        self.object(&service(name)).await
    }

    /// Creates a service. Its tasks start after the response.
    pub async fn create_service(
        &self,
        request: &ServiceRequest,
        options: &WriteOptions,
    ) -> Result<ServiceView, ClientError> {
        self.write(Method::POST, "/v1/services", options, Some(request)).await
    }

    /// Replaces all settings of a service, and resumes a paused rollout.
    pub async fn update_service(
        &self,
        name: &str,
        settings: &ServiceSettings,
        options: &WriteOptions,
    ) -> Result<ServiceView, ClientError> {
        self.write(Method::PUT, &service(name), options, Some(settings)).await
    }

    pub async fn scale_service(
        &self,
        name: &str,
        replicas: u32,
        options: &WriteOptions,
    ) -> Result<ServiceView, ClientError> {
        let mut request = ScaleRequest::default();
        request.replicas = replicas;
        self.write(Method::POST, &format!("{}/scale", service(name)), options, Some(&request)).await
    }

    /// Replaces all tasks in a rolling update, and pulls the image if its tag has moved.
    pub async fn restart_service(
        &self,
        name: &str,
        options: &WriteOptions,
    ) -> Result<ServiceView, ClientError> {
        self.write(Method::POST, &format!("{}/restart", service(name)), options, None::<&()>).await
    }

    /// Returns a service to its previous settings.
    pub async fn roll_back_service(
        &self,
        name: &str,
        options: &WriteOptions,
    ) -> Result<ServiceView, ClientError> {
        self.write(Method::POST, &format!("{}/rollback", service(name)), options, None::<&()>).await
    }

    pub async fn delete_service(
        &self,
        name: &str,
        options: &WriteOptions,
    ) -> Result<(), ClientError> {
        self.delete(&service(name), options).await
    }

    /// Lists a service's tasks, ordered by slot.
    pub async fn tasks(
        &self,
        name: &str,
        query: &ListQuery,
    ) -> Result<ListView<TaskView>, ClientError> {
        self.get(&format!("{}/tasks", service(name)), &query.query()).await
    }

    /// Lists secrets or configs.
    pub async fn secrets(
        &self,
        kind: SecretKind,
        query: &ListQuery,
        options: &ListOptions,
    ) -> Result<ListView<SecretView>, ClientError> {
        self.get(secrets(kind), &options.query(query)).await
    }

    /// Fetches a secret without its data, or a config with its data.
    pub async fn secret(&self, kind: SecretKind, name: &str) -> Result<SecretView, ClientError> {
        self.object(&format!("{}/{}", secrets(kind), segment(name))).await
    }

    pub async fn create_secret(
        &self,
        kind: SecretKind,
        request: &SecretRequest,
        options: &WriteOptions,
    ) -> Result<SecretView, ClientError> {
        self.write(Method::POST, secrets(kind), options, Some(request)).await
    }

    /// Deletes a secret or config that no service or container VM uses.
    pub async fn delete_secret(
        &self,
        kind: SecretKind,
        name: &str,
        options: &WriteOptions,
    ) -> Result<(), ClientError> {
        self.delete(&format!("{}/{}", secrets(kind), segment(name)), options).await
    }

    /// Encrypts all secrets of the cell with the current key.
    pub async fn rotate_secrets(&self) -> Result<SecretRotationView, ClientError> {
        self.write(Method::POST, "/v1/secret-key/rotate", &WriteOptions::NONE, None::<&()>).await
    }
}

fn service(name: &str) -> String {
    format!("/v1/services/{}", segment(name))
}

const fn secrets(kind: SecretKind) -> &'static str {
    match kind {
        SecretKind::Secret => "/v1/secrets",
        SecretKind::Config => "/v1/configs",
    }
}
