//! The operator's QEMU configuration for a host.

use super::super::{Deadlines, LaunchError};
use super::clones::ClonesOptions;
use super::command_line::UserNetwork;
use super::confinement::Confiner;
use super::delta;
use super::jail::Jail;
use berth_model::Bytes;
use berth_node_base::syslog::SyslogOptions;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The operator's QEMU settings for a host.
#[derive(Clone, Debug)]
pub struct QemuOptions {
    pub program: PathBuf,
    pub image_tool: PathBuf,
    /// Path of `qemu-storage-daemon`.
    pub storage_daemon: PathBuf,
    /// Path of `mkfs.ext4`.
    pub format_tool: PathBuf,
    /// Directory with `vmlinuz`, `initramfs.img` and `modules/`.
    pub assets: PathBuf,
    /// Directory for local state, such as the cached result of the KVM probe.
    pub state_directory: PathBuf,
    pub accelerator: AcceleratorChoice,
    pub user_network: UserNetwork,
    /// Whether a VM's NIC is backed by a tap device, whose frames the host kernel forwards, instead
    /// of by a socket to berth's switch process.
    pub taps: bool,
    pub deadlines: Deadlines,
    /// Maximum size of the output log of one run.
    pub log_limit: Bytes,
    /// Maximum size of one run's output that is not on its datastore yet.
    pub output_buffer_limit: Bytes,
    pub syslog: SyslogOptions,
    pub confiner: Confiner,
    pub clones: ClonesOptions,
    /// Lets a root node run QEMU even if it cannot set up the full jail.
    pub allow_unconfined: bool,
}

impl QemuOptions {
    /// Returns the default options for a host with the guest kernel in `assets`.
    pub fn new(assets: PathBuf, state_directory: PathBuf) -> Self {
        let clones = ClonesOptions {
            templates: state_directory.join("templates"),
            spares: state_directory.join("run/spares"),
            limits: None,
            usual: None,
            metrics: berth_metrics::clones::CloneMetrics::default(),
        };
        Self {
            program: "qemu-system-x86_64".into(),
            image_tool: "qemu-img".into(),
            storage_daemon: "qemu-storage-daemon".into(),
            format_tool: "mkfs.ext4".into(),
            assets,
            state_directory,
            accelerator: AcceleratorChoice::Probe,
            user_network: UserNetwork::Open,
            taps: false,
            deadlines: Deadlines::default(),
            log_limit: Bytes::gib(1),
            output_buffer_limit: Bytes::mib(32),
            syslog: SyslogOptions::default(),
            confiner: Confiner::without_groups(),
            clones,
            allow_unconfined: false,
        }
    }
}

impl QemuOptions {
    pub(super) fn jail(&self, version: &str) -> Result<Jail, LaunchError> {
        let jail = Jail::build(self.run_directory(), version, self.taps, self.allow_unconfined);
        jail.map_err(LaunchError::Unconfined)
    }

    /// Timeout for a newly started QEMU to respond on its monitor.
    pub(super) fn monitor_timeout(&self) -> Duration {
        super::MONITOR_CONNECT_TIMEOUT.max(self.deadlines.boot / 6)
    }

    /// Returns the parent of all run directories, which also holds the spares and the jail.
    pub(super) fn run_directory(&self) -> &Path {
        self.clones.spares.parent().unwrap_or(&self.state_directory)
    }

    pub(super) fn disk_tools(&self) -> delta::DiskTools {
        delta::DiskTools {
            image_tool: self.image_tool.clone(),
            format_tool: self.format_tool.clone(),
            scratch: self.state_directory.clone(),
        }
    }
}

/// How the accelerator is chosen.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum AcceleratorChoice {
    /// Boots a test guest under KVM, and falls back to TCG if the guest does not start in time.
    #[default]
    Probe,
    Kvm,
    Tcg,
}
