//! Decides single items and whole jobs on the placement index, and handles items that do not fit.

use super::commands::{BatchBuilder, Decided};
use super::explaining::{AssumedPlacement, ExplainRequest, ExplainTarget};
use super::job::{AttemptClass, JobUnit, OrderedSpec, PlacementAttempt, PlacementJob};
use super::request::{PlaceFailure, PlaceItemRequest, PlaceMode, PlacedItem};
use super::slab::SlabKey;
use super::worker::{Now, PlacementWorker};
use crate::placement::{PlacementIndex, PlacementQuery, Ticket};
use crate::planner::parked::ParkedRefusal;
use crate::planner::requeue::ChangeKinds;
use berth_model::{EndpointId, Placement, PlacementSpec, Victim};
use std::sync::Arc;

/// Maximum number of retries for an item that was refused while other decisions were pending.
const REFUSALS_MAX: u8 = 2;

/// A placement that was found and is counted in the placement index.
struct FoundPlacement {
    item: u32,
    place: Placement,
    victims: Vec<Victim>,
    ticket: Ticket,
}

/// An item that could not be placed, given the placements found before it.
struct UnplacedItem {
    item: u32,
    found_before: usize,
}

pub(super) fn class_of<R>(job: &PlacementJob<R>, item: &PlaceItemRequest) -> AttemptClass {
    AttemptClass::Shape(item.endpoint, OrderedSpec(Arc::clone(job.wish(item.wish))))
}

/// Finds a placement and takes a ticket for it. `item` is only copied to the result.
/// `earlier_victims` are the victims of earlier items in the same command.
fn find(
    mirror: &mut PlacementIndex,
    wanted: &PlaceItemRequest,
    wish: &PlacementSpec,
    item: u32,
    gone: &[Victim],
) -> Option<FoundPlacement> {
    let ask = PlacementQuery::hold(wanted.endpoint, wish).with_id(wanted.id.as_bytes());
    let (place, victims) = match gone {
        [] => mirror.decide(&ask).map(|it| (it, Vec::new())).or_else(|| mirror.displace(&ask))?,
        _ => {
            // The index still counts the earlier victims. That is merely conservative, unless
            // required rules count them.
            let has_no_rule = mirror.matched(&ask).required.is_empty();
            let free = has_no_rule.then(|| mirror.decide(&ask)).flatten();
            free.map(|it| (it, Vec::new())).or_else(|| mirror.decide_without(&ask, gone))?
        }
    };
    let ticket = mirror.take(&ask, &place);
    Some(FoundPlacement { item, place, victims, ticket })
}

impl<R> PlacementWorker<R> {
    pub(super) fn decide_item(
        &mut self,
        attempt: PlacementAttempt,
        item: u32,
        builder: &mut BatchBuilder,
        now: Now,
    ) {
        let Some(job) = self.jobs.get(attempt.key).filter(|job| job.is_open(item)) else { return };
        let wanted = job.wanted.items[item as usize];
        let wish = Arc::clone(job.wish(wanted.wish));
        if job.doubt && self.already_held(attempt, item, &wanted) {
            return;
        }
        self.refresh();
        let Some(mirror) = &mut self.mirror else { return };
        self.counts.decided += 1;
        match find(mirror, &wanted, &wish, item, builder.victims_of(attempt.key)) {
            Some(FoundPlacement { place, victims, ticket, .. }) => {
                builder.push(&mut self.jobs, Decided { attempt, item, place, victims, ticket });
                if attempt.first_of_class {
                    self.ask_next(&AttemptClass::Shape(wanted.endpoint, OrderedSpec(wish)));
                }
            }
            None if self.already_held(attempt, item, &wanted) => {}
            None if self.is_confirmed(attempt) => self.no_place(attempt, builder.len() > 0, now),
            None => {}
        }
    }

    /// Whether the item's reservation already exists, as after a repeated request. If so, responds
    /// with it once the fleet is confirmed current.
    fn already_held(
        &mut self,
        attempt: PlacementAttempt,
        item: u32,
        wanted: &PlaceItemRequest,
    ) -> bool {
        let Some(fleet) = self.mirror.as_ref().map(|mirror| mirror.fleet()) else { return false };
        let Some(held) = fleet.reservation(wanted.id) else { return false };
        if held.meta.endpoint != wanted.endpoint {
            return false;
        }
        let revision = fleet.index();
        let (place, reservation) = (held.place.clone(), Some(wanted.id));
        let placed = PlacedItem { place, reservation, victims: Vec::new() };
        if self.is_confirmed(attempt) {
            self.answer_item(attempt.key, item, Ok(placed), revision);
        }
        true
    }

