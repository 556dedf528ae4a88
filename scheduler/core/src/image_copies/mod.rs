//! Decides which datastores need a copy of an image, and which copies are surplus.
//!
//! The image of a container VM that can fail over is kept readable:
//! - in its cluster, by three hosts or one more than the cluster may lose, in two fault domains;
//! - in each other cluster to which it may fail over, by one host.
//!
//! Only hosts that reach the disks of the VM count. A waiting VM also gets a copy on the host that
//! lacks nothing else to run it.
//!
//! Does not: copy or delete files. The leader's controller and the image garbage collection do.

use crate::fleet::Fleet;
use crate::placement::{Delta, Guides, PlacementQuery, scan};
use berth_model::availability::HaPolicy;
use berth_model::protection::ImageCopy;
use berth_model::{
    Admission, Bytes, Cluster, ClusterId, ContainerVm, Datastore, DatastoreId, Host, HostId,
    HostState, Image, ImageId, Timestamp, VmState,
};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

const READERS_MIN: usize = 3;
/// An unused image keeps this many copies, so that it survives the loss of one.
pub(crate) const COPIES_KEPT: usize = 2;
/// A copy leaves a tenth of its datastore free, or this much if that is less.
const SPACE_LEFT: Bytes = Bytes::gib(10);
/// Maximum number of waiting container VMs that one call tries, because each takes a scan of the hosts.
const SCANS_MAX: usize = 8;
/// A plan ends once it has this many copies.
const PLANNED_MAX: usize = 32;
/// Part of a node's error for a start without the image's files. It is the same in every release.
const FILES_MISSING: &str = "is missing; load the image again";

/// Returns the next copies to make, the most urgent first. Makes none of the images in `paused`, and avoids the
/// copies in `failed`. Calls with consecutive values of `turn` try all waiting container VMs.
pub fn missing(
    fleet: &Fleet,
    paused: &BTreeSet<ImageId>,
    failed: &BTreeSet<ImageCopy>,
    turn: usize,
) -> Vec<ImageCopy> {
    let mut plan = CopyPlan { fleet, failed, copies: Vec::new() };
    if !is_settled(fleet) {
        return plan.copies;
    }
    let (mut waiting, mut running) = (Vec::new(), BTreeMap::new());
    for vm in fleet.containers() {
        let Some(image) = fleet.image(vm.endpoint(), vm.spec.image) else { continue };
        if image.datastores.iter().any(|id| fleet.is_reached_by_all(*id))
            || paused.contains(&image.id)
        {
            continue;
        }
        let (demand, policy) = (&vm.spec.demand, HaPolicy::of(&vm.spec));
        if matches!(vm.state, VmState::Waiting { refused: Some(_), .. }) {
            waiting.push((vm, image));
        } else if let Some(host) = vm.state.charged().and_then(|(id, _)| fleet.host(id))
            && policy.fails_over
            && demand.host.is_none()
        {
            let is_kept = !policy.delta_is_expendable || demand.datastore.is_some();
            let volumes = demand.disks.iter().filter_map(|disk| disk.datastore);
            let disks: BTreeSet<_> = volumes.chain(vm.datastore.filter(|_| is_kept)).collect();
            let key = (image.id, vm.endpoint(), host.cluster, demand.cluster, disks);
            running.insert(key, (vm, image));
        }
    }
    let first = turn.wrapping_mul(SCANS_MAX) % waiting.len().max(1);
    waiting.rotate_left(first);
    for (vm, image) in waiting.into_iter().take(SCANS_MAX) {
        plan.add_for_waiting(vm, image);
    }
    let mut requirements = BTreeMap::new();
    for is_home in [true, false] {
        for ((_, _, home, _, disks), (vm, image)) in &running {
            let is_target = |it: &&Cluster| {
                (it.id == *home) == is_home
                    && it.drain.is_none()
                    && fleet.may_fail_over(vm, *home, it.id)
            };
            for cluster in fleet.clusters_of(vm.endpoint()).filter(is_target) {
                let required = match is_home {
                    true => *requirements
                        .entry(cluster.id)
                        .or_insert_with(|| required_at_home(fleet, cluster)),
                    false => (1, 1),
                };
                // Hosts in maintenance get a copy only if the others are too few.
                for counts_maintenance in [false, true] {
                    plan.add_readers(
                        image,
                        &Readers { cluster, required, disks, counts_maintenance },
                    );
                }
                if plan.copies.len() >= PLANNED_MAX {
                    return plan.copies;
                }
            }
        }
    }
    plan.copies
}

/// Returns the copies that unused images do not need. An image keeps two copies on different hosts,
/// one in each cluster that has one, and the one in its endpoint's image store.
pub fn surplus(fleet: &Fleet) -> BTreeSet<ImageCopy> {
    let images = fleet.images_of(berth_model::EndpointId::SYSTEM).filter(|image| {
        image.datastores.len() > COPIES_KEPT && is_settled(fleet) && !fleet.is_image_needed(image)
    });
    images.flat_map(|image| surplus_of(fleet, image)).collect()
}

