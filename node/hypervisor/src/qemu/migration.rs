//! Pre-copy live migration of VM state between two QEMU processes, over a socket passed to QEMU.
//!
//! Guarantees:
//! - A node that adopts a VM with incoming state does not resume it.
//! - A guest that dirties memory faster than it is sent is throttled, and its allowed downtime is
//!   raised in steps.
//! - No dirty page is missed (see [`MemoryCopyMode`]).
//!
//! Networking, decisions and timeouts are left to the caller.

use super::mirroring;
use super::qmp::{Monitor, QmpCommand, malformed};
use super::running::QemuVm;
use crate::{GuestStream, Migratable, Mirroring, MonitorError};
use berth_model::handover::MachineModel;
use berth_model::migration::Progress;
use berth_model::{Bytes, Timestamp};
use serde_json::{Value, json};
use std::io;
use std::path::Path;
use std::time::Duration;
use tokio::time::Instant;

/// Marker file in the run directory of a migration target that has not been resumed yet.
const AWAITING_FILE: &str = "awaiting";
/// Name under which the migration socket is passed to QEMU.
const SOCKET: &str = "migration";
/// Initial downtime limit in milliseconds: QEMU pauses the VM once the remaining state can be sent
/// in this time. The limit is doubled, up to [`DOWNTIME_MAX_MS`], while the migration does not
/// converge.
const DOWNTIME_MS: u64 = 10;
const DOWNTIME_MAX_MS: u64 = 320;
/// Number of passes over memory after which the downtime limit starts to rise.
const PASSES_BEFORE_RAISING_DOWNTIME: u64 = 4;
/// Interval between migration progress checks.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The migration bandwidth limit per second used when the operator sets none. It exceeds any
/// network's speed, whereas QEMU's default limit would slow the migration.
const UNLIMITED: Bytes = Bytes::gib(1024);
/// Timeout for a target VM to load the received state, and for QEMU to enter or leave its migrating
/// state.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(10);
const SETTLE_RETRY: Duration = Duration::from_millis(2);

/// How a VM's memory is sent in a live migration. The modes other than `InPasses` work around a
/// QEMU bug.
///
/// Before QEMU 9.0, the software emulator (TCG) is not notified when a new pass over the memory
/// starts. It then misses further writes to recently written pages, so those pages are not sent
/// again. The target gets corrupt memory, and at best its guest kernel crashes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum MemoryCopyMode {
    /// Iterative pre-copy, until little dirty memory is left.
    InPasses,
    /// A single pass over the memory. The guest is paused briefly while the pass starts, and then
    /// runs. Pages that it writes during the pass are sent when it is paused for the switch to the
    /// target.
    Once,
    /// The guest stays paused for the whole copy, because QEMU 8 cannot be limited to one pass.
    Halted,
}

impl MemoryCopyMode {
    const fn of(is_tcg: bool, version: u64) -> MemoryCopyMode {
        match (is_tcg, version) {
            (true, ..8) => MemoryCopyMode::Once,
            (true, 8) => MemoryCopyMode::Halted,
            (true, 9..) | (false, _) => MemoryCopyMode::InPasses,
        }
    }

    /// Chooses the memory copy mode from the version and accelerator of the running QEMU process,
    /// which may be older than the installed binary.
    async fn query(monitor: &Monitor) -> Result<MemoryCopyMode, MonitorError> {
        let version = monitor.execute("query-version", Value::Null).await?;
        let version = version["qemu"]["major"].as_u64();
        let version = version.ok_or_else(|| malformed("missing version number"))?;
        // The accelerator matters only before version 9, and version 11 deprecates this command.
        let is_old_tcg =
            version < 9 && monitor.execute("query-kvm", Value::Null).await?["enabled"] != true;
        Ok(MemoryCopyMode::of(is_old_tcg, version))
    }
}

/// Marks the run as a migration target. Call this before starting its process.
pub fn mark_awaiting(run_directory: &Path) -> io::Result<()> {
    std::fs::write(run_directory.join(AWAITING_FILE), "")
}

/// Whether the run is a migration target that has not been resumed. Also returns `true` if the
/// marker cannot be checked.
pub fn is_awaiting(run_directory: &Path) -> bool {
    !matches!(run_directory.join(AWAITING_FILE).try_exists(), Ok(false))
}

