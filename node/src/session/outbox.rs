//! Facts that no leader has acknowledged yet, numbered from 1 at each start of the node. Pure.
//!
//! Guarantees:
//! - Facts are sent in order, and none is dropped before it is committed.
//! - A new session resends all uncommitted facts.
//! - Few reports are in flight at once. Facts that arrive meanwhile are batched into the next
//!   report.

use berth_model::report::{Fact, Report};
use std::collections::VecDeque;

/// Maximum number of reports that are sent but not yet acknowledged.
const IN_FLIGHT_MAX: usize = 16;
/// Maximum number of facts per report.
const FACTS_MAX: usize = 256;

#[derive(Debug, Default)]
pub struct Outbox {
    /// Uncommitted facts, starting at number `committed + 1`.
    pending: VecDeque<Fact>,
    /// Sequence number of the last fact that the leader has acknowledged as committed to the Raft
    /// log.
    committed: u64,
    /// Number of facts in `pending` that were sent in this session.
    sent: usize,
    /// For each sent but unacknowledged report, the sequence number of its last fact. Oldest report
    /// first.
    in_flight: VecDeque<u64>,
}

impl Outbox {
    /// Queues the facts and returns the number of the last queued fact.
    pub fn post(&mut self, facts: impl IntoIterator<Item = Fact>) -> u64 {
        self.pending.extend(facts);
        self.committed + self.pending.len() as u64
    }

    /// Returns the next report and marks it as sent. `None` if there are no unsent facts or too
    /// many reports are in flight.
    pub fn next_report(&mut self) -> Option<Report> {
        if self.in_flight.len() >= IN_FLIGHT_MAX || self.sent >= self.pending.len() {
            return None;
        }
        let mut bytes = 0;
        let fits = |fact: &&Fact| {
            let first = bytes == 0;
            bytes += fact.bytes();
            first || bytes <= Report::BYTES_MAX
        };
        let waiting = self.pending.range(self.sent..).take(FACTS_MAX);
        let facts: Vec<Fact> = waiting.take_while(fits).cloned().collect();
        self.sent += facts.len();
        let last = self.committed + self.sent as u64;
        self.in_flight.push_back(last);
        Some(Report { last, facts })
    }

    /// Records that all facts up to `last` are committed. Returns the number of newly committed
    /// facts.
    pub fn acknowledge(&mut self, last: u64) -> usize {
        let newly_committed =
            usize::try_from(last.saturating_sub(self.committed)).unwrap_or(usize::MAX);
        // Ignore an acknowledgement that covers facts which were never sent. It is an error of the
        // leader.
        if newly_committed > self.sent {
            return 0;
        }
        self.pending.drain(..newly_committed);
        self.sent -= newly_committed;
        self.committed += newly_committed as u64;
        while self.in_flight.front().is_some_and(|number| *number <= self.committed) {
            self.in_flight.pop_front();
        }
        newly_committed
    }

    /// Marks all pending facts as unsent, because in-flight reports may have been lost with the
    /// previous session.
    pub fn rewind(&mut self) {
        self.sent = 0;
        self.in_flight.clear();
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub fn len(&self) -> usize {
        self.pending.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use berth_model::ContainerId;
    use proptest::prelude::*;

    fn fact(number: u64) -> Fact {
        let mut bytes = [0; 32];
        bytes[..8].copy_from_slice(&number.to_be_bytes());
        Fact::Discarded { container: ContainerId::from_bytes(bytes) }
    }

    #[test]
    fn facts_are_batched_while_in_flight_limit_is_reached() {
        let mut outbox = Outbox::default();
        for number in 1..=40 {
            outbox.post([fact(number)]);
            outbox.next_report();
        }
        assert!(outbox.next_report().is_none());
        assert_eq!(outbox.acknowledge(1), 1);
        let report = outbox.next_report().unwrap();
        assert_eq!((report.last, report.facts.len()), (40, 24));
    }

    #[test]
    fn acknowledgement_of_unsent_fact_is_ignored() {
        let mut outbox = Outbox::default();
        outbox.post([fact(1), fact(2)]);
        assert_eq!(outbox.acknowledge(2), 0);
        assert_eq!(outbox.next_report().unwrap().last, 2);
        assert_eq!(outbox.acknowledge(9), 0);
        assert_eq!(outbox.acknowledge(2), 2);
        assert_eq!(outbox.acknowledge(1), 0);
        assert!(outbox.is_empty());
    }

    #[derive(Clone, Copy, Debug)]
    enum Event {
        Post(u8),
        Send,
        /// The oldest in-flight report is committed and acknowledged.
        Committed,
        /// The oldest in-flight report is committed, but the session breaks before the
        /// acknowledgement arrives.
        CommittedWithoutAck,
        Broken,
    }

    proptest! {
        #[test]
        fn every_fact_reaches_the_log_in_order(events in prop::collection::vec(prop_oneof![
            (1_u8..5).prop_map(Event::Post),
            Just(Event::Send),
            Just(Event::Committed),
            Just(Event::CommittedWithoutAck),
            Just(Event::Broken),
        ], 0..200)) {
            let (mut outbox, mut posted) = (Outbox::default(), 0_u64);
            let mut wire: VecDeque<Report> = VecDeque::new();
            let mut log: Vec<Fact> = Vec::new();
            // Simulates committing a report to the Raft log: skips facts that the log already has,
            // and panics if earlier facts are missing.
            let take = |log: &mut Vec<Fact>, report: &Report| {
                let first = report.last - report.facts.len() as u64;
                assert!(first <= log.len() as u64, "gap before {report:?}");
                for (offset, fact) in report.facts.iter().enumerate() {
                    let number = first + offset as u64;
                    if number == log.len() as u64 {
                        log.push(fact.clone());
                    }
                    assert_eq!(&log[number as usize], fact);
                }
            };
            for event in events {
                match event {
                    Event::Post(count) => {
                        outbox.post((0..u64::from(count)).map(|offset| fact(posted + offset)));
                        posted += u64::from(count);
                    }
                    Event::Send => wire.extend(outbox.next_report()),
                    Event::Committed => {
                        if let Some(report) = wire.pop_front() {
                            take(&mut log, &report);
                            outbox.acknowledge(report.last);
                        }
                    }
                    Event::CommittedWithoutAck => {
                        if let Some(report) = wire.pop_front() {
                            take(&mut log, &report);
                        }
                        wire.clear();
                        outbox.rewind();
                    }
                    Event::Broken => {
                        wire.clear();
                        outbox.rewind();
                    }
                }
            }
            wire.clear();
            outbox.rewind();
            while let Some(report) = outbox.next_report() {
                take(&mut log, &report);
                outbox.acknowledge(report.last);
            }
            prop_assert!(outbox.is_empty());
            prop_assert_eq!(log, (0..posted).map(fact).collect::<Vec<_>>());
        }
    }
}
