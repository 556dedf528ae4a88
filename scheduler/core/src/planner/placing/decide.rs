//! Decides single items and whole jobs on the placement index, and handles items that do not fit.

use super::commands::{BatchBuilder, Decided};
use super::explaining::{Assumed, AssumedPlacement, ExplainRequest, ExplainTarget, reserve};
use super::job::{AttemptClass, JobUnit, OrderedSpec, PlacementAttempt, PlacementJob};
use super::request::{PlaceFailure, PlaceItemRequest, PlaceMode, PlacedItem};
use super::slab::SlabKey;
use super::worker::{Now, PlacementWorker};
use crate::fleet::Fleet;
use crate::placement::{PlacementIndex, PlacementQuery, Ticket};
use crate::planner::parked::ParkedRefusal;
use crate::planner::requeue::ChangeKinds;
use berth_model::{Demand, EndpointId, Placement, PlacementSpec, Rejection, Victim};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::Arc;

/// Maximum number of retries for a placement that found no host while uncommitted placements, which
/// could still fail, held capacity.
const REFUSALS_MAX: u8 = 2;
/// A request's first refusals are explained in full, until that has examined this many hosts. The
/// number of those refusals stays within [`FULL_EXPLANATIONS`].
const EXPLAINED_HOSTS_MAX: usize = 16_384;
const FULL_EXPLANATIONS: RangeInclusive<usize> = 4..=64;

/// A dry run blocks its worker until it is decided. It is rejected once admission control has refused
/// it this many items, on this many hosts in all.
const FAILOVER_REFUSALS_MAX: (usize, u64) = (8, 16_384);

/// Admission control plans restarts in an order that depends on the IDs, so it can refuse one of several
/// equal items. A dry run of up to this many items tries each, as the real request does.
const EXACT_ITEMS_MAX: usize = FAILOVER_REFUSALS_MAX.0;

/// A placement that was found and is counted in the placement index.
struct FoundPlacement {
    item: u32,
    place: Placement,
    victims: Vec<Victim>,
    ticket: Ticket,
}

/// An item of a placement request that does not fit once the request's earlier items are placed.
struct UnplacedItem {
    item: u32,
    found_before: usize,
}

pub(super) fn class_of<R>(job: &PlacementJob<R>, item: &PlaceItemRequest) -> AttemptClass {
    AttemptClass::Shape(item.endpoint, OrderedSpec(Arc::clone(job.spec(item.wish))))
}

/// Whether `one` differs from `other` only by needing less CPU or memory.
fn is_at_most(one: &PlacementSpec, other: &PlacementSpec) -> bool {
    let Demand { cpu, memory, .. } = other.demand;
    one.demand.cpu <= cpu
        && one.demand.memory <= memory
        && one.labels == other.labels
        && Demand { cpu, memory, ..one.demand.clone() } == other.demand
}

/// Finds a placement and records it as pending in the placement index. `item` is only copied to the
/// result. `earlier_victims` are the preemption victims of earlier items in the same command.
fn find(
    index: &mut PlacementIndex,
    request: &PlaceItemRequest,
    spec: &PlacementSpec,
    item: u32,
    earlier_victims: &[Victim],
) -> Option<FoundPlacement> {
    let query = PlacementQuery::hold(request.endpoint, spec).with_id(request.id.as_bytes());
    let (place, victims) = match earlier_victims {
        [] => index.decide(&query).map(|it| (it, Vec::new())).or_else(|| index.displace(&query))?,
        _ => {
            // The placement index still counts the VMs that earlier items preempt. That only
            // understates the free capacity, so its answer is safe unless a required placement rule
            // counts those VMs.
            let has_no_rule = index.matched(&query).required.is_empty();
            let free = has_no_rule.then(|| index.decide(&query)).flatten();
            free.map(|it| (it, Vec::new()))
                .or_else(|| index.decide_without(&query, earlier_victims))?
        }
    };
    let (place, victims) = spare_kept_places(index, &query, (place, victims))?;
    let ticket = index.take(&query, &place);
    Some(FoundPlacement { item, place, victims, ticket })
}

/// Returns `best`, or another placement if it would take the place that a lost VM keeps under a rule.
fn spare_kept_places(
    index: &mut PlacementIndex,
    query: &PlacementQuery<'_>,
    best: (Placement, Vec<Victim>),
) -> Option<(Placement, Vec<Victim>)> {
    if index.fleet().recovering_count() == 0 {
        return Some(best);
    }
    let matched = index.matched(query);
    let request = query.admission_request(&matched);
    if index.fleet().may_keep_place_on(best.0.host, &matched)
        && let Some(kept) = index.projected().with_kept_places(query.demand.priority)
        && !kept.is_within_limits(best.0.host, &request)
    {
        let other = index.decide_among(query, |host| kept.is_within_limits(host, &request));
        return other.map(|place| (place, Vec::new()));
    }
    Some(best)
}

