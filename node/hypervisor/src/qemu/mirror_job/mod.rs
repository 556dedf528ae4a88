//! Copies a disk that is in use to a target with unknown contents, in two block jobs.
//!
//! | job | source | purpose |
//! |---|---|---|
//! | `<target>-<disk>` | the disk's backing file, or zeros | overwrites the whole target |
//! | `<target>` | the disk's own clusters | copies them, and mirrors the guest's writes |
//!
//! One job with `sync=full` would do both, but can lose data. When QEMU 7.2 has zeroed the target,
//! it forgets the guest's writes in flight, and may then overwrite them with older data. The first
//! job is safe because nothing writes to its source.

mod start;

pub use start::start;

use super::block_node::{BlockNode, MirrorJob};
use super::qmp::{Monitor, malformed};
use crate::{MIRROR, MonitorError};
use berth_model::Bytes;
use serde_json::{Value, json};

/// Maximum amount of data that a mirror job copies at once. Kept small, because a guest write may
/// have to wait until that data has been copied.
const BUFFER: Bytes = Bytes::mib(2);
/// Maximum data in flight for the first mirror job, which overwrites the whole target. Most of its
/// requests are zero writes without a payload.
const FIRST_BUFFER: Bytes = Bytes::mib(8);

/// Starts the first of the two mirror jobs, which overwrites the whole target. The job's source
/// node has the same name as the job. `speed` is in bytes per second, or 0 for no limit.
pub async fn begin(
    monitor: &Monitor,
    disk: &str,
    target: &str,
    speed: u64,
) -> Result<(), MonitorError> {
    // Refuse an unsafe QEMU before any data is copied.
    start::needs_pause(monitor).await?;
    let name = format!("{target}-{disk}");
    let devices = monitor.execute("query-blockstats", Value::Null).await?;
    let device = find(&devices, "node-name", disk)?;
    let mut source = match device.pointer("/backing/node-name") {
        // A block job cannot read a backing node directly, so wrap the node in a `raw` node.
        Some(backing) => json!({ "driver": "raw", "file": backing, "read-only": true }),
        None => {
            let size = BlockNode::of_copy(monitor, disk).await?.size;
            json!({ "driver": "null-co", "read-zeroes": true, "size": size.0 })
        }
    };
    source["node-name"] = json!(name);
    monitor.execute("blockdev-add", source).await?;
    let job = json!({
        "job-id": name, "device": name, "target": target, "sync": "full", "auto-dismiss": false,
        "speed": speed, "buf-size": FIRST_BUFFER.0, "granularity": 1 << 16,
    });
    monitor.execute(MIRROR, job).await.map(drop)
}

pub fn is_first(job: &str) -> bool {
    job.contains('-')
}

/// Replaces the first mirror job, which has overwritten the whole target and must be in QEMU's
/// `ready` state, with the second job, which copies the clusters allocated in the disk itself. If
/// this fails or is cancelled, the disk may have no mirror job, and the migration must be aborted.
pub async fn advance(monitor: &Monitor, first: &str) -> Result<(), MonitorError> {
    let (target, disk) = first.split_once('-').ok_or_else(|| malformed(first))?;
    let jobs = monitor.execute("query-block-jobs", Value::Null).await?;
    let speed = &find(&jobs, "device", first)?["speed"];
    monitor.execute("block-job-cancel", json!({ "device": first })).await?;
    if let Some(reason) = MirrorJob::wait_until_concluded(monitor, first).await? {
        return Err(MonitorError::Refused { command: MIRROR.to_owned(), reason });
    }
    monitor.execute("job-dismiss", json!({ "id": first })).await?;
    monitor.execute("blockdev-del", json!({ "node-name": first })).await?;
    let job = json!({ "device": disk, "target": target, "speed": speed, "buf-size": BUFFER.0 });
    start(monitor, target, job).await
}

fn find<'a>(list: &'a Value, key: &str, name: &str) -> Result<&'a Value, MonitorError> {
    let found = list.as_array().into_iter().flatten().find(|entry| entry[key] == name);
    found.ok_or_else(|| malformed(&format!("no entry for {name}")))
}

#[cfg(test)]
mod tests;
