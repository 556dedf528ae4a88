//! The listener for nodes: mutual TLS, Hello and `Register`. A session actor then takes over the
//! link.
//!
//! Guarantees: at most [`HANDSHAKES`] unauthenticated connections are open, each for a limited time.
//! Only a certificate with role node reaches the Hello, and the certificate determines the host.

use super::node_session::{NodeSession, NodeSessionContext};
use actix::ArbiterHandle;
use berth_model::HostId;
use berth_model::session::{
    FromNode, Lineage, MESSAGE_MAX, PROTOCOL_MAX, PROTOCOL_MIN, RESUME_FEATURE,
};
use berth_wire::hello::Hello;
use berth_wire::link::LinkError;
use berth_wire::tls::{Role, Tls};
use berth_wire::unauthenticated::UnauthenticatedLimit;
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};

const HANDSHAKES: usize = 512;
const REGISTER_TIMEOUT: Duration = Duration::from_secs(10);
/// Delay after a failed `accept` on the node listener. If file descriptors run out, `accept` fails
/// immediately and the loop would otherwise spin.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// The dependencies needed to turn a node's connection into a session.
#[derive(Clone)]
pub(super) struct ListenerContext {
    pub tls: Tls,
    pub session: NodeSessionContext,
}

/// The reason why a node's connection failed to register with this scheduler.
#[derive(Debug, thiserror::Error)]
enum RegistrationError {
    #[error("connection failed")]
    Io(#[from] std::io::Error),
    #[error(transparent)]
    Link(#[from] LinkError),
    #[error("peer closed the link before it registered")]
    ClosedEarly,
    #[error("peer did not register in time")]
    TimedOut,
    #[error("peer's first message was not a registration")]
    NotARegistration,
    #[error("the certificate's id `{0}` is not a host id; issue a certificate for host-…")]
    NotAHost(String),
}

/// Accepts node connections until the process exits. Sessions are distributed round-robin over
/// `arbiters`.
pub(super) async fn run(
    listener: TcpListener,
    context: ListenerContext,
    arbiters: Vec<ArbiterHandle>,
) {
    let handshake_limit = UnauthenticatedLimit::new(HANDSHAKES);
    for arbiter in arbiters.iter().cycle() {
        let (tcp, peer) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::warn!(%error, "cannot accept a node connection");
                tokio::time::sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };
        let Some(permit) = handshake_limit.enter(peer.ip()) else {
            tracing::warn!(%peer, "too many node handshakes in progress; connection dropped");
            context.session.metrics.handshakes_failed.inc();
            continue;
        };
        // Deregister the socket from this tokio runtime, so that the runtime on the node session's
        // thread can take it over.
        let Ok(tcp) = tcp.into_std() else { continue };
        let context = context.clone();
        let spawned = arbiter.spawn(async move {
            if let Err(error) = accept_node(tcp, &context).await {
                context.session.metrics.handshakes_failed.inc();
                let cause = std::error::Error::source(&error).map(ToString::to_string);
                tracing::warn!(%peer, %error, cause = cause.as_deref(), "node connection rejected");
            }
            drop(permit);
        });
        if !spawned {
            return;
        }
    }
}

async fn accept_node(
    tcp: std::net::TcpStream,
    context: &ListenerContext,
) -> Result<(), RegistrationError> {
    let tcp = TcpStream::from_std(tcp)?;
    tcp.set_nodelay(true)?;
    let (mut link, identity) = context.tls.accept(tcp, &[Role::Node]).await?;
    link.set_limit(MESSAGE_MAX);
    let lineage = context.session.published.fleet.borrow().lineage();
    link.hello(&local_hello(lineage)).await?;
    let host: HostId =
        identity.id.parse().map_err(|_| RegistrationError::NotAHost(identity.id.clone()))?;
    let opening = async {
        match link.receive().await? {
            Some(FromNode::Resume(state)) => Ok((Some(*state), link.receive().await?)),
            first => Ok::<_, LinkError>((None, first)),
        }
    };
    let opening = tokio::time::timeout(REGISTER_TIMEOUT, opening).await;
    let (state, registration) = opening.map_err(|_| RegistrationError::TimedOut)??;
    match registration {
        Some(FromNode::Register { facts, held }) => {
            NodeSession::open(host, link, *facts, (held, state), context.session.clone());
            Ok(())
        }
        Some(
            FromNode::Heartbeat { .. }
            | FromNode::Facts(_)
            | FromNode::Report(_)
            | FromNode::Obeyed { .. }
            | FromNode::Sightings(_)
            | FromNode::Usage(_)
            | FromNode::Resume(_)
            | FromNode::WholeWanted { .. },
        ) => Err(RegistrationError::NotARegistration),
        None => Err(RegistrationError::ClosedEarly),
    }
}

fn local_hello(lineage: Option<Lineage>) -> Hello {
    Hello {
        protocol_min: PROTOCOL_MIN,
        protocol_max: PROTOCOL_MAX,
        build: env!("CARGO_PKG_VERSION").to_owned(),
        features: lineage
            .map(Lineage::to_feature)
            .into_iter()
            .chain([RESUME_FEATURE.to_owned()])
            .collect(),
    }
}
