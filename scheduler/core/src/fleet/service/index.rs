//! The derived data of services: their tasks, and the frontends and backends that switches receive.
//!
//! Guarantees: the index equals a rebuilt one, and no map in it has an empty entry.

use crate::fleet::Fleet;
use crate::fleet::network::ports::ServingClusters;
use berth_model::service::{Backend, BackendNic, Frontend, Service};
use berth_model::{
    ClusterId, ContainerId, ContainerVm, EndpointId, HostId, NetworkId, ServiceId, Timestamp,
};
use imbl::{OrdMap, OrdSet};
use std::ops::RangeInclusive;
use std::sync::Arc;

pub(crate) type Backends = OrdMap<ContainerId, Arc<Backend>>;

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct ServiceIndex {
    pub names: OrdMap<(EndpointId, String), ServiceId>,
    pub tasks: OrdMap<ServiceId, Tasks>,
    /// The tasks that are being drained, by the end of the drain.
    pub drains: OrdSet<(Timestamp, ContainerId)>,
    /// The services whose template names each network.
    pub by_network: OrdSet<(NetworkId, ServiceId)>,
    /// The services that have a name on a network or a published port.
    pub frontends: OrdMap<ServiceId, Arc<Frontend>>,
    /// The clusters that serve each service's published ports.
    pub ingress: OrdMap<ServiceId, ServingClusters>,
    pub backends: OrdMap<ServiceId, Backends>,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Tasks {
    /// The tasks, by slot.
    pub members: OrdMap<(u32, ContainerId), Member>,
    pub ready_slots: u32,
    /// The number of tasks on the hosts of each cluster.
    pub clusters: OrdMap<ClusterId, u32>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Member {
    is_ready: bool,
    cluster: Option<ClusterId>,
    drains_until: Option<Timestamp>,
}

impl ServiceIndex {
    pub fn on_network(&self, network: NetworkId) -> impl Iterator<Item = ServiceId> {
        let [first, last] = [0, u8::MAX].map(|byte| (network, ServiceId::from_bytes([byte; 32])));
        self.by_network.range(first..=last).map(|(_, service)| *service)
    }

    /// Returns the IDs under which the directory has a service and its earlier templates.
    pub(super) fn entries_of(&self, id: ServiceId) -> Vec<ServiceId> {
        self.frontends.range(id.of_templates()).map(|(it, _)| *it).chain([id]).collect()
    }

    /// Sets or removes a task. Returns whether its service entered or left a cluster.
    fn put_member(&mut self, id: ServiceId, key: (u32, ContainerId), new: Option<Member>) -> bool {
        let old = self.tasks.get(&id).and_then(|tasks| tasks.members.get(&key)).copied();
        if old == new {
            return false;
        }
        if let Some(until) = old.and_then(|member| member.drains_until) {
            self.drains.remove(&(until, key.1));
        }
        self.drains.extend(new.and_then(|member| Some((member.drains_until?, key.1))));
        let tasks = self.tasks.entry(id).or_default();
        tasks.ready_slots -= u32::from(tasks.is_ready(key.0));
        match new {
            Some(member) => tasks.members.insert(key, member),
            None => tasks.members.remove(&key),
        };
        tasks.ready_slots += u32::from(tasks.is_ready(key.0));
        let [left, entered] = [old, new].map(|member| member?.cluster);
        let mut is_other = false;
        if let Some(cluster) = entered.filter(|_| left != entered) {
            let count = tasks.clusters.entry(cluster).or_default();
            *count += 1;
            is_other |= *count == 1;
        }
        if let Some(cluster) = left.filter(|_| left != entered) {
            match tasks.clusters.remove(&cluster).filter(|count| *count > 1) {
                Some(count) => drop(tasks.clusters.insert(cluster, count - 1)),
                None => is_other = true,
            }
        }
        if tasks.members.is_empty() {
            self.tasks.remove(&id);
        }
        is_other
    }

    fn put_backend(&mut self, service: ServiceId, task: ContainerId, new: Option<Backend>) {
        let old = self.backends.get(&service).and_then(|backends| backends.get(&task));
        if old.map(AsRef::as_ref) == new.as_ref() {
            return;
        }
        let backends = self.backends.entry(service).or_default();
        match new {
            Some(backend) => backends.insert(task, Arc::new(backend)),
            None => backends.remove(&task),
        };
        if backends.is_empty() {
            self.backends.remove(&service);
        }
    }
}

impl Tasks {
    fn is_ready(&self, slot: u32) -> bool {
        self.members.range(bounds(slot)).any(|(_, member)| member.is_ready)
    }
}

fn bounds(slot: u32) -> RangeInclusive<(u32, ContainerId)> {
    (slot, ContainerId::from_bytes([0; 32]))..=(slot, ContainerId::from_bytes([u8::MAX; 32]))
}

impl Fleet {
    pub(crate) fn service_index(&self) -> &ServiceIndex {
        &self.indexes.services
    }

    pub(in crate::fleet) fn tasks_in_slot(
        &self,
        service: ServiceId,
        slot: u32,
    ) -> impl Iterator<Item = &ContainerVm> {
        let tasks = self.indexes.services.tasks.get(&service).into_iter();
        let members = tasks.flat_map(move |tasks| tasks.members.range(bounds(slot)));
        members.filter_map(|((_, task), _)| self.container(*task))
    }

    /// Returns the slots that have a ready task, in ascending order.
    pub(in crate::fleet) fn ready_slots(&self, service: ServiceId) -> Vec<u32> {
        let members =
            self.indexes.services.tasks.get(&service).into_iter().flat_map(|it| &it.members);
        members.filter(|(_, member)| member.is_ready).map(|((slot, _), _)| *slot).collect()
    }

    /// Adds a task to the index, or updates its entries. Does nothing for other container VMs.
    pub(in crate::fleet) fn index_task(&mut self, vm: &ContainerVm) {
        let Some(task) = vm.task() else { return };
        let host = vm.state.charged().and_then(|(host, _)| self.host(host));
        let (is_ready, cluster) = (self.is_ready(vm), host.map(|host| host.cluster));
        let member = Member { is_ready, cluster, drains_until: task.drains_until };
        let backend = self.backend_of(vm, is_ready);
        let is_old =
            self.old_frontends(task.service).is_some_and(|it| it.contains_key(&task.template));
        let of_template = backend.as_ref().filter(|_| is_old).cloned();
        self.indexes.services.put_backend(
            task.service.of_template(task.template),
            vm.id,
            of_template,
        );
        self.indexes.services.put_backend(task.service, vm.id, backend);
        if self.indexes.services.put_member(task.service, (task.slot, vm.id), Some(member)) {
            self.republish_service(task.service);
        }
    }

    pub(in crate::fleet) fn unindex_task(&mut self, vm: &ContainerVm) {
        let Some(task) = vm.task() else { return };
        self.indexes.services.put_backend(task.service.of_template(task.template), vm.id, None);
        self.indexes.services.put_backend(task.service, vm.id, None);
        if self.indexes.services.put_member(task.service, (task.slot, vm.id), None) {
            self.republish_service(task.service);
        }
    }

    /// Updates the entries of a host's tasks, after its state, cluster or switch has changed.
    pub(in crate::fleet) fn index_tasks_on(&mut self, host: HostId) {
        let tasks = self.containers_on(host).filter(|vm| vm.task().is_some());
        for vm in &tasks.cloned().collect::<Vec<_>>() {
            self.index_task(vm);
        }
    }

    fn backend_of(&self, vm: &ContainerVm, is_ready: bool) -> Option<Backend> {
        let attachments = vm.spec.network.attachments().filter(|_| vm.is_serving())?;
        let (_, at) = self.switch_of(vm.state.charged().map(|(host, _)| host))?;
        let nics =
            attachments.nics.iter().filter_map(|nic| Some((nic, self.network(nic.network)?)));
        let mut nics: Vec<_> = nics.filter(|(_, network)| network.outer.is_none()).collect();
        nics.sort_by_key(|(nic, network)| {
            (network.internal, -i64::from(nic.priority), &network.name)
        });
        let nics = nics.into_iter().map(|(nic, network)| BackendNic {
            network: network.id,
            subnet: network.subnet,
            gateway: network.gateway,
            address: nic.address,
            mac: nic.mac,
        });
        let nics: Vec<BackendNic> = nics.collect();
        (!nics.is_empty()).then_some(Backend { at, nics, is_suspect: !is_ready })
    }

    pub(in crate::fleet) fn index_service(&mut self, service: &Service) {
        let index = &mut self.indexes.services;
        index.names.insert((service.meta.endpoint, service.name().to_owned()), service.id);
        let networks = service.spec.template.networks.iter();
        index.by_network.extend(networks.map(|attached| (attached.network, service.id)));
        self.announce_service(service);
    }

    pub(super) fn unindex_service(&mut self, service: &Service) {
        let index = &mut self.indexes.services;
        index.names.remove(&(service.meta.endpoint, service.name().to_owned()));
        for attached in &service.spec.template.networks {
            index.by_network.remove(&(attached.network, service.id));
        }
        self.withdraw_service(service);
    }
}
