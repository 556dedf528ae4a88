//! Reservations: creating, extending and releasing them.
//!
//! ```text
//!  Reserve ──► held ── Release, expiry, takeover by a container VM, preemption ──► gone
//! ```
//!
//! Guarantees: each item is checked again at the log index that applies it. A gang is applied
//! atomically. A repeated request never creates its reservation a second time, even if the
//! reservation has ended meanwhile. Expiry uses the leader's timestamp, and happens with any
//! command that advances the time.
//!
//! Does not: choose placements.

use super::admit::{AdmissionRequest, Delta, Disks, LoadBasis, check_shape};
use super::keys::Fingerprint;
use super::rules::MatchedRules;
use super::{ApplyContext, Fleet, hash};
use berth_model::availability::Finding;
use berth_model::change::{Answer, Change};
use berth_model::command::{Planned, Reserve, ReserveItem};
use berth_model::event::{FleetEventKind, Subject};
use berth_model::{
    Bytes, ChangedPart, ContainerVm, DatastoreId, Demand, EndpointId, FeatureLevel, GangId, HostId,
    IdempotencyKey, Placement, PlacementSpec, Rejection, Reservation, ReservationId, Resources,
    Timestamp, Victim,
};
use std::collections::BTreeSet;
use std::sync::Arc;

/// One placement spec of a `Reserve` command, evaluated once for all items that share it.
struct ReserveShape {
    spec: Arc<PlacementSpec>,
    checked: Result<(), Rejection>,
    hash: u64,
    /// The placement rules that match this spec, cached for the endpoint of the last reservation
    /// that used the spec.
    matched: Option<(EndpointId, MatchedRules)>,
}

impl Fleet {
    pub(super) fn reserve(&mut self, at: ApplyContext, reserve: Reserve) -> Answer {
        let Reserve { planned, wishes: specs, items, gang } = reserve;
        let mut shapes: Vec<ReserveShape> =
            specs.into_iter().map(|spec| self.shape(spec)).collect();
        let before = gang.map(|_| self.clone());
        let repeated = self.ended_requests(&items);
        let mut answers = Vec::with_capacity(items.len());
        for item in items {
            let is_replay = item.id.request().is_some_and(|request| repeated.contains(&request));
            answers.push(self.reserve_one(at, planned, &mut shapes, item, (gang, is_replay)));
        }
        let first_error = answers.iter().find_map(|answer| answer.as_ref().err()).cloned();
        if let (Some(before), Some(first_error)) = (before, first_error) {
            *self = before;
            for answer in answers.iter_mut().filter(|answer| answer.is_ok()) {
                *answer = Err(Rejection::GangBroken(Box::new(first_error.clone())));
            }
        }
        Ok(Change::Reserved { items: answers })
    }

    /// Returns the idempotency keys of the client requests that `items` replay. An item whose
    /// reservation has already ended reveals a replay, because a request that is still in progress
    /// resends only the items that were never placed.
    fn ended_requests(&self, items: &[ReserveItem]) -> BTreeSet<IdempotencyKey> {
        if self.feature_level < FeatureLevel::ENDED_RESERVATIONS {
            return BTreeSet::new();
        }
        let has_ended =
            |item: &&ReserveItem| item.id.ended().is_some_and(|key| self.keys.has(&key));
        items.iter().filter(has_ended).filter_map(|item| item.id.request()).collect()
    }

    fn shape(&self, spec: Arc<PlacementSpec>) -> ReserveShape {
        let checked = self.check_demand(&spec.demand);
        let hash = hash::placement_spec(&spec);
        ReserveShape { spec, checked, hash, matched: None }
    }

