//! A client's request for a volume, from the body of `POST /volumes/create` or from `--mount`.

pub mod capacity;
pub mod mounts;

use super::{Invalid, name};
use berth_model::shared_volume::{SHARED_OPTION, has_shared_option};
use berth_model::volume::{DEFAULT_STORE, default_store_of};
use berth_model::{Bytes, Volume};
use serde::Deserialize;
use serde_json::Value;
use std::collections::BTreeMap;

/// Driver name reported for all volumes.
pub const DRIVER: &str = "local";
/// Label that marks anonymous volumes, as in Docker Engine.
pub const ANONYMOUS: &str = "com.docker.volume.anonymous";
/// Label that sets the size of a new or existing volume. The stock client has no other way to
/// modify a volume. The label is not stored, because the next resize would make it stale.
pub const CAPACITY_LABEL: &str = "berth.capacity";

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct VolumeRequest {
    pub name: Option<String>,
    pub driver: Option<String>,
    pub driver_opts: Option<BTreeMap<String, String>>,
    pub labels: Option<BTreeMap<String, String>>,
}

/// The validated settings of a requested volume.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VolumeSettings {
    /// `None` for an anonymous volume.
    pub name: Option<String>,
    /// Label of the volume store, if the client specified a store.
    store: Option<String>,
    /// Requested size of the volume.
    pub capacity: Option<Bytes>,
    /// True if an existing volume should grow to `capacity`.
    grows: bool,
    /// Driver options exactly as the client sent them.
    pub options: BTreeMap<String, String>,
    pub labels: BTreeMap<String, String>,
}

impl VolumeRequest {
    /// Deserializes a body that has passed `fields::check_volume_create`.
    pub fn read(checked: Value) -> Result<Self, Invalid> {
        serde_json::from_value(checked)
            .map_err(|error| Invalid::bad(format!("invalid volume configuration: {error}")))
    }

    pub fn wish(self) -> Result<VolumeSettings, Invalid> {
        let name = self.name.filter(|name| !name.is_empty());
        if let Some(name) = &name {
            check_name(name)?;
        }
        check_driver(self.driver.as_deref())?;
        let options = self.driver_opts.unwrap_or_default();
        let (store, capacity) = read_options(&options)?;
        let mut labels = self.labels.unwrap_or_default();
        let labelled = labels.remove(CAPACITY_LABEL);
        let labelled = labelled.map(|text| capacity::read(CAPACITY_LABEL, &text)).transpose()?;
        if capacity.zip(labelled).is_some_and(|(one, other)| one != other) {
            return Err(Invalid::bad(format!(
                "the option Capacity and the label {CAPACITY_LABEL} specify different sizes; use \
                 only one of them"
            )));
        }
        let (capacity, grows) = (labelled.or(capacity), labelled.is_some());
        Ok(VolumeSettings { name, store, capacity, grows, options, labels })
    }
}

impl VolumeSettings {
    pub fn store(&self) -> &str {
        self.store.as_deref().unwrap_or(DEFAULT_STORE)
    }

    /// Returns the size that [`CAPACITY_LABEL`] requests for the existing `volume`, if it differs
    /// from the current size.
    pub fn resizes(&self, volume: &Volume) -> Option<Bytes> {
        self.capacity.filter(|size| self.grows && *size != volume.size)
    }

    /// Returns true if the requested options conflict with the existing `volume`. The original
    /// capacity is no conflict, even if the volume has grown since.
    pub fn contradicts(&self, volume: &Volume) -> bool {
        let made_with = read_options(&volume.options).ok().and_then(|(_, capacity)| capacity);
        let is_other = |size| !self.grows && size != volume.size && Some(size) != made_with;
        // A volume in a cluster's default store was requested in `default`.
        let is_its_store = |store: &String| {
            *store == volume.store
                || store == DEFAULT_STORE && volume.store.starts_with(&default_store_of(""))
        };
        let names_sharing = self.options.keys().any(|it| it.eq_ignore_ascii_case(SHARED_OPTION));
        let unshares = names_sharing && !has_shared_option(&self.options) && volume.is_shared();
        unshares
            || !self.store.as_ref().is_none_or(is_its_store)
            || self.capacity.is_some_and(is_other)
    }
}

