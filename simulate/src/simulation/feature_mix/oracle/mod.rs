//! An independent model of which hosts admit a container VM, written from docs/placement.md.
//!
//! It reads only the fleet's stored records and counts by brute force. It shares no code with the
//! filters, the planner or the placement index.

mod admission;
mod rules;
pub mod services;

use berth_model::{
    Bytes, ClusterId, ContainerId, ContainerVm, Datastore, DatastoreId, Demand, EndpointId, Epoch,
    Host, HostId, HostState, NumaNodes, Permille, Resources, Victim,
};
use berth_scheduler_core::fleet::Fleet;
use std::collections::BTreeMap;

/// Whether a host admits a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    Yes,
    /// The host refuses the request, for this reason.
    No(&'static str),
    /// The oracle cannot decide whether the host admits the request, so the production code may
    /// accept or refuse it.
    Either,
}

impl Verdict {
    fn require(condition: bool, reason: &'static str) -> Verdict {
        if condition { Verdict::Yes } else { Verdict::No(reason) }
    }

    fn and(self, next: impl FnOnce() -> Verdict) -> Verdict {
        match self {
            Verdict::Yes => next(),
            Verdict::No(_) => self,
            Verdict::Either => match next() {
                no @ Verdict::No(_) => no,
                Verdict::Yes | Verdict::Either => Verdict::Either,
            },
        }
    }
}

/// A container VM or reservation that is allocated on a host.
#[derive(Clone)]
struct Occupant<'a> {
    id: Victim,
    endpoint: EndpointId,
    labels: &'a BTreeMap<String, String>,
    demand: &'a Demand,
    host: &'a Host,
    charge: Resources,
    numa: NumaNodes,
    datastores: Vec<DatastoreId>,
    /// Whether this allocation counts against its endpoint's quota. False for the capacity that a
    /// migration reserves on its target host.
    counts_for_quota: bool,
}

/// A request to start or move a container VM.
#[derive(Clone)]
pub struct Request<'a> {
    pub id: ContainerId,
    pub endpoint: EndpointId,
    pub labels: &'a BTreeMap<String, String>,
    pub demand: &'a Demand,
    /// The cluster that the VM is pinned to. An operator's move overrides the pin.
    pub cluster: Option<ClusterId>,
    /// The datastores that the VM's host must reach.
    pub datastores: Vec<DatastoreId>,
    /// The subset of `datastores` that already holds the VM's data.
    pub data: Vec<DatastoreId>,
    /// The cluster of the failed host, if the VM is failing over.
    pub lost_in: Option<ClusterId>,
    pub is_admitted: bool,
    /// The endpoint's usage still includes the request.
    pub holds_quota: bool,
}

#[derive(Clone)]
pub struct Oracle<'a> {
    fleet: &'a Fleet,
    occupants: Vec<Occupant<'a>>,
}

impl<'a> Oracle<'a> {
    pub fn new(fleet: &'a Fleet) -> Oracle<'a> {
        let vms = fleet.containers().filter_map(|vm| {
            let (host, charge) = vm.state.charged()?;
            Some(Occupant {
                id: Victim::ContainerVm(vm.id),
                endpoint: vm.endpoint(),
                labels: vm.labels(),
                demand: &vm.spec.demand,
                host: fleet.host(host)?,
                charge,
                numa: vm.numa,
                datastores: volumes(vm).chain(vm.datastore).collect(),
                counts_for_quota: true,
            })
        });
        let reservations = fleet.reservations().filter_map(|held| {
            Some(Occupant {
                id: Victim::Reservation(held.id),
                endpoint: held.meta.endpoint,
                labels: &held.wish.labels,
                demand: &held.wish.demand,
                host: fleet.host(held.place.host)?,
                charge: held.charge,
                numa: held.place.numa,
                datastores: held.place.delta.into_iter().chain(held.place.disks.clone()).collect(),
                counts_for_quota: !held.is_for_migration(),
            })
        });
        Oracle { fleet, occupants: vms.chain(reservations).collect() }
    }

    pub fn without(&self, ids: &[Victim]) -> Oracle<'a> {
        let mut rest = self.clone();
        rest.occupants.retain(|occupant| !ids.contains(&occupant.id));
        rest
    }

