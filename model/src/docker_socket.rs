//! The Docker socket in a container, which is a read-only view of the container's endpoint.
//!
//! The guest agent listens on the socket. The leader opens a stream to the agent for each connection,
//! so the guest has neither a credential nor a network path to a scheduler.

use crate::volume::Mount;
use serde::{Deserialize, Serialize};

/// Label of hosts that provide the socket. The value is [`crate::volume::KNOWN`].
pub const DOCKER_SOCKET_LABEL: &str = "berth.docker-socket";
/// The sources of a bind mount that mean the socket.
pub const SOURCES: [&str; 2] = ["/var/run/docker.sock", "/run/docker.sock"];

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SocketMount {
    #[serde(rename = "socket")]
    pub source: String,
    pub path: String,
    /// Only for `docker inspect`. The view is always read-only.
    pub read_only: bool,
}

impl SocketMount {
    /// Returns the socket's mounts among a spec's encoded mounts.
    pub fn among(mounts: &[String]) -> impl Iterator<Item = SocketMount> {
        mounts.iter().filter_map(|text| {
            if let Mount::Socket(it) = Mount::read(text) { Some(it) } else { None }
        })
    }
}
