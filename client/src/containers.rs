//! API calls that create a container VM with all its settings, and change it later.

use crate::events::STREAM_TIMEOUT;
use crate::options::{WriteOptions, segment};
use crate::response::read;
use crate::view::{
    ContainerVmOptions, ContainerVmPatch, ContainerVmView, NicRequest, PullPolicy, RenameRequest,
    SignalRequest, StopRequest,
};
use crate::{Client, ClientError, REQUEST_TIMEOUT, RequestKind};
use reqwest::Method;

impl Client {
    /// Like [`Client::create_container_vm`], but takes all settings. A request that may pull the
    /// image waits for up to a day. [`Client::pull_image`] reports a pull's progress.
    pub async fn create_container_vm_with(
        &self,
        request: &ContainerVmOptions,
        options: &WriteOptions,
    ) -> Result<ContainerVmView, ClientError> {
        let timeout = match request.pull {
            Some(PullPolicy::Missing | PullPolicy::Always) => STREAM_TIMEOUT,
            Some(PullPolicy::Never) | None => REQUEST_TIMEOUT,
        };
        self.write_within(timeout, Method::POST, "/v1/container-vms", options, Some(request)).await
    }

    /// Changes a container VM's limits or restart policy.
    pub async fn patch_container_vm(
        &self,
        container: &str,
        request: &ContainerVmPatch,
        options: &WriteOptions,
    ) -> Result<ContainerVmView, ClientError> {
        self.write(Method::PATCH, &container_path(container, ""), options, Some(request)).await
    }

    /// Deletes a container VM and its anonymous volumes.
    pub async fn delete_container_vm_and_volumes(
        &self,
        container: &str,
        options: &WriteOptions,
    ) -> Result<(), ClientError> {
        self.delete(&container_path(container, "?volumes=true"), options).await
    }

    pub async fn restart_container_vm(
        &self,
        container: &str,
        request: &StopRequest,
        options: &WriteOptions,
    ) -> Result<ContainerVmView, ClientError> {
        let path = container_path(container, "/restart");
        self.write(Method::POST, &path, options, Some(request)).await
    }

    pub async fn pause_container_vm(
        &self,
        container: &str,
        options: &WriteOptions,
    ) -> Result<ContainerVmView, ClientError> {
        self.write(Method::POST, &container_path(container, "/pause"), options, None::<&()>).await
    }

    pub async fn unpause_container_vm(
        &self,
        container: &str,
        options: &WriteOptions,
    ) -> Result<ContainerVmView, ClientError> {
        self.write(Method::POST, &container_path(container, "/unpause"), options, None::<&()>).await
    }

    pub async fn signal_container_vm(
        &self,
        container: &str,
        request: &SignalRequest,
        options: &WriteOptions,
    ) -> Result<ContainerVmView, ClientError> {
        let path = container_path(container, "/signal");
        self.write(Method::POST, &path, options, Some(request)).await
    }

    pub async fn rename_container_vm(
        &self,
        container: &str,
        request: &RenameRequest,
        options: &WriteOptions,
    ) -> Result<ContainerVmView, ClientError> {
        let path = container_path(container, "/rename");
        self.write(Method::POST, &path, options, Some(request)).await
    }

    pub async fn container_vm_nic(
        &self,
        container: &str,
        network: &str,
    ) -> Result<NicRequest, ClientError> {
        self.object(&nic_path(container, network)).await
    }

    /// Attaches a container VM to a network of its endpoint.
    pub async fn connect_container_vm(
        &self,
        container: &str,
        network: &str,
        request: &NicRequest,
    ) -> Result<ContainerVmView, ClientError> {
        let (kind, path) = (RequestKind::Unrepeatable(Method::PUT), nic_path(container, network));
        read(self.send(kind, &path, |builder| builder.json(request)).await?).await
    }

    pub async fn disconnect_container_vm(
        &self,
        container: &str,
        network: &str,
    ) -> Result<ContainerVmView, ClientError> {
        let kind = RequestKind::Unrepeatable(Method::DELETE);
        read(self.send(kind, &nic_path(container, network), |builder| builder).await?).await
    }
}

pub(crate) fn container_path(container: &str, suffix: &str) -> String {
    format!("/v1/container-vms/{}{suffix}", segment(container))
}

fn nic_path(container: &str, network: &str) -> String {
    container_path(container, &format!("/networks/{}", segment(network)))
}
