//! API calls for the networks and container networks of endpoints.

use crate::options::{ListQuery, WriteOptions, segment};
use crate::view::{
    ContainerNetworkRequest, ContainerNetworkView, EndpointNetworkView, ListView, NewNetworkRequest,
};
use crate::{Client, ClientError, ListOptions};
use reqwest::Method;

impl Client {
    /// Lists the networks to which an endpoint's container VMs can attach.
    pub async fn endpoint_networks(
        &self,
        endpoint: &str,
        query: &ListQuery,
        options: &ListOptions,
    ) -> Result<ListView<EndpointNetworkView>, ClientError> {
        self.get(&endpoint_networks(endpoint), &options.query(query)).await
    }

    pub async fn endpoint_network(
        &self,
        endpoint: &str,
        network: &str,
    ) -> Result<EndpointNetworkView, ClientError> {
        self.object(&format!("{}/{}", endpoint_networks(endpoint), segment(network))).await
    }

    pub async fn create_endpoint_network(
        &self,
        endpoint: &str,
        request: &NewNetworkRequest,
        options: &WriteOptions,
    ) -> Result<EndpointNetworkView, ClientError> {
        self.write(Method::POST, &endpoint_networks(endpoint), options, Some(request)).await
    }

    pub async fn delete_endpoint_network(
        &self,
        endpoint: &str,
        network: &str,
        options: &WriteOptions,
    ) -> Result<(), ClientError> {
        self.delete(&format!("{}/{}", endpoint_networks(endpoint), segment(network)), options).await
    }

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

fn endpoint_networks(endpoint: &str) -> String {
    format!("/v1/endpoints/{}/networks", segment(endpoint))
}

fn networks(endpoint: &str) -> String {
    format!("/v1/endpoints/{}/container-networks", segment(endpoint))
}

fn network(endpoint: &str, name: &str) -> String {
    format!("{}/{}", networks(endpoint), segment(name))
}
