//! Several planner threads, each with its own placement worker and index, and one thread that
//! applies their decisions. This models replicas that all plan, without the log.
//!
//! ```text
//!  committer ── specs, fleet ────────────► planner 1..P (one worker each)
//!      ▲    ◄── Reserve, encoded ────────────┤
//!      └─────── answer, next fleet ─────────►┘   a rejected item is a conflict: decided again
//! ```
//!
//! While one planner's batch is applied, the others continue on their current fleet. They do not
//! partition the hosts, so conflicts occur.

use crate::checks::{none_of, over_capacity};
use crate::clock;
use crate::engine::{Commits, Engine, EngineError, NOW, limits, place_batch, placements};
use crate::mix::{Mix, Workload};
use crate::report::BenchReport;
use berth_model::change::Answer;
use berth_model::{PlacementSpec, ReservationId};
use berth_scheduler::Fleet;
use berth_scheduler_core::planner::placing::{
    PlaceAnswer, PlaceFailure, PlacementWorker, ReserveOutcome,
};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Duration;

/// Maximum number of placement batches measured per benchmark case, summed over all planner
/// threads.
const BATCHES_MAX: u64 = 400;

/// A message to a planner.
enum PlannerInput {
    Place { fleet: Arc<Fleet>, specs: Vec<Arc<PlacementSpec>> },
    Applied { fleet: Arc<Fleet>, number: u64, index: u64, answer: Answer },
}

/// A message from a planner. The first field is the planner's number.
enum PlannerOutput {
    Proposed(usize, u64, Vec<u8>),
    Done(usize, Result<PlaceAnswer, PlaceFailure>, u64),
}

/// A cell that is already filled with placements, and the source of further placement requests.
pub struct ParallelFixture {
    commits: Commits,
    mix: Mix,
    next: u64,
    placed: Vec<ReservationId>,
}

impl ParallelFixture {
    pub fn fill(workload: Workload, vms: u64, batch: u64, seed: u64) -> Result<Self, EngineError> {
        let mut engine = Engine::new(workload.cell, seed)?;
        let (mut next, mut placed) = (0, Vec::new());
        while next < vms {
            let count = batch.clamp(1, vms - next);
            let held = engine.place(&workload.mix.batch(next, count))?;
            placed.extend(held.into_iter().flatten().map(|held| held.id));
            next += count;
        }
        Ok(ParallelFixture { commits: engine.into_commits(), mix: workload.mix, next, placed })
    }
}

/// The results of one case.
#[derive(Debug, Default)]
struct ParallelResults {
    cpu: Duration,
    wall: Duration,
    decisions: u64,
    refused: u64,
    conflicts: u64,
}

/// Measures placement with 1, 2, 4 … up to `planners` planner threads, one thread count after
/// another on the same cell.
pub fn run(
    report: &mut BenchReport,
    mut fixture: ParallelFixture,
    batch: u64,
    planners: u32,
    seed: u64,
) -> Result<(), EngineError> {
    let powers = std::iter::successors(Some(1_u32), |count| count.checked_mul(2));
    let mut counts: Vec<u32> = powers.take_while(|count| *count < planners).collect();
    counts.push(planners);
    let mut cases = Vec::new();
    for count in counts {
        let case = format!("planners-{count}");
        let results = measure(&mut fixture, batch.max(1), count, seed)?;
        let decisions = results.decisions.max(1) as f64;
        let each = results.cpu.as_secs_f64() * 1e6 / decisions;
        report.figure(&case, "cpu_us_per_decision", each, "us");
        let per_second = results.decisions as f64 / results.wall.as_secs_f64().max(1e-9);
        report.figure(&case, "decisions_per_second", per_second, "1/s");
        report.figure(&case, "decisions", results.decisions as f64, "count");
        report.figure(&case, "conflicts", results.conflicts as f64, "count");
        report.figure(&case, "refused", results.refused as f64, "count");
        let over = over_capacity(fixture.commits.fleet());
        report.check(&case, "nothing_over_capacity", none_of(&over, "all recounted at the end"));
        let broken = fixture.commits.fleet().check_invariants();
        report.check(&case, "invariants", broken.map(|()| "at the end".to_owned()));
        cases.push(case);
    }
    let table = report.table(&cases, &["decisions_per_second", "cpu_us_per_decision", "conflicts"]);
    report.note(&table);
    Ok(())
}

fn measure(
    fixture: &mut ParallelFixture,
    batch: u64,
    planners: u32,
    seed: u64,
) -> Result<ParallelResults, EngineError> {
    let (sender, outputs) = channel();
    std::thread::scope(|scope| {
        let orders: Vec<Sender<PlannerInput>> = (0..planners)
            .map(|number| {
                let (orders, inputs) = channel();
                let sender = sender.clone();
                let seed = seed ^ (u64::from(number) << 32) ^ fixture.next;
                scope.spawn(move || Planner::new(number as usize, seed, sender).run(&inputs));
                orders
            })
            .collect();
        drop(sender);
        let rng = StdRng::seed_from_u64(seed);
        let mut committer = Committer { fixture, batch, rng, results: ParallelResults::default() };
        committer.run(&orders, &outputs)?;
        Ok(committer.results)
    })
}

