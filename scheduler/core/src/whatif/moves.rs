//! Predicts where the container VMs and reservations of some hosts would go after a host loss or a
//! drain.

use super::simulation::{Simulation, placement_of};
use crate::fleet::Fleet;
use crate::mobility::{Leaving, drain_status};
use crate::placement::{PlacementIndex, PlacementQuery, explain};
use berth_model::availability::{FailoverBlocker, Proof};
use berth_model::mobility::MigrationBlocker;
use berth_model::{
    ClusterId, CommandBody, ContainerId, ContainerVm, Explanation, HostId, Placement, Rejection,
    Reservation, ReservationId, VmState,
};
use berth_wire::planted::{self, Bug};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Moves {
    /// Log index of the fleet on which the result was computed.
    pub revision_index: u64,
    /// The predicted moves: first the container VMs, sorted by priority and age, and then the
    /// reservations.
    pub moves: Vec<Move>,
    /// Clusters in which the HA circuit breaker would trip, or in which automatic failover is
    /// turned off. Their restarts wait for an operator.
    pub suspended: BTreeSet<ClusterId>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Move {
    pub subject: MoveSubject,
    pub from: HostId,
    /// The predicted new placement, or the explanation of why no host fits. The explanation is
    /// empty if `blocker` gives another reason why the move is impossible.
    pub to: Result<Placement, Box<Explanation>>,
    /// Why the container VM or reservation cannot move, if the reason is not the lack of a suitable
    /// host.
    pub blocker: Option<String>,
}

/// Identifies a container VM or reservation that has to move.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum MoveSubject {
    ContainerVm(ContainerId),
    /// A reservation. If it does not move, the result shows where its future container
    /// VM would be placed.
    Reservation(ReservationId),
}

/// The reason why a container VM would not get another host.
enum Obstacle {
    NoHost(Explanation),
    Blocker(String),
}

/// Simulates the loss of hosts, assuming that they are confirmed to be powered off.
pub(super) fn lose(mut after: Simulation<'_>, hosts: &[HostId]) -> Moves {
    let fleet = &Arc::clone(&after.fleet);
    let suspended = fail_over(&mut after, hosts);
    let obstacle = |vm: &ContainerVm, from| {
        let blocker = after.fleet.incident_of(from).and_then(|it| after.fleet.rescue(it, vm).err());
        let blocker = blocker.filter(|_| vm.state.charged().is_some());
        blocker.map(|blocker: FailoverBlocker| Obstacle::Blocker(blocker.to_string()))
    };
    let mut moves = container_moves(fleet, &after.fleet, hosts, obstacle);
    if planted::is(Bug::WhatIfIgnoresPolicy) {
        let target = moves.iter().find_map(|one| one.to.clone().ok());
        let off = Some(FailoverBlocker::Off.to_string());
        for one in moves.iter_mut().filter(|one| one.blocker == off) {
            one.to = target.clone().ok_or_else(Box::default);
        }
    }
    moves.extend(moved_reservations(fleet, &after.fleet, hosts));
    moves.extend(reservation_moves(after, hosts, true));
    Moves { revision_index: fleet.index(), moves, suspended }
}

pub(super) fn drain(mut after: Simulation<'_>, hosts: &[HostId]) -> Moves {
    let fleet = &Arc::clone(&after.fleet);
    hosts.iter().for_each(|host| after.command(CommandBody::DrainHost { host: *host }));
    let mut moves = finish_drain(fleet, &mut after, hosts);
    moves.extend(reservation_moves(after, hosts, false));
    Moves { revision_index: fleet.index(), moves, suspended: BTreeSet::new() }
}

/// Runs the drains that have begun. Omits the reservations that stay.
pub(super) fn finish_drain(
    fleet: &Fleet,
    after: &mut Simulation<'_>,
    hosts: &[HostId],
) -> Vec<Move> {
    after.drain(hosts);
    let statuses =
        hosts.iter().filter_map(|host| drain_status(&after.fleet, *host, after.fleet.time()));
    let left: BTreeMap<ContainerId, Leaving> = statuses.flat_map(|status| status.left).collect();
    let obstacle = |vm: &ContainerVm, _| {
        if after.fleet.is_frozen(vm.id) {
            let is_held = |id| after.fleet.hold_on(&berth_model::Record::Service(id)).is_some();
            let why = if vm.task().is_some_and(|it| is_held(it.service)) {
                "it stops, and its service is held; see `berth hold ls`"
            } else if vm.task().is_some() {
                "it stops, and its service replaces it"
            } else {
                "it stays stopped until its host is back"
            };
            return Some(Obstacle::Blocker(why.to_owned()));
        }
        let Leaving::Held(rejection @ Rejection::Immovable { container, why }) =
            left.get(&vm.id)?
        else {
            return Some(Obstacle::Blocker("it has to wait for its turn".to_owned()));
        };
        Some(if *container != vm.name {
            Obstacle::Blocker(rejection.to_string())
        } else if let MigrationBlocker::Nowhere(explanation) = &**why {
            Obstacle::NoHost(explanation.clone())
        } else {
            Obstacle::Blocker(why.to_string())
        })
    };
    let mut moves = container_moves(fleet, &after.fleet, hosts, obstacle);
    moves.extend(moved_reservations(fleet, &after.fleet, hosts));
    moves
}

fn moved_reservations(
    before: &Fleet,
    after: &Fleet,
    hosts: &[HostId],
) -> impl Iterator<Item = Move> {
    BTreeSet::from_iter(hosts)
        .into_iter()
        .flat_map(|host| before.reservations_on(*host))
        .filter_map(|held| {
            let to = after.reservation(held.id).filter(|it| it.place != held.place)?.place.clone();
            Some(Move {
                subject: MoveSubject::Reservation(held.id),
                from: held.place.host,
                to: Ok(to),
                blocker: None,
            })
        })
}