fn surplus_of(fleet: &Fleet, image: &Image) -> Vec<ImageCopy> {
    let own = fleet.endpoint(image.meta.endpoint).and_then(|it| it.image_store);
    // A copy that no host reaches may be gone, so it replaces no other.
    let reached = image.datastores.iter().filter(|id| is_reached(fleet, **id));
    let mut stores = Vec::from_iter(reached.filter_map(|id| fleet.datastore(*id)));
    stores.sort_by_key(|it| {
        let is_in_service =
            fleet.hosts_at(it.id).any(|host| host.is_connected() && !host.maintenance);
        (it.maintenance || !is_in_service, Some(it.id) != own, Reverse(it.hosts.len()))
    });
    let (mut kept, mut hosts, mut clusters) = (0, BTreeSet::new(), BTreeSet::<ClusterId>::new());
    stores.retain(|store| {
        let is_needed = kept < COPIES_KEPT
            || hosts.len() < COPIES_KEPT
            || Some(store.id) == own
            || fleet.clusters_at(store.id).any(|id| !clusters.contains(&id));
        if is_needed {
            kept += 1;
            hosts.extend(store.hosts.iter().take(COPIES_KEPT).copied());
            clusters.extend(fleet.clusters_at(store.id));
        }
        !is_needed
    });
    stores.into_iter().map(|store| ImageCopy::of(image, store.id)).collect()
}

/// Returns each datastore that holds one of several copies of an image, and the last time at which it
/// may have lost some: it returned to the cell, or a start did not find the files of one.
pub fn doubts(fleet: &Fleet) -> BTreeMap<DatastoreId, Timestamp> {
    let images = fleet.images_of(berth_model::EndpointId::SYSTEM);
    let copied = images.filter(|it| it.datastores.len() > 1 && is_settled(fleet));
    let stores = BTreeSet::from_iter(copied.flat_map(|it| it.datastores.iter().copied()));
    let reached_since = |id| {
        let times = fleet.hosts_at(id).filter_map(|host| match host.state {
            HostState::Connected { since } => Some(since),
            HostState::Silent { .. } => None,
        });
        Some((id, times.min().filter(|_| !fleet.needs_scan(id))?))
    };
    let mut doubts = BTreeMap::from_iter(stores.into_iter().filter_map(reached_since));
    if doubts.is_empty() {
        return doubts;
    }
    for vm in fleet.containers() {
        let (exit, failed_at) = match &vm.state {
            VmState::Waiting { ended: Some(run), .. } => (&run.exit, run.finished_at),
            VmState::Exited { exit, finished_at, .. } => (exit, *finished_at),
            VmState::Waiting { ended: None, .. }
            | VmState::Pending { .. }
            | VmState::Created
            | VmState::Starting { .. }
            | VmState::Running { .. }
            | VmState::Removing { .. } => continue,
        };
        if exit.error.contains(FILES_MISSING) {
            let image = fleet.image(vm.endpoint(), vm.spec.image);
            for id in image.into_iter().flat_map(|it| &it.datastores) {
                doubts.entry(*id).and_modify(|time| *time = failed_at.max(*time));
            }
        }
    }
    doubts
}

/// Returns a datastore with the image that `is_leaving`, if no host could read the image without those datastores.
pub fn stranded_on(
    fleet: &Fleet,
    image: &Image,
    is_leaving: impl Fn(&DatastoreId) -> bool,
) -> Option<DatastoreId> {
    let stays = |id: &DatastoreId| !is_leaving(id) && fleet.hosts_at(*id).any(Host::is_connected);
    image
        .datastores
        .iter()
        .copied()
        .find(&is_leaving)
        .filter(|_| !image.datastores.iter().any(stays))
}

/// Whether the cell can record copies, and its records are not those of a backup.
fn is_settled(fleet: &Fleet) -> bool {
    fleet.has_safeguards() && fleet.roll_call().is_none()
}

fn is_reached(fleet: &Fleet, id: DatastoreId) -> bool {
    fleet.hosts_at(id).any(Host::is_connected) && !fleet.needs_scan(id)
}

/// The hosts of one cluster that could take over a container VM.
struct Readers<'a> {
    cluster: &'a Cluster,
    /// The numbers of hosts and of fault domains that must be able to read the image.
    required: (usize, usize),
    /// The datastores that such a host must reach.
    disks: &'a BTreeSet<DatastoreId>,
    counts_maintenance: bool,
}

impl Readers<'_> {
    fn includes(&self, host: &Host) -> bool {
        host.cluster == self.cluster.id
            && host.is_connected()
            && (self.counts_maintenance || !host.maintenance)
            && self.disks.iter().all(|id| host.facts.datastores.contains_key(id))
    }
}

