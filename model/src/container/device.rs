//! Devices of the guest kernel that a container may use: `--device` and `--device-cgroup-rule`.

use super::{ContainerSpec, ContainerVm};
use crate::extension::Setting;
use crate::volume::Mount;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// Label of hosts whose nodes support feature level 4, which includes devices and volume subpaths.
/// The value is [`crate::volume::KNOWN`].
pub const DEVICES_LABEL: &str = "berth.devices";

/// A device access rule, with an optional path at which to create a device node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Device {
    pub kind: DeviceKind,
    /// The device's major number. `None` matches every major number.
    pub major: Option<u32>,
    pub minor: Option<u32>,
    /// A bit set of [`Self::MKNOD`], [`Self::READ`] and [`Self::WRITE`].
    pub access: u8,
    /// Path of the device node in the container. Empty for a rule without a node.
    pub path: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum DeviceKind {
    All,
    Block,
    Character,
}

impl Device {
    /// The access bits match the kernel's `BPF_DEVCG_ACC_*` values.
    pub const MKNOD: u8 = 1;
    pub const READ: u8 = 2;
    pub const WRITE: u8 = 4;
    pub const FULL_ACCESS: u8 = Self::MKNOD | Self::READ | Self::WRITE;

    /// Returns the special device rule that marks a container as privileged. Such a container has
    /// all devices, and can write `/sys` and its cgroup.
    pub fn privileged() -> Device {
        let (kind, access) = (DeviceKind::All, Device::FULL_ACCESS);
        Device { kind, major: None, minor: None, access, path: "/dev".to_owned() }
    }
}

fn is_privileged_entry(text: &str) -> bool {
    Mount::read(text) == Mount::Device(Device::privileged())
}

impl ContainerSpec {
    /// Appends the device entry that marks a container as privileged, unless the spec has it. Nodes
    /// and guests read this entry at every feature level.
    pub fn add_privileged_entry(&mut self) {
        if !self.has_privileged_entry() {
            self.volumes.push(Mount::Device(Device::privileged()).text());
        }
    }

    fn has_privileged_entry(&self) -> bool {
        self.volumes.iter().any(|text| is_privileged_entry(text))
    }
}

impl ContainerVm {
    /// Whether the container was created with `--privileged`, at any feature level.
    pub fn is_privileged(&self) -> bool {
        self.extension.privileged() || self.spec.has_privileged_entry()
    }

    /// Replaces the device entry of a privileged container with [`Setting::Privileged`].
    pub fn convert_privileged_entry(&mut self) {
        if self.spec.has_privileged_entry() {
            Arc::make_mut(&mut self.spec).volumes.retain(|text| !is_privileged_entry(text));
            self.extension.set(Setting::Privileged);
        }
    }
}
