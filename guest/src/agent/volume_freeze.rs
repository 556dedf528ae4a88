//! Freezes volumes temporarily, so that the host sees a consistent file system.
//!
//! ```text
//!  FreezeVolume ─► a child freezes ─► VolumeFrozen, true ─► request or timeout ─► thawed ─► VolumeFrozen, false
//! ```
//!
//! Guarantees: a volume is thawed when its timeout expires, even if the requester is gone. A frozen
//! volume is never unmounted. A freeze waits for pending writes, so it runs in a child process and
//! does not block the agent.

use super::{Agent, Phase, SECOND, log_failure};
use crate::error::{AgentError, ErrorContext as _};
use crate::volumes::home;
use crate::{clock, syscalls};
use berth_model::guest::{ExitCause, GuestToHost};
use berth_model::ids::VolumeId;
use rustix::process::{Pid, WaitOptions, waitpid};
use std::collections::BTreeMap;
use std::fs::File;

#[derive(Default)]
pub(super) struct Frozen(BTreeMap<VolumeId, Freeze>);

#[derive(Debug)]
struct Freeze {
    /// Time at which the frozen volume is thawed, as guest uptime in nanoseconds.
    until: u64,
    /// PID of the child that is still freezing the volume.
    child: Option<i32>,
}

impl Frozen {
    /// Returns the time at which the next volume must be thawed.
    pub fn deadline(&self) -> Option<u64> {
        self.0.values().filter(|freeze| freeze.child.is_none()).map(|freeze| freeze.until).min()
    }

    /// Marks all volumes to be thawed as soon as possible.
    pub fn expire_all(&mut self) {
        self.0.values_mut().for_each(|freeze| freeze.until = 0);
    }

    /// Thaws all volumes, after waiting for any child that is still freezing a volume.
    pub fn thaw_all(&mut self) {
        for (volume, freeze) in std::mem::take(&mut self.0) {
            if let Some(child) = freeze.child.and_then(Pid::from_raw) {
                let ended = waitpid(Some(child), WaitOptions::empty());
                log_failure(ended.map(drop).during(|| "wait for a volume to freeze"));
            }
            thaw(volume);
        }
    }

    /// Removes and returns a volume whose freeze has expired.
    fn pop_expired(&mut self, now: u64) -> Option<VolumeId> {
        let expired = |freeze: &Freeze| freeze.child.is_none() && freeze.until <= now;
        let volume = *self.0.iter().find(|(_, freeze)| expired(freeze))?.0;
        self.0.remove(&volume);
        Some(volume)
    }

    /// Records the exit of a child process that was freezing a volume. Returns that volume, and
    /// whether it should stay frozen.
    fn child_ended(&mut self, child: i32, cause: ExitCause, now: u64) -> Option<(VolumeId, bool)> {
        let (volume, freeze) = self.0.iter_mut().find(|(_, it)| it.child == Some(child))?;
        let volume = *volume;
        freeze.child = None;
        match cause {
            ExitCause::Code(0) => {}
            // The child may have frozen the volume before it was killed, for example by the OOM
            // killer.
            ExitCause::Signal(_) => freeze.until = 0,
            ExitCause::Code(_) => {
                self.0.remove(&volume);
                return Some((volume, false));
            }
        }
        Some((volume, freeze.until > now))
    }
}

impl Agent {
    /// Freezes `volume` for at most `seconds`. Zero thaws it.
    pub(super) fn freeze_volume(&mut self, volume: VolumeId, seconds: u16) {
        let until = match seconds {
            0 => 0,
            seconds => clock::uptime_ns() + u64::from(seconds) * SECOND,
        };
        if let Some(freeze) = self.frozen.0.get_mut(&volume) {
            freeze.until = until;
            // Notify the node now only if the volume is already frozen and stays frozen. Otherwise
            // the node is notified when the freezing child exits, or when the volume is thawed.
            if freeze.child.is_none() && until > 0 {
                self.send_to_node(GuestToHost::VolumeFrozen { volume, frozen: true });
            }
            return;
        }
        let writes = match &self.phase {
            Phase::Starting { root, .. } | Phase::Running { root, .. } => {
                root.volumes.writes(volume)
            }
            Phase::Idle | Phase::Ending { .. } | Phase::Closed { .. } => false,
        };
        if writes && until > 0 {
            match spawn_freezer(volume) {
                Ok(child) => {
                    self.frozen.0.insert(volume, Freeze { until, child: Some(child) });
                    return;
                }
                Err(error) => log_failure(Err(error)),
            }
        }
        self.send_to_node(GuestToHost::VolumeFrozen { volume, frozen: false });
    }