    fn reserve_one(
        &mut self,
        at: ApplyContext,
        planned: Planned,
        shapes: &mut [ReserveShape],
        item: ReserveItem,
        (gang, is_replay): (Option<GangId>, bool),
    ) -> Result<ReservationId, Rejection> {
        let ReserveItem { id, wish: spec_index, endpoint, place, hold_ms, victims } = item;
        let known = endpoint == EndpointId::SYSTEM
            || self.endpoint(endpoint).is_some_and(|endpoint| !endpoint.deleting);
        if !known || !at.may_touch(endpoint) {
            return Err(Rejection::NoSuchEndpoint);
        }
        let position = usize::try_from(spec_index).unwrap_or(usize::MAX);
        let shape = shapes.get_mut(position).ok_or_else(|| Rejection::Invalid {
            what: "placement spec index".to_owned(),
            value: spec_index.to_string(),
            rule: "must refer to a spec in the command".to_owned(),
        })?;
        if let Some(held) = self.reservations.get(&id) {
            let same = held.meta.endpoint == endpoint && held.wish == shape.spec;
            return if same { Ok(id) } else { Err(Rejection::OtherReservation(id)) };
        }
        if is_replay {
            return Err(Rejection::NoSuchReservation(id));
        }
        shape.checked.clone()?;
        let demand = &shape.spec.demand;
        check_shape(demand, &place)?;
        if shape.matched.as_ref().is_none_or(|(owner, _)| *owner != endpoint) {
            shape.matched = Some((endpoint, self.matched(endpoint, &shape.spec.labels)));
        }
        let matched = shape.matched.as_ref().map_or(MatchedRules::NONE, |(_, matched)| matched);
        let charge = if victims.is_empty() {
            let charge = self.admit_place(endpoint, demand, &place, matched, false)?;
            self.record_placement(planned, place.host)?;
            charge
        } else {
            let before = self.clone();
            let admitted = self
                .displace_reservations(at, place.host, demand.priority, &victims)
                .and_then(|()| self.admit_place(endpoint, demand, &place, matched, false))
                .and_then(|charge| self.record_placement(planned, place.host).map(|()| charge));
            match admitted {
                Ok(charge) => charge,
                Err(rejection) => {
                    *self = before;
                    return Err(rejection);
                }
            }
        };
        let held = Reservation {
            id,
            charge,
            wish: Arc::clone(&shape.spec),
            gang,
            place,
            expires_at: hold_ms.map(|hold| Timestamp(self.time.0.saturating_add(hold))),
            meta: at.meta(endpoint, Default::default()),
        };
        self.hold(held, matched, shape.hash);
        self.emit(at, endpoint, Subject::Reservation(id), FleetEventKind::Created);
        Ok(id)
    }

    /// Runs the placement filters, and returns the resources that the placement would be charged.
    fn admit_place(
        &self,
        endpoint: EndpointId,
        demand: &Demand,
        place: &Placement,
        matched: &MatchedRules,
        recovers: bool,
    ) -> Result<Resources, Rejection> {
        let host = self.host(place.host).ok_or(Rejection::NoSuchHost)?;
        let request = AdmissionRequest {
            endpoint,
            matched,
            delta: place.delta.map_or(Delta::Anywhere, Delta::New),
            disks: Disks::of(place),
            numa: Some(place.numa),
            load: LoadBasis::Now,
            recovers,
            ..AdmissionRequest::create(demand, None)
        };
        check_pins(demand, place)?;
        self.admit(host, &request)
            .map_err(|refusal| Rejection::HostRefuses { host: place.host, refusal })?;
        Ok(demand.charge(host.facts.vm_overhead))
    }

    /// Preempts reservations on `host` for a request of `priority`.
    fn displace_reservations(
        &mut self,
        at: ApplyContext,
        host: HostId,
        priority: i16,
        victims: &[Victim],
    ) -> Result<(), Rejection> {
        for victim in victims {
            match victim {
                Victim::Reservation(id) => self.displace_reservation(at, host, priority, *id)?,
                Victim::ContainerVm(id) => {
                    return Err(Rejection::NotDisplaceable(format!("container VM {id}")));
                }
            }
        }
        Ok(())
    }

