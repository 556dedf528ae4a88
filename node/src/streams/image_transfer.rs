//! Copies an image from one datastore to another. This host copies it directly if it reaches both,
//! and otherwise fetches it from a node that reaches the source.
//!
//! ```text
//!  scheduler ─ BringImage ─► this node ─ SaveImages ─► a node that has it
//!                             └─ load ◄── one archive ──┘
//! ```
//!
//! Guarantees:
//! - Concurrent requests for the same image and datastore share one copy.
//! - The image is verified like any archive, and layers keep their compression.

use super::images::{blocking, failed};
use super::{StreamContext, StreamEnd, close, hello, reachable_datastore, refuse, send};
use berth_model::stream::{
    FromNode, ImageTransferOrder, MESSAGE_MAX, SavedImage, StreamRefusal, StreamRequest, ToNode,
};
use berth_model::{HostId, ImageId};
use berth_node_base::error_chain::with_causes;
use berth_node_images::{
    IncomingArchive, LayerEncoding, LoadError, SavePlan, SavedFrom, TenantImageView,
};
use berth_wire::identity::Role;
use berth_wire::link::{Link, LinkError};
use std::net::SocketAddr;
use std::time::Duration;
use tokio::sync::mpsc;

/// Maximum number of archive chunks in flight between two datastores of this host.
const CHUNKS_IN_FLIGHT: usize = 8;
/// An image transfer fails if the source host sends nothing for this long. Without a limit, it
/// would also block other requests for the same image.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

pub async fn serve(
    link: Link,
    context: &StreamContext,
    order: ImageTransferOrder,
) -> Result<(), StreamRefusal> {
    let datastore = match reachable_datastore(context, order.to) {
        Ok(datastore) => datastore,
        Err(refusal) => return refuse(link, refusal).await,
    };
    let view = TenantImageView { datastore, endpoint: order.endpoint };
    let (mut sender, mut receiver) = link.split();
    let end = match send(&mut sender, &FromNode::Accepted).await {
        Err(end) => end,
        Ok(()) => tokio::select! {
            transferred = transfer_image(context, view, &order) => match transferred {
                Ok(()) => StreamEnd::End,
                Err(end) => end,
            },
            // No further message is expected, so any result means that the client has disconnected.
            _ = receiver.receive::<ToNode>() => StreamEnd::Gone,
        },
    };
    close(sender, end).await;
    Ok(())
}

/// Copies the image for an incoming storage migration. An error is the reason why the migration
/// cannot proceed.
pub(super) async fn for_migration(
    context: &StreamContext,
    order: &ImageTransferOrder,
) -> Result<(), String> {
    let copy_error = |reason: String| format!("cannot copy the image to the target: {reason}");
    let datastore = reachable_datastore(context, order.to)
        .map_err(|refusal| copy_error(refusal.to_string()))?;
    match transfer_image(context, TenantImageView { datastore, endpoint: order.endpoint }, order)
        .await
    {
        Ok(()) => Ok(()),
        Err(StreamEnd::Failed(reason)) => Err(copy_error(reason)),
        Err(_) => Err(copy_error("the connection failed".to_owned())),
    }
}

async fn transfer_image(
    context: &StreamContext,
    view: TenantImageView,
    order: &ImageTransferOrder,
) -> Result<(), StreamEnd> {
    let (image, short) = (order.image, order.image.short());
    let load_error = |error: LoadError| failed(&short, &error);
    let _turn = context.loader.lock_for_copy(order.to, image).await;
    let known = view.clone();
    if blocking(move || known.take_over(image)).await.map_err(load_error)? {
        return Ok(());
    }
    let to = view.datastore.name.clone();
    let incoming = context.loader.begin(view).await.map_err(load_error)?;
    let incoming = match reachable_datastore(context, order.from) {
        Ok(datastore) => {
            let source = SavedFrom { datastore, image, tags: Vec::new() };
            copy(source, incoming).await.map_err(load_error)?
        }
        Err(_) => fetch(context, order, incoming).await?,
    };
    let (progress, _progress_receiver) = mpsc::channel(1);
    let outcome = incoming.finish(progress).await;
    if let Some(failure) = outcome.failure {
        return Err(load_error(failure));
    }
    if !outcome.loaded.iter().any(|loaded| loaded.id == image) {
        return Err(StreamEnd::Failed(format!(
            "the transferred archive does not contain image {short}"
        )));
    }
    tracing::info!(image = short, datastore = to, "image was copied from another datastore");
    Ok(())
}

