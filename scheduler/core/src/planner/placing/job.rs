//! One request while it is under way: what of it is answered, and what is known of the rest.

use super::request::{PlaceAnswer, PlaceBatch, PlaceFailure, PlaceMode, PlacedItem};
use super::slab::SlabKey;
use berth_model::{EndpointId, Explanation, PlacementSpec, Rejection};
use std::cmp::Ordering;
use std::sync::Arc;

/// A request in progress. `R` is its response channel.
#[derive(Debug)]
pub(super) struct PlacementJob<R> {
    pub wanted: PlaceBatch,
    pub reply: R,
    /// Milliseconds of the caller's clock.
    pub deadline: u64,
    /// Until then what is refused stays in the queue; zero for not at all.
    pub wait_until: u64,
    /// Order of arrival.
    pub arrival: u64,
    answers: Vec<Option<Result<PlacedItem, Box<Explanation>>>>,
    left: usize,
    revision: u64,
    blocker: Option<u32>,
    /// A commit of it had no known outcome.
    pub doubt: bool,
    /// Items in commands that were sent and not answered.
    pub sent: u32,
    /// The last reason why it is not done yet.
    pub trouble: PlaceFailure,
}

/// The part of a job that is decided in one step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum JobUnit {
    Item(u32),
    /// All of it: a gang, or a dry run.
    Whole,
}

/// One attempt to decide a unit.
#[derive(Clone, Copy, Debug)]
pub(super) struct PlacementAttempt {
    pub key: SlabKey,
    pub unit: JobUnit,
    /// How often apply said no.
    pub tries: u8,
    /// How often it was refused while decisions were under way that might come to nothing.
    pub refusals: u8,
    /// Asked again on behalf of its class.
    pub first_of_class: bool,
}

/// Orders the attempts of one endpoint by arrival, then by position in their request.
pub(super) type AttemptOrder = (u64, u32);

impl PlacementAttempt {
    pub fn new(key: SlabKey, unit: JobUnit) -> Self {
        Self { key, unit, tries: 0, refusals: 0, first_of_class: false }
    }
}

/// Requests that get the same result.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum AttemptClass {
    Shape(EndpointId, OrderedSpec),
    /// A gang is like no other.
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
    pub fn new(wanted: PlaceBatch, reply: R, deadline: u64, wait_until: u64, arrival: u64) -> Self {
        let left = wanted.items.len();
        Self {
            wanted,
            reply,
            deadline,
            wait_until,
            arrival,
            answers: vec![None; left],
            left,
            revision: 0,
            blocker: None,
            doubt: false,
            sent: 0,
            trouble: PlaceFailure::Full,
        }
    }

    /// Whether it is decided in one step.
    pub fn is_whole(&self) -> bool {
        self.wanted.gang.is_some() || self.wanted.mode == PlaceMode::Decide
    }

    /// The highest priority of the job's specs.
    pub fn priority(&self) -> i16 {
        let items = self.wanted.items.iter();
        items.map(|item| self.wish(item.wish).demand.priority).max().unwrap_or_default()
    }

    /// The spec at a position, which was validated when the job arrived.
    pub fn wish(&self, position: u32) -> &Arc<PlacementSpec> {
        &self.wanted.wishes[position as usize]
    }

    /// Until when it waits for room.
    pub fn waits(&self, now: u64) -> bool {
        now < self.wait_until
    }

    pub fn is_open(&self, item: u32) -> bool {
        self.answers.get(item as usize).is_some_and(Option::is_none)
    }

    /// Answers one item; whether that was the last.
    pub fn answer(&mut self, item: u32, answer: Result<PlacedItem, Box<Explanation>>) -> bool {
        if let Some(open @ None) = self.answers.get_mut(item as usize) {
            *open = Some(answer);
            self.left -= 1;
        }
        self.left == 0
    }

    /// Every item that is open, with the explanation of the one that stops them all.
    pub fn refuse_all(&mut self, blocker: u32, explanation: &Explanation) {
        self.blocker = Some(blocker);
        for open in self.answers.iter_mut().filter(|answer| answer.is_none()) {
            *open = Some(Err(Box::new(explanation.clone())));
        }
        self.left = 0;
    }

    pub fn true_at(&mut self, revision: u64) {
        self.revision = self.revision.max(revision);
    }

    /// The whole answer, once nothing is open. What was refused may yet be held by a command of unknown
    /// fate, should room appear before that comes through.
    pub fn finish(self) -> (R, Result<PlaceAnswer, PlaceFailure>) {
        if self.doubt && self.answers.iter().flatten().any(Result::is_err) {
            return (self.reply, Err(PlaceFailure::Unknown));
        }
        let answer = PlaceAnswer {
            revision_index: self.revision,
            items: self.answers.into_iter().flatten().collect(),
            blocker: self.blocker,
        };
        (self.reply, Ok(answer))
    }

    /// What to say when its time is up.
    pub fn given_up(self) -> (R, Result<PlaceAnswer, PlaceFailure>) {
        let held = |answer: &Option<Result<PlacedItem, _>>| matches!(answer, Some(Ok(_)));
        let holds = self.wanted.mode != PlaceMode::Decide && self.answers.iter().any(held);
        let unsure = self.doubt || self.sent > 0 || holds;
        (self.reply, Err(if unsure { PlaceFailure::Unknown } else { self.trouble }))
    }
}

/// Whether a rejected decision may come out differently when it is made again.
pub(super) fn may_differ(rejection: &Rejection) -> bool {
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
        | Rejection::PortTaken { .. } => false,
    }
}
