//! Manages the warm pool in the background: creates templates and spares one at a time, and stops
//! spares that no longer justify their memory.

use super::kind::TemplateKind;
use super::pool_sizing::{self, KindUsage, PoolStep};
use super::spare::{RestorePurpose, Spare};
use super::template::Template;
use super::{Clones, PoolLimits};
use berth_model::Bytes;
use std::collections::VecDeque;
use std::sync::Weak;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::time::Instant;

/// Polling interval of the pool manager while it is idle.
const TICK: Duration = Duration::from_secs(5);
/// Backoff after a failure to create a template or spare.
const RETRY: Duration = Duration::from_secs(30);
/// Maximum number of templates kept in memory, at about 80 MiB each. The least recently used kind
/// is evicted.
pub const KINDS_MAX: usize = 8;

/// The template and spares of one kind.
#[derive(Debug)]
pub struct KindPool {
    template: Option<Template>,
    /// Whether the last VM restored from the template completed its warm-up.
    proven: bool,
    pub spares: Vec<Spare>,
    /// Start times of this kind's VMs within the last [`pool_sizing::WINDOW`].
    taken: VecDeque<Instant>,
    used: Instant,
    failed: Option<Instant>,
}

impl KindPool {
    /// Creates an empty pool for a kind that was requested or is expected.
    pub fn new() -> KindPool {
        let (taken, used) = (VecDeque::new(), Instant::now());
        KindPool { template: None, proven: false, spares: Vec::new(), taken, used, failed: None }
    }

    /// Records a start, and returns the template and, if requested, a spare. An unverified template
    /// is withheld, so that no start waits for a guest that never responds.
    pub fn take(&mut self, spare: bool) -> (Option<Template>, Option<Spare>) {
        self.used = Instant::now();
        self.taken.push_back(self.used);
        // Take the newest spare: its memory is most likely still in the CPU caches.
        let last = if spare { self.spares.iter().rposition(Spare::lives) } else { None };
        let spare = last.map(|at| self.spares.remove(at));
        (self.template.clone().filter(|_| self.proven), spare)
    }

    /// Moves the kind to the front of the queue for templates.
    pub fn request(&mut self) {
        self.used = Instant::now();
    }

    /// Whether the pool manager is about to create or check the template.
    fn is_pending(&self) -> bool {
        !self.proven && !self.is_backing_off()
    }

    /// Whether the template is being prepared or is next among `all`, and has not failed before.
    pub fn is_worth_waiting_for<'a>(&self, all: impl Iterator<Item = &'a KindPool>) -> bool {
        let ahead = all.filter(|other| other.is_pending() && other.priority() > self.priority());
        !self.proven && self.failed.is_none() && ahead.count() < 2
    }

    /// The pending kind with the highest priority is prepared first.
    fn priority(&self) -> impl Ord + use<> {
        (self.failed.is_none(), self.template.is_some(), self.used)
    }

    fn usage(&mut self, cost: Bytes) -> KindUsage {
        while self.taken.front().is_some_and(|taken| taken.elapsed() >= pool_sizing::WINDOW) {
            self.taken.pop_front();
        }
        let (ready, recent) = (self.spares.len(), self.taken.len());
        KindUsage { ready, cost, recent, since: Some(self.used.elapsed()) }
    }

    /// Removes and returns the spares whose process has exited.
    fn dead(&mut self) -> Vec<Spare> {
        self.spares.extract_if(.., |spare| !spare.lives()).collect()
    }

    fn is_backing_off(&self) -> bool {
        self.failed.is_some_and(|failed| failed.elapsed() < RETRY)
    }
}

/// The pool manager's next task.
enum PoolTask {
    Template(TemplateKind),
    Spare(TemplateKind, Template, RestorePurpose),
    End(Vec<Spare>),
    Wait,
}

/// Runs the pool manager until [`Clones`] is dropped.
pub async fn manage_pools(clones: Weak<Clones>) {
    loop {
        let Some(held) = clones.upgrade() else { return };
        let Some(limits) = held.limits else { return };
        match held.next_task(limits) {
            Some(chore) => {
                held.run_task(chore).await;
                held.task_done.notify_waiters();
            }
            None => {
                held.settled.send_replace(true);
                // The timeout lets the loop notice that `Clones` has been dropped.
                let _ = tokio::time::timeout(TICK, held.changed.notified()).await;
            }
        }
    }
}

