//! Timing, file names and retention of scheduled backups.
//!
//! ```text
//! every:     |──────── interval ────────|──────── interval ────────|
//! windows:   | replica 1 | 2     | 3    | replica 1 | 2     | 3    |
//! ```
//! A replica writes only in its window, and only if no backup was written since its previous
//! window. So two replicas never write at once. With a shared directory, the next replica takes
//! over from a replica that is down. With separate directories, every directory gets backups.
//!
//! Pure: the caller lists, writes and removes files.

use berth_model::{CellId, Timestamp};
use std::path::PathBuf;
use std::time::Duration;

#[doc(hidden)]
pub use crate::compat::in_backup_schedule::*;

/// Settings for a replica's scheduled backups.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupOptions {
    /// Destination directory. Ideally on another machine's disk, and shared by all replicas.
    pub directory: PathBuf,
    /// Interval between backups, from 1 min to 30 days.
    pub every: Duration,
    /// Number of newest backups to keep regardless of age. At least 1.
    pub keep: usize,
    /// Backups younger than this duration are kept, in addition to the newest `keep` backups.
    pub keep_for: Duration,
}

const EXTENSION: &str = "backup";
/// Age after which a partial backup file counts as abandoned.
const WRITE_TIME_MAX: Duration = Duration::from_secs(3600);
const DAY_MS: u64 = 24 * 60 * 60 * 1000;

/// A backup file in the directory, as described by its name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct BackupFile {
    pub taken: Timestamp,
    pub name: String,
}

/// Returns a file name such as `<cell>-20261217T084123Z-<index>.backup`. A cell's backup names sort
/// by time.
pub fn name(cell: CellId, taken: Timestamp, index: u64) -> String {
    format!("{cell}-{}-{index}.{EXTENSION}", stamp(taken))
}

/// Returns the backups of `cell` among the file names `names`, oldest first.
pub fn backup_files<'a>(cell: CellId, names: impl IntoIterator<Item = &'a str>) -> Vec<BackupFile> {
    let prefix = format!("{cell}-");
    let read = |name: &str| {
        let rest = name.strip_prefix(&prefix)?.strip_suffix(EXTENSION)?.strip_suffix('.')?;
        let (taken, index) = rest.split_once('-')?;
        index.parse::<u64>().ok()?;
        Some(BackupFile { taken: read_stamp(taken)?, name: name.to_owned() })
    };
    let mut backups: Vec<BackupFile> = names.into_iter().filter_map(read).collect();
    backups.sort();
    backups
}

/// Returns the temporary file name that a backup has while it is being written.
pub fn draft(name: &str) -> String {
    format!(".{name}.partial")
}

/// Returns the partial backups of `cell` in `names` that are so old that their writer must have
/// been killed.
pub fn abandoned<'a>(
    cell: CellId,
    names: impl IntoIterator<Item = &'a str>,
    now: Timestamp,
) -> Vec<&'a str> {
    let is_old = |one: BackupFile| {
        u128::from(now.0.saturating_sub(one.taken.0)) > WRITE_TIME_MAX.as_millis()
    };
    let is_abandoned = |draft: &&str| {
        let name = draft.strip_prefix('.').and_then(|rest| rest.strip_suffix(".partial"));
        backup_files(cell, name).into_iter().any(is_old)
    };
    names.into_iter().filter(is_abandoned).collect()
}

/// Whether the replica at `position` among `replicas` replicas should write a backup at `now`. Each
/// replica has its own time window within the backup interval.
pub fn is_due(
    every: Duration,
    (position, replicas): (usize, usize),
    newest: Option<Timestamp>,
    now: Timestamp,
) -> bool {
    let every = u64::try_from(every.as_millis()).unwrap_or(u64::MAX).max(1);
    let window = (every / replicas.max(1) as u64).max(1);
    let position = position as u64;
    let in_window = now.0 % every / window == position;
    let window_start = now.0 - now.0 % every + position * window;
    in_window && newest.is_none_or(|newest| newest.0 + every < window_start + window)
}

