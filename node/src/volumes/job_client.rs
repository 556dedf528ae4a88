//! The requester of a job, which receives progress reports and may disconnect at any time.

use berth_model::Bytes;
use berth_model::volume_data::{BackupOrigin, CaptureStep, JobDetails, RestoreSource};
use std::sync::OnceLock;
use tokio::sync::{mpsc, oneshot, watch};

/// The client that requested a volume job, such as a backup.
pub struct JobClient {
    progress: watch::Sender<(Bytes, Bytes)>,
    disconnected: watch::Receiver<bool>,
    /// The limit for a move, in bytes per second.
    pub(crate) bandwidth: Option<Bytes>,
    pub(crate) details: Option<JobDetails>,
    /// Passes each step of a capture to the leader, with the channel for its response.
    pub(crate) steps: Option<mpsc::Sender<(CaptureStep, oneshot::Sender<Option<u64>>)>>,
    instant: OnceLock<u64>,
}

impl JobClient {
    /// Returns the client, the receiver of its progress reports, and the sender that signals a
    /// disconnect.
    pub fn new() -> (JobClient, watch::Receiver<(Bytes, Bytes)>, watch::Sender<bool>) {
        let (progress_sender, progress) = watch::channel((Bytes::ZERO, Bytes::ZERO));
        let (disconnect, disconnected) = watch::channel(false);
        (
            JobClient {
                progress: progress_sender,
                disconnected,
                bandwidth: None,
                details: None,
                steps: None,
                instant: OnceLock::new(),
            },
            progress,
            disconnect,
        )
    }

    /// Creates a client that never disconnects.
    #[cfg(test)]
    pub fn always_connected() -> JobClient {
        JobClient::new().0
    }

    pub(crate) fn origin(&self) -> BackupOrigin {
        let Some(JobDetails::Capture(origin)) = &self.details else {
            return BackupOrigin::default();
        };
        BackupOrigin { instant: self.instant.get().copied(), ..origin.clone() }
    }

    pub(crate) fn restore_source(&self) -> Option<&RestoreSource> {
        if let Some(JobDetails::Restore(source)) = &self.details { Some(source) } else { None }
    }

    /// Waits until the leader lets a capture with peers pass `step`.
    pub(crate) async fn pass(&self, step: CaptureStep) -> Result<(), String> {
        let Some(steps) = self.steps.as_ref().filter(|_| !self.origin().peers.is_empty()) else {
            return Ok(());
        };
        let (sender, response) = oneshot::channel();
        let ask = async {
            steps.send((step, sender)).await.map_err(|error| error.to_string())?;
            response.await.map_err(|error| error.to_string())
        };
        if let (CaptureStep::Frozen, Some(instant)) = (step, self.until_disconnected(ask).await?) {
            self.instant.get_or_init(|| instant);
        }
        Ok(())
    }

    /// Returns a warning if the volume was captured without its peers.
    pub(crate) fn missed_peers(&self) -> Option<String> {
        let BackupOrigin { peers, instant, .. } = self.origin();
        (!peers.is_empty() && instant.is_none()).then(|| {
            format!(
                "warning: not captured at the same instant as {}",
                Vec::from_iter(peers).join(", ")
            )
        })
    }

    pub fn report_progress(&self, done: Bytes, total: Bytes) {
        let permille =
            |(done, total): (Bytes, Bytes)| u128::from(done.0) * 1000 / u128::from(total.0.max(1));
        self.progress.send_if_modified(|current| {
            let has_changed = permille(*current) != permille((done, total));
            *current = (done, total);
            has_changed
        });
    }

    /// Runs `work`, but cancels it and returns an error as soon as the client disconnects. Use this
    /// only for long operations that are cancel safe. Other work is never cancelled.
    pub async fn until_disconnected<T>(
        &self,
        work: impl Future<Output = Result<T, String>>,
    ) -> Result<T, String> {
        tokio::select! {
            biased;
            () = self.wait_for_disconnect() => Err("the client disconnected".to_owned()),
            done = work => done,
        }
    }

    async fn wait_for_disconnect(&self) {
        let mut disconnected = self.disconnected.clone();
        let has_disconnected = disconnected.wait_for(|disconnected| *disconnected).await.is_ok();
        if !has_disconnected {
            // The sender was dropped, so a disconnect can never be signalled.
            std::future::pending::<()>().await;
        }
    }

    pub(crate) fn has_disconnected(&self) -> bool {
        *self.disconnected.borrow()
    }
}
