//! The extensions of records: their typed settings.
//!
//! Endpoints and container VMs hold their extension in a field, because their methods read it. The
//! extensions of the other records are in a table, which has no empty entries.
//!
//! Guarantees: no record has an extension below feature level 11, and no extension outlives its
//! record.

use super::admit::invalid;
use super::{ApplyContext, Fleet, hash};
use berth_model::cell_balancing::CellBalancing;
use berth_model::change::{Answer, Change};
use berth_model::{
    ClusterId, ContainerVm, Endpoint, EndpointId, Extension, Record, Rejection, SettingKind,
};
use std::sync::Arc;

static EMPTY: Extension = Extension::EMPTY;

impl Fleet {
    /// Returns the settings of a record. A missing record has none.
    pub fn extension(&self, record: &Record) -> &Extension {
        let found = if let Record::Endpoint(id) = record {
            self.endpoint(*id).map(|endpoint| &endpoint.extension)
        } else if let Record::ContainerVm(id) = record {
            self.container(*id).map(|vm| &vm.extension)
        } else {
            self.extensions.get(record)
        };
        found.unwrap_or(&EMPTY)
    }

    pub fn cell_balancing(&self, cluster: ClusterId) -> CellBalancing {
        self.extension(&Record::Cluster(cluster)).cell_balancing()
    }

    /// Returns all non-empty extensions: of endpoints, of container VMs, and then of the other
    /// records, each in key order.
    pub fn extensions(&self) -> impl Iterator<Item = (Record, &Extension)> {
        let endpoints = self.endpoints().map(|it| (Record::Endpoint(it.id), &it.extension));
        let vms = self.containers().map(|vm| (Record::ContainerVm(vm.id), &vm.extension));
        let others = self.extensions.iter().map(|(record, it)| (record.clone(), it));
        endpoints.chain(vms).filter(|(_, extension)| !extension.is_empty()).chain(others)
    }

    pub(super) fn change_settings(
        &mut self,
        at: ApplyContext,
        record: Record,
        set: &Extension,
        remove: &[SettingKind],
    ) -> Answer {
        self.check_record(at.endpoint, &record)?;
        let named = || set.kinds().chain(remove.iter().copied());
        check_fit(&record, named())?;
        check_not_task(named())?;
        let before = self.extension(&record);
        let kept = before.iter().filter(|setting| !remove.contains(&setting.kind()));
        let after: Extension = kept.chain(set.iter()).cloned().collect();
        if let Record::Endpoint(id) = record {
            let change = self.change_endpoint(at, id, |endpoint| {
                named().for_each(|kind| endpoint.unset(kind));
                endpoint.extension = after;
            })?;
            return Ok(if change == Change::Nothing { change } else { Change::SettingsChanged });
        }
        if after == *before {
            return Ok(Change::Nothing);
        }
        if let Record::ContainerVm(id) = record {
            // The VM's demand for host labels was derived from this setting.
            if after.privileged() != before.privileged() {
                let rule = "it is fixed when the container is created; create a new container";
                return Err(invalid("setting to change", "Privileged", rule));
            }
            self.change_container(at, id, |vm| vm.extension = after);
        } else {
            self.put_extension(record, after);
        }
        Ok(Change::SettingsChanged)
    }

    /// Replaces a record's entry in the table.
    pub(super) fn put_extension(&mut self, record: Record, extension: Extension) {
        self.forget_extension(&record);
        if !extension.is_empty() {
            self.hash.add(hash::extension(&record, &extension));
            self.extensions.insert(record, extension);
        }
    }

    /// Removes a record's entry from the table. Every removal of such a record calls this.
    pub(super) fn forget_extension(&mut self, record: &Record) {
        if let Some(before) = self.extensions.remove(record) {
            self.hash.take(hash::extension(record, &before));
        }
    }

    /// Converts the labels of endpoints and the device entries of privileged container VMs to
    /// settings. Clients and nodes see no difference, so this emits no events and keeps `modified`.
    pub(super) fn convert_to_settings(&mut self) {
        for mut endpoint in self.endpoints().cloned().collect::<Vec<Endpoint>>() {
            endpoint.convert_labels();
            self.put_endpoint(endpoint);
        }
        let privileged = self.containers().filter(|vm| vm.is_privileged());
        for mut vm in privileged.cloned().collect::<Vec<ContainerVm>>() {
            self.hash.take(hash::container_creation(&vm));
            self.hash.take(hash::container_state(&vm));
            vm.convert_privileged_entry();
            self.hash.add(hash::container_creation(&vm));
            self.hash.add(hash::container_state(&vm));
            self.containers.insert(vm.id, Arc::new(vm));
        }
    }

