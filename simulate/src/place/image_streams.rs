//! The stream listener of a simulated node, so that tenants can load images through the Docker API.
//!
//! Does not: store anything. Every archive holds the synthetic image, and a copy succeeds at once.

use super::PlaceError;
use crate::synthetic;
use berth_model::command::NewImage;
use berth_model::stream::{
    FromNode, LoadedImage, MESSAGE_MAX, PROTOCOL_MAX, PROTOCOL_MIN, StreamRequest, ToNode,
};
use berth_wire::hello::Hello;
use berth_wire::link::LinkError;
use berth_wire::tls::{Role, Tls};
use std::net::SocketAddr;
use tokio::net::{TcpListener, TcpStream};

/// Selects whether simulated nodes serve image streams. Serving them needs a listener, which costs
/// one open file per host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeStreams {
    None,
    Images,
}

/// Starts a stream listener on loopback that serves until this process exits.
pub fn listen(tls: Tls) -> Result<SocketAddr, PlaceError> {
    let bind = || {
        let listener = std::net::TcpListener::bind("127.0.0.1:0")?;
        listener.set_nonblocking(true)?;
        Ok((listener.local_addr()?, TcpListener::from_std(listener)?))
    };
    let (address, listener) = bind().map_err(PlaceError::Port)?;
    actix_rt::spawn(async move {
        while let Ok((tcp, _)) = listener.accept().await {
            if let Err(error) = serve(&tls, tcp).await {
                tracing::debug!(%error, "a stream failed");
            }
        }
    });
    Ok(address)
}

async fn serve(tls: &Tls, tcp: TcpStream) -> Result<(), LinkError> {
    let (mut link, _) = tls.accept(tcp, &[Role::Scheduler]).await?;
    link.hello(&Hello {
        protocol_min: PROTOCOL_MIN,
        protocol_max: PROTOCOL_MAX,
        build: env!("CARGO_PKG_VERSION").to_owned(),
        features: Vec::new(),
    })
    .await?;
    link.set_limit(MESSAGE_MAX);
    let Some(ToNode::Request(request)) = link.receive().await? else { return Ok(()) };
    if !matches!(request, StreamRequest::LoadImages { .. } | StreamRequest::BringImage(_)) {
        let reason = "a simulated node only loads and copies images".to_owned();
        return link.send(&FromNode::Failed(reason)).await;
    }
    link.send(&FromNode::Accepted).await?;
    if let StreamRequest::LoadImages { datastore, .. } = request {
        while let Some(ToNode::Data(_)) = link.receive().await? {}
        let NewImage { id, references, config, document, size, layers, .. } =
            synthetic::image(datastore);
        let image = LoadedImage { id, references, config, document, size, layers };
        link.send(&FromNode::Loaded(Box::new(image))).await?;
    }
    link.send(&FromNode::End).await
}
