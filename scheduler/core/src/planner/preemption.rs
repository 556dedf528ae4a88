//! Container VMs that wait for their preemption victims to stop.
//!
//! Guarantees: a container VM preempts only once. Until its victims have stopped, the placement
//! index allocates their capacity to it, and it is not planned again. No new preemption starts
//! while victims of an earlier leader are stopping, because the owner of that capacity is unknown.

use crate::fleet::Fleet;
use crate::placement::Ticket;
use berth_model::command::{Decision, PlaceItem};
use berth_model::{ContainerId, HostId, Victim};
use std::collections::{BTreeMap, BTreeSet};

/// The preemptions in progress.
#[derive(Debug, Default)]
pub(super) struct Preemptions {
    by_container: BTreeMap<ContainerId, PendingPreemption>,
    /// Container VMs that an earlier Raft leader preempted and that have not left their host yet.
    leaving: BTreeSet<ContainerId>,
}

/// One preemption in progress.
#[derive(Debug)]
struct PendingPreemption {
    host: HostId,
    victims: Vec<Victim>,
    ticket: Ticket,
}

impl Preemptions {
    /// Records the container VMs that an earlier Raft leader preempted and that have not left their
    /// host yet.
    pub fn find(&mut self, fleet: &Fleet) {
        self.leaving = fleet.displaced().filter(|id| is_on(fleet, *id, None)).collect();
    }

    /// Whether a new preemption may start on this host. Requires that no other preemption is in
    /// progress there, and that no VM preempted by an earlier leader is still stopping.
    pub fn may_begin(&self, host: HostId) -> bool {
        self.leaving.is_empty() && !self.by_container.values().any(|pending| pending.host == host)
    }

    pub fn is_any_pending(&self) -> bool {
        !self.by_container.is_empty()
    }

    pub fn waits(&self, container: ContainerId) -> bool {
        self.by_container.contains_key(&container)
    }

    /// Starts tracking a preemption once the state machine has applied it. `ticket` holds the
    /// preempting VM's capacity in the placement index until the victims have stopped.
    pub fn confirm(&mut self, item: PlaceItem, ticket: Ticket) {
        if let Decision::Displace { host, victims } = item.decision {
            self.by_container.insert(item.container, PendingPreemption { host, victims, ticket });
        }
    }

    /// Removes and returns the finished preemptions: all victims have stopped, or the preempting VM
    /// no longer waits for a host.
    pub fn follow(&mut self, fleet: &Fleet) -> Vec<(ContainerId, Ticket)> {
        self.leaving.retain(|id| is_on(fleet, *id, None));
        let over: Vec<ContainerId> = self
            .by_container
            .iter()
            .filter(|(container, pending)| pending.is_over(fleet, **container))
            .map(|(container, _)| *container)
            .collect();
        let taken = |id: ContainerId| Some((id, self.by_container.remove(&id)?.ticket));
        over.into_iter().filter_map(taken).collect()
    }
}

impl PendingPreemption {
    /// Whether all preemption victims have left the host, or the preempting VM `container` no
    /// longer waits for a host.
    fn is_over(&self, fleet: &Fleet, container: ContainerId) -> bool {
        let waits = fleet.container(container).is_some_and(super::draft::is_unplaced);
        let is_present = |victim: &Victim| match victim {
            Victim::ContainerVm(id) => is_on(fleet, *id, Some(self.host)),
            Victim::Reservation(id) => fleet.reservation(*id).is_some(),
        };
        !waits || !self.victims.iter().any(is_present)
    }
}

/// Whether the container VM occupies `host`, or any host if `None`. Hosts that are unresponsive or
/// in maintenance do not count, because a victim there frees no usable capacity.
fn is_on(fleet: &Fleet, id: ContainerId, host: Option<HostId>) -> bool {
    let charged = fleet.container(id).and_then(|vm| vm.state.charged());
    let charged =
        charged.filter(|(on, _)| fleet.host_position(*on).is_some_and(|stand| stand.open));
    charged.is_some_and(|(on, _)| host.is_none_or(|host| host == on))
}
