//! Counts the records that a computation reads, so that tests can bound its work without a clock.
//! Other builds count nothing.

#[cfg(any(test, feature = "testing"))]
thread_local! {
    static VISITS: std::cell::Cell<u64> = const { std::cell::Cell::new(0) };
}

/// Counts one read of a host, a container VM or a directory entry.
#[inline]
pub(crate) fn visit() {
    #[cfg(any(test, feature = "testing"))]
    VISITS.set(VISITS.get() + 1);
}

/// Returns the result of `work`, and the number of records that it read on this thread.
#[cfg(any(test, feature = "testing"))]
pub fn count_visits<T>(work: impl FnOnce() -> T) -> (T, u64) {
    let before = VISITS.get();
    (work(), VISITS.get() - before)
}
