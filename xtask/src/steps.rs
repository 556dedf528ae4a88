//! Named, timed steps. Each is printed as it runs, and again in a summary table.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
pub use berth_assets::print_progress;

/// The steps that have run so far, in order.
pub struct Steps {
    started: Instant,
    finished: Vec<FinishedStep>,
}

struct FinishedStep {
    name: String,
    duration: Duration,
    failed: bool,
}

impl Steps {
    pub fn new() -> Steps {
        Steps { started: now(), finished: Vec::new() }
    }

    /// Runs one step. If it fails, `advice` is added to the error.
    pub fn step<T>(
        &mut self,
        name: &str,
        advice: &str,
        work: impl FnOnce() -> Result<T>,
    ) -> Result<T> {
        print_progress(&format!("{name} ..."));
        let start = now();
        let outcome = work();
        let duration = start.elapsed();
        let failed = outcome.is_err();
        print_progress(&format!(
            "{name}: {} after {}",
            if failed { "FAILED" } else { "done" },
            seconds(duration)
        ));
        self.finished.push(FinishedStep { name: name.to_owned(), duration, failed });
        outcome.with_context(|| format!("{name} failed; {advice}"))
    }

    /// Runs the steps of `first` on this thread and the steps of `second` on another. Waits for
    /// both, even if one fails.
    pub fn in_parallel<A, B: Send>(
        &mut self,
        first: impl FnOnce(&mut Steps) -> Result<A>,
        second: impl FnOnce(&mut Steps) -> Result<B> + Send,
    ) -> Result<(A, B)> {
        let mut other = Steps::new();
        let (first, second) = std::thread::scope(|scope| {
            let second = scope.spawn(|| second(&mut other));
            (first(self), second.join())
        });
        let marked = |finished: FinishedStep| FinishedStep {
            name: format!("{} (in parallel)", finished.name),
            ..finished
        };
        self.finished.extend(other.finished.into_iter().map(marked));
        Ok((first?, second.unwrap_or_else(|panic| std::panic::resume_unwind(panic))?))
    }

    pub fn elapsed(&self) -> Duration {
        self.started.elapsed()
    }

    /// Formats a summary table with the duration of each step.
    pub fn table(&self) -> String {
        let width =
            self.finished.iter().map(|finished| finished.name.len()).max().unwrap_or(0).max(5);
        let mut text = String::new();
        for finished in &self.finished {
            let mark = if finished.failed { "  FAILED" } else { "" };
            text += &format!("{:width$}  {:>9}{mark}\n", finished.name, seconds(finished.duration));
        }
        text + &format!("{:width$}  {:>9}\n", "total", seconds(self.started.elapsed()))
    }
}

fn seconds(duration: Duration) -> String {
    format!("{:.1} s", duration.as_secs_f64())
}

#[expect(clippy::disallowed_methods, reason = "durations of build steps are shown to a person")]
fn now() -> Instant {
    Instant::now()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_step_adds_advice_to_error_and_is_marked_in_summary_table() {
        let mut steps = Steps::new();
        steps.step("first", "", || Ok(())).unwrap();
        let error = steps.step("second", "try again", || anyhow::bail!("it broke") as Result<()>);
        assert_eq!(error.unwrap_err().to_string(), "second failed; try again");
        let table = steps.table();
        let lines: Vec<&str> = table.lines().collect();
        assert!(lines[0].starts_with("first ") && !lines[0].contains("FAILED"), "{table}");
        assert!(lines[1].starts_with("second") && lines[1].ends_with("FAILED"), "{table}");
        assert!(lines[2].starts_with("total"), "{table}");
    }
}
