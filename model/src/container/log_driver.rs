//! Log drivers: the destination of a container's output, in addition to attached clients.

use crate::units::Bytes;
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LogDriver {
    /// Output is stored with the container for `docker logs`. Only the newest `most` bytes of each
    /// run's output are retained. If `most` is `None`, the host's limit applies.
    Kept {
        most: Option<Bytes>,
    },
    /// Output goes only to attached clients.
    None,
    Syslog(Box<Syslog>),
}

impl Default for LogDriver {
    fn default() -> Self {
        LogDriver::Kept { most: None }
    }
}

/// Settings for also sending output lines to a syslog server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Syslog {
    pub server: SyslogServer,
    /// The syslog facility number, 0 to 23.
    pub facility: u8,
    pub format: SyslogFormat,
    /// The syslog tag, with Docker's `{{…}}` template placeholders already expanded.
    pub tag: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SyslogServer {
    /// A UDP syslog server at `host:port`, resolved on the container's host.
    Udp(String),
    Tcp(String),
    /// A socket on the container's host.
    Unix(String),
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum SyslogFormat {
    /// The syslog message format of RFC 3164, but without the host name.
    #[default]
    Plain,
    Rfc3164,
    Rfc5424,
    Rfc5424Micro,
}
