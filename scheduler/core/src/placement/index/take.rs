//! Records pending decisions in the index as tickets, and chooses preemption victims.

use super::PlacementIndex;
use super::sync::Touched;
use super::tickets::{FailoverTicket, Ticket, TicketAllocation, TicketCounts};
use crate::fleet::admit::numa_share;
use crate::fleet::rules::{Bucket, MatchedRules};
use crate::placement::scan;
use crate::placement::{Delta, PlacementQuery, victims};
use berth_model::placement::reservation::{Placement, Victim};
use berth_model::{Bytes, DatastoreId, HostId, NumaNodes, ReservationId, Resources, Scope, Usage};

impl PlacementIndex {
    /// Counts a decision until its ticket is settled and the next fleet is loaded.
    pub fn take(&mut self, ask: &PlacementQuery<'_>, place: &Placement) -> Ticket {
        self.refresh();
        let matched = self.matched(ask);
        let taken = self.taken(ask, place, &matched);
        self.enter(taken)
    }

    /// Like `take`, but for the datastore of a new container VM. Only the disks are counted.
    pub fn take_datastore(&mut self, ask: &PlacementQuery<'_>, datastore: DatastoreId) -> Ticket {
        self.refresh();
        let matched = self.matched(ask);
        let nowhere = HostId::from_bytes([0; 16]);
        let mut taken = self.nothing(ask, nowhere);
        if !self.takes_over(ask.instead_of) {
            let volumes = ask.demand.disks.iter();
            let volumes = volumes.filter_map(|disk| Some((disk.datastore?, disk.size)));
            let disks = volumes.chain([(datastore, ask.demand.disk)]);
            self.take_disks(&mut taken, ask, disks, &matched);
        }
        self.enter(taken)
    }

    /// Marks a decision as committed or dropped. The next `sync` releases the ticket.
    pub fn settle(&mut self, ticket: Ticket) {
        self.tickets.settle(ticket.0);
    }

    /// Chooses a placement and the victims to preempt for it. Prefers the fewest victims, then the
    /// lowest priority, then the smallest. Considers only clusters whose policy allows preemption.
    pub fn displace(&mut self, ask: &PlacementQuery<'_>) -> Option<(Placement, Vec<Victim>)> {
        self.refresh();
        let fleet = self.foreseen();
        match ask.instead_of {
            Some(own) => victims::displace(&fleet.without(&[Victim::Reservation(own)]), ask),
            None => victims::displace(&fleet, ask),
        }
    }

    /// Chooses a placement and its victims as if the victims of pending decisions were already
    /// `removed`. Scans all hosts.
    pub fn decide_without(
        &mut self,
        ask: &PlacementQuery<'_>,
        gone: &[Victim],
    ) -> Option<(Placement, Vec<Victim>)> {
        self.refresh();
        let fleet = self.foreseen().without(gone);
        let place = scan::decide(&fleet, &self.guides, ask);
        place.map(|place| (place, Vec::new())).or_else(|| victims::displace(&fleet, ask))
    }

    /// Counts how many more such requests fit, up to `max`, by placing them one at a time and then
    /// undoing the placements.
    pub fn room_for(&mut self, ask: &PlacementQuery<'_>, most: u64) -> u64 {
        let mut tickets = Vec::new();
        while (tickets.len() as u64) < most {
            let Some(place) = self.decide(ask) else { break };
            let ticket = self.take(ask, &place);
            tickets.push(ticket);
        }
        let room = tickets.len() as u64;
        for ticket in tickets.into_iter().rev() {
            self.drop_at_once(ticket);
        }
        room
    }

    /// Releases a ticket immediately, without waiting for the next sync.
    fn drop_at_once(&mut self, ticket: Ticket) {
        let mut touched = Touched::default();
        self.give_back(ticket.0, &mut touched);
        let arrivals = self.arrivals;
        self.read_again(touched);
        self.arrivals = arrivals.saturating_sub(1);
        self.foreseen = None;
    }

    fn enter(&mut self, taken: TicketAllocation) -> Ticket {
        self.views.add(&taken, &self.dense.layout);
        if taken.leaf < self.dense.rows.len() {
            self.hosts.add(taken.leaf);
        }
        for (_, store, _) in &taken.disks {
            if (*store as usize) < self.dense.stores.len() {
                self.stores.add(*store as usize);
            }
        }
        if !taken.disks.is_empty() || !taken.groups.is_empty() {
            self.foreseen = None;
        }
        self.has_unforeseen_load = true;
        self.arrivals += u64::from(taken.count);
        let number = self.tickets.add(taken);
        if let Some(taken) = self.tickets.get(number) {
            self.dense.enter(number, taken);
        }
        self.keep(number);
        Ticket(number)
    }

    /// Adds a ticket to the failover capacity tracking.
    pub(super) fn keep(&mut self, number: u32) {
        if self.keeping.is_empty() {
            return;
        }
        let Some(taken) = self.tickets.get(number) else { return };
        if let (Some(newcomer), Some(host)) = (taken.newcomer(), self.fleet.host(taken.host)) {
            self.keeping.take(&self.fleet, host, number, &newcomer);
        }
    }