/// Starts the incoming migration on a target VM, and returns the stream from which the VM reads the
/// source's state.
pub async fn listen(monitor: &Monitor) -> Result<Box<dyn GuestStream>, MonitorError> {
    let (ours, pass_socket) = socket()?;
    // Without `late-block-activate`, the target QEMU would lock the disks as soon as it has
    // received the whole VM state, and the source VM could not resume if the migration were then
    // aborted.
    let capabilities = capabilities(&[("events", true), ("late-block-activate", true)]);
    monitor.execute_all(vec![capabilities, pass_socket]).await?;
    monitor.execute("migrate-incoming", socket_uri()).await?;
    Ok(ours)
}

#[async_trait::async_trait]
impl Migratable for QemuVm {
    async fn has_balloon(&self) -> Result<bool, MonitorError> {
        let path = json!({ "path": "/machine/peripheral" });
        let devices = self.monitor().await?.execute("qom-list", path).await?;
        Ok(devices.as_array().into_iter().flatten().any(|device| device["name"] == "balloon"))
    }

    async fn vcpus(&self) -> Result<Option<u64>, MonitorError> {
        Ok(Some(self.monitor().await?.vcpu_threads().await?.len() as u64))
    }

    async fn model(&self) -> Result<Option<MachineModel>, MonitorError> {
        let monitor = self.monitor().await?;
        let get = async |path: &Value, property: &str| {
            monitor.execute("qom-get", json!({ "path": path, "property": property })).await
        };
        let kind = get(&"/machine".into(), "type").await?;
        let machine_type = kind.as_str().and_then(|name| name.strip_suffix("-machine"));
        let machine_type = machine_type.ok_or_else(|| malformed(&kind.to_string()))?.to_owned();
        let cpus = monitor.execute("query-cpus-fast", Value::Null).await?;
        let feature_words = get(&cpus[0]["qom-path"], "feature-words").await?;
        let word = |word: &Value| {
            let (leaf, register) =
                (word["cpuid-input-eax"].as_u64()?, word["cpuid-register"].as_str()?);
            let subleaf = word["cpuid-input-ecx"].as_u64().unwrap_or(0);
            Some((format!("{leaf:#x}.{subleaf}.{register}"), word["features"].as_u64()?))
        };
        let cpuid = feature_words.as_array().into_iter().flatten().filter_map(word).collect();
        Ok(Some(MachineModel { machine_type, cpuid }))
    }

    async fn send(&self, bandwidth: Option<Bytes>) -> Result<Box<dyn GuestStream>, MonitorError> {
        let monitor = self.monitor().await?;
        let status = monitor.status().await?;
        if status != "running" {
            return Err(refused("migrate", format!("the VM is in state {status}")));
        }
        let ((ours, pass_socket), copy_mode) = (socket()?, MemoryCopyMode::query(&monitor).await?);
        // To copy memory in a single pass, set the downtime limit to 0. QEMU then sends all memory
        // before it checks for dirty pages, and pauses the VM at that point.
        let downtime = if copy_mode == MemoryCopyMode::Once { 0 } else { DOWNTIME_MS };
        let bandwidth = bandwidth.filter(|_| copy_mode != MemoryCopyMode::Halted);
        // Turn off `x-ignore-shared`, which is still on in a VM that was restored from a template.
        // It would leave the guest's memory out of the migration stream.
        let settings = [
            ("x-ignore-shared", false),
            ("events", true),
            ("auto-converge", true),
            ("pause-before-switchover", mirroring::is_active(&monitor).await?),
        ];
        let parameters = json!({
            "max-bandwidth": bandwidth.unwrap_or(UNLIMITED).0, "downtime-limit": downtime,
        });
        let parameters = QmpCommand::new("migrate-set-parameters", parameters);
        monitor.execute_all(vec![capabilities(&settings), parameters, pass_socket]).await?;
        if copy_mode != MemoryCopyMode::InPasses {
            monitor.execute("stop", Value::Null).await?;
        }
        monitor.execute("migrate", socket_uri()).await?;
        if copy_mode == MemoryCopyMode::Once {
            // Resume the guest once the pass over its memory has started. The pass cannot have
            // finished yet, because the migration stream has no reader until this function returns.
            monitor.wait_for_migration_status("active", SETTLE_TIMEOUT).await?;
            monitor.execute("cont", Value::Null).await?;
        }
        Ok(ours)
    }

