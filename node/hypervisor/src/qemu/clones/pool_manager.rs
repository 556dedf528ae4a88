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
const IDLE_INTERVAL: Duration = Duration::from_secs(5);
/// Backoff after a failure to create a template or spare.
const RETRY_BACKOFF: Duration = Duration::from_secs(30);
/// Maximum number of templates kept in memory, at about 80 MiB each. The least recently used
/// template is evicted.
pub const KINDS_MAX: usize = 8;

/// The template and the spare VMs for one VM configuration ([`TemplateKind`]).
#[derive(Debug)]
pub struct KindPool {
    template: Option<Template>,
    /// Whether the last VM restored from the template completed its warm-up.
    verified: bool,
    pub spares: Vec<Spare>,
    /// Times at which VMs of this pool's template kind were started within the last
    /// [`pool_sizing::WINDOW`].
    start_times: VecDeque<Instant>,
    last_used: Instant,
    last_failure: Option<Instant>,
}

impl KindPool {
    /// Creates an empty pool for a template kind that was requested or is expected to be needed.
    pub fn new() -> KindPool {
        let (start_times, last_used) = (VecDeque::new(), Instant::now());
        KindPool {
            template: None,
            verified: false,
            spares: Vec::new(),
            start_times,
            last_used,
            last_failure: None,
        }
    }

    /// Records a VM start, and returns the template and, if requested, a spare. The template is
    /// withheld until a test VM restored from it has completed its warm-up, so that a faulty
    /// template cannot make a container start hang.
    pub fn take(&mut self, spare: bool) -> (Option<Template>, Option<Spare>) {
        self.last_used = Instant::now();
        self.start_times.push_back(self.last_used);
        // Take the newest spare: its memory is most likely still in the CPU caches.
        let last = if spare { self.spares.iter().rposition(Spare::is_alive) } else { None };
        let spare = last.map(|at| self.spares.remove(at));
        (self.template.clone().filter(|_| self.verified), spare)
    }

    /// Moves this pool's template to the front of the queue of templates to prepare.
    pub fn request(&mut self) {
        self.last_used = Instant::now();
    }

    /// Whether the pool's template still has to be created or verified with a test VM, and no
    /// recent failure is delaying that.
    fn is_pending(&self) -> bool {
        !self.verified && !self.is_backing_off()
    }

    /// Whether a VM start should wait for this pool's template instead of booting cold. True if the
    /// template is being prepared or is next in line among the pools in `all`, and the last attempt
    /// to prepare it did not fail.
    pub fn is_worth_waiting_for<'a>(&self, all: impl Iterator<Item = &'a KindPool>) -> bool {
        let ahead = all.filter(|other| other.is_pending() && other.priority() > self.priority());
        !self.verified && self.last_failure.is_none() && ahead.count() < 2
    }

    /// Returns the sort key for preparing templates. The pending template with the highest key is
    /// prepared first.
    fn priority(&self) -> impl Ord + use<> {
        (self.last_failure.is_none(), self.template.is_some(), self.last_used)
    }

    fn usage(&mut self, cost: Bytes) -> KindUsage {
        while self.start_times.front().is_some_and(|taken| taken.elapsed() >= pool_sizing::WINDOW) {
            self.start_times.pop_front();
        }
        let (ready, recent) = (self.spares.len(), self.start_times.len());
        KindUsage { ready, cost, recent, since: Some(self.last_used.elapsed()) }
    }

    /// Removes and returns the spares whose process has exited.
    fn take_dead_spares(&mut self) -> Vec<Spare> {
        self.spares.extract_if(.., |spare| !spare.is_alive()).collect()
    }

    fn is_backing_off(&self) -> bool {
        self.last_failure.is_some_and(|failed| failed.elapsed() < RETRY_BACKOFF)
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
        let Some(strong) = clones.upgrade() else { return };
        let Some(limits) = strong.limits else { return };
        match strong.next_task(limits) {
            Some(task) => {
                strong.run_task(task).await;
                strong.task_done.notify_waiters();
            }
            None => {
                strong.settled.send_replace(true);
                // The timeout lets the loop notice that `Clones` has been dropped.
                let _ = tokio::time::timeout(IDLE_INTERVAL, strong.changed.notified()).await;
            }
        }
    }
}

