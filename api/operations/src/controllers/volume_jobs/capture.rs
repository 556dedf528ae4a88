//! Lets the snapshots or backups of several volumes capture one instant, on any hosts.
//!
//! ```text
//!  all are ready ─► each freezes ─► all are frozen ─► each captures, and thaws
//! ```
//!
//! Guarantees: no job waits long for a peer. If one is late or fails, the others go on without an
//! instant, because a backup of a single volume is better than none.

use berth_model::VolumeId;
use berth_model::volume_data::CaptureStep;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;
use tokio::sync::watch;

const PEER_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Default)]
pub(super) struct Captures(Mutex<BTreeMap<BTreeSet<VolumeId>, Weak<Capture>>>);

struct Capture {
    instant: u64,
    size: usize,
    arrivals: watch::Sender<Arrivals>,
}

#[derive(Default)]
struct Arrivals {
    ready: usize,
    frozen: usize,
    is_broken: bool,
}

/// One job's part in a capture. Dropping it releases the peers.
pub(super) struct Member(Arc<Capture>);

impl Captures {
    pub fn join(&self, group: BTreeSet<VolumeId>) -> Member {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.retain(|_, it| it.upgrade().is_some_and(|it| it.is_open()));
        let new = || {
            Arc::new(Capture {
                instant: rand::random(),
                size: group.len(),
                arrivals: watch::Sender::default(),
            })
        };
        let capture = all.get(&group).and_then(Weak::upgrade).unwrap_or_else(new);
        all.insert(group, Arc::downgrade(&capture));
        Member(capture)
    }
}

impl Capture {
    fn is_open(&self) -> bool {
        let arrivals = self.arrivals.borrow();
        !arrivals.is_broken && arrivals.ready < self.size
    }

    fn give_up(&self) {
        self.arrivals.send_modify(|it| it.is_broken |= it.frozen < self.size);
    }
}

impl Member {
    /// Waits for the peers, and returns the instant unless one of them is missing.
    pub async fn pass(&self, step: CaptureStep) -> Option<u64> {
        let (capture, is_frozen) = (&self.0, step == CaptureStep::Frozen);
        capture
            .arrivals
            .send_modify(|it| *if is_frozen { &mut it.frozen } else { &mut it.ready } += 1);
        let mut arrivals = capture.arrivals.subscribe();
        let all = arrivals.wait_for(|it| {
            it.is_broken || capture.size <= if is_frozen { it.frozen } else { it.ready }
        });
        if tokio::time::timeout(PEER_TIMEOUT, all).await.is_err() {
            capture.give_up();
        }
        (!capture.arrivals.borrow().is_broken).then_some(capture.instant)
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        self.0.give_up();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt as _;

    fn members(captures: &Captures) -> [Member; 2] {
        [(); 2].map(|()| captures.join([1, 2].map(|n| VolumeId::from_bytes([n; 16])).into()))
    }

    async fn capture(member: Member) -> Option<u64> {
        member.pass(CaptureStep::Ready).await;
        member.pass(CaptureStep::Frozen).await
    }

    #[tokio::test(start_paused = true)]
    async fn no_volume_is_captured_before_all_are_frozen() {
        let [first, second] = members(&Captures::default());
        let mut first = Box::pin(capture(first));
        assert_eq!((&mut first).now_or_never(), None);
        second.pass(CaptureStep::Ready).await;
        assert_eq!((&mut first).now_or_never(), None);
        let instant = second.pass(CaptureStep::Frozen).await;
        drop(second);
        assert!(instant.is_some() && first.await == instant);
    }

    #[tokio::test(start_paused = true)]
    async fn late_or_failed_peer_leaves_no_instant_and_the_next_attempt_has_one() {
        let captures = Captures::default();
        let [first, late] = members(&captures);
        assert_eq!([capture(first).await, capture(late).await], [None; 2]);
        let [first, failed] = members(&captures);
        drop(failed);
        let [third, fourth] = members(&captures);
        assert_eq!(capture(first).now_or_never(), Some(None));
        assert!(tokio::join!(capture(third), capture(fourth)).0.is_some());
    }
}
