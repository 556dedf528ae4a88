//! A container VM inherits the entire demand of its reservation, and the reservation determines
//! only the first start. `safety` checks the host of that start.

use crate::simulation::feature_mix::cell::Cell;
use crate::simulation::feature_mix::{Violation, clients, workload};
use berth_model::{
    Bytes, CommandBody, ContainerId, Demand, FeatureLevel, PlacementSpec, Rejection, Reservation,
};

/// Creates a container VM from the reservation, as the `/v1` API does, and usually starts the VM.
pub fn convert(cell: &mut Cell, held: &Reservation) -> Result<Option<ContainerId>, Violation> {
    let (owner, reserved) = (held.meta.endpoint, &held.wish.demand);
    let Demand { cpu, memory, machine_memory, priority, .. } = *reserved;
    let demand =
        Demand { cpu, memory, machine_memory, priority, disk: Bytes::gib(1), ..Demand::default() };
    let mut spec = PlacementSpec { demand, ..PlacementSpec::default() };
    let has_own_label = cell.rng.permille(150);
    if has_own_label {
        spec.labels.insert("app".to_owned(), "db".to_owned());
    }
    held.wish.apply_defaults_to(&mut spec.demand, &mut spec.labels);
    let mut new = workload::container(cell, owner, spec)?;
    new.reservation = Some(held.id);
    let id = new.id;
    let is_new_level = cell.fleet.feature_level() >= FeatureLevel::UNPINNED_RESERVATIONS;
    match cell.apply_as(owner, CommandBody::CreateContainer(Box::new(new)))? {
        Err(why @ Rejection::OtherReservation(_)) if is_new_level && is_unchanged(cell, held) => {
            return Err(format!("reservation: {} cannot be used: {why}", held.id));
        }
        Err(_) => return Ok(None),
        Ok(_) => cell.plan()?,
    }
    if let Some(vm) = cell.fleet.container(id).filter(|_| is_new_level) {
        cell.count("conversions of reservations");
        // Before comparing the VM's demand with the reservation's, exclude the disks and `berth.*`
        // host labels that the VM's volumes added.
        let mut own = Demand { disk: reserved.disk, disks: Vec::new(), ..vm.spec.demand.clone() };
        own.host_labels.retain(|name, _| !name.starts_with("berth."));
        let mut labels = vm.labels().clone();
        // The endpoint's disk limits become labels.
        labels.retain(|name, _| {
            !berth_model::container::disk_limits::LABELS.contains(&name.as_str())
        });
        if own != *reserved || !has_own_label && labels != held.wish.labels {
            return Err(format!("reservation: {:?} became {:?}", held.wish, (own, vm.labels())));
        }
    }
    if cell.rng.permille(850) {
        clients::start(cell, id)?;
    }
    Ok(Some(id))
}

/// Returns whether the reservation still exists unchanged, on a host with the labels that it requires.
/// It may have been preempted since the caller read it.
fn is_unchanged(cell: &Cell, held: &Reservation) -> bool {
    let labels = cell.fleet.host(held.place.host).map(|host| &host.facts.labels);
    let has_label = |(name, value)| labels.and_then(|it| it.get(name)) == Some(value);
    cell.fleet.reservation(held.id) == Some(held)
        && held.wish.demand.host_labels.iter().all(has_label)
}

/// Removes a container VM's pins to a host and a datastore. The oracle then expects the VM to fail
/// over and migrate like any other.
pub fn unpin(cell: &mut Cell, id: ContainerId) -> Result<(), Violation> {
    let is_supported = cell.fleet.feature_level() >= FeatureLevel::UNPINNED_RESERVATIONS;
    let answer = cell.apply(CommandBody::UnpinContainer { id })?;
    let vm = cell.fleet.containers_of(berth_model::EndpointId::SYSTEM).find(|vm| vm.id == id);
    let Some(demand) = vm.map(|vm| &vm.spec.demand).filter(|_| is_supported) else { return Ok(()) };
    cell.count("removals of pins");
    match demand.host.is_some() || demand.datastore.is_some() {
        true => Err(format!("reservation: {} is still pinned: {answer:?}", cell.name(id))),
        false => Ok(()),
    }
}
