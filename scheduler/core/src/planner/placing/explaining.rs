//! The queue of pending explanations. Each explanation scans every host, so they are computed
//! outside the placement worker, one at a time. Requests of the same shape that are refused in the
//! meantime share an explanation.

use super::job::{AttemptClass, OrderedSpec};
use super::slab::SlabKey;
use super::worker::PlacementWorker;
use crate::fleet::Fleet;
use crate::placement::{PlacementQuery, explain_with};
use berth_model::command::{Command, CommandBody, Planned, Principal, Reserve, ReserveItem};
use berth_model::{
    EndpointId, Explanation, Placement, PlacementSpec, RequestId, ReservationId, Victim,
};
use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, PoisonError};

/// A request to explain why one item could not be placed.
#[derive(Debug)]
pub(super) struct ExplainRequest {
    pub fleet: Arc<Fleet>,
    /// The placements of the same request, and how many of them precede this item.
    pub before: Option<(Arc<Assumed>, usize)>,
    /// Whether to search for a change that would make the item fit.
    pub suggests: bool,
    /// The item's reservation ID. It affects the explanation, because admission control can refuse
    /// one ID and admit another.
    pub id: ReservationId,
    pub endpoint: EndpointId,
    pub spec: Arc<PlacementSpec>,
    pub hosts: usize,
}

/// The placements of one request's items, shared by the explanations of its refused items.
#[derive(Debug)]
pub(super) struct Assumed {
    placements: Vec<AssumedPlacement>,
    /// The fleet of the latest explanation, and the number of `placements` that it has. Explanations
    /// are computed in the order of the items, so each placement is usually applied once.
    latest: Mutex<Option<(Fleet, usize)>>,
}

impl Assumed {
    pub fn new(placements: Vec<AssumedPlacement>) -> Arc<Assumed> {
        Arc::new(Assumed { placements, latest: Mutex::new(None) })
    }

    /// Returns a copy of `fleet` in which the first `count` placements are reserved.
    fn reserved_in(&self, fleet: &Fleet, count: usize) -> Fleet {
        let mut latest = self.latest.lock().unwrap_or_else(PoisonError::into_inner);
        let earlier = latest.take().filter(|(_, applied)| *applied <= count);
        let (mut fleet, applied) = earlier.unwrap_or_else(|| (fleet.clone(), 0));
        if applied < count {
            reserve(&mut fleet, &self.placements[applied..count]);
        }
        *latest = Some((fleet.clone(), count));
        fleet
    }
}

/// Placement of an earlier item of a request. It counts as reserved while a later item's refusal is
/// explained.
#[derive(Clone, Debug)]
pub(super) struct AssumedPlacement {
    pub id: ReservationId,
    pub endpoint: EndpointId,
    pub spec: Arc<PlacementSpec>,
    pub place: Placement,
    pub victims: Vec<Victim>,
}

/// The placement request, or single item, that waits for the explanation of its refusal.
#[derive(Clone, Copy, Debug)]
pub(super) enum ExplainTarget {
    Item(SlabKey, u32),
    /// An item that gets only the refusal counts of a smaller item.
    Summary(SlabKey, u32),
    /// A whole gang, with the position of the item that does not fit.
    Whole(SlabKey, u32),
}

impl ExplainTarget {
    fn key(self) -> SlabKey {
        match self {
            ExplainTarget::Item(key, _)
            | ExplainTarget::Summary(key, _)
            | ExplainTarget::Whole(key, _) => key,
        }
    }
}

/// Queue of placement refusals whose explanations are yet to be computed or delivered.
#[derive(Debug, Default)]
pub(super) struct ExplainQueue {
    last: u64,
    /// Requests for an explanation whose computation has not started, each with its sequence
    /// number.
    queue: VecDeque<(u64, ExplainRequest)>,
    /// Sequence numbers of the queued explanations that other refused requests may share. The key
    /// is the endpoint and spec, and the number of hosts to list.
    open: BTreeMap<(AttemptClass, usize), u64>,
    targets: BTreeMap<u64, Vec<ExplainTarget>>,
}

impl ExplainQueue {
    /// Queues the computation of a refusal's explanation for `target`, or adds `target` to an
    /// equivalent queued computation. Returns the computation's number, for use with `join`.
    pub fn enqueue(&mut self, request: ExplainRequest, target: ExplainTarget) -> u64 {
        let class = AttemptClass::Shape(request.endpoint, OrderedSpec(Arc::clone(&request.spec)));
        let key = (class, request.hosts);
        let is_exclusive = request.before.is_some();
        if !is_exclusive && let Some(number) = self.open.get(&key) {
            let number = *number;
            self.join(number, target);
            return number;
        }
        self.last += 1;
        if !is_exclusive {
            self.open.insert(key, self.last);
        }
        self.queue.push_back((self.last, request));
        self.targets.insert(self.last, vec![target]);
        self.last
    }

