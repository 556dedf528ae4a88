//! Limits on the disk I/O of a container VM. They are stored as labels of the container, so every
//! host that runs the VM finds them in its spec.

use super::ContainerSpec;
use crate::notation;
use crate::units::Bytes;
use crate::volume::KNOWN;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ops::RangeInclusive;

/// Host label of a node that enforces disk limits.
pub const DISK_LIMITS_LABEL: &str = "berth.disk-limits";
/// The lowest limits with which a container still starts and stops within its timeouts.
pub const BYTES_MIN: u64 = 1 << 20;
pub const OPERATIONS_MIN: u64 = 100;
/// The highest limit that QEMU accepts.
pub const RATE_MAX: u64 = 1_000_000_000_000_000;

/// The container labels, in the order of [`DiskLimits::rates`].
pub const LABELS: [&str; 4] = [
    "berth.disk.read-bps",
    "berth.disk.write-bps",
    "berth.disk.read-iops",
    "berth.disk.write-iops",
];

/// Rates per second for all disks of one VM together. `None` means no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskLimits {
    pub read_bytes: Option<u64>,
    pub write_bytes: Option<u64>,
    pub reads: Option<u64>,
    pub writes: Option<u64>,
}

fn is_bytes(label: &str) -> bool {
    label.ends_with("bps")
}

fn range(label: &str) -> RangeInclusive<u64> {
    (if is_bytes(label) { BYTES_MIN } else { OPERATIONS_MIN })..=RATE_MAX
}

fn parse(label: &str, text: &str) -> Option<u64> {
    let rate =
        if is_bytes(label) { notation::size(text, Bytes(1))?.0 } else { text.parse().ok()? };
    range(label).contains(&rate).then_some(rate)
}

impl DiskLimits {
    pub const fn from_rates([read_bytes, write_bytes, reads, writes]: [Option<u64>; 4]) -> Self {
        DiskLimits { read_bytes, write_bytes, reads, writes }
    }

    pub const fn rates(self) -> [Option<u64>; 4] {
        [self.read_bytes, self.write_bytes, self.reads, self.writes]
    }

    pub fn is_empty(self) -> bool {
        self == DiskLimits::default()
    }

    /// Reads the limits in a container's labels. An invalid value, which an earlier release may
    /// have stored, sets no limit.
    pub fn of(labels: &BTreeMap<String, String>) -> DiskLimits {
        DiskLimits::from_rates(LABELS.map(|label| parse(label, labels.get(label)?)))
    }

    /// Checks the labels of a new container.
    pub fn check(labels: &BTreeMap<String, String>) -> Result<(), String> {
        LABELS.into_iter().try_for_each(|label| match labels.get(label) {
            Some(text) if parse(label, text).is_none() => {
                let expected = if is_bytes(label) {
                    "bytes per second from 1m to 900t".to_owned()
                } else {
                    format!("operations per second from {OPERATIONS_MIN} to {RATE_MAX}")
                };
                Err(format!("invalid disk limit {label}={text:?}: give {expected}"))
            }
            Some(_) | None => Ok(()),
        })
    }

    /// Writes each limit to its label, unless the label has a lower one.
    pub fn lower(self, labels: &mut BTreeMap<String, String>) {
        let own = DiskLimits::of(labels).rates();
        for ((label, own), rate) in LABELS.into_iter().zip(own).zip(self.rates()) {
            if let Some(rate) = rate.filter(|rate| own.is_none_or(|own| *rate < own)) {
                labels.insert(label.to_owned(), rate.to_string());
            }
        }
    }

    /// Returns how many bytes of writes the guest may cache, so that a flush takes about two
    /// seconds even if no two pages are adjacent.
    pub fn write_cache(self) -> Option<Bytes> {
        let by_operations = self.writes.map(|writes| writes.saturating_mul(4096));
        let rate = self.write_bytes.into_iter().chain(by_operations).min()?;
        Some(Bytes(rate.saturating_mul(2)))
    }
}

impl ContainerSpec {
    pub fn disk_limits(&self) -> DiskLimits {
        DiskLimits::of(&self.labels)
    }

    /// Lowers the disk limits to `ceiling`. A container with any limit runs only on hosts that
    /// enforce it.
    pub fn limit_disks(&mut self, ceiling: DiskLimits) {
        ceiling.lower(&mut self.labels);
        if !self.disk_limits().is_empty() {
            self.demand.host_labels.insert(DISK_LIMITS_LABEL.to_owned(), KNOWN.to_owned());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn labels(pairs: &[(usize, &str)]) -> BTreeMap<String, String> {
        pairs.iter().map(|(which, text)| (LABELS[*which].to_owned(), (*text).to_owned())).collect()
    }

    #[test]
    fn ceiling_replaces_only_higher_and_missing_limits() {
        let mut own = labels(&[(0, "2m"), (1, "1g")]);
        DiskLimits::from_rates([Some(4 << 20), Some(4 << 20), Some(500), None]).lower(&mut own);
        assert_eq!(own, labels(&[(0, "2m"), (1, "4194304"), (2, "500")]));
    }

    #[test]
    fn invalid_limits_are_refused() {
        for bad in [(0, "1k"), (0, ""), (1, "-1m"), (1, "9p"), (2, "99"), (3, "1m"), (3, "fast")] {
            let error = DiskLimits::check(&labels(&[bad])).unwrap_err();
            assert!(error.contains(LABELS[bad.0]), "{error}");
            assert!(DiskLimits::of(&labels(&[bad])).is_empty());
        }
        assert_eq!(DiskLimits::check(&labels(&[(0, "1m"), (1, "900t"), (3, "100")])), Ok(()));
    }

    #[test]
    fn write_cache_follows_the_stricter_write_limit() {
        let cache =
            |bytes, writes| DiskLimits::from_rates([Some(1), bytes, Some(1), writes]).write_cache();
        assert_eq!(cache(None, None), None);
        assert_eq!(cache(Some(1 << 20), Some(1000)), Some(Bytes::mib(2)));
        assert_eq!(cache(Some(1 << 30), Some(256)), Some(Bytes::mib(2)));
    }
}
