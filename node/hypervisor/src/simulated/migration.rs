//! Migrates a scripted guest to another simulated hypervisor, which may be in another process.
//!
//! With a bandwidth limit, the migration takes as long as sending the VM's whole memory would.
//! Padding bytes are sent during that time.

use super::SimulatedVm;
use super::guest::{GuestControl, SavedGuest};
use crate::{GuestStream, Migratable, MonitorError};
use berth_model::{Bytes, Timestamp};
use std::io;
use std::sync::PoisonError;
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::{oneshot, watch};
use tokio::task::AbortHandle;

/// Interval between the padding bytes that are sent to simulate a bandwidth-limited migration.
const TICK: Duration = Duration::from_millis(100);

/// An outgoing or incoming state transfer.
#[derive(Debug)]
pub struct StateTransfer {
    task: AbortHandle,
    /// Receives the time at which the VM state transfer completed. If the transfer fails, the
    /// channel closes without a value.
    done: watch::Receiver<Option<Timestamp>>,
}

impl SimulatedVm {
    /// Starts an incoming migration, and returns the stream from which the paused guest reads the
    /// source's state.
    pub(super) fn listen(&self) -> Box<dyn GuestStream> {
        let (ours, mut theirs) = tokio::io::duplex(super::STREAM_BUFFER);
        let controls = self.controls.clone();
        self.start_transfer(async move {
            let mut text = Vec::new();
            theirs.read_to_end(&mut text).await.ok()?;
            let saved: SavedGuest = serde_json::from_slice(&text).ok()?;
            controls.send(GuestControl::Load(Box::new(saved))).ok()?;
            Some(berth_node_base::clock::now())
        });
        Box::new(ours)
    }

    fn start_transfer(&self, work: impl Future<Output = Option<Timestamp>> + Send + 'static) {
        let (done_sender, done) = watch::channel(None);
        let task = tokio::spawn(async move {
            done_sender.send_replace(work.await);
        });
        let transfer = StateTransfer { task: task.abort_handle(), done };
        *self.transfer.lock().unwrap_or_else(PoisonError::into_inner) = Some(transfer);
    }

    async fn wait_for_transfer(&self) -> Result<Timestamp, MonitorError> {
        let done = |transfer: &Option<StateTransfer>| {
            transfer.as_ref().map(|transfer| transfer.done.clone())
        };
        let done = done(&self.transfer.lock().unwrap_or_else(PoisonError::into_inner));
        let mut done = done.ok_or(MonitorError::Closed)?;
        let at = done.wait_for(Option::is_some).await.ok().and_then(|at| *at);
        at.ok_or(MonitorError::Closed)
    }
}

#[async_trait::async_trait]
impl Migratable for SimulatedVm {
    async fn has_balloon(&self) -> Result<bool, MonitorError> {
        Ok(false)
    }

    async fn send(&self, bandwidth: Option<Bytes>) -> Result<Box<dyn GuestStream>, MonitorError> {
        let (ours, mut theirs) = tokio::io::duplex(super::STREAM_BUFFER);
        let ticks = bandwidth.map_or(0, |bandwidth| self.plan.memory.0 * 10 / bandwidth.0.max(1));
        let (controls, disks, ended) =
            (self.controls.clone(), self.disks.clone(), self.ended.clone());
        self.start_transfer(async move {
            for _ in 0..ticks {
                theirs.write_all(b" ").await.ok()?;
                tokio::time::sleep(TICK).await;
            }
            let (answer, saved) = oneshot::channel();
            controls.send(GuestControl::Halt(answer)).ok()?;
            let halted_at = berth_node_base::clock::now();
            let text = serde_json::to_vec(&saved.await.ok()?).ok()?;
            if theirs.write_all(&text).await.is_err() {
                controls.send(GuestControl::GoOn).ok()?;
                return None;
            }
            disks.close(&ended);
            Some(halted_at)
        });
        Ok(Box::new(ours))
    }

    async fn gone_out(&self) -> Result<Timestamp, MonitorError> {
        self.wait_for_transfer().await
    }

    async fn came_in(&self) -> Result<(), MonitorError> {
        self.wait_for_transfer().await.map(drop)
    }

    async fn go_on(&self) -> Result<(), MonitorError> {
        if let Some(transfer) = self.transfer.lock().unwrap_or_else(PoisonError::into_inner).take()
        {
            transfer.task.abort();
        }
        self.disks.close(&self.ended);
        let opened = self.disks.open(&super::disks_of(&self.plan), &self.ended);
        opened.map_err(|error| MonitorError::Io(io::Error::other(error.to_string())))?;
        self.controls.send(GuestControl::GoOn).map_err(|_| MonitorError::Closed)
    }

    async fn announce(&self) -> Result<(), MonitorError> {
        Ok(())
    }
}