    pub(super) fn displace_reservation(
        &mut self,
        at: ApplyContext,
        host: HostId,
        priority: i16,
        id: ReservationId,
    ) -> Result<(), Rejection> {
        let may_preempt = self.preempts(host)
            && self.reservation(id).is_some_and(|held| {
                held.place.host == host && held.wish.demand.priority < priority
            });
        if !may_preempt {
            return Err(Rejection::NotDisplaceable(id.to_string()));
        }
        self.end_reservation(at, id, FleetEventKind::Displaced);
        Ok(())
    }

    /// Whether the policy of the host's cluster allows preemption.
    pub(super) fn preempts(&self, host: HostId) -> bool {
        let cluster = self.host(host).and_then(|host| self.cluster(host.cluster));
        cluster.is_some_and(|cluster| cluster.policy.preemption)
    }

    /// Releases reservations. Unknown ids and other endpoints' reservations are skipped and not
    /// counted.
    pub(super) fn release(&mut self, at: ApplyContext, ids: &[ReservationId]) -> Answer {
        let mut count = 0;
        for id in ids {
            let held = self.reservation(*id);
            if held.is_some_and(|held| at.may_touch(held.meta.endpoint) && !held.is_for_migration())
            {
                self.end_reservation(at, *id, FleetEventKind::Removed);
                count += 1;
            }
        }
        Ok(if count == 0 { Change::Nothing } else { Change::Released { count } })
    }

    pub(super) fn extend(
        &mut self,
        at: ApplyContext,
        id: ReservationId,
        expires_at: Option<Timestamp>,
    ) -> Answer {
        let held = self
            .reservation(id)
            .filter(|held| at.may_touch(held.meta.endpoint) && !held.is_for_migration())
            .ok_or(Rejection::NoSuchReservation(id))?;
        if held.expires_at == expires_at {
            return Ok(Change::Nothing);
        }
        if expires_at.is_some_and(|until| until <= self.time) {
            return Err(Rejection::Invalid {
                what: "reservation expiry time".to_owned(),
                value: expires_at.map_or(0, |until| until.0).to_string(),
                rule: "must be in the future; release the reservation to end it now".to_owned(),
            });
        }
        let owner = held.meta.endpoint;
        self.change_reservation(at, id, |held| held.expires_at = expires_at);
        self.emit_change(at, owner, Subject::Reservation(id), ChangedPart::Expiry);
        Ok(Change::Extended { reservation: id })
    }

    /// Whether the reservation should leave its host, and can. Once a container VM has claimed it, the VM's
    /// disks decide where it can start.
    pub(crate) fn is_to_move(&self, held: &Reservation) -> bool {
        let host = held.place.host;
        self.has_safeguards()
            && (self.drain_of(host).is_some_and(|it| it.migrates())
                || self.is_handing_over(host)
                || self.is_failing_over(host))
            && self.hold_on(&berth_model::Record::Host(host)).is_none()
            && held.wish.demand.host.is_none()
            && !held.is_for_migration()
            && !self.indexes.claims.contains_key(&held.id)
    }

    /// Whether the host has died unexpectedly. Without proof that it is off, HA must be free to act.
    pub(crate) fn is_failing_over(&self, host: HostId) -> bool {
        self.drain_of(host).is_none()
            && self.incident_of(host).is_some_and(|it| {
                it.off.is_some()
                    || it.finding == Finding::Dead && self.allows_automatic_moves(it.cluster)
            })
    }

    /// The reservations that hold space on a datastore, except those of migrations and container VMs.
    pub fn reservations_at(&self, datastore: DatastoreId) -> impl Iterator<Item = &Reservation> {
        self.reservations().filter(move |held| self.own_datastores(held).any(|id| id == datastore))
    }

