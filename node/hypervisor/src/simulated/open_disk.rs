//! A simulated open volume disk. It records snapshots and dirty bitmaps and exports the bytes of
//! its file, if one exists. The whole disk is reported as changed.

use super::disks::{Disks, SimulatedDiskState};
use crate::disk::{MIRROR, all_chunks, chunk_range, non_zero};
use crate::{DiskExport, LaunchError, MonitorError, OpenDisk, ProcessEnd, VolumeDisk};
use berth_model::{Bytes, VolumeSnapshot};
use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::Arc;
use tokio::sync::watch;

#[derive(Debug)]
pub struct SimulatedDisk {
    disk: VolumeDisk,
    disks: Arc<Disks>,
    /// Reports the exit of the process that has the disk open.
    ended: watch::Receiver<Option<ProcessEnd>>,
    /// The sender for `ended`. `close` uses it to report that the simulated storage daemon has
    /// exited, which releases the disk's lock. `None` if a VM has the disk open.
    closed: Option<watch::Sender<Option<ProcessEnd>>>,
}

impl SimulatedDisk {
    pub fn new(
        disk: &VolumeDisk,
        disks: Arc<Disks>,
        ended: watch::Receiver<Option<ProcessEnd>>,
        closed: Option<watch::Sender<Option<ProcessEnd>>>,
    ) -> SimulatedDisk {
        SimulatedDisk { disk: disk.clone(), disks, ended, closed }
    }

    fn with<T>(&self, work: impl FnOnce(&mut SimulatedDiskState) -> T) -> Result<T, MonitorError> {
        if self.ended.borrow().is_some() {
            return Err(MonitorError::Closed);
        }
        Ok(work(&mut self.disks.kept.entry(self.disk.volume.id).or_default()))
    }

    fn release_lock(&self) {
        if let Some(closed) = &self.closed {
            closed.send_replace(Some(ProcessEnd::default()));
        }
    }
}

impl Drop for SimulatedDisk {
    fn drop(&mut self) {
        self.release_lock();
    }
}

#[async_trait::async_trait]
impl OpenDisk for SimulatedDisk {
    async fn snapshots(&self) -> Result<Vec<VolumeSnapshot>, MonitorError> {
        self.with(|state| state.snapshots.clone())
    }

    async fn take_snapshot(&self, name: &str) -> Result<(), MonitorError> {
        self.with(|state| {
            if !state.snapshots.iter().any(|snapshot| snapshot.name == name) {
                let taken_at = berth_node_base::clock::now();
                state.snapshots.push(VolumeSnapshot { name: name.to_owned(), taken_at });
            }
        })
    }

    async fn drop_snapshot(&self, name: &str) -> Result<(), MonitorError> {
        self.with(|state| state.snapshots.retain(|snapshot| snapshot.name != name))
    }

    async fn marks(&self) -> Result<BTreeMap<String, bool>, MonitorError> {
        self.with(|state| state.marks.clone())
    }

    async fn show(
        &self,
        mark: &str,
        _base: Option<&str>,
    ) -> Result<Box<dyn DiskExport>, LaunchError> {
        let writes = self.disk.writes;
        let marked = self.with(|state| writes.then(|| state.marks.insert(mark.to_owned(), true)));
        marked.map_err(LaunchError::Monitor)?;
        let path = self.disk.path();
        let file = match File::open(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            opened => Some(opened.map_err(LaunchError::io("open", &path))?),
        };
        Ok(Box::new(SimulatedContent { file, size: self.disk.volume.size }))
    }

    async fn hide(&self, marks: &[String]) -> Result<(), MonitorError> {
        let writes = self.disk.writes;
        self.with(|state| state.marks.retain(|mark, _| !writes || !marks.contains(mark)))
    }

    async fn mirror(
        &self,
        target: &Path,
        report_progress: &(dyn Fn(Bytes, Bytes) + Send + Sync),
    ) -> Result<(), LaunchError> {
        File::create(target).map_err(LaunchError::io("make", target))?;
        let started = self.with(|state| state.copy = Some(target.to_owned()));
        started.map_err(LaunchError::Monitor)?;
        report_progress(self.disk.volume.size, self.disk.volume.size);
        Ok(())
    }

    async fn halt(&self) -> Result<(), MonitorError> {
        self.with(|_| ())
    }

    /// Ends the disk mirror. If the VM switches to the copy, it holds the locks of both disks until
    /// it exits.
    async fn end_mirror(&self, with_copy: bool) -> Result<(), MonitorError> {
        if let Some(copy) = self.with(|state| state.copy.take())?
            && with_copy
            && let Err(error) = self.disks.open(&[(copy, self.disk.writes)], &self.ended)
        {
            let (command, reason) = (MIRROR.to_owned(), error.to_string());
            return Err(MonitorError::Refused { command, reason });
        }
        Ok(())
    }

    async fn close(&self) {
        self.release_lock();
    }
}

#[derive(Debug)]
struct SimulatedContent {
    file: Option<File>,
    size: Bytes,
}

#[async_trait::async_trait]
impl DiskExport for SimulatedContent {
    fn size(&self) -> Bytes {
        self.size
    }

    async fn changed(&mut self) -> io::Result<Vec<Range<u64>>> {
        Ok(vec![all_chunks(self.size)])
    }

    async fn read(&mut self, piece: u64) -> io::Result<Option<Vec<u8>>> {
        let (Some(file), place) = (&self.file, chunk_range(piece, self.size)) else {
            return Ok(None);
        };
        let mut bytes = vec![0; (place.end - place.start) as usize];
        let mut filled = 0;
        while filled < bytes.len() {
            match file.read_at(&mut bytes[filled..], place.start + filled as u64)? {
                // The file that backs the simulated disk is shorter than the disk, so the rest of
                // the chunk stays zero.
                0 => break,
                count => filled += count,
            }
        }
        Ok(non_zero(bytes))
    }
}