/// Returns the names of the backups to delete. `backups` must be sorted oldest first, as
/// [`backup_files`] returns them.
pub fn expired(options: &BackupOptions, backups: &[BackupFile], now: Timestamp) -> Vec<String> {
    let keep_ms = u64::try_from(options.keep_for.as_millis()).unwrap_or(u64::MAX);
    // A clock that was ahead has written the later ones.
    let past = backups.partition_point(|it| it.taken <= now);
    let old = past.saturating_sub(options.keep.max(1));
    // After a jump of the clock, the backups age only as fast as new ones are written.
    let span_ms = options.every.as_millis() * options.keep.max(1) as u128;
    let latest =
        backups.get(old).and_then(|it| u64::try_from(u128::from(it.taken.0) + span_ms).ok());
    let now = now.min(latest.map_or(now, Timestamp));
    let is_old = |one: &&BackupFile| now.0.saturating_sub(one.taken.0) > keep_ms;
    backups[..old].iter().filter(is_old).map(|one| one.name.clone()).collect()
}

/// Formats `at` as UTC in the ISO 8601 basic format, to the second.
pub fn stamp(at: Timestamp) -> String {
    let (year, month, day) = date(at.0 / DAY_MS);
    let second = at.0 % DAY_MS / 1000;
    let (hour, minute, second) = (second / 3600, second / 60 % 60, second % 60);
    format!("{year:04}{month:02}{day:02}T{hour:02}{minute:02}{second:02}Z")
}

fn read_stamp(text: &str) -> Option<Timestamp> {
    if text.len() != 16 || !text.is_ascii() || &text[8..9] != "T" || !text.ends_with('Z') {
        return None;
    }
    let number = |from: usize, to: usize| text[from..to].parse::<u64>().ok();
    let (year, month, day) = (number(0, 4)?, number(4, 6)?, number(6, 8)?);
    let seconds = number(9, 11)? * 3600 + number(11, 13)? * 60 + number(13, 15)?;
    let days = days(year, month, day).filter(|days| date(*days) == (year, month, day))?;
    Some(Timestamp(days * DAY_MS + seconds * 1000))
}

/// Converts days since 1970 to a Gregorian year, month and day. Years are counted from March, so
/// that the leap day is the last day of a year (Howard Hinnant, "chrono-Compatible Low-Level Date
/// Algorithms", 2013).
fn date(days: u64) -> (u64, u64, u64) {
    let days = days + 719_468;
    let (era, day_of_era) = (days / 146_097, days % 146_097);
    let year_of_era =
        (day_of_era - day_of_era / 1460 + day_of_era / 36_524 - day_of_era / 146_096) / 365;
    let day_of_year = day_of_era - (365 * year_of_era + year_of_era / 4 - year_of_era / 100);
    let month = (5 * day_of_year + 2) / 153;
    let day = day_of_year - (153 * month + 2) / 5 + 1;
    let month = if month < 10 { month + 3 } else { month - 9 };
    (era * 400 + year_of_era + u64::from(month <= 2), month, day)
}

fn days(year: u64, month: u64, day: u64) -> Option<u64> {
    if year < 1970 || !(1..=12).contains(&month) || !(1..=31).contains(&day) {
        return None;
    }
    let year = year - u64::from(month <= 2);
    let (era, year_of_era) = (year / 400, year % 400);
    let month = if month > 2 { month - 3 } else { month + 9 };
    let day_of_year = (153 * month + 2) / 5 + day - 1;
    let day_of_era = year_of_era * 365 + year_of_era / 4 - year_of_era / 100 + day_of_year;
    (era * 146_097 + day_of_era).checked_sub(719_468)
}

#[cfg(test)]
mod tests {
    use super::*;

    const CELL: CellId = CellId::from_bytes([1; 16]);
    const MINUTE: u64 = 60_000;
    const HOUR: Duration = Duration::from_secs(3600);

    #[test]
    fn backup_names_encode_time_and_foreign_files_are_ignored() {
        let at = Timestamp(1_709_164_799_000);
        let ours = name(CELL, at, 77);
        assert!(ours.ends_with("-20240228T235959Z-77.backup"), "{ours}");
        let other = name(CellId::from_bytes([2; 16]), at, 77);
        let later = name(CELL, Timestamp(at.0 + 1000), 78);
        let partial = format!("{ours}.partial");
        let found = backup_files(CELL, [later.as_str(), &other, "notes.txt", &partial, &ours]);
        let expected = [(at, ours), (Timestamp(at.0 + 1000), later)];
        assert_eq!(found, expected.map(|(taken, name)| BackupFile { taken, name }));
    }

