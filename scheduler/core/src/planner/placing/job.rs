//! The state of a placement request in progress, and its attempts.

use super::request::{PlaceAnswer, PlaceBatch, PlaceFailure, PlaceMode, PlacedItem};
use super::slab::SlabKey;
use berth_model::{EndpointId, Explanation, PlacementSpec, Rejection};
use std::cmp::Ordering;
use std::sync::Arc;

/// A request in progress. `R` is its response channel.
#[derive(Debug)]
pub(super) struct PlacementJob<R> {
    pub request: PlaceBatch,
    pub reply: R,
    /// Deadline in milliseconds on the caller's clock.
    pub deadline: u64,
    /// Refused items wait for capacity until this time. Zero disables waiting.
    pub wait_until: u64,
    /// Sequence number of the job's arrival.
    pub arrival: u64,
    answers: Vec<Option<Result<PlacedItem, Box<Explanation>>>>,
    remaining: usize,
    revision: u64,
    blocker: Option<u32>,
    /// True if a `Reserve` command with items of this request had an unknown outcome, so those
    /// items may be reserved.
    pub has_unknown_outcome: bool,
    /// Number of this request's items in `Reserve` commands whose outcome is not known yet.
    pub in_flight: u32,
    /// The explanations that were requested for refused items: the number, endpoint and spec of each.
    pub explanations: Vec<(u64, EndpointId, Arc<PlacementSpec>)>,
    /// The failure to report if the deadline passes.
    pub failure: PlaceFailure,
}

/// The part of a placement request that is decided in one step: one item or all items.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum JobUnit {
    Item(u32),
    /// All items at once, for a gang or a dry run.
    Whole,
}

/// One attempt to place a single item or a whole job.
#[derive(Clone, Copy, Debug)]
pub(super) struct PlacementAttempt {
    pub key: SlabKey,
    pub unit: JobUnit,
    /// Number of times that the state machine rejected a decision for this item or job.
    pub tries: u8,
    /// Number of times that this attempt found no placement while uncommitted placements, which
    /// could still fail, held capacity.
    pub refusals: u8,
    /// True if this attempt is the retry for a group of equivalent refused requests. The group's
    /// next request is retried only if this attempt succeeds.
    pub first_of_class: bool,
}

/// Orders the attempts of one endpoint by arrival, then by position in their request.
pub(super) type AttemptOrder = (u64, u32);

impl PlacementAttempt {
    pub fn new(key: SlabKey, unit: JobUnit) -> Self {
        Self { key, unit, tries: 0, refusals: 0, first_of_class: false }
    }
}

/// Key that groups equivalent placement requests, which all get the same result.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum AttemptClass {
    Shape(EndpointId, OrderedSpec),
    /// A gang. It is never grouped with other requests.
    Whole(SlabKey),
}

/// A placement spec with an arbitrary total order. Specs with equal fields compare as equal.
#[derive(Clone, Debug)]
pub(super) struct OrderedSpec(pub Arc<PlacementSpec>);

impl Ord for OrderedSpec {
    fn cmp(&self, other: &Self) -> Ordering {
        if Arc::ptr_eq(&self.0, &other.0) {
            return Ordering::Equal;
        }
        let PlacementSpec { demand, labels } = &*self.0;
        demand.cmp(&other.0.demand).then_with(|| labels.cmp(&other.0.labels))
    }
}

impl PartialOrd for OrderedSpec {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for OrderedSpec {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other) == Ordering::Equal
    }
}

impl Eq for OrderedSpec {}

impl<R> PlacementJob<R> {
    pub fn new(
        request: PlaceBatch,
        reply: R,
        deadline: u64,
        wait_until: u64,
        arrival: u64,
    ) -> Self {
        let remaining = request.items.len();
        Self {
            request,
            reply,
            deadline,
            wait_until,
            arrival,
            answers: vec![None; remaining],
            remaining,
            revision: 0,
            blocker: None,
            has_unknown_outcome: false,
            in_flight: 0,
            explanations: Vec::new(),
            failure: PlaceFailure::Full,
        }
    }

    /// Whether all items of the job are decided in one step.
    pub fn is_whole(&self) -> bool {
        self.request.gang.is_some() || self.request.mode == PlaceMode::Decide
    }

    /// The highest priority of the job's specs.
    pub fn priority(&self) -> i16 {
        let items = self.request.items.iter();
        items.map(|item| self.spec(item.wish).demand.priority).max().unwrap_or_default()
    }

    /// The placement spec at `position` in the request's spec list. All positions were validated
    /// when the request arrived.
    pub fn spec(&self, position: u32) -> &Arc<PlacementSpec> {
        &self.request.wishes[position as usize]
    }

