//! Monitor queries and commands for the block nodes of an open volume disk.
//!
//! | node | meaning |
//! |---|---|
//! | `<serial>`, `<serial>.2` | the disk; during a copy, the device shows which is active |
//! | `<serial>.shown` | the scratch image of a backup, with an export and a job of the same name |
//!
//! All monitor responses are untrusted, because a guest may have compromised QEMU.

use super::qmp::{Monitor, malformed};
use crate::MonitorError;
use berth_model::{Bytes, Timestamp, VolumeSnapshot};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::time::Duration;

/// Polling interval while waiting for QEMU to remove a block export, block job or block node.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Maximum number of removal commands that [`end`] sends to QEMU. Retries are needed because QEMU
/// rejects a command for an export, job or node that is still shutting down.
const ATTEMPTS_MAX: u32 = 1000;

/// Name of the temporary dirty bitmap that lists the chunks changed since the backup on which an
/// incremental backup builds. The persistent bitmap that each backup creates never has this name.
pub const SINCE: &str = "since";

/// A QEMU block node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BlockNode {
    pub name: String,
    pub size: Bytes,
    pub read_only: bool,
    /// The disk's snapshots, oldest first.
    pub snapshots: Vec<VolumeSnapshot>,
    /// Dirty bitmaps by name. The value is `true` if the bitmap is recording and consistent.
    pub bitmaps: BTreeMap<String, bool>,
}

impl BlockNode {
    /// Returns the active block node of the volume with this serial number, or `None` if this QEMU
    /// does not have the volume open.
    pub async fn find(monitor: &Monitor, serial: &str) -> Result<Option<BlockNode>, MonitorError> {
        let nodes = named_nodes(monitor).await?;
        match (BlockNode::read(&nodes, serial)?, BlockNode::read(&nodes, &second(serial))?) {
            (Some(first), Some(second)) => {
                let disks = monitor.execute("query-block", Value::Null).await?;
                let current = attached_node(&disks, serial);
                let mut both = [first, second].into_iter();
                let current = both.find(|node| Some(node.name.as_str()) == current);
                current.map(Some).ok_or_else(|| malformed(&disks.to_string()))
            }
            (first, second) => Ok(first.or(second)),
        }
    }

    /// Like [`BlockNode::find`], but fails if the volume is not open.
    pub async fn of(monitor: &Monitor, serial: &str) -> Result<BlockNode, MonitorError> {
        BlockNode::find(monitor, serial).await?.ok_or_else(|| not_open(serial))
    }

    /// Returns the block node `name`, the target of a disk copy. Fails if the node does not exist.
    pub async fn of_copy(monitor: &Monitor, name: &str) -> Result<BlockNode, MonitorError> {
        BlockNode::read(&named_nodes(monitor).await?, name)?.ok_or_else(|| not_open(name))
    }

    /// Parses the node `name` from a `query-named-block-nodes` response.
    pub fn read(response: &Value, name: &str) -> Result<Option<BlockNode>, MonitorError> {
        let Some(nodes) = response.as_array() else { return Err(malformed(&response.to_string())) };
        let Some(node) = nodes.iter().find(|node| text(node, "node-name") == Some(name)) else {
            return Ok(None);
        };
        let read = || {
            let size = Bytes(node.pointer("/image/virtual-size")?.as_u64()?);
            let snapshots = list(node.pointer("/image/snapshots")).iter().map(snapshot);
            // Skip the anonymous bitmaps that QEMU's block jobs create.
            let bitmaps = list(node.get("dirty-bitmaps")).iter();
            let bitmaps = bitmaps.filter(|found| found.get("name").is_some()).map(bitmap);
            Some(BlockNode {
                name: name.to_owned(),
                size,
                read_only: node.get("ro")?.as_bool()?,
                snapshots: snapshots.collect::<Option<_>>()?,
                bitmaps: bitmaps.collect::<Option<_>>()?,
            })
        };
        read().map(Some).ok_or_else(|| malformed(&node.to_string()))
    }

    /// Returns the block node name for the target of a disk copy: `<serial>` or `<serial>.2`,
    /// whichever this node does not use.
    pub fn copy(&self, serial: &str) -> String {
        if self.name == serial { second(serial) } else { serial.to_owned() }
    }

    /// Removes the named dirty bitmaps, skipping any that this node does not have.
    pub async fn remove_bitmaps(
        &self,
        monitor: &Monitor,
        bitmaps: &[&str],
    ) -> Result<(), MonitorError> {
        for name in bitmaps {
            if self.bitmaps.contains_key(*name) {
                let arguments = json!({ "node": self.name, "name": name });
                monitor.execute("block-dirty-bitmap-remove", arguments).await?;
            }
        }
        Ok(())
    }
}

