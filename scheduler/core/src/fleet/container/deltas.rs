//! Changes which delta disk a container VM uses, without copying it.
//!
//! Guarantees: a disk that the VM leaves in this way is kept as a replaced disk. That holds even
//! if the VM is removed first. The disk that a migration leaves is deleted, because it has a copy.

use super::removal::is_connected;
use crate::fleet::admit::invalid;
use crate::fleet::{ApplyContext, Fleet};
use berth_model::replaced_disk::DeltaHistory;
use berth_model::{
    ContainerId, ContainerSpec, ContainerVm, DatastoreId, Epoch, HostId, Record, Rejection,
    Setting, SettingKind, VmState,
};
use std::sync::Arc;

impl Fleet {
    /// Whether a node must refuse to start the VM if its delta disk is missing.
    pub(crate) fn requires_delta(&self, vm: &ContainerVm) -> bool {
        // A failover from before this feature level is not in the VM's history.
        self.has_safeguards()
            && vm.has_used_delta()
            && !self.casualty(vm.id).is_some_and(|(_, it)| it.fresh_delta)
    }

    pub(crate) fn keeps_leftover(&self, host: HostId, id: ContainerId) -> bool {
        self.extension(&Record::Host(host)).kept_deltas().is_some_and(|it| it.contains(&id))
    }

    pub(in crate::fleet) fn set_leftover_kept(
        &mut self,
        at: ApplyContext,
        host: HostId,
        id: ContainerId,
        is_kept: bool,
    ) {
        if !self.has_safeguards() || self.keeps_leftover(host, id) == is_kept {
            return;
        }
        self.change_extension(at, Record::Host(host), |extension| {
            let mut kept = extension.kept_deltas().cloned().unwrap_or_default();
            match is_kept {
                true => kept.insert(id),
                false => kept.remove(&id),
            };
            match kept.is_empty() {
                true => extension.remove(SettingKind::KeptDeltas),
                false => extension.set(Setting::KeptDeltas(Arc::new(kept))),
            }
        });
    }

    /// Keeps the disks that await deletion, because the reasons for it are unknown or out of date.
    pub(in crate::fleet) fn keep_all_leftovers(&mut self, at: ApplyContext) {
        for (host, id, _) in self.leftovers().collect::<Vec<_>>() {
            self.set_leftover_kept(at, host, id, true);
        }
    }

    /// Lets a connected host set aside the replaced disks that an unresponsive host left on its datastores.
    pub(in crate::fleet) fn take_over_leftovers(&mut self, at: ApplyContext, heir: HostId) {
        let is_stranded = |(host, id, on): &(HostId, ContainerId, DatastoreId)| {
            self.datastore(*on).is_some_and(|it| it.hosts.contains(&heir))
                && self.keeps_leftover(*host, *id)
                && self.host(*host).is_some_and(|it| !is_connected(&it.state))
                && !self.has_leftover(heir, *id)
                && self.migration_of(*id).is_none()
        };
        for (host, id, on) in self.leftovers().filter(is_stranded).collect::<Vec<_>>() {
            self.put_leftover(at, host, id, None);
            self.set_aside_delta(at, id, on);
        }
    }

    pub(in crate::fleet) fn use_delta(
        &mut self,
        at: ApplyContext,
        id: ContainerId,
        on: DatastoreId,
    ) -> Result<(), Rejection> {
        let vm = self.touchable(at, id)?;
        if !vm.has_ended() && vm.state != VmState::Created {
            return Err(invalid(
                "target",
                &vm.name,
                "stop the container before you change its disk",
            ));
        }
        self.check_not_migrating(vm, "change the disk of")?;
        self.datastore(on).ok_or(Rejection::NoSuchDatastore(on))?;
        if self.has_leftover_on(on, id) {
            let rule =
                "a host is still clearing its earlier disk on that datastore; try again later";
            return Err(invalid("target", &vm.name, rule));
        }
        let old = vm.datastore;
        self.point_to_delta(at, id, on);
        self.change_delta_history(at, id, |it| {
            *it = DeltaHistory {
                is_blank: false,
                found: it.found.or(Some(Epoch(0))),
                is_chosen: true,
            };
        });
        old.into_iter().for_each(|old| self.set_aside_delta(at, id, old));
        self.end_hold(at, Record::ContainerVm(id));
        Ok(())
    }

    pub(in crate::fleet) fn point_to_delta(
        &mut self,
        at: ApplyContext,
        id: ContainerId,
        on: DatastoreId,
    ) {
        let Some(vm) = self.containers.get(&id).cloned() else { return };
        self.drop_leftovers_on(at, id, on);
        if vm.spec.demand.datastore.is_some_and(|pin| pin != on) {
            let mut spec = ContainerSpec::clone(&vm.spec);
            spec.demand.datastore = Some(on);
            self.replace_spec(at, id, spec);
        }
        self.change_container(at, id, |vm| {
            vm.datastore = Some(on);
            if matches!(vm.state, VmState::Pending { .. }) {
                vm.state = VmState::Created;
            }
        });
        self.note_opportunity(at.index);
    }

    /// Orders a host to keep the VM's unused disk on this datastore as a replaced disk. If no host can
    /// take the order, the disk stays where it is.
    pub(in crate::fleet) fn set_aside_delta(
        &mut self,
        at: ApplyContext,
        id: ContainerId,
        on: DatastoreId,
    ) {
        let vm = self.container(id);
        if vm.is_some_and(|vm| vm.datastore == Some(on)) || self.migration_of(id).is_some() {
            return;
        }
        if !self.has_leftover_on(on, id) {
            // A host takes one order for each container VM at a time.
            let hosts = self.hosts_at(on).filter(|host| !self.has_leftover(host.id, id));
            let last_host = vm.and_then(|vm| vm.last_host);
            let best =
                hosts.max_by_key(|host| (is_connected(&host.state), Some(host.id) != last_host));
            let Some(host) = best.map(|host| host.id) else { return };
            self.put_leftover(at, host, id, Some(on));
        }
        for host in self.leftover_hosts(id, on) {
            self.set_leftover_kept(at, host, id, true);
        }
    }

    fn leftover_hosts(&self, id: ContainerId, on: DatastoreId) -> Vec<HostId> {
        let all = self.leftovers().filter(|(_, of, datastore)| (*of, *datastore) == (id, on));
        all.map(|(host, ..)| host).collect()
    }

    pub(in crate::fleet) fn drop_leftovers_on(
        &mut self,
        at: ApplyContext,
        id: ContainerId,
        on: DatastoreId,
    ) {
        for host in self.leftover_hosts(id, on) {
            self.put_leftover(at, host, id, None);
        }
    }

    pub(in crate::fleet) fn change_delta_history(
        &mut self,
        at: ApplyContext,
        id: ContainerId,
        change: impl FnOnce(&mut DeltaHistory),
    ) {
        let Some(vm) = self.container(id).filter(|_| self.has_safeguards()) else { return };
        let before = vm.extension.delta_history().cloned().unwrap_or_default();
        let mut history = before.clone();
        change(&mut history);
        if history != before {
            self.change_container(at, id, |vm| match history == DeltaHistory::default() {
                true => vm.extension.remove(SettingKind::DeltaHistory),
                false => vm.extension.set(Setting::DeltaHistory(Arc::new(history))),
            });
        }
    }
}
