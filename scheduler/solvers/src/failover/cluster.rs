//! The inputs of restart planning: hosts, VMs, classes and anti-affinity groups.
//!
//! Guarantees: a host's free capacity always equals its limit minus the demands of its VMs. The
//! capacity tree, restart orders and group counts are consistent after every change. Every change
//! is undone exactly by its inverse.
//!
//! Does not: cache plans (see `plan_cache`), or reject a placement that does not fit. Placements
//! are decided elsewhere, and an overfull host simply has no free capacity.

use std::cmp::Reverse;

use super::capacity::{CapacityTree, CpuMemory};
use super::group::{Allowed, AntiAffinityGroup, Scope};
use super::ring::{Ring, RingEntry};
use super::{Handle, Slot};

/// Value of `Vm::class` for a VM that may restart on any host.
pub const ANY_HOST: u32 = u32::MAX;

/// The properties of a host that matter for restart planning.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Host {
    /// Total resources available to container VMs: capacity times overcommit, minus reserves.
    pub limit: CpuMemory,
    /// Whether the host accepts restarted VMs, because it is available and not drained.
    pub receives: bool,
    /// Whether the cluster must tolerate the failure of this host.
    pub counted: bool,
    /// Whether the search for a restart host tries this host before ordinary hosts. Fixed for the
    /// life of a [`Cluster`].
    pub standby: bool,
}

/// The properties of a VM that matter for restart planning.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Vm {
    pub demand: CpuMemory,
    /// VMs with a higher priority restart first.
    pub priority: i16,
    /// Uniform 64-bit hash of the VM's id. It selects the position in the ring of hosts where the
    /// search for a restart host starts.
    pub hash: u64,
    /// The set of hosts that the VM may use: a class from [`Cluster::set_class`], or [`ANY_HOST`].
    pub class: u32,
    /// The VM's anti-affinity groups, without duplicates. Each must be defined by
    /// [`Cluster::set_group`].
    pub groups: Box<[u32]>,
}

/// A VM with its placement.
#[derive(Clone, Debug)]
pub(super) struct PlacedVm {
    pub(super) vm: Vm,
    /// Position of the VM's current host in the shuffled ring of hosts that restarts search.
    pub(super) home: u32,
    pub(super) entry: RingEntry,
    /// Serial number that distinguishes this VM from an identical earlier VM with the same handle.
    pub(super) serial: u32,
}

#[derive(Clone, Debug)]
struct HostState {
    host: Host,
    charged: CpuMemory,
    /// The host's VMs, sorted in restart order.
    vms: Vec<RestartRank>,
    /// Number of this host's VMs that belong to an anti-affinity group.
    grouped: u32,
}

/// The state from which restart plans are computed.
#[derive(Clone, Debug)]
pub struct Cluster {
    pub(super) ring: Ring,
    pub(super) capacity_tree: CapacityTree,
    hosts: Vec<HostState>,
    vms: Vec<Option<PlacedVm>>,
    last_serial: u32,
    classes: Vec<Option<Allowed>>,
    scopes: Vec<Option<Scope>>,
    groups: Vec<Option<AntiAffinityGroup>>,
}

/// Sort key for the order in which VMs restart, smallest first. The fields compare in sequence:
/// priority, then size (first fit wastes least when large VMs go first), then hash and handle to
/// break ties.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct RestartRank {
    priority: Reverse<i16>,
    memory: Reverse<u64>,
    cpu: Reverse<u64>,
    hash: u64,
    pub(super) vm: Handle,
}

impl RestartRank {
    fn of(vm: Handle, placed: &Vm) -> Self {
        let CpuMemory { cpu, memory } = placed.demand;
        Self {
            priority: Reverse(placed.priority),
            memory: Reverse(memory),
            cpu: Reverse(cpu),
            hash: placed.hash,
            vm,
        }
    }

    pub(super) fn demand(&self) -> CpuMemory {
        CpuMemory { cpu: self.cpu.0, memory: self.memory.0 }
    }
}

