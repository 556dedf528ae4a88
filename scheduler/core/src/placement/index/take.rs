//! Records pending decisions in the index as tickets, and chooses preemption victims.

use super::PlacementIndex;
use super::sync::Touched;
use super::tickets::{FailoverTicket, Ticket, TicketAllocation, TicketCounts};
use crate::fleet::Fleet;
use crate::fleet::admit::numa_share;
use crate::fleet::rules::{Bucket, MatchedRules};
use crate::placement::scan;
use crate::placement::{Delta, PlacementQuery, victims};
use berth_model::placement::reservation::{Placement, Victim};
use berth_model::{Bytes, DatastoreId, HostId, NumaNodes, ReservationId, Resources, Scope, Usage};

impl PlacementIndex {
    /// Holds capacity in the index for a proposed placement that is not committed yet. The capacity
    /// stays held until the returned ticket is passed to `settle` and the next fleet is loaded.
    pub fn take(&mut self, query: &PlacementQuery<'_>, place: &Placement) -> Ticket {
        self.refresh();
        let matched = self.matched(query);
        let allocation = self.allocation_for(query, place, &matched);
        self.add_ticket(allocation)
    }

    /// Like `take`, but for the choice of a new container VM's datastore. Holds only disk space,
    /// and no capacity on a host.
    pub fn take_datastore(&mut self, query: &PlacementQuery<'_>, datastore: DatastoreId) -> Ticket {
        self.refresh();
        let matched = self.matched(query);
        let no_host = HostId::from_bytes([0; 16]);
        let mut allocation = self.empty_allocation(query, no_host);
        if !self.takes_over(query.instead_of) {
            let volumes = query.demand.disks.iter();
            let volumes = volumes.filter_map(|disk| Some((disk.datastore?, disk.size)));
            let disks = volumes.chain([(datastore, query.demand.disk)]);
            self.take_disks(&mut allocation, query, disks, &matched);
        }
        self.add_ticket(allocation)
    }

    /// Marks a proposed placement as committed or dropped. The next `sync` releases the capacity
    /// that it holds in the index.
    pub fn settle(&mut self, ticket: Ticket) {
        self.tickets.settle(ticket.0);
    }

    /// Chooses a placement and the VMs or reservations to preempt for it. Prefers the fewest
    /// victims, then victims of the lowest priority, then the smallest victims. Considers only
    /// clusters whose policy allows preemption.
    pub fn displace(&mut self, query: &PlacementQuery<'_>) -> Option<(Placement, Vec<Victim>)> {
        self.refresh();
        let fleet = self.projected();
        match query.instead_of {
            Some(reservation) => {
                victims::displace(&fleet.without(&[Victim::Reservation(reservation)]), query)
            }
            None => victims::displace(&fleet, query),
        }
    }

    /// Chooses a placement, and any further VMs or reservations to preempt for it, as if the
    /// victims in `removed` were already gone. Those are the victims of earlier, uncommitted
    /// decisions. Scans all hosts.
    pub fn decide_without(
        &mut self,
        query: &PlacementQuery<'_>,
        removed: &[Victim],
    ) -> Option<(Placement, Vec<Victim>)> {
        self.refresh();
        let fleet = self.projected().without(removed);
        self.decide_on(&fleet, query)
    }

    /// Chooses a placement and its victims on another fleet. Scans all hosts.
    pub(crate) fn decide_on(
        &self,
        fleet: &Fleet,
        query: &PlacementQuery<'_>,
    ) -> Option<(Placement, Vec<Victim>)> {
        let place = scan::decide(fleet, &self.guides, query);
        place.map(|place| (place, Vec::new())).or_else(|| victims::displace(fleet, query))
    }

    /// Releases the capacity that proposed, uncommitted placements hold in the index at once,
    /// without waiting for the next `sync`.
    pub(super) fn release_now(&mut self, tickets: Vec<Ticket>) {
        let mut touched = Touched::default();
        let arrivals = self.arrivals.saturating_sub(tickets.len() as u64);
        tickets.into_iter().rev().for_each(|ticket| self.release_ticket(ticket.0, &mut touched));
        self.reload(touched);
        self.arrivals = arrivals;
        self.projected = None;
    }

    fn add_ticket(&mut self, allocation: TicketAllocation) -> Ticket {
        self.views.add(&allocation, &self.dense.layout);
        if allocation.leaf < self.dense.rows.len() {
            self.hosts.add(allocation.leaf);
        }
        for (_, store, _) in &allocation.disks {
            if (*store as usize) < self.dense.stores.len() {
                self.stores.add(*store as usize);
            }
        }
        if !allocation.disks.is_empty() || !allocation.groups.is_empty() {
            self.projected = None;
        }
        self.has_unprojected_load = true;
        self.arrivals += u64::from(allocation.count);
        let number = self.tickets.add(allocation);
        if let Some(allocation) = self.tickets.get(number) {
            self.dense.add_ticket(number, allocation);
        }
        self.track_for_failover(number);
        Ticket(number)
    }

    /// Counts a proposed, uncommitted placement against its cluster's failover capacity.
    fn track_for_failover(&mut self, number: u32) {
        if self.failover_capacity.is_empty() {
            return;
        }
        let Some(allocation) = self.tickets.get(number) else { return };
        if let (Some(newcomer), Some(host)) =
            (allocation.newcomer(), self.fleet.host(allocation.host))
        {
            self.failover_capacity.take(&self.fleet, host, number, &newcomer);
        }
    }

