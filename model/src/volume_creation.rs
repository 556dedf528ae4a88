//! A volume's driver, labels and options as they were in its create request.
//!
//! In Docker they never change, so Terraform deletes a volume that reads back differently. Once they
//! differ from the record, they are stored in reserved options. A setting would not do: only the
//! record is written beside the disk, from which a restored or another cell adopts the volume.

use crate::Volume;
use std::collections::BTreeMap;

pub const DEFAULT_DRIVER: &str = "local";
const RESERVED: &str = "berth.created.";
const DRIVER: &str = "berth.created.driver";
const LABEL: &str = "berth.created.label.";
const OPTION: &str = "berth.created.option.";

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VolumeCreation {
    pub driver: String,
    pub labels: BTreeMap<String, String>,
    pub options: BTreeMap<String, String>,
}

impl VolumeCreation {
    /// Adds the reserved options to a volume's `options`.
    pub fn store_in(self, options: &mut BTreeMap<String, String>) {
        options.insert(DRIVER.to_owned(), self.driver);
        for (prefix, pairs) in [(LABEL, self.labels), (OPTION, self.options)] {
            options.extend(pairs.into_iter().map(|(key, value)| (format!("{prefix}{key}"), value)));
        }
    }
}

/// Returns a volume's options without the reserved ones.
pub fn effective_options(options: &BTreeMap<String, String>) -> BTreeMap<String, String> {
    let mut options = options.clone();
    options.retain(|key, _| !key.starts_with(RESERVED));
    options
}

impl Volume {
    pub fn creation(&self) -> VolumeCreation {
        let stored = |prefix: &str| {
            let pairs = self.options.iter();
            pairs
                .filter_map(|(key, it)| Some((key.strip_prefix(prefix)?.to_owned(), it.clone())))
                .collect()
        };
        let (driver, labels, options) = match self.options.get(DRIVER) {
            Some(driver) => (driver.clone(), stored(LABEL), stored(OPTION)),
            None => (DEFAULT_DRIVER.to_owned(), self.meta.labels.clone(), self.options.clone()),
        };
        VolumeCreation { driver, labels, options }
    }

    /// Changes an option that only berth sets. Docker clients see the new value.
    pub fn set_own_option(&mut self, name: &str, value: &str) {
        self.options.insert(name.to_owned(), value.to_owned());
        if let Some(stored) = self.options.get_mut(&format!("{OPTION}{name}")) {
            value.clone_into(stored);
        }
    }

    /// Must be called before the labels or options change.
    pub fn remember_creation(&mut self) {
        self.creation().store_in(&mut self.options);
    }
}
