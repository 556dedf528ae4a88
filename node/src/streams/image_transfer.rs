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
use super::{StreamContext, StreamEnd, close, hello, reach, refuse, send};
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
const PIECES: usize = 8;
/// The transfer fails if the source host sends nothing for this long, because other requests wait
/// for the same copy.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

pub async fn serve(
    link: Link,
    around: &StreamContext,
    order: ImageTransferOrder,
) -> Result<(), StreamRefusal> {
    let datastore = match reach(around, order.to) {
        Ok(datastore) => datastore,
        Err(refusal) => return refuse(link, refusal).await,
    };
    let shelf = TenantImageView { datastore, endpoint: order.endpoint };
    let (mut sender, mut receiver) = link.split();
    let end = match send(&mut sender, &FromNode::Accepted).await {
        Err(end) => end,
        Ok(()) => tokio::select! {
            brought = transfer_image(around, shelf, &order) => match brought {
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
    around: &StreamContext,
    order: &ImageTransferOrder,
) -> Result<(), String> {
    let unbrought = |why: String| format!("cannot copy the image to the target: {why}");
    let datastore = reach(around, order.to).map_err(|refusal| unbrought(refusal.to_string()))?;
    match transfer_image(around, TenantImageView { datastore, endpoint: order.endpoint }, order)
        .await
    {
        Ok(()) => Ok(()),
        Err(StreamEnd::Failed(why)) => Err(unbrought(why)),
        Err(_) => Err(unbrought("the connection failed".to_owned())),
    }
}

async fn transfer_image(
    around: &StreamContext,
    shelf: TenantImageView,
    order: &ImageTransferOrder,
) -> Result<(), StreamEnd> {
    let (image, short) = (order.image, order.image.short());
    let trouble = |error: LoadError| failed(&short, &error);
    let _turn = around.loader.turn_to_bring(order.to, image).await;
    let known = shelf.clone();
    if blocking(move || known.take_over(image)).await.map_err(trouble)? {
        return Ok(());
    }
    let to = shelf.datastore.name.clone();
    let incoming = around.loader.begin(shelf).await.map_err(trouble)?;
    let incoming = match reach(around, order.from) {
        Ok(datastore) => {
            let source = SavedFrom { datastore, image, tags: Vec::new() };
            copy(source, incoming).await.map_err(trouble)?
        }
        Err(_) => fetch(around, order, incoming).await?,
    };
    let (progress, _unheard) = mpsc::channel(1);
    let outcome = incoming.finish(progress).await;
    if let Some(failure) = outcome.failure {
        return Err(trouble(failure));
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
    let (sink, mut pieces) = mpsc::channel(PIECES);
    let writing = blocking(move || saving.write(sink));
    let taking = async {
        while let Some(piece) = pieces.recv().await {
            incoming = incoming.push(piece).await?;
        }
        Ok(incoming)
    };
    let ((), incoming) = tokio::try_join!(writing, taking)?;
    Ok(incoming)
}

/// Fetches the image from another node.
async fn fetch(
    around: &StreamContext,
    order: &ImageTransferOrder,
    mut incoming: IncomingArchive,
) -> Result<IncomingArchive, StreamEnd> {
    let connecting = async {
        connect(around, order.host, &order.address, wanted(order.image, order))
            .await
            .map(|(link, _)| link)
    };
    let mut link = connecting.await.map_err(StreamEnd::Failed)?;
    let said = |words: String| StreamEnd::Failed(format!("source host of the image: {words}"));
    loop {
        let Ok(heard) = tokio::time::timeout(IDLE_TIMEOUT, link.receive::<FromNode>()).await else {
            return Err(said(format!("no data received for {} seconds", IDLE_TIMEOUT.as_secs())));
        };
        match heard {
            Ok(Some(FromNode::Output { data, .. })) => {
                let taken = incoming.push(data).await;
                incoming = taken.map_err(|error| failed(&order.image.short(), &error))?;
            }
            Ok(Some(FromNode::End)) => return Ok(incoming),
            Ok(Some(FromNode::Failed(reason))) => return Err(said(reason)),
            Ok(Some(FromNode::Refused(refusal))) => return Err(said(refusal.to_string())),
            Ok(Some(_)) => {}
            Ok(None) => return Err(said("connection closed".to_owned())),
            Err(error) => return Err(said(with_causes(&error))),
        }
    }
}

/// Connects to the stream listener of `host` at `address` and sends `request`.
pub(super) async fn connect(
    around: &StreamContext,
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
    let trouble = |error: LinkError| format!("{host} at {address}: {}", with_causes(&error));
    let (mut link, peer) = around.tls.connect(address, Role::Node).await.map_err(trouble)?;
    if peer.id != host.to_string() {
        return Err(format!("expected host {host}, but connected to {}", peer.id));
    }
    let (_, theirs) = link.exchange_hello(&hello()).await.map_err(trouble)?;
    link.set_limit(MESSAGE_MAX);
    link.send(&ToNode::Request(request)).await.map_err(trouble)?;
    Ok((link, theirs))
}

fn wanted(image: ImageId, order: &ImageTransferOrder) -> StreamRequest {
    let image = SavedImage { id: image, datastore: order.from, tags: Vec::new() };
    StreamRequest::SaveImages { images: vec![image] }
}
