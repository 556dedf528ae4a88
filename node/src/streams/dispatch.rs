//! Checks a stream request against the limit on concurrent streams, counts it in the metrics and
//! passes it to its handler.

use super::exec::Execs;
use super::{
    OpenStreamGuard, REQUEST_TIMEOUT, StreamContext, attach, control, disk_copy, disk_usage, exec,
    guest_operation, handover, image_transfer, images, load, logs, refuse, volumes,
};
use crate::agent::InspectVm;
use crate::output::LogsRequest;
use berth_model::stream::{FromNode, StreamRefusal, StreamRequest};
use berth_node_images::LayerEncoding;
use berth_wire::link::Link;
use tokio::sync::Semaphore;

pub(super) async fn admit(
    mut link: Link,
    request: StreamRequest,
    context: StreamContext,
    slots: &Semaphore,
    execs: &Execs,
) {
    let kind = request.metric_label();
    let Ok(_slot) = slots.try_acquire() else {
        context.metrics.stream_refused(kind);
        let refused = FromNode::Refused(StreamRefusal::TooMany);
        // Best effort: the request is refused even if the client does not receive the reason.
        let _ = tokio::time::timeout(REQUEST_TIMEOUT, link.send(&refused)).await;
        return;
    };
    let _open = OpenStreamGuard::new(context.metrics.streams_open(kind));
    let outcome = match request {
        StreamRequest::Attach { container, epoch, from, stdin } => {
            attach::serve(link, &context, container, epoch, from, stdin).await
        }
        StreamRequest::Logs { container, datastore, epoch, follow, since, until, tail } => {
            let request = LogsRequest { epoch, follow, since, until, tail };
            logs::serve(link, &context, datastore, container, request, None).await
        }
        StreamRequest::LogsFrom { container, datastore, epoch, offset, until } => {
            let request = LogsRequest { epoch, follow: true, since: None, until, tail: None };
            logs::serve(link, &context, datastore, container, request, Some(offset)).await
        }
        StreamRequest::HandOver { .. } => {
            refuse(link, StreamRefusal::Other("only a node may hand over a run".into())).await
        }
        StreamRequest::LoadImages { datastore, endpoint } => {
            load::serve(link, &context, datastore, endpoint).await
        }
        StreamRequest::Signal { container, epoch, signal } => {
            control::signal(link, &context, container, epoch, signal).await
        }
        StreamRequest::Resize { container, epoch, rows, columns } => {
            control::resize(link, &context, container, epoch, rows, columns).await
        }
        StreamRequest::Stats { container, epoch, follow } => {
            control::stats(link, &context, container, epoch, follow).await
        }
        StreamRequest::AwaitFrozen { container, epoch, frozen } => {
            control::await_frozen(link, &context, container, epoch, frozen).await
        }
        StreamRequest::DiskUse { datastore, containers } => {
            disk_usage::serve(link, &context, datastore, containers).await
        }
        StreamRequest::Health { container, epoch } => {
            control::health(link, &context, container, epoch).await
        }
        StreamRequest::Errand { container, epoch, errand: operation } => {
            guest_operation::serve(link, &context, container, epoch, operation).await
        }
        StreamRequest::HaltedErrand { container, epoch, errand: operation } => {
            guest_operation::serve_halted(link, &context, container, epoch, operation).await
        }
        StreamRequest::Visit { container, datastore, order, errand: operation } => {
            let inspection = InspectVm { container, datastore, order: *order };
            guest_operation::serve_offline(link, &context, inspection, operation).await
        }
        StreamRequest::Exec { container, exec, ask } => {
            exec::serve(link, &context, execs, container, exec, ask).await
        }
        StreamRequest::SaveImages { images } => {
            images::save(link, &context, images, LayerEncoding::Unpacked).await
        }
        StreamRequest::PullImages(order) => images::pull(link, &context, *order).await,
        StreamRequest::PushImage(order) => images::push(link, &context, *order).await,
        StreamRequest::MakeImage(recipe) => images::make(link, &context, *recipe).await,
        StreamRequest::AskRegistry { repository, wanted, credentials } => {
            images::ask_registry(link, &context, repository, wanted, credentials).await
        }
        StreamRequest::CollectImages { datastore, needed } => {
            images::collect(link, &context, datastore, needed).await
        }
        StreamRequest::BringImage(order) => image_transfer::serve(link, &context, *order).await,
        StreamRequest::SearchRegistry(order) => images::search(link, &context, order).await,
        StreamRequest::Volumes { datastore, folder, ask } => {
            volumes::serve(link, &context, datastore, folder, ask).await
        }
        StreamRequest::Backups { store, endpoint } => {
            volumes::list_backups(link, &context, &store, endpoint).await
        }
        StreamRequest::BackupCatalog { store, endpoint, other } => {
            volumes::send_catalog(link, &context, &store, (endpoint, other)).await
        }
        StreamRequest::SendDisk(copy) => disk_copy::send_disk(link, &context, *copy).await,
        StreamRequest::ReceiveDisk(copy) => disk_copy::receive_disk(link, &context, *copy).await,
        StreamRequest::BaseDiskReaders { datastore, containers } => {
            disk_usage::list_base_readers(link, &context, datastore, containers).await
        }
        StreamRequest::Disks { datastore, ask } => {
            super::disks::serve(link, &context, datastore, ask).await
        }
        StreamRequest::NfsServer(server) => volumes::ask_nfs_server(link, server).await,
        StreamRequest::AwaitNics { container, epoch, networks } => {
            control::await_nics(link, &context, container, epoch, networks).await
        }
    };
    if let Err(refusal) = outcome {
        tracing::info!(kind, %refusal, "stream refused");
        context.metrics.stream_refused(kind);
    }
}

/// Admits a request from another node, which may only fetch an image from this host or migrate a
/// run to it.
pub(super) async fn admit_node(
    link: Link,
    peer: &str,
    request: StreamRequest,
    context: &StreamContext,
    slots: &Semaphore,
    execs: &Execs,
) {
    let kind = request.metric_label();
    let outcome = match (request, slots.try_acquire()) {
        (StreamRequest::SaveImages { images }, Ok(_slot)) => {
            let _open = OpenStreamGuard::new(context.metrics.streams_open(kind));
            images::save(link, context, images, LayerEncoding::Stored).await
        }
        (StreamRequest::HandOver { container, number }, Ok(_slot)) => {
            let _open = OpenStreamGuard::new(context.metrics.streams_open(kind));
            handover::serve(link, context, execs, peer, container, number).await
        }
        (_, Err(_)) => refuse(link, StreamRefusal::TooMany).await,
        (_, Ok(_)) => {
            let refusal =
                StreamRefusal::Other("a node may only request images or hand over a run".into());
            refuse(link, refusal).await
        }
    };
    if let Err(refusal) = outcome {
        tracing::info!(kind, %refusal, "stream from another node refused");
        context.metrics.stream_refused(kind);
    }
}
