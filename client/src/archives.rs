//! Copies files out of and into a container, as tar archives that are not buffered.

use crate::containers::container_path;
use crate::events::STREAM_TIMEOUT;
use crate::response::read;
use crate::{Client, ClientError, RequestKind};
use futures_util::{Stream, StreamExt as _};
use reqwest::{Body, Method};

impl Client {
    /// Streams a tar archive of the file or directory at `path`.
    pub async fn archive(
        &self,
        container: &str,
        path: &str,
    ) -> Result<impl Stream<Item = Result<Vec<u8>, ClientError>> + Send + use<>, ClientError> {
        let response = self
            .send(RequestKind::Read, &container_path(container, "/archive"), |builder| {
                builder.query(&[("path", path)]).timeout(STREAM_TIMEOUT)
            })
            .await?;
        Ok(response.bytes_stream().map(|chunk| chunk.map(Vec::from).map_err(ClientError::Answer)))
    }

    /// Extracts a tar archive, plain or compressed with gzip, into `directory`. With
    /// `as_container_user`, the container's user owns the files. `archive` returns the body, and is
    /// called again only if a scheduler did not accept the request.
    pub async fn put_archive<B: Into<Body>>(
        &self,
        container: &str,
        directory: &str,
        as_container_user: bool,
        archive: impl Fn() -> B,
    ) -> Result<(), ClientError> {
        let mut query = vec![("path", directory)];
        query.extend(as_container_user.then_some(("as_container_user", "true")));
        let kind = RequestKind::Unrepeatable(Method::PUT);
        let response = self
            .send(kind, &container_path(container, "/archive"), |builder| {
                builder
                    .query(&query)
                    .header("content-type", "application/x-tar")
                    .timeout(STREAM_TIMEOUT)
                    .body(archive())
            })
            .await?;
        read(response).await
    }
}
