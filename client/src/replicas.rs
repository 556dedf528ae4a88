//! API calls that list and change the cell's scheduler replicas. The calls are idempotent, so a
//! caller may repeat one until the membership change is complete.

use crate::options::WriteOptions;
use crate::view::{ReplicaRequest, ReplicasView};
use crate::{Client, ClientError};
use reqwest::Method;

impl Client {
    pub async fn replicas(&self) -> Result<ReplicasView, ClientError> {
        self.get("/v1/replicas", &[]).await
    }

    pub async fn add_replica(
        &self,
        request: &ReplicaRequest,
        options: &WriteOptions,
    ) -> Result<ReplicasView, ClientError> {
        self.write(Method::POST, "/v1/replicas", options, Some(request)).await
    }

    pub async fn remove_replica(
        &self,
        replica: u64,
        options: &WriteOptions,
    ) -> Result<ReplicasView, ClientError> {
        let path = format!("/v1/replicas/{replica}");
        self.write(Method::DELETE, &path, options, None::<&()>).await
    }

    pub async fn replace_replica(
        &self,
        replica: u64,
        request: &ReplicaRequest,
        options: &WriteOptions,
    ) -> Result<ReplicasView, ClientError> {
        let path = format!("/v1/replicas/{replica}/replace");
        self.write(Method::POST, &path, options, Some(request)).await
    }

    pub async fn transfer_leadership(
        &self,
        replica: u64,
        options: &WriteOptions,
    ) -> Result<ReplicasView, ClientError> {
        let path = format!("/v1/replicas/{replica}/transfer");
        self.write(Method::POST, &path, options, None::<&()>).await
    }
}
