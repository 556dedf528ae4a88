//! Moves reservations off drained and dead hosts, after the container VMs.

use super::{SEARCHES_MAX, later};
use crate::fleet::Fleet;
use crate::placement::{Guides, PlacementQuery, scan};
use berth_model::availability::Incident;
use berth_model::protection::ProtectionCommand;
use berth_model::{CommandBody, Host, Reservation, ReservationId, Timestamp, Victim, VmState};
use std::collections::{BTreeMap, BTreeSet};

/// Time for which reservations wait for container VMs that do not leave, and before a search is repeated.
const WAIT_MS: u64 = 10_000;
/// Maximum time for which reservations wait for a failover, which can be stuck.
const FAILOVER_WAIT_MS: u64 = 900_000;

#[derive(Debug, Default)]
pub(super) struct ReservationMover {
    searched_at: BTreeMap<ReservationId, Timestamp>,
    /// The last time at which a failover was under way.
    restarting_at: Option<Timestamp>,
}

impl ReservationMover {
    pub fn plan(&mut self, fleet: &Fleet, now: Timestamp) -> Vec<CommandBody> {
        if fleet.reservations().next().is_none() {
            return Vec::new();
        }
        self.searched_at
            .retain(|id, _| fleet.reservation(*id).is_some_and(|it| fleet.is_to_move(it)));
        if is_restarting(fleet, now) {
            self.restarting_at = Some(now);
        }
        // A failover can pause between two plans, as in a preemption.
        if self.restarting_at.is_some_and(|at| now < later(at, WAIT_MS)) {
            return Vec::new();
        }
        let cluster_of = |id| fleet.host(id).map(|host| host.cluster);
        let mut busy = BTreeSet::new();
        for (host, drain) in fleet.drains() {
            let waits = |vm| fleet.shut_down_on(vm).is_some();
            let has_vms = || {
                !fleet.is_empty_host(host)
                    || fleet.is_handing_over(host) && fleet.unplaced().any(waits)
            };
            if now < later(drain.since, WAIT_MS) && has_vms()
                || fleet.migrations().any(|it| it.from == host)
            {
                busy.insert(cluster_of(host));
            }
        }
        let dead = fleet.silences().map(|it| it.host).filter(|host| fleet.is_failing_over(*host));
        let hosts = fleet
            .drains()
            .map(|(host, _)| host)
            .chain(dead)
            .filter(|host| !busy.contains(&cluster_of(*host)));
        let is_due = |held: &&Reservation| {
            fleet.is_to_move(held)
                && self.searched_at.get(&held.id).is_none_or(|at| later(*at, WAIT_MS) <= now)
        };
        let mut due: Vec<&Reservation> =
            hosts.flat_map(|host| fleet.reservations_on(host)).filter(is_due).collect();
        due.sort_by_key(|it| {
            (self.searched_at.get(&it.id), -it.wish.demand.priority, it.meta.created, it.id)
        });
        let mut after = None;
        let plan_move = |held: &Reservation| {
            self.searched_at.insert(held.id, now);
            let after = after.get_or_insert_with(|| fleet.clone());
            let freed = after.without(&[Victim::Reservation(held.id)]);
            let query = query_for(fleet, held);
            let to = scan::decide(&freed, &Guides::default(), &query)
                .or_else(|| scan::decide_last_resort(&freed, &query))?;
            after.project_reservation(held.id, to.clone()).ok()?;
            Some(CommandBody::Protection(Box::new(ProtectionCommand::MoveReservation {
                id: held.id,
                to,
            })))
        };
        due.into_iter().take(SEARCHES_MAX as usize).filter_map(plan_move).collect()
    }
}

/// Whether a container VM of a recently lost host may still take a host.
fn is_restarting(fleet: &Fleet, now: Timestamp) -> bool {
    let is_recent = |it: &Incident| now < later(it.began, FAILOVER_WAIT_MS);
    let is_preempting = || {
        fleet
            .displaced()
            .filter_map(|id| fleet.host(fleet.container(id)?.state.charged()?.0))
            .any(Host::is_connected)
    };
    let mut lost = fleet
        .recovering()
        .filter(|vm| fleet.casualty(vm.id).is_some_and(|(it, _)| is_recent(it)))
        .peekable();
    lost.peek().is_some() && is_preempting()
        || lost.any(|vm| !matches!(vm.state, VmState::Waiting { refused: Some(_), .. }))
        || fleet.silences().any(|it| is_recent(it) && fleet.to_fence(it).next().is_some())
}

/// Like a container VM, a reservation leaves its cluster only if the whole cluster is drained.
fn query_for<'a>(fleet: &Fleet, held: &'a Reservation) -> PlacementQuery<'a> {
    let cluster = fleet.host(held.place.host).and_then(|host| fleet.cluster(host.cluster));
    let within = cluster.and_then(|it| it.drain.as_ref().map_or(Some(it.id), |drain| drain.to));
    PlacementQuery {
        recovers: true,
        holds_quota: true,
        within,
        ..PlacementQuery::hold(held.meta.endpoint, &held.wish)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fleet::testing::*;

    #[test]
    fn reservation_leaves_dead_host_after_its_container_vms_unless_ha_is_disarmed() {
        let mut cell = Cell::guarded(3);
        cell.raise_level(berth_model::FeatureLevel::NEWEST);
        cell.run_labelled(1, 1, 100, "");
        cell.reserve(1, placement_spec(""), on(1)).unwrap();
        let plan =
            |cell: &Cell| ReservationMover::default().plan(&cell.fleet, Timestamp(cell.time));
        cell.lose(1);
        assert_eq!(plan(&cell), []);
        cell.run(1, 2);
        cell.change_availability(|policy| policy.armed = false);
        assert_eq!(plan(&cell), []);
        cell.change_availability(|policy| policy.armed = true);
        cell.apply_as_system(plan(&cell).remove(0)).unwrap();
        assert_ne!(cell.fleet.reservation(reservation_id(1)).unwrap().place.host, host_id(1));
    }
}
