//! The whole planning process on one thread: the production placement worker and fleet, with
//! encoded commands between them.
//!
//! ```text
//!  specs ──► worker (queue, index lookup) ─► Reserve, encoded ─► Commits (decode, apply) ─► answer
//!              ▲                                                       │
//!              └──────────── follows the next fleet ◄──────────────────┘
//! ```
//!
//! Guarantees: CPU time is measured separately for each part. The worker retries an item that apply
//! rejects, and that counts as a conflict.
//!
//! Does not: write a log, replicate or wait.

mod commits;

pub use commits::Commits;

use crate::cell::{Cell, ENDPOINT};
use crate::clock;
use berth_model::command::Principal;
use berth_model::{
    Change, Placement, PlacementSpec, Rejection, RequestId, ReservationId, Timestamp,
};
use berth_scheduler::Fleet;
use berth_scheduler_core::fleet::format::{COMMAND_MAX, FormatError};
use berth_scheduler_core::planner::placing::{
    Now, PlaceAnswer, PlaceBatch, PlaceFailure, PlaceItemRequest, PlaceMode, PlacementWorker,
    ReserveOutcome, WorkerLimits,
};
use rand::rngs::StdRng;
use rand::{RngCore, SeedableRng};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// The constant time that benchmarks pass to the placement worker, so that no request deadline ever
/// passes.
pub const NOW: Now = Now { ms: 1, leader: Timestamp(0) };
const DEADLINE: u64 = 1 << 40;

/// An unexpected failure of the fleet or the placement worker in a benchmark.
#[derive(Debug, thiserror::Error)]
pub enum EngineError {
    #[error("the benchmark's cell or rules were rejected")]
    Refused(#[from] Rejection),
    #[error("unexpected response to a command: {0:?}")]
    OddAnswer(Box<Change>),
    #[error("a batch of placements failed: {0:?}")]
    Trouble(PlaceFailure),
    #[error("the placement worker is stuck: it returns no response and no proposal")]
    Stuck,
    #[error("cannot decode a command of the benchmark")]
    Format(#[from] FormatError),
}

/// The CPU time of each planning phase, and the numbers of successful, refused and conflicting
/// placements.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CpuSpent {
    /// Time spent queueing requests, choosing placements, and building and encoding commands.
    pub decide: Duration,
    /// Time spent decoding and applying commands.
    pub apply: Duration,
    /// Time spent publishing the fleet and updating the placement index.
    pub sync: Duration,
    /// Time spent explaining why placements were refused.
    pub explain: Duration,
    /// Number of placements found and reserved.
    pub decisions: u64,
    /// Number of requested items for which no placement was found.
    pub refused: u64,
    /// Number of placement decisions that the fleet rejected when their command was applied.
    pub conflicts: u64,
}

impl CpuSpent {
    /// Returns the total CPU time, excluding the time spent explaining refused placements.
    pub fn cpu(&self) -> Duration {
        self.decide + self.apply + self.sync
    }
}

/// A reserved placement.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HeldPlacement {
    pub id: ReservationId,
    /// The reserved host and datastores.
    pub place: Placement,
}

pub struct Engine {
    commits: Commits,
    worker: PlacementWorker<()>,
    /// Generates the reservation IDs.
    rng: StdRng,
    pub spent: CpuSpent,
}

impl Engine {
    pub fn new(cell: Cell, seed: u64) -> Result<Engine, EngineError> {
        let commits = Commits::new(cell)?;
        let worker = PlacementWorker::new(limits());
        let rng = StdRng::seed_from_u64(seed);
        Ok(Engine { commits, worker, rng, spent: CpuSpent::default() })
    }

    pub fn fleet(&self) -> &Fleet {
        self.commits.fleet()
    }

    pub fn commits(&mut self) -> &mut Commits {
        &mut self.commits
    }

    pub fn into_commits(self) -> Commits {
        self.commits
    }

