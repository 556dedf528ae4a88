//! Containers that start in reserved capacity, and the settings that they inherit from it.

use crate::{ErrorKind, OperationError, View};
use berth_model::container::RESERVATION_LABEL;
use berth_model::endpoint::EndpointDefaults;
use berth_model::{Bytes, ContainerSpec, Reservation};
use std::collections::BTreeMap;

/// Returns the endpoint's reservation that the label `berth.reservation` names, if it is set.
pub fn of_labels<'a>(
    view: &'a View,
    labels: &BTreeMap<String, String>,
) -> Result<Option<&'a Reservation>, OperationError> {
    let Some(text) = labels.get(RESERVATION_LABEL) else { return Ok(None) };
    let found = text.parse().ok().and_then(|id| view.fleet.reservation(id));
    let is_usable = |it: &&Reservation| it.meta.endpoint == view.endpoint && !it.is_for_migration();
    found.filter(is_usable).map(Some).ok_or_else(|| {
        let message = format!(
            "{RESERVATION_LABEL}: the endpoint has no reservation {text:?}; it may have expired \
             or been used; make one with `berth place --reserve`, or leave the label out"
        );
        OperationError::new(ErrorKind::MissingDependency, message)
    })
}

/// Makes the reserved amounts the defaults for a container's resources.
pub fn set_defaults(reserved: &Reservation, defaults: &mut EndpointDefaults) {
    let demand = &reserved.wish.demand;
    (defaults.cpu, defaults.memory) = (demand.cpu, demand.memory);
    if demand.disk > Bytes::ZERO {
        defaults.disk = demand.disk;
    }
}

/// Gives a container the reservation's labels, constraints and priority, and its VM size unless
/// the client set a memory limit.
pub(super) fn inherit(reserved: &Reservation, has_memory: bool, spec: &mut ContainerSpec) {
    let demand = &reserved.wish.demand;
    spec.demand.priority = demand.priority;
    spec.demand.machine_memory = demand.machine_memory.filter(|_| !has_memory);
    reserved.wish.apply_defaults_to(&mut spec.demand, &mut spec.labels);
}