/// Simulates the failovers from these hosts. Returns the clusters in which an operator would have to
/// approve them.
pub(super) fn fail_over(after: &mut Simulation<'_>, hosts: &[HostId]) -> BTreeSet<ClusterId> {
    let suspended = silence(after, hosts);
    declare_dead(after, hosts);
    suspended
}

/// The first half of [`fail_over`].
pub(super) fn silence(after: &mut Simulation<'_>, hosts: &[HostId]) -> BTreeSet<ClusterId> {
    after.commands(
        BTreeSet::from_iter(hosts).into_iter().map(|host| CommandBody::HostSilent { host: *host }),
    );
    let clusters = hosts.iter().filter_map(|host| Some(after.fleet.incident_of(*host)?.cluster));
    clusters.filter(|cluster| !after.fleet.allows_automatic_moves(*cluster)).collect()
}

pub(super) fn declare_dead(after: &mut Simulation<'_>, hosts: &[HostId]) {
    let incidents =
        BTreeSet::from_iter(hosts).into_iter().filter_map(|host| after.fleet.incident_of(*host));
    let numbers: Vec<u64> = incidents.map(|incident| incident.number).collect();
    after.commands(
        numbers
            .into_iter()
            .map(|incident| CommandBody::DeclareDead { incident, proof: Proof::Operator }),
    );
    after.run_until(|_| false);
    after.move_reservations(hosts);
}

/// The new placement of a container VM, if it has moved away from `from`.
pub(super) fn arrival(after: &Fleet, id: ContainerId, from: HostId) -> Option<Placement> {
    placement_of(after.container(id)?).filter(|place| place.host != from)
}

fn container_moves(
    before: &Fleet,
    after: &Fleet,
    hosts: &[HostId],
    obstacle: impl Fn(&ContainerVm, HostId) -> Option<Obstacle>,
) -> Vec<Move> {
    let placed = hosts.iter().flat_map(|host| before.placed_on(*host).map(|vm| (vm, *host)));
    let mut placed: Vec<(&ContainerVm, HostId)> = placed.collect();
    placed.sort_by_key(|(vm, _)| (Reverse(vm.spec.demand.priority), vm.meta.created, vm.id));
    placed.dedup_by_key(|(vm, _)| vm.id);
    let reason = |id, from| {
        let vm = after.container(id)?;
        if vm.state.charged().is_none()
            && after.drain_of(from).is_some_and(|it| it.migrates())
            && before
                .container(id)
                .is_some_and(|it| before.needs_eviction(it) || before.may_evict(it))
        {
            return Some(Obstacle::Blocker(
                "it stops until a host is free, because its service can spare it".to_owned(),
            ));
        }
        if let VmState::Waiting { refused: Some(explanation), .. } = &vm.state {
            return Some(Obstacle::NoHost(explanation.clone()));
        }
        obstacle(vm, from)
    };
    let outcome = |(vm, from): (&ContainerVm, HostId)| {
        let (to, blocker) = match arrival(after, vm.id, from).ok_or_else(|| reason(vm.id, from)) {
            Ok(place) => (Ok(place), None),
            Err(Some(Obstacle::NoHost(explanation))) => (Err(Box::new(explanation)), None),
            Err(Some(Obstacle::Blocker(blocker))) => (Err(Box::default()), Some(blocker)),
            Err(None) => {
                let ends = "it is being stopped, or is removed when it ends";
                (Err(Box::default()), Some(ends.to_owned()))
            }
        };
        Move { subject: MoveSubject::ContainerVm(vm.id), from, to, blocker }
    };
    placed.into_iter().map(outcome).collect()
}

/// Finds new placements for the reservations on `hosts`. After a host loss, the reservations may
/// use the cluster's failover capacity, because admission control set it aside for their future
/// container VMs.
fn reservation_moves(mut after: Simulation<'_>, hosts: &[HostId], is_loss: bool) -> Vec<Move> {
    let before = Arc::clone(&after.fleet);
    let hosts: BTreeSet<HostId> = hosts.iter().copied().collect();
    let all = hosts.iter().flat_map(|host| before.reservations_on(*host));
    let mut all: Vec<&Reservation> = all.filter(|it| !it.is_for_migration()).collect();
    if all.is_empty() {
        return Vec::new();
    }
    all.sort_by_key(|reservation| {
        (Reverse(reservation.wish.demand.priority), reservation.meta.created, reservation.id)
    });
    after.command(CommandBody::Release {
        ids: all.iter().map(|reservation| reservation.id).collect(),
    });
    let mut index: PlacementIndex = after.into_index();
    let outcome = |reservation: &Reservation| {
        let query = PlacementQuery::hold(reservation.meta.endpoint, &reservation.wish)
            .with_id(reservation.id.as_bytes());
        let lost_in =
            before.host(reservation.place.host).filter(|_| is_loss).map(|host| host.cluster);
        let query = PlacementQuery { recovers: is_loss, lost_in, ..query };
        let to = index.decide(&query).inspect(|place| {
            let _ticket = index.take(&query, place);
        });
        let to =
            to.ok_or_else(|| Box::new(explain(&index.projected(), &query, Explanation::HOSTS_MAX)));
        Move {
            subject: MoveSubject::Reservation(reservation.id),
            from: reservation.place.host,
            to,
            blocker: None,
        }
    };
    all.into_iter().map(outcome).collect()
}
