//! Placement scores. The lowest score wins, and the order of the fields defines the policy.
//!
//! All fields are fixed-width integers, so a score packs into one machine word ([`Score::key`])
//! that compares like the struct. Ties are broken by host order: fault domain, cluster, id
//! ([`host_order`]).
//!
//! | strategy | `first` | `load` |
//! |---|---|---|
//! | pack | capacity that the workload mix loses: [`Guide::cost`] | free share of the fuller dimension |
//! | spread | container VMs and reservations on the host | dominant share afterwards |
//! | balance | skew: difference of the CPU and memory shares, in 128ths | dominant share afterwards |
//!
//! - *Dominant share*: `max((charged + demand) / limit)` over CPU and memory. It reduces several
//!   dimensions to one (Ghodsi et al., "Dominant Resource Fairness", NSDI 2011). Choosing the
//!   lowest share evens out the hosts (Kubernetes' LeastAllocated). Choosing the highest is best
//!   fit, the greedy heuristic of vector bin packing (Panigrahy et al., "Heuristics for Vector Bin
//!   Packing", 2011).
//! - *Pack* prices a host's remaining capacity by how much of it the workload mix can still use;
//!   see `packing::Guide`. At equal cost, the fullest host wins.
//! - *Skew* is like Kubernetes' BalancedAllocation, but in steps of 1/128, so that a negligible
//!   difference does not outweigh a much emptier host.
//!
//! If a request may go to clusters with different strategies, packing clusters are filled first,
//! then spreading clusters, then balancing clusters. The reason is that a packing cluster aims to
//! fill its few busy hosts, while a balancing cluster suits only requests that fit well. Scores of
//! different strategies are never compared otherwise.

use crate::fleet::Fleet;
use berth_model::cluster::Strategy;
use berth_model::{ClusterId, Datastore, DatastoreId, FeatureLevel, Host, HostId, Resources};
use berth_scheduler_solvers::packing::Guide;
use std::cmp::Reverse;

/// Cap on a score's penalty for violated preferred placement rules: about 16 violated rules of the
/// highest weight.
pub const PENALTY_MAX: u32 = (1 << 14) - 2;
const PENALTY_SHIFT: u32 = 50;
const FIRST_MAX: u32 = (1 << 31) - 1;
/// Fixed-point value of 100 %, for the allocated fraction of a host's CPU or memory.
const ONE: u64 = (1 << 17) - 1;
/// Fixed-point value of 100 %, for the allocated fraction of a datastore's space.
const STORE_ONE: u64 = (1 << 24) - 1;
const STORE_HOSTS_MAX: u32 = (1 << 24) - 1;

/// The score of a host for one request. Lower is better.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Score {
    /// Total weight of the preferred rules that the placement would violate, at most
    /// [`PENALTY_MAX`].
    pub rule_penalty: u32,
    pub strategy: StrategyRank,
    pub first: u32,
    pub load: u32,
}

/// Priority of each placement strategy. Clusters with an earlier strategy are filled first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum StrategyRank {
    Pack,
    Spread,
    Balance,
}

impl From<Strategy> for StrategyRank {
    fn from(strategy: Strategy) -> StrategyRank {
        match strategy {
            Strategy::Pack => StrategyRank::Pack,
            Strategy::Spread => StrategyRank::Spread,
            Strategy::Balance => StrategyRank::Balance,
        }
    }
}

/// A host's capacity and current allocation, from which its placement score is computed.
#[derive(Clone, Copy, Debug)]
pub struct HostFill {
    pub limit: Resources,
    pub charged: Resources,
    pub placed: u32,
}

impl Score {
    #[inline]
    pub fn of(rank: StrategyRank, guide: &Guide, fill: &HostFill, charge: Resources) -> Score {
        let HostFill { limit, charged, placed } = *fill;
        let cpu = share(charged.cpu.0.saturating_add(charge.cpu.0), limit.cpu.0, ONE);
        let memory = share(charged.memory.0.saturating_add(charge.memory.0), limit.memory.0, ONE);
        let load = cpu.max(memory);
        let (first, load) = match rank {
            StrategyRank::Pack => {
                let free = Resources {
                    cpu: limit.cpu.saturating_sub(charged.cpu),
                    memory: limit.memory.saturating_sub(charged.memory),
                };
                (guide.cost(free, charge), ONE as u32 - load)
            }
            StrategyRank::Spread => (placed, load),
            StrategyRank::Balance => (cpu.abs_diff(memory) >> 10, load),
        };
        Score { rule_penalty: 0, strategy: rank, first: first.min(FIRST_MAX), load }
    }