struct Planner {
    number: usize,
    worker: PlacementWorker<()>,
    rng: StdRng,
    outputs: Sender<PlannerOutput>,
}

impl Planner {
    fn new(number: usize, seed: u64, outputs: Sender<PlannerOutput>) -> Planner {
        let rng = StdRng::seed_from_u64(seed);
        Planner { number, worker: PlacementWorker::new(limits()), rng, outputs }
    }

    /// Runs a planner thread until its input channel or its output channel is closed.
    fn run(mut self, orders: &Receiver<PlannerInput>) {
        for order in orders {
            let fleet = match order {
                PlannerInput::Place { fleet, specs } => {
                    let wanted = place_batch(&specs, &mut self.rng);
                    self.worker.submit(wanted, (), u64::MAX / 2, 0);
                    fleet
                }
                PlannerInput::Applied { fleet, number, index, answer } => {
                    let outcome = ReserveOutcome::Answered { index, answer };
                    self.worker.settle(number, outcome, &fleet, NOW);
                    fleet
                }
            };
            if self.turn(&fleet).is_none() {
                return;
            }
        }
    }

    /// Runs one iteration of the placement worker and sends its output. Returns `None` if the
    /// output channel is closed.
    fn turn(&mut self, fleet: &Arc<Fleet>) -> Option<()> {
        self.worker.turn(fleet, NOW);
        while let Some(task) = self.worker.next_explanation() {
            self.worker.explained(&task.run());
        }
        for proposal in self.worker.take_proposals() {
            let output = PlannerOutput::Proposed(self.number, proposal.number, proposal.bytes);
            self.outputs.send(output).ok()?;
        }
        for ((), answer) in self.worker.take_done() {
            let conflicts = self.worker.take_counts().conflicts;
            self.outputs.send(PlannerOutput::Done(self.number, answer, conflicts)).ok()?;
        }
        Some(())
    }
}

struct Committer<'a> {
    fixture: &'a mut ParallelFixture,
    batch: u64,
    rng: StdRng,
    results: ParallelResults,
}

impl Committer<'_> {
    fn run(
        &mut self,
        orders: &[Sender<PlannerInput>],
        output: &Receiver<PlannerOutput>,
    ) -> Result<(), EngineError> {
        let batches = (self.fixture.placed.len() as u64 / self.batch).clamp(8, BATCHES_MAX);
        let (cpu, started) = (clock::process_cpu(), clock::now());
        for planner in orders {
            self.send_batch(planner)?;
        }
        let (mut batches_sent, mut in_flight) = (orders.len() as u64, orders.len());
        while in_flight > 0 {
            // The channel closes only if the planner threads panicked. Leaving the thread scope
            // then propagates that panic.
            let Ok(output) = output.recv() else { break };
            match output {
                PlannerOutput::Proposed(planner, number, bytes) => {
                    let (index, answer) = self.fixture.commits.apply_bytes(&bytes)?;
                    let fleet = self.fixture.commits.snapshot();
                    if let Some(planner) = orders.get(planner) {
                        // A send fails only if the planner has exited, which is safe to ignore.
                        let _ =
                            planner.send(PlannerInput::Applied { fleet, number, index, answer });
                    }
                }
                PlannerOutput::Done(planner, answer, conflicts) => {
                    self.count(answer.map_err(EngineError::Trouble)?, conflicts);
                    in_flight -= 1;
                    if batches_sent < batches
                        && let Some(planner) = orders.get(planner)
                    {
                        self.send_batch(planner)?;
                        batches_sent += 1;
                        in_flight += 1;
                    }
                }
            }
        }
        self.results.cpu = clock::process_cpu().saturating_sub(cpu);
        self.results.wall = started.elapsed();
        Ok(())
    }

    fn count(&mut self, answer: PlaceAnswer, conflicts: u64) {
        self.results.conflicts += conflicts;
        for held in placements(answer) {
            match held {
                Some(held) => {
                    self.results.decisions += 1;
                    self.fixture.placed.push(held.id);
                }
                None => self.results.refused += 1,
            }
        }
    }

    /// Releases one batch of random reservations, and sends the planner a new batch to place.
    fn send_batch(&mut self, planner: &Sender<PlannerInput>) -> Result<(), EngineError> {
        let fixture = &mut *self.fixture;
        let mut leaving = Vec::new();
        for _ in 0..self.batch.min(fixture.placed.len() as u64) {
            let position = self.rng.random_range(0..fixture.placed.len());
            leaving.push(fixture.placed.swap_remove(position));
        }
        fixture.commits.release(leaving)?;
        let specs = fixture.mix.batch(fixture.next, self.batch);
        fixture.next += self.batch;
        let _ = planner.send(PlannerInput::Place { fleet: fixture.commits.snapshot(), specs });
        Ok(())
    }
}
