//! Endpoints: tenants, each with its own Docker API, defaults and quota.

use crate::EndpointPolicy;
use crate::builder::{CPU_LABEL, IMAGE_LABEL, MEMORY_LABEL};
use crate::container::{BOOT_LABEL, COLD_BOOT};
use crate::extension::{Extension, Setting, SettingKind};
use crate::ids::{DatastoreId, EndpointId};
use crate::meta::Meta;
use crate::units::{Bytes, MilliCpus};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Label of an endpoint whose `docker inspect` output omits the placement labels, such as
/// `berth.host`.
pub const PLACEMENT_LABELS: &str = "berth.placement-labels";
/// Label of an endpoint that allows privileged containers.
pub const PRIVILEGED_LABEL: &str = "berth.privileged";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Endpoint {
    pub id: EndpointId,
    /// The endpoint's name, unique in the cell.
    pub name: String,
    /// The datastore that receives new images. `None` selects the datastore that the most hosts
    /// reach.
    pub image_store: Option<DatastoreId>,
    pub defaults: EndpointDefaults,
    pub quota: Quota,
    /// The endpoint's limits other than its resource quota, such as allowed clusters and
    /// registries. Serde skips this field and `deleting`, because Raft snapshots store them in a
    /// separate section.
    #[serde(skip)]
    pub policy: EndpointPolicy,
    /// A forced deletion has started, so no new objects may be created in the endpoint.
    #[serde(skip)]
    pub deleting: bool,
    /// The endpoint's typed settings. Below [`crate::FeatureLevel::EXTENSIONS`] they are labels, so
    /// read them with the endpoint's methods. Raft snapshots store this field in a separate section.
    #[serde(skip)]
    pub extension: Extension,
    pub meta: Meta,
}

/// The settings that earlier releases store as labels of the endpoint.
const SETTING_LABELS: [(SettingKind, &str); 6] = [
    (SettingKind::Privileged, PRIVILEGED_LABEL),
    (SettingKind::BuilderImage, IMAGE_LABEL),
    (SettingKind::BuilderCpu, CPU_LABEL),
    (SettingKind::BuilderMemory, MEMORY_LABEL),
    (SettingKind::ColdBoot, BOOT_LABEL),
    (SettingKind::HiddenPlacementLabels, PLACEMENT_LABELS),
];

/// Returns the setting that a label stands for, if [`label_of`] gives the same label back.
fn setting_of(name: &str, value: &str) -> Option<Setting> {
    let setting = match name {
        PRIVILEGED_LABEL => Setting::Privileged,
        IMAGE_LABEL => Setting::BuilderImage(value.to_owned()),
        CPU_LABEL => Setting::BuilderCpu(MilliCpus(value.parse().ok()?)),
        MEMORY_LABEL => Setting::BuilderMemory(Bytes(value.parse().ok()?)),
        BOOT_LABEL => Setting::ColdBoot,
        PLACEMENT_LABELS => Setting::HiddenPlacementLabels,
        _ => return None,
    };
    (label_of(&setting)?.1 == value).then_some(setting)
}

#[expect(clippy::wildcard_enum_match_arm, reason = "newer settings have no label")]
fn label_of(setting: &Setting) -> Option<(String, String)> {
    let (_, name) = SETTING_LABELS.iter().find(|(kind, _)| *kind == setting.kind())?;
    let value = match setting {
        Setting::BuilderImage(image) => image.clone(),
        Setting::BuilderCpu(cpu) => cpu.0.to_string(),
        Setting::BuilderMemory(memory) => memory.0.to_string(),
        Setting::ColdBoot => COLD_BOOT.to_owned(),
        Setting::HiddenPlacementLabels => false.to_string(),
        _ => true.to_string(),
    };
    Some(((*name).to_owned(), value))
}

impl Endpoint {
    /// Whether all of the endpoint's container VMs boot from scratch instead of from a template VM,
    /// regardless of their own labels.
    pub fn boots_cold(&self) -> bool {
        self.extension.cold_boot()
            || self.meta.labels.get(BOOT_LABEL).is_some_and(|value| value == COLD_BOOT)
    }

    /// Whether `docker inspect` and `docker ps` add the labels `berth.host`, `berth.cluster` and `berth.datastore`.
    pub fn shows_placement_labels(&self) -> bool {
        !self.extension.hidden_placement_labels()
            && !self.meta.labels.contains_key(PLACEMENT_LABELS)
    }

    /// Whether `--privileged` is accepted. That option gives full rights over the container's guest
    /// kernel.
    pub fn allows_privileged(&self) -> bool {
        self.extension.privileged() || self.meta.labels.contains_key(PRIVILEGED_LABEL)
    }

    pub fn allows_docker_socket(&self) -> bool {
        self.extension.docker_socket()
    }

    pub fn show_placement_labels(&mut self, shown: bool) {
        self.set_label(PLACEMENT_LABELS, (!shown).then(|| false.to_string()));
    }

    pub fn boot_cold(&mut self, cold: bool) {
        self.set_label(BOOT_LABEL, cold.then(|| COLD_BOOT.to_owned()));
    }

    /// Returns the labels that `/v1` shows and filters by, which are equal at every feature level.
    pub fn labels(&self) -> BTreeMap<String, String> {
        let mut labels = self.meta.labels.clone();
        labels.extend(self.extension.iter().filter_map(label_of));
        labels
    }

    /// Sets a label, or removes it if `value` is `None`. Removes the setting that it stands for.
    pub fn set_label(&mut self, name: &str, value: Option<String>) {
        if let Some((kind, _)) = SETTING_LABELS.iter().find(|(_, label)| *label == name) {
            self.extension.remove(*kind);
        }
        match value {
            Some(value) => self.meta.labels.insert(name.to_owned(), value),
            None => self.meta.labels.remove(name),
        };
    }

    /// Removes a setting, and the label that stands for it.
    pub fn unset(&mut self, kind: SettingKind) {
        self.extension.remove(kind);
        if let Some((_, name)) = SETTING_LABELS.iter().find(|(other, _)| *other == kind) {
            self.meta.labels.remove(*name);
        }
    }

    /// Replaces labels with the settings that they stand for. A label with a value that berth never
    /// writes stays a label, so [`Self::labels`] does not change.
    pub fn convert_labels(&mut self) {
        self.meta.labels.retain(|name, value| {
            let Some(setting) = setting_of(name, value) else { return true };
            self.extension.set(setting);
            false
        });
    }
}

/// Limits on an endpoint's total allocations. `None` means no limit.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Quota {
    /// CPU allocated on hosts to container VMs and reservations.
    pub cpu: Option<MilliCpus>,
    pub memory: Option<Bytes>,
    /// Total provisioned size of all disks, including delta disks, thin or not.
    pub disk: Option<Bytes>,
    /// Number of container VMs, including stopped VMs, plus reservations.
    pub containers: Option<u32>,
}

/// An endpoint's current allocations. Updated as commands are applied.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Usage {
    pub cpu: MilliCpus,
    pub memory: Bytes,
    pub disk: Bytes,
    pub containers: u32,
}

/// Resource defaults for containers that specify none.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndpointDefaults {
    pub cpu: MilliCpus,
    pub memory: Bytes,
    /// Virtual size of the delta disk. The disk is thin, and uses space only as it is written.
    pub disk: Bytes,
}

impl Default for EndpointDefaults {
    fn default() -> Self {
        Self { cpu: MilliCpus(1000), memory: Bytes::mib(512), disk: Bytes::gib(8) }
    }
}
