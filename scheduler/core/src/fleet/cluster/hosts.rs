//! Hosts. A host is registered by its node, becomes silent when its heartbeats stop, and enters
//! maintenance on an operator's command.
//!
//! Guarantees: a reduced capacity is recorded as reported. Allocations above it stay, and nothing
//! new is placed on the host.
//!
//! Does not: change the VMs of a silent host; `availability` does.

use crate::fleet::admit::{failover_hosts, invalid};
use crate::fleet::names::{check_name, taken};
use crate::fleet::{ApplyContext, Fleet};
use berth_model::availability::Milestone;
use berth_model::availability::RETENTION_LABEL;
use berth_model::change::{Answer, Change};
use berth_model::cluster::cpu::{CPU_LACKS_LABEL, CPU_PROTECTIONS_LABEL};
use berth_model::event::{FleetEventKind, Subject};
use berth_model::rejection::NameKind;
use berth_model::{
    ChangedPart, EndpointId, Host, HostAllocations, HostFacts, HostId, HostState, Rejection,
};
use std::collections::BTreeMap;
use std::sync::Arc;

impl Fleet {
    /// Records a host whose node has registered or has reported changed facts.
    pub(in crate::fleet) fn host_seen(
        &mut self,
        at: ApplyContext,
        id: HostId,
        mut facts: HostFacts,
    ) -> Answer {
        check_name(NameKind::Host, &facts.name)?;
        if self.names.hosts.get(&facts.name).is_some_and(|holder| *holder != id) {
            return Err(taken(NameKind::Host, &facts.name));
        }
        let Some(cluster) = self.names.clusters.get(&facts.cluster).copied() else {
            return Err(Rejection::NoSuchCluster(facts.cluster));
        };
        self.check_datastores(&facts.datastores)?;
        self.check_switch(id, &facts)?;
        self.check_joining_cpu(id, cluster, &facts)?;

        let before = self.hosts.get(&id).cloned();
        let connected = match before.as_ref().map(|host| &host.state) {
            Some(state @ HostState::Connected { .. }) => Some(state.clone()),
            Some(HostState::Silent { .. }) | None => None,
        };
        if let Some(before) = &before
            && connected.is_some()
            && before.has_reported(&facts)
            && before.cluster == cluster
        {
            return Ok(Change::Nothing);
        }
        // A label of the node replaces an operator's label of the same name.
        let mut labels = before.as_ref().map(|host| host.meta.labels.clone()).unwrap_or_default();
        labels.retain(|name, _| !facts.labels.contains_key(name));
        facts.labels.extend(labels.clone());
        let old_cpu = before.as_ref().map(|host| (host.cluster, host.facts.cpu_level()));
        let has_other_flags = self.cluster(cluster).is_some_and(|it| it.checks_cpu_flags())
            && before.as_ref().is_some_and(|host| {
                let differs =
                    |label: &&str| host.facts.labels.get(*label) != facts.labels.get(*label);
                [CPU_PROTECTIONS_LABEL, CPU_LACKS_LABEL].iter().any(differs)
            });
        let is_other_cpu = old_cpu != Some((cluster, facts.cpu_level())) || has_other_flags;
        let old_datastores =
            before.as_ref().map_or_else(BTreeMap::new, |host| host.facts.datastores.clone());
        self.datastores_seen(at, id, &old_datastores, &facts.datastores);
        if let Some(before) = &before {
            self.names.hosts.remove(&before.facts.name);
        }
        self.names.hosts.insert(facts.name.clone(), id);
        let event = match (&before, &connected) {
            (None, _) => Some(FleetEventKind::Created),
            (Some(_), None) => Some(FleetEventKind::HostConnected),
            (Some(before), Some(_)) => self.event_of_report(changed_part(&before.facts, &facts)),
        };
        let mut host = match before {
            Some(before) => Host::clone(&before),
            None => Host {
                id,
                cluster,
                state: HostState::Connected { since: at.time },
                maintenance: false,
                facts: Arc::new(facts.clone()),
                held: HostAllocations::default(),
                row: 0,

                meta: at.meta(EndpointId::SYSTEM, BTreeMap::new()),
            },
        };
        host.cluster = cluster;
        host.meta.labels = labels;
        host.state = connected.unwrap_or(HostState::Connected { since: at.time });
        host.meta.modified = at.index;
        host.facts = Arc::new(facts);
        let switch = self.indexes.switches.get(&id).copied();
        self.put_host(host);
        if self.indexes.switches.get(&id).copied() != switch {
            self.announce_host(id);
        }
        self.index_tasks_on(id);
        if event == Some(FleetEventKind::Created) {
            self.await_new_host(id);
        }
        self.topology_changed();
        self.mark_host(id, at.index);
        self.note_opportunity(at.index);
        if let Some(kind) = event {
            self.emit_cell_event(at, Subject::Host(id), kind);
        }
        if is_other_cpu {
            self.host_cpu_changed(at, id);
        }
        if let Some((old_cluster, _)) = old_cpu.filter(|(old_cluster, _)| *old_cluster != cluster) {
            self.raise_cpu_level(at, old_cluster);
        }
        self.end_silence(at, id, Milestone::Returned);
        self.record_datastore_loss(at, id);
        self.take_over_leftovers(at, id);
        self.evict_removals(at, id);
        self.follow_clients_on(at, id);
        self.assign_removals(at);
        self.end_shutdown(at, id, event == Some(FleetEventKind::HostConnected));
        Ok(Change::HostChanged { host: id })
    }

