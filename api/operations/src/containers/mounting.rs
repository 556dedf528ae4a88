//! Resolves the mounts of a new container: named volumes, anonymous volumes, and directories of its
//! delta disk.
//!
//! ```text
//!  precedence per path: -v, --mount ─► --volumes-from ─► declared by the client ─► declared by the image
//!  missing named volumes ─┬─► place::choose, all at once ─► CreateVolume each ─► CreateContainer
//!  anonymous volumes ─────┘
//! ```
//!
//! Guarantees: if the create fails, the anonymous volumes created for it are removed. Named volumes
//! remain, as with Docker Engine.

use crate::cluster;
use crate::containers::files::binds;
use crate::volumes::create::{self, PlannedVolume};
use crate::volumes::{place, remove_unused};
use crate::{Context, OperationError, View};
use berth_docker_notation::container::{devices, secret_labels};
use berth_docker_notation::volume::mounts::{self, VolumeMountRequest};
use berth_docker_notation::volume::{VolumeSettings, bind, check_driver};
use berth_docker_notation::{Invalid, POD_ADVICE};
use berth_model::command::Principal;
use berth_model::container::NetworkMode;
use berth_model::container::definition::ContainerDefinition;
use berth_model::recovery::Hold;
use berth_model::secret::{SecretKind, SecretMount};
use berth_model::shared_volume::has_shared_option;
use berth_model::volume::{DEFAULT_STORE, Mount, StorePlace};
use berth_model::{
    ClusterId, ContainerSpec, ContainerVm, Demand, FeatureLevel, Image, Rejection, Volume,
    VolumeId, VolumeMount, VolumePlace,
};
use berth_model::{Command, Record, RequestId};
use berth_scheduler::Fleet;
use berth_scheduler_core::placement::relocation;
use std::collections::{BTreeMap, BTreeSet};

/// Where the volumes that an image declares are stored, if the client mounts nothing there.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ImageVolumes {
    /// In anonymous volumes, if the endpoint has a default volume store.
    #[default]
    Anonymous,
    OnDeltaDisk,
}

/// The mounts of a new container, and the volumes to create or grow for it.
#[derive(Default)]
pub struct MountPlan {
    /// The mounts, keyed by container path.
    mounts: BTreeMap<String, Mount>,
    devices: Vec<Mount>,
    /// Mounted volumes that must still be created.
    new: Vec<PlannedVolume>,
    /// Mounted volumes that exist but must still be resized or shared.
    growing: Vec<(Volume, VolumeSettings)>,
    /// Anonymous volumes that were created for this container.
    anonymous: Vec<VolumeId>,
}

impl MountPlan {
    /// Warns that a new, empty volume may have a namesake that a restored cell has not found yet.
    pub(super) fn restore_warning(&self, view: &View) -> Option<String> {
        let name = self.new.iter().find_map(|it| it.settings.name.as_ref())?;
        view.fleet.lineage().filter(|it| it.is_recovered)?;
        let has_unknown = |id| {
            view.fleet.needs_scan(id)
                || matches!(view.fleet.hold_on(&Record::Datastore(id)), Some(Hold::Unknown(it)) if !it.volumes.is_empty())
        };
        let is_orphan = view.fleet.volume_named(berth_model::EndpointId::SYSTEM, name).is_some();
        view.fleet.datastores().find(|it| is_orphan || has_unknown(it.id))?;
        Some(format!(
            "volume {name} is new and empty; if it existed before the cell was restored, an operator \
             can find its data with `berth status`"
        ))
    }