    /// Whether the key of [`Score::of`] is certainly above `key`. Much cheaper than the score, because
    /// it does not divide. Only the strategy `Spread` has such a bound.
    #[inline]
    pub fn exceeds(rank: StrategyRank, fill: &HostFill, charge: Resources, key: u64) -> bool {
        let HostFill { limit, charged, placed } = *fill;
        if rank != StrategyRank::Spread {
            return false;
        }
        let first = placed.min(FIRST_MAX);
        let unloaded = Score { rule_penalty: 0, strategy: rank, first, load: 0 }.key();
        let Some(load_max) = key.checked_sub(unloaded) else { return true };
        let is_above = |used: u64, more: u64, all: u64| {
            u128::from(used.saturating_add(more)) * u128::from(ONE)
                >= u128::from(load_max + 1) * u128::from(all)
        };
        load_max < ONE
            && (is_above(charged.cpu.0, charge.cpu.0, limit.cpu.0)
                || is_above(charged.memory.0, charge.memory.0, limit.memory.0))
    }

    /// Packs the score into a word with the same ordering. Always below `u64::MAX`, which means
    /// refused.
    #[inline]
    pub fn key(self) -> u64 {
        let Score { rule_penalty, strategy, first, load } = self;
        u64::from(rule_penalty.min(PENALTY_MAX)) << PENALTY_SHIFT
            | (strategy as u64) << 48
            | u64::from(first) << 17
            | u64::from(load)
    }
}

/// Adds `penalty` to the rule penalty of a packed key, saturating at [`PENALTY_MAX`].
#[inline]
pub fn worse(key: u64, penalty: u32) -> u64 {
    if penalty == 0 {
        return key;
    }
    let before = key >> PENALTY_SHIFT;
    let after = (before + u64::from(penalty)).min(u64::from(PENALTY_MAX));
    after << PENALTY_SHIFT | key & ((1 << PENALTY_SHIFT) - 1)
}

/// Sort key that breaks ties between hosts: fault domain, then cluster, then id.
pub type HostOrder<'a> = (&'a [(String, String)], ClusterId, HostId);

pub fn host_order(host: &Host) -> HostOrder<'_> {
    (&host.facts.supply.domain, host.cluster, host.id)
}

/// The score of a datastore for one new disk. Lower is better.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct DatastoreScore {
    /// Total weight of the preferred rules that the disk would violate, at most [`PENALTY_MAX`].
    pub rule_penalty: u32,
    /// True if no host that reaches the datastore currently has enough free capacity for the
    /// container VM.
    pub crowded: bool,
    /// Number of hosts that can use the datastore. More is better, because a VM can restart on any
    /// of them after a host failure. See [`Self::is_shared`].
    pub hosts: Reverse<u32>,
    /// Allocated share of the datastore, including the new disk.
    pub load: u32,
    /// Breaks ties between datastores with equal scores.
    pub datastore: DatastoreId,
}

impl DatastoreScore {
    /// Returns `charged / limit` in units of 2^-24.
    pub fn load(charged: u64, limit: u64) -> u32 {
        share(charged, limit, STORE_ONE)
    }

    /// Whether a delta disk on this datastore survives the loss of the VM's host. When a container
    /// is created, such a datastore is scored as having one extra host, so that a local datastore
    /// does not win merely because other hosts are temporarily unavailable.
    pub fn is_shared(fleet: &Fleet, datastore: &Datastore) -> bool {
        datastore.hosts.len() > 1 && fleet.feature_level() >= FeatureLevel::AVAILABILITY
    }

