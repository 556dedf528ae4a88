//! `docker load`.

use super::progress::{self, ProgressLines, ProgressSource};
use crate::answer::Answer;
use crate::call::Call;
use crate::error::DockerError;
use berth_api_operations::images::load::{self, Load, LoadEvent};
use berth_docker_notation::image::{platform, transfer};
use http_body_util::BodyExt;

pub async fn load(mut call: Call) -> Result<Answer, DockerError> {
    platform::check_incoming(call.query.all("platform"))?;
    let archive = call.take_body().into_data_stream();
    let load = load::open(&call, archive).await?;
    progress::stream_progress(LoadProgress { load, quiet: call.query.truth_or_absent("quiet") })
        .await
}

struct LoadProgress {
    load: Load,
    quiet: bool,
}

impl ProgressSource for LoadProgress {
    /// As in Docker Engine, errors are always reported as a line of the response, because clients
    /// expect them there.
    async fn next_lines(&mut self) -> Result<ProgressLines, DockerError> {
        loop {
            return Ok(match self.load.next().await {
                Ok(Some(LoadEvent::Progress { .. })) if self.quiet => continue,
                Ok(Some(LoadEvent::Progress { layer, current, total })) => {
                    ProgressLines::more(vec![transfer::loading(&layer, current, total)])
                }
                Ok(Some(LoadEvent::Image { id, references })) => {
                    ProgressLines::more(transfer::loaded(&id.to_string(), &references))
                }
                Ok(None) => ProgressLines::last(Vec::new()),
                Err(error) => ProgressLines::last(vec![transfer::error_line(&error.message)]),
            });
        }
    }
}
