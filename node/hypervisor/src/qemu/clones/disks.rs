//! Attaches disk files to a VM that was restored from a template with placeholder disks. The files
//! are passed as open descriptors, because the jailed QEMU may be unable to open their paths.
//! Volumes are hot-plugged as new devices.

use super::super::command_line::{self, Disk};
use super::super::qmp::{Monitor, QmpCommand};
use super::super::{direct_io, in_use, volumes};
use crate::{LaunchError, VolumeDisk};
use serde_json::json;
use std::fs::File;
use std::path::Path;

/// First QEMU fd set id used for volume files.
const FIRST_VOLUME_FDSET: u32 = 20;

/// The files to attach as the base and delta disks.
#[derive(Clone, Copy, Debug)]
pub struct DiskContents<'a> {
    pub base: &'a Path,
    pub delta: &'a Path,
    /// The empty backing file of the delta disk.
    pub blank: &'a Path,
    /// Whether the delta disk must survive a power loss of the host. If `false`, the whole delta
    /// disk may be lost.
    pub kept: bool,
    /// QEMU block node names of the base and delta disks.
    pub nodes: [&'static str; 2],
    /// First fd set id to use. Ids from this value up must be unused in QEMU.
    pub first: u32,
}

impl DiskContents<'_> {
    /// Returns the QMP commands that attach the disk contents.
    pub fn plug(&self) -> Result<Vec<QmpCommand>, LaunchError> {
        let [base, delta] = self.nodes;
        let open = |path: &Path, write| {
            let file = File::options().read(true).write(write).open(path);
            file.map_err(LaunchError::io("open", path))
        };
        let number = |offset: u32| self.first + offset;
        let mut commands = vec![
            QmpCommand::add_fd(number(0), open(self.base, false)?),
            QmpCommand::add_fd(number(1), open(self.delta, true)?),
            QmpCommand::add_fd(number(2), open(self.blank, false)?),
        ];
        let mut content = Disk::Delta.content(delta, path(number(1)).as_ref(), self.kept);
        content["backing"] = command_line::blank(path(number(2)).as_ref());
        let contents = [
            (Disk::Base, base, Disk::Base.content(base, path(number(0)).as_ref(), true)),
            (Disk::Delta, delta, content),
        ];
        for (disk, node, content) in contents {
            commands.push(QmpCommand::new("blockdev-add", content));
            commands.push(set_drive(disk, node));
        }
        Ok(commands)
    }

    /// Returns the QMP commands that detach the disk contents.
    pub fn unplug(&self) -> Vec<QmpCommand> {
        let [base, delta] = self.nodes;
        let mut commands = Vec::new();
        for (disk, node) in [(Disk::Base, base), (Disk::Delta, delta)] {
            commands.push(set_drive(disk, disk.empty_node()));
            commands.push(QmpCommand::new("blockdev-del", json!({ "node-name": node })));
        }
        for number in self.first..self.first + 3 {
            commands.push(QmpCommand::new("remove-fd", json!({ "fdset-id": number })));
        }
        commands
    }
}

/// Hot-plugs the volume disks into a cloned VM. A template has no devices for volumes, so these are
/// added too.
pub async fn plug(monitor: &Monitor, disks: &[VolumeDisk]) -> Result<(), LaunchError> {
    // Open the disks one at a time, so that an error can be attributed to one disk. If another
    // process has locked a disk, QEMU's error does not say which.
    for (disk, number) in disks.iter().zip(FIRST_VOLUME_FDSET..) {
        let file_path = disk.path();
        let (file, direct) = direct_io::open(&file_path, disk.writes).await?;
        let content = command_line::volumes::content(disk, path(number).as_ref(), direct);
        let file = QmpCommand::add_fd(number, file).for_block_node(&disk.volume.id.serial());
        let commands = vec![file, QmpCommand::new("blockdev-add", content)];
        let opened = monitor.execute_all(commands).await;
        opened.map_err(|error| in_use(LaunchError::Monitor(error), &file_path))?;
        volumes::grow(monitor, disk).await.map_err(LaunchError::Monitor)?;
    }
    let devices = command_line::volumes::devices(disks);
    let commands = devices.map(|device| QmpCommand::new("device_add", device)).collect();
    monitor.execute_all(commands).await.map_err(LaunchError::Monitor)
}

/// Returns the path by which QEMU opens a file passed in an fd set.
pub fn path(number: u32) -> String {
    format!("/dev/fdset/{number}")
}

/// Returns the command that attaches block node `node` to the disk's existing device.
fn set_drive(disk: Disk, node: &str) -> QmpCommand {
    let path = format!("/machine/peripheral/{}", disk.device_id());
    QmpCommand::new("qom-set", json!({ "path": path, "property": "drive", "value": node }))
}
