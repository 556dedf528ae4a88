//! Storage migration: disks that a migration copies because the target host cannot reach them,
//! or because a [`DiskMove`] names another datastore for them.
//!
//! Guarantees: during the migration, each disk is charged on both datastores. Afterwards the unused
//! copy is deleted, but only once the source or target node has reported the outcome. If the
//! outcome is unknown, both copies are kept. A delta disk is never copied to a datastore on which
//! an earlier delta disk of the same container VM awaits deletion.

use super::candidates::MigrationCandidate;
use super::offline::copies_disks;
use crate::fleet::admit::{AdmissionRequest, Delta, LoadBasis, invalid};
use crate::fleet::volume::mounts::datastores_of_vm;
use crate::fleet::{ApplyContext, Fleet};
use berth_model::migration::{Copies, MIRRORS_LABEL, MOVES_DISKS_LABEL};
use berth_model::mobility::{DiskMove, Migration, MigrationBlocker, MigrationMode};
use berth_model::stream::ImageTransferOrder;
use berth_model::{
    Bytes, ContainerId, ContainerVm, DatastoreId, Demand, DiskDemand, EndpointId, FeatureLevel,
    Host, HostId, JobState, PlacementRefusal, Rejection, Timestamp, Volume, VolumeId, VolumeJob,
    VolumePlace, VolumeWork,
};
use std::collections::BTreeMap;

/// The disks of one container VM that must be copied for one target host.
#[derive(Clone, Debug)]
pub(crate) struct DiskTransfer {
    /// The VM's demand for placing the disk copies. Each volume that must be copied appears with
    /// its full size and without a fixed datastore.
    demand: Demand,
    delta: bool,
    /// The volumes to copy, each with its index in `demand.disks`.
    volumes: Vec<(usize, VolumeId)>,
}

/// The destinations of a migration's disk copies, and the space that they need there.
#[derive(Debug, Default)]
pub(super) struct DiskTargets {
    pub copies: Copies,
    /// Space needed for the delta disk, or zero if it is not copied.
    pub disk: Bytes,
    /// Space needed for each volume, in the order of `copies.volumes`.
    pub disks: Vec<DiskDemand>,
}

impl Fleet {
    /// Checks that a disk move has something to move, and breaks no pin.
    pub(crate) fn check_disk_move(
        &self,
        vm: &ContainerVm,
        disks: DiskMove,
    ) -> Result<(), Rejection> {
        let to = self.datastore(disks.to).ok_or(Rejection::NoSuchDatastore(disks.to))?;
        let is_there = vm.datastore == Some(to.id)
            && (!disks.with_volumes || datastores_of_vm(vm).iter().all(|id| *id == to.id));
        let rule = if is_there {
            format!("the disks of {} are already on it", vm.name)
        } else if vm.spec.demand.datastore.is_some_and(|pinned| pinned != to.id) {
            format!("{} is pinned to another datastore; remove the pin with `berth unpin`", vm.name)
        } else {
            return Ok(());
        };
        Err(invalid("datastore", &to.name, &rule))
    }