    /// Returns a copy of the oracle with the request allocated on `host`. The choice of NUMA nodes
    /// is not modelled.
    pub fn with(&self, request: &Request<'a>, host: &'a Host) -> Oracle<'a> {
        let mut more = self.clone();
        more.occupants.push(Occupant {
            id: Victim::ContainerVm(request.id),
            endpoint: request.endpoint,
            labels: request.labels,
            demand: request.demand,
            host,
            charge: request.demand.charge(host.facts.vm_overhead),
            numa: NumaNodes::NONE,
            datastores: request.datastores.clone(),
            counts_for_quota: true,
        });
        more
    }

    /// Returns the request for a container VM whose disks stay on their current datastores.
    pub fn request(&self, vm: &'a ContainerVm) -> Request<'a> {
        let mut mounted = vm.spec.mounted().into_keys().filter_map(|id| self.fleet.volume(id));
        // A job can write to a volume that was never mounted.
        let has_data = mounted.any(|volume| volume.epoch > Epoch(0) || volume.job.is_some());
        let delta = vm.datastore.filter(|_| !self.has_empty_delta(vm));
        Request {
            id: vm.id,
            endpoint: vm.endpoint(),
            labels: vm.labels(),
            demand: &vm.spec.demand,
            cluster: vm.spec.demand.cluster,
            datastores: volumes(vm).chain(vm.datastore).collect(),
            data: volumes(vm).filter(|_| has_data).chain(delta).collect(),
            is_admitted: self.fleet.is_admitted(vm),
            holds_quota: vm.extension.quota_claim().is_some(),
            lost_in: self.fleet.casualty(vm.id).map(|(incident, _)| incident.cluster),
        }
    }

    /// Returns whether the VM's delta disk is unused: it is new, or replaces a lost disk.
    pub fn has_empty_delta(&self, vm: &ContainerVm) -> bool {
        let loss = self.fleet.casualty(vm.id);
        vm.epoch == Epoch(0) || loss.is_some_and(|(_, it)| it.fresh_delta && it.epoch == vm.epoch)
    }

    /// Decides whether the request may start on the host.
    pub fn starts(&self, request: &Request<'a>, host: &'a Host) -> Verdict {
        self.fits(request, host)
            .and(|| Verdict::require(self.allows_cluster(request, host.cluster), "its clusters"))
            .and(|| Verdict::require(self.broken_rules(request, host).is_empty(), "a rule"))
            .and(|| self.quota(request, host))
            .and(|| self.admission(request, host))
    }

    /// Decides whether the request's VM may migrate from `from` to `to`. The caller must first
    /// remove the VM's allocation from the oracle, with `without`.
    pub fn moves(&self, request: &Request<'a>, from: &'a Host, to: &'a Host) -> Verdict {
        let stays = from.cluster == to.cluster;
        let is_allowed = stays || self.allows_cluster(request, to.cluster);
        let request = &Request { is_admitted: from.maintenance, ..request.clone() };
        self.fits(request, to)
            .and(|| Verdict::require(is_allowed, "its clusters"))
            .and(|| self.rules_for_move(request, from, to))
            .and(|| {
                match stays
                    && (is_available(from)
                        || self.fleet.feature_level() >= berth_model::FeatureLevel::SAFEGUARDS)
                {
                    true => Verdict::Yes,
                    false => self.percentage(request, to),
                }
            })
    }

    /// Runs the host admission checks that VM starts and migrations have in common.
    pub fn fits(&self, request: &Request<'a>, host: &Host) -> Verdict {
        let is_last_resort = request.is_admitted && !self.is_open(host);
        let state = if is_last_resort {
            Verdict::Either
        } else {
            Verdict::require(self.is_open(host), "the host's state")
        };
        state.and(|| self.has_room(request, host))
    }

    /// Whether the host has room, and the request's own rules allow it. No reserve or quota counts.
    pub fn could_run(&self, request: &Request<'a>, host: &'a Host) -> bool {
        self.has_room(request, host) == Verdict::Yes
            && self.allows_cluster(request, host.cluster)
            && self.broken_rules(request, host).is_empty()
    }

    fn has_room(&self, request: &Request<'a>, host: &Host) -> Verdict {
        let reaches = |id: &DatastoreId| host.facts.datastores.contains_key(id);
        Verdict::require(is_available(host), "the host's state")
            .and(|| Verdict::require(matches_pins_and_labels(request, host), "its pins or labels"))
            .and(|| self.capacity(request.demand, host))
            .and(|| Verdict::require(request.datastores.iter().all(reaches), "its disks"))
    }

    /// Decides whether the datastore accepts a new delta disk for the request.
    pub fn takes_delta(&self, request: &Request<'a>, datastore: &Datastore) -> Verdict {
        let mut policies = datastore.hosts.iter().filter_map(|id| {
            self.fleet.cluster(self.fleet.host(*id)?.cluster).map(|cluster| &cluster.policy)
        });
        assert!(policies.all(|it| it.disk_overcommit >= Permille(1000) && it.disk_reserve.0 == 0));
        let has_room = datastore.free > Bytes::ZERO
            && datastore.charged + request.demand.disk <= datastore.capacity;
        let orphaned_disks = self.fleet.hosts().flat_map(|host| self.fleet.leftovers_on(host.id));
        let is_clear = !{ orphaned_disks }.any(|left| left == (request.id, datastore.id));
        let is_pin = request.demand.datastore.is_none_or(|pinned| pinned == datastore.id);
        Verdict::require(has_room && is_clear && is_pin && !datastore.maintenance, "no disk space")
            .and(|| self.rules_for_disk(request, datastore))
    }

    /// Returns the container VMs and reservations on the host whose priority is lower than the
    /// request's.
    pub fn lower_priority(&self, request: &Request<'a>, host: HostId) -> Vec<Victim> {
        let lower = self.on(host).filter(|it| it.demand.priority < request.demand.priority);
        lower.map(|occupant| occupant.id).collect()
    }

    /// Returns whether the request's endpoint allows the cluster and, for a failover, whether the
    /// failover policy does too.
    pub fn allows_cluster(&self, request: &Request<'a>, cluster: ClusterId) -> bool {
        let own = self.fleet.endpoint(request.endpoint).map(|endpoint| &endpoint.policy.clusters);
        let home = request.lost_in.filter(|home| *home != cluster);
        let failover = home.and_then(|id| self.fleet.cluster(id)?.failover_clusters.as_ref());
        own.is_none_or(|own| own.is_empty() || own.contains(&cluster))
            && failover.is_none_or(|allowed| allowed.contains(&cluster))
    }

    fn capacity(&self, demand: &Demand, host: &Host) -> Verdict {
        let (needed, supply) = (demand.charge(host.facts.vm_overhead), &host.facts.supply);
        let reserved: Bytes = self.on(host.id).map(|it| it.demand.memory_reservation).sum();
        let reservable = self.limit(host, host.facts.capacity).memory;
        let has_resource = |(name, count): (&String, &u64)| {
            let held: u64 = self.on(host.id).filter_map(|it| it.demand.resources.get(name)).sum();
            held + count <= supply.resources.get(name).copied().unwrap_or(0)
        };
        let has_numa = demand.numa.is_none_or(|width| {
            let fitting = supply.numa.iter().enumerate().filter(|(position, node)| {
                let bound = self.on(host.id).filter(|it| it.numa.0 >> position & 1 == 1);
                let shares = bound.map(|it| share(it.charge, it.numa.count().into()));
                covers(self.limit(host, node.capacity), sum(shares) + share(needed, width.into()))
            });
            fitting.count() >= usize::from(width)
        });
        let has_room = covers(self.limit(host, host.facts.capacity), self.load(host.id) + needed)
            && (demand.memory_reservation == Bytes::ZERO
                || reserved + demand.memory_reservation <= reservable);
        Verdict::require(
            has_room && has_numa && demand.resources.iter().all(has_resource),
            CAPACITY,
        )
    }

    pub fn quota(&self, request: &Request<'a>, host: &Host) -> Verdict {
        let Some(endpoint) = self.fleet.endpoint(request.endpoint) else { return Verdict::Yes };
        let own = self.occupants.iter().filter(|it| it.endpoint == endpoint.id);
        let claims =
            self.fleet.containers_of(endpoint.id).filter_map(|vm| vm.extension.quota_claim());
        let used = sum(own.filter(|it| it.counts_for_quota).map(|it| it.charge))
            + sum(claims)
            + request.demand.charge(host.facts.vm_overhead);
        let fits = endpoint.quota.cpu.is_none_or(|limit| used.cpu <= limit)
            && endpoint.quota.memory.is_none_or(|limit| used.memory <= limit);
        Verdict::require(fits || request.holds_quota, "its quota")
    }

    /// Returns the allocatable resources: `capacity × overcommit × (1 − reserve)`.
    fn limit(&self, host: &Host, capacity: Resources) -> Resources {
        let Some(cluster) = self.fleet.cluster(host.cluster) else { return capacity };
        let (policy, rest) = (&cluster.policy, |reserve: Permille| Permille(1000 - reserve.0));
        let memory = capacity.memory.permille(rest(policy.memory_reserve));
        Resources {
            cpu: capacity.cpu.permille(rest(policy.cpu_reserve)).permille(policy.cpu_overcommit),
            memory: memory.permille(policy.memory_overcommit),
        }
    }

    fn load(&self, host: HostId) -> Resources {
        sum(self.on(host).map(|occupant| occupant.charge))
    }

    fn on(&self, host: HostId) -> impl Iterator<Item = &Occupant<'a>> {
        self.occupants.iter().filter(move |occupant| occupant.host.id == host)
    }
}

