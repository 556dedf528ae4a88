//! Freezes a container's processes while its files are read, so that no file is half written, and
//! freezes a volume while its disk is accessed.
//!
//! Guarantees:
//! - Frozen processes resume when the last reader finishes.
//! - They also resume within seconds if the node dies, because the guest enforces a timeout.
//! - Sending a signal resumes them, so that the signal is handled.
//!
//! This is independent of the user's pause state, which stays unchanged.

use super::guest_link::GuestLinkRequest;
use super::{VmError, VmHandle};
use berth_model::VolumeId;
use berth_model::guest::HostToGuest;
use std::convert::Infallible;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Time after which the guest thaws by itself unless this node renews the freeze, in seconds.
const FREEZE_SECONDS: u16 = 9;
/// Interval between renewals of a freeze.
const REFRESH_INTERVAL: Duration = Duration::from_secs(3);
/// Timeout for freezing a volume. The guest first flushes its cache, which may mean gigabytes to a
/// slow datastore.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(60);

impl VmHandle {
    /// Runs `work` while the container's processes are frozen. If they cannot be frozen, `work`
    /// does not run.
    pub async fn halted<T>(&self, work: impl Future<Output = T>) -> Result<T, VmError> {
        self.halts.fetch_add(1, Ordering::Relaxed);
        let halted = async {
            self.halt(FREEZE_SECONDS).await?;
            self.await_frozen(true).await
        };
        let done = match halted.await {
            Err(error) => Err(error),
            Ok(()) => tokio::select! {
                done = work => Ok(done),
                never = self.keep_halted() => match never {},
            },
        };
        if self.halts.fetch_sub(1, Ordering::Relaxed) == 1 {
            // Ignore the error: a container that has ended needs no thaw.
            let _ = self.halt(0).await;
        }
        done
    }

    /// Runs `work` while the volume's file system is frozen. If the guest cannot freeze it, `work`
    /// does not run.
    pub async fn with_frozen<T>(
        &self,
        volume: VolumeId,
        work: impl Future<Output = T>,
    ) -> Result<T, VmError> {
        let done = match self.await_volume_frozen(volume).await {
            Err(error) => Err(error),
            Ok(()) => tokio::select! {
                done = work => Ok(done),
                never = self.keep_frozen(volume) => match never {},
            },
        };
        // Ignore the error: a VM that has stopped needs no thaw.
        let _ = self.freeze_volume(volume, 0).await;
        done
    }

    /// Waits until the guest has flushed the volume. The freeze request is repeated meanwhile,
    /// because the guest resumes writes when a request expires, even if the flush is incomplete.
    async fn await_volume_frozen(&self, volume: VolumeId) -> Result<(), VmError> {
        let flushed = async {
            loop {
                let frozen = self.freeze_volume(volume, FREEZE_SECONDS);
                if let Ok(frozen) = tokio::time::timeout(REFRESH_INTERVAL, frozen).await {
                    return frozen;
                }
            }
        };
        let flushed = tokio::time::timeout(FLUSH_TIMEOUT, flushed).await;
        flushed.unwrap_or(Err(VmError::StillWrites))
    }

    /// Freezes the volume for at most `seconds`. Zero thaws it.
    async fn freeze_volume(&self, volume: VolumeId, seconds: u16) -> Result<(), VmError> {
        self.check_running()?;
        let ask = |answer| GuestLinkRequest::FreezeVolume { volume, seconds, answer };
        let frozen = self.ask(ask).await?;
        if frozen == (seconds > 0) { Ok(()) } else { Err(VmError::NotFrozen) }
    }

    /// Periodically renews the volume's freeze so that it does not time out in the guest. Never
    /// returns.
    async fn keep_frozen(&self, volume: VolumeId) -> Infallible {
        loop {
            tokio::time::sleep(REFRESH_INTERVAL).await;
            if self.freeze_volume(volume, FREEZE_SECONDS).await.is_err() {
                return std::future::pending().await;
            }
        }
    }

    /// Freezes the processes for at most `seconds`. Zero thaws them.
    async fn halt(&self, seconds: u16) -> Result<(), VmError> {
        self.check_running()?;
        self.request(GuestLinkRequest::Send(HostToGuest::Halt { seconds })).await
    }

    /// Periodically renews the freeze of the container's processes, until another caller thaws
    /// them. Never returns, even if the container exits: the work that runs during the freeze
    /// detects that itself.
    async fn keep_halted(&self) -> Infallible {
        let mut ticker = tokio::time::interval(REFRESH_INTERVAL);
        loop {
            ticker.tick().await;
            let halted = *self.frozen.borrow();
            if !halted || self.halt(FREEZE_SECONDS).await.is_err() {
                return std::future::pending().await;
            }
        }
    }
}
