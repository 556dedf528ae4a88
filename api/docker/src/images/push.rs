//! `docker push`.

use super::progress::{self, ProgressLines, ProgressSource};
use super::registry;
use crate::answer::Answer;
use crate::call::Call;
use crate::error::DockerError;
use berth_api_operations::images::push::{self, Push, PushEvent};
use berth_docker_notation::image::transfer::{self, TransferDirection};

pub async fn push(call: Call) -> Result<Answer, DockerError> {
    let credentials = registry::credentials(&call)?;
    let (tag, platforms) = (call.query.text("tag"), call.query.all("platform"));
    progress::stream_progress(push::open(&call, &call.name, tag, platforms, credentials).await?)
        .await
}

impl ProgressSource for Push {
    async fn next_lines(&mut self) -> Result<ProgressLines, DockerError> {
        Ok(ProgressLines::more(match self.next().await? {
            Some(PushEvent::Repository(name)) => {
                vec![transfer::status(format!("The push refers to repository [{name}]"))]
            }
            Some(PushEvent::Layer { layer, step }) => {
                vec![transfer::layer(TransferDirection::Push, &layer, &step)]
            }
            Some(PushEvent::Pushed { tag, digest, size }) => transfer::pushed(&tag, digest, size),
            None => return Ok(ProgressLines::last(Vec::new())),
        }))
    }
}