fn required_at_home(fleet: &Fleet, cluster: &Cluster) -> (usize, usize) {
    let failures = match cluster.policy.admission {
        Admission::HostFailures { count } | Admission::Slots { failures: count, .. } => count,
        Admission::Off
        | Admission::Percentage { .. }
        | Admission::FailoverHosts { .. }
        | Admission::DomainFailure { .. } => 1,
    };
    let domains = BTreeSet::from_iter(fleet.hosts_of(cluster.id).map(|it| domain_of(cluster, it)));
    (READERS_MIN.max(usize::from(failures) + 1), domains.len().min(2))
}

/// The host's fault domain at the level whose loss the cluster tolerates, or else the innermost.
fn domain_of<'a>(cluster: &Cluster, host: &'a Host) -> &'a [(String, String)] {
    let (path, level) = (&host.facts.supply.domain, cluster.policy.admission.failure_domain());
    let end = path.iter().position(|(name, _)| Some(name.as_str()) == level);
    &path[..end.map_or(path.len(), |end| end + 1)]
}

struct CopyPlan<'a> {
    fleet: &'a Fleet,
    failed: &'a BTreeSet<ImageCopy>,
    copies: Vec<ImageCopy>,
}

impl<'a> CopyPlan<'a> {
    fn add_for_waiting(&mut self, vm: &ContainerVm, image: &Image) {
        let query = PlacementQuery { image: None, ..PlacementQuery::of_container(self.fleet, vm) };
        let is_reader = |host: &Host| self.stores(image).any(|it| it.hosts.contains(&host.id));
        let accepts = |id| {
            self.fleet.host(id).is_some_and(|it| is_reader(it) || self.target(it, image).is_some())
        };
        let place = match self.fleet.has_unused_delta(vm) {
            true => {
                let query = PlacementQuery { delta: Delta::Anywhere, ..query };
                scan::decide_among(
                    &self.fleet.without_delta(vm),
                    &Guides::default(),
                    &query,
                    accepts,
                )
            }
            false => scan::decide_among(self.fleet, &Guides::default(), &query, accepts),
        };
        let host = place.and_then(|it| self.fleet.host(it.host)).filter(|it| !is_reader(it));
        if let Some(to) = host.and_then(|host| self.target(host, image)) {
            self.add(image, to.id);
        }
    }

    fn add_readers(&mut self, image: &Image, readers: &Readers<'_>) {
        let (fleet, cluster) = (self.fleet, readers.cluster.id);
        let (hosts_min, domains_min) = readers.required;
        while !fleet.is_any_shared_by(cluster, |id| self.stores(image).any(|it| it.id == *id)) {
            let open = self.stores(image).filter(|it| !it.maintenance);
            let found = open.flat_map(|it| fleet.hosts_at(it.id)).filter(|it| readers.includes(it));
            let (hosts, domains): (BTreeSet<HostId>, BTreeSet<_>) =
                found.map(|it| (it.id, domain_of(readers.cluster, it))).unzip();
            if hosts.len() >= hosts_min && domains.len() >= domains_min {
                return;
            }
            let candidates = fleet.hosts_of(cluster).filter_map(|host| {
                let is_apart = !domains.contains(domain_of(readers.cluster, host));
                let helps = is_apart || hosts.len() < hosts_min && !hosts.contains(&host.id);
                let to = (helps && readers.includes(host)).then(|| self.target(host, image))??;
                Some((is_apart, to.hosts.len(), to.free, to.id))
            });
            if !candidates.max().is_some_and(|(.., to)| self.add(image, to)) {
                return;
            }
        }
    }

    /// Returns false if no host reaches a copy to make it from.
    fn add(&mut self, image: &Image, to: DatastoreId) -> bool {
        let has_source = image.datastores.iter().any(|id| is_reached(self.fleet, *id));
        self.copies.extend(has_source.then(|| ImageCopy::of(image, to)));
        has_source
    }

    /// The datastores that have the image, or will have it.
    fn stores(&self, image: &Image) -> impl Iterator<Item = &'a Datastore> {
        let planned = self.copies.iter().filter(|it| **it == ImageCopy::of(image, it.datastore));
        let ids = image.datastores.iter().copied().chain(planned.map(|it| it.datastore));
        ids.filter_map(|id| self.fleet.datastore(id))
    }

    /// Returns the host's most widely shared datastore that suits a new copy.
    fn target(&self, host: &Host, image: &Image) -> Option<&'a Datastore> {
        let stores = host.facts.datastores.keys().filter_map(|id| self.fleet.datastore(*id));
        let suits = |it: &&Datastore| {
            // A copy consists of the layers and the base disk.
            let needed = image.size.0.saturating_mul(2) + SPACE_LEFT.0.min(it.capacity.0 / 10);
            it.free.0 >= needed
                && !it.maintenance
                && self.fleet.makes_disks(host, it.id)
                && !self.failed.contains(&ImageCopy::of(image, it.id))
                && !self.stores(image).any(|with_image| with_image.id == it.id)
        };
        stores.filter(suits).max_by_key(|it| (it.hosts.len(), it.free))
    }
}

#[cfg(test)]
mod tests;
