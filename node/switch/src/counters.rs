//! The switch's lock-free frame counters. [`berth_metrics::node`] defines the metric names.

use super::fabric::DropReason;
use berth_metrics::node::{SWITCH_LOSSES, SWITCH_WAYS};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

type Counts = BTreeMap<&'static str, AtomicU64>;

pub struct Counters {
    frames: Counts,
    dropped: Counts,
}

impl Counters {
    pub fn new() -> Counters {
        let zeroed = |labels: &[&'static str]| {
            labels.iter().map(|label| (*label, AtomicU64::new(0))).collect()
        };
        Counters { frames: zeroed(&SWITCH_WAYS), dropped: zeroed(&SWITCH_LOSSES) }
    }

    /// Counts a forwarded frame. `way` is the kind of destination, one of [`SWITCH_WAYS`].
    pub fn passed(&self, way: &str) {
        add_one(&self.frames, way);
    }

    pub fn dropped(&self, reason: DropReason) {
        add_one(&self.dropped, reason.name());
    }

    /// Returns the counts of forwarded frames by destination ([`SWITCH_WAYS`]) and of dropped
    /// frames by reason ([`SWITCH_LOSSES`]).
    pub fn read(&self) -> [BTreeMap<String, u64>; 2] {
        [&self.frames, &self.dropped].map(|counts| {
            let read = |(label, count): (&&str, &AtomicU64)| {
                ((*label).to_owned(), count.load(Ordering::Relaxed))
            };
            counts.iter().map(read).collect()
        })
    }
}

fn add_one(counts: &Counts, label: &str) {
    if let Some(count) = counts.get(label) {
        count.fetch_add(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_drop_reason_and_forwarding_path_has_own_counter() {
        let counters = Counters::new();
        let losses = [
            DropReason::Unplugged,
            DropReason::Tag,
            DropReason::Malformed,
            DropReason::Mac,
            DropReason::Address,
            DropReason::Receiver,
            DropReason::TooMany,
            DropReason::Trust,
            DropReason::Fragment,
            DropReason::Full,
            DropReason::Refused,
            DropReason::ConnectionLimit,
            DropReason::BufferLimit,
        ];
        losses.into_iter().for_each(|reason| counters.dropped(reason));
        SWITCH_WAYS.iter().for_each(|way| counters.passed(way));
        let [frames, dropped] = counters.read();
        assert_eq!((frames.len(), dropped.len()), (SWITCH_WAYS.len(), losses.len()));
        assert!(frames.values().chain(dropped.values()).all(|count| *count == 1));
    }
}
