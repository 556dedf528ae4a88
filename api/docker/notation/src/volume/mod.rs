//! A client's request for a volume, from the body of `POST /volumes/create` or from `--mount`.

pub mod bind;
pub mod capacity;
pub mod mounts;

use super::{Invalid, name};
use berth_model::shared_volume::{SHARED_OPTION, has_shared_option};
use berth_model::volume::{DEFAULT_STORE, default_store_of};
use berth_model::volume_creation::{DEFAULT_DRIVER, VolumeCreation, effective_options};
use berth_model::{Bytes, Volume};
use serde::Deserialize;
use serde_json::Value;
use std::collections::BTreeMap;

/// Driver name of volumes whose client named none.
pub const DRIVER: &str = DEFAULT_DRIVER;
/// Label that marks anonymous volumes, as in Docker Engine.
pub const ANONYMOUS: &str = "com.docker.volume.anonymous";
/// Label with which `docker volume create` sets the size of a new volume or resizes an existing
/// volume. The Docker CLI has no other way to modify a volume. Only the Docker API shows the
/// label, with the value from the creation.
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
    /// The request, if the volume's record would not show it exactly.
    pub creation: Option<VolumeCreation>,
}

impl VolumeRequest {
    /// Deserializes a body that has passed `fields::check_volume_create`.
    pub fn read(checked: Value) -> Result<Self, Invalid> {
        serde_json::from_value(checked)
            .map_err(|error| Invalid::bad(format!("invalid volume configuration: {error}")))
    }

    pub fn validate(self) -> Result<VolumeSettings, Invalid> {
        let name = self.name.filter(|name| !name.is_empty());
        if let Some(name) = &name {
            check_name(name)?;
        }
        check_driver(self.driver.as_deref())?;
        let options = self.driver_opts.unwrap_or_default();
        let (store, capacity) = read_options(&options)?;
        let mut labels = self.labels.unwrap_or_default();
        let driver = self.driver.filter(|it| !it.is_empty()).unwrap_or_else(|| DRIVER.to_owned());
        let creation = (driver != DRIVER || labels.contains_key(CAPACITY_LABEL))
            .then(|| VolumeCreation { driver, labels: labels.clone(), options: options.clone() });
        let label_capacity = labels.remove(CAPACITY_LABEL);
        let label_capacity =
            label_capacity.map(|text| capacity::read(CAPACITY_LABEL, &text)).transpose()?;
        if capacity.zip(label_capacity).is_some_and(|(one, other)| one != other) {
            return Err(Invalid::bad(format!(
                "the option Capacity and the label {CAPACITY_LABEL} specify different sizes; use \
                 only one of them"
            )));
        }
        let (capacity, grows) = (label_capacity.or(capacity), label_capacity.is_some());
        Ok(VolumeSettings { name, store, capacity, grows, options, labels, creation })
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

    /// Returns true if the requested options conflict with the existing `volume`. Requesting the
    /// capacity with which the volume was created is not a conflict, even if the volume has grown
    /// since.
    pub fn contradicts(&self, volume: &Volume) -> bool {
        let original_capacity = read_options(&effective_options(&volume.options))
            .ok()
            .and_then(|(_, capacity)| capacity);
        let is_other_size =
            |size| !self.grows && size != volume.size && Some(size) != original_capacity;
        // A request for the store `default` also matches a volume in any cluster's default store.
        let is_same_store = |store: &String| {
            *store == volume.store
                || store == DEFAULT_STORE && volume.store.starts_with(&default_store_of(""))
        };
        let has_shared_key = self.options.keys().any(|it| it.eq_ignore_ascii_case(SHARED_OPTION));
        let unshares = has_shared_key && !has_shared_option(&self.options) && volume.is_shared();
        let is_other_directory =
            bind::of(&self.options).is_some_and(|it| Some(it) != bind::of(&volume.options));
        unshares
            || is_other_directory
            || !self.store.as_ref().is_none_or(is_same_store)
            || self.capacity.is_some_and(is_other_size)
    }
}

/// Returns the labels that Docker's filters see: the current ones, and [`CAPACITY_LABEL`].
pub fn filter_labels(volume: &Volume) -> BTreeMap<String, String> {
    let capacity = volume.creation().labels.remove_entry(CAPACITY_LABEL);
    capacity.into_iter().chain(volume.meta.labels.clone()).collect()
}

/// Returns the volume store and the capacity. Option names are case-insensitive.
fn read_options(
    options: &BTreeMap<String, String>,
) -> Result<(Option<String>, Option<Bytes>), Invalid> {
    if bind::read(options)?.is_some() {
        return Ok((None, None));
    }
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
                     a volume store), Capacity (such as 10GB), Shared (true or false), and o=bind with device"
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
    if matches!(text.as_bytes(), [one] if one.is_ascii_alphanumeric()) {
        return Err(Invalid::bad("volume name is too short; use at least two characters"));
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

    fn validate(body: Value) -> Result<VolumeSettings, Invalid> {
        VolumeRequest::read(body)?.validate()
    }

    #[test]
    fn option_names_are_case_insensitive() {
        let options = json!({"volumestore": "fast", "CAPACITY": "32"});
        let settings = validate(json!({"Name": "data", "DriverOpts": options})).unwrap();
        assert_eq!((settings.store(), settings.capacity), ("fast", Some(Bytes::mib(32))));
        assert_eq!(settings.options["CAPACITY"], "32");
        assert_eq!(validate(json!({"Driver": "berth"})).unwrap().store(), DEFAULT_STORE);
    }

    #[test]
    fn invalid_options_drivers_and_names_are_refused() {
        let refused = |body| validate(body).unwrap_err().to_string();
        assert_eq!(
            refused(json!({"DriverOpts": {"size": "1"}})),
            "unknown volume option \"size\"; supported options: VolumeStore (label of a volume \
             store), Capacity (such as 10GB), Shared (true or false), and o=bind with device"
        );
        assert_eq!(
            refused(json!({"DriverOpts": {"Shared": "yes"}})),
            "the option Shared must be true or false, not \"yes\""
        );
        assert_eq!(refused(json!({"Driver": "nfs"})), "plugin \"nfs\" not found");
        assert!(refused(json!({"Name": "a"})).starts_with("volume name is too short"));
        for name in ["-", "/ab", "a b", "-ab"] {
            let text = refused(json!({"Name": name}));
            assert!(text.starts_with(&format!("\"{name}\" includes invalid characters")), "{text}");
        }
    }

    #[test]
    fn repeated_create_does_not_conflict_with_resized_volume() {
        let contradicts = |options| {
            validate(json!({"Name": "data", "DriverOpts": options}))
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
