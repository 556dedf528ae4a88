//! The stored output of all runs of a container, read from its datastore.

use super::follow_migration;
use super::output::{Forwarded, OutputSink};
use crate::streams::NodeStream;
use crate::streams::reader::disk_reader;
use crate::{Context, OperationError, outcome};
use berth_model::stream::StreamRequest;
use berth_model::{ContainerId, ContainerVm, DatastoreId, Epoch, Host, LogDriver, Timestamp};
use berth_scheduler::Fleet;

/// The part of a log to read.
#[derive(Clone, Copy, Debug, Default)]
pub struct LogQuery {
    /// Continue with new output until the current run ends.
    pub follow: bool,
    pub since: Option<Timestamp>,
    pub until: Option<Timestamp>,
    /// Start this many lines before the end.
    pub tail: Option<u64>,
}

/// An open log.
pub struct Log {
    stream: NodeStream,
    run: (ContainerId, DatastoreId, Epoch),
    until: Option<Timestamp>,
}

impl Log {
    /// Opens the log of `vm`. Returns `None` if it has never run.
    pub async fn open(
        context: &Context,
        fleet: &Fleet,
        vm: &ContainerVm,
        LogQuery { follow, since, until, tail }: LogQuery,
    ) -> Result<Option<Log>, OperationError> {
        if vm.spec.log == LogDriver::None {
            let text = "configured logging driver does not support reading";
            return Err(OperationError::not_implemented(text));
        }
        if vm.epoch == Epoch(0) {
            return Ok(None);
        }
        let (host, datastore) = source(fleet, vm)?;
        // A stopped container produces no more output, so there is nothing to follow.
        let (container, epoch, follow) = (vm.id, vm.epoch, follow && outcome::is_up(&vm.state));
        let request =
            StreamRequest::Logs { container, datastore, epoch, follow, since, until, tail };
        let stream = context.operations.streams.open(host, request).await?;
        Ok(Some(Log { stream, run: (container, datastore, epoch), until }))
    }

    /// Forwards the log to `sink` until it ends, across migrations.
    pub async fn forward(self, context: &Context, sink: &mut impl OutputSink) -> Forwarded {
        let Log { stream, run: (container, datastore, epoch), until } = self;
        let from = |offset| StreamRequest::LogsFrom { container, datastore, epoch, offset, until };
        follow_migration::logs(context, container, stream, sink, from).await
    }
}

/// Returns a host that can read the container's output, and the datastore that holds the output.
/// Prefers the container's current or last host, and otherwise takes any connected host that
/// reaches the datastore.
pub fn source<'a>(
    fleet: &'a Fleet,
    vm: &ContainerVm,
) -> Result<(&'a Host, DatastoreId), OperationError> {
    source_matching(fleet, vm, |_| true)
}

/// Like [`source`], but considers only hosts that satisfy `fits`.
pub fn source_matching<'a>(
    fleet: &'a Fleet,
    vm: &ContainerVm,
    fits: impl Fn(&Host) -> bool,
) -> Result<(&'a Host, DatastoreId), OperationError> {
    let datastore = vm.datastore.ok_or_else(|| {
        OperationError::conflict(
            "the container has no logs yet: it has not been \
             placed on a datastore",
        )
    })?;

    let host = disk_reader(fleet, vm, datastore, fits).ok_or_else(|| {
        OperationError::unavailable("no connected host can access the container's datastore")
    })?;
    Ok((host, datastore))
}
