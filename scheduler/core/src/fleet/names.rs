//! The index of object names, and the validation of names.
//!
//! Guarantees: each name maps to exactly the object that has this name (checked by `invariants`).
//! Names of clusters, hosts, datastores and endpoints are unique in the cell. Names of container
//! VMs, volumes, networks, rules and image references are unique in their endpoint. An object that
//! is being removed holds no name.

use super::Fleet;
use berth_model::rejection::NameKind;
use berth_model::secret::SecretKind;
use berth_model::{
    ClusterId, ContainerId, DatastoreId, EndpointId, HostId, ImageId, NetworkId, Rejection, RuleId,
    SecretId, VmState, VolumeId, VolumeState,
};
use imbl::OrdMap;

/// Maximum length of a name in bytes.
const NAME_MAX: usize = 255;
/// Maximum length of an image reference in bytes, including registry, path and tag.
const REFERENCE_MAX: usize = 512;

/// The index from names to objects.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct ObjectNames {
    pub clusters: OrdMap<String, ClusterId>,
    pub endpoints: OrdMap<String, EndpointId>,
    pub hosts: OrdMap<String, HostId>,
    pub datastores: OrdMap<String, DatastoreId>,
    pub containers: OrdMap<(EndpointId, String), ContainerId>,
    pub rules: OrdMap<(EndpointId, String), RuleId>,
    pub references: OrdMap<(EndpointId, String), ImageId>,
    pub volumes: OrdMap<(EndpointId, String), VolumeId>,
    pub networks: OrdMap<(EndpointId, String), NetworkId>,
    pub secrets: OrdMap<(EndpointId, SecretKind, String), SecretId>,
}

/// Checks that a name is safe to show anywhere: it has only letters, digits, `_`, `.` and `-`, and
/// starts with a letter or digit.
pub(super) fn check_name(kind: NameKind, name: &str) -> Result<(), Rejection> {
    let invalid_name = |rule: String| Rejection::Invalid {
        what: format!("{kind} name"),
        value: name.chars().take(80).collect(),
        rule,
    };
    if name.is_empty() || name.len() > NAME_MAX {
        return Err(invalid_name(format!("must be 1 to {NAME_MAX} characters")));
    }
    let starts_well = name.starts_with(|c: char| c.is_ascii_alphanumeric());
    let all_fit = name.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '_' | '.' | '-'));
    if starts_well && all_fit {
        Ok(())
    } else {
        Err(invalid_name(
            "must contain only letters, digits, `_`, `.` and `-`, and start with a letter or digit"
                .to_owned(),
        ))
    }
}

pub(super) fn check_reference(reference: &str) -> Result<(), Rejection> {
    if reference.is_empty() || reference.len() > REFERENCE_MAX {
        return Err(Rejection::Invalid {
            what: "image reference".to_owned(),
            value: reference.chars().take(80).collect(),
            rule: format!("must be 1 to {REFERENCE_MAX} characters"),
        });
    }
    Ok(())
}

pub(super) fn taken(kind: NameKind, name: &str) -> Rejection {
    Rejection::NameTaken { kind, name: name.to_owned(), holder: None }
}

impl Fleet {
    pub(super) fn rebuild_names(&mut self) {
        self.names = ObjectNames::default();
        let names = &mut self.names;
        for cluster in self.clusters.values() {
            names.clusters.insert(cluster.name.clone(), cluster.id);
        }
        for endpoint in self.endpoints.values() {
            names.endpoints.insert(endpoint.name.clone(), endpoint.id);
        }
        for host in self.hosts.values() {
            names.hosts.insert(host.facts.name.clone(), host.id);
        }
        for datastore in self.datastores.values() {
            names.datastores.insert(datastore.name.clone(), datastore.id);
        }
        let named = self.containers.values();
        let named = named.filter(|vm| !matches!(vm.state, VmState::Removing { .. }));
        let mut named: Vec<_> = named.map(|vm| ((vm.endpoint(), vm.name.clone()), vm.id)).collect();
        // Sorting and then inserting is faster than inserting in the order of the ids.
        named.sort_unstable();
        names.containers.extend(named);
        for rule in self.rules.rules.values() {
            names.rules.insert((rule.meta.endpoint, rule.name.clone()), rule.id);
        }
        for ((id, endpoint), image) in &self.images {
            for reference in &image.references {
                names.references.insert((*endpoint, reference.clone()), *id);
            }
        }
        for volume in self.volumes.values() {
            if volume.state != VolumeState::Removing {
                names.volumes.insert((volume.endpoint(), volume.name.clone()), volume.id);
            }
        }
        for network in self.networks.values() {
            let name = (network.meta.endpoint, network.name.clone());
            names.networks.insert(name, network.id);
        }
        for secret in self.secrets.values() {
            names.secrets.insert(super::secrets::name_key(secret), secret.id);
        }
    }
}
