//! Endpoints: tenants, each with its own Docker API, defaults and quota.

use crate::EndpointPolicy;
use crate::container::{BOOT_LABEL, COLD_BOOT};
use crate::ids::{DatastoreId, EndpointId};
use crate::meta::Meta;
use crate::units::{Bytes, MilliCpus};
use serde::{Deserialize, Serialize};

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
    pub meta: Meta,
}

impl Endpoint {
    /// Whether all of the endpoint's container VMs boot from scratch instead of from a template VM,
    /// regardless of their own labels. The setting is stored as the label `berth.boot=cold` on the
    /// endpoint.
    pub fn boots_cold(&self) -> bool {
        self.meta.labels.get(BOOT_LABEL).is_some_and(|value| value == COLD_BOOT)
    }

    /// Whether `docker inspect` and `docker ps` add the labels `berth.host`, `berth.cluster` and `berth.datastore`.
    pub fn shows_placement_labels(&self) -> bool {
        !self.meta.labels.contains_key(PLACEMENT_LABELS)
    }

    /// Whether `--privileged` is accepted. That option gives full rights over the container's guest
    /// kernel.
    pub fn allows_privileged(&self) -> bool {
        self.meta.labels.contains_key(PRIVILEGED_LABEL)
    }

    pub fn show_placement_labels(&mut self, shown: bool) {
        if shown {
            self.meta.labels.remove(PLACEMENT_LABELS);
        } else {
            self.meta.labels.insert(PLACEMENT_LABELS.to_owned(), "false".to_owned());
        }
    }

    pub fn boot_cold(&mut self, cold: bool) {
        if cold {
            self.meta.labels.insert(BOOT_LABEL.to_owned(), COLD_BOOT.to_owned());
        } else {
            self.meta.labels.remove(BOOT_LABEL);
        }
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