    fn own_datastores<'a>(
        &self,
        held: &'a Reservation,
    ) -> impl Iterator<Item = DatastoreId> + use<'a> {
        let is_own = !held.is_for_migration() && !self.indexes.claims.contains_key(&held.id);
        held.place.delta.iter().chain(&held.place.disks).copied().filter(move |_| is_own)
    }

    pub(super) fn move_reservation(
        &mut self,
        at: ApplyContext,
        id: ReservationId,
        to: Placement,
    ) -> Answer {
        let is_closed = |id| self.datastore(id).is_some_and(|it| it.maintenance);
        let old = self
            .reservations
            .get(&id)
            .filter(|it| self.is_to_move(it) || self.own_datastores(it).any(is_closed))
            .cloned();
        let old = old.ok_or(Rejection::NoSuchReservation(id))?;
        let (owner, spec) = (old.meta.endpoint, &old.wish);
        check_shape(&spec.demand, &to)?;
        self.atomically(|fleet| {
            fleet.remove_reservation(&old);
            let matched = fleet.matched(owner, &spec.labels);
            let charge =
                fleet.admit_place(EndpointId::SYSTEM, &spec.demand, &to, &matched, true)?;
            fleet.record_placement(Planned { at: at.index, by: 0 }, to.host)?;
            let mut new = Reservation { charge, place: to, ..Reservation::clone(&old) };
            new.meta.modified = at.index;
            fleet.hold(new, &matched, hash::placement_spec(spec));
            fleet.note_opportunity(at.index);
            fleet.emit_change(at, owner, Subject::Reservation(id), ChangedPart::Location);
            Ok(Change::Reserved { items: vec![Ok(id)] })
        })
    }

    /// Applies the move of a reservation to a planner's copy of the fleet.
    pub(crate) fn project_reservation(&mut self, id: ReservationId, to: Placement) -> Answer {
        self.move_reservation(self.at_present(), id, to)
    }

    /// Releases the reservations that have expired.
    pub(super) fn expire_reservations(&mut self) {
        while let Some((until, id)) = self.indexes.expiries.get_min().copied() {
            if until > self.time {
                break;
            }
            let at =
                ApplyContext { index: self.index, time: self.time, endpoint: EndpointId::SYSTEM };
            self.end_reservation(at, id, FleetEventKind::Expired);
        }
    }

    /// Removes a reservation. A container VM that claimed it continues without a reservation.
    pub(super) fn end_reservation(
        &mut self,
        at: ApplyContext,
        id: ReservationId,
        why: FleetEventKind,
    ) {
        let Some(held) = self.reservations.get(&id).cloned() else { return };
        if let Some(container) = self.indexes.claims.get(&id).copied() {
            self.change_container(at, container, |vm| vm.reservation = None);
        }
        self.remove_reservation(&held);
        if self.feature_level >= FeatureLevel::ENDED_RESERVATIONS
            && let Some(key) = id.ended()
        {
            let ended = (Fingerprint::default(), Change::Nothing);
            self.keys.keep(self.feature_level, key, ended, self.time);
        }
        self.note_opportunity(at.index);
        self.emit(at, held.meta.endpoint, Subject::Reservation(id), why);
    }

    /// Returns the reservation if a new container VM may claim it: it must belong to the VM's
    /// endpoint, be unclaimed, and cover the demand.
    pub(super) fn claimable(
        &self,
        endpoint: EndpointId,
        id: ReservationId,
        demand: &Demand,
    ) -> Result<&Reservation, Rejection> {
        let held = self.reservation(id).ok_or(Rejection::NoSuchReservation(id))?;
        let free = !self.indexes.claims.contains_key(&id) && !held.is_for_migration();
        let fits = match self.feature_level >= FeatureLevel::UNPINNED_RESERVATIONS {
            true => self.is_within(held, demand),
            false => covers(&held.wish.demand, demand),
        };
        let is_usable = free && held.meta.endpoint == endpoint && fits;
        if is_usable { Ok(held) } else { Err(Rejection::OtherReservation(id)) }
    }

    /// Whether the reservation is large enough for the demand, and is on the host and datastores
    /// that the demand is pinned to. A reservation without a delta disk does not limit the delta
    /// disk's size.
    fn is_within(&self, held: &Reservation, demand: &Demand) -> bool {
        let disk = held.place.delta.map_or(Bytes::ZERO, |_| demand.disk);
        let request = AdmissionRequest::create(demand, None);
        covers(&held.wish.demand, &Demand { disk, ..demand.clone() })
            && self.host(held.place.host).is_some_and(|host| request.is_demanded(host))
            && demand.datastore.zip(held.place.delta).is_none_or(|(own, reserved)| own == reserved)
    }

    /// Whether the container VM needs no more CPU and memory than its reservation holds, so that a
    /// start on the reserved host can take that capacity over. A VM that was resized since its
    /// creation may need more.
    pub(crate) fn is_takeover(&self, held: &Reservation, demand: &Demand) -> bool {
        let reserved = &held.wish.demand;
        self.feature_level >= FeatureLevel::UNPINNED_RESERVATIONS
            && demand.cpu <= reserved.cpu
            && demand.memory_class() <= reserved.memory_class()
            && demand.memory_reservation <= reserved.memory_reservation
    }

    /// Returns the placement rules to check when a container VM starts on the host of its
    /// reservation. Omits the rules that already count the reservation there, because replacing the
    /// reservation with the VM does not change their counts.
    pub(crate) fn rules_for_takeover(
        &self,
        held: &Reservation,
        own: &MatchedRules,
    ) -> MatchedRules {
        let (reserved, mut rules) =
            (self.matched(held.meta.endpoint, &held.wish.labels), own.clone());
        rules.required.retain(|rule| rule.scope().is_none() || !reserved.required.contains(rule));
        rules
    }

    /// The reservation that a container VM claims, if it still exists.
    pub(super) fn claimed(&self, vm: &ContainerVm) -> Option<&Reservation> {
        self.reservation(vm.reservation?)
    }
}

