//! API calls for volumes, volume jobs and volume stores.

use crate::options::{ListQuery, WriteOptions, segment};
use crate::view::{
    BackupDetailsView, BackupView, CoverageView, DataJobRequest, DataJobsView, DrainRequest,
    DrainView, ListView, NewVolumeRequest, VolumeAdoption, VolumeChange, VolumeJobRequest,
    VolumeScheduleRequest, VolumeScheduleView, VolumeStoreRequest, VolumeStoreView, VolumeView,
};
use crate::{Client, ClientError};
use reqwest::Method;

impl Client {
    pub async fn volumes(&self, query: &ListQuery) -> Result<ListView<VolumeView>, ClientError> {
        self.get("/v1/volumes", &query.query()).await
    }

    /// Fetches a volume by id or name. Use `endpoint/name` if the name is not unique.
    pub async fn volume(&self, volume: &str) -> Result<VolumeView, ClientError> {
        self.object(&format!("/v1/volumes/{}", segment(volume))).await
    }

    /// Creates an empty volume. Fails with `name-taken` if it exists.
    pub async fn create_volume(
        &self,
        endpoint: &str,
        request: &NewVolumeRequest,
        options: &WriteOptions,
    ) -> Result<VolumeView, ClientError> {
        let path = format!("/v1/endpoints/{}/volumes", segment(endpoint));
        self.write(Method::POST, &path, options, Some(request)).await
    }

    /// Deletes a volume and its data.
    pub async fn delete_volume(
        &self,
        endpoint: &str,
        volume: &str,
        options: &WriteOptions,
    ) -> Result<(), ClientError> {
        let path = format!("/v1/endpoints/{}/volumes/{}", segment(endpoint), segment(volume));
        self.delete(&path, options).await
    }

    /// Grows a volume or replaces its labels. The volume may be mounted.
    pub async fn patch_volume(
        &self,
        volume: &str,
        request: &VolumeChange,
        options: &WriteOptions,
    ) -> Result<VolumeView, ClientError> {
        let path = format!("/v1/volumes/{}", segment(volume));
        self.write(Method::PATCH, &path, options, Some(request)).await
    }

    /// Removes a volume from the cell's state, but leaves the volume's files on their storage.
    pub async fn forget_volume(
        &self,
        volume: &str,
        options: &WriteOptions,
    ) -> Result<(), ClientError> {
        self.delete(&format!("/v1/volumes/{}", segment(volume)), options).await
    }

    /// Imports existing volumes from a volume store. Returns the volumes that were new to the cell.
    pub async fn adopt_volumes(
        &self,
        request: &VolumeAdoption,
        options: &WriteOptions,
    ) -> Result<ListView<VolumeView>, ClientError> {
        self.write(Method::POST, "/v1/volumes", options, Some(request)).await
    }

    /// Starts a volume job without waiting for it. The volume's `job` field reports the progress.
    pub async fn start_volume_job(
        &self,
        volume: &str,
        request: &VolumeJobRequest,
        options: &WriteOptions,
    ) -> Result<VolumeView, ClientError> {
        self.write(Method::POST, &jobs(volume), options, Some(request)).await
    }

    /// Requests cancellation of a volume's job. The job may still complete; its final state shows
    /// the outcome.
    pub async fn cancel_volume_job(
        &self,
        volume: &str,
        options: &WriteOptions,
    ) -> Result<VolumeView, ClientError> {
        self.write(Method::DELETE, &jobs(volume), options, None::<&()>).await
    }

    /// Lists the backups of an endpoint's volumes in a backup store, without paging.
    pub async fn backups(
        &self,
        endpoint: &str,
        store: &str,
    ) -> Result<ListView<BackupView>, ClientError> {
        let path = format!("/v1/endpoints/{}/backups", segment(endpoint));
        self.get(&path, &[("store", store.to_owned())]).await
    }

    /// Lists the disks that hold an endpoint's data, without paging.
    pub async fn coverage(&self, endpoint: &str) -> Result<ListView<CoverageView>, ClientError> {
        self.get(&format!("/v1/endpoints/{}/data", segment(endpoint)), &[]).await
    }

