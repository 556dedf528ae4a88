//! The address of an HTTP listener. Plain HTTP is allowed on loopback only.

use serde::{Deserialize, Serialize};
use std::net::SocketAddr;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ListenerSection {
    pub listen: SocketAddr,
    /// Serve TLS and require a token or a client certificate. Defaults to false on loopback and to
    /// true elsewhere. `false` is refused on any address but loopback.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls: Option<bool>,
}

impl ListenerSection {
    pub fn at(listen: SocketAddr) -> Self {
        Self { listen, tls: None }
    }

    /// Converts the section into a validated API listener. `key` is the section's name, for error
    /// messages.
    pub fn listener(&self, key: &str) -> Result<berth_api::Listener, String> {
        let tls = self.tls.unwrap_or(!self.listen.ip().is_loopback());
        let listener = berth_api::Listener { address: self.listen, tls };
        listener.validate().map_err(|error| format!("{key}: {error}"))?;
        Ok(listener)
    }
}
