//! A placement index for the questions that the APIs ask before they submit a command, such as where
//! a new volume should go. It holds no pending decisions.

use berth_scheduler_core::fleet::Fleet;
use berth_scheduler_core::placement::PlacementIndex;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::sync::watch;

/// Interval at which an unused index follows the fleet, so that it keeps no old state alive.
const FOLLOW_INTERVAL: Duration = Duration::from_secs(5);

/// Built at its first use. Cheap to clone.
#[derive(Clone)]
pub(super) struct LookupIndex {
    fleet: watch::Receiver<Arc<Fleet>>,
    index: Arc<Mutex<Option<PlacementIndex>>>,
}

impl LookupIndex {
    pub fn new(fleet: watch::Receiver<Arc<Fleet>>) -> Self {
        Self { fleet, index: Arc::default() }
    }

    /// Asks a question on the newest fleet.
    pub fn ask<T>(&self, question: impl FnOnce(&mut PlacementIndex) -> T) -> T {
        let mut slot = self.index.lock().unwrap_or_else(PoisonError::into_inner);
        let fleet = Arc::clone(&self.fleet.borrow());
        // The index is taken out, so that a panic cannot leave it half updated.
        let mut index = slot.take().unwrap_or_else(|| PlacementIndex::new(Arc::clone(&fleet)));
        index.sync(&fleet);
        let answer = question(&mut index);
        *slot = Some(index);
        answer
    }

    pub async fn follow(self) {
        loop {
            tokio::time::sleep(FOLLOW_INTERVAL).await;
            if self.index.try_lock().is_ok_and(|slot| slot.is_some()) {
                self.ask(|_| ());
            }
        }
    }
}
