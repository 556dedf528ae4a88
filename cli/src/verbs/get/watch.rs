//! `berth get --watch`: prints the output again when it changes.

use crate::verbs::output;
use anyhow::{Context, Result};
use berth_client::Client;
use futures_util::StreamExt as _;
use std::pin::pin;
use std::time::Duration;

/// Polling interval for object kinds that emit no events.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of queued event batches (one per cell revision) that are coalesced into a single
/// refresh of the output.
const REVISION_BATCH_MAX: usize = 4096;

/// Prints the output of `render` whenever it changes, with `separator` between outputs. Calls
/// `render` after each event of one of `kinds`, or polls if `kinds` is empty.
pub async fn follow(
    client: &Client,
    kinds: &[&str],
    separator: &str,
    render: impl AsyncFn() -> Result<String>,
) -> Result<()> {
    // Read the cell's newest revision before the first listing, and watch for events from that
    // revision, so that no change made after the listing is missed.
    let from = if kinds.is_empty() { None } else { Some(client.newest().await?) };
    let mut last_output = render().await?;
    output::text(&last_output)?;
    let mut batches = pin!(client.follow(from).ready_chunks(REVISION_BATCH_MAX));
    loop {
        if kinds.is_empty() {
            tokio::time::sleep(POLL_INTERVAL).await;
        } else {
            let Some(batch) = batches.next().await else { return Ok(()) };
            let revisions: Result<Vec<_>, _> = batch.into_iter().collect();
            let revisions = revisions.context("the event stream was interrupted")?;
            let mut events = revisions.iter().flat_map(|revision| &revision.events);
            if !events.any(|event| kinds.contains(&event.kind.as_str())) {
                continue;
            }
        }
        let current_output = render().await?;
        if current_output != last_output {
            output::text(&format!("{separator}{current_output}"))?;
            last_output = current_output;
        }
    }
}
