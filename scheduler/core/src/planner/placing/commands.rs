//! Batches decisions into `Reserve` commands, and routes the commands' results back to the jobs.

use super::job::{JobUnit, OrderedSpec, PlacementAttempt, PlacementJob, is_retryable};
use super::request::{PlaceFailure, PlaceItemRequest, PlaceMode, PlacedItem};
use super::slab::{Slab, SlabKey};
use super::worker::{Now, PlacementWorker};
use crate::fleet::{Fleet, format};
use crate::placement::Ticket;
use berth_model::change::Answer;
use berth_model::command::{Command, CommandBody, Planned, Principal, Reserve, ReserveItem};
use berth_model::{
    Change, EndpointId, GangId, Placement, PlacementSpec, Rejection, RequestId, ReservationId,
    Timestamp, Victim,
};
use std::collections::BTreeMap;
use std::sync::Arc;

/// A `Reserve` command that is ready to be proposed.
#[derive(Debug)]
pub struct ReserveProposal {
    /// Identifies the command in [`PlacementWorker::settle`].
    pub number: u64,
    pub bytes: Vec<u8>,
    /// Timeout for the proposal in milliseconds: the time until the latest deadline of its jobs.
    pub left: u64,
}

/// A `Reserve` command in flight.
#[derive(Debug)]
pub(super) struct ReserveBatch {
    reserve: Box<Reserve>,
    entries: Vec<BatchItem>,
    gang: bool,
    /// True once the placement index's fleet includes this command. The index then stops counting
    /// the command's placements as pending.
    is_reflected: bool,
}

impl ReserveBatch {
    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }
}

/// One placement in a `Reserve` command: the request (job) that it belongs to, and its capacity
/// held in the placement index.
#[derive(Debug)]
struct BatchItem {
    key: SlabKey,
    item: u32,
    tries: u8,
    /// The item's pending allocation in the placement index. `None` once the fleet includes the
    /// item.
    ticket: Option<Ticket>,
}

/// Collects placement decisions for the next `Reserve` command.
#[derive(Default)]
pub(super) struct BatchBuilder {
    specs: Vec<Arc<PlacementSpec>>,
    positions: BTreeMap<OrderedSpec, u32>,
    /// The previous item's placement spec and its position in `specs`, cached because consecutive
    /// items usually share a spec.
    last: Option<(Arc<PlacementSpec>, u32)>,
    items: Vec<ReserveItem>,
    entries: Vec<BatchItem>,
    /// The latest placement request in this batch that needed preemption, and the victims that it
    /// chose.
    victims: Option<(SlabKey, Vec<Victim>)>,
    bytes: usize,
    deadline: u64,
}

/// A placement decision that is ready to be reserved.
pub(super) struct Decided {
    pub attempt: PlacementAttempt,
    pub item: u32,
    pub place: Placement,
    pub victims: Vec<Victim>,
    pub ticket: Ticket,
}

/// Upper bound on the encoded size of a `Reserve` item, excluding its disks and preemption victims.
/// `ID_BYTES` is the bound for one id.
const ITEM_BYTES: usize = 112;
const ID_BYTES: usize = 36;

