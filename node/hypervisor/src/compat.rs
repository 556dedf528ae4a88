//! Released names that berth itself does not use.

use crate::qemu::command_line::{NetworkBackend, UserNetwork, VmNetdev};
use crate::qemu::confinement::cgroups::Cgroup;
use crate::qemu::confinement::entitlement::MemoryClaim;
use crate::qemu::confinement::{Cgroups, CgroupsError, Confiner, NumaBinding, ProcessConfinement};
use crate::qemu::jail::Jail;
use crate::qemu::nic_socket::NicSockets;
use crate::qemu::process::QemuProcess;
use crate::qemu::qmp::{Monitor, QmpCommand};
use crate::{LaunchError, MonitorError};
use berth_model::Shares;
use rustix::thread::UnshareFlags;
use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::time::Duration;

#[doc(hidden)]
impl Cgroup {
    pub fn doors(&self) -> Result<Vec<File>, CgroupsError> {
        self.open_procs_files()
    }
}

#[doc(hidden)]
impl Cgroups {
    pub fn weigh(&self, name: &str, shares: Shares) -> Option<MemoryClaim> {
        self.set_shares(name, shares)
    }

    pub fn deals_memory(&self) -> bool {
        self.enforces_memory_entitlements()
    }
}

#[doc(hidden)]
impl Confiner {
    pub async fn weigh(&self, run_directory: &Path, name: &str, shares: Shares) {
        self.set_shares(run_directory, name, shares).await
    }

    pub fn weighs(&self) -> bool {
        self.supports_weights()
    }
}

#[doc(hidden)]
impl NumaBinding {
    pub async fn hold(&self, monitor: &Monitor, vcpus: u64) -> Result<(), LaunchError> {
        self.pin_vcpus(monitor, vcpus).await
    }
}

#[doc(hidden)]
impl Jail {
    pub fn apart(&self, user_network: UserNetwork, uplink: NetworkBackend) -> Option<UnshareFlags> {
        self.namespaces_to_unshare(user_network, uplink)
    }

    pub fn entrance(
        &self,
        user_network: UserNetwork,
        uplink: NetworkBackend,
        rest: ProcessConfinement,
    ) -> ProcessConfinement {
        self.confinement(user_network, uplink, rest)
    }
}

#[doc(hidden)]
impl NicSockets {
    pub fn wire(
        &self,
        uplink: NetworkBackend,
        run_directory: &Path,
    ) -> Result<(VmNetdev, Vec<OwnedFd>), LaunchError> {
        self.netdev(uplink, run_directory)
    }
}

#[doc(hidden)]
impl QemuProcess {
    pub fn matter(&self) -> io::Result<()> {
        self.restore_oom_score()
    }

    pub fn give_way(&self) {
        self.raise_oom_score()
    }
}

#[doc(hidden)]
impl Monitor {
    pub async fn migration_is(&self, wanted: &str, limit: Duration) -> Result<(), MonitorError> {
        self.wait_for_migration_status(wanted, limit).await
    }

    pub async fn moved(&self, limit: Duration) -> Result<(), MonitorError> {
        self.wait_for_migration(limit).await
    }

    pub async fn give(&self, node: &str, file: impl Into<OwnedFd>) -> Result<String, MonitorError> {
        self.pass_file(node, file).await
    }
}

#[doc(hidden)]
impl QmpCommand {
    pub fn meant_for(self, node: &str) -> QmpCommand {
        self.for_block_node(node)
    }

    pub fn lend(name: &str, socket: impl Into<OwnedFd>) -> QmpCommand {
        Self::getfd(name, socket)
    }

    pub fn give(number: u32, file: impl Into<OwnedFd>) -> QmpCommand {
        Self::add_fd(number, file)
    }
}