    #[test]
    fn partial_backups_are_abandoned_after_one_hour() {
        let at = Timestamp(1_700_000_000_000);
        let [ours, other] =
            [CELL, CellId::from_bytes([2; 16])].map(|cell| draft(&name(cell, at, 77)));
        let complete = name(CELL, at, 77);
        let names = [complete.as_str(), &ours, &other, ".notes.partial"];
        let after = |minutes| abandoned(CELL, names, Timestamp(at.0 + minutes * MINUTE));
        assert_eq!(after(60), Vec::<&str>::new());
        assert_eq!(after(61), [ours.as_str()]);
    }

    #[test]
    fn timestamps_round_trip_for_every_day_of_four_centuries() {
        for day in 0..146_097 {
            let at = Timestamp(day * DAY_MS + 3_661_000);
            assert_eq!(read_stamp(&stamp(at)), Some(at));
        }
        assert_eq!(stamp(Timestamp(951_782_400_000)), "20000229T000000Z");
        assert_eq!(read_stamp("20230229T000000Z"), None);
    }

    /// Simulates the backup schedule of three replicas for `hours`. Returns the minute at which
    /// each backup was written, and the replica that wrote it.
    fn simulate(hours: u64, shared: bool, up: impl Fn(usize, u64) -> bool) -> Vec<(u64, usize)> {
        let mut newest = [None; 3];
        let mut written = Vec::new();
        for minute in 0..hours * 60 {
            let now = Timestamp(1_700_006_400_000 + minute * MINUTE);
            for replica in 0..3 {
                let seen =
                    if shared { newest.iter().max().copied().flatten() } else { newest[replica] };
                if up(replica, minute) && is_due(HOUR, (replica, 3), seen, now) {
                    newest[replica] = Some(now);
                    written.push((minute, replica));
                }
            }
        }
        written
    }

    #[test]
    fn replicas_sharing_backup_directory_write_one_at_a_time_with_failover() {
        let written = simulate(6, true, |replica, minute| replica != 0 || minute < 130);
        assert_eq!(written[..3], [(0, 0), (60, 0), (120, 0)]);
        let gaps: Vec<u64> = written.windows(2).map(|pair| pair[1].0 - pair[0].0).collect();
        assert!(gaps.iter().all(|gap| (50..=80).contains(gap)), "{written:?}");
        assert!(written[3..].iter().all(|(_, replica)| *replica == 1), "{written:?}");
    }

    #[test]
    fn separate_directories_get_backups_at_distinct_times() {
        let written = simulate(10, false, |_, _| true);
        assert_eq!(written.len(), 30);
        assert!(written.windows(2).all(|pair| pair[0].0 < pair[1].0), "{written:?}");
    }

    #[test]
    fn retention_keeps_only_newest_and_recent_backups() {
        let options = BackupOptions {
            directory: PathBuf::new(),
            every: HOUR,
            keep: 2,
            keep_for: Duration::from_secs(3 * 3600),
        };
        let now = Timestamp(1_700_000_000_000);
        let aged = |hours: u64| BackupFile {
            taken: Timestamp(now.0 - hours * 60 * MINUTE),
            name: hours.to_string(),
        };
        assert_eq!(expired(&options, &[9, 5, 3, 1].map(aged), now), ["9", "5"]);
        assert_eq!(expired(&options, &[90, 50].map(aged), now), Vec::<String>::new());
    }

    #[test]
    fn clock_that_jumps_ahead_expires_no_young_backup() {
        let hour = Duration::from_secs(3600);
        let options =
            BackupOptions { directory: PathBuf::new(), every: hour, keep: 2, keep_for: 9 * hour };
        let file = |hours: u64| BackupFile {
            taken: Timestamp(hours * 60 * MINUTE),
            name: hours.to_string(),
        };
        let all = [1, 17, 18, 19, 20, 9000].map(file);
        for now in [9000, 21] {
            assert_eq!(expired(&options, &all, file(now).taken), ["1"]);
        }
    }
}
