//! API calls that pull and delete images.

use crate::events::{next_event, parse_data, parse_problem};
use crate::options::segment;
use crate::response::read;
use crate::view::{ImageView, PullProgressView, PullRequest};
use crate::{Client, ClientError, RequestKind};
use reqwest::Method;

impl Client {
    /// Pulls an image from its registry, and calls `progress` for each step of each layer.
    pub async fn pull_image(
        &self,
        request: &PullRequest,
        mut progress: impl FnMut(PullProgressView),
    ) -> Result<ImageView, ClientError> {
        let kind = RequestKind::Idempotent(Method::POST);
        let mut messages =
            self.open_stream(kind, "/v1/images", |builder| builder.json(request)).await?;
        loop {
            let event = next_event(&mut messages).await?;
            match event.event.as_str() {
                "progress" => progress(parse_data(&event)?),
                "image" => return parse_data(&event),
                "error" => return Err(parse_problem(&event)),
                _ => {}
            }
        }
    }

    /// Removes a reference or an image from an endpoint, as `docker rmi` does. Only a tenant may
    /// omit `endpoint`.
    pub async fn delete_image(
        &self,
        image: &str,
        endpoint: Option<&str>,
        force: bool,
    ) -> Result<(), ClientError> {
        let path = format!("/v1/images/{}", segment(image));
        let mut query = Vec::from_iter(endpoint.map(|endpoint| ("endpoint", endpoint)));
        query.extend(force.then_some(("force", "true")));
        let kind = RequestKind::Unrepeatable(Method::DELETE);
        read(self.send(kind, &path, |builder| builder.query(&query)).await?).await
    }
}
