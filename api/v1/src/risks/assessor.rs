//! Computes the protection of all workloads on a thread of its own, and keeps the newest result.
//!
//! Guarantees: one assessment runs at a time. In a large cell, assessments run for at most a tenth of the time.

use super::grouping::Risks;
use crate::errors::{Problem, ProblemKind};
use berth_api_operations::clock;
use berth_model::Timestamp;
use berth_scheduler::Fleet;
use berth_scheduler_core::whatif::protection::Protection;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Mutex, OwnedMutexGuard, watch};

/// Up to this number of container VMs and hosts, a request gets an assessment of the state that it has read.
const SMALL_CELL: usize = 500;
/// Time for which a request in a larger cell waits, before it takes the previous assessment.
const WAIT: Duration = Duration::from_secs(2);

pub struct Assessment {
    pub fleet: Arc<Fleet>,
    pub protection: Protection,
    pub risks: Risks,
    pub began_at: Timestamp,
    reused_until: Timestamp,
}

#[derive(Default)]
pub struct Assessor {
    newest: watch::Sender<Option<Arc<Assessment>>>,
    running: Arc<Mutex<()>>,
}

impl Assessor {
    pub async fn current(self: &Arc<Self>, fleet: &Arc<Fleet>) -> Result<Arc<Assessment>, Problem> {
        check_known(fleet)?;
        let refresh = async {
            self.refresh(fleet, Arc::clone(&self.running).lock_owned().await);
            drop(self.running.lock().await);
        };
        if is_small(fleet) {
            refresh.await;
        } else {
            let _ = tokio::time::timeout(WAIT, refresh).await;
        }
        let newest = self
            .newest
            .borrow()
            .clone()
            .filter(|it| !is_small(fleet) || it.fleet.index() >= fleet.index());
        newest.ok_or_else(|| {
            Problem::new(ProblemKind::TooMany, "the risks are being assessed; try again later")
        })
    }

    /// Returns the previous assessment at once, and starts the next.
    pub fn previous(self: &Arc<Self>, fleet: &Arc<Fleet>) -> Option<Arc<Assessment>> {
        if let (None, Ok(turn)) = (fleet.roll_call(), Arc::clone(&self.running).try_lock_owned()) {
            self.refresh(fleet, turn);
        }
        self.newest.borrow().clone()
    }

    fn refresh(self: &Arc<Self>, fleet: &Arc<Fleet>, turn: OwnedMutexGuard<()>) {
        let began_at = clock::now();
        let is_fresh = |it: &Arc<Assessment>| {
            // Backups age while the fleet stays as it is.
            it.fleet.index() >= fleet.index() && began_at.0.abs_diff(it.began_at.0) < 60_000
                || !is_small(fleet) && (it.began_at..it.reused_until).contains(&began_at)
        };
        if self.newest.borrow().as_ref().is_some_and(is_fresh) {
            return;
        }
        let (this, fleet) = (Arc::downgrade(self), Arc::clone(fleet));
        let assess = move || {
            let protection =
                berth_scheduler::protection::assess(&fleet, &|| this.strong_count() == 0);
            let risks = Risks::of(&fleet, &protection);
            let reused_until =
                Timestamp(began_at.0 + 10 * clock::now().0.saturating_sub(began_at.0));
            if let Some(this) = this.upgrade() {
                this.newest.send_replace(Some(Arc::new(Assessment {
                    fleet,
                    protection,
                    risks,
                    began_at,
                    reused_until,
                })));
            }
            drop(turn);
        };
        if let Err(error) = std::thread::Builder::new().name("risks".to_owned()).spawn(assess) {
            tracing::warn!(%error, "cannot assess the risks");
        }
    }
}

pub fn check_known(fleet: &Fleet) -> Result<(), Problem> {
    if fleet.roll_call().is_some() {
        return Err(Problem::new(
            ProblemKind::Conflict,
            "the risks are unknown until all hosts have answered the roll call",
        ));
    }
    Ok(())
}

fn is_small(fleet: &Fleet) -> bool {
    fleet.containers().len() + fleet.hosts().len() <= SMALL_CELL
}
