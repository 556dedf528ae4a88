//! Copies files into a stopped container. The VM that is booted for the copy mounts neither the
//! container's shared volumes nor its tmpfs.
//!
//! The guest agent returns the archive entries that belong in a shared volume, and those entries
//! are then extracted into that volume. Compose writes inline configs and secrets in this way.

use super::guest_operations;
use crate::containers::files::{self, store};
use crate::streams::NodeStream;
use crate::{Context, OperationError, Target};
use berth_model::container::guest_operation::{
    FORWARDED_MAX, GuestOperation, OfflineAccess, OfflineMount,
};
use berth_model::files::StoreRequest;
use berth_model::volume::Mount;
use berth_model::{ContainerVm, VmState, VolumeMount, VolumeState};
use berth_scheduler::Fleet;
use bytes::Bytes;

pub const REPLY_MAX: usize = 2 * FORWARDED_MAX;

/// Where and how an archive is extracted.
pub struct Copy {
    pub path: String,
    /// Refuse to replace a directory with a file, or the reverse.
    pub keep_kinds: bool,
    /// The user that owns the new files, instead of the owners in the archive.
    pub owner: Option<String>,
}

impl Copy {
    /// Opens the node stream that receives the archive.
    pub(super) async fn open(
        &self,
        context: &Context,
        target: Target<'_>,
    ) -> Result<NodeStream, OperationError> {
        let Target { view, vm, .. } = target;
        let (path, keep_kinds, owner) = (self.path.clone(), self.keep_kinds, self.owner.clone());
        let mounts = offline_mounts(&view.fleet, vm);
        let operation = if mounts.iter().any(|mount| mount.access != OfflineAccess::Direct)
            && matches!(vm.state, VmState::Created | VmState::Exited { .. })
            && files::is_upgraded(&view.fleet)
        {
            GuestOperation::UnpackOffline { path, keep_kinds, owner, mounts }
        } else {
            GuestOperation::Unpack { path, keep_kinds, owner }
        };
        guest_operations::open(context, target, operation).await
    }

    /// Extracts into the container's shared volumes the archive entries that the guest agent
    /// returned in `reply`. The guest is not trusted, so the destination volumes come from the
    /// container's spec.
    pub(super) async fn forward(
        &self,
        context: &Context,
        Target { view, vm, .. }: Target<'_>,
        mut reply: Bytes,
    ) -> Result<(), OperationError> {
        for mount in vm.spec.mounts() {
            let Mount::Volume(mount) = mount else { continue };
            if !is_forwarded(&mount) || reply.is_empty() {
                continue;
            }
            let length = reply.first_chunk().map(|length| u32::from_le_bytes(*length) as usize);
            let length = length.filter(|length| 4 + length <= reply.len()).ok_or_else(|| {
                OperationError::internal("invalid response from the container VM")
            })?;
            let archive = reply.split_to(4 + length).split_off(4);
            if !archive.is_empty() {
                let volume = view.fleet.volume(mount.volume);
                let request = StoreRequest::Unpack {
                    subpath: mount.subpath,
                    is_files_volume: volume.is_some_and(berth_model::Volume::holds_pushed_files),
                    keep_kinds: self.keep_kinds,
                };
                store::change(&context.image_prefetcher(), mount.volume, request, archive).await?;
            }
        }
        Ok(())
    }
}

fn is_forwarded(mount: &VolumeMount) -> bool {
    mount.link.is_some() && !mount.read_only
}

fn offline_mounts(fleet: &Fleet, vm: &ContainerVm) -> Vec<OfflineMount> {
    let mounts = vm.spec.mounts().filter_map(|mount| match mount {
        Mount::Volume(mount) if is_forwarded(&mount) => {
            let is_planned =
                fleet.volume(mount.volume).is_some_and(|it| it.state == VolumeState::Planned);
            Some((mount.path, OfflineAccess::Forwarded { is_new: mount.copy && is_planned }))
        }
        Mount::Volume(mount) if mount.link.is_some() => Some((mount.path, OfflineAccess::ReadOnly)),
        Mount::Volume(mount) => Some((mount.path, OfflineAccess::Direct)),
        Mount::Copy(copy) => Some((copy.path, OfflineAccess::ReadOnly)),
        Mount::Secret(mount) => Some((mount.path, OfflineAccess::ReadOnly)),
        Mount::Socket(mount) => Some((mount.path, OfflineAccess::ReadOnly)),
        Mount::Own(_) | Mount::Unknown(_) | Mount::Device(_) => None,
    });
    let tmpfs =
        vm.spec.confinement().tmpfs.iter().map(|it| (it.path.clone(), OfflineAccess::Tmpfs));
    mounts.chain(tmpfs).map(|(path, access)| OfflineMount { path, access }).collect()
}
