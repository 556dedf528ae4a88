//! Retries the status requests of commands that wait for an operation.
//!
//! The operation continues during a scheduler restart or a leader election, so the command keeps
//! waiting too.

use berth_cli_base::clock;
use berth_client::ClientError;
use std::time::{Duration, Instant};

const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of retries while no scheduler is available. They take about a minute, far longer
/// than a leader election.
const RETRIES_MAX: u32 = 60;

/// Retries `request` while no scheduler can serve it, until the user's `deadline`. Returns any
/// other error immediately.
pub async fn retry_unavailable<T>(
    deadline: Option<Instant>,
    request: impl AsyncFn() -> Result<T, ClientError>,
) -> Result<T, ClientError> {
    let has_time = || deadline.is_none_or(|deadline| clock::now() < deadline);
    for _ in 0..RETRIES_MAX {
        match request().await {
            Err(error) if error.is_server_unavailable() && has_time() => {
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
            result => return result,
        }
    }
    request().await
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;

    /// Retries a request that fails `failures` times. Returns whether it succeeded and how often it
    /// was sent.
    async fn after_failures(
        failures: u32,
        error: fn() -> ClientError,
        deadline: Option<Instant>,
    ) -> (bool, u32) {
        let sent = Cell::new(0);
        let request = async || {
            sent.set(sent.get() + 1);
            if sent.get() > failures { Ok(()) } else { Err(error()) }
        };
        (retry_unavailable(deadline, request).await.is_ok(), sent.get())
    }

    #[tokio::test(start_paused = true)]
    async fn only_scheduler_outages_are_retried_until_retry_limit_or_deadline() {
        let outage = || ClientError::Silent("http://127.0.0.1:1".to_owned());
        assert_eq!(after_failures(3, outage, None).await, (true, 4));
        assert_eq!(after_failures(u32::MAX, outage, None).await, (false, RETRIES_MAX + 1));
        assert_eq!(after_failures(3, || ClientError::TooLong, None).await, (false, 1));
        assert_eq!(after_failures(3, outage, Some(clock::now())).await, (false, 1));
    }
}
