//! Reports each claim of a test that makes many on one cell.
//!
//! [`claim`] names what the following code checks. [`Claims`] prints the result of each when the test ends.
//! A failure within [`independently`] lets the test go on, so that it does not hide later claims.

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
    /// Each test has a thread of its own. `None` while no [`Claims`] would report a failure.
    static RECORD: RefCell<Option<Record>> = const { RefCell::new(None) };
}

impl Record {
    fn end_claim(&mut self, held: bool) {
        match self.current.take() {
            Some((what, began)) => self.results.push((what, began.elapsed(), held)),
            None if !held => self.results.push(("(between claims)".into(), Duration::ZERO, false)),
            None => {}
        }
    }
}

/// Begins a claim; the one before it has held.
pub fn claim(what: &str) {
    eprintln!("-- {what}");
    RECORD.with_borrow_mut(|record| {
        if let Some(record) = record {
            record.end_claim(true);
            record.current = Some((what.to_owned(), wait::now()));
        }
    });
}

/// Runs claims that later ones do not build on. If one fails, the test goes on and fails at its end.
///
/// # Panics
/// Without [`Claims`].
pub fn independently(claims: impl FnOnce()) {
    let end_claim = |held| {
        RECORD.with_borrow_mut(|record| {
            record.as_mut().expect("the test begins with Claims::begin").end_claim(held);
        });
    };
    end_claim(true);
    end_claim(catch_unwind(AssertUnwindSafe(claims)).is_ok());
}

/// Whether a claim of this test has failed so far.
pub fn any_failed() -> bool {
    RECORD.with_borrow(|record| record.iter().flat_map(|it| &it.results).any(|(.., held)| !held))
}

/// Prints the results when dropped, and fails the test if a claim failed.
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
        for (what, took, held) in &record.results {
            let result = if *held { "ok" } else { "FAILED" };
            eprintln!("{result:>6} {:6.1} s  {what}", took.as_secs_f64());
        }
        if aborted {
            eprintln!("later claims were not checked");
            return;
        }
        let failed = record.results.iter().filter(|(.., held)| !held);
        let failed: Vec<&String> = failed.map(|(what, ..)| what).collect();
        assert!(failed.is_empty(), "claims failed: {failed:?}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_claim_hides_no_later_one_and_fails_the_test() {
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
    fn no_failure_is_caught_that_nobody_would_report() {
        assert!(catch_unwind(|| independently(|| ())).is_err());
    }
}
