//! `berth get --watch`: prints the output again when it changes.

use super::super::output;
use anyhow::{Context, Result};
use berth_client::Client;
use futures_util::StreamExt;
use std::pin::pin;

/// Shows what `look` gives, and again after each revision that changed an object of `kinds` and
/// with it what `look` gives, until the stream ends; `between` parts one from the next.
pub async fn follow(
    client: &Client,
    kinds: &[&str],
    between: &str,
    look: impl AsyncFn() -> Result<String>,
) -> Result<()> {
    // From before the first look, so that nothing falls between the two.
    let from = client.newest().await?;
    let mut shown = look().await?;
    output::text(&shown)?;
    let mut revisions = pin!(client.follow(Some(from)));
    while let Some(revision) = revisions.next().await {
        let revision = revision.context("the event stream was interrupted")?;
        if !revision.events.iter().any(|event| kinds.contains(&event.kind.as_str())) {
            continue;
        }
        let now = look().await?;
        if now != shown {
            output::text(&format!("{between}{now}"))?;
            shown = now;
        }
    }
    Ok(())
}
