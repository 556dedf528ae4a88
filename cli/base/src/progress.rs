//! Progress output of `berth up` and `berth down`: one line per step on stderr, with a spinner on a
//! terminal.
//!
//! Write errors are ignored, so a closed terminal does not stop the work.

use indicatif::{ProgressBar, ProgressStyle};
use std::io::{IsTerminal, Write};
use std::time::Duration;

#[derive(Debug)]
pub struct Progress {
    spinner: Option<ProgressBar>,
    step: &'static str,
}

impl Default for Progress {
    fn default() -> Self {
        Self::new()
    }
}

impl Progress {
    pub fn new() -> Self {
        Self { spinner: None, step: "" }
    }

    pub fn begin(&mut self, step: &'static str) {
        self.finish();
        self.step = step;
        if std::io::stderr().is_terminal() {
            let bar = ProgressBar::new_spinner();
            let style = ProgressStyle::with_template("{prefix:>13} {spinner} {msg}")
                .unwrap_or_else(|_| ProgressStyle::default_spinner());
            bar.set_style(style);
            bar.set_prefix(step);
            bar.enable_steady_tick(Duration::from_millis(120));
            self.spinner = Some(bar);
        }
    }

    /// Shows the step's current status next to the spinner. Does nothing unless stderr is a
    /// terminal.
    pub fn waiting(&self, text: &str) {
        if let Some(spinner) = &self.spinner {
            spinner.set_message(text.to_owned());
        }
    }

    /// Ends the step with its outcome.
    pub fn done(&mut self, outcome: impl std::fmt::Display) {
        self.finish();
        line(&format!("{:>13}  {outcome}", self.step));
    }

    /// Prints an additional line below the current or last step.
    pub fn note(&self, text: impl std::fmt::Display) {
        let text = format!("{:>13}  {text}", "");
        match &self.spinner {
            Some(spinner) => spinner.suspend(|| line(&text)),
            None => line(&text),
        }
    }

    fn finish(&mut self) {
        if let Some(spinner) = self.spinner.take() {
            spinner.finish_and_clear();
        }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.finish();
    }
}

/// Writes one line to stderr, ignoring write errors.
pub fn line(text: &str) {
    let _ignored = writeln!(std::io::stderr(), "{}", berth_model::notation::escape_lines(text));
}