/// Copies the image from a datastore that this host reaches.
async fn copy(
    source: SavedFrom,
    mut incoming: IncomingArchive,
) -> Result<IncomingArchive, LoadError> {
    let saving = blocking(move || SavePlan::prepare(vec![source], LayerEncoding::Stored)).await?;
    let (sink, mut chunks) = mpsc::channel(CHUNKS_IN_FLIGHT);
    let writing = blocking(move || saving.write(sink));
    let receiving = async {
        while let Some(chunk) = chunks.recv().await {
            incoming = incoming.push(chunk).await?;
        }
        Ok(incoming)
    };
    let ((), incoming) = tokio::try_join!(writing, receiving)?;
    Ok(incoming)
}

/// Fetches the image from another node.
async fn fetch(
    context: &StreamContext,
    order: &ImageTransferOrder,
    mut incoming: IncomingArchive,
) -> Result<IncomingArchive, StreamEnd> {
    let connecting = async {
        connect(context, order.host, &order.address, save_request(order.image, order))
            .await
            .map(|(link, _)| link)
    };
    let mut link = connecting.await.map_err(StreamEnd::Failed)?;
    let source_error =
        |message: String| StreamEnd::Failed(format!("source host of the image: {message}"));
    loop {
        let Ok(received) = tokio::time::timeout(IDLE_TIMEOUT, link.receive::<FromNode>()).await
        else {
            return Err(source_error(format!(
                "no data received for {} seconds",
                IDLE_TIMEOUT.as_secs()
            )));
        };
        match received {
            Ok(Some(FromNode::Output { data, .. })) => {
                let pushed = incoming.push(data).await;
                incoming = pushed.map_err(|error| failed(&order.image.short(), &error))?;
            }
            Ok(Some(FromNode::End)) => return Ok(incoming),
            Ok(Some(FromNode::Failed(reason))) => return Err(source_error(reason)),
            Ok(Some(FromNode::Refused(refusal))) => return Err(source_error(refusal.to_string())),
            Ok(Some(_)) => {}
            Ok(None) => return Err(source_error("connection closed".to_owned())),
            Err(error) => return Err(source_error(with_causes(&error))),
        }
    }
}

/// Connects to the stream listener of `host` at `address` and sends `request`.
pub(super) async fn connect(
    context: &StreamContext,
    host: HostId,
    address: &str,
    request: StreamRequest,
) -> Result<(Link, berth_wire::hello::Hello), String> {
    let address: SocketAddr = match address.parse() {
        Ok(address) => address,
        Err(_) => {
            let found = tokio::net::lookup_host(address).await;
            found
                .ok()
                .and_then(|mut all| all.next())
                .ok_or_else(|| format!("cannot resolve address `{address}` of {host}"))?
        }
    };
    let link_error = |error: LinkError| format!("{host} at {address}: {}", with_causes(&error));
    let (mut link, peer) = context.tls.connect(address, Role::Node).await.map_err(link_error)?;
    if peer.id != host.to_string() {
        return Err(format!("expected host {host}, but connected to {}", peer.id));
    }
    let (_, peer_hello) = link.exchange_hello(&hello()).await.map_err(link_error)?;
    link.set_limit(MESSAGE_MAX);
    link.send(&ToNode::Request(request)).await.map_err(link_error)?;
    Ok((link, peer_hello))
}

fn save_request(image: ImageId, order: &ImageTransferOrder) -> StreamRequest {
    let image = SavedImage { id: image, datastore: order.from, tags: Vec::new() };
    StreamRequest::SaveImages { images: vec![image] }
}