fn assume<R>(job: &PlacementJob<R>, found: &FoundPlacement) -> AssumedPlacement {
    let request = job.request.items[found.item as usize];
    AssumedPlacement {
        id: request.id,
        endpoint: request.endpoint,
        spec: Arc::clone(job.spec(request.wish)),
        place: found.place.clone(),
        victims: found.victims.clone(),
    }
}

/// Repeats a dry run's refused item with the earlier items reserved, as a real request would.
/// `reserved` keeps that fleet, and the number of items in it.
fn find_after_commit<R>(
    index: &mut PlacementIndex,
    (job, item): (&PlacementJob<R>, u32),
    found: &[FoundPlacement],
    reserved: &mut Option<(Fleet, usize)>,
) -> Option<FoundPlacement> {
    let (fleet, count) = reserved.get_or_insert_with(|| (Fleet::clone(index.fleet()), 0));
    let new = &found[std::mem::replace(count, found.len())..];
    if !new.is_empty() {
        reserve(fleet, &Vec::from_iter(new.iter().map(|it| assume(job, it))));
    }
    let request = &job.request.items[item as usize];
    let query = PlacementQuery::hold(request.endpoint, job.spec(request.wish));
    let query = query.with_id(request.id.as_bytes());
    let (place, victims) = index.decide_on(fleet, &query)?;
    Some(FoundPlacement { item, ticket: index.take(&query, &place), place, victims })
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
        let request = job.request.items[item as usize];
        let spec = Arc::clone(job.spec(request.wish));
        if job.has_unknown_outcome && self.already_held(attempt, item, &request) {
            return;
        }
        self.refresh();
        let Some(index) = &mut self.index else { return };
        self.counts.decided += 1;
        match find(index, &request, &spec, item, builder.victims_of(attempt.key)) {
            Some(FoundPlacement { place, victims, ticket, .. }) => {
                builder.push(&mut self.jobs, Decided { attempt, item, place, victims, ticket });
                if attempt.first_of_class {
                    self.retry_next_in_class(&AttemptClass::Shape(
                        request.endpoint,
                        OrderedSpec(spec),
                    ));
                }
            }
            None if self.already_held(attempt, item, &request) => {}
            None if self.is_confirmed(attempt) => self.no_place(attempt, builder.len() > 0, now),
            None => {}
        }
    }

    /// Whether the item's reservation already exists, for example because the client repeated its
    /// request. If so, responds with that reservation once this replica's fleet is confirmed up to
    /// date.
    fn already_held(
        &mut self,
        attempt: PlacementAttempt,
        item: u32,
        request: &PlaceItemRequest,
    ) -> bool {
        let Some(fleet) = self.index.as_ref().map(|index| index.fleet()) else { return false };
        let Some(existing) = fleet.reservation(request.id) else { return false };
        if existing.meta.endpoint != request.endpoint {
            return false;
        }
        let revision = fleet.index();
        let (place, reservation) = (existing.place.clone(), Some(request.id));
        let placed = PlacedItem { place, reservation, victims: Vec::new() };
        if self.is_confirmed(attempt) {
            self.answer_item(attempt.key, item, Ok(placed), revision);
        }
        true
    }

    pub(super) fn decide_whole(&mut self, attempt: PlacementAttempt, builder_open: bool, now: Now) {
        let key = attempt.key;
        let Some(job) = self.jobs.get(key) else { return };
        let (mode, gang, items) = (job.request.mode, job.request.gang, job.request.items.len());
        if job.has_unknown_outcome && self.all_held(attempt) {
            return;
        }
        if mode == PlaceMode::Decide && !self.is_confirmed(attempt) {
            return;
        }
        let (found, unplaced) = self.find_all(key);
        let decided = found.len() + unplaced.len();
        if gang.is_none() && decided < items {
            self.drop_found(found);
            let (what, value) = ("number of items".to_owned(), items.to_string());
            let rule = format!(
                "too many of them lack failover capacity; send at most the first {decided} at once"
            );
            return self
                .fail(key, PlaceFailure::Rejected(Rejection::Invalid { what, value, rule }));
        }
        match (mode, gang) {
            (PlaceMode::Decide, None) => self.answer_dry_run(key, found, &unplaced),
            (PlaceMode::Decide, Some(_)) if unplaced.is_empty() => {
                self.answer_dry_run(key, found, &unplaced)
            }
            (PlaceMode::Hold { .. }, _) if unplaced.is_empty() => {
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
            (PlaceMode::Decide, Some(_)) => self.refuse_gang(key, found, &unplaced),
            (PlaceMode::Hold { .. }, _) => {
                if self.all_held(attempt) || !self.is_confirmed(attempt) {
                    self.drop_found(found);
                } else if self.is_final(attempt, builder_open)
                    && self.jobs.get(key).is_some_and(|job| !job.waits(now.ms))
                {
                    self.refuse_gang(key, found, &unplaced);
                } else {
                    self.drop_found(found);
                    self.no_place(attempt, builder_open, now);
                }
            }
        }
    }

    /// Finds placements for all items of a job, in order. For a gang, stops at the first item that
    /// does not fit. Any other job stops at [`FAILOVER_REFUSALS_MAX`].
    fn find_all(&mut self, key: SlabKey) -> (Vec<FoundPlacement>, Vec<UnplacedItem>) {
        self.refresh();
        let (mut found, mut unplaced, mut earlier_victims) = (Vec::new(), Vec::new(), Vec::new());
        let (Some(job), Some(index)) = (self.jobs.get(key), &mut self.index) else {
            return (found, unplaced);
        };
        // The kinds of item that admission control has refused since the last placement.
        let (mut refused, mut costly_items, mut costly_hosts) = (BTreeSet::new(), 0, 0);
        let mut reserved = None;
        for (item, request) in (0..).zip(&job.request.items) {
            self.counts.decided += 1;
            if !refused.is_empty() && refused.contains(&class_of(job, request)) {
                unplaced.push(UnplacedItem { item, found_before: found.len() });
                continue;
            }
            if costly_items >= FAILOVER_REFUSALS_MAX.0 && costly_hosts >= FAILOVER_REFUSALS_MAX.1 {
                break;
            }
            let before = index.failover_refusals();
            let mut place = find(index, request, job.spec(request.wish), item, &earlier_victims);
            // The search for victims only approximates the failover capacity of uncommitted items.
            if place.is_none() && !earlier_victims.is_empty() && job.request.gang.is_none() {
                place = find_after_commit(index, (job, item), &found, &mut reserved);
            }
            match place {
                Some(place) => {
                    refused.clear();
                    earlier_victims.extend(&place.victims);
                    found.push(place);
                }
                None => {
                    unplaced.push(UnplacedItem { item, found_before: found.len() });
                    if job.request.gang.is_some() {
                        break;
                    }
                    if let hosts @ 1.. = index.failover_refusals().saturating_sub(before) {
                        if job.request.items.len() > EXACT_ITEMS_MAX {
                            refused.insert(class_of(job, request));
                        }
                        (costly_items, costly_hosts) = (costly_items + 1, costly_hosts + hosts);
                    }
                }
            }
        }
        (found, unplaced)
    }

    /// Whether every item of a gang already has a reservation, because an earlier `Reserve` command
    /// for the gang was applied.
    fn all_held(&mut self, attempt: PlacementAttempt) -> bool {
        let (Some(job), Some(index)) = (self.jobs.get(attempt.key), &self.index) else {
            return false;
        };
        let items = job.request.items.clone();
        let fleet = index.fleet();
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

    /// Responds to a dry run and removes its pending decisions from the placement index.
    fn answer_dry_run(
        &mut self,
        key: SlabKey,
        found: Vec<FoundPlacement>,
        unplaced: &[UnplacedItem],
    ) {
        let revision = self.index.as_ref().map_or(0, |index| index.fleet().index());
        // Unplaced items with the same endpoint and spec share one explanation of the refusal,
        // computed for the first of them.
        let mut explained: BTreeMap<AttemptClass, u64> = BTreeMap::new();
        let assumed = (!unplaced.is_empty()).then(|| self.assumed(key, &found)).flatten();
        for UnplacedItem { item, found_before } in unplaced {
            self.counts.refused += 1;
            let Some(job) = self.jobs.get(key) else { break };
            let class = class_of(job, &job.request.items[*item as usize]);
            let target = ExplainTarget::Item(key, *item);
            match explained.get(&class) {
                Some(number) => self.explaining.join(*number, target),
                None => {
                    let before = assumed.clone().map(|assumed| (assumed, *found_before));
                    explained.extend(
                        self.request_explanation(key, *item, before, target).map(|it| (class, it)),
                    );
                }
            }
        }
        if let Some(job) = self.jobs.get_mut(key) {
            job.raise_revision(revision);
        }
        for FoundPlacement { item, place, victims, ticket } in found {
            self.counts.told += 1;
            self.drop_ticket(ticket);
            let placed = PlacedItem { place, reservation: None, victims };
            self.answer_item(key, item, Ok(placed), revision);
        }
    }

    fn refuse_gang(&mut self, key: SlabKey, found: Vec<FoundPlacement>, unplaced: &[UnplacedItem]) {
        if let Some(UnplacedItem { item, found_before }) = unplaced.first() {
            self.counts.refused += 1;
            let before = self.assumed(key, &found).map(|assumed| (assumed, *found_before));
            self.request_explanation(key, *item, before, ExplainTarget::Whole(key, *item));
        }
        self.drop_found(found);
    }

    fn assumed(&self, key: SlabKey, found: &[FoundPlacement]) -> Option<Arc<Assumed>> {
        let job = self.jobs.get(key)?;
        Some(Assumed::new(found.iter().map(|it| assume(job, it)).collect()))
    }

    /// Requests an explanation of why one item does not fit, assuming that the placements `before`
    /// are reserved. Returns the explanation's number, unless a smaller item's explanation is used.
    fn request_explanation(
        &mut self,
        key: SlabKey,
        item: u32,
        before: Option<(Arc<Assumed>, usize)>,
        target: ExplainTarget,
    ) -> Option<u64> {
        let (job, index) = (self.jobs.get_mut(key)?, self.index.as_ref()?);
        let request = job.request.items[item as usize];
        let spec = Arc::clone(job.spec(request.wish));
        let affordable = EXPLAINED_HOSTS_MAX / index.fleet().hosts().len().max(1);
        let is_full = job.explanations.len()
            < affordable.clamp(*FULL_EXPLANATIONS.start(), *FULL_EXPLANATIONS.end());
        // Every host refuses a larger item for the reason that it refused a smaller one.
        let is_smaller = |(number, endpoint, other): &&(u64, EndpointId, Arc<PlacementSpec>)| {
            *endpoint == request.endpoint
                && is_at_most(other, &spec)
                && self.explaining.is_pending(*number)
        };
        if !is_full
            && let ExplainTarget::Item(..) = target
            && let Some((number, ..)) = job.explanations.iter().rfind(is_smaller)
        {
            self.explaining.join(*number, ExplainTarget::Summary(key, item));
            return None;
        }
        let explain_request = ExplainRequest {
            fleet: Arc::clone(index.fleet()),
            before: before.filter(|(_, count)| *count > 0),
            suggests: is_full,
            id: request.id,
            endpoint: request.endpoint,
            spec: Arc::clone(&spec),
            hosts: job.request.explain_hosts,
        };
        let number = self.explaining.enqueue(explain_request, target);
        job.explanations.push((number, request.endpoint, spec));
        Some(number)
    }

    /// Whether a placement refusal is final: no uncommitted placement could still fail and free
    /// capacity, or the item was already retried `REFUSALS_MAX` times. Without that limit, a worker
    /// that is never idle would retry forever.
    fn is_final(&self, attempt: PlacementAttempt, builder_open: bool) -> bool {
        attempt.refusals >= REFUSALS_MAX || (self.batches.is_empty() && !builder_open)
    }

    /// Handles an attempt that found no placement. Retries it after the commands in flight finish,
    /// lets it wait for free capacity, or refuses it.
    fn no_place(&mut self, attempt: PlacementAttempt, builder_open: bool, now: Now) {
        if !self.is_final(attempt, builder_open) {
            self.tentative_refusals.push((self.next_batch + u64::from(builder_open), attempt));
            return;
        }
        let Some(job) = self.jobs.get(attempt.key) else { return };
        if !job.waits(now.ms) {
            self.refuse(attempt);
            return;
        }
        let (class, endpoint, position) = match attempt.unit {
            JobUnit::Item(item) => {
                let request = &job.request.items[item as usize];
                (class_of(job, request), request.endpoint, item)
            }
            JobUnit::Whole => {
                let first = job.request.items.first();
                let endpoint = first.map_or(EndpointId::SYSTEM, |item| item.endpoint);
                (AttemptClass::Whole(attempt.key), endpoint, 0)
            }
        };
        let refused =
            ParkedRefusal { endpoint, kinds: ChangeKinds::ALL, at: self.requeue_triggers.now() };
        self.parked.park(class, refused, (job.arrival, position), attempt);
    }

    /// Refuses a placement attempt without further retries, and queues the computation of the
    /// refusal's explanation.
    pub(super) fn refuse(&mut self, attempt: PlacementAttempt) {
        match attempt.unit {
            JobUnit::Item(item) => {
                self.counts.refused += 1;
                self.request_explanation(
                    attempt.key,
                    item,
                    None,
                    ExplainTarget::Item(attempt.key, item),
                );
            }
            JobUnit::Whole => {
                let (found, unplaced) = self.find_all(attempt.key);
                if unplaced.is_empty() {
                    // The gang fits after all, because capacity was freed since its last attempt.
                    // Requeue it so that it is reserved.
                    self.drop_found(found);
                    self.queue(attempt);
                } else {
                    self.refuse_gang(attempt.key, found, &unplaced);
                }
            }
        }
    }

    fn retry_next_in_class(&mut self, class: &AttemptClass) {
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
        if let Some(index) = &mut self.index {
            index.settle(ticket);
            self.stale = true;
        }
    }
}
