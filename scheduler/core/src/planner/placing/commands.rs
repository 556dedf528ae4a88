//! Batches decisions into `Reserve` commands, and routes the commands' results back to the jobs.

use super::job::{JobUnit, OrderedSpec, PlacementAttempt, PlacementJob, may_differ};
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
    held: Vec<BatchItem>,
    gang: bool,
    /// The index's fleet already reflects this command, so its tickets are settled.
    shown: bool,
}

impl ReserveBatch {
    pub(super) fn len(&self) -> usize {
        self.held.len()
    }
}

/// One item of a batch: its job, and its allocation until the batch is settled.
#[derive(Debug)]
struct BatchItem {
    key: SlabKey,
    item: u32,
    tries: u8,
    /// `None` once the fleet reflects the item.
    ticket: Option<Ticket>,
}

/// A batch under construction.
#[derive(Default)]
pub(super) struct BatchBuilder {
    wishes: Vec<Arc<PlacementSpec>>,
    positions: BTreeMap<OrderedSpec, u32>,
    /// The previous item's spec and its position, cached because consecutive items usually share a
    /// spec.
    last: Option<(Arc<PlacementSpec>, u32)>,
    items: Vec<ReserveItem>,
    held: Vec<BatchItem>,
    /// The job that preempted last, and its victims.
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

/// Upper bounds on the encoded size of an item without disks and victims, and of one id.
const ITEM_BYTES: usize = 112;
const ID_BYTES: usize = 36;

impl BatchBuilder {
    pub fn len(&self) -> usize {
        self.items.len()
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// The victims that a job has chosen in this batch. Other jobs' victims are not tracked, which
    /// can cause a conflict and a retry.
    pub fn victims_of(&self, job: SlabKey) -> &[Victim] {
        self.victims.as_ref().filter(|(key, _)| *key == job).map_or(&[], |(_, victims)| victims)
    }

    pub fn push<R>(&mut self, jobs: &mut Slab<PlacementJob<R>>, decided: Decided) {
        let Decided { attempt, item, place, victims, ticket } = decided;
        let Some(job) = jobs.get_mut(attempt.key) else { return };
        let wanted = job.wanted.items[item as usize];
        let wish = self.position(job.wish(wanted.wish));
        let hold_ms = match job.wanted.mode {
            PlaceMode::Hold { hold_ms } => hold_ms,
            PlaceMode::Decide => return,
        };
        job.sent += 1;
        if !victims.is_empty() {
            self.victims = Some((attempt.key, [self.victims_of(attempt.key), &victims].concat()));
        }
        self.deadline = self.deadline.max(job.deadline);
        self.bytes += ITEM_BYTES + ID_BYTES * (place.disks.len() + victims.len());
        let (id, endpoint) = (wanted.id, wanted.endpoint);
        self.items.push(ReserveItem { id, wish, endpoint, place, hold_ms, victims });
        self.held.push(BatchItem {
            key: attempt.key,
            item,
            tries: attempt.tries,
            ticket: Some(ticket),
        });
    }

    fn position(&mut self, wish: &Arc<PlacementSpec>) -> u32 {
        if let Some((last, position)) = &self.last
            && Arc::ptr_eq(last, wish)
        {
            return *position;
        }
        let next = u32::try_from(self.wishes.len()).expect("a batch is small");
        let position = *self.positions.entry(OrderedSpec(Arc::clone(wish))).or_insert(next);
        if position == next {
            self.bytes += berth_wire::codec::encode(wish).len();
            self.wishes.push(Arc::clone(wish));
        }
        self.last = Some((Arc::clone(wish), position));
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

/// Maximum number of attempts per item. Each retry means that another planner took the capacity.
const TRIES_MAX: u8 = 32;
/// Backoff in milliseconds after a proposal failed because there was no leader or the queue was
/// full.
const PAUSE_MS: u64 = 50;

impl<R> PlacementWorker<R> {
    /// Encodes the decisions as a `Reserve` command, and tracks the batch until its outcome is
    /// reported.
    pub(super) fn dispatch(&mut self, builder: BatchBuilder, gang: Option<GangId>, now: Now) {
        let Some(first) = builder.held.first().map(|taken| taken.key) else { return };
        let same = builder.held.iter().all(|taken| taken.key == first);
        let Some(job) = self.jobs.get(first) else { return };
        let wanted = &job.wanted;
        let (principal, traceparent) = if same {
            (wanted.principal.clone(), wanted.traceparent.clone())
        } else {
            (Principal::Scheduler(self.limits.replica), None)
        };
        let left = builder.deadline.saturating_sub(now.ms);
        let reserve = Reserve {
            planned: Planned {
                at: self.mirror.as_ref().map_or(0, |mirror| mirror.fleet().index()),
                by: self.limits.planner,
            },
            wishes: builder.wishes,
            items: builder.items,
            gang,
        };
        let command = Command {
            principal,
            // The API listener has already authorized the endpoint of each item.
            endpoint: EndpointId::SYSTEM,
            request: RequestId::from_bytes(*wanted.request_id.as_bytes()),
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
        self.batches
            .insert(number, ReserveBatch { reserve, held: builder.held, gang, shown: false });
        self.proposals.push(ReserveProposal { number, bytes, left });
    }

    /// Records the outcome of a command. If the command was applied, `fleet` must include it.
    pub fn settle(&mut self, number: u64, outcome: ReserveOutcome, fleet: &Arc<Fleet>, now: Now) {
        let Some(batch) = self.batches.remove(&number) else { return };
        let ReserveBatch { reserve, mut held, gang, .. } = batch;
        for ticket in held.iter_mut().filter_map(|taken| taken.ticket.take()) {
            self.drop_ticket(ticket);
        }
        self.follow(fleet);
        match outcome {
            ReserveOutcome::Answered { index, answer: Ok(Change::Reserved { items }) }
                if items.len() == held.len() =>
            {
                if gang && items.iter().any(Result::is_err) {
                    let why = items.into_iter().find_map(Result::err);
                    self.gang_rejected(held, why.map(broken_by));
                } else {
                    self.answered(held, *reserve, items, index);
                }
            }
            ReserveOutcome::Answered { answer: Err(rejection), .. } => {
                self.rejected(held, &rejection)
            }
            ReserveOutcome::Answered { .. } | ReserveOutcome::Unknown => {
                self.again(held, |job| {
                    job.doubt = true;
                    job.trouble = PlaceFailure::Unknown;
                });
            }
            // These failures need an operator or are permanent, so fail without retrying.
            ReserveOutcome::Refused(
                trouble @ (PlaceFailure::LowSpace | PlaceFailure::TooLarge | PlaceFailure::Stopped),
            ) => {
                for key in self.give_back(held) {
                    if let Some(job) = self.jobs.get_mut(key) {
                        job.trouble = trouble.clone();
                    }
                    self.give_up(key);
                }
            }
            ReserveOutcome::Refused(trouble) => {
                self.paused_until = now.ms + PAUSE_MS;
                self.again(held, |job| job.trouble = trouble.clone());
            }
        }
    }

    fn answered(
        &mut self,
        held: Vec<BatchItem>,
        reserve: Reserve,
        items: Vec<Result<ReservationId, Rejection>>,
        index: u64,
    ) {
        let mut conflicts = false;
        held.iter().for_each(|taken| self.sent_back(taken.key));
        for ((taken, item), answer) in held.into_iter().zip(reserve.items).zip(items) {
            let BatchItem { key, item: position, tries, ticket: _ } = taken;
            match answer {
                Ok(id) => {
                    self.counts.held += 1;
                    let placed = self.as_held(id, item.place, item.victims);
                    self.answer_item(key, position, Ok(placed), index);
                }
                Err(rejection) if may_differ(&rejection) && tries < TRIES_MAX => {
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
            self.hopes.note_dropped();
        }
    }

    /// Fails a job after a rejection that no retry can fix. Reports `Unknown` if the job may hold
    /// reservations anyway, unless its ids belong to another request.
    fn reject(&mut self, key: SlabKey, rejection: Rejection) {
        let is_others = matches!(rejection, Rejection::OtherReservation(_));
        let trouble = if !is_others && self.holds(key) {
            PlaceFailure::Unknown
        } else {
            PlaceFailure::Rejected(rejection)
        };
        self.fail(key, trouble);
    }

    /// Whether any command of the job has created a reservation or may still do so.
    fn holds(&self, key: SlabKey) -> bool {
        let (Some(job), Some(mirror)) = (self.jobs.get(key), &self.mirror) else { return false };
        let is_held = |item: &PlaceItemRequest| {
            let held = mirror.fleet().reservation(item.id);
            held.is_some_and(|held| held.meta.endpoint == item.endpoint)
        };
        job.doubt || job.sent > 0 || job.wanted.items.iter().any(is_held)
    }

    /// Returns the reservation's actual placement. If two requests used the same id, the earlier
    /// request determined it.
    pub(super) fn as_held(
        &self,
        id: ReservationId,
        place: Placement,
        victims: Vec<Victim>,
    ) -> PlacedItem {
        let found = self.mirror.as_ref().and_then(|mirror| mirror.fleet().reservation(id));
        match found {
            Some(held) if held.place != place => {
                PlacedItem { place: held.place.clone(), reservation: Some(id), victims: Vec::new() }
            }
            Some(_) | None => PlacedItem { place, reservation: Some(id), victims },
        }
    }

    /// Releases the decisions of a batch that was never proposed.
    pub(super) fn withdraw(&mut self, mut builder: BatchBuilder) {
        for ticket in builder.held.iter_mut().filter_map(|taken| taken.ticket.take()) {
            self.drop_ticket(ticket);
        }
        self.give_back(builder.held);
    }

    /// Settles the tickets of commands that `fleet` already reflects. Their results arrive slightly
    /// later, and double counting until then could refuse a request that fits.
    pub(super) fn let_shown_go(&mut self, fleet: &Fleet) {
        let Some(mirror) = &mut self.mirror else { return };
        for batch in self.batches.values_mut().filter(|batch| !batch.shown) {
            let mut items = batch.reserve.items.iter();
            let shows = |item: Option<&ReserveItem>| {
                item.is_some_and(|item| fleet.reservation(item.id).is_some())
            };
            // Rejected items have no reservation, so check both the first and the last item.
            batch.shown = shows(items.next()) || shows(items.next_back());
            if batch.shown {
                for ticket in batch.held.iter_mut().filter_map(|taken| taken.ticket.take()) {
                    mirror.settle(ticket);
                }
            }
        }
    }

    fn gang_rejected(&mut self, held: Vec<BatchItem>, why: Option<Rejection>) {
        self.counts.conflicts += held.len() as u64;
        let differs = why.as_ref().is_none_or(may_differ);
        let tries = held.iter().map(|taken| taken.tries).max().unwrap_or_default();
        let keys = self.give_back(held);
        self.hopes.note_dropped();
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

    /// Handles the rejection of a whole command, because of its deadline or its content.
    fn rejected(&mut self, held: Vec<BatchItem>, rejection: &Rejection) {
        if may_differ(rejection) {
            self.again(held, |job| job.trouble = PlaceFailure::Full);
            return;
        }
        for key in self.give_back(held) {
            self.reject(key, rejection.clone());
        }
    }

    /// Requeues all items of a batch, after calling `note` on each of their jobs.
    fn again(&mut self, held: Vec<BatchItem>, note: impl Fn(&mut PlacementJob<R>)) {
        let attempts: Vec<_> =
            held.iter().map(|taken| (taken.key, taken.item, taken.tries)).collect();
        for key in self.give_back(held) {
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
        self.hopes.note_dropped();
    }

    /// Marks the items as not in flight. Returns the keys of their jobs, without duplicates.
    fn give_back(&mut self, held: Vec<BatchItem>) -> Vec<SlabKey> {
        let mut keys = Vec::new();
        for taken in held {
            self.sent_back(taken.key);
            keys.push(taken.key);
        }
        keys.sort_unstable();
        keys.dedup();
        keys
    }

    fn sent_back(&mut self, key: SlabKey) {
        if let Some(job) = self.jobs.get_mut(key) {
            job.sent -= 1;
        }
    }
}

/// Unwraps `GangBroken` to the rejection of the item that caused the gang to fail.
fn broken_by(rejection: Rejection) -> Rejection {
    if let Rejection::GangBroken(why) = rejection { *why } else { rejection }
}