    fn empty_allocation(&self, query: &PlacementQuery<'_>, host: HostId) -> TicketAllocation {
        let leaf = match self.latest {
            (latest, leaf) if latest == host && leaf < self.dense.rows.len() => Some(leaf),
            _ => self.dense.layout.leaf(host),
        };
        TicketAllocation {
            host,
            leaf: leaf.unwrap_or(usize::MAX),
            cluster: leaf.map_or(super::layout::NONE, |leaf| self.dense.rows[leaf].cluster),
            charge: Resources::default(),
            reserved: Bytes::ZERO,
            resources: Default::default(),
            numa: NumaNodes::NONE,
            numa_share: Resources::default(),
            count: 0,
            disks: Vec::new(),
            endpoint: query.endpoint,
            usage: Usage::default(),
            labels: query.labels.clone(),
            groups: Vec::new(),
            failover: None,
        }
    }

    fn allocation_for(
        &self,
        query: &PlacementQuery<'_>,
        place: &Placement,
        matched: &MatchedRules,
    ) -> TicketAllocation {
        let mut allocation = self.empty_allocation(query, place.host);
        if self.takes_over(query.instead_of) {
            return allocation;
        }
        let demand = query.demand;
        let leaf = (allocation.leaf < self.dense.rows.len()).then_some(allocation.leaf);
        let overhead = leaf.map_or(Bytes::ZERO, |leaf| self.dense.rows[leaf].overhead);
        allocation.charge = demand.charge(overhead);
        allocation.reserved = demand.memory_reservation;
        allocation.resources.clone_from(&demand.resources);
        allocation.numa = place.numa;
        allocation.numa_share = numa_share(allocation.charge, place.numa.count());
        allocation.count = 1;
        // Store the inputs for failover capacity checks even if no cluster reserves failover
        // capacity, because a cluster's policy may change before this placement is committed.
        allocation.failover = Some(Box::new(FailoverTicket {
            demand: demand.clone(),
            seed: query.seed,
            delta: match query.delta {
                Delta::Placed(id) => Some(id),
                Delta::Anywhere | Delta::New(_) => place.delta,
            },
            disks: place.disks.clone(),
        }));
        if !query.holds_quota {
            (allocation.usage.cpu, allocation.usage.memory) =
                (allocation.charge.cpu, allocation.charge.memory);
        }
        // Existing disks are already charged to their datastores.
        let new = !matches!(query.delta, Delta::Placed(_));
        let disks = place.disks.iter().copied().zip(demand.disks.iter().map(|disk| disk.size));
        let delta = place.delta.map(|delta| (delta, demand.disk));
        let disks = delta.into_iter().chain(disks).filter(|_| new);
        self.take_disks(&mut allocation, query, disks, matched);
        allocation
    }

    fn take_disks(
        &self,
        allocation: &mut TicketAllocation,
        query: &PlacementQuery<'_>,
        disks: impl IntoIterator<Item = (DatastoreId, Bytes)>,
        matched: &MatchedRules,
    ) {
        if query.admission_request(matched).is_new() {
            allocation.usage.disk = query.demand.disk_total();
            allocation.usage.containers = 1;
        }
        let layout = &self.dense.layout;
        let number = |id| layout.store(id).map_or(super::layout::NONE, |store| store as u32);
        allocation.disks = disks.into_iter().map(|(id, size)| (id, number(id), size)).collect();
        allocation.groups = self.groups_of(allocation, matched);
    }

    /// Recomputes, under the current rules, which rule groups count each proposed, uncommitted
    /// placement.
    pub(super) fn regroup(&mut self) {
        let numbers: Vec<u32> = self.tickets.iter().map(|(number, _)| number).collect();
        for number in numbers {
            let Some(allocation) = self.tickets.get(number) else { continue };
            let matched = self.fleet.matched(allocation.endpoint, &allocation.labels);
            let groups = self.groups_of(allocation, &matched);
            self.tickets.regroup(number, groups);
        }
    }

    /// Returns the rule groups that count a proposed, uncommitted placement. Rules that count per
    /// host, fault domain or cluster apply if the placement has a host, and per-datastore rules
    /// apply if it has disks.
    fn groups_of(
        &self,
        allocation: &TicketAllocation,
        matched: &MatchedRules,
    ) -> Vec<TicketCounts> {
        if matched.is_empty() {
            return Vec::new();
        }
        let mut disks: Vec<Bucket> =
            allocation.disks.iter().map(|(id, ..)| Bucket::datastore(*id)).collect();
        disks.sort_unstable();
        disks.dedup();
        let counted = matched.iter().filter_map(|rule_match| {
            let buckets = match rule_match.scope()? {
                Scope::Datastore if disks.is_empty() => return None,
                Scope::Datastore => disks.clone(),
                Scope::Host | Scope::Domain(_) | Scope::Cluster if allocation.count == 0 => {
                    return None;
                }
                scope @ (Scope::Host | Scope::Domain(_) | Scope::Cluster) => {
                    self.buckets_on(scope, allocation)
                }
            };
            Some((rule_match.key(), rule_match.clone(), buckets))
        });
        counted.collect()
    }

    /// The host, fault domain or cluster in which `scope` counts a pending decision. Empty if the
    /// decision's host has no fault domain at that level.
    fn buckets_on(&self, scope: &Scope, allocation: &TicketAllocation) -> Vec<Bucket> {
        match scope {
            Scope::Datastore => Vec::new(),
            Scope::Host => vec![Bucket::host(allocation.host)],
            Scope::Domain(_) | Scope::Cluster => {
                let axis = self.dense.layout.axis(scope);
                let number = axis.and_then(|axis| {
                    let number = *axis.of_leaf.get(allocation.leaf)? as usize;
                    axis.buckets.get(number).copied()
                });
                number.into_iter().collect()
            }
        }
    }

    pub(super) fn takes_over(&self, reservation: Option<ReservationId>) -> bool {
        reservation.is_some_and(|id| self.fleet.reservation(id).is_some())
    }
}
