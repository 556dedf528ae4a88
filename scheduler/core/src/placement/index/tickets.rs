//! Tickets: pending decisions that the index counts although they are not in the fleet yet.
//!
//! Guarantees: a ticket's allocations are released exactly when it is settled and the next fleet is
//! loaded.
//!
//! Does not: know whether the decision was committed. Only the fleet records that.

use super::dense::HotRow;
use super::layout::{LeafLayout, NONE};
use crate::fleet::admit::numa_share;
use crate::fleet::rules::{Bucket, GroupKey, RuleMatch};
use crate::placement::failover_capacity::MemberSpec;
use berth_model::{Bytes, DatastoreId, Demand, EndpointId, HostId, NumaNodes, Resources, Usage};
use std::collections::BTreeMap;

/// Handle of a proposed placement, for which the placement index holds capacity until it is
/// committed or dropped.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ticket(pub(super) u32);

/// The resources that one proposed, uncommitted placement holds in the placement index.
#[derive(Clone, Debug)]
pub struct TicketAllocation {
    pub host: HostId,
    /// The chosen host's leaf in the score tree, or `usize::MAX` if the host is not in the tree's
    /// layout.
    pub leaf: usize,
    /// The number that the placement index uses for the host's cluster.
    pub cluster: u32,
    pub charge: Resources,
    pub reserved: Bytes,
    pub resources: BTreeMap<String, u64>,
    pub numa: NumaNodes,
    /// Resources allocated on each of the NUMA nodes.
    pub numa_share: Resources,
    /// Placements added to the host: 1, or 0 if the decision allocates only disks.
    pub count: u32,
    /// For each disk: the datastore's id, the datastore's row in the placement index, and the
    /// disk's size.
    pub disks: Vec<(DatastoreId, u32, Bytes)>,
    pub endpoint: EndpointId,
    pub usage: Usage,
    pub labels: BTreeMap<String, String>,
    pub groups: Vec<TicketCounts>,
    /// The inputs for failover capacity checks. `None` if the placement allocates only disks.
    pub failover: Option<Box<FailoverTicket>>,
}

/// The properties of a proposed, uncommitted placement that failover capacity checks need.
#[derive(Clone, Debug)]
pub struct FailoverTicket {
    pub demand: Demand,
    pub seed: u64,
    pub delta: Option<DatastoreId>,
    pub disks: Vec<DatastoreId>,
}

impl TicketAllocation {
    /// Describes the pending decision for failover capacity checks.
    pub fn newcomer(&self) -> Option<MemberSpec<'_>> {
        let failover = self.failover.as_deref()?;
        Some(MemberSpec {
            endpoint: self.endpoint,
            demand: &failover.demand,
            labels: &self.labels,
            seed: failover.seed,
            charge: self.charge,
            delta: failover.delta,
            disks: failover.disks.clone(),
            bound: failover.demand.host.is_some(),
        })
    }

    /// Whether the pending decision allocates countable resources or NUMA nodes.
    pub fn has_devices(&self) -> bool {
        !self.resources.is_empty() || !self.numa.is_empty()
    }
}

/// One rule group that counts a proposed, uncommitted placement: the group's key, how the rule
/// matches the placement, and the host, fault domain, cluster or datastores in which it is counted.
pub type TicketCounts = (GroupKey, RuleMatch, Vec<Bucket>);

/// A slab of the proposed, uncommitted placements that hold capacity in the index, indexed by
/// ticket number. Numbers are reused.
#[derive(Debug, Default)]
pub struct Tickets {
    slots: Vec<Option<TicketAllocation>>,
    vacant: Vec<u32>,
    /// Decisions that were committed or dropped. Their allocations are released when the next fleet
    /// is loaded.
    settled: Vec<u32>,
    pub usage: BTreeMap<EndpointId, Usage>,
    pub by_group: BTreeMap<GroupKey, Vec<u32>>,
}