impl Clones {
    fn next_task(&self, limits: PoolLimits) -> Option<PoolTask> {
        let mut pools = self.lock_pools();
        let dead: Vec<Spare> = pools.values_mut().flat_map(KindPool::take_dead_spares).collect();
        if !dead.is_empty() {
            return Some(PoolTask::End(dead));
        }
        if pools.len() > KINDS_MAX
            && let Some((kind, _)) = pools.iter().min_by_key(|(_, kind_pool)| kind_pool.last_used)
        {
            let kind = kind.clone();
            return pools.remove(&kind).map(|kind_pool| PoolTask::End(kind_pool.spares));
        }
        // Create or verify missing templates before anything else, even if the warm pool is full,
        // because VM starts may be waiting for them.
        let pending = pools.iter().filter(|(_, pool)| pool.is_pending());
        if let Some((kind, pool)) = pending.max_by_key(|(_, it)| it.priority()) {
            return Some(match pool.template.clone() {
                Some(template) => PoolTask::Spare(kind.clone(), template, RestorePurpose::Proof),
                None => PoolTask::Template(kind.clone()),
            });
        }
        if self.starts.others() == 0 {
            self.in_burst.store(false, Relaxed);
        }
        let mut active_pools: Vec<(&TemplateKind, &mut KindPool)> =
            pools.iter_mut().filter(|(_, kind_pool)| !kind_pool.is_backing_off()).collect();
        let usages: Vec<KindUsage> = active_pools
            .iter_mut()
            .map(|(kind, kind_pool)| kind_pool.usage(kind.spare_cost()))
            .collect();
        self.metrics.ready(usages.iter().map(|one| one.ready).sum());
        match pool_sizing::step(&usages, limits, free_memory()) {
            PoolStep::Make(_) if self.in_burst.load(Relaxed) => Some(PoolTask::Wait),
            PoolStep::Make(at) => {
                let (kind, kind_pool) = active_pools.get(at)?;
                Some(PoolTask::Spare(
                    (*kind).clone(),
                    kind_pool.template.clone()?,
                    RestorePurpose::Stock,
                ))
            }
            PoolStep::End(at) => {
                active_pools.get_mut(at)?.1.spares.pop().map(|spare| PoolTask::End(vec![spare]))
            }
            PoolStep::Wait => Some(PoolTask::Wait),
            PoolStep::Nothing => None,
        }
    }

    async fn run_task(&self, task: PoolTask) {
        let started_at = Instant::now();
        let (kind, result) = match task {
            PoolTask::End(spares) => {
                for spare in spares {
                    spare.end().await;
                }
                return;
            }
            PoolTask::Wait => return tokio::time::sleep(pool_sizing::QUIET_PERIOD / 4).await,
            PoolTask::Template(kind) => {
                let result = self.factory.template(&kind).await;
                (kind, result.map(|template| ("template", Some(template), None)))
            }
            PoolTask::Spare(kind, template, purpose) => {
                let result = self.factory.spare(&kind, &template, None, purpose).await;
                (kind, result.map(|spare| ("spare", None, Some(spare))))
            }
        };
        let took = started_at.elapsed();
        let mut pools = self.lock_pools();
        // The pool is gone if the node is shutting down or the template was evicted in the
        // meantime. Returning drops `result`, which kills any spare VM that was just created.
        let Some(pool) = pools.get_mut(&kind) else { return };
        match result {
            Ok((what, template, spare)) => {
                tracing::info!(what, %kind, ?took, "added to the warm pool");
                self.metrics.made(what, took.as_secs_f64());
                pool.last_failure = None;
                pool.verified |= spare.is_some();
                pool.template = template.or(pool.template.take());
                pool.spares.extend(spare);
            }
            Err(error) => {
                let error = berth_node_base::error_chain::with_causes(&error);
                tracing::warn!(error, %kind, "cannot fill the warm pool; VMs will boot cold");
                pool.last_failure = Some(Instant::now());
                pool.verified = false;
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
