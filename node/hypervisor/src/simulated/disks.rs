//! Simulates QEMU's image locks (one writer or any number of readers) and the metadata that QEMU
//! stores in volume disks.

use crate::{LaunchError, ProcessEnd};
use berth_model::{VolumeId, VolumeSnapshot};
use dashmap::DashMap;
use std::collections::BTreeMap;
use std::path::PathBuf;
use tokio::sync::watch;

#[derive(Debug, Default)]
pub struct Disks {
    /// The lock holders of each disk.
    locks: DashMap<PathBuf, Vec<DiskLockHolder>>,
    pub kept: DashMap<VolumeId, SimulatedDiskState>,
}

/// The metadata stored in a volume's disk.
#[derive(Debug, Default)]
pub struct SimulatedDiskState {
    pub snapshots: Vec<VolumeSnapshot>,
    pub marks: BTreeMap<String, bool>,
    /// Target path of a mirror in progress.
    pub copy: Option<PathBuf>,
}

/// A simulated process that holds a disk lock. The lock lasts until `ended` reports the process's
/// exit.
#[derive(Debug)]
struct DiskLockHolder {
    writes: bool,
    ended: watch::Receiver<Option<ProcessEnd>>,
}

impl Disks {
    /// Locks all of `disks`, or none on a conflict. Each entry is a path and whether the disk is
    /// opened for writing.
    pub fn open(
        &self,
        disks: &[(PathBuf, bool)],
        ended: &watch::Receiver<Option<ProcessEnd>>,
    ) -> Result<(), LaunchError> {
        for (path, writes) in disks {
            let mut holders = self.locks.entry(path.clone()).or_default();
            holders.retain(|holder| holder.ended.borrow().is_none());
            if holders.iter().any(|holder| *writes || holder.writes) {
                return Err(LaunchError::DiskInUse(path.clone()));
            }
        }
        for (path, writes) in disks {
            let holder = DiskLockHolder { writes: *writes, ended: ended.clone() };
            self.locks.entry(path.clone()).or_default().push(holder);
        }
        Ok(())
    }

    /// Releases all locks of the holder that is identified by the `ended` channel.
    pub fn close(&self, ended: &watch::Receiver<Option<ProcessEnd>>) {
        for mut holders in self.locks.iter_mut() {
            holders.retain(|holder| !holder.ended.same_channel(ended));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disk_lock_allows_one_writer_or_many_readers() {
        let disks = Disks::default();
        let open = |writes| {
            let (machine, ended) = watch::channel(None);
            disks.open(&[("/d/volume".into(), writes)], &ended).map(|()| machine)
        };
        let end = |machine: watch::Sender<_>| machine.send_replace(Some(ProcessEnd::default()));
        let writer = open(true).unwrap();
        for writes in [true, false] {
            let text = open(writes).unwrap_err().to_string();
            assert!(text.starts_with("disk /d/volume is in use"), "{text}");
        }
        end(writer);
        let readers = [false; 2].map(|writes| open(writes).unwrap());
        assert!(open(true).is_err());
        for reader in readers {
            end(reader);
        }
        assert!(open(true).is_ok());
    }
}
