//! Stored data and commands that keep workloads protected.

use crate::self_check::SchedulerReport;
use crate::{
    ContainerId, DatastoreId, Demand, EndpointId, Image, ImageId, Placement, ReservationId,
    Resources, Timestamp,
};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The order of the variants is the stored format.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ProtectionCommand {
    /// Moves a reservation off a drained or dead host, or off a drained datastore.
    MoveReservation {
        id: ReservationId,
        to: Placement,
    },
    /// Accepts a risk, or withdraws its acceptance.
    AcceptRisk {
        id: String,
        accepted: bool,
    },
    /// Stops a task on a drained host, because its service's limit per host allows no other.
    EvictTask {
        id: ContainerId,
    },
    ReportScheduler {
        replica: u64,
        report: SchedulerReport,
    },
    Data(crate::volume_data::DataCommand),
    /// Records that a datastore has an image. A removed image stays removed.
    RecordImageCopy(ImageCopy),
    /// Leaves a surplus copy of an unused image to garbage collection.
    DropImageCopy(ImageCopy),
}

/// An endpoint's image on one datastore.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ImageCopy {
    pub endpoint: EndpointId,
    pub image: ImageId,
    pub datastore: DatastoreId,
}

impl ImageCopy {
    pub fn of(image: &Image, datastore: DatastoreId) -> ImageCopy {
        ImageCopy { endpoint: image.meta.endpoint, image: image.id, datastore }
    }
}

/// The start times of a volume's backups, by backup store and name.
pub type KnownBackups = BTreeMap<(String, String), Timestamp>;

/// The demand with which admission control has admitted a VM that needs a host again.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Admitted {
    size: Resources,
    resources: BTreeMap<String, u64>,
}

impl Admitted {
    pub fn of(demand: &Demand) -> Admitted {
        let size = Resources { cpu: demand.cpu, memory: demand.memory_class() };
        Admitted { size, resources: demand.resources.clone() }
    }

    pub fn covers(&self, demand: &Demand) -> bool {
        demand.cpu <= self.size.cpu
            && demand.memory_class() <= self.size.memory
            && demand
                .resources
                .iter()
                .all(|(name, amount)| Some(amount) <= self.resources.get(name))
    }
}
