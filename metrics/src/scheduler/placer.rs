//! Metrics of one placement worker.

use super::{PLACEMENT_OUTCOMES, PLACEMENT_REQUESTS};
use prometheus::{Histogram, IntCounter, IntGauge};

/// The metric handles of one placement worker. They are resolved once, so that counting a placement
/// needs no label lookup.
#[derive(Debug)]
pub struct PlacerMetrics {
    pub(super) decisions: IntCounter,
    pub(super) outcomes: [IntCounter; PLACEMENT_OUTCOMES.len()],
    pub(super) requests: [IntCounter; PLACEMENT_REQUESTS.len()],
    pub(super) seconds: Histogram,
    pub(super) turn_seconds: Histogram,
    pub(super) sync_seconds: Histogram,
    pub(super) queue: GaugeShare,
    pub(super) commands: GaugeShare,
}

/// Numbers of placement request items by outcome: reserved (`held`), returned by a dry run
/// (`told`), or refused.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PlacementOutcomes {
    /// Number of placement request items for which host capacity was reserved.
    pub held: u64,
    /// Number of placement request items for which a dry run found a host, without reserving
    /// capacity.
    pub told: u64,
    pub refused: u64,
}

impl PlacerMetrics {
    pub fn decided(&self, decisions: u64, outcomes: PlacementOutcomes) {
        if decisions > 0 {
            self.decisions.inc_by(decisions);
        }
        let PlacementOutcomes { held, told: dry_run, refused } = outcomes;
        for (counter, count) in self.outcomes.iter().zip([held, dry_run, refused]) {
            if count > 0 {
                counter.inc_by(count);
            }
        }
    }

    /// Records a completed placement request. `outcome` is `answered`, `rejected`, `full`,
    /// `no_leader`, `unknown`, `too_large`, `stopped` or `low_space`.
    pub fn answered(&self, outcome: &str, seconds: f64) {
        let position = PLACEMENT_REQUESTS.iter().position(|known| *known == outcome);
        if let Some(counter) = position.and_then(|position| self.requests.get(position)) {
            counter.inc();
        }
        self.seconds.observe(seconds);
    }

    pub fn turned(&self, sync_seconds: f64, turn_seconds: f64) {
        self.sync_seconds.observe(sync_seconds);
        self.turn_seconds.observe(turn_seconds);
    }

    pub fn set_queued(&mut self, items: usize) {
        self.queue.set(items);
    }

    pub fn set_commands(&mut self, commands: usize) {
        self.commands.set(commands);
    }
}

/// The amount that one of several components has added to a shared gauge. Dropping this value
/// subtracts the amount from the gauge.
#[derive(Debug)]
pub(super) struct GaugeShare {
    sum: IntGauge,
    own: i64,
}

impl GaugeShare {
    pub(super) fn of(sum: &IntGauge) -> Self {
        Self { sum: sum.clone(), own: 0 }
    }

    fn set(&mut self, value: usize) {
        let value = i64::try_from(value).unwrap_or(i64::MAX);
        if value != self.own {
            self.sum.add(value - self.own);
            self.own = value;
        }
    }
}

impl Drop for GaugeShare {
    fn drop(&mut self) {
        self.set(0);
    }
}