/// Returns the volume store and the capacity. Option names are case-insensitive.
fn read_options(
    options: &BTreeMap<String, String>,
) -> Result<(Option<String>, Option<Bytes>), Invalid> {
    let (mut store, mut size) = (None, None);
    for (option, value) in options {
        match option.to_ascii_lowercase().as_str() {
            "volumestore" => store = Some(value.clone()),
            "capacity" => size = Some(capacity::read("Capacity", value)?),
            "shared" if matches!(&*value.to_ascii_lowercase(), "true" | "false") => {}
            "shared" => {
                return Err(Invalid::bad(format!(
                    "the option Shared must be true or false, not \"{value}\""
                )));
            }
            _ => {
                return Err(Invalid::bad(format!(
                    "unknown volume option \"{option}\"; supported options: VolumeStore (label of \
                     a volume store), Capacity (such as 10GB) and Shared (true or false)"
                )));
            }
        }
    }
    Ok((store, size))
}

fn check_name(text: &str) -> Result<(), Invalid> {
    // Unlike a container name, a volume name must not have a leading slash.
    if name::checked(text) == Ok(text) {
        return Ok(());
    }
    Err(Invalid::bad(format!(
        "\"{text}\" includes invalid characters for a local volume name, only \"[a-zA-Z0-9][a-zA-Z0-9_.-]\" \
         are allowed"
    )))
}

/// Checks the driver name. All accepted names refer to the same driver.
pub fn check_driver(driver: Option<&str>) -> Result<(), Invalid> {
    match driver.unwrap_or_default() {
        "" | DRIVER | "berth" => Ok(()),
        other => Err(Invalid::NotFound(format!("plugin \"{other}\" not found"))),
    }
}

#[cfg(test)]
pub mod tests {
    use super::*;
    use berth_model::{
        DatastoreId, EndpointId, Epoch, Meta, Timestamp, VolumeId, VolumePlace, VolumeState,
    };
    use serde_json::json;

    pub fn volume(name: &str) -> Volume {
        let datastore = DatastoreId::from_bytes([3; 16]);
        Volume {
            id: VolumeId::from_bytes([7; 16]),
            name: name.to_owned(),
            store: "fast".to_owned(),
            place: VolumePlace::Disk { datastore, folder: "main".to_owned() },
            size: Bytes::gib(20),
            options: [("Capacity".to_owned(), "10GB".to_owned())].into(),
            anonymous: false,
            state: VolumeState::Ready,
            epoch: Epoch(1),
            snapshots: Vec::new(),
            backups: BTreeMap::new(),
            job: None,
            meta: Meta {
                endpoint: EndpointId::from_bytes([9; 16]),
                created: 1,
                modified: 1,
                created_at: Timestamp(1_000),
                labels: BTreeMap::new(),
            },
        }
    }

    fn wish(body: Value) -> Result<VolumeSettings, Invalid> {
        VolumeRequest::read(body)?.wish()
    }

    #[test]
    fn options_are_read_whatever_their_case() {
        let options = json!({"volumestore": "fast", "CAPACITY": "32"});
        let wanted = wish(json!({"Name": "data", "DriverOpts": options})).unwrap();
        assert_eq!((wanted.store(), wanted.capacity), ("fast", Some(Bytes::mib(32))));
        assert_eq!(wanted.options["CAPACITY"], "32");
        assert_eq!(wish(json!({"Driver": "berth"})).unwrap().store(), DEFAULT_STORE);
    }

    #[test]
    fn what_is_not_understood_is_refused_by_name() {
        let refused = |body| wish(body).unwrap_err().to_string();
        assert_eq!(
            refused(json!({"DriverOpts": {"size": "1"}})),
            "unknown volume option \"size\"; supported options: VolumeStore (label of a volume \
             store), Capacity (such as 10GB) and Shared (true or false)"
        );
        assert_eq!(
            refused(json!({"DriverOpts": {"Shared": "yes"}})),
            "the option Shared must be true or false, not \"yes\""
        );
        assert_eq!(refused(json!({"Driver": "nfs"})), "plugin \"nfs\" not found");
        for name in ["a", "/ab", "a b", "-ab"] {
            let text = refused(json!({"Name": name}));
            assert!(text.starts_with(&format!("\"{name}\" includes invalid characters")), "{text}");
        }
    }

    #[test]
    fn who_asks_for_the_same_again_gets_it_however_it_has_grown() {
        let contradicts = |options| {
            wish(json!({"Name": "data", "DriverOpts": options}))
                .unwrap()
                .contradicts(&volume("data"))
        };
        for same in [json!({}), json!({"Capacity": "10GB"}), json!({"Capacity": "20GB"})] {
            assert!(!contradicts(same.clone()), "{same}");
        }
        assert!(!contradicts(json!({"VolumeStore": "fast"})));
        for other in [json!({"Capacity": "30GB"}), json!({"VolumeStore": "default"})] {
            assert!(contradicts(other.clone()), "{other}");
        }
    }
}