    pub(crate) async fn resolve(
        context: &Context,
        view: &View,
        definition: &ContainerDefinition,
        image: &Image,
        image_volumes: ImageVolumes,
    ) -> Result<MountPlan, OperationError> {
        let requested = mounts::resolve(definition.storage.clone())?;
        let mounts = binds::resolve(context, view, &requested.binds).await?;
        let mut planned = MountPlan { mounts, ..MountPlan::default() };
        planned
            .mounts
            .extend(requested.sockets.into_iter().map(|it| (it.path.clone(), Mount::Socket(it))));
        for (path, mount_request) in requested.volumes {
            let found = create::find(view, &mount_request.volume)?;
            match bind::of(found.map_or(&mount_request.volume.options, |found| &found.options)) {
                Some(directory) => {
                    let mount =
                        binds::resolve_alias(context, view, &path, directory, &mount_request)
                            .await?;
                    if found.is_none() && mount.alias.is_some() {
                        planned.mount(context, view, path.clone(), mount_request)?;
                    }
                    planned.mounts.insert(path, Mount::Volume(mount));
                }
                None => planned.mount(context, view, path, mount_request)?,
            }
        }
        // As in Docker Engine, if several `--volumes-from` containers mount the same path, the last
        // container wins.
        for (name, read_only) in requested.from.iter().rev() {
            planned.share(
                &view.fleet,
                view.container(name)?,
                name,
                *read_only,
                &requested.memory,
            )?;
        }
        let knows_volumes = view.fleet.feature_level() >= FeatureLevel::VOLUMES;
        let has_store =
            image_volumes == ImageVolumes::Anonymous && create::any_default_store(view).is_some();
        let driver = definition.storage.driver.as_deref();
        let by_client = requested.declared.into_iter().map(|path| (path, knows_volumes));
        let by_image = image.config.volumes.iter().map(|path| (mounts::clean(path), has_store));
        for (path, in_store) in by_client.chain(by_image) {
            if path == "/" || requested.memory.contains(&path) || planned.mounts.contains_key(&path)
            {
                continue;
            }
            check_driver(driver)?;
            if in_store {
                planned.mount(context, view, path, VolumeMountRequest::default())?;
            } else {
                planned.mounts.insert(path.clone(), Mount::Own(path));
            }
        }
        let devices = devices::resolve(&definition.confinement)?;
        planned.devices = devices.into_iter().map(Mount::Device).collect();
        if view.fleet.feature_level() < FeatureLevel::DEVICES_AND_SUBPATHS
            && (definition.confinement.privileged || planned.all().any(Mount::is_device_or_subpath))
        {
            let text = "devices and volume-subpath need all schedulers to run this release; \
                        finish the upgrade";
            return Err(Invalid::NotYet(text.to_owned()).into());
        }
        Ok(planned)
    }

    fn mount(
        &mut self,
        context: &Context,
        view: &View,
        path: String,
        mount_request: VolumeMountRequest,
    ) -> Result<(), OperationError> {
        let VolumeMountRequest { volume, read_only, copy, subpath } = mount_request;
        let found = create::find(view, &volume)?;
        let shares = has_shared_option(&volume.options);
        if let Some(found) =
            found.filter(|it| volume.resizes(it).is_some() || shares && !it.is_shared())
        {
            self.growing.push((found.clone(), volume.clone()));
        }
        // If the container mounts the same new volume at two paths, reuse the volume that was
        // planned for the first path.
        let same = self.new.iter().find(|new| Some(&new.name) == volume.name.as_ref());
        let differs = |mount_request: &VolumeSettings| {
            mount_request.options != volume.options || mount_request.capacity != volume.capacity
        };
        if let Some(new) = same.filter(|new| differs(&new.settings)) {
            return Err(OperationError::bad(format!(
                "volume {} is mounted at two paths with different options; use the same options \
                 for both",
                new.name
            )));
        }
        let keep = found.is_some_and(|found| found.anonymous);
        // An earlier attempt of this request may have created the volume.
        let earlier = || view.fleet.volume(create::new_id(context, Some(&path))).map(|it| it.id);
        let id = match found.map(|found| found.id).or(same.map(|new| new.id)).or_else(earlier) {
            Some(id) => id,
            None => {
                let new = PlannedVolume::plan(context, view, volume, Some(&path))?;
                let id = new.id;
                self.new.push(new);
                id
            }
        };
        let mount = VolumeMount {
            alias: None,
            volume: id,
            path: path.clone(),
            read_only,
            copy,
            keep,
            link: None,
            subpath,
            found: None,
        };
        self.mounts.insert(path, Mount::Volume(mount));
        Ok(())
    }

    /// Adds the secrets and configs that a container's labels name.
    pub fn mount_labelled_secrets(
        &mut self,
        view: &View,
        labels: &BTreeMap<String, String>,
    ) -> Result<(), OperationError> {
        let mut secrets = Vec::new();
        for kind in [SecretKind::Secret, SecretKind::Config] {
            let label = labels.get(kind.mount_label()).map_or("", String::as_str);
            for entry in secret_labels::parse(kind, label)? {
                let secret_labels::Entry { name, path, uid, gid, mode } = entry;
                let Some(found) = view.fleet.secret_named(view.endpoint, kind, &name) else {
                    return Err(Rejection::NoSuchSecret { kind: kind.name_kind(), name }.into());
                };
                secrets.push(SecretMount { secret: found.id, path, uid, gid, mode });
            }
        }
        self.mount_secrets(view, &secrets)
    }

    /// Adds the files of secrets and configs, at paths that must be free.
    pub fn mount_secrets(
        &mut self,
        view: &View,
        secrets: &[SecretMount],
    ) -> Result<(), OperationError> {
        if secrets.is_empty() {
            return Ok(());
        }
        for secret in secrets {
            let path = mounts::clean(&secret.path);
            if path == "/" || path.contains('\0') || self.mounts.contains_key(&path) {
                return Err(OperationError::bad(format!(
                    "cannot mount a secret or config at {path:?}: the path is invalid or has \
                     another mount; choose another target"
                )));
            }
            self.mounts.insert(path.clone(), Mount::Secret(SecretMount { path, ..secret.clone() }));
        }
        let all: Vec<SecretMount> = SecretMount::among(&self.texts()).collect();
        Ok(view.fleet.check_secret_mounts(view.endpoint, &all)?)
    }

