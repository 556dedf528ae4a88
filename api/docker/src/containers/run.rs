//! `docker start`, `stop`, `restart` and `rm`.

use crate::answer::{self, Answer};
use crate::call::Call;
use crate::error::DockerError;
use berth_api_operations::containers::run;
use berth_docker_notation::container::signal;
use berth_model::ContainerVm;
use berth_model::container::StopOrder;
use hyper::StatusCode;

const START_BODY_MAX: usize = 64 << 10;

pub async fn start(mut call: Call) -> Result<Answer, DockerError> {
    // Before API 1.24 a start request could carry a `HostConfig`. Reject such a body instead of
    // silently ignoring it.
    let body = call.body(START_BODY_MAX).await?;
    if !matches!(body.trim_ascii(), b"" | b"{}" | b"null") {
        return Err(DockerError::bad(
            "starting container with non-empty request body was deprecated since API v1.22 and \
             removed in v1.24",
        ));
    }
    let view = call.view().await?;
    Ok(changed(run::start(&call, view.target(&call.name)?).await?))
}

pub async fn stop(call: &Call) -> Result<Answer, DockerError> {
    let view = call.view().await?;
    let target = view.target(&call.name)?;
    view.fleet.check_no_roll_call()?;
    let can_stop = run::can_stop(target.vm);
    if can_stop {
        run::stop_and_wait(call, target, stop_order(call, target.vm)?).await?;
    }
    Ok(changed(can_stop))
}

pub async fn restart(call: &Call) -> Result<Answer, DockerError> {
    let view = call.view().await?;
    let target = view.target(&call.name)?;
    // A restart has no status 304, even if another client's request started the new run.
    run::restart(call, target, stop_order(call, target.vm)?).await?;
    Ok(changed(true))
}

pub async fn delete(call: &Call) -> Result<Answer, DockerError> {
    let view = call.view().await?;
    let (force, with_volumes) = (call.query.truth("force"), call.query.truth("v"));
    run::remove(call, view.target(&call.name)?, force, with_volumes).await?;
    Ok(changed(true))
}

fn changed(has_changed: bool) -> Answer {
    answer::empty(if has_changed { StatusCode::NO_CONTENT } else { StatusCode::NOT_MODIFIED })
}

/// Returns the stop signal and grace period. Request parameters override the container's settings.
fn stop_order(call: &Call, vm: &ContainerVm) -> Result<StopOrder, DockerError> {
    let own = run::default_stop(vm);
    let signal = match call.query.text("signal") {
        "" => own.signal,
        text => signal::parse(text)?,
    };
    let grace_seconds = match call.query.number::<i64>("t")? {
        None => own.grace_seconds,
        Some(seconds) if seconds < 0 => None,
        Some(seconds) => Some(u32::try_from(seconds).unwrap_or(u32::MAX)),
    };
    Ok(StopOrder { signal, grace_seconds })
}
