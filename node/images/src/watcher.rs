//! Progress reporting and cancellation for image work.

use super::{LoadError, Progress};
use berth_model::Bytes;
use std::cell::RefCell;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::sync::mpsc;

/// Tells the work that nobody waits for it any more.
#[derive(Default)]
pub struct CancelOnDrop {
    pub flag: Arc<AtomicBool>,
}

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.flag.store(true, Ordering::Relaxed);
    }
}

/// The worker's handle to the client of a load.
pub struct LoadObserver {
    sender: mpsc::Sender<Progress>,
    cancelled: Arc<AtomicBool>,
    /// Layer and mebibytes that were last told.
    told: RefCell<(String, u64)>,
}

impl LoadObserver {
    pub fn new(sender: mpsc::Sender<Progress>, cancelled: Arc<AtomicBool>) -> LoadObserver {
        LoadObserver { sender, cancelled, told: RefCell::default() }
    }

    /// Of work whose steps nobody hears of.
    pub fn unheard(cancelled: Arc<AtomicBool>) -> LoadObserver {
        LoadObserver::new(mpsc::channel(1).0, cancelled)
    }

    /// Fails once nobody waits any more.
    pub fn go_on(&self) -> Result<(), LoadError> {
        if self.cancelled.load(Ordering::Relaxed) { Err(LoadError::Cancelled) } else { Ok(()) }
    }

    /// Every few mebibytes, and at a layer's end.
    pub fn progress(&self, layer: &str, current: u64, total: u64) {
        let mut told = self.told.borrow_mut();
        let step = current >> 22;
        if told.0 == layer && told.1 == step && current < total {
            return;
        }
        *told = (layer.to_owned(), step);
        let (current, total) = (Bytes(current), Bytes(total));
        // A full channel means that the client is slower than the work: it hears of the next step.
        let _ = self.sender.try_send(Progress { layer: layer.to_owned(), current, total });
    }
}
