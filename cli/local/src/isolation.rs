//! Chooses how the hosts of `berth up` are isolated from each other and from the machine.

use super::network;
use anyhow::{Result, bail};
use serde::{Deserialize, Serialize};

/// The isolation that the user requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum IsolationChoice {
    /// Use namespaces if this user can create them, otherwise processes.
    Auto,
    /// Run each host in its own network namespace (requires root).
    Namespaces,
    /// Run hosts as plain processes on loopback.
    Processes,
}

/// The isolation that is actually used.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Isolation {
    /// Each host has a network namespace of its own.
    Namespaces,
    /// Hosts are plain processes on loopback.
    Processes,
}

impl Isolation {
    pub const fn name(self) -> &'static str {
        match self {
            Isolation::Namespaces => "namespaces",
            Isolation::Processes => "processes",
        }
    }
}

/// Chooses the isolation. If `Auto` falls back to processes, also returns why namespaces are
/// unavailable.
pub fn decide(choice: IsolationChoice) -> Result<(Isolation, Option<String>)> {
    match choice {
        IsolationChoice::Processes => Ok((Isolation::Processes, None)),
        IsolationChoice::Namespaces => match network::available() {
            Ok(()) => Ok((Isolation::Namespaces, None)),
            Err(reason) => {
                bail!("--isolation namespaces: {reason}; run as root, or use --isolation processes")
            }
        },
        IsolationChoice::Auto => Ok(match network::available() {
            Ok(()) => (Isolation::Namespaces, None),
            Err(reason) => (Isolation::Processes, Some(reason)),
        }),
    }
}
