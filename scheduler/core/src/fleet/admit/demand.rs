//! Validates demands, independently of any placement.

use super::Disks;
use crate::fleet::Fleet;
use berth_model::{Bytes, Demand, MilliCpus, NumaNodes, Placement, Rejection, Shares};
use std::collections::BTreeSet;

/// Maximum number of labels, networks or countable resources in one demand. Each list is limited
/// separately.
const NAMED_MAX: usize = 64;

impl Fleet {
    /// Rejects a demand that has out-of-range values or refers to a missing cluster, host or
    /// datastore.
    pub(in super::super) fn check_demand(&self, demand: &Demand) -> Result<(), Rejection> {
        check_sizes(demand)?;
        check_named(demand)?;
        if let Some(cluster) = demand.cluster.filter(|id| !self.clusters.contains_key(id)) {
            return Err(Rejection::NoSuchCluster(cluster.to_string()));
        }
        if demand.host.is_some_and(|id| !self.hosts.contains_key(&id)) {
            return Err(Rejection::NoSuchHost);
        }
        let pinned = demand.disks.iter().filter_map(|disk| disk.datastore);
        let mut pinned = demand.datastore.into_iter().chain(pinned);
        match pinned.find(|id| !self.datastores.contains_key(id)) {
            Some(datastore) => Err(Rejection::NoSuchDatastore(datastore)),
            None => Ok(()),
        }
    }
}

/// Checks that a placement has exactly one datastore for each disk of the demand, and NUMA nodes
/// only if the demand asks for them.
pub(in super::super) fn check_shape(demand: &Demand, place: &Placement) -> Result<(), Rejection> {
    if place.delta.is_some() != (demand.disk > Bytes::ZERO) {
        return Err(invalid(
            "place",
            "delta",
            "must name a datastore for the delta disk if there is one",
        ));
    }
    if place.disks.len() != demand.disks.len() {
        let got = place.disks.len().to_string();
        return Err(invalid("place", &got, "must name one datastore for each disk of the demand"));
    }
    if demand.numa.is_none() && place.numa != NumaNodes::NONE {
        return Err(invalid(
            "place",
            "numa",
            "NUMA nodes are allowed only for a demand with NUMA binding",
        ));
    }
    Ok(())
}

impl<'a> Disks<'a> {
    pub fn of(place: &'a Placement) -> Self {
        Disks::At(&place.disks)
    }
}

fn check_sizes(demand: &Demand) -> Result<(), Rejection> {
    if demand.cpu == MilliCpus::ZERO {
        return Err(invalid("cpu demand", "0", "must be greater than zero"));
    }
    if demand.memory == Bytes::ZERO && demand.machine_memory.is_none() {
        return Err(invalid("memory demand", "0", "must be greater than zero"));
    }
    if demand
        .machine_memory
        .is_some_and(|vm_memory| vm_memory < demand.memory || vm_memory == Bytes::ZERO)
    {
        let rule = "must be greater than zero and at least the container's memory";
        return Err(invalid("VM memory size", &demand.memory_class().to_string(), rule));
    }
    if demand.memory_reservation > demand.memory_class() {
        let value = demand.memory_reservation.to_string();
        let rule =
            format!("must be at most the container VM's memory of {}", demand.memory_class());
        return Err(invalid("memory reservation", &value, &rule));
    }
    if demand.numa.is_some_and(|width| !(1..=2).contains(&width)) {
        let value = demand.numa.unwrap_or_default().to_string();
        return Err(invalid("NUMA width", &value, "1 or 2"));
    }
    if demand.priority.unsigned_abs() > Demand::PRIORITY_MAX.unsigned_abs() {
        return Err(invalid("priority", &demand.priority.to_string(), "-1000 to 1000"));
    }
    let Shares { cpu, memory } = demand.shares;
    for (what, share) in [("cpu shares", cpu), ("memory shares", memory)] {
        if share.is_some_and(|share| !(1..=10_000).contains(&share)) {
            let value = share.unwrap_or_default().to_string();
            return Err(invalid(what, &value, "1 to 10000"));
        }
    }
    Ok(())
}

fn check_named(demand: &Demand) -> Result<(), Rejection> {
    if demand.disks.len() > Demand::DISKS_MAX {
        let rule = format!("at most {} are allowed", Demand::DISKS_MAX);
        return Err(invalid("number of disks", &demand.disks.len().to_string(), &rule));
    }
    let mut names = BTreeSet::new();
    for disk in &demand.disks {
        if disk.name.is_empty() || disk.name.len() > 255 || !names.insert(&disk.name) {
            return Err(invalid("disk name", &disk.name, "must be 1 to 255 characters and unique"));
        }
        if disk.size == Bytes::ZERO {
            return Err(invalid("disk size", "0", "must be greater than zero"));
        }
    }
    let labels = demand.disks.iter().map(|disk| disk.labels.len());
    let counts = [
        demand.resources.len(),
        demand.networks.len(),
        demand.host_labels.len(),
        demand.datastore_labels.len(),
    ];
    if let Some(count) = labels.chain(counts).max().filter(|count| *count > NAMED_MAX) {
        let rule =
            format!("at most {NAMED_MAX} each of labels, networks and resources are allowed");
        return Err(invalid("demand", &count.to_string(), &rule));
    }
    match demand.resources.iter().find(|(name, amount)| name.is_empty() || **amount == 0) {
        Some((name, _)) => {
            Err(invalid("resource demand", name, "needs a name and an amount greater than zero"))
        }
        None => Ok(()),
    }
}

pub(in super::super) fn invalid(what: &str, value: &str, rule: &str) -> Rejection {
    Rejection::Invalid {
        what: what.to_owned(),
        value: value.chars().take(80).collect(),
        rule: rule.to_owned(),
    }
}