impl BatchBuilder {
    pub fn len(&self) -> usize {
        self.items.len()
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// The preemption victims that the placement request `job` has chosen in this batch. Other
    /// requests' victims are not tracked, so two requests can choose the same victim, which causes
    /// a retry.
    pub fn victims_of(&self, job: SlabKey) -> &[Victim] {
        self.victims.as_ref().filter(|(key, _)| *key == job).map_or(&[], |(_, victims)| victims)
    }

    pub fn push<R>(&mut self, jobs: &mut Slab<PlacementJob<R>>, decided: Decided) {
        let Decided { attempt, item, place, victims, ticket } = decided;
        let Some(job) = jobs.get_mut(attempt.key) else { return };
        let request = job.request.items[item as usize];
        let spec_position = self.position(job.spec(request.wish));
        let hold_ms = match job.request.mode {
            PlaceMode::Hold { hold_ms } => hold_ms,
            PlaceMode::Decide => return,
        };
        job.in_flight += 1;
        if !victims.is_empty() {
            self.victims = Some((attempt.key, [self.victims_of(attempt.key), &victims].concat()));
        }
        self.deadline = self.deadline.max(job.deadline);
        self.bytes += ITEM_BYTES + ID_BYTES * (place.disks.len() + victims.len());
        let (id, endpoint) = (request.id, request.endpoint);
        self.items.push(ReserveItem { id, wish: spec_position, endpoint, place, hold_ms, victims });
        self.entries.push(BatchItem {
            key: attempt.key,
            item,
            tries: attempt.tries,
            ticket: Some(ticket),
        });
    }

    fn position(&mut self, spec: &Arc<PlacementSpec>) -> u32 {
        if let Some((last, position)) = &self.last
            && Arc::ptr_eq(last, spec)
        {
            return *position;
        }
        let next = u32::try_from(self.specs.len()).expect("a batch is small");
        let position = *self.positions.entry(OrderedSpec(Arc::clone(spec))).or_insert(next);
        if position == next {
            self.bytes += berth_wire::codec::encode(spec).len();
            self.specs.push(Arc::clone(spec));
        }
        self.last = Some((Arc::clone(spec), position));
        position
    }
}

/// The outcome of a `Reserve` command.
#[derive(Debug)]
pub enum ReserveOutcome {
    /// The command was applied at this log index.
    Answered { index: u64, answer: Answer },
    /// The command definitely was not applied and never will be.
    Refused(PlaceFailure),
    /// The command may or may not be applied.
    Unknown,
}

/// Maximum number of attempts to reserve one placement. An attempt is retried when another planner
/// took the chosen capacity first.
const TRIES_MAX: u8 = 32;
/// Backoff in milliseconds after a proposal failed because there was no leader or the queue was
/// full.
const PAUSE_MS: u64 = 50;

impl<R> PlacementWorker<R> {
    /// Encodes the decisions as a `Reserve` command, and tracks the batch until its outcome is
    /// reported.
    pub(super) fn dispatch(&mut self, builder: BatchBuilder, gang: Option<GangId>, now: Now) {
        let Some(first) = builder.entries.first().map(|entry| entry.key) else { return };
        let same = builder.entries.iter().all(|entry| entry.key == first);
        let Some(job) = self.jobs.get(first) else { return };
        let request = &job.request;
        let (principal, traceparent) = if same {
            (request.principal.clone(), request.traceparent.clone())
        } else {
            (Principal::Scheduler(self.limits.replica), None)
        };
        let left = builder.deadline.saturating_sub(now.ms);
        let reserve = Reserve {
            planned: Planned {
                at: self.index.as_ref().map_or(0, |index| index.fleet().index()),
                by: self.limits.planner,
            },
            wishes: builder.specs,
            items: builder.items,
            gang,
        };
        let command = Command {
            principal,
            // The API listener has already authorized the endpoint of each item.
            endpoint: EndpointId::SYSTEM,
            request: RequestId::from_bytes(*request.request_id.as_bytes()),
            traceparent,
            // Each item's id serves as its idempotency key.
            key: None,
            deadline: Some(Timestamp(now.leader.0.saturating_add(left))),
            condition: None,
            body: CommandBody::Reserve(Box::new(reserve)),
        };
        let bytes = format::encode_command(&command);
        let CommandBody::Reserve(reserve) = command.body else { return };
        let number = self.next_batch;
        self.next_batch += 1;
        let gang = gang.is_some();
        self.batches.insert(
            number,
            ReserveBatch { reserve, entries: builder.entries, gang, is_reflected: false },
        );
        self.proposals.push(ReserveProposal { number, bytes, left });
    }