    /// Packs the datastore's score, without the datastore ID that breaks ties, into a word with the
    /// same ordering. Always below `u64::MAX`, which marks a refused datastore.
    pub fn key(&self) -> u64 {
        let hosts = STORE_HOSTS_MAX - self.hosts.0.min(STORE_HOSTS_MAX);
        u64::from(self.rule_penalty.min(PENALTY_MAX)) << PENALTY_SHIFT
            | u64::from(self.crowded) << 49
            | u64::from(hosts) << 25
            | u64::from(self.load)
    }
}

/// Returns `part / total` scaled to `one`. Saturates at `one`, also if `total` is zero.
#[inline]
fn share(part: u64, total: u64, one: u64) -> u32 {
    if part >= total {
        return one as u32;
    }
    let share = match part.checked_mul(one) {
        Some(scaled) => scaled / total,
        None => {
            let scaled = u128::from(part) * u128::from(one) / u128::from(total);
            u64::try_from(scaled).unwrap_or(one)
        }
    };
    u32::try_from(share).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use berth_model::{Bytes, MilliCpus};
    use proptest::prelude::*;
    use proptest::strategy::Strategy as _;

    fn score() -> impl proptest::strategy::Strategy<Value = Score> {
        let rank = prop_oneof![
            Just(StrategyRank::Pack),
            Just(StrategyRank::Spread),
            Just(StrategyRank::Balance)
        ];
        (0..=PENALTY_MAX, rank, 0..=FIRST_MAX, 0..=ONE as u32).prop_map(
            |(rule_penalty, strategy, first, load)| Score { rule_penalty, strategy, first, load },
        )
    }

    proptest! {
        #[test]
        fn packed_key_orders_like_score(a in score(), b in score(), more in 0..20_000_u32) {
            prop_assert_eq!(a.cmp(&b), a.key().cmp(&b.key()));
            let rule_penalty = (a.rule_penalty + more).min(PENALTY_MAX);
            prop_assert_eq!(worse(a.key(), more), Score { rule_penalty, ..a }.key());
            prop_assert!(worse(a.key(), more) < u64::MAX);
        }

        #[test]
        fn spread_score_exceeds_exactly_the_lower_keys(
            [limit, charged, charge] in [(0..40_u64, 0..40_u64), (0..20, 0..20), (0..9, 0..9)],
            placed in 0..3_u32,
            distance in 0..200_000_u64,
        ) {
            let [limit, charged, charge] = [limit, charged, charge]
                .map(|(cpu, memory)| Resources { cpu: MilliCpus(cpu), memory: Bytes(memory) });
            let (rank, fill) = (StrategyRank::Spread, HostFill { limit, charged, placed });
            let key = Score::of(rank, &Guide::best_fit(), &fill, charge).key();
            let exceeds = |other| Score::exceeds(rank, &fill, charge, other);
            prop_assert!(exceeds(key - 1) && exceeds(key - 1 - distance));
            prop_assert!(!exceeds(key) && !exceeds(key + distance) && !exceeds(u64::MAX));
        }
    }

    #[test]
    fn share_saturates_without_overflow() {
        assert_eq!(share(1, 2, ONE), 65535);
        assert_eq!(share(u64::MAX - 1, u64::MAX, ONE), 131_070);
        assert_eq!(share(5, 0, ONE), ONE as u32);
        assert_eq!(share(0, 0, ONE), ONE as u32);
        assert_eq!(share(7, 3, ONE), ONE as u32);
    }

    #[test]
    fn balance_prefers_emptier_host_over_slightly_lower_skew() {
        let limit = Resources { cpu: MilliCpus(1000), memory: Bytes(1000) };
        let charge = Resources { cpu: MilliCpus(10), memory: Bytes(10) };
        let of = |cpu, memory| {
            let charged = Resources { cpu: MilliCpus(cpu), memory: Bytes(memory) };
            Score::of(
                StrategyRank::Balance,
                &Guide::best_fit(),
                &HostFill { limit, charged, placed: 1 },
                charge,
            )
        };
        assert!(of(103, 100) < of(800, 800));
        assert!(of(800, 800) < of(300, 100));
    }
}
