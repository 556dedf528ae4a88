//! Measures the frequency of the host's time stamp counter, which TCG guests read directly.
//!
//! The measurement uses the monotonic clock, because `/proc/cpuinfo` shows the momentary CPU
//! frequency. A wrong value gives the guest a wrong clock, so a doubtful result is discarded and
//! guests calibrate themselves.

use std::time::Duration;

/// Measurement interval, long enough to keep the error below 0.1% on a busy host.
const INTERVAL: Duration = Duration::from_millis(100);

/// Returns the TSC frequency in kHz, if two measurements agree within 0.1%.
pub async fn measure_khz() -> Option<u64> {
    let first = measure_once().await?;
    let second = measure_once().await?;
    let difference = first.abs_diff(second);
    (difference * 1000 < first).then_some(first.midpoint(second))
}

async fn measure_once() -> Option<u64> {
    let (ticks_before, before) = read()?;
    tokio::time::sleep(INTERVAL).await;
    let (ticks_after, after) = read()?;
    let nanoseconds = u64::try_from(after.checked_sub(before)?.as_nanos()).ok()?;
    let ticks = ticks_after.checked_sub(ticks_before)?;
    let khz = u128::from(ticks) * 1_000_000 / u128::from(nanoseconds.max(1));
    u64::try_from(khz).ok().filter(|khz| (500_000..10_000_000).contains(khz))
}

/// Reads the TSC and the monotonic clock at nearly the same instant. Makes ten attempts and keeps
/// the quickest, in which the two readings are closest in time.
#[cfg(target_arch = "x86_64")]
fn read() -> Option<(u64, Duration)> {
    (0..10)
        .map(|_| {
            let before = monotonic();
            // SAFETY: the instruction exists on every x86-64 processor.
            #[expect(unsafe_code, reason = "there is no safe way to read the counter")]
            let ticks = unsafe { core::arch::x86_64::_rdtsc() };
            let after = monotonic();
            (after.saturating_sub(before), (ticks, before + (after.saturating_sub(before)) / 2))
        })
        .min_by_key(|(took, _)| *took)
        .map(|(_, pair)| pair)
}

#[cfg(not(target_arch = "x86_64"))]
fn read() -> Option<(u64, Duration)> {
    None
}

fn monotonic() -> Duration {
    let now = rustix::time::clock_gettime(rustix::time::ClockId::Monotonic);
    Duration::new(
        u64::try_from(now.tv_sec).unwrap_or_default(),
        u32::try_from(now.tv_nsec).unwrap_or_default(),
    )
}
