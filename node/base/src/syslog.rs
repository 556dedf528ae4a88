//! The `syslog` section of the node's configuration: the local servers that containers may log to.

use crate::address::is_host_or_link_local;
use berth_model::container::log_driver::SyslogServer;
use serde::{Deserialize, Serialize};

/// The node's syslog options.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct SyslogOptions {
    /// The syslog servers on this host or at link-local addresses that containers may use, in the
    /// syntax of `--log-opt syslog-address`: `unix:///dev/log`, `udp://127.0.0.1:514`. Servers at
    /// other addresses are allowed without being listed.
    pub servers: Vec<String>,
}

/// The error for a container that requests a syslog server on this host or at a link-local address,
/// unless the node's `syslog.servers` lists that server.
#[derive(Debug, thiserror::Error)]
#[error(
    "syslog server {0} is on the host itself or at a link-local address; choose another server, or \
     add it to the node's option `syslog.servers`"
)]
pub struct NearServer(pub String);

impl SyslogOptions {
    /// Returns the first malformed entry of `servers`.
    pub fn first_malformed_server(&self) -> Option<&str> {
        let is_valid = |server: &str| match server.split_once("://") {
            Some(("udp" | "tcp", address)) => address
                .rsplit_once(':')
                .is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok()),
            Some(("unix", path)) => path.starts_with('/'),
            Some(_) | None => false,
        };
        self.servers.iter().map(String::as_str).find(|server| !is_valid(server))
    }

    pub fn names(&self, server: &SyslogServer) -> bool {
        self.servers.contains(&url(server))
    }

    /// Rejects a syslog server that is on this host or link-local, unless `servers` lists it. Does
    /// not resolve host names: their addresses are checked later, when the connection is made.
    pub fn check(&self, server: &SyslogServer) -> Result<(), NearServer> {
        let is_local = match server {
            SyslogServer::Unix(_) => true,
            SyslogServer::Udp(address) | SyslogServer::Tcp(address) => is_host_or_link_local(
                address.rsplit_once(':').map_or(address.as_str(), |(host, _)| host),
            ),
        };
        if is_local && !self.names(server) { Err(NearServer(url(server))) } else { Ok(()) }
    }
}

/// The server in the syntax of `--log-opt syslog-address`.
pub fn url(server: &SyslogServer) -> String {
    match server {
        SyslogServer::Udp(address) => format!("udp://{address}"),
        SyslogServer::Tcp(address) => format!("tcp://{address}"),
        SyslogServer::Unix(path) => format!("unix://{path}"),
    }
}
