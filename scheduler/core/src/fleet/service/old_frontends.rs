//! Keeps the names, virtual IPs and published ports of a template for as long as it has tasks.
//!
//! A service's record holds the addresses and host ports of all its templates. The setting
//! `OldFrontends` has the frontend of each earlier template, if any of them differs from the current.

use crate::fleet::network::ports::host_port;
use crate::fleet::{ApplyContext, Fleet};
use berth_model::service::{Frontend, Service, TaskPhase};
use berth_model::{ContainerVm, Record, ServiceId, Setting, SettingKind};
use std::collections::{BTreeMap, BTreeSet};

type Frontends = BTreeMap<u64, Frontend>;

impl Fleet {
    pub(super) fn old_frontends(&self, id: ServiceId) -> Option<&Frontends> {
        self.extension(&Record::Service(id)).old_frontends()
    }

    /// Adds the addresses and ports that old tasks need to a changed `service`, which has those of its
    /// new spec. Call this before it is stored.
    pub(super) fn keep_old_frontends(&mut self, at: ApplyContext, service: &mut Service) {
        let Some(before) = self.service(service.id).filter(|_| self.has_safeguards()) else {
            return;
        };
        let mut old = self.old_frontends(service.id).cloned().unwrap_or_default();
        let (last, next) = (self.frontend_of(before), self.frontend_of(service));
        if last != next {
            for template in self.templates_in_use(service.id) {
                old.entry(template).or_insert_with(|| last.clone());
            }
        }
        old.retain(|template, it| *template != service.spec.template.id && *it != next);
        add_needed(service, before, &old);
        self.set_old_frontends(at, service.id, old);
    }

    /// Releases the addresses and ports of the templates whose last task has stopped.
    pub(super) fn release_old_frontends(&mut self, at: ApplyContext, id: ServiceId) {
        let Some((before, old)) = self.service(id).zip(self.old_frontends(id)) else { return };
        let (used, mut kept) = (self.templates_in_use(id), old.clone());
        kept.retain(|template, _| used.contains(template));
        if kept.len() < old.len() {
            let mut service = before.clone();
            service.ports.truncate(before.spec.ports.len());
            let bridge = self.port_network(before).map(|it| it.id);
            service
                .addresses
                .retain(|network, _| is_on(before, *network) || bridge == Some(*network));
            add_needed(&mut service, before, &kept);
            self.set_old_frontends(at, id, kept);
            self.put_service(service);
        }
    }

    /// The caller then stores or removes the service.
    pub(super) fn set_old_frontends(&mut self, at: ApplyContext, id: ServiceId, all: Frontends) {
        if self.old_frontends(id).map_or(all.is_empty(), |it| *it == all) {
            return;
        }
        self.change_extension(at, Record::Service(id), |it| match all.is_empty() {
            true => it.remove(SettingKind::OldFrontends),
            false => it.set(Setting::OldFrontends(all.into())),
        });
        for vm in &self.tasks_of(id).cloned().collect::<Vec<_>>() {
            self.index_task(vm);
        }
    }

    fn templates_in_use(&self, id: ServiceId) -> BTreeSet<u64> {
        let in_use = |vm: &ContainerVm| {
            let task = vm.task()?;
            let is_draining = task.phase == TaskPhase::Retired
                && matches!(vm.state, berth_model::VmState::Running { .. });
            (super::tasks::is_active(vm) || is_draining).then_some(task.template)
        };
        self.tasks_of(id).filter_map(in_use).collect()
    }
}

fn is_on(service: &Service, network: berth_model::NetworkId) -> bool {
    service.spec.template.networks.iter().any(|it| it.network == network)
}

/// Copies the host ports and virtual IPs that only the `old` frontends use from `before`.
fn add_needed(service: &mut Service, before: &Service, old: &Frontends) {
    for port in &before.ports {
        let is_needed = old.values().flat_map(|it| &it.ports).any(|it| it.0 == host_port(port));
        if is_needed && service.ports.iter().all(|it| host_port(it) != host_port(port)) {
            service.ports.push(port.clone());
        }
    }
    for network in old.values().flat_map(|it| &it.addresses).map(|it| it.network) {
        if let Some(address) = before.addresses.get(&network).filter(|_| !is_on(service, network)) {
            service.addresses.insert(network, *address);
        }
    }
}

/// Adds the names of an earlier template to the service's frontend. Returns the template's own entry
/// in the directory, which also has the new host ports for the ports on which its tasks listen.
pub(super) fn merge(service: &Service, current: &mut Frontend, old: &Frontend) -> Frontend {
    for presence in &old.addresses {
        if let Some(own) = current.addresses.iter_mut().find(|it| it.network == presence.network) {
            let missing = presence.names.iter().filter(|it| !own.names.contains(it));
            own.names.extend(Vec::from_iter(missing.cloned()));
        } else {
            let mut kept = presence.clone();
            kept.address = service.addresses.get(&kept.network).copied();
            current.addresses.push(kept);
        }
    }
    let added = current.ports.iter().filter(|(published, port)| {
        old.ports.iter().all(|it| it.0 != *published)
            && old.ports.iter().any(|it| (it.0.protocol, it.1) == (published.protocol, *port))
    });
    Frontend { ports: old.ports.iter().chain(added).copied().collect(), ..Frontend::default() }
}