    /// Implements `--volumes-from`: adds another container's mounts at paths that are still free.
    fn share(
        &mut self,
        fleet: &Fleet,
        other: &ContainerVm,
        name: &str,
        read_only: bool,
        tmpfs_paths: &BTreeSet<String>,
    ) -> Result<(), OperationError> {
        for mount in other.spec.mounts() {
            if tmpfs_paths.contains(mount.path()) || self.mounts.contains_key(mount.path()) {
                continue;
            }
            let mount = match mount {
                Mount::Volume(mount) => mount,
                Mount::Device(_) | Mount::Secret(_) => continue,
                Mount::Copy(_) | Mount::Socket(_) => {
                    self.mounts.insert(mount.path().to_owned(), mount);
                    continue;
                }
                Mount::Unknown(_) => {
                    let text = format!("container {name} has a mount that cannot be read");
                    return Err(OperationError::conflict(text));
                }
                Mount::Own(path) => {
                    return Err(OperationError::bad(format!(
                        "container {name} stores {path} in its delta disk, which other containers \
                         cannot mount; use a named volume, or {POD_ADVICE}"
                    )));
                }
            };
            let read_only = read_only || mount.read_only;
            let volume = fleet.volume(mount.volume);
            let keep = volume.is_some_and(|it| it.anonymous && !other.spec.removes(it));
            let mount = VolumeMount { read_only, copy: false, keep, link: None, ..mount };
            self.mounts.insert(mount.path.clone(), Mount::Volume(mount));
        }
        Ok(())
    }

    /// Returns the cluster to pin the container to: the cluster named by the labels of the
    /// container or of its new volumes. Otherwise, with `uses_default`, returns the endpoint's default
    /// cluster, unless a volume ties the container to another cluster.
    pub fn cluster(
        &self,
        view: &View,
        labels: &BTreeMap<String, String>,
        uses_default: bool,
    ) -> Result<Option<ClusterId>, OperationError> {
        let fleet = &view.fleet;
        let own = cluster::of_labels(fleet, view.endpoint, labels)?;
        let mut named = own.into_iter().chain(self.new.iter().filter_map(|new| new.cluster));
        if let Some(first) = named.next() {
            let text = "the container and its new volumes name different clusters in berth.cluster; use one";
            return if named.all(|other| other == first) {
                Ok(Some(first))
            } else {
                Err(OperationError::bad(text))
            };
        }
        let Some(default) = cluster::default_of(fleet, view.endpoint).filter(|_| uses_default)
        else {
            return Ok(None);
        };
        let existing = self.mounts.values().filter_map(|mount| match mount {
            // Ignore shared volumes: they are reachable from every cluster, so they do not tie the
            // container to a cluster.
            Mount::Volume(mount) => fleet.volume(mount.volume).filter(|it| !it.is_shared()),
            Mount::Own(_)
            | Mount::Unknown(_)
            | Mount::Device(_)
            | Mount::Copy(_)
            | Mount::Secret(_)
            | Mount::Socket(_) => None,
        });
        let fixed = existing.filter(|volume| !relocation::is_movable(fleet, volume));
        let is_reached = |datastore| fleet.clusters_at(datastore).any(|id| id == default);
        let mut chosen = self.new.iter().filter(|new| new.settings.store() != DEFAULT_STORE);
        let fits = fixed.filter_map(Volume::datastore).all(is_reached)
            && chosen.all(|new| place::serves(fleet, &new.store, default));
        Ok(fits.then_some(default))
    }

    pub fn has_anonymous_volumes(&self) -> bool {
        self.new.iter().any(|new| new.own)
    }

    /// Returns the mounts encoded for `ContainerSpec::volumes`.
    pub fn texts(&self) -> Vec<String> {
        self.all().map(Mount::text).collect()
    }

    pub(super) fn all(&self) -> impl Iterator<Item = &Mount> {
        self.mounts.values().chain(&self.devices)
    }

