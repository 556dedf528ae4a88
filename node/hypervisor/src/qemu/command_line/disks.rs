//! A container VM's own two disks, base and delta: their contents and their devices. Pure.

use super::{QemuArguments, path_text};
use crate::LaunchPlan;
use crate::qemu::delta;
use berth_model::guest::{BASE_SERIAL, DELTA_SERIAL};
use serde_json::{Value, json};
use std::path::Path;

/// Names of disks' contents, the same in every container VM.
pub const CONTENTS: [(Disk, &str); 2] = [(Disk::Base, "base"), (Disk::Delta, "delta")];

/// One of a container VM's own two disks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Disk {
    Base,
    Delta,
}

impl Disk {
    pub const ALL: [Disk; 2] = [Disk::Base, Disk::Delta];

    /// Of the device, for the monitor.
    pub fn device_id(self) -> &'static str {
        match self {
            Disk::Base => "base-disk",
            Disk::Delta => "delta-disk",
        }
    }

    /// Of what stands in for the disk's content where there is none.
    pub fn empty_node(self) -> &'static str {
        match self {
            Disk::Base => "no-base",
            Disk::Delta => "no-delta",
        }
    }

    /// What QEMU is to read and write, under this name. `kept` unless all of it may be lost with the host's
    /// power.
    pub fn content(self, node: &str, file: &Path, kept: bool) -> Value {
        let mut file = json!({ "driver": "file", "filename": path_text(file), "locking": "on" });
        match self {
            Disk::Base => {
                json!({ "driver": "raw", "node-name": node, "read-only": true, "file": file })
            }
            Disk::Delta => {
                file["discard"] = json!("unmap");
                if !kept {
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
    /// What is in this disk of its machine.
    pub fn content(&self, disk: Disk, node: &str) -> Value {
        match disk {
            Disk::Base => disk.content(node, &self.base, true),
            Disk::Delta => {
                // Of one that is removed when it ends nobody looks for anything after a loss of power.
                let mut content = disk.content(node, &self.delta, !self.spec.auto_remove);
                content["backing"] = blank(&delta::blank(&self.datastore, self.delta_size));
                content
            }
        }
    }
}

/// What a delta stands on. It is told, for a guest that broke out may have written any name into the delta's own
/// file, and QEMU would open that as root.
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
