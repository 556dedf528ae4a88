//! A container VM's own two disks, base and delta: their contents and their devices. Pure.

use super::{QemuArguments, path_text};
use crate::LaunchPlan;
use crate::qemu::delta;
use berth_model::guest::{BASE_SERIAL, DELTA_SERIAL};
use serde_json::{Value, json};
use std::path::Path;

/// QEMU block node names of the base disk and the delta disk, identical in every container VM.
pub const CONTENTS: [(Disk, &str); 2] = [(Disk::Base, "base"), (Disk::Delta, "delta")];

/// One of the two disks that every container VM has: the read-only base (its image) or the writable
/// delta.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Disk {
    Base,
    Delta,
}

impl Disk {
    pub const ALL: [Disk; 2] = [Disk::Base, Disk::Delta];

    /// Returns the QEMU device id.
    pub fn device_id(self) -> &'static str {
        match self {
            Disk::Base => "base-disk",
            Disk::Delta => "delta-disk",
        }
    }

    /// Returns the name of the placeholder block node that is used while the disk has no content.
    pub fn empty_node(self) -> &'static str {
        match self {
            Disk::Base => "no-base",
            Disk::Delta => "no-delta",
        }
    }

    /// Returns the blockdev options that open `file` as block node `node`. If `durable` is false, a
    /// delta disk ignores flushes and may be lost when the host loses power.
    pub fn content(self, node: &str, file: &Path, durable: bool) -> Value {
        let mut file = json!({ "driver": "file", "filename": path_text(file), "locking": "on" });
        match self {
            Disk::Base => {
                json!({ "driver": "raw", "node-name": node, "read-only": true, "file": file })
            }
            Disk::Delta => {
                file["discard"] = json!("unmap");
                if !durable {
                    file["cache"] = json!({ "no-flush": true });
                }
                json!({ "driver": "qcow2", "node-name": node, "discard": "unmap", "file": file })
            }
        }
    }

    pub(super) fn device(self, node: &str) -> Value {
        let id = self.device_id();
        match self {
            Disk::Base => json!({
                "driver": "virtio-blk-pci", "id": id, "drive": node, "bus": "rp0",
                "serial": BASE_SERIAL,
            }),
            Disk::Delta => json!({
                "driver": "virtio-blk-pci", "id": id, "drive": node, "bus": "rp1",
                "serial": DELTA_SERIAL, "discard": true,
            }),
        }
    }
}

impl LaunchPlan {
    /// Returns the blockdev options for the VM's base disk or delta disk.
    pub fn content(&self, disk: Disk, node: &str) -> Value {
        match disk {
            Disk::Base => disk.content(node, &self.base, true),
            Disk::Delta => {
                // An auto-remove container's delta disk need not survive a power loss.
                let mut content = disk.content(node, &self.delta, !self.spec.auto_remove);
                content["backing"] = blank(&delta::blank(&self.datastore, self.delta_size));
                content
            }
        }
    }
}

/// Returns the blockdev options for a delta disk's backing file. The file is named explicitly
/// instead of taken from the delta's qcow2 header: a guest that compromised its QEMU could write
/// any path into that header, and the next QEMU would open that path as root.
pub fn blank(file: &Path) -> Value {
    json!({
        "driver": "qcow2", "read-only": true, "backing": null,
        "file": { "driver": "file", "filename": path_text(file) },
    })
}

impl QemuArguments {
    pub(super) fn disks(&mut self, plan: &LaunchPlan) {
        for (disk, node) in CONTENTS {
            self.json("-blockdev", plan.content(disk, node));
            self.json("-device", disk.device(node));
        }
    }
}