impl Clones {
    fn next_task(&self, limits: PoolLimits) -> Option<PoolTask> {
        let mut shelves = self.lock_pools();
        let dead: Vec<Spare> = shelves.values_mut().flat_map(KindPool::dead).collect();
        if !dead.is_empty() {
            return Some(PoolTask::End(dead));
        }
        if shelves.len() > KINDS_MAX
            && let Some((kind, _)) = shelves.iter().min_by_key(|(_, shelf)| shelf.used)
        {
            let kind = kind.clone();
            return shelves.remove(&kind).map(|shelf| PoolTask::End(shelf.spares));
        }
        // Starts may be waiting, so this comes first even if the warm pool is full.
        let pending = shelves.iter().filter(|(_, pool)| pool.is_pending());
        if let Some((kind, pool)) = pending.max_by_key(|(_, it)| it.priority()) {
            return Some(match pool.template.clone() {
                Some(template) => PoolTask::Spare(kind.clone(), template, RestorePurpose::Proof),
                None => PoolTask::Template(kind.clone()),
            });
        }
        if self.starts.others() == 0 {
            self.in_burst.store(false, Relaxed);
        }
        let mut known: Vec<(&TemplateKind, &mut KindPool)> =
            shelves.iter_mut().filter(|(_, shelf)| !shelf.is_backing_off()).collect();
        let uses: Vec<KindUsage> =
            known.iter_mut().map(|(kind, shelf)| shelf.usage(kind.spare_cost())).collect();
        self.metrics.ready(uses.iter().map(|one| one.ready).sum());
        match pool_sizing::step(&uses, limits, free_memory()) {
            PoolStep::Make(_) if self.in_burst.load(Relaxed) => Some(PoolTask::Wait),
            PoolStep::Make(at) => {
                let (kind, shelf) = known.get(at)?;
                Some(PoolTask::Spare(
                    (*kind).clone(),
                    shelf.template.clone()?,
                    RestorePurpose::Stock,
                ))
            }
            PoolStep::End(at) => {
                known.get_mut(at)?.1.spares.pop().map(|spare| PoolTask::End(vec![spare]))
            }
            PoolStep::Wait => Some(PoolTask::Wait),
            PoolStep::Nothing => None,
        }
    }

    async fn run_task(&self, chore: PoolTask) {
        let begun = Instant::now();
        let (kind, made) = match chore {
            PoolTask::End(spares) => {
                for spare in spares {
                    spare.end().await;
                }
                return;
            }
            PoolTask::Wait => return tokio::time::sleep(pool_sizing::CALM / 4).await,
            PoolTask::Template(kind) => {
                let made = self.workshop.template(&kind).await;
                (kind, made.map(|template| ("template", Some(template), None)))
            }
            PoolTask::Spare(kind, template, purpose) => {
                let made = self.workshop.spare(&kind, &template, None, purpose).await;
                (kind, made.map(|spare| ("spare", None, Some(spare))))
            }
        };
        let took = begun.elapsed();
        let mut shelves = self.lock_pools();
        // The node is shutting down or the kind was evicted. Dropping the result kills its VM.
        let Some(shelf) = shelves.get_mut(&kind) else { return };
        match made {
            Ok((what, template, spare)) => {
                tracing::info!(what, %kind, ?took, "added to the warm pool");
                self.metrics.made(what, took.as_secs_f64());
                shelf.failed = None;
                shelf.proven |= spare.is_some();
                shelf.template = template.or(shelf.template.take());
                shelf.spares.extend(spare);
            }
            Err(error) => {
                let error = berth_node_base::error_chain::with_causes(&error);
                tracing::warn!(error, %kind, "cannot fill the warm pool; VMs will boot cold");
                shelf.failed = Some(Instant::now());
                shelf.proven = false;
            }
        }
    }
}

/// Returns the host's `MemAvailable`, or 0 if it cannot be read.
fn free_memory() -> Bytes {
    let text = std::fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let line = text.lines().find_map(|line| line.strip_prefix("MemAvailable:"));
    let kib = line.and_then(|line| line.split_whitespace().next()?.parse::<u64>().ok());
    Bytes(kib.unwrap_or(0) << 10)
}
