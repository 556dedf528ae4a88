//! `<state>/cell.json`: describes the running cell for tests, tools and the next `berth up` or
//! `berth down`.
//!
//! The file is written before anything is created, so that `down` can clean up after a killed `up`.
//! It is removed when the cleanup is complete.

use super::isolation::Isolation;
use super::process_id::ProcessIdentity;
use super::subnet::Subnet;
use anyhow::{Context, Result};
use berth_cli_base::files::replace_file;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

const FORMAT: u32 = 1;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CellFile {
    pub format: u32,
    /// Version of berth that wrote this file.
    pub build: String,
    pub name: String,
    pub cell: berth_model::CellId,
    pub isolation: Isolation,
    pub port_base: u16,
    /// The cell's subnet. Set only with namespace isolation.
    pub subnet: Option<Subnet>,
    /// The cell's CA certificate. Together with the cell's client certificate and key, it lets curl
    /// and Prometheus access the TLS listeners, which are the listeners not on loopback.
    pub ca: PathBuf,
    pub client_certificate: PathBuf,
    pub client_key: PathBuf,
    pub processes: Vec<Process>,
    pub hosts: Vec<HostEntry>,
    pub datastores: Vec<DatastoreEntry>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Kind {
    Scheduler,
    Node,
    Keeper,
    Switch,
}

impl Kind {
    /// Returns the name of this kind of process, such as `scheduler` or `node`. The name is also
    /// the `berth` subcommand that runs the process.
    pub const fn name(self) -> &'static str {
        match self {
            Kind::Scheduler => "scheduler",
            Kind::Node => "node",
            Kind::Keeper => "keeper",
            Kind::Switch => "switch",
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Process {
    pub kind: Kind,
    /// The replica number if the process is a scheduler, and otherwise the number of the process's
    /// host.
    pub number: u16,
    /// The id in the process's certificate.
    pub id: String,
    /// Name of the process's host. `None` for schedulers.
    pub host: Option<String>,
    pub namespace: Option<String>,
    /// File that is bind-mounted over the process's `/etc/resolv.conf`, if any.
    pub resolv_conf: Option<PathBuf>,
    /// `None` until the process is started.
    pub pid: Option<u32>,
    pub pid_file: PathBuf,
    pub log: PathBuf,
    pub config: PathBuf,
    /// Listen addresses by service: `api`, `docker`, `raft`, `nodes`, `stream`, `metrics`.
    pub addresses: BTreeMap<String, SocketAddr>,
}

impl Process {
    /// Returns a label for messages: `scheduler 1`, `node h2`.
    pub fn label(&self) -> String {
        match &self.host {
            None => format!("{} {}", self.kind.name(), self.number),
            Some(host) => format!("{} {host}", self.kind.name()),
        }
    }

    /// Returns the process identity that the pid file records, if that process is still alive.
    pub fn running(&self) -> Option<ProcessIdentity> {
        ProcessIdentity::read(&self.pid_file).filter(ProcessIdentity::is_alive)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct HostEntry {
    pub number: u16,
    pub name: String,
    pub id: berth_model::HostId,
    pub cluster: String,
    /// Run directory, which holds the sockets and pid files of the host's container VMs.
    pub run: PathBuf,
    pub namespace: Option<String>,
    pub address: std::net::IpAddr,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DatastoreEntry {
    pub name: String,
    pub path: PathBuf,
    /// Names of the hosts that can reach the datastore.
    pub hosts: Vec<String>,
}

impl CellFile {
    pub const FORMAT: u32 = FORMAT;

    pub fn path(state: &Path) -> PathBuf {
        state.join("cell.json")
    }

    /// Reads `cell.json`. Returns `None` if no cell is running from this state directory.
    pub fn read(state: &Path) -> Result<Option<CellFile>> {
        let path = Self::path(state);
        let bytes = match std::fs::read(&path) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
            Err(error) => {
                return Err(error).with_context(|| format!("cannot read {}", path.display()));
            }
        };
        let file: CellFile = serde_json::from_slice(&bytes)
            .with_context(|| format!("{} is not from this version of berth", path.display()))?;
        anyhow::ensure!(
            file.format == FORMAT,
            "{} has format {}, but this build supports {FORMAT}; use the berth that wrote it ({})",
            path.display(),
            file.format,
            file.build
        );
        Ok(Some(file))
    }

    pub fn write(&self, state: &Path) -> Result<()> {
        replace_file(&Self::path(state), serde_json::to_string_pretty(self)?.as_bytes())
    }

    /// Returns the directory that holds the logs of all the cell's processes.
    pub fn log_directory(&self) -> &Path {
        self.processes.first().and_then(|process| process.log.parent()).unwrap_or(Path::new(""))
    }

    /// Returns the listen addresses of `service`, in process order.
    pub fn addresses<'a>(&'a self, service: &'a str) -> impl Iterator<Item = SocketAddr> + 'a {
        self.processes.iter().filter_map(move |process| process.addresses.get(service).copied())
    }
}
