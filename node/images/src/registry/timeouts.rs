//! Idle timeouts for registry requests.
//!
//! The HTTP client's own timeouts run from the start of a request, so they would abort a long blob
//! transfer. Here a request fails only when no data moves in either direction.

use super::RegistryError;
use bytes::Bytes;
use reqwest::Response;
use std::time::Duration;
use tokio::sync::watch;

/// A request fails after this long without data in either direction.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Time allowed for a registry to process a blob after receiving all of it.
const PROCESSING_TIMEOUT: Duration = Duration::from_secs(900);

/// The number of request body bytes not yet sent.
#[derive(Clone)]
pub struct UnsentBytes(watch::Sender<u64>);

impl UnsentBytes {
    pub fn new(size: u64) -> UnsentBytes {
        UnsentBytes(watch::Sender::new(size))
    }

    /// Resets the number of unsent bytes to `size`, for a new attempt at the request.
    pub fn begin(&self, size: u64) {
        self.0.send_replace(size);
    }

    pub fn take(&self, count: usize) {
        self.0.send_modify(|left| *left = left.saturating_sub(count as u64));
    }
}

/// Waits for the response headers. `sending` tracks the progress of a large request body.
pub async fn answer(
    answer: impl Future<Output = reqwest::Result<Response>>,
    sending: Option<&UnsentBytes>,
) -> Result<Response, RegistryError> {
    match sending {
        None => with_timeout(answer).await,
        Some(sending) => {
            with_idle_timeout(answer, sending).await?.map_err(RegistryError::unreachable)
        }
    }
}

async fn with_idle_timeout<T>(
    answer: impl Future<Output = T>,
    sending: &UnsentBytes,
) -> Result<T, RegistryError> {
    tokio::pin!(answer);
    let mut left = sending.0.subscribe();
    loop {
        let timeout =
            if *left.borrow_and_update() == 0 { PROCESSING_TIMEOUT } else { IDLE_TIMEOUT };
        tokio::select! {
            answer = &mut answer => return Ok(answer),
            moved = tokio::time::timeout(timeout, left.changed()) => {
                moved.map_err(|_| timed_out(timeout))?.map_err(|_| timed_out(timeout))?;
            }
        }
    }
}

/// Reads the next chunk of a response body. Returns `None` at the end.
pub async fn chunk(response: &mut Response) -> Result<Option<Bytes>, RegistryError> {
    with_timeout(response.chunk()).await
}

async fn with_timeout<T>(
    answer: impl Future<Output = reqwest::Result<T>>,
) -> Result<T, RegistryError> {
    let answer = tokio::time::timeout(IDLE_TIMEOUT, answer).await;
    answer.map_err(|_| timed_out(IDLE_TIMEOUT))?.map_err(RegistryError::unreachable)
}

fn timed_out(timeout: Duration) -> RegistryError {
    RegistryError::Unreachable(format!("no data transferred for {} seconds", timeout.as_secs()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn slow_upload_times_out_only_when_it_stalls() {
        let sending = UnsentBytes::new(300);
        let slow = async {
            for _ in 0..300 {
                tokio::time::sleep(IDLE_TIMEOUT / 2).await;
                sending.take(1);
            }
            tokio::time::sleep(PROCESSING_TIMEOUT / 2).await;
        };
        assert!(with_idle_timeout(slow, &sending).await.is_ok());
        sending.begin(300);
        let stuck = async {
            sending.take(1);
            std::future::pending::<()>().await;
        };
        let refused = with_idle_timeout(stuck, &sending).await.unwrap_err();
        assert_eq!(refused.to_string(), "no data transferred for 60 seconds");
    }
}
