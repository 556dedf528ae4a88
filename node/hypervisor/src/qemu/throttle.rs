//! Enforces a VM's disk limits with one QEMU throttle group for all of its disks.
//!
//! The limits belong to the guest's devices, so they outlast a move of a disk, and do not slow down
//! backups or migrations. They are not part of the migrated state: each QEMU process gets them anew.

use super::command_line::{self, Disk};
use super::qmp::QmpCommand;
use super::running::QemuVm;
use crate::{LaunchError, LaunchPlan};
use serde_json::json;

/// Applies the limits of `plan`. Call this before the container starts or arrives.
pub(super) async fn apply(vm: &QemuVm, plan: &LaunchPlan) -> Result<(), LaunchError> {
    let limits = plan.spec.disk_limits();
    if limits.is_empty() {
        return Ok(());
    }
    let [bps_rd, bps_wr, iops_rd, iops_wr] = limits.rates().map(Option::unwrap_or_default);
    let own = Disk::ALL.map(|disk| disk.device_id().to_owned());
    let volumes = plan.volumes.iter().map(command_line::volumes::device_id);
    let command = |device| {
        let arguments = json!({
            "id": format!("{device}/virtio-backend"), "group": "disks", "bps": 0, "iops": 0,
            "bps_rd": bps_rd, "bps_wr": bps_wr, "iops_rd": iops_rd, "iops_wr": iops_wr,
        });
        QmpCommand::new("block_set_io_throttle", arguments)
    };
    let commands = own.into_iter().chain(volumes).map(command).collect();
    let monitor = vm.monitor().await.map_err(LaunchError::Monitor)?;
    monitor.execute_all(commands).await.map_err(LaunchError::Monitor)
}
