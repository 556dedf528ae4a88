//! Builds the report of a finished job for the cell. Pure.
//!
//! A compromised hypervisor can write any snapshot list into a disk, and an adopted disk may have
//! more snapshots than a volume allows. A report therefore contains only what the cell can store,
//! and states how many snapshots it omits.

use berth_model::volume::{JobReport, JobState, SNAPSHOTS_MAX, VolumeSnapshot};

/// Maximum length of any name, in bytes.
const NAME_MAX: usize = 255;
/// Maximum length of a message that the cell stores, in characters.
const MESSAGE_MAX: usize = 500;

pub fn report(end: JobState, mut snapshots: Option<Vec<VolumeSnapshot>>) -> JobReport {
    let omitted = snapshots.as_mut().map_or(0, retain_storable);
    let with_omission_note = |text: String| {
        let left_out = match omitted {
            0 => String::new(),
            1 => "the disk has 1 more snapshot, which is not listed".to_owned(),
            more => format!("the disk has {more} more snapshots, which are not listed"),
        };
        let mut message: String =
            text.chars().take(MESSAGE_MAX.saturating_sub(left_out.len() + 2)).collect();
        if !message.is_empty() && !left_out.is_empty() {
            message.push_str("; ");
        }
        message + &left_out
    };
    let state = match end {
        JobState::Done { note } => JobState::Done { note: with_omission_note(note) },
        JobState::Failed { why } => JobState::Failed { why: with_omission_note(why) },
        JobState::Going { .. } | JobState::Cancelled => end,
    };
    JobReport { state, snapshots }
}

/// Removes snapshots with invalid names, and those beyond the number that the cell stores per
/// volume. Returns how many were removed. The excess snapshots are reported once others have been
/// deleted.
pub fn retain_storable(snapshots: &mut Vec<VolumeSnapshot>) -> usize {
    let all = snapshots.len();
    snapshots.retain(|snapshot| is_name(&snapshot.name));
    snapshots.truncate(SNAPSHOTS_MAX);
    all - snapshots.len()
}

/// Applies the cell's rules for user-chosen names.
fn is_name(name: &str) -> bool {
    name.len() <= NAME_MAX
        && name.starts_with(|c: char| c.is_ascii_alphanumeric())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '_' | '.' | '-'))
}

#[cfg(test)]
mod tests {
    use super::*;
    use berth_model::Timestamp;

    fn snapshots(names: impl IntoIterator<Item = String>) -> Option<Vec<VolumeSnapshot>> {
        let taken = |name| VolumeSnapshot { name, taken_at: Timestamp(1) };
        Some(names.into_iter().map(taken).collect())
    }

    #[test]
    fn report_is_bounded_and_counts_omitted_snapshots() {
        let long = (0..2000).map(|number| format!("{number}{}", "x".repeat(1000)));
        let good = (0..70).map(|number| format!("night-{number}"));
        let end = JobState::Failed { why: "é".repeat(10_000) };
        let actual = report(end, snapshots(long.chain(good.clone())));
        assert!(berth_wire::codec::encode(&actual).len() < 64 << 10);
        assert_eq!(actual.snapshots, snapshots(good.take(SNAPSHOTS_MAX)));
        let JobState::Failed { why } = actual.state else { panic!("{:?}", actual.state) };
        let left_out = "é; the disk has 2006 more snapshots, which are not listed";
        assert!(why.ends_with(left_out), "{why}");
        assert!(why.chars().count() <= MESSAGE_MAX);
    }

    #[test]
    fn job_report_within_limits_is_unchanged() {
        for note in ["", "a full backup"] {
            let end = JobState::Done { note: note.to_owned() };
            let all = snapshots(["a".to_owned()]);
            let expected = JobReport { state: end.clone(), snapshots: all.clone() };
            assert_eq!(report(end, all), expected);
        }
        let actual = report(JobState::Done { note: String::new() }, snapshots(["/".to_owned()]));
        let note = "the disk has 1 more snapshot, which is not listed".to_owned();
        assert_eq!(actual.state, JobState::Done { note });
    }
}