    async fn gone_out(&self) -> Result<Timestamp, MonitorError> {
        let monitor = self.monitor().await?;
        let (mut downtime, mut passes) = (DOWNTIME_MS, PASSES_BEFORE_RAISING_DOWNTIME);
        loop {
            match monitor.wait_for_migration(POLL_INTERVAL).await {
                Err(MonitorError::Silent(_)) => {}
                moved => return moved.map(|()| monitor.halted_at()),
            }
            // On an error, keep waiting: QEMU's monitor does not respond while the last part of the
            // VM state is being sent.
            let Ok(response) = monitor.execute("query-migrate", Value::Null).await else {
                continue;
            };
            let done =
                response.pointer("/ram/dirty-sync-count").and_then(Value::as_u64).unwrap_or(0);
            if done > passes && downtime < DOWNTIME_MAX_MS {
                (downtime, passes) = (downtime * 2, done);
                let longer = json!({ "downtime-limit": downtime });
                // Ignore errors: the monitor does not respond while the final state is being sent.
                let _ = monitor.execute("migrate-set-parameters", longer).await;
            }
        }
    }

    async fn came_in(&self) -> Result<(), MonitorError> {
        self.monitor().await?.wait_for_migration(SETTLE_TIMEOUT).await
    }

    async fn go_on(&self) -> Result<(), MonitorError> {
        let monitor = self.monitor().await?;
        if is_awaiting(self.run_directory()) {
            monitor.execute("cont", Value::Null).await?;
            let marker = self.run_directory().join(AWAITING_FILE);
            return std::fs::remove_file(marker).map_err(MonitorError::Io);
        }
        mirroring::end(&monitor).await?;
        let deadline = Instant::now() + SETTLE_TIMEOUT;
        loop {
            let response = monitor.execute("query-migrate", Value::Null).await?;
            match response.get("status").and_then(Value::as_str) {
                None | Some("none" | "completed" | "failed" | "cancelled") => {
                    match monitor.status().await?.as_str() {
                        "running" => return Ok(()),
                        // QEMU is still finishing the outgoing migration.
                        "finish-migrate" => {}
                        _ => return monitor.execute("cont", Value::Null).await.map(drop),
                    }
                }
                Some("cancelling") => {}
                Some(_) => drop(monitor.execute("migrate_cancel", Value::Null).await?),
            }
            if Instant::now() >= deadline {
                return Err(refused(
                    "migrate_cancel",
                    "timed out waiting for the migration to stop".to_owned(),
                ));
            }
            tokio::time::sleep(SETTLE_RETRY).await;
        }
    }

    async fn announce(&self) -> Result<(), MonitorError> {
        // Parameters of QEMU's `announce-self`, with delays in milliseconds. In each round, the
        // guest kernel sends a gratuitous ARP for each of its addresses.
        let rounds = json!({ "initial": 50, "max": 550, "rounds": 5, "step": 100 });
        self.monitor().await?.execute("announce-self", rounds).await.map(drop)
    }

    async fn progress(&self, memory: Bytes) -> Option<Progress> {
        mirroring::progress(&self.monitor().await.ok()?, memory).await.ok()?
    }

    fn mirroring(&self) -> Option<&dyn Mirroring> {
        Some(self)
    }
}

/// Creates a socket pair. Returns the node's end and the command that passes the other end to QEMU.
pub fn socket() -> Result<(Box<dyn GuestStream>, QmpCommand), MonitorError> {
    let (ours, theirs) = std::os::unix::net::UnixStream::pair().map_err(MonitorError::Io)?;
    ours.set_nonblocking(true).map_err(MonitorError::Io)?;
    let ours = tokio::net::UnixStream::from_std(ours).map_err(MonitorError::Io)?;
    Ok((Box::new(ours), QmpCommand::getfd(SOCKET, theirs)))
}

/// The arguments of `migrate` and `migrate-incoming` for a [`socket`].
pub fn socket_uri() -> Value {
    json!({ "uri": format!("fd:{SOCKET}") })
}

fn capabilities(settings: &[(&str, bool)]) -> QmpCommand {
    let each = settings.iter().map(|(name, state)| json!({ "capability": name, "state": state }));
    QmpCommand::new("migrate-set-capabilities", json!({ "capabilities": each.collect::<Vec<_>>() }))
}

fn refused(command: &str, reason: String) -> MonitorError {
    MonitorError::Refused { command: command.to_owned(), reason }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn precopy_is_iterative_only_with_kvm_or_qemu_9_and_later() {
        let tcg_modes = [7, 8, 9, 10].map(|version| MemoryCopyMode::of(true, version));
        assert_eq!(tcg_modes[..2], [MemoryCopyMode::Once, MemoryCopyMode::Halted]);
        assert_eq!(tcg_modes[2..], [MemoryCopyMode::InPasses; 2]);
        assert_eq!(MemoryCopyMode::of(false, 7), MemoryCopyMode::InPasses);
    }
}
