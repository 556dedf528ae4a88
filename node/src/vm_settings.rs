//! The settings of one run. The node saves them in `<run>/<id>/<epoch>/settings.json` before it
//! starts the VM. The keeper and a restarted node read them from there.

use berth_model::{ContainerId, Epoch, RunOrder};
use berth_node_base::json_file::JsonFormat;
use berth_node_hypervisor::{LaunchPlan, VolumeDisk};
use serde::{Deserialize, Serialize};
use std::io;
use std::path::{Path, PathBuf};

/// Format version of all JSON files that describe a run, such as its settings and its exit record.
pub(crate) const FORMAT: JsonFormat = JsonFormat(2);
const SETTINGS_FILE: &str = "settings.json";

/// One run of a container VM on this host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VmSettings {
    pub container: ContainerId,
    pub epoch: Epoch,
    pub order: RunOrder,
    /// The container's directory on its datastore: `<datastore>/containers/<id>`.
    pub directory: PathBuf,
    /// Set only for an inspection VM, which gives access to a stopped container's files without
    /// running its process. Holds that container's directory. `directory` is then the inspection's
    /// own directory.
    #[serde(default)]
    pub visits: Option<PathBuf>,
    /// The image's base disk, on any datastore that the host reaches.
    pub base: PathBuf,
    /// The run's directory on this host: `<run>/<id>/<epoch>`.
    pub run_directory: PathBuf,
    #[serde(default)]
    pub volumes: Vec<VolumeDisk>,
}

impl VmSettings {
    /// Builds the launch plan for the hypervisor.
    pub fn plan(&self) -> LaunchPlan {
        let spec = &self.order.spec;
        // Find the datastore's root from the container's directory, which is
        // `<datastore>/containers/<id>`.
        let home = self.visits.as_ref().unwrap_or(&self.directory);
        let datastore = home.parent().and_then(|path| path.parent());
        LaunchPlan {
            container: self.container,
            epoch: self.epoch,
            vcpus: spec.demand.vcpus(),
            memory: spec.demand.memory_class(),
            cpu_model: self.order.cpu_model.clone(),
            datastore: datastore.unwrap_or(home).to_owned(),
            base: self.base.clone(),
            delta: home.join("delta.qcow2"),
            delta_size: spec.demand.disk,
            log: crate::output::log_path(&self.directory, self.epoch),
            run_directory: self.run_directory.clone(),
            network: spec.network.kind(),
            numa: self.order.numa.clone(),
            spec: spec.clone(),
            volumes: self.volumes.clone(),
        }
    }
}

/// The base disk of a VM without an image, in its run directory. [`save_settings`] writes it.
pub(crate) const EMPTY_BASE: &str = "empty.squashfs";

pub(crate) fn settings_path(run_directory: &Path) -> PathBuf {
    run_directory.join(SETTINGS_FILE)
}

/// Reads a run's settings. Returns `None` if they have not been saved yet. Blocks.
pub(crate) fn read_settings(run_directory: &Path) -> io::Result<Option<VmSettings>> {
    FORMAT.read(&settings_path(run_directory))
}

pub(crate) fn save_settings(settings: &VmSettings) -> io::Result<()> {
    std::fs::create_dir_all(&settings.run_directory)?;
    std::fs::create_dir_all(&settings.directory)?;
    if settings.order.spec.is_file_server() && !settings.base.exists() {
        berth_node_squashfs::write_bare(&settings.base, &[])?;
    }
    if let Some(home) = &settings.visits {
        std::fs::create_dir_all(home)?;
    }
    FORMAT.write(&settings.run_directory.join(SETTINGS_FILE), settings, false)
}