    pub(super) fn decide_whole(&mut self, attempt: PlacementAttempt, builder_open: bool, now: Now) {
        let key = attempt.key;
        let Some(job) = self.jobs.get(key) else { return };
        let (mode, gang) = (job.wanted.mode, job.wanted.gang);
        if job.doubt && self.all_held(attempt) {
            return;
        }
        if mode == PlaceMode::Decide && !self.is_confirmed(attempt) {
            return;
        }
        let (found, nowhere) = self.find_all(key);
        match (mode, gang) {
            (PlaceMode::Decide, None) => self.answer_dry_run(key, found, &nowhere),
            (PlaceMode::Decide, Some(_)) if nowhere.is_empty() => {
                self.answer_dry_run(key, found, &nowhere)
            }
            (PlaceMode::Hold { .. }, _) if nowhere.is_empty() => {
                let mut builder = BatchBuilder::default();
                for FoundPlacement { item, place, victims, ticket } in found {
                    let decided = Decided { attempt, item, place, victims, ticket };
                    builder.push(&mut self.jobs, decided);
                }
                let fits = builder.bytes() <= self.limits.command_bytes;
                if fits {
                    self.dispatch(builder, gang, now);
                } else {
                    self.withdraw(builder);
                    self.fail(key, PlaceFailure::TooLarge);
                }
            }
            (PlaceMode::Decide, Some(_)) => self.refuse_gang(key, found, &nowhere),
            (PlaceMode::Hold { .. }, _) => {
                if self.all_held(attempt) || !self.is_confirmed(attempt) {
                    self.drop_found(found);
                } else if self.is_final(attempt, builder_open)
                    && self.jobs.get(key).is_some_and(|job| !job.waits(now.ms))
                {
                    self.refuse_gang(key, found, &nowhere);
                } else {
                    self.drop_found(found);
                    self.no_place(attempt, builder_open, now);
                }
            }
        }
    }

    /// Finds placements for all items of a job, in order. For a gang, stops at the first item that
    /// does not fit.
    fn find_all(&mut self, key: SlabKey) -> (Vec<FoundPlacement>, Vec<UnplacedItem>) {
        self.refresh();
        let (mut found, mut nowhere, mut gone) = (Vec::new(), Vec::new(), Vec::new());
        let (Some(job), Some(mirror)) = (self.jobs.get(key), &mut self.mirror) else {
            return (found, nowhere);
        };
        for (item, wanted) in (0..).zip(&job.wanted.items) {
            self.counts.decided += 1;
            match find(mirror, wanted, job.wish(wanted.wish), item, &gone) {
                Some(place) => {
                    gone.extend(&place.victims);
                    found.push(place);
                }
                None => {
                    nowhere.push(UnplacedItem { item, found_before: found.len() });
                    if job.wanted.gang.is_some() {
                        break;
                    }
                }
            }
        }
        (found, nowhere)
    }

    /// Whether every item already has a reservation, because an earlier command of the gang was
    /// applied.
    fn all_held(&mut self, attempt: PlacementAttempt) -> bool {
        let (Some(job), Some(mirror)) = (self.jobs.get(attempt.key), &self.mirror) else {
            return false;
        };
        let items = job.wanted.items.clone();
        let fleet = mirror.fleet();
        let held = items.iter().all(|item| {
            fleet.reservation(item.id).is_some_and(|held| held.meta.endpoint == item.endpoint)
        });
        if held && self.is_confirmed(attempt) {
            for (position, item) in (0..).zip(&items) {
                self.already_held(attempt, position, item);
            }
        }
        held
    }

    /// Responds to a dry run and releases its tickets.
    fn answer_dry_run(
        &mut self,
        key: SlabKey,
        found: Vec<FoundPlacement>,
        nowhere: &[UnplacedItem],
    ) {
        let revision = self.mirror.as_ref().map_or(0, |mirror| mirror.fleet().index());
        // Items of the same shape share the explanation of the first such item.
        let mut explained: Vec<(AttemptClass, u64)> = Vec::new();
        for UnplacedItem { item, found_before } in nowhere {
            self.counts.refused += 1;
            let Some(job) = self.jobs.get(key) else { break };
            let class = class_of(job, &job.wanted.items[*item as usize]);
            let target = ExplainTarget::Item(key, *item);
            match explained.iter().find(|(known, _)| *known == class) {
                Some((_, number)) => self.explaining.join(*number, target),
                None => {
                    let number =
                        self.request_explanation(key, *item, &found[..*found_before], target);
                    explained.push((class, number));
                }
            }
        }
        if let Some(job) = self.jobs.get_mut(key) {
            job.true_at(revision);
        }
        for FoundPlacement { item, place, victims, ticket } in found {
            self.counts.told += 1;
            self.drop_ticket(ticket);
            let placed = PlacedItem { place, reservation: None, victims };
            self.answer_item(key, item, Ok(placed), revision);
        }
    }

