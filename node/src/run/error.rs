//! Why a node cannot run, and what its operator can do about it.

use crate::facts::FactsError;
use crate::metrics_server::MetricsServerError;
use berth_node_base::validation::OptionsError;
use berth_node_hypervisor::LaunchError;
use berth_wire::identity::Identity;
use berth_wire::tls::TlsError;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;

/// Why a node cannot run.
#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    #[error(transparent)]
    Options(#[from] OptionsError),
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error("certificate is of {found}, but `host_id` makes this node {expected}; issue another")]
    Identity { found: Identity, expected: String },
    #[error("cannot make {}", path.display())]
    Directory {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("another node runs with {}; end it first", .0.display())]
    Running(PathBuf),
    #[error(
        "cannot read what was kept in {}; repair the disk, or delete `obeyed` there",
        path.display()
    )]
    State {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("cannot look for what runs in {}", path.display())]
    Adopt {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("cannot listen for streams on {address}; another process may have the port")]
    Streams {
        address: SocketAddr,
        #[source]
        source: io::Error,
    },
    #[error(transparent)]
    Metrics(#[from] MetricsServerError),
    #[error("metrics cannot be registered")]
    Registry(#[source] berth_metrics::Error),
    #[error("{0}")]
    Backups(String),
    #[error("hypervisor is not usable")]
    Hypervisor(#[source] LaunchError),
    #[error(transparent)]
    Facts(#[from] FactsError),
}
