//! Errors that prevent a node from running, with advice for the operator.

use crate::facts::FactsError;
use crate::metrics_server::MetricsServerError;
use berth_node_base::validation::OptionsError;
use berth_node_hypervisor::LaunchError;
use berth_wire::identity::Identity;
use berth_wire::tls::TlsError;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;

/// An error that prevents the node from running.
#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    #[error(transparent)]
    Options(#[from] OptionsError),
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error(
        "the certificate was issued to {found}, but `host_id` identifies this node as \
        {expected}; issue a new certificate"
    )]
    Identity { found: Identity, expected: String },
    #[error("cannot create {}", path.display())]
    Directory {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("another node is already using {}; stop it first", .0.display())]
    Running(PathBuf),
    #[error(
        "cannot read the saved state in {}; repair the disk, or delete the file `obeyed` there",
        path.display()
    )]
    State {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("cannot list the runs in {}", path.display())]
    Adopt {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("cannot listen for streams on {address}; check whether another process uses the port")]
    Streams {
        address: SocketAddr,
        #[source]
        source: io::Error,
    },
    #[error(transparent)]
    Metrics(#[from] MetricsServerError),
    #[error("cannot register metrics")]
    Registry(#[source] berth_metrics::Error),
    #[error("{0}")]
    Backups(String),
    #[error("hypervisor is not usable")]
    Hypervisor(#[source] LaunchError),
    #[error(transparent)]
    Facts(#[from] FactsError),
}
