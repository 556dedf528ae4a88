//! Runs a command for each of several objects. A failure does not stop the others, and fails the command.

use super::get::{self, Columns};
use super::output::Format;
use anyhow::{Result, ensure};
use berth_cli_base::progress;

pub async fn each(names: &[String], mut work: impl AsyncFnMut(&str) -> Result<()>) -> Result<()> {
    if let [only] = names {
        return work(only).await;
    }
    let mut failed = 0;
    for name in names {
        if let Err(error) = work(name).await {
            progress::line(&format!("berth: {error:#}"));
            failed += 1;
        }
    }
    ensure!(failed == 0, "{failed} of {} failed", names.len());
    Ok(())
}

/// Like [`each`], and prints the results: an object for one name, and a list for several.
pub async fn print_each<T: serde::Serialize>(
    names: &[String],
    columns: &Columns<T>,
    format: Format,
    work: impl AsyncFn(&str) -> Result<T>,
) -> Result<()> {
    if let [only] = names {
        return get::print(columns, &work(only).await?, format);
    }
    let mut changed = Vec::new();
    let outcome = each(names, async |name| work(name).await.map(|it| changed.push(it))).await;
    get::print_all(columns, changed, format).and(outcome)
}
