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
use crate::engine::{Commits, Engine, EngineError, NOW, held, limits, wanted};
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

/// Maximum number of batches measured per case, whatever the number of planners.
const BATCHES_MAX: u64 = 400;

/// A message to a planner.
enum PlannerInput {
    Place { fleet: Arc<Fleet>, wishes: Vec<Arc<PlacementSpec>> },
    Applied { fleet: Arc<Fleet>, number: u64, index: u64, answer: Answer },
}

/// A message from a planner. The first field is the planner's number.
enum PlannerOutput {
    Proposed(usize, u64, Vec<u8>),
    Done(usize, Result<PlaceAnswer, PlaceFailure>, u64),
}

/// A filled cell and the source of further requests.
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

/// Measures 1, 2, 4 … up to `planners` threads in turn, on the same fixture.
pub fn run(
    sheet: &mut BenchReport,
    mut ground: ParallelFixture,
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
        let found = measure(&mut ground, batch.max(1), count, seed)?;
        let decisions = found.decisions.max(1) as f64;
        let each = found.cpu.as_secs_f64() * 1e6 / decisions;
        sheet.figure(&case, "cpu_us_per_decision", each, "us");
        let per_second = found.decisions as f64 / found.wall.as_secs_f64().max(1e-9);
        sheet.figure(&case, "decisions_per_second", per_second, "1/s");
        sheet.figure(&case, "decisions", found.decisions as f64, "count");
        sheet.figure(&case, "conflicts", found.conflicts as f64, "count");
        sheet.figure(&case, "refused", found.refused as f64, "count");
        let over = over_capacity(ground.commits.fleet());
        sheet.check(&case, "nothing_over_capacity", none_of(&over, "all recounted at the end"));
        let broken = ground.commits.fleet().check_invariants();
        sheet.check(&case, "invariants", broken.map(|()| "at the end".to_owned()));
        cases.push(case);
    }
    let table = sheet.table(&cases, &["decisions_per_second", "cpu_us_per_decision", "conflicts"]);
    sheet.note(&table);
    Ok(())
}

fn measure(
    ground: &mut ParallelFixture,
    batch: u64,
    planners: u32,
    seed: u64,
) -> Result<ParallelResults, EngineError> {
    let (sender, told) = channel();
    std::thread::scope(|scope| {
        let orders: Vec<Sender<PlannerInput>> = (0..planners)
            .map(|number| {
                let (orders, given) = channel();
                let sender = sender.clone();
                let seed = seed ^ (u64::from(number) << 32) ^ ground.next;
                scope.spawn(move || Planner::new(number as usize, seed, sender).run(&given));
                orders
            })
            .collect();
        drop(sender);
        let source = StdRng::seed_from_u64(seed);
        let mut committer = Committer { ground, batch, source, found: ParallelResults::default() };
        committer.run(&orders, &told)?;
        Ok(committer.found)
    })
}

struct Planner {
    number: usize,
    desk: PlacementWorker<()>,
    source: StdRng,
    told: Sender<PlannerOutput>,
}

impl Planner {
    fn new(number: usize, seed: u64, told: Sender<PlannerOutput>) -> Planner {
        let source = StdRng::seed_from_u64(seed);
        Planner { number, desk: PlacementWorker::new(limits()), source, told }
    }

    /// Processes inputs until either channel is closed.
    fn run(mut self, orders: &Receiver<PlannerInput>) {
        for order in orders {
            let fleet = match order {
                PlannerInput::Place { fleet, wishes } => {
                    let wanted = wanted(&wishes, &mut self.source);
                    self.desk.submit(wanted, (), u64::MAX / 2, 0);
                    fleet
                }
                PlannerInput::Applied { fleet, number, index, answer } => {
                    let outcome = ReserveOutcome::Answered { index, answer };
                    self.desk.settle(number, outcome, &fleet, NOW);
                    fleet
                }
            };
            if self.turn(&fleet).is_none() {
                return;
            }
        }
    }

    /// Runs one worker turn and sends its output. Returns `None` if the output channel is closed.
    fn turn(&mut self, fleet: &Arc<Fleet>) -> Option<()> {
        self.desk.turn(fleet, NOW);
        while let Some(task) = self.desk.next_explanation() {
            self.desk.explained(&task.run());
        }
        for proposal in self.desk.take_proposals() {
            let told = PlannerOutput::Proposed(self.number, proposal.number, proposal.bytes);
            self.told.send(told).ok()?;
        }
        for ((), answer) in self.desk.take_done() {
            let conflicts = self.desk.take_counts().conflicts;
            self.told.send(PlannerOutput::Done(self.number, answer, conflicts)).ok()?;
        }
        Some(())
    }
}

struct Committer<'a> {
    ground: &'a mut ParallelFixture,
    batch: u64,
    source: StdRng,
    found: ParallelResults,
}

impl Committer<'_> {
    fn run(
        &mut self,
        orders: &[Sender<PlannerInput>],
        told: &Receiver<PlannerOutput>,
    ) -> Result<(), EngineError> {
        let batches = (self.ground.placed.len() as u64 / self.batch).clamp(8, BATCHES_MAX);
        let (cpu, began) = (clock::process_cpu(), clock::now());
        for planner in orders {
            self.give(planner)?;
        }
        let (mut given, mut owed) = (orders.len() as u64, orders.len());
        while owed > 0 {
            // The channel closes only if the planners panicked. Leaving the thread scope propagates
            // the panic.
            let Ok(told) = told.recv() else { break };
            match told {
                PlannerOutput::Proposed(planner, number, bytes) => {
                    let (index, answer) = self.ground.commits.apply_bytes(&bytes)?;
                    let fleet = self.ground.commits.snapshot();
                    if let Some(planner) = orders.get(planner) {
                        // A send fails only if the planner has exited, which is safe to ignore.
                        let _ =
                            planner.send(PlannerInput::Applied { fleet, number, index, answer });
                    }
                }
                PlannerOutput::Done(planner, answer, conflicts) => {
                    self.count(answer.map_err(EngineError::Trouble)?, conflicts);
                    owed -= 1;
                    if given < batches
                        && let Some(planner) = orders.get(planner)
                    {
                        self.give(planner)?;
                        given += 1;
                        owed += 1;
                    }
                }
            }
        }
        self.found.cpu = clock::process_cpu().saturating_sub(cpu);
        self.found.wall = began.elapsed();
        Ok(())
    }

    fn count(&mut self, answer: PlaceAnswer, conflicts: u64) {
        self.found.conflicts += conflicts;
        for held in held(answer) {
            match held {
                Some(held) => {
                    self.found.decisions += 1;
                    self.ground.placed.push(held.id);
                }
                None => self.found.refused += 1,
            }
        }
    }

    /// Releases one batch of random reservations, and sends the planner a new batch to place.
    fn give(&mut self, planner: &Sender<PlannerInput>) -> Result<(), EngineError> {
        let ground = &mut *self.ground;
        let mut leaving = Vec::new();
        for _ in 0..self.batch.min(ground.placed.len() as u64) {
            let position = self.source.random_range(0..ground.placed.len());
            leaving.push(ground.placed.swap_remove(position));
        }
        ground.commits.release(leaving)?;
        let wishes = ground.mix.batch(ground.next, self.batch);
        ground.next += self.batch;
        let _ = planner.send(PlannerInput::Place { fleet: ground.commits.snapshot(), wishes });
        Ok(())
    }
}
