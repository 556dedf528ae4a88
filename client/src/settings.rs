//! API calls for declarative settings.

use crate::options::WriteOptions;
use crate::view::ApplyView;
use crate::{Client, ClientError};
use reqwest::Method;
use serde_json::Value;

impl Client {
    /// Returns the cell's settings as one list per kind of object, such as `clusters`.
    pub async fn export_settings(&self) -> Result<Value, ClientError> {
        self.object("/v1/settings").await
    }

    /// Creates or replaces the objects in `settings`, which has the form of
    /// [`Client::export_settings`]. With `prune`, also removes the objects that an earlier apply
    /// created and that are not listed. Honours [`WriteOptions::dry_run`].
    pub async fn apply_settings(
        &self,
        settings: &Value,
        prune: bool,
        options: &WriteOptions,
    ) -> Result<ApplyView, ClientError> {
        self.apply_set(None, settings, prune, options).await
    }

    /// Like [`Client::apply_settings`]. The listed objects join the named set, and `prune` removes only its objects.
    pub async fn apply_set(
        &self,
        set: Option<&str>,
        settings: &Value,
        prune: bool,
        options: &WriteOptions,
    ) -> Result<ApplyView, ClientError> {
        let set = set.map(|it| format!("&set={}", crate::options::segment(it))).unwrap_or_default();
        let path = &format!("/v1/settings/apply?prune={prune}{set}");
        self.write(Method::POST, path, options, Some(settings)).await
    }
}
