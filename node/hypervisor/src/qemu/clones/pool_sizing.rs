//! Decides how many spare VMs to keep for each template kind (VM configuration). Pure.
//!
//! A kind's target number of spares is the number of its VMs started within the last [`WINDOW`], on
//! the assumption that demand repeats, and at least [`PoolLimits::idle`] while the kind is in use.
//! Bursts tend to recur, so spares above the target are kept until another kind needs the capacity,
//! or until no VM of their kind has been requested for [`USAGE_RETENTION`]. All spares together use
//! at most a fixed fraction of the memory that would be free without them.

use berth_model::Bytes;
use std::time::Duration;

pub const WINDOW: Duration = Duration::from_secs(60);
pub const USAGE_RETENTION: Duration = Duration::from_secs(600);
/// Period after a VM start during which no spare is created, unless the template kind has no spare
/// ready. A new spare would compete with the starting VM for CPU, because its priority is lowered
/// only once its QEMU monitor responds.
pub const QUIET_PERIOD: Duration = Duration::from_millis(250);
/// If each spare VM of a template kind uses more memory than this, only one such spare is kept.
const SMALL_SPARE_COST_MAX: Bytes = Bytes::mib(64);
/// Spare VMs are created only while they fit in 1/N of the memory that would be free without them,
/// where N is this divisor.
const CREATE_LIMIT_DIVISOR: u64 = 4;
/// Spare VMs are stopped when they use more than 1/N of the memory that would be free without them,
/// where N is this divisor. It is smaller than `CREATE_LIMIT_DIVISOR`, so that spares are not
/// alternately created and stopped.
const STOP_LIMIT_DIVISOR: u64 = 3;

/// The operator's limits on the warm pool.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PoolLimits {
    /// Minimum number of spares for a recently used template kind, from 0 to [`Self::most`].
    pub idle: usize,
    /// Maximum number of spares across all template kinds. 0 keeps no spares.
    pub most: usize,
}

/// The recent demand for one template kind, and its current spares.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KindUsage {
    /// Number of ready spares.
    pub ready: usize,
    /// Memory used by each spare.
    pub cost: Bytes,
    /// Number of VMs of this template kind started within [`WINDOW`].
    pub recent: usize,
    /// Time since the template kind was last used, or `None` if it never was.
    pub since: Option<Duration>,
}

impl KindUsage {
    fn is_recently_used(&self) -> bool {
        self.since.is_some_and(|since| since < USAGE_RETENTION)
    }

    fn target(&self, limits: PoolLimits) -> usize {
        let most = if self.cost > SMALL_SPARE_COST_MAX { 1 } else { usize::MAX };
        if self.is_recently_used() { self.recent.max(limits.idle).min(most) } else { 0 }
    }
}

/// The next change to the warm pool. The payload of `Make` and `End` is an index into the `usages`
/// passed to [`step`], and selects the template kind that gains or loses a spare VM.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PoolStep {
    Make(usize),
    End(usize),
    /// Another spare VM is needed, but is not created until no VM has been started for
    /// [`QUIET_PERIOD`].
    Wait,
    Nothing,
}