    /// Returns `None` if no disk has to move, or if the source or the target cannot copy disks in this mode.
    pub(crate) fn disk_transfer(
        &self,
        host: &Host,
        one: &MigrationCandidate,
        mode: MigrationMode,
    ) -> Result<Option<DiskTransfer>, MigrationBlocker> {
        let copies = |host: &Host| match mode {
            MigrationMode::Live => host.facts.labels.contains_key(MIRRORS_LABEL),
            MigrationMode::Cold => {
                self.feature_level >= FeatureLevel::HOST_GROUPS && copies_disks(host)
            }
        };
        let is_unreachable = |id: &DatastoreId| !host.facts.datastores.contains_key(id);
        let is_possible = copies(host) && self.host(one.from).is_some_and(copies);
        let to = one.disk_move.map(|disks| disks.to);
        let is_capable = is_possible
            && (mode == MigrationMode::Cold || host.facts.labels.contains_key(MOVES_DISKS_LABEL));
        if to.is_some() && !is_capable && mode == MigrationMode::Cold {
            let why = format!(
                "{} or its source lacks the label berth.copies-disks; upgrade both hosts",
                host.facts.name
            );
            return Err(MigrationBlocker::DiskCannotMove { why });
        }
        if to.is_some() && !is_capable {
            return Err(MigrationBlocker::Unlike { host: host.facts.name.clone() });
        }
        if !is_possible || to.is_none() && !datastores_of_vm(&one.vm).iter().any(is_unreachable) {
            return Ok(None);
        }
        let volumes_to = one.disk_move.filter(|disks| disks.with_volumes).map(|disks| disks.to);
        let stays = |id, why: String| match is_unreachable(&id) {
            true => self.disk_stays(host, id, why),
            false => MigrationBlocker::DiskCannotMove { why },
        };
        let (mut demand, delta) =
            (one.demand.clone(), to.map_or(is_unreachable(&one.delta), |to| to != one.delta));
        if delta && demand.datastore.is_some() {
            let why =
                "the container is pinned to that datastore; remove the pin with `berth unpin`";
            return Err(stays(one.delta, why.to_owned()));
        }
        let source_is_clearing =
            mode == MigrationMode::Cold && self.has_leftover(one.from, one.vm.id);
        if delta && (source_is_clearing || self.awaits_clearing(host, one.vm.id)) {
            return Err(MigrationBlocker::Clearing { host: host.facts.name.clone() });
        }
        // `mounted()` lists the volumes in the same order as `demand.disks`, so the two can be
        // zipped.
        let mounted = one.vm.spec.mounted().into_iter().filter_map(|(id, writes)| {
            let volume = self.volume(id)?;
            Some((volume, volume.datastore()?, writes))
        });
        let mut volumes = Vec::new();
        for (position, (disk, (volume, home, writes))) in
            demand.disks.iter_mut().zip(mounted).enumerate()
        {
            if volumes_to.map_or(!is_unreachable(&home), |to| to == home) {
                continue;
            }
            let obstacle = match mode {
                MigrationMode::Live => self.mirror_obstacle(volume, writes),
                MigrationMode::Cold if volume.work().is_some() => {
                    return Err(MigrationBlocker::VolumeBusy { volume: volume.name.clone() });
                }
                MigrationMode::Cold => self.copy_obstacle(volume, host, one),
            };
            if let Some(why) = obstacle {
                return Err(stays(home, why));
            }
            let class = self.datastore(home).map(|home| home.class.clone());
            let class = class.filter(|class| !class.is_empty() && volumes_to.is_none());
            let labels: BTreeMap<_, _> =
                class.map(|class| ("class".to_owned(), class)).into_iter().collect();
            *disk =
                DiskDemand { size: volume.charge(), labels, datastore: volumes_to, ..disk.clone() };
            volumes.push((position, volume.id));
        }
        Ok(Some(DiskTransfer { demand, delta, volumes }))
    }

    pub(super) fn disk_stays(&self, host: &Host, id: DatastoreId, why: String) -> MigrationBlocker {
        let datastore = self.datastore(id).map_or_else(|| id.to_string(), |it| it.name.clone());
        MigrationBlocker::DiskStays { host: host.facts.name.clone(), datastore, why }
    }

    /// Like [`Self::admit_candidate`], but also requires space for the disk copies.
    pub(crate) fn admits_with_copies(
        &self,
        host: &Host,
        one: &MigrationCandidate,
        transfer: &DiskTransfer,
        load: LoadBasis,
    ) -> Result<(), PlacementRefusal> {
        if self.is_out_of_reach(host, one) {
            return Err(PlacementRefusal::OtherCluster);
        }
        self.admit(host, &AdmissionRequest { load, ..self.request_with_copies(one, transfer) })?;
        if self.has_safeguards() {
            self.place_copies(host, one, transfer)?;
        }
        Ok(())
    }