    fn refuse_gang(&mut self, key: SlabKey, found: Vec<FoundPlacement>, nowhere: &[UnplacedItem]) {
        if let Some(UnplacedItem { item, found_before }) = nowhere.first() {
            self.counts.refused += 1;
            self.request_explanation(
                key,
                *item,
                &found[..*found_before],
                ExplainTarget::Whole(key, *item),
            );
        }
        self.drop_found(found);
    }

    /// Requests an explanation for one item, assuming that the placements in `found` are reserved.
    fn request_explanation(
        &mut self,
        key: SlabKey,
        item: u32,
        found: &[FoundPlacement],
        target: ExplainTarget,
    ) -> u64 {
        let (Some(job), Some(mirror)) = (self.jobs.get(key), &self.mirror) else { return 0 };
        let before = found.iter().map(|found| {
            let wanted = job.wanted.items[found.item as usize];
            AssumedPlacement {
                id: wanted.id,
                endpoint: wanted.endpoint,
                wish: Arc::clone(job.wish(wanted.wish)),
                place: found.place.clone(),
                victims: found.victims.clone(),
            }
        });
        let wanted = job.wanted.items[item as usize];
        let question = ExplainRequest {
            fleet: Arc::clone(mirror.fleet()),
            before: before.collect(),
            id: wanted.id,
            endpoint: wanted.endpoint,
            wish: Arc::clone(job.wish(wanted.wish)),
            hosts: job.wanted.explain_hosts,
        };
        self.explaining.ask(question, target)
    }

    /// Whether a refusal is final: no pending decision could still fail, or the item has been
    /// refused often enough. The second case covers a worker that is never idle.
    fn is_final(&self, attempt: PlacementAttempt, builder_open: bool) -> bool {
        attempt.refusals >= REFUSALS_MAX || (self.batches.is_empty() && !builder_open)
    }

    /// Handles an attempt that found no placement: defers, parks or refuses it.
    fn no_place(&mut self, attempt: PlacementAttempt, builder_open: bool, now: Now) {
        if !self.is_final(attempt, builder_open) {
            self.doubtful.push((self.next_batch + u64::from(builder_open), attempt));
            return;
        }
        let Some(job) = self.jobs.get(attempt.key) else { return };
        if !job.waits(now.ms) {
            self.refuse(attempt);
            return;
        }
        let (class, endpoint, position) = match attempt.unit {
            JobUnit::Item(item) => {
                let wanted = &job.wanted.items[item as usize];
                (class_of(job, wanted), wanted.endpoint, item)
            }
            JobUnit::Whole => {
                let first = job.wanted.items.first();
                let endpoint = first.map_or(EndpointId::SYSTEM, |item| item.endpoint);
                (AttemptClass::Whole(attempt.key), endpoint, 0)
            }
        };
        let refused = ParkedRefusal { endpoint, kinds: ChangeKinds::ALL, at: self.hopes.now() };
        self.parked.park(class, refused, (job.arrival, position), attempt);
    }

    /// Refuses an attempt for good, and requests an explanation.
    pub(super) fn refuse(&mut self, attempt: PlacementAttempt) {
        match attempt.unit {
            JobUnit::Item(item) => {
                self.counts.refused += 1;
                self.request_explanation(
                    attempt.key,
                    item,
                    &[],
                    ExplainTarget::Item(attempt.key, item),
                );
            }
            JobUnit::Whole => {
                let (found, nowhere) = self.find_all(attempt.key);
                if nowhere.is_empty() {
                    // Capacity appeared at the last moment, so requeue the job to reserve it.
                    self.drop_found(found);
                    self.queue(attempt);
                } else {
                    self.refuse_gang(attempt.key, found, &nowhere);
                }
            }
        }
    }

    fn ask_next(&mut self, class: &AttemptClass) {
        if let Some((_, next)) = self.parked.next(class) {
            self.queue(PlacementAttempt { first_of_class: true, refusals: 0, ..next });
        }
    }

    fn drop_found(&mut self, found: Vec<FoundPlacement>) {
        for found in found {
            self.drop_ticket(found.ticket);
        }
    }

    pub(super) fn drop_ticket(&mut self, ticket: Ticket) {
        if let Some(mirror) = &mut self.mirror {
            mirror.settle(ticket);
            self.stale = true;
        }
    }
}
