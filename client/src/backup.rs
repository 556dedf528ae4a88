//! Downloads a backup of the cell as a byte stream.

use crate::{Client, ClientError, RequestKind};
use futures_util::stream::{self, Stream};
use std::time::Duration;

/// Timeout for a whole download, longer than any backup takes. The scheduler closes a stalled
/// stream earlier.
const DOWNLOAD_TIMEOUT: Duration = Duration::from_secs(6 * 3600);

impl Client {
    /// Streams a backup of the cell in chunks. An error ends the stream. With `stale`, the backup
    /// is taken from the queried replica's possibly outdated state, which works even if the cell
    /// has no leader.
    pub async fn backup(
        &self,
        stale: bool,
    ) -> Result<impl Stream<Item = Result<Vec<u8>, ClientError>> + Send + use<>, ClientError> {
        let consistency = stale.then_some(("consistency", "stale"));
        let response = self
            .send(RequestKind::Read, "/v1/backup", |request| {
                request
                    .query(&consistency.into_iter().collect::<Vec<_>>())
                    .timeout(DOWNLOAD_TIMEOUT)
            })
            .await?;
        Ok(stream::unfold(Some(response), |response| async move {
            let mut response = response?;
            match response.chunk().await {
                Ok(Some(chunk)) => Some((Ok(chunk.to_vec()), Some(response))),
                Ok(None) => None,
                Err(source) => Some((Err(ClientError::Answer(source)), None)),
            }
        }))
    }
}