    /// Chooses datastores for the disks that a migration copies to the target host. That host must
    /// already have passed the placement filters for the migrating VM.
    pub(super) fn place_copies(
        &self,
        host: &Host,
        one: &MigrationCandidate,
        transfer: &DiskTransfer,
    ) -> Result<DiskTargets, PlacementRefusal> {
        let was_shared = |position: Option<usize>| {
            let source = position.map_or(Some(one.delta), |at| one.demand.disks[at].datastore);
            self.has_safeguards()
                && source.and_then(|id| self.datastore(id)).is_some_and(|it| it.hosts.len() > 1)
        };
        let (delta, places) =
            self.choose_disks_sharing(host, &self.request_with_copies(one, transfer), was_shared)?;
        let volumes = transfer.volumes.iter().map(|(position, id)| (*id, places[*position]));
        let disks = transfer.volumes.iter().map(|(at, _)| transfer.demand.disks[*at].clone());
        let image = self.image_for(host, one, delta.unwrap_or(one.delta));
        Ok(DiskTargets {
            copies: Copies { delta, volumes: volumes.collect(), image },
            disk: delta.map_or(Bytes::ZERO, |_| transfer.demand.disk),
            disks: disks.collect(),
        })
    }

    /// After a successful migration, switches the container VM to the copies of its disks, and
    /// schedules the original disks for deletion.
    pub(super) fn switch_to_copies(
        &mut self,
        at: ApplyContext,
        (id, source): (ContainerId, HostId),
        copies: &Copies,
    ) {
        let Some(vm) = self.containers.get(&id).cloned() else { return };
        if let (Some(new), Some(old)) = (copies.delta, vm.datastore) {
            self.change_container(at, id, |vm| vm.datastore = Some(new));
            self.put_leftover(at, source, id, Some(old));
        }
        for (id, new) in &copies.volumes {
            let Some(old) = self.volume(*id).and_then(Volume::datastore) else { continue };
            self.change_volume(at, *id, |volume| {
                if let VolumePlace::Disk { datastore, folder: _ } = &mut volume.place {
                    *datastore = *new;
                }
                start_cleanup_job(at, volume, old, JobState::Done { note: String::new() });
            });
            self.update_users_after_move(at, *id);
        }
        if let Some(image) = &copies.image {
            self.record_image_copy(at, image.endpoint, image.image, image.to);
        }
    }

    /// Schedules the target's disk copies for deletion, after a migration has failed and the VM has
    /// stayed on the source host.
    pub(super) fn drop_copies(&mut self, at: ApplyContext, migration: &Migration) {
        let Migration { container, to, copies, .. } = migration;
        if copies.delta.is_some() {
            self.put_leftover(at, *to, *container, copies.delta);
        }
        for (id, copy) in &copies.volumes {
            let why = format!("migration {} did not move it", migration.number.count);
            self.change_volume(at, *id, |volume| {
                start_cleanup_job(at, volume, *copy, JobState::Failed { why })
            });
        }
    }

