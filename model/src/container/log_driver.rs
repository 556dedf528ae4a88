//! Log drivers: the destination of a container's output, in addition to attached clients.

use crate::units::Bytes;
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LogDriver {
    /// Kept beside the container for `docker logs`; of each run the newest so many bytes, `None` for
    /// as much as its host allows.
    Kept {
        most: Option<Bytes>,
    },
    /// Only for those who are attached.
    None,
    Syslog(Box<Syslog>),
}

impl Default for LogDriver {
    fn default() -> Self {
        LogDriver::Kept { most: None }
    }
}

/// Lines go to a syslog server as well.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Syslog {
    pub server: SyslogServer,
    /// Number of the facility, 0 to 23.
    pub facility: u8,
    pub format: SyslogFormat,
    /// Names the sender; what Docker puts into braces is filled in already.
    pub tag: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SyslogServer {
    /// `host:port`, resolved on the container's host.
    Udp(String),
    Tcp(String),
    /// A socket on the container's host.
    Unix(String),
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum SyslogFormat {
    /// RFC 3164 with the local time's seconds.
    #[default]
    Plain,
    Rfc3164,
    Rfc5424,
    Rfc5424Micro,
}