    /// Marks a host as unresponsive after its heartbeat timeout. The runs on the host are unchanged
    /// until the failure is diagnosed.
    pub(in crate::fleet) fn host_silent(&mut self, at: ApplyContext, id: HostId) -> Answer {
        let Some(before) = self.hosts.get(&id) else { return Err(Rejection::NoSuchHost) };
        match before.state {
            HostState::Silent { .. } => Ok(Change::Nothing),
            HostState::Connected { .. } => {
                let mut host = Host::clone(before);
                host.state = HostState::Silent { since: at.time };
                host.meta.modified = at.index;
                self.put_host(host);
                self.index_tasks_on(id);
                self.mark_host(id, at.index);
                self.note_opportunity_of_failover(at, id);
                self.emit_cell_event(at, Subject::Host(id), FleetEventKind::HostSilent);
                self.cancel_migrations_at(at, id);
                self.open_incident(at, id);
                self.evict_removals(at, id);
                self.follow_clients_on(at, id);
                Ok(Change::HostChanged { host: id })
            }
        }
    }

    pub(in crate::fleet) fn set_maintenance(
        &mut self,
        at: ApplyContext,
        id: HostId,
        maintenance: bool,
    ) -> Answer {
        let Some(before) = self.hosts.get(&id) else { return Err(Rejection::NoSuchHost) };
        if before.maintenance == maintenance {
            return Ok(Change::Nothing);
        }
        if let Some(rule) = self.cpu_mismatch(before).filter(|_| !maintenance) {
            return Err(invalid("host to put into service", &before.facts.name, &rule));
        }
        let mut host = Host::clone(before);
        host.maintenance = maintenance;
        host.meta.modified = at.index;
        self.put_host(host);
        if !maintenance {
            self.end_drain(id);
            self.note_opportunity(at.index);
            self.fail_undrained_host(at, id);
        }
        let kind = if maintenance {
            FleetEventKind::MaintenanceBegan
        } else {
            FleetEventKind::MaintenanceEnded
        };
        self.emit_cell_event(at, Subject::Host(id), kind);
        Ok(Change::HostChanged { host: id })
    }

    /// Removes a host. Its datastores stay, because other hosts may reach them and they may hold
    /// disks.
    pub(in crate::fleet) fn remove_host(&mut self, at: ApplyContext, id: HostId) -> Answer {
        let Some(host) = self.hosts.get(&id).cloned() else { return Err(Rejection::NoSuchHost) };
        let what = format!("host {}", host.facts.name);
        if let HostState::Connected { .. } = host.state {
            return Err(Rejection::InUse { what, by: "its node, which is connected".to_owned() });
        }
        if let Some(by) = self.host_removal_blocker(id) {
            return Err(Rejection::InUse { what, by });
        }
        let cluster = self.cluster(host.cluster);
        let reserved = cluster.and_then(|cluster| failover_hosts(&cluster.policy.admission));
        if reserved.is_some_and(|reserved| reserved.contains(&id)) {
            let by = "the cluster's policy, which reserves it for failover".to_owned();
            return Err(Rejection::InUse { what, by });
        }
        self.datastores_seen(at, id, &host.facts.datastores, &BTreeMap::new());
        self.names.hosts.remove(&host.facts.name);
        self.take_host(&host);
        if host.facts.cpu_level().is_some() {
            self.raise_cpu_level(at, host.cluster);
        }
        self.forget_drain(id);
        self.end_silence(at, id, Milestone::Removed);
        self.forget_leftovers(at, id);
        self.roll_answered(at, id);
        self.emit_cell_event(at, Subject::Host(id), FleetEventKind::Removed);
        Ok(Change::HostRemoved { host: id })
    }

    /// Describes a container VM or reservation that prevents the host's removal, for the error
    /// message.
    fn host_removal_blocker(&self, id: HostId) -> Option<String> {
        let vm = self.containers_on(id).next();
        let vm = vm.or_else(|| self.container(self.migrations_to(id).next()?.container));
        vm.map(|vm| format!("container VM {}", vm.name)).or_else(|| {
            let reservation = self.reservations_on(id).next();
            reservation.map(|reservation| reservation.id.to_string())
        })
    }

    /// Retries refused placements if the cluster of the host `lost` has dedicated failover hosts.
    /// Those hosts accept placements once another host has failed.
    fn note_opportunity_of_failover(&mut self, at: ApplyContext, lost: HostId) {
        let cluster = self.host(lost).and_then(|host| self.cluster(host.cluster));
        if cluster.is_some_and(|cluster| failover_hosts(&cluster.policy.admission).is_some()) {
            self.note_opportunity(at.index);
        }
    }
}

/// Returns the most significant change to a host's facts. Ignores measurements (free disk space,
/// and how long datastores retain locks) and datastore properties, which have their own events.
fn changed_part(old: &HostFacts, new: &HostFacts) -> Option<ChangedPart> {
    fn labels(facts: &HostFacts) -> impl Iterator<Item = (&String, &String)> {
        facts.labels.iter().filter(|(name, _)| !name.starts_with(RETENTION_LABEL))
    }
    let software = |it: &HostFacts| [&it.build, &it.kernel, &it.hypervisor].map(String::clone);
    let parts = [
        (old.name != new.name, ChangedPart::Name),
        (
            old.cluster != new.cluster || old.supply.domain != new.supply.domain,
            ChangedPart::Location,
        ),
        (software(old) != software(new), ChangedPart::Software),
        (old.boot_id != new.boot_id, ChangedPart::Boot),
        (!old.datastores.keys().eq(new.datastores.keys()), ChangedPart::Datastores),
        (old.capacity != new.capacity, ChangedPart::Capacity),
        (!labels(old).eq(labels(new)), ChangedPart::Labels),
        (old.supply != new.supply, ChangedPart::Settings),
        (old.accelerator != new.accelerator, ChangedPart::Settings),
        (old.stream_address != new.stream_address, ChangedPart::Settings),
    ];
    parts.into_iter().find_map(|(differs, part)| differs.then_some(part))
}
