//! Progress reporting and cancellation for loading and building images.

use super::{LoadError, Progress};
use berth_model::Bytes;
use std::cell::RefCell;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::sync::mpsc;

/// Sets a cancellation flag when dropped.
#[derive(Default)]
pub struct CancelOnDrop {
    pub flag: Arc<AtomicBool>,
}

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.flag.store(true, Ordering::Relaxed);
    }
}

/// Lets the worker of an image load report progress to the client and check for cancellation.
pub struct LoadObserver {
    sender: mpsc::Sender<Progress>,
    cancelled: Arc<AtomicBool>,
    /// The layer name and the byte position, in units of 4 MiB, that the last progress report
    /// contained.
    last_report: RefCell<(String, u64)>,
}

impl LoadObserver {
    pub fn new(sender: mpsc::Sender<Progress>, cancelled: Arc<AtomicBool>) -> LoadObserver {
        LoadObserver { sender, cancelled, last_report: RefCell::default() }
    }

    /// Creates an observer that discards progress reports.
    pub fn without_progress(cancelled: Arc<AtomicBool>) -> LoadObserver {
        LoadObserver::new(mpsc::channel(1).0, cancelled)
    }

    /// Fails if the load has been cancelled.
    pub fn check_cancelled(&self) -> Result<(), LoadError> {
        if self.cancelled.load(Ordering::Relaxed) { Err(LoadError::Cancelled) } else { Ok(()) }
    }

    /// Reports progress, at most every 4 MiB and at the end of a layer.
    pub fn progress(&self, layer: &str, current: u64, total: u64) {
        let mut last_report = self.last_report.borrow_mut();
        let step = current >> 22;
        if last_report.0 == layer && last_report.1 == step && current < total {
            return;
        }
        *last_report = (layer.to_owned(), step);
        let (current, total) = (Bytes(current), Bytes(total));
        // Drop the report if the channel is full. A slow client receives a later report instead.
        let _ = self.sender.try_send(Progress { layer: layer.to_owned(), current, total });
    }
}