    /// Records the outcome of a command. If the command was applied, `fleet` must include it.
    pub fn settle(&mut self, number: u64, outcome: ReserveOutcome, fleet: &Arc<Fleet>, now: Now) {
        let Some(batch) = self.batches.remove(&number) else { return };
        let ReserveBatch { reserve, mut entries, gang, .. } = batch;
        for ticket in entries.iter_mut().filter_map(|entry| entry.ticket.take()) {
            self.drop_ticket(ticket);
        }
        self.follow(fleet);
        match outcome {
            ReserveOutcome::Answered { index, answer: Ok(Change::Reserved { items }) }
                if items.len() == entries.len() =>
            {
                if gang && items.iter().any(Result::is_err) {
                    let why = items.into_iter().find_map(Result::err);
                    self.gang_rejected(entries, why.map(root_cause));
                } else {
                    self.answered(entries, *reserve, items, index);
                }
            }
            ReserveOutcome::Answered { answer: Err(rejection), .. } => {
                self.rejected(entries, &rejection)
            }
            ReserveOutcome::Answered { .. } | ReserveOutcome::Unknown => {
                self.requeue(entries, |job| {
                    job.has_unknown_outcome = true;
                    job.failure = PlaceFailure::Unknown;
                });
            }
            // The errors matched here are permanent or need an operator, so fail the placement
            // requests without retrying.
            ReserveOutcome::Refused(
                failure @ (PlaceFailure::LowSpace | PlaceFailure::TooLarge | PlaceFailure::Stopped),
            ) => {
                for key in self.finish_items(entries) {
                    if let Some(job) = self.jobs.get_mut(key) {
                        job.failure = failure.clone();
                    }
                    self.give_up(key);
                }
            }
            ReserveOutcome::Refused(failure) => {
                self.paused_until = now.ms + PAUSE_MS;
                self.requeue(entries, |job| job.failure = failure.clone());
            }
        }
    }

    fn answered(
        &mut self,
        entries: Vec<BatchItem>,
        reserve: Reserve,
        items: Vec<Result<ReservationId, Rejection>>,
        index: u64,
    ) {
        let mut conflicts = false;
        entries.iter().for_each(|entry| self.finish_item(entry.key));
        for ((entry, item), answer) in entries.into_iter().zip(reserve.items).zip(items) {
            let BatchItem { key, item: position, tries, ticket: _ } = entry;
            match answer {
                Ok(id) => {
                    self.counts.held += 1;
                    let placed = self.actual_placement(id, item.place, item.victims);
                    self.answer_item(key, position, Ok(placed), index);
                }
                Err(rejection) if is_retryable(&rejection) && tries < TRIES_MAX => {
                    conflicts = true;
                    self.counts.conflicts += 1;
                    let tries = tries + 1;
                    self.queue(PlacementAttempt {
                        tries,
                        ..PlacementAttempt::new(key, JobUnit::Item(position))
                    });
                }
                Err(rejection) => self.reject(key, rejection),
            }
        }
        if conflicts {
            self.requeue_triggers.note_dropped();
        }
    }

    /// Fails a placement request after a rejection that no retry can fix. Reports `Unknown` if some
    /// of its items may have been reserved anyway, unless the rejection is that a reservation id
    /// belongs to another request.
    fn reject(&mut self, key: SlabKey, rejection: Rejection) {
        let is_foreign_id = matches!(rejection, Rejection::OtherReservation(_));
        let failure = if !is_foreign_id && self.may_hold_reservations(key) {
            PlaceFailure::Unknown
        } else {
            PlaceFailure::Rejected(rejection)
        };
        self.fail(key, failure);
    }

    /// Whether any `Reserve` command of this placement request has created a reservation or may
    /// still do so.
    fn may_hold_reservations(&self, key: SlabKey) -> bool {
        let (Some(job), Some(index)) = (self.jobs.get(key), &self.index) else { return false };
        let is_held = |item: &PlaceItemRequest| {
            let reservation = index.fleet().reservation(item.id);
            reservation.is_some_and(|reservation| reservation.meta.endpoint == item.endpoint)
        };
        job.has_unknown_outcome || job.in_flight > 0 || job.request.items.iter().any(is_held)
    }

    /// Returns the placement that the fleet records for reservation `id`. It differs from `place`
    /// if an earlier request with the same id created the reservation.
    pub(super) fn actual_placement(
        &self,
        id: ReservationId,
        place: Placement,
        victims: Vec<Victim>,
    ) -> PlacedItem {
        let found = self.index.as_ref().and_then(|index| index.fleet().reservation(id));
        match found {
            Some(reservation) if reservation.place != place => PlacedItem {
                place: reservation.place.clone(),
                reservation: Some(id),
                victims: Vec::new(),
            },
            Some(_) | None => PlacedItem { place, reservation: Some(id), victims },
        }
    }

