//! The listening socket of an API: plain HTTP is allowed on loopback, and TLS is required
//! everywhere else. A TLS client must present a token or a certificate; see `access`.

use std::net::SocketAddr;
use tokio::sync::watch;
use tokio::task::JoinHandle;

/// The address of an API.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Listener {
    pub address: SocketAddr,
    /// Whether to serve TLS and require a token or a certificate. Must be set for non-loopback
    /// addresses.
    pub tls: bool,
}

/// An error that prevents an API from serving.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    #[error(
        "{0} is not a loopback address, and plain HTTP is allowed on loopback only; enable \
         TLS"
    )]
    PlainBeyondLoopback(SocketAddr),
    #[error("cannot listen on {address}; check whether the port is in use")]
    Bind {
        address: SocketAddr,
        #[source]
        source: std::io::Error,
    },
    #[error("cannot set up TLS")]
    Tls(#[source] berth_wire::link::LinkError),
    #[error("the API's route table is inconsistent: {0}")]
    Table(String),
    #[error("the HTTP server failed")]
    Server(#[source] std::io::Error),
}

impl Listener {
    pub fn validate(&self) -> Result<(), ServeError> {
        if self.tls || self.address.ip().is_loopback() {
            Ok(())
        } else {
            Err(ServeError::PlainBeyondLoopback(self.address))
        }
    }
}

/// Handle to a running API server. If the handle is dropped, the server keeps running until the
/// runtime ends.
#[derive(Debug)]
pub struct Serving {
    address: SocketAddr,
    stop: watch::Sender<bool>,
    task: JoinHandle<()>,
}

impl Serving {
    pub fn new(address: SocketAddr, stop: watch::Sender<bool>, task: JoinHandle<()>) -> Self {
        Self { address, stop, task }
    }

    /// Returns the listening address, with the assigned port if port 0 was requested.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Stops listening and aborts open connections, so that clients see an error instead of a clean
    /// end of stream.
    pub async fn shutdown(self) {
        self.stop.send_replace(true);
        if let Err(error) = self.task.await
            && error.is_panic()
        {
            tracing::error!(%error, "an API server panicked");
        }
    }
}

/// Resolves when `stop` becomes true. Never resolves if the sender is dropped first.
pub async fn stopped(mut stop: watch::Receiver<bool>) {
    if stop.wait_for(|stopped| *stopped).await.is_err() {
        std::future::pending::<()>().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plain_http_is_allowed_only_on_loopback() {
        let at = |address: &str, tls| Listener { address: address.parse().unwrap(), tls };
        assert!(at("127.0.0.1:1", false).validate().is_ok());
        assert!(at("[::1]:1", false).validate().is_ok());
        assert!(at("0.0.0.0:1", true).validate().is_ok());
        assert!(at("0.0.0.0:1", false).validate().is_err());
        assert!(at("10.0.0.1:1", false).validate().is_err());
    }
}