/// The refusal reason for a lack of capacity, which preemption could resolve.
pub const CAPACITY: &str = "capacity";

pub fn is_connected(host: &Host) -> bool {
    matches!(host.state, HostState::Connected { .. })
}

fn is_available(host: &Host) -> bool {
    is_connected(host) && !host.maintenance
}

fn matches_pins_and_labels(request: &Request<'_>, host: &Host) -> bool {
    let has_label = |(name, value): (&String, &String)| host.facts.labels.get(name) == Some(value);
    request.demand.host.is_none_or(|pinned| pinned == host.id)
        && request.cluster.is_none_or(|pinned| pinned == host.cluster)
        && request.demand.host_labels.iter().all(has_label)
}

/// Returns the datastores of the VM's disk volumes.
pub fn volumes(vm: &ContainerVm) -> impl Iterator<Item = DatastoreId> {
    vm.spec.demand.disks.iter().filter_map(|disk| disk.datastore)
}

fn covers(limit: Resources, load: Resources) -> bool {
    load.cpu <= limit.cpu && load.memory <= limit.memory
}

fn sum(parts: impl Iterator<Item = Resources>) -> Resources {
    parts.fold(Resources::default(), |sum, part| sum + part)
}

fn share(mut total: Resources, parts: u64) -> Resources {
    (total.cpu.0, total.memory.0) = (total.cpu.0.div_ceil(parts), total.memory.0.div_ceil(parts));
    total
}