    /// Builds the admission request for a migration with disk copies. The target need not have the
    /// image, because the migration transfers it.
    fn request_with_copies<'a>(
        &self,
        one: &'a MigrationCandidate,
        transfer: &'a DiskTransfer,
    ) -> AdmissionRequest<'a> {
        let request = AdmissionRequest::start(&transfer.demand, None, one.delta);
        let new = one.disk_move.map_or(Delta::Anywhere, |disks| Delta::New(disks.to));
        let delta = if transfer.delta { new } else { request.delta };
        AdmissionRequest {
            delta,
            origin: self.origin_of(one),
            ..request.by(EndpointId::SYSTEM, &one.matched)
        }
    }

    /// Returns the reason why a volume cannot be copied offline to `host`, with a remedy. Its other users
    /// must be stopped, and able to start afterwards: their other disks are reachable too, or are being
    /// drained.
    fn copy_obstacle(
        &self,
        volume: &Volume,
        host: &Host,
        one: &MigrationCandidate,
    ) -> Option<String> {
        let drained = self.host(one.from).filter(|source| {
            self.cluster(source.cluster).is_some_and(|cluster| cluster.drain.is_some())
        });
        let follows = |id: DatastoreId| {
            [Some(host), drained].iter().flatten().any(|it| it.facts.datastores.contains_key(&id))
                || self.datastore(id).is_some_and(|datastore| datastore.maintenance)
        };
        let mut others = self.direct_users(volume.id).filter(|other| other.id != one.vm.id);
        let why = others.find_map(|other| {
            let volumes = other.spec.mounted().into_keys().filter(|id| *id != volume.id);
            let mut disks = volumes.filter_map(|id| self.volume(id)?.datastore()).chain(other.datastore);
            if other.state.charged().is_some() || self.migration_of(other.id).is_some() {
                Some(format!("is in use by {}; stop that container", other.name))
            } else {
                let why = || format!("also belongs to {}, whose other disks would be out of reach; remove that container, or drain the datastore", other.name);
                (!disks.all(follows)).then(why)
            }
        });
        Some(format!("its volume {} {}", volume.name, why?))
    }

    /// Returns the reason why a live migration cannot mirror a volume, with a remedy.
    fn mirror_obstacle(&self, volume: &Volume, writes: bool) -> Option<String> {
        let why = if !volume.snapshots.is_empty() {
            "has snapshots, which a live migration does not copy; remove them"
        } else if self.direct_users(volume.id).nth(1).is_some() {
            "is also used by another container; remove that container"
        } else if !writes {
            "is mounted read-only, so it is not mirrored; mount it read-write"
        } else {
            return None;
        };
        let name = &volume.name;
        Some(format!(
            "its volume {name} {why}, use a cold migration, or move the volume separately"
        ))
    }

    /// Whether an earlier delta disk of the container VM awaits deletion by this host, or on a
    /// datastore that this host reaches.
    fn awaits_clearing(&self, host: &Host, id: ContainerId) -> bool {
        self.has_leftover(host.id, id)
            || self.leftovers_of(id).any(|store| host.facts.datastores.contains_key(&store))
    }

    /// Returns an order to copy the VM's image to `to`, if no datastore of the host has the image. A
    /// disk move needs the image on `to` itself.
    fn image_for(
        &self,
        host: &Host,
        one: &MigrationCandidate,
        to: DatastoreId,
    ) -> Option<ImageTransferOrder> {
        let image = self.image(one.vm.endpoint(), one.vm.spec.image)?;
        let datastore_with_image = |host: &Host| {
            image.datastores.iter().find(|id| host.facts.datastores.contains_key(*id)).copied()
        };
        let is_needed = match one.disk_move {
            Some(_) => !image.datastores.contains(&to),
            None => datastore_with_image(host).is_none(),
        };
        let source = self.host(one.from).filter(|_| is_needed)?;
        Some(ImageTransferOrder {
            image: image.id,
            endpoint: image.meta.endpoint,
            from: datastore_with_image(source)?,
            to,
            host: source.id,
            address: source.facts.stream_address.clone(),
        })
    }
}

/// Starts a job that deletes the volume's unused copy on `datastore`. The same kind of job cleans
/// up after a volume move; `end` is the result to record for the move.
fn start_cleanup_job(at: ApplyContext, volume: &mut Volume, datastore: DatastoreId, end: JobState) {
    let last = volume.job.as_ref().map_or(0, |job| job.since.0);
    let since = Timestamp(at.time.0.max(last.saturating_add(1)));
    let (work, state) = (VolumeWork::Clear { datastore, end }, JobState::Going { permille: 0 });
    volume.job = Some(VolumeJob { work, since, state });
}
