//! Calls for the holds of a restored cell, and for replaced disks.

use crate::{Client, ClientError, WriteOptions};
use berth_model::view::{HoldRelease, HoldsView, ReplacedDiskSelection, ReplacedDisksView};
use reqwest::Method;

impl Client {
    pub async fn holds(&self) -> Result<HoldsView, ClientError> {
        self.get("/v1/holds", &[]).await
    }

    /// Returns the holds that were released.
    pub async fn release_holds(
        &self,
        request: &HoldRelease,
        options: &WriteOptions,
    ) -> Result<HoldsView, ClientError> {
        self.write(Method::POST, "/v1/holds/release", options, Some(request)).await
    }

    pub async fn replaced_disks(&self) -> Result<ReplacedDisksView, ClientError> {
        self.get("/v1/replaced-disks", &[]).await
    }

    /// For the disk of a volume, this only starts a job.
    pub async fn restore_replaced_disks(
        &self,
        request: &ReplacedDiskSelection,
        options: &WriteOptions,
    ) -> Result<ReplacedDisksView, ClientError> {
        self.write(Method::POST, "/v1/replaced-disks/restore", options, Some(request)).await
    }

    pub async fn delete_replaced_disks(
        &self,
        request: &ReplacedDiskSelection,
        options: &WriteOptions,
    ) -> Result<ReplacedDisksView, ClientError> {
        self.write(Method::POST, "/v1/replaced-disks/delete", options, Some(request)).await
    }
}
