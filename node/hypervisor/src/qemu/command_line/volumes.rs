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

/// The first of the root ports that volumes sit behind.
const FIRST_PORT: usize = 3;
/// How many disks one port has room for, each a function of one PCI device.
const FUNCTIONS: usize = 8;

/// What QEMU is to read and write; `file` is the disk's path, or that of an open file. `direct`: past the host's
/// page cache.
pub fn content(disk: &VolumeDisk, file: &Path, direct: bool) -> Value {
    content_of(&disk.volume.id.serial(), disk.writes, file, direct)
}

/// The same under any name.
pub fn content_of(node: &str, writes: bool, file: &Path, direct: bool) -> Value {
    json!({
        "driver": "qcow2", "node-name": node, "read-only": !writes,
        "discard": "unmap",
        // It stands alone, whatever its file says.
        "backing": null,
        "file": {
            "driver": "file", "filename": path_text(file), "locking": "on", "discard": "unmap",
            "cache": { "direct": direct },
        },
    })
}

/// Devices for all of them, in the order in which they are plugged: a guest looks for the others of a port once
/// the first is there, so that one comes last.
pub fn devices(disks: &[VolumeDisk]) -> impl Iterator<Item = Value> {
    disks.iter().enumerate().rev().map(|(position, disk)| {
        let serial = disk.volume.id.serial();
        json!({
            "driver": "virtio-blk-pci", "id": format!("{serial}-disk"), "drive": serial,
            "bus": format!("rp{}", FIRST_PORT + position / FUNCTIONS),
            "addr": format!("0.{}", position % FUNCTIONS), "multifunction": true,
            "serial": serial, "discard": true,
            // It halts, and tries again: what could not be written may be a backup's scratch.
            "werror": "stop",
        })
    })
}

/// What `qemu-storage-daemon` is told to open a disk.
pub fn storage_daemon(disk: &VolumeDisk, direct: bool, listeners: ListenerFds) -> Vec<OsString> {
    // It takes our connection before it has a monitor. Else two of its threads race for that, and one time in
    // two hundred on a busy host it greets twice or never answers.
    let monitor = format!("socket,id=monitor,fd={},server=on,wait=on", listeners.monitor);
    let content = content(disk, &disk.path(), direct).to_string();
    let words = ["--chardev", &monitor, "--monitor", "chardev=monitor", "--blockdev", &content];
    words.map(OsString::from).into()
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