    /// Releases the capacity that the placement index holds for a batch of placements that was
    /// never proposed.
    pub(super) fn withdraw(&mut self, mut builder: BatchBuilder) {
        for ticket in builder.entries.iter_mut().filter_map(|entry| entry.ticket.take()) {
            self.drop_ticket(ticket);
        }
        self.finish_items(builder.entries);
    }

    /// Releases the placement index's holds for `Reserve` commands that `fleet` already includes.
    /// The commands' results arrive slightly later, and counting their capacity twice until then
    /// could refuse a request that fits.
    pub(super) fn settle_reflected_batches(&mut self, fleet: &Fleet) {
        let Some(index) = &mut self.index else { return };
        for batch in self.batches.values_mut().filter(|batch| !batch.is_reflected) {
            let mut items = batch.reserve.items.iter();
            let is_reserved = |item: Option<&ReserveItem>| {
                item.is_some_and(|item| fleet.reservation(item.id).is_some())
            };
            // The command was applied if one of its reservations exists. A rejected item has none,
            // so check the last item as well as the first.
            batch.is_reflected = is_reserved(items.next()) || is_reserved(items.next_back());
            if batch.is_reflected {
                for ticket in batch.entries.iter_mut().filter_map(|entry| entry.ticket.take()) {
                    index.settle(ticket);
                }
            }
        }
    }

    fn gang_rejected(&mut self, entries: Vec<BatchItem>, why: Option<Rejection>) {
        self.counts.conflicts += entries.len() as u64;
        let differs = why.as_ref().is_none_or(is_retryable);
        let tries = entries.iter().map(|entry| entry.tries).max().unwrap_or_default();
        let keys = self.finish_items(entries);
        self.requeue_triggers.note_dropped();
        for key in keys {
            match &why {
                Some(rejection) if !differs || tries >= TRIES_MAX => {
                    self.reject(key, rejection.clone());
                }
                Some(_) | None => {
                    let tries = tries + 1;
                    self.queue(PlacementAttempt {
                        tries,
                        ..PlacementAttempt::new(key, JobUnit::Whole)
                    });
                }
            }
        }
    }

    /// Handles a `Reserve` command that the state machine rejected as a whole, because its deadline
    /// had passed or its content was invalid.
    fn rejected(&mut self, entries: Vec<BatchItem>, rejection: &Rejection) {
        if is_retryable(rejection) {
            self.requeue(entries, |job| job.failure = PlaceFailure::Full);
            return;
        }
        for key in self.finish_items(entries) {
            self.reject(key, rejection.clone());
        }
    }

    /// Requeues all items of a `Reserve` command for a new decision, after calling `note` on the
    /// placement request of each item.
    fn requeue(&mut self, entries: Vec<BatchItem>, note: impl Fn(&mut PlacementJob<R>)) {
        let attempts: Vec<_> =
            entries.iter().map(|entry| (entry.key, entry.item, entry.tries)).collect();
        for key in self.finish_items(entries) {
            if let Some(job) = self.jobs.get_mut(key) {
                note(job);
            }
        }
        let mut last_whole = None;
        for (key, item, tries) in attempts {
            let Some(job) = self.jobs.get(key) else { continue };
            let unit = if job.is_whole() { JobUnit::Whole } else { JobUnit::Item(item) };
            if unit == JobUnit::Whole && last_whole.replace(key) == Some(key) {
                continue;
            }
            self.queue(PlacementAttempt { tries, ..PlacementAttempt::new(key, unit) });
        }
        self.requeue_triggers.note_dropped();
    }

    /// Records that these items' `Reserve` command is no longer in flight. Returns the keys of
    /// their placement requests, without duplicates.
    fn finish_items(&mut self, entries: Vec<BatchItem>) -> Vec<SlabKey> {
        let mut keys = Vec::new();
        for entry in entries {
            self.finish_item(entry.key);
            keys.push(entry.key);
        }
        keys.sort_unstable();
        keys.dedup();
        keys
    }

    fn finish_item(&mut self, key: SlabKey) {
        if let Some(job) = self.jobs.get_mut(key) {
            job.in_flight -= 1;
        }
    }
}

/// Unwraps `GangBroken` to the rejection of the item that caused the gang to fail.
fn root_cause(rejection: Rejection) -> Rejection {
    if let Rejection::GangBroken(why) = rejection { *why } else { rejection }
}
