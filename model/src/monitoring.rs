//! The addresses at which schedulers and nodes serve their metrics.

use serde::{Deserialize, Serialize};
use std::net::SocketAddr;

/// Host label with the address on which the node serves `/metrics`.
pub const METRICS_LABEL: &str = "berth.metrics";

/// The configured address of an HTTP listener. The IP address may be unspecified or loopback.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListenAddress {
    pub address: SocketAddr,
    pub tls: bool,
}
