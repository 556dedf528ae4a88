//! Admission control by percentage: a share of the cluster's CPU and memory stays free.
//!
//! Guarantees: updates and queries cost O(1) and use exact integer arithmetic.
//!
//! Does not: account for fragmentation. Free capacity that is scattered in small pieces over all
//! hosts may not fit any VM. [`super::Failover`] accounts for it.
//!
//! Source: the "cluster resource percentage" policy of vSphere HA.

use super::capacity::CpuMemory;
use super::shortfall::{Dimension, Shortfall};

/// Admission control that reserves a percentage of the cluster's total CPU and memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Percentage {
    cpu_percent: u8,
    memory_percent: u8,
    total: CpuMemory,
    used: CpuMemory,
}

impl Percentage {
    /// Creates an empty cluster that reserves the given percentages, each capped at 100.
    #[must_use]
    pub fn new(cpu_percent: u8, memory_percent: u8) -> Self {
        Self {
            cpu_percent: cpu_percent.min(100),
            memory_percent: memory_percent.min(100),
            total: CpuMemory::NONE,
            used: CpuMemory::NONE,
        }
    }

    /// Records a change of a host's capacity. `before` is zero for a new host. `after` is zero for
    /// a host that was removed or accepts no restarts.
    pub fn set_host(&mut self, before: CpuMemory, after: CpuMemory) {
        self.total = self.total.less(before).plus(after);
    }

    pub fn place(&mut self, demand: CpuMemory) {
        self.used = self.used.plus(demand);
    }

    pub fn remove(&mut self, demand: CpuMemory) {
        self.used = self.used.less(demand);
    }

    /// Checks whether the percentage reserved for failover would stay free after adding a VM with
    /// `demand`.
    ///
    /// # Errors
    /// Returns the resource that is insufficient. CPU is checked before memory.
    pub fn would_hold(&self, demand: CpuMemory) -> Result<(), Shortfall> {
        let (total, used) = (self.total, self.used);
        check_dimension(Dimension::Cpu, self.cpu_percent, total.cpu, used.cpu, demand.cpu)?;
        check_dimension(
            Dimension::Memory,
            self.memory_percent,
            total.memory,
            used.memory,
            demand.memory,
        )
    }

    /// Checks whether the reserved share is currently free.
    ///
    /// # Errors
    /// See [`Percentage::would_hold`].
    pub fn holds(&self) -> Result<(), Shortfall> {
        self.would_hold(CpuMemory::NONE)
    }
}

fn check_dimension(
    dimension: Dimension,
    kept_percent: u8,
    total: u64,
    used: u64,
    wanted: u64,
) -> Result<(), Shortfall> {
    // Round up, so that the reserve is never below the configured percentage.
    let kept = (u128::from(total) * u128::from(kept_percent)).div_ceil(100) as u64;
    let usable = total - kept;
    if u128::from(used) + u128::from(wanted) <= u128::from(usable) {
        return Ok(());
    }
    let free = usable.saturating_sub(used);
    Err(Shortfall::Percentage { dimension, kept_percent, total, kept, free, wanted })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_needing_reserved_share_is_refused_with_capacity_figures() {
        let mut policy = Percentage::new(25, 25);
        for _ in 0..4 {
            policy.set_host(CpuMemory::NONE, CpuMemory::new(8_000, 800));
        }
        policy.place(CpuMemory::new(20_000, 1_000));
        assert_eq!(policy.would_hold(CpuMemory::new(4_000, 1_400)), Ok(()));
        let refusal = policy
            .would_hold(CpuMemory::new(4_001, 10))
            .expect_err("the request exceeds the free CPU");
        assert_eq!(
            refusal,
            Shortfall::Percentage {
                dimension: Dimension::Cpu,
                kept_percent: 25,
                total: 32_000,
                kept: 8_000,
                free: 4_000,
                wanted: 4_001,
            }
        );
        assert!(refusal.to_string().contains("8000 of 32000"), "{refusal}");
        policy.set_host(CpuMemory::new(8_000, 800), CpuMemory::NONE);
        policy.set_host(CpuMemory::new(8_000, 800), CpuMemory::NONE);
        assert!(policy.holds().is_err(), "two hosts drained: less than a quarter is free");
        policy.remove(CpuMemory::new(20_000, 1_000));
        assert_eq!(policy.holds(), Ok(()));
    }

    #[test]
    fn reserved_share_is_rounded_up() {
        let mut policy = Percentage::new(50, 0);
        policy.set_host(CpuMemory::NONE, CpuMemory::new(3, 3));
        assert_eq!(policy.would_hold(CpuMemory::new(1, 3)), Ok(()));
        assert!(policy.would_hold(CpuMemory::new(2, 3)).is_err());
    }
}