    fn nothing(&self, ask: &PlacementQuery<'_>, host: HostId) -> TicketAllocation {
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
            endpoint: ask.endpoint,
            usage: Usage::default(),
            labels: ask.labels.clone(),
            groups: Vec::new(),
            kept: None,
        }
    }

    fn taken(
        &self,
        ask: &PlacementQuery<'_>,
        place: &Placement,
        matched: &MatchedRules,
    ) -> TicketAllocation {
        let mut taken = self.nothing(ask, place.host);
        if self.takes_over(ask.instead_of) {
            return taken;
        }
        let demand = ask.demand;
        let leaf = (taken.leaf < self.dense.rows.len()).then_some(taken.leaf);
        let overhead = leaf.map_or(Bytes::ZERO, |leaf| self.dense.rows[leaf].overhead);
        taken.charge = demand.charge(overhead);
        taken.reserved = demand.memory_reservation;
        taken.resources.clone_from(&demand.resources);
        taken.numa = place.numa;
        taken.numa_share = numa_share(taken.charge, place.numa.count());
        taken.count = 1;
        // Recorded even if no cluster reserves failover capacity, because a policy may change
        // before the ticket is settled.
        taken.kept = Some(Box::new(FailoverTicket {
            demand: demand.clone(),
            seed: ask.seed,
            delta: match ask.delta {
                Delta::Placed(id) => Some(id),
                Delta::Anywhere | Delta::New(_) => place.delta,
            },
            disks: place.disks.clone(),
        }));
        taken.usage =
            Usage { cpu: taken.charge.cpu, memory: taken.charge.memory, ..Usage::default() };
        // Existing disks are already charged to their datastores.
        let new = !matches!(ask.delta, Delta::Placed(_));
        let disks = place.disks.iter().copied().zip(demand.disks.iter().map(|disk| disk.size));
        let delta = place.delta.map(|delta| (delta, demand.disk));
        let disks = delta.into_iter().chain(disks).filter(|_| new);
        self.take_disks(&mut taken, ask, disks, matched);
        taken
    }

    fn take_disks(
        &self,
        taken: &mut TicketAllocation,
        ask: &PlacementQuery<'_>,
        disks: impl IntoIterator<Item = (DatastoreId, Bytes)>,
        matched: &MatchedRules,
    ) {
        if ask.wish(matched).is_new() {
            taken.usage.disk = ask.demand.disk_total();
            taken.usage.containers = 1;
        }
        let layout = &self.dense.layout;
        let number = |id| layout.store(id).map_or(super::layout::NONE, |store| store as u32);
        taken.disks = disks.into_iter().map(|(id, size)| (id, number(id), size)).collect();
        taken.groups = self.groups_of(taken, matched);
    }

    /// Recomputes every ticket's rule groups under the current rules.
    pub(super) fn regroup(&mut self) {
        let numbers: Vec<u32> = self.tickets.iter().map(|(number, _)| number).collect();
        for number in numbers {
            let Some(taken) = self.tickets.get(number) else { continue };
            let matched = self.fleet.matched(taken.endpoint, &taken.labels);
            let groups = self.groups_of(taken, &matched);
            self.tickets.regroup(number, groups);
        }
    }

    /// Returns the rule counts that include a ticket: host-based scopes if it occupies a host, and
    /// datastore scopes if it has disks.
    fn groups_of(&self, taken: &TicketAllocation, matched: &MatchedRules) -> Vec<TicketCounts> {
        if matched.is_empty() {
            return Vec::new();
        }
        let mut disks: Vec<Bucket> =
            taken.disks.iter().map(|(id, ..)| Bucket::datastore(*id)).collect();
        disks.sort_unstable();
        disks.dedup();
        let counted = matched.iter().filter_map(|spoken| {
            let buckets = match spoken.scope()? {
                Scope::Datastore if disks.is_empty() => return None,
                Scope::Datastore => disks.clone(),
                Scope::Host | Scope::Domain(_) | Scope::Cluster if taken.count == 0 => return None,
                scope @ (Scope::Host | Scope::Domain(_) | Scope::Cluster) => {
                    self.buckets_on(scope, taken)
                }
            };
            Some((spoken.key(), spoken.clone(), buckets))
        });
        counted.collect()
    }

    /// The ticket's buckets in a host-based scope. Empty if its host has no fault domain at that
    /// level.
    fn buckets_on(&self, scope: &Scope, taken: &TicketAllocation) -> Vec<Bucket> {
        match scope {
            Scope::Datastore => Vec::new(),
            Scope::Host => vec![Bucket::host(taken.host)],
            Scope::Domain(_) | Scope::Cluster => {
                let axis = self.dense.layout.axis(scope);
                let number = axis.and_then(|axis| {
                    let number = *axis.of_leaf.get(taken.leaf)? as usize;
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