    pub fn is_pending(&self, number: u64) -> bool {
        self.targets.contains_key(&number)
    }

    pub fn join(&mut self, number: u64, target: ExplainTarget) {
        self.targets.entry(number).or_default().push(target);
    }
}

/// The work of explaining one placement refusal. It can run on any thread.
#[derive(Debug)]
pub struct ExplainTask {
    number: u64,
    request: ExplainRequest,
}

/// The computed explanation of a placement refusal.
#[derive(Debug)]
pub struct Explained {
    number: u64,
    index: u64,
    pub explanation: Explanation,
}

impl ExplainTask {
    /// Computes why the item cannot be placed. Scans every host.
    pub fn run(self) -> Explained {
        let ExplainRequest { fleet, before, suggests, id, endpoint, spec, hosts } = self.request;
        let index = fleet.index();
        let query = PlacementQuery::hold(endpoint, &spec).with_id(id.as_bytes());
        let assumed = before.map(|(assumed, count)| assumed.reserved_in(&fleet, count));
        let fleet = assumed.as_ref().unwrap_or(&fleet);
        let kept = fleet.with_kept_places(spec.demand.priority);
        let explanation = explain_with(kept.as_ref().unwrap_or(fleet), &query, hosts, suggests);
        Explained { number: self.number, index, explanation }
    }
}

pub(super) fn reserve(fleet: &mut Fleet, before: &[AssumedPlacement]) {
    let reservation = |victim: &Victim| match victim {
        Victim::Reservation(_) => true,
        Victim::ContainerVm(_) => false,
    };
    let mut reserve = Reserve {
        planned: Planned { at: fleet.index(), by: 0 },
        wishes: Vec::with_capacity(before.len()),
        items: Vec::with_capacity(before.len()),
        gang: None,
    };
    for (spec_position, assumed) in (0..).zip(before.iter().cloned()) {
        let AssumedPlacement { id, endpoint, spec: shape, place, mut victims } = assumed;
        victims.retain(reservation);
        reserve.wishes.push(shape);
        reserve.items.push(ReserveItem {
            id,
            wish: spec_position,
            endpoint,
            place,
            hold_ms: None,
            victims,
        });
    }
    let command = Command::new(
        Principal::Local,
        EndpointId::SYSTEM,
        RequestId::from_bytes([0; 16]),
        CommandBody::Reserve(Box::new(reserve)),
    );
    // Errors are ignored: a rejected reservation allocates nothing, so the refusal is then
    // explained on a fleet without that reservation.
    let _ = fleet.apply(fleet.index(), fleet.time(), command);
}

impl<R> PlacementWorker<R> {
    /// Returns the next task that explains the refusal of a waiting placement request. Any number
    /// of tasks may be in progress.
    pub fn next_explanation(&mut self) -> Option<ExplainTask> {
        loop {
            let (number, request) = self.explaining.queue.pop_front()?;
            let class =
                AttemptClass::Shape(request.endpoint, OrderedSpec(Arc::clone(&request.spec)));
            let key = (class, request.hosts);
            if self.explaining.open.get(&key) == Some(&number) {
                self.explaining.open.remove(&key);
            }
            let waits = |target: &ExplainTarget| self.jobs.get(target.key()).is_some();
            if self.explaining.targets.get(&number).is_some_and(|all| all.iter().any(waits)) {
                return Some(ExplainTask { number, request });
            }
            self.explaining.targets.remove(&number);
        }
    }

    /// Delivers the explanation of a refusal to all placement requests that are waiting for it.
    pub fn explained(&mut self, explained: &Explained) {
        let Explained { number, index, explanation } = explained;
        for target in self.explaining.targets.remove(number).unwrap_or_default() {
            match target {
                ExplainTarget::Item(key, item) => {
                    self.answer_item(key, item, Err(Box::new(explanation.clone())), *index);
                }
                ExplainTarget::Summary(key, item) => {
                    let summary =
                        Explanation { hosts: Vec::new(), relaxation: None, ..explanation.clone() };
                    self.answer_item(key, item, Err(Box::new(summary)), *index);
                }
                ExplainTarget::Whole(key, blocker) => {
                    let Some(job) = self.jobs.get_mut(key) else { continue };
                    job.raise_revision(*index);
                    job.refuse_all(blocker, explanation);
                    self.finish(key);
                }
            }
        }
    }
}
