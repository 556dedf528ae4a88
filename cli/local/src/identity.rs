//! The IDs and names of a local cell's members, stored in `<state>/identity.json` so that they
//! survive a restart. Ports, addresses and isolation are not stored, because they may change from
//! one `up` to the next.

use super::ports::MEMBERS_MAX;
use anyhow::{Context, Result, bail};
use berth_cli_base::files::replace_file;
use berth_model::{CellId, HostId};
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};

const FORMAT: u32 = 1;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Identity {
    format: u32,
    pub cell: CellId,
    pub replicas: u16,
    /// Cluster names. Each cluster has one shared datastore.
    pub clusters: Vec<String>,
    pub hosts: Vec<HostIdentity>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct HostIdentity {
    /// Host number, starting at 1.
    pub number: u16,
    pub id: HostId,
    pub name: String,
    pub cluster: String,
}

/// The requested replicas, hosts and clusters of a cell.
#[derive(Clone, Debug)]
pub struct CellShape {
    pub replicas: u16,
    pub hosts: u16,
    pub clusters: Vec<String>,
}

impl CellShape {
    fn validate(&self) -> Result<()> {
        if self.replicas == 0 || self.replicas > MEMBERS_MAX || self.replicas.is_multiple_of(2) {
            bail!("--replicas must be an odd number from 1 to {MEMBERS_MAX}");
        }
        if self.hosts == 0 || self.hosts > MEMBERS_MAX {
            bail!("--hosts must be from 1 to {MEMBERS_MAX}");
        }
        for (position, name) in self.clusters.iter().enumerate() {
            if !is_name(name) || self.clusters[..position].contains(name) {
                bail!("--cluster {name}: use a unique name of a-z, 0-9 and dashes");
            }
        }
        if self.clusters.is_empty() || self.clusters.len() > usize::from(self.hosts) {
            bail!("--cluster: every cluster needs a host; raise --hosts or name fewer clusters");
        }
        Ok(())
    }
}

fn path(state: &Path) -> PathBuf {
    state.join("identity.json")
}

/// Returns true if `text` has up to 32 lowercase letters, digits and dashes, and starts with a
/// letter.
pub fn is_name(text: &str) -> bool {
    text.len() <= 32
        && text.starts_with(|first: char| first.is_ascii_lowercase())
        && text.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-')
}

impl Identity {
    /// Loads the identity from `state`, or creates it, and adds hosts up to the requested count.
    /// Only [`Self::save`] writes it to disk.
    ///
    /// A later `up` may add hosts. It cannot change the replicas or remove hosts, because the Raft
    /// log records them.
    pub fn load_or_create(state: &Path, shape: &CellShape) -> Result<Identity> {
        shape.validate()?;
        let path = path(state);
        let mut identity = match std::fs::read(&path) {
            Ok(bytes) => parse(&bytes).with_context(|| {
                format!("{} is damaged; restore it or choose another --state", path.display())
            })?,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => create(shape),
            Err(error) => {
                return Err(error).with_context(|| format!("cannot read {}", path.display()));
            }
        };
        identity.require_compatible(shape)?;
        identity.add_hosts(shape.hosts);
        Ok(identity)
    }

    pub fn save(&self, state: &Path) -> Result<()> {
        replace_file(&path(state), serde_json::to_string_pretty(self)?.as_bytes())
    }

    fn require_compatible(&self, shape: &CellShape) -> Result<()> {
        if self.replicas != shape.replicas {
            bail!(
                "the cell in this state directory has {} replicas; use --replicas {0} or another \
                 --state",
                self.replicas
            );
        }
        if self.hosts.len() > usize::from(shape.hosts) {
            bail!(
                "the cell in this state directory has {} hosts; use --hosts {0} or more, or \
                 another --state",
                self.hosts.len()
            );
        }
        if shape.clusters != self.clusters {
            bail!(
                "the cell in this state directory has the clusters {}; use the same clusters or \
                 another --state",
                self.clusters.join(", ")
            );
        }
        Ok(())
    }

    /// Adds hosts up to a total of `hosts`, assigning them to the clusters round-robin.
    fn add_hosts(&mut self, hosts: u16) {
        let random = &mut rand::rng();
        for number in self.hosts.len() as u16 + 1..=hosts {
            let cluster = usize::from(number - 1) % self.clusters.len();
            self.hosts.push(HostIdentity {
                number,
                id: HostId::random(random),
                name: format!("h{number}"),
                cluster: self.clusters[cluster].clone(),
            });
        }
    }
}

fn parse(bytes: &[u8]) -> Result<Identity> {
    let identity: Identity = serde_json::from_slice(bytes)?;
    if identity.format != FORMAT {
        bail!("its format is {}, but this build supports {FORMAT}", identity.format);
    }
    Ok(identity)
}

fn create(shape: &CellShape) -> Identity {
    Identity {
        format: FORMAT,
        cell: CellId::random(&mut rand::rng()),
        replicas: shape.replicas,
        clusters: shape.clusters.clone(),
        hosts: Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shape(replicas: u16, hosts: u16, clusters: &[&str]) -> CellShape {
        let clusters = clusters.iter().map(|&name| name.to_owned()).collect();
        CellShape { replicas, hosts, clusters }
    }

    #[test]
    fn stored_cell_identity_survives_restart_and_allows_adding_hosts() {
        let state = tempfile::tempdir().unwrap();
        let first = Identity::load_or_create(state.path(), &shape(3, 2, &["default"])).unwrap();
        first.save(state.path()).unwrap();
        let again = Identity::load_or_create(state.path(), &shape(3, 2, &["default"])).unwrap();
        assert_eq!(first, again);
        let grown = Identity::load_or_create(state.path(), &shape(3, 4, &["default"])).unwrap();
        assert_eq!(grown.hosts[..2], first.hosts[..]);
        assert_eq!(grown.hosts.len(), 4);
    }

    #[test]
    fn restart_with_changed_replicas_or_clusters_or_fewer_hosts_is_refused() {
        let state = tempfile::tempdir().unwrap();
        let first = Identity::load_or_create(state.path(), &shape(3, 3, &["default"])).unwrap();
        first.save(state.path()).unwrap();
        for other in [shape(1, 3, &["default"]), shape(3, 2, &["default"]), shape(3, 3, &["a"])] {
            Identity::load_or_create(state.path(), &other).unwrap_err();
        }
    }

    #[test]
    fn hosts_are_assigned_to_clusters_round_robin() {
        let state = tempfile::tempdir().unwrap();
        let identity = Identity::load_or_create(state.path(), &shape(1, 3, &["a", "b"])).unwrap();
        let clusters: Vec<&str> = identity.hosts.iter().map(|host| host.cluster.as_str()).collect();
        assert_eq!(clusters, ["a", "b", "a"]);
    }

    #[test]
    fn invalid_replica_counts_host_counts_and_cluster_names_are_refused() {
        let state = tempfile::tempdir().unwrap();
        for bad in [
            shape(2, 3, &["a"]),
            shape(0, 3, &["a"]),
            shape(3, 0, &["a"]),
            shape(3, 10, &["a"]),
            shape(3, 1, &["a", "b"]),
            shape(3, 3, &["a", "a"]),
            shape(3, 3, &["A b"]),
            shape(3, 3, &[]),
        ] {
            Identity::load_or_create(state.path(), &bad).unwrap_err();
        }
        assert_eq!(std::fs::read_dir(state.path()).unwrap().count(), 0);
    }
}
