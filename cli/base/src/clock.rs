//! The only module in which this binary reads a clock.

use berth_model::Timestamp;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// Monotonic time, for wait deadlines and restart backoff.
#[expect(clippy::disallowed_methods, reason = "the binary waits for real processes in real time")]
pub fn now() -> Instant {
    Instant::now()
}

/// Wall-clock time, for displayed timestamps and for the incarnation number of a restored cell.
#[expect(clippy::disallowed_methods, reason = "wall-clock time is displayed and stored")]
pub fn wall() -> Timestamp {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    Timestamp(u64::try_from(since.as_millis()).unwrap_or(u64::MAX))
}

/// Polls `condition` every 100 ms until it returns `Ok`. After `limit`, returns the last error.
pub async fn wait_until<T, F>(
    limit: Duration,
    mut condition: impl FnMut() -> F,
) -> Result<T, String>
where
    F: Future<Output = Result<T, String>>,
{
    let deadline = now() + limit;
    loop {
        let reason = match condition().await {
            Ok(value) => return Ok(value),
            Err(reason) => reason,
        };
        if now() >= deadline {
            return Err(reason);
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}
