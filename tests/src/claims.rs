//! Reports each claim (a named check) of a test that checks many things on one cell.
//!
//! [`claim`] names the check that the following code performs. [`Claims`] prints each result when
//! the test ends. After a failure inside [`independently`], the test continues, so that the failure
//! does not hide later claims.

use std::cell::RefCell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::{Duration, Instant};

use crate::wait;

#[derive(Default)]
struct Record {
    current: Option<(String, Instant)>,
    results: Vec<(String, Duration, bool)>,
}

thread_local! {
    /// The results of the named checks (claims) of the test on this thread. `None` if the test has
    /// no [`Claims`] guard to report them.
    static RECORD: RefCell<Option<Record>> = const { RefCell::new(None) };
}

impl Record {
    fn end_claim(&mut self, passed: bool) {
        match self.current.take() {
            Some((what, started)) => self.results.push((what, started.elapsed(), passed)),
            None if !passed => {
                self.results.push(("(between claims)".into(), Duration::ZERO, false))
            }
            None => {}
        }
    }
}

/// Starts a new named check (a claim), and marks the previous claim as passed.
pub fn claim(what: &str) {
    eprintln!("-- {what}");
    RECORD.with_borrow_mut(|record| {
        if let Some(record) = record {
            record.end_claim(true);
            record.current = Some((what.to_owned(), wait::now()));
        }
    });
}

/// Runs named checks (claims) that the rest of the test does not depend on. If a check fails, the
/// test continues and fails at the end.
///
/// # Panics
/// If there is no [`Claims`] guard.
pub fn independently(claims: impl FnOnce()) {
    let end_claim = |passed| {
        RECORD.with_borrow_mut(|record| {
            record.as_mut().expect("the test begins with Claims::begin").end_claim(passed);
        });
    };
    end_claim(true);
    end_claim(catch_unwind(AssertUnwindSafe(claims)).is_ok());
}

/// Whether any named check (claim) of this test has failed so far.
pub fn any_failed() -> bool {
    RECORD
        .with_borrow(|record| record.iter().flat_map(|it| &it.results).any(|(.., passed)| !passed))
}

/// A guard that prints the results of the test's named checks when dropped, and fails the test if
/// any check failed.
#[must_use = "it reports when it is dropped"]
pub struct Claims(());

impl Claims {
    pub fn begin() -> Claims {
        RECORD.set(Some(Record::default()));
        Claims(())
    }
}

impl Drop for Claims {
    fn drop(&mut self) {
        let aborted = std::thread::panicking();
        let mut record = RECORD.take().unwrap_or_default();
        record.end_claim(!aborted);
        for (what, duration, passed) in &record.results {
            let result = if *passed { "ok" } else { "FAILED" };
            eprintln!("{result:>6} {:6.1} s  {what}", duration.as_secs_f64());
        }
        if aborted {
            eprintln!("later claims were not checked");
            return;
        }
        let failed = record.results.iter().filter(|(.., passed)| !passed);
        let failed: Vec<&String> = failed.map(|(what, ..)| what).collect();
        assert!(failed.is_empty(), "claims failed: {failed:?}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_claim_fails_test_without_hiding_later_claims() {
        let failure = catch_unwind(|| {
            let _claims = Claims::begin();
            for (what, holds) in [("first", false), ("second", true), ("third", false)] {
                independently(|| {
                    claim(what);
                    assert!(holds);
                });
            }
        });
        let text = failure.expect_err("two claims failed").downcast::<String>().expect("a text");
        assert_eq!(*text, r#"claims failed: ["first", "third"]"#);
    }

    #[test]
    fn calling_independently_without_claims_guard_panics() {
        assert!(catch_unwind(|| independently(|| ())).is_err());
    }
}