    /// Places a batch of specs. The placements are decided in order and reserved with a few
    /// commands. Returns one result per spec, with `None` for each spec that could not be placed.
    pub fn place(
        &mut self,
        specs: &[Arc<PlacementSpec>],
    ) -> Result<Vec<Option<HeldPlacement>>, EngineError> {
        if specs.is_empty() {
            return Ok(Vec::new());
        }
        let batch = place_batch(specs, &mut self.rng);
        let mut lap = Lap::start();
        let mut snapshot = self.commits.snapshot();
        self.worker.submit(batch, (), DEADLINE, 0);
        self.worker.follow(&snapshot);
        lap.end(&mut self.spent.sync);
        loop {
            self.worker.turn(&snapshot, NOW);
            let proposals = self.worker.take_proposals();
            lap.end(&mut self.spent.decide);
            let has_no_proposals = proposals.is_empty();
            for proposal in proposals {
                let (index, answer) = self.commits.apply_bytes(&proposal.bytes)?;
                lap.end(&mut self.spent.apply);
                snapshot = self.commits.snapshot();
                self.worker.follow(&snapshot);
                lap.end(&mut self.spent.sync);
                let outcome = ReserveOutcome::Answered { index, answer };
                self.worker.settle(proposal.number, outcome, &snapshot, NOW);
                lap.end(&mut self.spent.decide);
            }
            let mut explained = false;
            while let Some(task) = self.worker.next_explanation() {
                self.worker.explained(&task.run());
                explained = true;
            }
            lap.end(&mut self.spent.explain);
            if let Some(((), answer)) = self.worker.take_done().pop() {
                lap.end(&mut self.spent.decide);
                return self.record_answer(answer);
            }
            if has_no_proposals && !explained && self.worker.queued() == 0 {
                return Err(EngineError::Stuck);
            }
        }
    }

    fn record_answer(
        &mut self,
        answer: Result<PlaceAnswer, PlaceFailure>,
    ) -> Result<Vec<Option<HeldPlacement>>, EngineError> {
        self.spent.conflicts += self.worker.take_counts().conflicts;
        let placements = placements(answer.map_err(EngineError::Trouble)?);
        let found = placements.iter().flatten().count() as u64;
        self.spent.decisions += found;
        self.spent.refused += placements.len() as u64 - found;
        Ok(placements)
    }

    pub fn release(&mut self, ids: Vec<ReservationId>) -> Result<(), EngineError> {
        if ids.is_empty() {
            return Ok(());
        }
        let mut lap = Lap::start();
        self.commits.release(ids)?;
        lap.end(&mut self.spent.apply);
        self.worker.follow(&self.commits.snapshot());
        lap.end(&mut self.spent.sync);
        Ok(())
    }
}

pub fn limits() -> WorkerLimits {
    WorkerLimits::new(1, COMMAND_MAX, None)
}

/// Builds a batch request for placements that stay reserved until they are released.
pub fn place_batch(specs: &[Arc<PlacementSpec>], rng: &mut StdRng) -> PlaceBatch {
    let mut request = [0; 16];
    rng.fill_bytes(&mut request);
    let mut positions: BTreeMap<*const PlacementSpec, u32> = BTreeMap::new();
    let mut shapes = Vec::new();
    let items = specs.iter().map(|spec| {
        let spec = *positions.entry(Arc::as_ptr(spec)).or_insert_with(|| {
            shapes.push(Arc::clone(spec));
            u32::try_from(shapes.len() - 1).unwrap_or(u32::MAX)
        });
        (spec, ENDPOINT)
    });
    let items = items.zip(0..).map(|((spec, endpoint), position)| PlaceItemRequest {
        wish: spec,
        endpoint,
        id: ReservationId::of_request(&request, position).once(),
    });
    let items = items.collect();
    PlaceBatch {
        principal: Principal::Local,
        request_id: RequestId::from_bytes([0; 16]),
        traceparent: None,
        wishes: shapes,
        items,
        gang: None,
        mode: PlaceMode::Hold { hold_ms: None },
        explain_hosts: 0,
    }
}

/// Returns the placements in request order, with `None` for each refusal.
pub fn placements(answer: PlaceAnswer) -> Vec<Option<HeldPlacement>> {
    let place = |placed: berth_scheduler_core::planner::placing::PlacedItem| {
        Some(HeldPlacement { id: placed.reservation?, place: placed.place })
    };
    answer.items.into_iter().map(|item| item.ok().and_then(place)).collect()
}

/// A stopwatch that attributes the process's CPU time to phases.
struct Lap {
    last: Duration,
}

impl Lap {
    fn start() -> Lap {
        Lap { last: clock::process_cpu() }
    }

    fn end(&mut self, part: &mut Duration) {
        let now = clock::process_cpu();
        *part += now.saturating_sub(self.last);
        self.last = now;
    }
}
