//! A line-by-line record of a run, for debugging a failing seed.

use super::time::Micros;
use std::io::Write;

/// A trace sink. The default value discards all lines.
#[derive(Default)]
pub struct Trace(Option<Box<dyn Write>>);

impl Trace {
    pub fn to(writer: impl Write + 'static) -> Self {
        Self(Some(Box::new(writer)))
    }

    pub fn line(&mut self, now: Micros, text: impl FnOnce() -> String) {
        if let Some(writer) = &mut self.0 {
            let (seconds, micros) = (now / 1_000_000, now % 1_000_000);
            // Ignore write errors: they shorten the trace but must not affect the run.
            let _ = writeln!(writer, "{seconds:4}.{micros:06} {}", text());
        }
    }
}