fn not_open(disk: &str) -> MonitorError {
    let command = "query-named-block-nodes".to_owned();
    MonitorError::Refused { command, reason: format!("disk {disk} is not open") }
}

/// Parses a snapshot list entry, as reported by the QEMU monitor or `qemu-img info`.
pub fn snapshot(response: &Value) -> Option<VolumeSnapshot> {
    let number = |name: &str| response.get(name).and_then(Value::as_u64);
    let (seconds, rest) = (number("date-sec")?, number("date-nsec")? / 1_000_000);
    let taken_at = Timestamp(seconds.saturating_mul(1000).saturating_add(rest));
    Some(VolumeSnapshot { name: text(response, "name")?.to_owned(), taken_at })
}

fn bitmap(response: &Value) -> Option<(String, bool)> {
    let is = |name: &str| response.get(name).and_then(Value::as_bool) == Some(true);
    Some((text(response, "name")?.to_owned(), is("recording") && !is("inconsistent")))
}

/// Returns the name of the block node attached to the device with this serial number. That node may
/// be a filter inserted by QEMU.
fn attached_node<'a>(response: &'a Value, serial: &str) -> Option<&'a str> {
    let device = format!("/machine/peripheral/{serial}-disk/virtio-backend");
    let disk =
        response.as_array()?.iter().find(|disk| text(disk, "qdev") == Some(device.as_str()))?;
    disk.pointer("/inserted/node-name")?.as_str()
}

fn second(serial: &str) -> String {
    format!("{serial}.2")
}

/// Returns the name shared by the export, job and scratch node of a disk's backup.
pub fn export_name(serial: &str) -> String {
    format!("{serial}.shown")
}

/// Returns the serial numbers of the disks that are exported for a backup.
pub async fn all_exports(monitor: &Monitor) -> Result<Vec<String>, MonitorError> {
    let nodes = named_nodes(monitor).await?;
    let names = list(Some(&nodes)).iter().filter_map(|node| text(node, "node-name"));
    Ok(names.filter_map(|name| name.strip_suffix(".shown")).map(str::to_owned).collect())
}

/// Returns the names of the block nodes that start with the given prefix.
pub async fn all_named(monitor: &Monitor, prefix: &str) -> Result<Vec<String>, MonitorError> {
    let nodes = named_nodes(monitor).await?;
    let names = list(Some(&nodes)).iter().filter_map(|node| text(node, "node-name"));
    Ok(names.filter(|name| name.starts_with(prefix)).map(str::to_owned).collect())
}

/// Removes the export, the job and the node called `name`, in dependency order.
pub async fn end(monitor: &Monitor, name: &str) -> Result<(), MonitorError> {
    let mut attempts = 0;
    loop {
        let exports = monitor.execute("query-block-exports", Value::Null).await?;
        let jobs = monitor.execute("query-jobs", Value::Null).await?;
        let (command, arguments) = if has(&exports, "id", name) {
            ("block-export-del", json!({ "id": name, "mode": "hard" }))
        } else if has(&jobs, "id", name) {
            ("block-job-cancel", json!({ "device": name, "force": true }))
        } else if has(&named_nodes(monitor).await?, "node-name", name) {
            ("blockdev-del", json!({ "node-name": name }))
        } else {
            return Ok(());
        };
        match monitor.execute(command, arguments).await {
            Ok(_) | Err(MonitorError::Refused { .. }) if attempts < ATTEMPTS_MAX => {
                attempts += 1;
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            Ok(_) => return Err(MonitorError::Silent(POLL_INTERVAL * ATTEMPTS_MAX)),
            Err(error) => return Err(error),
        }
    }
}

/// Removes the QEMU fd sets that held the files of this disk's deleted block nodes. QEMU does not
/// close these files while the VM is paused, so call this again after it resumes.
pub async fn release(monitor: &Monitor, serial: &str) -> Result<(), MonitorError> {
    let files = monitor.execute("query-fdsets", Value::Null).await?;
    let nodes = named_nodes(monitor).await?;
    for set in list(Some(&files)) {
        let node = set.pointer("/fds/0/opaque").and_then(Value::as_str);
        if node.is_some_and(|node| node.starts_with(serial) && !has(&nodes, "node-name", node)) {
            monitor.execute("remove-fd", json!({ "fdset-id": set["fdset-id"] })).await?;
        }
    }
    Ok(())
}

/// A block job that copies a disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MirrorJob {
    pub state: MirrorState,
    pub done: Bytes,
    pub all: Bytes,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MirrorState {
    Copying,
    /// The mirror job has finished its bulk copy, and guest writes go to both the source disk and
    /// the target disk.
    InStep,
    Over {
        error: Option<String>,
    },
}

impl MirrorJob {
    /// Returns the job `name`, if it exists.
    pub async fn find(monitor: &Monitor, name: &str) -> Result<Option<MirrorJob>, MonitorError> {
        Ok(MirrorJob::read(&monitor.execute("query-jobs", Value::Null).await?, name))
    }

    /// Parses the job `name` from a `query-jobs` response.
    pub fn read(response: &Value, name: &str) -> Option<MirrorJob> {
        let job = response.as_array()?.iter().find(|job| text(job, "id") == Some(name))?;
        let number = |name: &str| Bytes(job.get(name).and_then(Value::as_u64).unwrap_or_default());
        let state = match text(job, "status") {
            Some("ready") => MirrorState::InStep,
            Some("concluded") => MirrorState::Over { error: text(job, "error").map(str::to_owned) },
            Some(_) | None => MirrorState::Copying,
        };
        Some(MirrorJob { state, done: number("current-progress"), all: number("total-progress") })
    }

    /// Waits for the job to conclude and returns its error message, if any.
    pub async fn wait_until_concluded(
        monitor: &Monitor,
        name: &str,
    ) -> Result<Option<String>, MonitorError> {
        loop {
            match MirrorJob::find(monitor, name).await? {
                None => return Ok(None),
                Some(MirrorJob { state: MirrorState::Over { error }, .. }) => return Ok(error),
                Some(MirrorJob { state: MirrorState::Copying | MirrorState::InStep, .. }) => {
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
            }
        }
    }
}

async fn named_nodes(monitor: &Monitor) -> Result<Value, MonitorError> {
    monitor.execute("query-named-block-nodes", json!({ "flat": true })).await
}

fn text<'a>(object: &'a Value, name: &str) -> Option<&'a str> {
    object.get(name)?.as_str()
}

