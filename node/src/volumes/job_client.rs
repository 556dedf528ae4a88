//! The requester of a job, which receives progress reports and may disconnect at any time.

use berth_model::Bytes;
use tokio::sync::watch;

/// The requester of a job.
pub struct JobClient {
    told: watch::Sender<(Bytes, Bytes)>,
    left: watch::Receiver<bool>,
}

impl JobClient {
    /// Returns the client, the receiver of its progress reports, and the sender that signals a
    /// disconnect.
    pub fn new() -> (JobClient, watch::Receiver<(Bytes, Bytes)>, watch::Sender<bool>) {
        let (told, progress) = watch::channel((Bytes::ZERO, Bytes::ZERO));
        let (leave, left) = watch::channel(false);
        (JobClient { told, left }, progress, leave)
    }

    /// Creates a client that never disconnects.
    #[cfg(test)]
    pub fn patient() -> JobClient {
        JobClient::new().0
    }

    pub fn tell(&self, done: Bytes, all: Bytes) {
        let permille =
            |(done, all): (Bytes, Bytes)| u128::from(done.0) * 1000 / u128::from(all.0.max(1));
        self.told.send_if_modified(|told| {
            let news = permille(*told) != permille((done, all));
            *told = (done, all);
            news
        });
    }

    /// Runs `work`, but cancels it and returns an error as soon as the client disconnects. Use this
    /// only for long operations that are cancel safe. Other work is never cancelled.
    pub async fn while_there<T>(
        &self,
        work: impl Future<Output = Result<T, String>>,
    ) -> Result<T, String> {
        tokio::select! {
            biased;
            () = self.leaves() => Err("the client disconnected".to_owned()),
            done = work => done,
        }
    }

    async fn leaves(&self) {
        let mut left = self.left.clone();
        let has_left = left.wait_for(|left| *left).await.is_ok();
        if !has_left {
            // The sender was dropped, so a disconnect can never be signalled.
            std::future::pending::<()>().await;
        }
    }

    pub(crate) fn has_left(&self) -> bool {
        *self.left.borrow()
    }
}
