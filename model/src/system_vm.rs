//! System VMs: the file servers and builders that berth starts for its users.
//!
//! A replica that streams a transfer or a build through a system VM renews a lease on it, with
//! `CommandBody::KeepInUse`. While the lease lasts, the VM is neither stopped as idle nor moved
//! automatically.

use crate::container::ContainerVm;
use crate::units::Timestamp;

/// Label of a system VM (a file server or builder) that holds the time until which the VM counts as
/// in use, in milliseconds since 1970.
pub const IN_USE_LABEL: &str = "berth.in-use-until";
pub const LEASE_MS: u64 = 15_000;
/// How long the drain of a host waits for a system VM that is in use for a file transfer or a
/// build.
pub const DRAIN_WAIT_MS: u64 = 600_000;

impl ContainerVm {
    pub fn is_system_vm(&self) -> bool {
        self.spec.is_file_server() || self.is_builder()
    }

    /// Whether this is a system VM with an unexpired lease for a transfer or a build.
    pub fn is_in_use(&self, now: Timestamp) -> bool {
        let until = self.spec.labels.get(IN_USE_LABEL).and_then(|text| text.parse().ok());
        until.is_some_and(|until| now < Timestamp(until)) && self.is_system_vm()
    }
}
