//! The host labels that berth itself adds to demands, as a bit set. Most container VMs require one,
//! and looking it up among a host's labels costs several cache misses.

use berth_model::container::device::DEVICES_LABEL;
use berth_model::files::FILES_LABEL;
use berth_model::network::NETWORKS_LABEL;
use berth_model::volume::{KNOWN, VOLUMES_LABEL};
use std::collections::BTreeMap;

const LABELS: [&str; 4] = [DEVICES_LABEL, FILES_LABEL, NETWORKS_LABEL, VOLUMES_LABEL];

#[derive(Clone, Copy, Debug)]
pub struct Capabilities(u8);

impl Capabilities {
    pub fn among(labels: &BTreeMap<String, String>) -> Capabilities {
        let is_set = |name: &str| labels.get(name).is_some_and(|value| value == KNOWN);
        Capabilities(LABELS.into_iter().fold(0, |bits, name| (bits << 1) | u8::from(is_set(name))))
    }

    pub fn count(self) -> usize {
        self.0.count_ones() as usize
    }

    pub fn contains(self, other: Capabilities) -> bool {
        self.0 & other.0 == other.0
    }
}
