//! API calls for the container networks of endpoints.

use crate::options::{ListQuery, WriteOptions, segment};
use crate::view::{ContainerNetworkRequest, ContainerNetworkView, ListView};
use crate::{Client, ClientError};
use reqwest::Method;

impl Client {
    pub async fn container_networks(
        &self,
        endpoint: &str,
        query: &ListQuery,
    ) -> Result<ListView<ContainerNetworkView>, ClientError> {
        self.get(&networks(endpoint), &query.query()).await
    }

    pub async fn container_network(
        &self,
        endpoint: &str,
        name: &str,
    ) -> Result<ContainerNetworkView, ClientError> {
        self.object(&network(endpoint, name)).await
    }

    /// Creates a container network. Fails if a network of that name exists with different settings.
    pub async fn set_container_network(
        &self,
        endpoint: &str,
        name: &str,
        request: &ContainerNetworkRequest,
        options: &WriteOptions,
    ) -> Result<ContainerNetworkView, ClientError> {
        self.write(Method::PUT, &network(endpoint, name), options, Some(request)).await
    }

    /// Deletes a container network. No container VM, running or stopped, may be attached to it.
    pub async fn delete_container_network(
        &self,
        endpoint: &str,
        name: &str,
        options: &WriteOptions,
    ) -> Result<(), ClientError> {
        self.delete(&network(endpoint, name), options).await
    }
}

fn networks(endpoint: &str) -> String {
    format!("/v1/endpoints/{}/container-networks", segment(endpoint))
}

fn network(endpoint: &str, name: &str) -> String {
    format!("{}/{}", networks(endpoint), segment(name))
}