    /// Checks that the record exists, and that a command of the endpoint `by` may change it. Only
    /// cell operators may change clusters, endpoints, volume stores and volume schedules.
    fn check_record(&self, by: EndpointId, record: &Record) -> Result<(), Rejection> {
        let operator = |exists: bool| exists.then_some(EndpointId::SYSTEM);
        let owner = match record {
            Record::Cluster(id) => operator(self.cluster(*id).is_some()),
            Record::Cell => operator(self.cell.is_some()),
            Record::Host(id) => operator(self.host(*id).is_some()),
            Record::Datastore(id) => operator(self.datastore(*id).is_some()),
            Record::Volume(id) => self.volume(*id).map(|volume| volume.endpoint()),
            Record::Endpoint(id) => operator(self.endpoint(*id).is_some()),
            Record::ContainerVm(id) => self.container(*id).map(ContainerVm::endpoint),
            Record::Rule(id) => self.rule(*id).map(|rule| rule.meta.endpoint),
            Record::Network(id) => {
                let network = self.network(*id).filter(|_| id.shared_volume().is_none());
                network.map(|network| network.meta.endpoint)
            }
            Record::Service(id) => self.service(*id).map(|service| service.meta.endpoint),
            Record::VolumeStore(id, label) => operator(self.volume_store(*id, label).is_some()),
            Record::VolumeSchedule(id, name) => operator(self.volume_schedule(*id, name).is_some()),
        };
        if owner.is_some_and(|owner| by == EndpointId::SYSTEM || by == owner) {
            return Ok(());
        }
        let missing = "it does not exist; create it first";
        Err(match record {
            Record::Cluster(id) => Rejection::NoSuchCluster(id.to_string()),
            Record::Endpoint(_) => Rejection::NoSuchEndpoint,
            Record::Cell => Rejection::NotBootstrapped,
            Record::Host(_) => Rejection::NoSuchHost,
            Record::Datastore(id) => Rejection::NoSuchDatastore(*id),
            Record::Volume(id) => Rejection::NoSuchVolume(*id),
            Record::ContainerVm(id) => Rejection::NoSuchContainer(*id),
            Record::Rule(id) => Rejection::NoSuchRule(*id),
            Record::Network(id) => Rejection::NoSuchNetwork(id.to_string()),
            Record::Service(id) => Rejection::NoSuchService(id.to_string()),
            Record::VolumeStore(_, label) => invalid("volume store", label, missing),
            Record::VolumeSchedule(_, name) => invalid("volume schedule", name, missing),
        })
    }

    /// Checks that every extension has a record, fits it, and is allowed at the feature level.
    pub(super) fn check_extensions(&self) -> Result<(), String> {
        self.extensions().try_for_each(|(record, extension)| {
            if extension.is_empty() {
                return Err(format!("{record:?} has an empty entry in the table of extensions"));
            }
            self.check_record(EndpointId::SYSTEM, &record)
                .and_then(|()| check_fit(&record, extension.kinds()))
                .and_then(|()| extension.iter().try_for_each(|it| self.check_level(it.level())))
                .map_err(|rejection| format!("{record:?} has settings: {rejection}"))
        })
    }
}

/// Rejects a client's change of the settings that only the steps of a service may change.
pub(super) fn check_not_task(
    mut kinds: impl Iterator<Item = SettingKind>,
) -> Result<(), Rejection> {
    use SettingKind::{OldFrontends, OutsideQuota, SkippedSlots, SlotRestarts, Task};
    match kinds
        .any(|kind| [Task, SkippedSlots, OldFrontends, SlotRestarts, OutsideQuota].contains(&kind))
    {
        true => Err(invalid("setting", "Task", "only a service can create or change its tasks")),
        false => Ok(()),
    }
}

pub(super) fn check_fit(
    record: &Record,
    mut kinds: impl Iterator<Item = SettingKind>,
) -> Result<(), Rejection> {
    match kinds.find(|kind| !kind.fits(record)) {
        None => Ok(()),
        Some(kind) => {
            Err(invalid("setting", &format!("{kind:?}"), "it belongs to another kind of object"))
        }
    }
}