impl Tickets {
    pub fn add(&mut self, allocation: TicketAllocation) -> u32 {
        let number = self.vacant.pop().unwrap_or(self.slots.len() as u32);
        let usage = self.usage.entry(allocation.endpoint).or_default();
        usage.cpu += allocation.usage.cpu;
        usage.memory += allocation.usage.memory;
        usage.disk += allocation.usage.disk;
        usage.containers += allocation.usage.containers;
        for (key, ..) in &allocation.groups {
            self.by_group.entry(key.clone()).or_default().push(number);
        }
        match self.slots.get_mut(number as usize) {
            Some(slot) => *slot = Some(allocation),
            None => self.slots.push(Some(allocation)),
        }
        number
    }

    pub fn get(&self, number: u32) -> Option<&TicketAllocation> {
        self.slots.get(number as usize)?.as_ref()
    }

    /// Iterates over all decisions that still hold allocations, ordered by ticket number.
    pub fn iter(&self) -> impl Iterator<Item = (u32, &TicketAllocation)> {
        (0..).zip(&self.slots).filter_map(|(number, slot)| Some((number, slot.as_ref()?)))
    }

    pub fn settle(&mut self, number: u32) {
        self.settled.push(number);
    }

    pub fn take_settled(&mut self) -> Vec<u32> {
        std::mem::take(&mut self.settled)
    }

    pub fn remove(&mut self, number: u32) -> Option<TicketAllocation> {
        let allocation = self.slots.get_mut(number as usize)?.take()?;
        if let Some(usage) = self.usage.get_mut(&allocation.endpoint) {
            usage.cpu -= allocation.usage.cpu;
            usage.memory -= allocation.usage.memory;
            usage.disk -= allocation.usage.disk;
            usage.containers -= allocation.usage.containers;
        }
        for (key, ..) in &allocation.groups {
            self.ungroup(key, number);
        }
        self.vacant.push(number);
        Some(allocation)
    }

    /// Replaces the rule groups that count a proposed, uncommitted placement, after the rules have
    /// changed.
    pub fn regroup(&mut self, number: u32, groups: Vec<TicketCounts>) {
        let Some(Some(allocation)) = self.slots.get_mut(number as usize) else { return };
        let before = std::mem::replace(&mut allocation.groups, groups);
        let after: Vec<GroupKey> = allocation.groups.iter().map(|(key, ..)| key.clone()).collect();
        for (key, ..) in before {
            self.ungroup(&key, number);
        }
        for key in after {
            self.by_group.entry(key).or_default().push(number);
        }
    }

    fn ungroup(&mut self, key: &GroupKey, number: u32) {
        if let Some(numbers) = self.by_group.get_mut(key) {
            if let Some(position) = numbers.iter().rposition(|other| *other == number) {
                numbers.remove(position);
            }
            if numbers.is_empty() {
                self.by_group.remove(key);
            }
        }
    }

    /// After the placement index was rebuilt, updates the host leaves and datastore rows that
    /// uncommitted placements refer to. Also recomputes their allocations with the hosts' current
    /// hypervisor overhead.
    pub fn move_to(&mut self, layout: &LeafLayout, rows: &[HotRow]) {
        for allocation in self.slots.iter_mut().flatten() {
            allocation.leaf = layout.leaf(allocation.host).unwrap_or(usize::MAX);
            allocation.cluster =
                layout.clusters.of_leaf.get(allocation.leaf).copied().unwrap_or(NONE);
            if let (Some(failover), Some(row)) = (&allocation.failover, rows.get(allocation.leaf)) {
                let charge = failover.demand.charge(row.overhead);
                if let Some(usage) = self.usage.get_mut(&allocation.endpoint) {
                    usage.memory -= allocation.usage.memory;
                    usage.memory += charge.memory;
                }
                allocation.usage.memory = charge.memory;
                allocation.charge = charge;
                allocation.numa_share = numa_share(charge, allocation.numa.count());
            }
            for (id, number, _) in &mut allocation.disks {
                *number = layout.store(*id).map_or(NONE, |store| store as u32);
            }
        }
    }

    pub fn is_empty(&self) -> bool {
        self.slots.len() == self.vacant.len()
    }
}
