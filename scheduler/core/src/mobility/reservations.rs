//! Moves reservations off drained hosts, after the container VMs.

use super::{SEARCHES_MAX, later};
use crate::fleet::Fleet;
use crate::placement::{Guides, PlacementQuery, scan};
use berth_model::protection::ProtectionCommand;
use berth_model::{CommandBody, Reservation, ReservationId, Timestamp, Victim};
use std::collections::{BTreeMap, BTreeSet};

/// Time for which reservations wait for container VMs that do not leave, and before a search is repeated.
const WAIT_MS: u64 = 10_000;

#[derive(Debug, Default)]
pub(super) struct ReservationMover {
    searched_at: BTreeMap<ReservationId, Timestamp>,
}

impl ReservationMover {
    pub fn plan(&mut self, fleet: &Fleet, now: Timestamp) -> Vec<CommandBody> {
        self.searched_at
            .retain(|id, _| fleet.reservation(*id).is_some_and(|it| fleet.is_to_move(it)));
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
        let hosts = fleet.drains().filter(|(host, _)| !busy.contains(&cluster_of(*host)));
        let is_due = |held: &&Reservation| {
            fleet.is_to_move(held)
                && self.searched_at.get(&held.id).is_none_or(|at| later(*at, WAIT_MS) <= now)
        };
        let mut due: Vec<&Reservation> =
            hosts.flat_map(|(host, _)| fleet.reservations_on(host)).filter(is_due).collect();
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