    /// Creates the missing volumes in locations that a container with `spec` can reach, and resizes
    /// or shares existing volumes as requested.
    pub async fn create_volumes(
        &mut self,
        context: &Context,
        view: &View,
        spec: &ContainerSpec,
    ) -> Result<(), OperationError> {
        let demand = place::demand(&view.fleet, spec);
        if let Some(moves) = relocation::for_create(&view.fleet, view.endpoint, spec, &demand) {
            context.image_prefetcher().commit_relocation(view.endpoint, moves).await;
        }
        let view = &View { fleet: context.newest(), ..*view };
        let places = self.places(context, view, spec)?;
        for (volume, settings) in &self.growing {
            create::reuse(context, volume, settings).await?;
        }
        for (new, place) in std::mem::take(&mut self.new).into_iter().zip(places) {
            let (planned, is_anonymous) = (new.id, new.own);
            let created_id = new.commit(context, view.endpoint, place).await?;
            if is_anonymous {
                self.anonymous.push(created_id);
            }
            self.replace_volume(planned, created_id);
        }
        Ok(())
    }

    /// Checks that the missing volumes could be created, except `freed` anonymous ones that replace others.
    pub(crate) fn try_volumes(
        &mut self,
        context: &Context,
        view: &View,
        spec: &ContainerSpec,
        freed: usize,
    ) -> Result<(), OperationError> {
        self.new.extract_if(.., |it| it.own).take(freed).for_each(drop);
        if self.new.is_empty() {
            return Ok(());
        }
        let (places, mut fleet) = (self.places(context, view, spec)?, Fleet::clone(&view.fleet));
        for (new, place) in self.new.iter().zip(places) {
            let command = Command::new(
                Principal::Local,
                view.endpoint,
                RequestId::from_bytes([0; 16]),
                new.command(place),
            );
            fleet.apply(fleet.index() + 1, fleet.time(), command)?;
        }
        Ok(())
    }

    /// Chooses a location for each new volume.
    fn places(
        &mut self,
        context: &Context,
        view: &View,
        spec: &ContainerSpec,
    ) -> Result<Vec<VolumePlace>, OperationError> {
        let (scheduler, fleet) = (&context.operations.scheduler, &view.fleet);
        let mounted = spec.mounted();
        let existing: Vec<&Volume> = mounted.keys().filter_map(|id| fleet.volume(*id)).collect();
        self.check(&existing, has_external_access(fleet, &spec.network))?;
        // A host that reaches the volumes must also reach the container's networks.
        let (mut demand, labels) = (fleet.demand_with_networks(spec), &spec.labels);
        place::choose_stores(scheduler, view, &mut demand, labels, &existing, &mut self.new)?;
        let disks = self.new.iter().map(|new| (new.name.as_str(), &new.store, new.size));
        let disks: Vec<_> = disks.collect();
        place::choose(scheduler, fleet, view.endpoint, &demand, labels, &existing, &disks).map_err(
            |explanation| {
                let location_hint = place::location_hint(fleet, spec);
                OperationError::no_room("take the container", &explanation, &location_hint)
            },
        )
    }

    /// Rejects a container that mounts more disk volumes than a VM supports, or that mounts an NFS
    /// volume but has no external network access.
    fn check(&self, existing: &[&Volume], reaches_out: bool) -> Result<(), OperationError> {
        let found = existing.iter().map(|volume| (&volume.name, volume.datastore().is_some()));
        let new = self.new.iter().map(|new| {
            let is_disk = !matches!(new.store.place, StorePlace::Nfs(_));
            (&new.name, is_disk)
        });
        let (disks, nfs): (Vec<_>, Vec<_>) = found.chain(new).partition(|(_, is_disk)| *is_disk);
        if disks.len() > Demand::DISKS_MAX {
            return Err(OperationError::bad(format!(
                "a container VM can mount at most {} disk volumes",
                Demand::DISKS_MAX
            )));
        }
        match nfs.first() {
            Some((name, _)) if !reaches_out => Err(OperationError::bad(format!(
                "volume {name} is on NFS, which the container accesses over its network; connect \
                 the container to a network that is not internal"
            ))),
            Some(_) | None => Ok(()),
        }
    }

    /// Replaces the ID `planned` with `created_id` in the container's mounts. The IDs differ if a
    /// concurrent request created a volume with the same name first.
    fn replace_volume(&mut self, planned: VolumeId, created_id: VolumeId) {
        for mount in self.mounts.values_mut() {
            if let Mount::Volume(mount) = mount
                && mount.volume == planned
            {
                mount.volume = created_id;
            }
        }
    }

    /// Removes the anonymous volumes that were created for a container whose creation failed.
    pub async fn roll_back(&self, context: &Context, view: &View) {
        for id in &self.anonymous {
            remove_unused(context, view, *id).await;
        }
    }
}

/// Whether a container with these networks can reach addresses outside those networks.
fn has_external_access(fleet: &Fleet, network: &NetworkMode) -> bool {
    match network {
        NetworkMode::None => false,
        NetworkMode::Egress => true,
        // A network that does not exist yet can only be `bridge`, which is not internal.
        NetworkMode::Attached(attached) => attached
            .nics
            .iter()
            .any(|nic| fleet.network(nic.network).is_none_or(|network| !network.internal)),
    }
}
