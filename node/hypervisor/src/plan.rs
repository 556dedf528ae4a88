//! The parameters and deadlines for starting one VM.

use berth_model::container::{ContainerSpec, NetworkMode};
use berth_model::{Bytes, ContainerId, Epoch, Volume};
use serde::{Deserialize, Serialize};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// File in the run directory that receives the guest kernel's console output. It may be truncated
/// at any time.
pub const CONSOLE_FILE: &str = "console.log";

/// The parameters of a VM to be launched.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LaunchPlan {
    pub container: ContainerId,
    pub epoch: Epoch,
    pub vcpus: u64,
    /// Total memory of the VM.
    pub memory: Bytes,
    /// The CPU model, by its QEMU name.
    pub cpu_model: String,
    /// Root of the datastore that holds the delta disk.
    pub datastore: PathBuf,
    /// The image's file system, read-only and shared.
    pub base: PathBuf,
    pub delta: PathBuf,
    pub delta_size: Bytes,
    /// The file to which the container's output is appended: its log, or a buffer in front of it.
    pub log: PathBuf,
    pub run_directory: PathBuf,
    /// The network mode. Details of the attached networks are sent to the guest separately.
    pub network: NetworkMode,
    /// Kernel ids of the NUMA nodes to which the VM is bound. The VM is split evenly across these
    /// nodes.
    pub numa: Vec<u16>,
    /// The container's spec. `spec.demand` sets the VM's CPU and memory weights, and the simulated
    /// hypervisor derives the VM's behaviour from the spec.
    pub spec: Arc<ContainerSpec>,
    pub volumes: Vec<VolumeDisk>,
}

/// A volume's disk, for one run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeDisk {
    /// The volume, as described in the scheduler's order to start the VM.
    pub volume: Volume,
    pub directory: PathBuf,
    /// Whether the VM opens the disk for writing. Otherwise it opens the disk read-only, shared
    /// with other readers.
    pub writes: bool,
}

impl VolumeDisk {
    pub fn path(&self) -> PathBuf {
        self.directory.join(DISK_FILE)
    }
}

/// Returns the VM name for one run of a container. See [`LaunchPlan::name`].
pub fn machine_name(container: ContainerId, epoch: Epoch) -> String {
    format!("berth-{container}-{epoch}")
}

impl LaunchPlan {
    /// Returns the VM's name, which is unique among all VMs that ever run on a host.
    pub fn name(&self) -> String {
        machine_name(self.container, self.epoch)
    }

    /// Returns the MAC address of the VM's NIC. It is locally administered and stable across
    /// restarts.
    pub fn mac(&self) -> [u8; 6] {
        let id = self.container.as_bytes();
        [0x52, 0x54, 0x00, id[0], id[1], id[2]]
    }
}

/// Timeouts for starting and stopping a VM, and for declaring an unresponsive guest agent dead.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Deadlines {
    /// Timeout from the start of the hypervisor to the guest agent's first message.
    pub boot: Duration,
    /// Timeout from the guest agent's first message to the start of the container's process.
    pub setup: Duration,
    /// Timeout for each of two steps in stopping a VM: from SIGKILL until the container's process
    /// exits, and from that exit until the guest powers itself off.
    pub end: Duration,
    /// How long the guest agent may be unresponsive while the VM's vCPUs are running.
    pub silence: Duration,
}

impl Default for Deadlines {
    fn default() -> Self {
        Self {
            boot: Duration::from_secs(60),
            setup: Duration::from_secs(60),
            end: Duration::from_secs(10),
            silence: Duration::from_secs(120),
        }
    }
}

pub const DISK_FILE: &str = "volume.qcow2";