fn list(response: Option<&Value>) -> &[Value] {
    response.and_then(Value::as_array).map_or(&[], Vec::as_slice)
}

fn has(response: &Value, key: &str, name: &str) -> bool {
    list(Some(response)).iter().any(|entry| text(entry, key) == Some(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn block_node_is_parsed_from_monitor_response() {
        let response = json!([
            { "node-name": "#block1", "ro": false, "image": { "virtual-size": 1 } },
            {
                "node-name": "v1", "ro": true,
                "image": {
                    "virtual-size": 2,
                    "snapshots": [{ "id": "1", "name": "a", "date-sec": 5, "date-nsec": 7_000_000 }],
                },
                "dirty-bitmaps": [
                    { "name": "vault/a", "recording": true },
                    { "name": "vault/b", "recording": true, "inconsistent": true },
                    { "name": SINCE, "recording": false },
                    { "recording": false, "busy": false },
                ],
            },
        ]);
        let node = BlockNode::read(&response, "v1").unwrap().unwrap();
        let taken = VolumeSnapshot { name: "a".to_owned(), taken_at: Timestamp(5007) };
        assert_eq!(
            (node.size, node.read_only, node.snapshots.as_slice()),
            (Bytes(2), true, &[taken][..])
        );
        let good = node.bitmaps.iter().filter(|(_, good)| **good).map(|(name, _)| name.as_str());
        assert_eq!(good.collect::<Vec<_>>(), ["vault/a"]);
        assert_eq!((node.copy("v1"), node.copy("v0")), ("v1.2".to_owned(), "v0".to_owned()));
        assert_eq!(BlockNode::read(&response, "v1.2").unwrap(), None);
        assert!(BlockNode::read(&json!([{ "node-name": "v1" }]), "v1").is_err());
    }

    #[test]
    fn active_block_node_is_found_from_guest_disk_device() {
        let response = json!([
            { "device": "", "qdev": "/machine/peripheral/v2-disk/virtio-backend", "inserted": { "node-name": "v2" } },
            { "device": "", "qdev": "/machine/peripheral/v1-disk/virtio-backend", "inserted": { "node-name": "v1.2" } },
        ]);
        assert_eq!(attached_node(&response, "v1"), Some("v1.2"));
        assert_eq!(attached_node(&response, "v3"), None);
    }

    #[test]
    fn failed_mirror_job_reports_its_error() {
        let response =
            json!([{ "id": "v1", "status": "concluded", "error": "No space left on device" }]);
        let error = Some("No space left on device".to_owned());
        assert_eq!(MirrorJob::read(&response, "v1").unwrap().state, MirrorState::Over { error });
        assert_eq!(MirrorJob::read(&response, "v2"), None);
    }
}
