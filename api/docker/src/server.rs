//! Accepts connections and serves HTTP/1 with upgrades, over TLS if the listener requires it.
//!
//! Uses hyper instead of actix-web, because attach hijacks the connection (see `takeover`), which
//! actix-web does not allow.

use super::admission::{CONNECTIONS_MAX, Docker};
use super::dispatch;
use super::peer::Peer;
use super::request_line;
use super::takeover;
use super::upload::Upload;
use berth_api_operations::access::{self, Connection};
use berth_api_operations::listener::{Listener, ServeError, Serving, stopped};
use berth_wire::keepalive;
use berth_wire::tls::{Peer as CertifiedPeer, Tls};
use berth_wire::unauthenticated::{UnauthenticatedLimit, UnauthenticatedPermit};
use hyper::body::{Body as _, Incoming};
use hyper::header::{CONNECTION, HeaderValue};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, watch};

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for the first request on a new connection.
const FIRST_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for an idle keep-alive connection, and for reading a request's head.
const HEAD_TIMEOUT: Duration = Duration::from_secs(300);
/// Maximum size of a request's head, in bytes.
const HEAD_MAX: usize = 64 << 10;

pub(super) async fn start(
    listener: Listener,
    docker: Arc<Docker>,
    tls: Tls,
    stop: watch::Sender<bool>,
) -> Result<Serving, ServeError> {
    listener.validate()?;
    let acceptor = if listener.tls {
        let config = tls.server_config_asking(&access::ROLES).map_err(ServeError::Tls)?;
        Some(tokio_rustls::TlsAcceptor::from(config))
    } else {
        None
    };
    let bind = |source| ServeError::Bind { address: listener.address, source };
    let socket = TcpListener::bind(listener.address).await.map_err(bind)?;
    let address = socket.local_addr().map_err(bind)?;
    let stopping = stop.subscribe();
    let task = tokio::spawn(async move {
        tokio::select! {
            () = stopped(stopping) => {}
            () = accept(socket, acceptor, docker) => {}
        }
    });
    Ok(Serving::new(address, stop, task))
}

async fn accept(
    listener: TcpListener,
    acceptor: Option<tokio_rustls::TlsAcceptor>,
    docker: Arc<Docker>,
) {
    let connection_permits = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    let unauthenticated_limit = UnauthenticatedLimit::new(CONNECTIONS_MAX);
    loop {
        let (tcp, from) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                // `accept` usually fails because of too many open files, so pause to give open
                // connections time to close.
                tracing::warn!(%error, "the Docker endpoint cannot accept a connection");
                tokio::time::sleep(Duration::from_millis(100)).await;
                continue;
            }
        };
        let connection_permit = connection_permits.clone().try_acquire_owned().ok();
        let (Some(connection_permit), Some(unauthenticated_permit)) =
            (connection_permit, unauthenticated_limit.enter(from.ip()))
        else {
            docker.operations.metrics.connections_refused.inc();
            continue;
        };
        let (acceptor, docker) = (acceptor.clone(), docker.clone());
        tokio::spawn(async move {
            docker.operations.metrics.connections.inc();
            tokio::select! {
                () = stopped(docker.operations.stop.clone()) => {}
                () = connection(tcp, (connection_permit, unauthenticated_permit), acceptor, docker.clone()) => {}
            }
            docker.operations.metrics.connections.dec();
        });
    }
}

async fn connection(
    tcp: TcpStream,
    (connection_permit, unauthenticated_permit): (OwnedSemaphorePermit, UnauthenticatedPermit),
    acceptor: Option<tokio_rustls::TlsAcceptor>,
    docker: Arc<Docker>,
) {
    if let Err(error) = tcp.set_nodelay(true).and_then(|()| keepalive::set(&tcp)) {
        tracing::debug!(%error, "connection closed before it was served");
        return;
    }
    let mut peer =
        Peer::new(Connection::Local, &tcp, Some(connection_permit), Some(unauthenticated_permit));
    let Some(acceptor) = acceptor else { return serve(tcp, peer, docker).await };
    match tokio::time::timeout(HANDSHAKE_TIMEOUT, acceptor.accept(tcp)).await {
        Ok(Ok(stream)) => {
            // A client without a certificate may still authenticate with a token.
            let certified = CertifiedPeer::of_handshake(stream.get_ref().1.peer_certificates());
            peer.connection = match certified {
                Ok(client) => Connection::Certified(client),
                Err(_) => Connection::Anonymous,
            };
            serve(stream, peer, docker).await;
        }
        Ok(Err(error)) => {
            docker.operations.metrics.connections_refused.inc();
            tracing::info!(%error, "a client failed the TLS handshake");
        }
        Err(_) => docker.operations.metrics.connections_refused.inc(),
    }
}

pub(super) async fn serve<S>(stream: S, peer: Peer, docker: Arc<Docker>)
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let metrics = docker.operations.metrics.clone();
    let (peer, request_received) = (Arc::new(peer), Arc::new(Notify::new()));
    let first = request_received.clone();
    let (takeover, mut waiters) = takeover::channel();
    let (stream, answered) = request_line::lenient(stream);
    let service = service_fn(move |mut request: Request<Incoming>| {
        let (docker, peer) = (docker.clone(), peer.clone());
        let (takeover, answered) = (takeover.clone(), answered.clone());
        let length = request.body().size_hint().exact();
        first.notify_one();
        request.extensions_mut().insert(takeover.clone());
        Box::pin(async move {
            let mut response =
                dispatch::serve_request(docker, peer.clone(), request.map(Upload::new)).await;
            if !takeover.is_requested() {
                answered.notify(length);
            }
            if response.status() == StatusCode::UNAUTHORIZED || peer.is_unauthenticated() {
                // Close an unauthenticated connection after this response, so that it stops
                // counting against the connection limit.
                response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
            }
            Ok::<_, std::convert::Infallible>(response)
        })
    });
    let mut http = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEAD_TIMEOUT)
        .max_buf_size(HEAD_MAX)
        .half_close(true)
        // Capitalize header names as Docker Engine does, because scripts search responses for the
        // exact text `Content-Type`.
        .title_case_headers(true)
        .serve_connection(TokioIo::new(stream), service);
    let first_request_timeout = async {
        if tokio::time::timeout(FIRST_TIMEOUT, request_received.notified()).await.is_ok() {
            std::future::pending::<()>().await;
        }
    };
    let served = tokio::select! {
        served = std::future::poll_fn(|cx| http.poll_without_shutdown(cx)) => served,
        () = first_request_timeout => return metrics.connections_refused.inc(),
    };
    let ended = match (served, waiters.try_recv()) {
        (Ok(()), Ok(waiter)) => {
            let parts = http.into_parts();
            return waiter.hand_over(parts.io.into_inner(), parts.read_buf);
        }
        // No handler asked to hijack the connection, so let hyper shut it down cleanly.
        (Ok(()), Err(_)) => http.await,
        (Err(error), _) => Err(error),
    };
    if let Err(error) = ended {
        tracing::debug!(%error, "connection to the Docker endpoint failed");
    }
}