/// Decides the next change to the warm pool. `free` is the host's available memory, which excludes
/// the memory used by ready spares.
pub fn step(usages: &[KindUsage], limits: PoolLimits, free: Bytes) -> PoolStep {
    let ready: usize = usages.iter().map(|one| one.ready).sum();
    let spare_memory: u64 = usages.iter().map(|one| one.cost.0 * one.ready as u64).sum();
    let free_without_spares = free.0.saturating_add(spare_memory);
    if let Some(at) = usages.iter().position(|one| one.ready > 0 && !one.is_recently_used()) {
        return PoolStep::End(at);
    }
    if ready > limits.most || spare_memory > free_without_spares / STOP_LIMIT_DIVISOR {
        let largest =
            (0..usages.len()).max_by_key(|at| usages[*at].cost.0 * usages[*at].ready as u64);
        return largest.map_or(PoolStep::Nothing, PoolStep::End);
    }
    let shortfall = |at: &usize| usages[*at].target(limits).saturating_sub(usages[*at].ready);
    let fits =
        |at: usize| spare_memory + usages[at].cost.0 <= free_without_spares / CREATE_LIMIT_DIVISOR;
    let neediest = (0..usages.len())
        .filter(|at| shortfall(at) > 0)
        .max_by_key(|at| (fits(*at), shortfall(at)));
    let is_quiet = !usages.iter().any(|one| one.since.is_some_and(|since| since < QUIET_PERIOD));
    match neediest {
        None => PoolStep::Nothing,
        Some(at) if ready >= limits.most || !fits(at) => {
            let surplus = usages.iter().position(|one| one.ready > one.target(limits));
            surplus.map_or(PoolStep::Nothing, PoolStep::End)
        }
        Some(at) if is_quiet || usages[at].ready == 0 => PoolStep::Make(at),
        Some(_) => PoolStep::Wait,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMITS: PoolLimits = PoolLimits { idle: 2, most: 6 };

    fn used(ready: usize, recent: usize) -> KindUsage {
        KindUsage { cost: SMALL_SPARE_COST_MAX, ready, recent, since: Some(QUIET_PERIOD) }
    }

    fn check(usages: &[KindUsage]) -> PoolStep {
        step(usages, LIMITS, Bytes::gib(8))
    }

    #[test]
    fn spare_count_follows_number_of_recent_vm_starts() {
        assert_eq!(check(&[used(0, 0)]), PoolStep::Make(0));
        assert_eq!(check(&[used(2, 0)]), PoolStep::Nothing);
        assert_eq!(check(&[used(2, 5)]), PoolStep::Make(0));
        assert_eq!(
            check(&[used(2, 3), used(0, 3)]),
            PoolStep::Make(1),
            "the kind with the largest shortfall is filled first"
        );
    }

    #[test]
    fn surplus_spares_are_kept_until_another_template_needs_capacity() {
        assert_eq!(check(&[used(6, 0)]), PoolStep::Nothing);
        assert_eq!(
            check(&[used(6, 0), used(2, 0)]),
            PoolStep::End(0),
            "a surplus spare is stopped when the pool exceeds its limit"
        );
        assert_eq!(check(&[used(6, 0), used(0, 1)]), PoolStep::End(0));
        assert_eq!(check(&[used(5, 0), used(0, 1)]), PoolStep::Make(1));
        assert_eq!(
            check(&[used(2, 4), used(4, 4)]),
            PoolStep::Nothing,
            "neither kind has surplus spares"
        );
    }

    #[test]
    fn unused_template_keeps_no_spares() {
        let forgotten = KindUsage {
            cost: SMALL_SPARE_COST_MAX,
            ready: 1,
            recent: 0,
            since: Some(USAGE_RETENTION),
        };
        assert_eq!(check(&[forgotten]), PoolStep::End(0));
        assert_eq!(
            check(&[KindUsage { cost: SMALL_SPARE_COST_MAX, ready: 0, recent: 0, since: None }]),
            PoolStep::Nothing
        );
    }

    #[test]
    fn pool_respects_count_and_memory_limits() {
        assert_eq!(check(&[used(6, 50)]), PoolStep::Nothing);
        assert_eq!(step(&[used(3, 50)], LIMITS, Bytes::mib(100)), PoolStep::End(0));
        // The three existing spares use 192 MiB, which is a third of the total of spare and free
        // memory when 384 MiB is free.
        assert_eq!(step(&[used(3, 50)], LIMITS, Bytes::mib(383)), PoolStep::End(0));
        assert_eq!(step(&[used(3, 50)], LIMITS, Bytes::mib(384)), PoolStep::Nothing);
        assert_eq!(step(&[used(3, 50)], LIMITS, Bytes::mib(831)), PoolStep::Nothing);
        assert_eq!(step(&[used(3, 50)], LIMITS, Bytes::mib(832)), PoolStep::Make(0));
        assert_eq!(step(&[used(0, 50)], LIMITS, Bytes::mib(100)), PoolStep::Nothing);
        assert_eq!(
            step(&[used(0, 50)], PoolLimits { idle: 0, most: 0 }, Bytes::gib(8)),
            PoolStep::Nothing
        );
    }

    #[test]
    fn spare_creation_is_delayed_after_vm_start_unless_pool_is_empty() {
        let just_started = |ready| KindUsage { since: Some(Duration::ZERO), ..used(ready, 5) };
        assert_eq!(check(&[just_started(1)]), PoolStep::Wait);
        assert_eq!(check(&[just_started(0)]), PoolStep::Make(0));
        assert_eq!(check(&[just_started(5)]), PoolStep::Nothing);
    }

    #[test]
    fn large_vm_template_keeps_one_spare_if_memory_allows() {
        let large = |ready| KindUsage { cost: Bytes::gib(1), ..used(ready, 5) };
        assert_eq!(check(&[large(0)]), PoolStep::Make(0));
        assert_eq!(check(&[large(1)]), PoolStep::Nothing);
        assert_eq!(step(&[used(1, 0), large(0)], LIMITS, Bytes::gib(3)), PoolStep::Make(0));
        assert_eq!(step(&[large(0)], LIMITS, Bytes::gib(3)), PoolStep::Nothing);
        assert_eq!(step(&[used(2, 0), large(1)], LIMITS, Bytes::gib(1)), PoolStep::End(1));
    }

    #[test]
    fn pool_resizing_converges_within_spare_limit_from_any_size() {
        for (ready, recent) in [(0, 0), (9, 0), (0, 9), (9, 9), (3, 4)] {
            let mut usages = [used(ready, recent), used(recent, ready)];
            let mut steps = 0;
            loop {
                match check(&usages) {
                    PoolStep::Make(at) => usages[at].ready += 1,
                    PoolStep::End(at) => usages[at].ready -= 1,
                    PoolStep::Wait | PoolStep::Nothing => break,
                }
                steps += 1;
                assert!(steps < 100, "{usages:?}");
            }
            assert!(usages[0].ready + usages[1].ready <= LIMITS.most, "{usages:?}");
        }
    }
}
