//! The view of a refused placement.

use super::names::{datastore_name, host_name};
use berth_model::view::{ExplanationView, HostRefusalView};
use berth_model::{Explanation, PlacementRefusal};
use berth_scheduler::Fleet;

pub fn explanation(fleet: &Fleet, explanation: &Explanation) -> ExplanationView {
    let refused = explanation.refused.iter();
    let hosts = explanation.hosts.iter().map(|(host, refusal)| HostRefusalView {
        host: host_name(fleet, *host),
        filter: refusal.filter().name().to_owned(),
        reason: reason(fleet, refusal),
    });
    ExplanationView {
        summary: explanation.to_string(),
        considered: explanation.considered,
        refused: refused.map(|(filter, count)| (filter.name().to_owned(), *count)).collect(),
        hosts: hosts.collect(),
        relaxation: explanation.relaxation.as_ref().map(ToString::to_string),
    }
}

/// Formats the reason for a refused placement, replacing any datastore id with the datastore's
/// name.
fn reason(fleet: &Fleet, refusal: &PlacementRefusal) -> String {
    match refusal {
        PlacementRefusal::DatastoreUnreachable { datastore } => {
            format!("the host cannot reach {}", datastore_name(fleet, *datastore))
        }
        PlacementRefusal::Silent
        | PlacementRefusal::Maintenance
        | PlacementRefusal::OtherCluster
        | PlacementRefusal::OtherHost
        | PlacementRefusal::CpuShort { .. }
        | PlacementRefusal::MemoryShort { .. }
        | PlacementRefusal::DiskShort { .. }
        | PlacementRefusal::NoDatastore
        | PlacementRefusal::DatastoreClosed { .. }
        | PlacementRefusal::ImageUnreachable
        | PlacementRefusal::LabelMissing { .. }
        | PlacementRefusal::RuleBroken { .. }
        | PlacementRefusal::ReservationShort { .. }
        | PlacementRefusal::ResourceShort { .. }
        | PlacementRefusal::NumaShort { .. }
        | PlacementRefusal::NoShares
        | PlacementRefusal::NetworkUnreachable { .. }
        | PlacementRefusal::NoSuchDatastore { .. }
        | PlacementRefusal::QuotaExceeded { .. }
        | PlacementRefusal::FailoverHost
        | PlacementRefusal::FailoverShort { .. } => refusal.to_string(),
    }
}