    /// Whether the job is still willing to wait for capacity at time `now`.
    pub fn waits(&self, now: u64) -> bool {
        now < self.wait_until
    }

    pub fn is_open(&self, item: u32) -> bool {
        self.answers.get(item as usize).is_some_and(Option::is_none)
    }

    /// Records the result of one item. Returns true if all items have a result.
    pub fn answer(&mut self, item: u32, answer: Result<PlacedItem, Box<Explanation>>) -> bool {
        if let Some(open @ None) = self.answers.get_mut(item as usize) {
            *open = Some(answer);
            self.remaining -= 1;
        }
        self.remaining == 0
    }

    /// Refuses every undecided item of a gang with `explanation`, the reason why item `blocker` did
    /// not fit.
    pub fn refuse_all(&mut self, blocker: u32, explanation: &Explanation) {
        self.blocker = Some(blocker);
        for open in self.answers.iter_mut().filter(|answer| answer.is_none()) {
            *open = Some(Err(Box::new(explanation.clone())));
        }
        self.remaining = 0;
    }

    pub fn raise_revision(&mut self, revision: u64) {
        self.revision = self.revision.max(revision);
    }

    /// Builds the response once all items have a result. Returns `Unknown` if an item was refused
    /// after a command with an unknown outcome, because that command could still reserve it.
    pub fn finish(self) -> (R, Result<PlaceAnswer, PlaceFailure>) {
        if self.has_unknown_outcome && self.answers.iter().flatten().any(Result::is_err) {
            return (self.reply, Err(PlaceFailure::Unknown));
        }
        let answer = PlaceAnswer {
            revision_index: self.revision,
            items: self.answers.into_iter().flatten().collect(),
            blocker: self.blocker,
        };
        (self.reply, Ok(answer))
    }

    /// Builds the failure response for a job that is abandoned, for example at its deadline.
    pub fn into_failure(self) -> (R, Result<PlaceAnswer, PlaceFailure>) {
        let held = |answer: &Option<Result<PlacedItem, _>>| matches!(answer, Some(Ok(_)));
        let holds = self.request.mode != PlaceMode::Decide && self.answers.iter().any(held);
        let unsure = self.has_unknown_outcome || self.in_flight > 0 || holds;
        (self.reply, Err(if unsure { PlaceFailure::Unknown } else { self.failure }))
    }
}

/// Whether a rejected decision could succeed on a retry.
pub(super) fn is_retryable(rejection: &Rejection) -> bool {
    match rejection {
        Rejection::HostRefuses { .. }
        | Rejection::DatastoreRefuses(_)
        | Rejection::NoSuchHost
        | Rejection::NoSuchDatastore(_)
        | Rejection::QuotaExceeded { .. }
        | Rejection::GangBroken(_)
        | Rejection::NotDisplaceable(_)
        | Rejection::Overtaken { .. }
        | Rejection::DeadlinePassed => true,
        Rejection::NotBootstrapped
        | Rejection::NoSuchCluster(_)
        | Rejection::NoSuchEndpoint
        | Rejection::NoSuchContainer(_)
        | Rejection::NoSuchImage(_)
        | Rejection::NameTaken { .. }
        | Rejection::Invalid { .. }
        | Rejection::AlreadyRunning(_)
        | Rejection::NotRunning(_)
        | Rejection::StillRunning(_)
        | Rejection::BeingRemoved(_)
        | Rejection::NotWaiting(_)
        | Rejection::NotPlaced(_)
        | Rejection::StaleEpoch { .. }
        | Rejection::NoSuchRule(_)
        | Rejection::ConditionFailed { .. }
        | Rejection::InUse { .. }
        | Rejection::OtherReservation(_)
        | Rejection::NoSuchReservation(_)
        | Rejection::RollCall { .. }
        | Rejection::LevelTooLow { .. }
        | Rejection::KeyReused
        | Rejection::NoSuchToken(_)
        | Rejection::TokenEnded
        | Rejection::CertificateRevoked
        | Rejection::ReplicaShows { .. }
        | Rejection::NoSuchVolume(_)
        | Rejection::VolumeHeld { .. }
        | Rejection::VolumeBusy { .. }
        | Rejection::NoSuchNetwork(_)
        | Rejection::SubnetTaken { .. }
        | Rejection::AddressTaken { .. }
        | Rejection::NetworkFull { .. }
        | Rejection::Immovable { .. }
        | Rejection::Migrating { .. }
        | Rejection::RollingConflict(_)
        | Rejection::NoSuchService(_)
        | Rejection::NoSuchSecret { .. }
        | Rejection::ServiceConflict(_)
        | Rejection::PortTaken { .. } => false,
    }
}
