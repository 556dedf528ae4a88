//! The report of a benchmark: its figures, and the checks that validate them.

use serde::{Deserialize, Serialize};
use std::borrow::Cow;

/// One measurement. `value` is in `unit`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Figure {
    pub bench: Cow<'static, str>,
    pub case: String,
    pub figure: Cow<'static, str>,
    pub value: f64,
    pub unit: Cow<'static, str>,
}

/// The result of a check that must pass for the figures to be valid.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Check {
    pub bench: Cow<'static, str>,
    pub case: String,
    pub check: Cow<'static, str>,
    pub ok: bool,
    pub detail: String,
}

/// One line of a report.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Line {
    Figure(Figure),
    Check(Check),
}

/// The figures and checks of one benchmark.
#[derive(Clone, Debug, PartialEq)]
pub struct BenchReport {
    bench: &'static str,
    /// Description of the benchmark and of its simulated parts. Shown in the text output, but not
    /// in the JSON output.
    about: String,
    lines: Vec<Line>,
    /// Tables for the text output. Not part of the JSON.
    notes: String,
}

impl BenchReport {
    pub fn new(bench: &'static str, about: String) -> Self {
        Self { bench, about, lines: Vec::new(), notes: String::new() }
    }

    pub fn figure(
        &mut self,
        case: &str,
        figure: impl Into<Cow<'static, str>>,
        value: f64,
        unit: &'static str,
    ) {
        let (bench, case) = (self.bench.into(), case.to_owned());
        let (figure, unit) = (figure.into(), unit.into());
        self.lines.push(Line::Figure(Figure { bench, case, figure, value, unit }));
    }

    /// Adds a check. `outcome` is `Ok` with the observed detail, or `Err` with a description of the
    /// failure.
    pub fn check(&mut self, case: &str, check: &'static str, outcome: Result<String, String>) {
        let ok = outcome.is_ok();
        let (Ok(detail) | Err(detail)) = outcome;
        let (bench, case) = (self.bench.into(), case.to_owned());
        let check = check.into();
        self.lines.push(Line::Check(Check { bench, case, check, ok, detail }));
    }

    pub fn lines(&self) -> &[Line] {
        &self.lines
    }

    /// Appends the report lines that another process wrote with [`BenchReport::json`], and sets the
    /// benchmark case name of each line to `case`.
    pub fn append(&mut self, json: &str, case: &str) -> Result<(), serde_json::Error> {
        for line in json.lines() {
            let mut line: Line = serde_json::from_str(line)?;
            let (Line::Figure(Figure { case: old, .. }) | Line::Check(Check { case: old, .. })) =
                &mut line;
            case.clone_into(old);
            self.lines.push(line);
        }
        Ok(())
    }

    /// Returns the number of failed checks.
    pub fn failed(&self) -> usize {
        let failed = |line: &&Line| match line {
            Line::Figure(_) => false,
            Line::Check(check) => !check.ok,
        };
        self.lines.iter().filter(failed).count()
    }

    /// Formats the given figures as a table with one row per case. Missing figures are left blank.
    pub fn table(&self, cases: &[String], figures: &[&str]) -> String {
        let width = cases.iter().map(String::len).fold(16, usize::max);
        let mut text = format!("  {:<width$}", "case");
        for figure in figures {
            text.push_str(&format!("{figure:>22}"));
        }
        for case in cases {
            text.push_str(&format!("\n  {case:<width$}"));
            for figure in figures {
                let value = self.value(case, figure).map_or_else(String::new, readable);
                text.push_str(&format!("{value:>22}"));
            }
        }
        text.push('\n');
        text
    }

    /// Adds a note that the text output shows after the figures and checks.
    pub fn note(&mut self, text: &str) {
        self.notes.push_str(text);
    }

    pub fn value(&self, case: &str, figure: &str) -> Option<f64> {
        self.lines.iter().find_map(|line| match line {
            Line::Figure(found) if found.case == case && found.figure == figure => {
                Some(found.value)
            }
            Line::Figure(_) | Line::Check(_) => None,
        })
    }

    /// Formats the report as human-readable text.
    pub fn text(&self) -> String {
        let mut text = format!("{}: {}\n", self.bench, self.about);
        for line in &self.lines {
            text.push_str(&match line {
                Line::Figure(figure) => format!(
                    "  {:<16} {:<26} {:>14} {}\n",
                    figure.case,
                    figure.figure,
                    readable(figure.value),
                    figure.unit
                ),
                Line::Check(check) => {
                    let word = if check.ok { "ok" } else { "FAILED" };
                    format!("  {:<16} {:<26} {word}: {}\n", check.case, check.check, check.detail)
                }
            });
        }
        text.push_str(&self.notes);
        text
    }

    /// Formats the report as JSON, one object per line.
    pub fn json(&self) -> Result<String, serde_json::Error> {
        let mut text = String::new();
        for line in &self.lines {
            text.push_str(&serde_json::to_string(line)?);
            text.push('\n');
        }
        Ok(text)
    }
}

/// Formats a value with two decimals, or with none if it is an integer or at least 1000.
fn readable(value: f64) -> String {
    if value.fract() == 0.0 || value.abs() >= 1000.0 {
        format!("{value:.0}")
    } else {
        format!("{value:.2}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample_report() -> BenchReport {
        let mut sample_report = BenchReport::new("plan", "nothing much".to_owned());
        sample_report.figure("churn", "cpu_us_per_decision", 12.5, "us");
        sample_report.check("churn", "nothing_over_capacity", Err("host-1".to_owned()));
        sample_report
    }

    #[test]
    fn json_has_one_object_per_line_with_stable_keys() {
        let figure = r#"{"bench":"plan","case":"churn","figure":"cpu_us_per_decision","value":12.5,"unit":"us"}"#;
        let check = r#"{"bench":"plan","case":"churn","check":"nothing_over_capacity","ok":false,"detail":"host-1"}"#;
        assert_eq!(sample_report().json().unwrap(), format!("{figure}\n{check}\n"));
    }

    #[test]
    fn lines_appended_from_json_report_are_relabelled_with_new_case() {
        let mut combined = BenchReport::new("plan", String::new());
        combined.append(&sample_report().json().unwrap(), "hosts-100").unwrap();
        assert_eq!(combined.value("hosts-100", "cpu_us_per_decision"), Some(12.5));
        assert_eq!(combined.failed(), 1);
        assert!(combined.append("nonsense", "x").is_err());
    }

    #[test]
    fn table_has_one_row_per_case() {
        let table = sample_report()
            .table(&["churn".to_owned(), "none".to_owned()], &["cpu_us_per_decision"]);
        let rows: Vec<Vec<&str>> =
            table.lines().map(|line| line.split_whitespace().collect()).collect();
        assert_eq!(
            rows,
            [vec!["case", "cpu_us_per_decision"], vec!["churn", "12.50"], vec!["none"]]
        );
    }

    #[test]
    fn failed_check_is_counted_and_marked_in_text() {
        assert_eq!(sample_report().failed(), 1);
        assert!(sample_report().text().contains("FAILED: host-1"));
    }
}