impl Cluster {
    /// Creates a cluster without VMs from `hosts`, indexed by slot. Adding or removing a host
    /// requires a new cluster, because the number of hosts determines where each VM's search for a
    /// restart host starts.
    #[must_use]
    pub fn new(hosts: &[Host]) -> Self {
        let standby: Vec<bool> = hosts.iter().map(|host| host.standby).collect();
        let ring = Ring::new(&standby);
        let mut cluster = Self {
            capacity_tree: CapacityTree::new(hosts.len()),
            hosts: (0..ring.len())
                .map(|position| HostState {
                    host: hosts[ring.slot(position) as usize],
                    charged: CpuMemory::NONE,
                    vms: Vec::new(),
                    grouped: 0,
                })
                .collect(),
            ring,
            vms: Vec::new(),
            last_serial: 0,
            classes: Vec::new(),
            scopes: Vec::new(),
            groups: Vec::new(),
        };
        for position in 0..cluster.ring.len() {
            cluster.refresh(position);
        }
        cluster
    }

    /// Defines a set of allowed hosts, with the id `class`. VMs with that `Vm::class` may restart
    /// only on these hosts. The ids must be small integers.
    pub fn set_class(&mut self, class: u32, allowed: impl Fn(Slot) -> bool) {
        let allowed = Allowed::new(self.ring.len(), |position| allowed(self.ring.slot(position)));
        put(&mut self.classes, class, allowed);
    }

    /// Defines an anti-affinity scope by mapping each host to a bucket, such as its rack. A host
    /// without a bucket accepts no member of a group in this scope. Scope ids must be small
    /// integers. Set each scope once, before any group uses it.
    ///
    /// # Panics
    /// If the scope is already set.
    pub fn set_scope(&mut self, scope: u32, bucket: impl Fn(Slot) -> Option<u32>) {
        assert!(at(&self.scopes, scope).is_none(), "scope {scope} is set already");
        let buckets = (0..self.ring.len()).map(|position| bucket(self.ring.slot(position)));
        put(&mut self.scopes, scope, Scope::new(buckets.collect()));
    }

    /// Allows at most `limit` members of a group in one bucket of `scope`. Group ids must be small
    /// integers. Set a group before placing its first member. Setting it again changes only the
    /// limit.
    ///
    /// # Panics
    /// If the scope is not set, or the group already has a different scope.
    pub fn set_group(&mut self, group: u32, scope: u32, limit: u32) {
        assert!(at(&self.scopes, scope).is_some(), "scope {scope} is not set");
        match self.groups.get_mut(group as usize).and_then(Option::as_mut) {
            Some(existing) => {
                assert_eq!(existing.scope, scope, "group {group} has another scope");
                existing.limit = limit;
            }
            None => put(&mut self.groups, group, AntiAffinityGroup::new(scope, limit)),
        }
    }

    /// Whether the anti-affinity group has been defined.
    #[must_use]
    pub fn has_group(&self, group: u32) -> bool {
        at(&self.groups, group).is_some()
    }

    pub fn set_host(&mut self, slot: Slot, host: Host) {
        let position = self.ring.position(slot);
        let state = &mut self.hosts[position as usize];
        assert_eq!(
            state.host.standby, host.standby,
            "the standby flag of host {slot} cannot change"
        );
        state.host = host;
        self.refresh(position);
    }

    /// Records that a VM runs on a host.
    ///
    /// # Panics
    /// If the handle is in use, or the VM refers to an undefined class or group.
    pub fn place(&mut self, handle: Handle, vm: Vm, slot: Slot) {
        assert!(self.placed(handle).is_none(), "handle {handle} is in use");
        let class_is_set = vm.class == ANY_HOST || at(&self.classes, vm.class).is_some();
        assert!(class_is_set, "class {} is not set", vm.class);
        let home = self.ring.position(slot);
        for group in &vm.groups {
            let bucket = self.bucket(*group, home);
            if let Some(group) = self.groups[*group as usize].as_mut() {
                group.add_member(handle, vm.class, bucket);
            }
        }
        let entry = self.ring.entry(vm.hash);
        let rank = RestartRank::of(handle, &vm);
        let grouped = u32::from(!vm.groups.is_empty());
        self.last_serial = self.last_serial.wrapping_add(1);
        put(&mut self.vms, handle, PlacedVm { vm, home, entry, serial: self.last_serial });
        let at = self.insertion_point(home, rank);
        let state = &mut self.hosts[home as usize];
        state.vms.insert(at, rank);
        state.charged = state.charged.plus(rank.demand());
        state.grouped += grouped;
        self.refresh(home);
    }