    /// Lists the backups that an endpoint can restore, or the backups of the endpoint `source` in any cell.
    pub async fn backup_details(
        &self,
        endpoint: &str,
        store: &str,
        source: Option<&str>,
    ) -> Result<ListView<BackupDetailsView>, ClientError> {
        let mut query = vec![("store", store.to_owned())];
        query.extend(source.map(|it| ("source", it.to_owned())));
        self.get(&format!("/v1/endpoints/{}/data/backups", segment(endpoint)), &query).await
    }

    /// Starts a job on each disk of a volume, directory, project or endpoint. Check each job's `error`.
    pub async fn start_data_jobs(
        &self,
        endpoint: &str,
        request: &DataJobRequest,
        options: &WriteOptions,
    ) -> Result<DataJobsView, ClientError> {
        let path = format!("/v1/endpoints/{}/data/jobs", segment(endpoint));
        self.write(Method::POST, &path, options, Some(request)).await
    }

    /// Puts a datastore into maintenance mode and moves its volumes to other datastores.
    pub async fn drain_datastore(
        &self,
        datastore: &str,
        request: &DrainRequest,
        options: &WriteOptions,
    ) -> Result<DrainView, ClientError> {
        self.write(Method::POST, &drain(datastore), options, Some(request)).await
    }

    /// Lists the objects that remain on a datastore.
    pub async fn datastore_drain(&self, datastore: &str) -> Result<DrainView, ClientError> {
        self.get(&drain(datastore), &[]).await
    }

    pub async fn volume_schedules(
        &self,
        endpoint: &str,
        query: &ListQuery,
    ) -> Result<ListView<VolumeScheduleView>, ClientError> {
        self.get(&schedules(endpoint), &query.query()).await
    }

    pub async fn volume_schedule(
        &self,
        endpoint: &str,
        name: &str,
    ) -> Result<VolumeScheduleView, ClientError> {
        self.object(&schedule(endpoint, name)).await
    }

    pub async fn set_volume_schedule(
        &self,
        endpoint: &str,
        name: &str,
        request: &VolumeScheduleRequest,
        options: &WriteOptions,
    ) -> Result<VolumeScheduleView, ClientError> {
        self.write(Method::PUT, &schedule(endpoint, name), options, Some(request)).await
    }

    /// Deletes a schedule and keeps the snapshots and backups that it created.
    pub async fn delete_volume_schedule(
        &self,
        endpoint: &str,
        name: &str,
        options: &WriteOptions,
    ) -> Result<(), ClientError> {
        self.delete(&schedule(endpoint, name), options).await
    }

    pub async fn volume_stores(
        &self,
        endpoint: &str,
        query: &ListQuery,
    ) -> Result<ListView<VolumeStoreView>, ClientError> {
        self.get(&stores(endpoint), &query.query()).await
    }

    pub async fn volume_store(
        &self,
        endpoint: &str,
        label: &str,
    ) -> Result<VolumeStoreView, ClientError> {
        self.object(&store(endpoint, label)).await
    }

    pub async fn set_volume_store(
        &self,
        endpoint: &str,
        label: &str,
        request: &VolumeStoreRequest,
        options: &WriteOptions,
    ) -> Result<VolumeStoreView, ClientError> {
        self.write(Method::PUT, &store(endpoint, label), options, Some(request)).await
    }

    /// Deletes a volume store and keeps its volumes.
    pub async fn delete_volume_store(
        &self,
        endpoint: &str,
        label: &str,
        options: &WriteOptions,
    ) -> Result<(), ClientError> {
        self.delete(&store(endpoint, label), options).await
    }
}

fn jobs(volume: &str) -> String {
    format!("/v1/volumes/{}/jobs", segment(volume))
}

fn drain(datastore: &str) -> String {
    format!("/v1/datastores/{}/drain", segment(datastore))
}

fn schedules(endpoint: &str) -> String {
    format!("/v1/endpoints/{}/volume-schedules", segment(endpoint))
}

fn schedule(endpoint: &str, name: &str) -> String {
    format!("{}/{}", schedules(endpoint), segment(name))
}

fn stores(endpoint: &str) -> String {
    format!("/v1/endpoints/{}/volume-stores", segment(endpoint))
}

fn store(endpoint: &str, label: &str) -> String {
    format!("{}/{}", stores(endpoint), segment(label))
}
