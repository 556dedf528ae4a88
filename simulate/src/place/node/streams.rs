//! The stream listener of all simulated nodes, for images and volumes. One socket serves them all, so
//! that a host costs no further open file. Each host has a loopback address of its own.
//!
//! Does not: store anything. Every archive holds the synthetic image, and every copy and deletion
//! succeeds at once.

use crate::place::PlaceError;
use crate::synthetic;
use berth_model::command::NewImage;
use berth_model::stream::{
    FromNode, LoadedImage, MESSAGE_MAX, OutputStream, PROTOCOL_MAX, PROTOCOL_MIN, StreamRequest,
    ToNode, VolumeStreamRequest,
};
use berth_model::{JobReport, JobState, VolumeWork};
use berth_wire::codec;
use berth_wire::hello::Hello;
use berth_wire::link::LinkError;
use berth_wire::tls::{Role, Tls};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::rc::Rc;
use tokio::net::{TcpSocket, TcpStream};

const FIRST_ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 1, 0, 1);

pub struct StreamListener {
    port: u16,
    hosts: Rc<RefCell<BTreeMap<IpAddr, Tls>>>,
}

impl StreamListener {
    /// Starts a listener on the loopback interface that serves until this process exits.
    pub fn start() -> Result<StreamListener, PlaceError> {
        let bind = || {
            let socket = TcpSocket::new_v4()?;
            socket.bind_device(Some(b"lo"))?;
            socket.bind((Ipv4Addr::UNSPECIFIED, 0).into())?;
            Ok((socket.local_addr()?.port(), socket.listen(1024)?))
        };
        let (port, listener) = bind().map_err(PlaceError::Port)?;
        let hosts: Rc<RefCell<BTreeMap<IpAddr, Tls>>> = Rc::default();
        let known = Rc::clone(&hosts);
        actix_rt::spawn(async move {
            while let Ok((tcp, _)) = listener.accept().await {
                let tls =
                    tcp.local_addr().ok().and_then(|it| known.borrow().get(&it.ip()).cloned());
                let Some(tls) = tls else { continue };
                actix_rt::spawn(async move {
                    if let Err(error) = serve(&tls, tcp).await {
                        tracing::debug!(%error, "a stream failed");
                    }
                });
            }
        });
        Ok(StreamListener { port, hosts })
    }

    /// Returns the stream address of a new host with this identity.
    pub fn add(&self, tls: Tls) -> SocketAddr {
        let mut hosts = self.hosts.borrow_mut();
        let address = Ipv4Addr::from_bits(FIRST_ADDRESS.to_bits() + hosts.len() as u32);
        hosts.insert(address.into(), tls);
        (address, self.port).into()
    }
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
    let ask = if let StreamRequest::Volumes { ask, .. } = &request { Some(ask) } else { None };
    let is_removal = matches!(ask, Some(VolumeStreamRequest::Remove { .. }));
    let is_cleanup = matches!(ask, Some(VolumeStreamRequest::Work { volume, .. })
        if matches!(volume.work(), Some(VolumeWork::Clear { .. })));
    let is_for_images = matches!(
        request,
        StreamRequest::LoadImages { .. }
            | StreamRequest::BringImage(_)
            | StreamRequest::CollectImages { .. }
    );
    if !(is_for_images || is_removal || is_cleanup) {
        let reason =
            "a simulated node only loads and copies images, and deletes volumes".to_owned();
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
    if is_cleanup {
        let report = JobReport { state: JobState::Done { note: String::new() }, snapshots: None };
        let (stream, data) = (OutputStream::Stdout, codec::encode(&report));
        link.send(&FromNode::Output { stream, time_ns: 0, data }).await?;
    }
    link.send(&FromNode::End).await
}
