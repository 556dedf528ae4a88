//! Volume disks: command-line options for a VM that boots, and monitor arguments for an existing
//! VM. Pure.
//!
//! QEMU knows each disk by its volume's serial number, so a node that adopts a VM can address its
//! disks.

use super::{ListenerFds, QemuArguments, path_text};
use crate::VolumeDisk;
use berth_model::VolumeId;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::ffi::OsString;
use std::path::Path;

/// Index of the first PCIe root port that is used for volume disks.
const FIRST_PORT: usize = 3;
/// Number of volume disks per PCIe root port. Each disk is one function of a multifunction PCI
/// device.
const FUNCTIONS: usize = 8;

/// Returns the blockdev options for a volume. `file` is the disk's path or an fd set path. `direct`
/// bypasses the host's page cache.
pub fn content(disk: &VolumeDisk, file: &Path, direct: bool) -> Value {
    content_of(&disk.volume.id.serial(), disk.writes, file, direct)
}

/// Like [`content`], with an explicit block node name.
pub fn content_of(node: &str, writes: bool, file: &Path, direct: bool) -> Value {
    json!({
        "driver": "qcow2", "node-name": node, "read-only": !writes,
        "discard": "unmap",
        // Ignore any backing file named in the image header.
        "backing": null,
        "file": {
            "driver": "file", "filename": path_text(file), "locking": "on", "discard": "unmap",
            "cache": { "direct": direct },
        },
    })
}

pub(in crate::qemu) fn device_id(disk: &VolumeDisk) -> String {
    format!("{}-disk", disk.volume.id.serial())
}

/// Returns the devices for all volumes in hot-plug order. Function 0 of each port comes last,
/// because the guest scans the other functions when function 0 appears.
pub fn devices(disks: &[VolumeDisk]) -> impl Iterator<Item = Value> {
    disks.iter().enumerate().rev().map(|(position, disk)| {
        let serial = disk.volume.id.serial();
        json!({
            "driver": "virtio-blk-pci", "id": device_id(disk), "drive": serial,
            "bus": format!("rp{}", FIRST_PORT + position / FUNCTIONS),
            "addr": format!("0.{}", position % FUNCTIONS), "multifunction": true,
            "serial": serial, "discard": true,
            // On a write error, pause the VM so that the write can be retried, instead of failing
            // it in the guest. The error may come from saving the old data to a running backup's
            // scratch image, not from the volume.
            "werror": "stop",
        })
    })
}

/// Returns the `qemu-storage-daemon` arguments that open a volume disk.
pub fn storage_daemon(disk: &VolumeDisk, direct: bool, listeners: ListenerFds) -> Vec<OsString> {
    // `wait=on` makes the storage daemon accept the monitor connection before it creates the
    // monitor. Otherwise two of the daemon's threads race, and about 1 in 200 times on a busy host
    // the daemon sends two QMP greetings or never responds.
    let monitor = format!("socket,id=monitor,fd={},server=on,wait=on", listeners.monitor);
    let content = content(disk, &disk.path(), direct).to_string();
    let arguments = ["--chardev", &monitor, "--monitor", "chardev=monitor", "--blockdev", &content];
    arguments.map(OsString::from).into()
}

impl QemuArguments {
    pub(super) fn volumes(&mut self, disks: &[VolumeDisk], direct: &BTreeSet<VolumeId>) {
        for disk in disks {
            let direct = direct.contains(&disk.volume.id);
            self.json("-blockdev", content(disk, &disk.path(), direct));
        }
        for device in devices(disks) {
            self.json("-device", device);
        }
    }
}
