//! Fleet state for pushed files: offline inspection of their volume, and conversion of a copy to a
//! live mount. See [`berth_model::files`].

use super::jobs::check_not_being_overwritten;
use super::shared::{server_demand, server_spec, set_link};
use crate::fleet::{ApplyContext, Fleet};
use berth_model::change::{Answer, Change};
use berth_model::files::FILES_VOLUME;
use berth_model::shared_volume::storage_links;
use berth_model::volume::Mount;
use berth_model::{
    ContainerId, ContainerSpec, EndpointId, FeatureLevel, Host, Rejection, RunOrder, VmState,
    Volume, VolumeId, VolumeMount,
};
use std::sync::Arc;

impl Fleet {
    /// Returns the volume that stores the endpoint's pushed files.
    pub fn files_volume(&self, endpoint: EndpointId) -> Option<&Volume> {
        self.volume_named(endpoint, FILES_VOLUME).filter(|volume| volume.is_shared())
    }

    /// Returns the run order for an inspection VM on `host` that attaches only the volume's disk.
    pub fn volume_inspection(&self, volume: &Volume, host: &Host) -> Option<RunOrder> {
        let spec = Arc::new(server_spec(volume, server_demand()));
        Some(RunOrder {
            name: volume.name.clone(),
            spec: self.with_found_volumes(volume.endpoint(), &spec),
            image_datastore: volume.datastore()?,
            cpu_model: self.cluster(host.cluster)?.cpu_model_on(&host.facts),
            numa: Vec::new(),
            endpoint: volume.endpoint(),
            ran: false,
        })
    }

    pub(in crate::fleet) fn inspect_volume(&mut self, at: ApplyContext, id: VolumeId) -> Answer {
        let volume = self.touchable_volume(at, id)?;
        let is_files = self.files_volume(volume.endpoint()).is_some_and(|files| files.id == id);
        if !(is_files || volume.is_shared() && self.feature_level >= FeatureLevel::CP_WHILE_STOPPED)
        {
            return Err(Rejection::NoSuchVolume(id));
        }
        check_not_being_overwritten(volume)?;
        self.check_restored(volume)?;
        if let Some((holder, _)) = self.volume_holders(id).next() {
            let (volume, holder) = (volume.name.clone(), holder.name.clone());
            return Err(Rejection::VolumeHeld { volume, holder });
        }
        self.open_volumes(at, &server_spec(volume, server_demand()));
        Ok(Change::VolumeChanged { volume: id })
    }

    pub(in crate::fleet) fn mount_files_live(
        &mut self,
        at: ApplyContext,
        id: ContainerId,
        sources: &[String],
    ) -> Answer {
        match self.touchable(at, id)?.state {
            VmState::Created | VmState::Exited { .. } => {}
            VmState::Removing { .. } => return Err(Rejection::BeingRemoved(id)),
            VmState::Pending { .. } => return Err(Rejection::NotPlaced(id)),
            VmState::Waiting { .. } | VmState::Starting { .. } | VmState::Running { .. } => {
                return Err(Rejection::AlreadyRunning(id));
            }
        }
        self.make_copies_live(at, id, sources)
    }

    /// After a container's delta disk was lost, converts the bind mounts that were copied onto that
    /// disk to live mounts, which a file server serves. No Docker client is connected that could
    /// request new copies.
    pub(in crate::fleet) fn replace_lost_copies(&mut self, at: ApplyContext, id: ContainerId) {
        let copies = self.container(id).into_iter().flat_map(|vm| vm.spec.file_copies());
        // Skip the time zone file: it may never have been pushed, and the container falls back to
        // UTC without it.
        let copies = copies.filter(|copy| !copy.is_time_zone());
        let sources: Vec<String> = copies.map(|copy| copy.source).collect();
        // Ignore a failure to convert the copied bind mounts to live mounts. The container's start
        // then fails with an error that names the missing copy.
        let _ = self.make_copies_live(at, id, &sources);
    }

    fn make_copies_live(
        &mut self,
        at: ApplyContext,
        id: ContainerId,
        sources: &[String],
    ) -> Answer {
        let vm = self.container(id).cloned().ok_or(Rejection::NoSuchContainer(id))?;
        let Some(volume) = self.files_volume(vm.endpoint()).map(|volume| volume.id) else {
            return Ok(Change::Nothing);
        };
        if !vm.spec.file_copies().any(|copy| sources.contains(&copy.source)) {
            return Ok(Change::Nothing);
        }
        let mounts = vm.spec.mounts().map(|mount| match mount {
            Mount::Copy(copy) if sources.contains(&copy.source) => {
                Mount::Volume(VolumeMount::of_pushed(volume, &copy.source, copy.path, true))
            }
            Mount::Copy(_)
            | Mount::Own(_)
            | Mount::Unknown(_)
            | Mount::Volume(_)
            | Mount::Device(_)
            | Mount::Secret(_)
            | Mount::Socket(_) => mount,
        });
        let volumes = mounts.map(|mount| mount.text()).collect();
        let mut spec = ContainerSpec { volumes, ..ContainerSpec::clone(&vm.spec) };
        match storage_links(&spec.volumes).remove(&volume) {
            Some(link) => set_link(&mut spec, volume, link),
            None => self.link_shared_volumes(at, vm.endpoint(), &mut spec)?,
        }
        self.replace_spec(at, id, spec);
        if let Some(changed) = self.container(id).cloned() {
            self.indexes.take_user(&vm);
            self.indexes.add_user(&changed);
        }
        Ok(Change::ContainerChanged { container: id })
    }
}