    pub(super) fn freezer_ended(&mut self, pid: i32, cause: ExitCause) {
        let failed = matches!(cause, ExitCause::Code(1..));
        // If the volume became frozen only after the freeze's timeout, send nothing here.
        // `thaw_expired` thaws the volume next and notifies the node.
        match self.frozen.child_ended(pid, cause, clock::uptime_ns()) {
            Some((volume, frozen)) if frozen || failed => {
                self.send_to_node(GuestToHost::VolumeFrozen { volume, frozen });
            }
            Some(_) | None => {}
        }
    }

    /// Thaws one volume whose freeze has expired. Returns whether there was such a volume.
    pub(super) fn thaw_expired(&mut self) -> bool {
        let Some(volume) = self.frozen.pop_expired(clock::uptime_ns()) else { return false };
        thaw(volume);
        self.send_to_node(GuestToHost::VolumeFrozen { volume, frozen: false });
        true
    }
}

/// Forks a child that freezes `volume`, and returns the child's PID.
fn spawn_freezer(volume: VolumeId) -> Result<i32, AgentError> {
    let forking = || format!("fork to freeze {volume}");
    let child = syscalls::fork().during(forking)?;
    if child == 0 {
        // Close inherited descriptors: the container would not see EOF on a pipe that this child
        // holds open.
        let frozen = syscalls::close_all_but(&[]).and_then(|()| set_frozen(volume, true));
        syscalls::exit_now(i32::from(frozen.is_err()));
    }
    i32::try_from(child).map_err(std::io::Error::other).during(forking)
}

fn thaw(volume: VolumeId) {
    match set_frozen(volume, false) {
        // EINVAL means that the volume is not frozen. Root in the container may have thawed it.
        Err(error) if error.kind() == std::io::ErrorKind::InvalidInput => {}
        outcome => log_failure(outcome.during(|| format!("thaw {volume}"))),
    }
}

fn set_frozen(volume: VolumeId, frozen: bool) -> std::io::Result<()> {
    let mounted = File::open(home(volume))?;
    if frozen {
        // Sync before freezing, while writers can still proceed, to keep the freeze short.
        rustix::fs::syncfs(&mounted)?;
    }
    syscalls::freeze_file_system(&mounted, frozen)
}

#[cfg(test)]
mod tests {
    use super::*;

    const DATA: VolumeId = VolumeId::from_bytes([1; 16]);
    const FROZE: ExitCause = ExitCause::Code(0);

    fn freezing(until: u64) -> Frozen {
        Frozen([(DATA, Freeze { until, child: Some(7) })].into())
    }

    #[test]
    fn frozen_volume_is_thawed_at_timeout() {
        let mut frozen = freezing(100);
        assert_eq!(
            frozen.deadline(),
            None,
            "no deadline applies while the freeze process is running"
        );
        assert_eq!(frozen.child_ended(8, FROZE, 50), None);
        assert_eq!(frozen.child_ended(7, FROZE, 50), Some((DATA, true)));
        assert_eq!((frozen.deadline(), frozen.pop_expired(99)), (Some(100), None));
        assert_eq!(frozen.pop_expired(100), Some(DATA));
        assert_eq!(frozen.pop_expired(u64::MAX), None);
    }

    #[test]
    fn freeze_completing_after_timeout_is_thawed_immediately() {
        let mut frozen = freezing(100);
        frozen.expire_all();
        assert_eq!(frozen.pop_expired(200), None, "the freeze may not have completed yet");
        assert_eq!(frozen.child_ended(7, FROZE, 200), Some((DATA, false)));
        assert_eq!(frozen.pop_expired(200), Some(DATA));
    }

    #[test]
    fn volume_is_not_thawed_if_freeze_failed() {
        let mut frozen = freezing(100);
        assert_eq!(frozen.child_ended(7, ExitCause::Code(1), 50), Some((DATA, false)));
        assert_eq!(frozen.pop_expired(u64::MAX), None);
    }

    #[test]
    fn volume_is_thawed_immediately_if_freezing_child_is_killed() {
        let mut frozen = freezing(100);
        assert_eq!(frozen.child_ended(7, ExitCause::Signal(9), 50), Some((DATA, false)));
        assert_eq!(frozen.pop_expired(50), Some(DATA));
    }
}