    /// Removes a VM and returns it with its host. Returns `None` if the handle is not in use.
    pub fn remove(&mut self, handle: Handle) -> Option<(Vm, Slot)> {
        let rank = RestartRank::of(handle, &self.placed(handle)?.vm);
        let home = self.placed(handle)?.home;
        let at = self.insertion_point(home, rank);
        let PlacedVm { vm, .. } = self.vms.get_mut(handle as usize)?.take()?;
        let state = &mut self.hosts[home as usize];
        state.vms.remove(at);
        state.charged = state.charged.less(vm.demand);
        state.grouped -= u32::from(!vm.groups.is_empty());
        self.refresh(home);
        for group in &vm.groups {
            let bucket = self.bucket(*group, home);
            if let Some(group) = self.groups[*group as usize].as_mut() {
                group.remove_member(handle, vm.class, bucket);
            }
        }
        Some((vm, self.ring.slot(home)))
    }

    /// Returns the number of hosts.
    #[must_use]
    pub fn hosts(&self) -> u32 {
        self.ring.len()
    }

    #[must_use]
    pub fn host(&self, slot: Slot) -> Host {
        self.hosts[self.ring.position(slot) as usize].host
    }

    pub(super) fn placed(&self, handle: Handle) -> Option<&PlacedVm> {
        at(&self.vms, handle)
    }

    /// Returns the VM for `handle`. Panics if the VM is not placed.
    pub(super) fn expect_placed(&self, handle: Handle) -> &PlacedVm {
        self.placed(handle).expect("plans and orders name only placed VMs")
    }

    pub(super) fn counted(&self, position: u32) -> bool {
        self.hosts[position as usize].host.counted
    }

    /// Returns a host's free capacity for restarts, or `None` if the host accepts no restarts.
    pub(super) fn free(&self, position: u32) -> Option<CpuMemory> {
        let state = &self.hosts[position as usize];
        state.host.receives.then(|| state.host.limit.less(state.charged))
    }

    pub(super) fn allowed(&self, class: u32) -> Option<&Allowed> {
        at(&self.classes, class)
    }

    pub(super) fn group(&self, group: u32) -> &AntiAffinityGroup {
        at(&self.groups, group).expect("VMs name only groups that are set")
    }

    pub(super) fn group_mut(&mut self, group: u32) -> &mut AntiAffinityGroup {
        self.groups[group as usize].as_mut().expect("the group is set")
    }

    pub(super) fn scope(&self, group: u32) -> &Scope {
        at(&self.scopes, self.group(group).scope).expect("groups name only scopes that are set")
    }

    pub(super) fn bucket(&self, group: u32, position: u32) -> Option<u32> {
        self.scope(group).bucket(position)
    }

    /// Returns the VMs of one host, in restart order.
    pub(super) fn vms_of(&self, position: u32) -> &[RestartRank] {
        &self.hosts[position as usize].vms
    }

    /// Returns whether any VM on the host belongs to an anti-affinity group.
    pub(super) fn grouped(&self, position: u32) -> bool {
        self.hosts[position as usize].grouped > 0
    }

    /// Returns the VMs of all `lost` hosts, merged in restart order.
    pub(super) fn restart_order(&self, lost: &[u32]) -> Vec<RestartRank> {
        let ranks = lost.iter().flat_map(|position| self.vms_of(*position));
        let mut order: Vec<RestartRank> = ranks.copied().collect();
        if lost.len() > 1 {
            order.sort_unstable();
        }
        order
    }

    /// Iterates over all placed VMs with their handles.
    pub(super) fn handles(&self) -> impl Iterator<Item = (Handle, &PlacedVm)> {
        let numbered = self.vms.iter().enumerate();
        numbered.filter_map(|(handle, placed)| Some((handle as Handle, placed.as_ref()?)))
    }

    fn insertion_point(&self, home: u32, new: RestartRank) -> usize {
        self.hosts[home as usize].vms.partition_point(|other| *other < new)
    }

    fn refresh(&mut self, position: u32) {
        let free = self.free(position).unwrap_or(CpuMemory::NONE);
        self.capacity_tree.set(position, free);
    }
}

fn at<T>(list: &[Option<T>], number: u32) -> Option<&T> {
    list.get(number as usize)?.as_ref()
}

fn put<T>(list: &mut Vec<Option<T>>, number: u32, value: T) {
    let number = number as usize;
    if list.len() <= number {
        list.resize_with(number + 1, || None);
    }
    list[number] = Some(value);
}
