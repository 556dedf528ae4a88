//! Serves `/metrics` and `/healthz`. Neither changes the node.
//!
//! Plain HTTP is allowed only on loopback. Any other address requires mutual TLS with a certificate
//! of the cell: a monitor's, an admin's or a process's.

use actix_web::http::KeepAlive;
use actix_web::http::header::CONTENT_TYPE;
use actix_web::web::{Data, get};
use actix_web::{App, HttpResponse, HttpServer};
use berth_metrics::{Registry, exposition};
use berth_wire::tls::Tls;
use std::io;
use std::net::SocketAddr;

/// Maximum number of concurrent connections.
const CONNECTIONS: usize = 64;

/// An error from starting the metrics server.
#[derive(Debug, thiserror::Error)]
pub enum MetricsServerError {
    #[error(
        "refusing to serve metrics without TLS on {0}; configure certificates, or listen on \
         loopback"
    )]
    InTheClear(SocketAddr),
    #[error("cannot serve metrics on {address}; check whether another process uses the port")]
    Bind {
        address: SocketAddr,
        #[source]
        source: io::Error,
    },
}

/// Binds the metrics server, which runs once it is awaited or spawned. Stop it through its handle.
pub fn serve(
    listen: SocketAddr,
    tls: Option<&Tls>,
    registry: Registry,
) -> Result<(actix_web::dev::Server, SocketAddr), MetricsServerError> {
    let registry = Data::new(registry);
    let server = HttpServer::new(move || {
        App::new()
            .app_data(registry.clone())
            .route("/metrics", get().to(metrics))
            .route("/healthz", get().to(healthz))
    })
    // Force a new TLS handshake for each request, because the client certificate may have been
    // revoked.
    .keep_alive(KeepAlive::Disabled)
    .workers(1)
    .max_connections(CONNECTIONS)
    .disable_signals();
    let bound = if listen.ip().is_loopback() {
        server.bind(listen)
    } else {
        let tls = tls.ok_or(MetricsServerError::InTheClear(listen))?;
        let config = tls.server_config_for_metrics().map_err(|error| MetricsServerError::Bind {
            address: listen,
            source: io::Error::other(error),
        })?;
        server.bind_rustls_0_23(listen, rustls_config(&config))
    };
    let failed = |source| MetricsServerError::Bind { address: listen, source };
    let server = bound.map_err(failed)?;
    let address = server.addrs().first().copied().unwrap_or(listen);
    Ok((server.run(), address))
}

/// Clones the TLS configuration, because actix-web needs an owned value in which to set the ALPN
/// protocols.
fn rustls_config<C: Clone>(shared: &std::sync::Arc<C>) -> C {
    shared.as_ref().clone()
}

async fn metrics(registry: Data<Registry>) -> HttpResponse {
    match exposition::text(&registry) {
        Ok(text) => {
            HttpResponse::Ok().insert_header((CONTENT_TYPE, exposition::CONTENT_TYPE)).body(text)
        }
        Err(error) => {
            tracing::error!(%error, "cannot encode metrics");
            HttpResponse::InternalServerError().body(format!("{error}\n"))
        }
    }
}

/// Reports only that the node is alive. Whether it has a session with the leader is reported by a
/// metric instead.
async fn healthz() -> HttpResponse {
    HttpResponse::Ok().body("ok\n")
}

#[cfg(test)]
mod tests {
    use super::*;
    use berth_metrics::node::NodeMetrics;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpStream;

    #[actix_rt::test]
    async fn metrics_are_served_on_loopback() {
        let registry = Registry::new();
        NodeMetrics::register(&registry).unwrap();
        let (server, address) = serve("127.0.0.1:0".parse().unwrap(), None, registry).unwrap();
        let handle = server.handle();
        actix_rt::spawn(server);
        for (path, expected) in [("/metrics", "berth_node_session_state"), ("/healthz", "ok")] {
            let mut stream = TcpStream::connect(address).await.unwrap();
            let request = format!("GET {path} HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n");
            stream.write_all(request.as_bytes()).await.unwrap();
            let mut response = String::new();
            stream.read_to_string(&mut response).await.unwrap();
            assert!(
                response.starts_with("HTTP/1.1 200") && response.contains(expected),
                "{response}"
            );
        }
        handle.stop(false).await;
    }

    #[test]
    fn non_loopback_listener_without_tls_is_refused() {
        let refused = serve("192.0.2.1:1".parse().unwrap(), None, Registry::new()).err().unwrap();
        assert!(matches!(refused, MetricsServerError::InTheClear(_)));
    }
}
