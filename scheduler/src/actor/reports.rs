//! Merges a node's queued reports into one `Observe` command.

use berth_model::report::{Fact, Report};
use std::collections::VecDeque;

/// Maximum number of facts (events that a node reports) in one `Observe` command. `FACTS_BYTES`
/// limits their approximate size, because the Raft log accepts commands of up to 1 MiB.
const FACTS_MAX: usize = 1024;
const FACTS_BYTES: usize = 2 * Report::BYTES_MAX;

/// Dequeues as many of a node's reports as fit in one `Observe` command, but at least one. Returns
/// the sequence number of the last reported event (`Fact`), and all the events.
pub(super) fn take_reports(reports: &mut VecDeque<Report>) -> (u64, Vec<Fact>) {
    let (mut last, mut facts, mut bytes) = (0, Vec::new(), 0);
    while let Some(report) = reports.pop_front() {
        bytes += report.facts.iter().map(Fact::bytes).sum::<usize>();
        let too_much = facts.len() + report.facts.len() > FACTS_MAX || bytes > FACTS_BYTES;
        if !facts.is_empty() && too_much {
            reports.push_front(report);
            break;
        }
        last = report.last;
        facts.extend(report.facts);
    }
    (last, facts)
}

#[cfg(test)]
mod tests {
    use super::*;
    use berth_model::ContainerId;

    fn report(last: u64, facts: usize) -> Report {
        let fact = Fact::Discarded { container: ContainerId::from_bytes([1; 32]) };
        Report { last, facts: vec![fact; facts] }
    }

    #[test]
    fn queued_reports_are_merged_up_to_command_limit() {
        let mut reports = VecDeque::from([report(1, 1), report(3, 2), report(9, FACTS_MAX)]);
        assert_eq!(take_reports(&mut reports), (3, report(3, 3).facts));
        assert_eq!(take_reports(&mut reports), (9, report(9, FACTS_MAX).facts));
        assert!(reports.is_empty());
    }
}