/// Whether the `reserved` demand includes at least the resources of the `requested` demand.
fn covers(reserved: &Demand, requested: &Demand) -> bool {
    requested.cpu <= reserved.cpu
        && requested.memory_class() <= reserved.memory_class()
        && requested.memory_reservation <= reserved.memory_reservation
        && requested.disk <= reserved.disk
        && requested.disks.is_empty()
        && reserved.disks.is_empty()
        && requested.numa == reserved.numa
        && requested.networks.is_subset(&reserved.networks)
        && requested.resources.iter().all(|(name, amount)| {
            reserved.resources.get(name).is_some_and(|reserved| amount <= reserved)
        })
        && (!requested.shares.any() || reserved.shares.any())
}

/// Checks that each disk that the demand pins to a datastore is placed on that datastore. The
/// placement filters check only that the chosen datastores are usable.
fn check_pins(demand: &Demand, place: &Placement) -> Result<(), Rejection> {
    let disks = demand.disks.iter().map(|disk| disk.datastore).zip(&place.disks);
    let delta = place.delta.iter().map(|delta| (demand.datastore, delta));
    for (wanted, chosen) in delta.chain(disks) {
        if let Some(datastore) = wanted.filter(|wanted| wanted != chosen) {
            let refusal = berth_model::PlacementRefusal::DatastoreUnreachable { datastore };
            return Err(Rejection::DatastoreRefuses(refusal));
        }
    }
    Ok(())
}

/// The datastores of a placement, sorted and without duplicates.
pub(super) fn datastores_of(place: &Placement) -> Vec<DatastoreId> {
    let mut all: Vec<DatastoreId> = place.delta.into_iter().chain(place.disks.clone()).collect();
    all.sort_unstable();
    all.dedup();
    all
}
