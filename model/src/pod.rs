//! Pods: privileged container VMs that run a Docker Engine.
//!
//! The cell stores no record of a pod. The client marks the container VM with Docker labels.

use crate::container::ContainerVm;

/// Docker label of a pod that holds the name of its container VM.
pub const POD_LABEL: &str = "berth-pod";
/// Docker label of a pod that holds the name of its Compose project.
pub const PROJECT_LABEL: &str = "berth-pod.project";
/// Docker label of a pod that holds the directory of its Compose project, on the client's machine.
pub const DIRECTORY_LABEL: &str = "berth-pod.directory";

/// The socket in a pod at which its engine answers once the pod has restarted its containers.
pub const ENGINE_SOCKET: &str = "/run/berth-engine.sock";

impl ContainerVm {
    /// Whether this VM is privileged and has its own name in [`POD_LABEL`]. The label alone is not
    /// enough, because a container also inherits it from an image that was committed from a pod.
    pub fn is_pod(&self) -> bool {
        self.spec.labels.get(POD_LABEL) == Some(&self.name) && self.is_privileged()
    }
}

impl crate::Volume {
    /// Whether the volume holds the data of a pod, which may have been removed.
    pub fn is_of_pod(&self) -> bool {
        [POD_LABEL, PROJECT_LABEL].iter().any(|label| {
            self.meta.labels.contains_key(*label) || self.creation().labels.contains_key(*label)
        })
    }
}
