//! `docker pull`.

use super::progress::{self, ProgressLines, ProgressSource};
use super::{import_commit, registry};
use crate::answer::Answer;
use crate::call::Call;
use crate::error::DockerError;
use berth_api_operations::images::pull::{self, Pull, PullEvent};
use berth_docker_notation::image::platform;
use berth_docker_notation::image::transfer::{self, TransferDirection};

/// Serves `POST /images/create`, which is either a pull or an import.
pub async fn create(call: Call) -> Result<Answer, DockerError> {
    match (call.query.text("fromImage"), call.query.text("fromSrc")) {
        ("", "") => Err(DockerError::bad("one of fromImage and fromSrc must be given")),
        ("", _) => import_commit::import(call).await,
        (_, "") => pull(call).await,
        (_, _) => Err(DockerError::bad("fromImage and fromSrc cannot be given together")),
    }
}

async fn pull(call: Call) -> Result<Answer, DockerError> {
    for unused in ["changes", "message", "repo"] {
        if !call.query.text(unused).is_empty() {
            return Err(DockerError::bad(format!("{unused} is for imports, not for pulls")));
        }
    }
    platform::check_incoming(call.query.all("platform"))?;
    // As in Docker Engine, ignore malformed registry credentials: most images can be pulled without
    // credentials.
    let credentials = registry::credentials(&call).unwrap_or_default();
    let (image, tag) = (call.query.text("fromImage"), call.query.text("tag"));
    progress::stream_progress(pull::open(&call, image, tag, credentials).await?).await
}

impl ProgressSource for Pull {
    async fn next_lines(&mut self) -> Result<ProgressLines, DockerError> {
        let line = match self.next().await? {
            Some(PullEvent::Tag(tag)) => transfer::pulling(&tag, &self.path),
            Some(PullEvent::Layer { layer, step }) => {
                transfer::layer(TransferDirection::Pull, &layer, &step)
            }
            Some(PullEvent::Image { digest, .. }) => transfer::status(format!("Digest: {digest}")),
            None => {
                let summary =
                    if self.newer { "Downloaded newer image" } else { "Image is up to date" };
                let status =
                    transfer::status(format!("Status: {summary} for {}", self.display_name));
                return Ok(ProgressLines::last(vec![status]));
            }
        };
        Ok(ProgressLines::more(vec![line]))
    }
}
