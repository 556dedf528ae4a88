//! Commands that change several hosts at once: drains, maintenance and labels.
//!
//! Guarantees: a command changes all of its hosts, or none.

use crate::fleet::admit::invalid;
use crate::fleet::{ApplyContext, Fleet};
use berth_model::change::{Answer, Change};
use berth_model::event::Subject;
use berth_model::view::bounds::LABELS_MAX;
use berth_model::{ChangedPart, HostId, Rejection};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

impl Fleet {
    pub(in crate::fleet) fn drain_hosts(
        &mut self,
        at: ApplyContext,
        hosts: &BTreeSet<HostId>,
    ) -> Answer {
        self.atomically(|fleet| {
            // All hosts close first, because a drain restarts the VMs that a shutdown has stopped.
            let closed = fleet.for_hosts(hosts, |fleet, id| fleet.set_maintenance(at, id, true))?;
            Ok(either(closed, fleet.for_hosts(hosts, |fleet, id| fleet.drain_host(at, id))?))
        })
    }

    pub(in crate::fleet) fn change_hosts(
        &mut self,
        at: ApplyContext,
        hosts: &BTreeSet<HostId>,
        maintenance: Option<bool>,
        labels: &BTreeMap<String, Option<String>>,
    ) -> Answer {
        if let Some(name) = labels.keys().find(|name| name.starts_with("berth.")) {
            return Err(invalid(
                "host label",
                name,
                "the prefix berth. is reserved; choose another name",
            ));
        }
        let change = |fleet: &mut Fleet, id| {
            let labelled = fleet.label_host(at, id, labels)?;
            let mode = maintenance.map(|on| fleet.set_maintenance(at, id, on)).transpose()?;
            Ok(either(labelled, mode.unwrap_or(Change::Nothing)))
        };
        self.atomically(|fleet| fleet.for_hosts(hosts, change))
    }

    fn for_hosts(
        &mut self,
        hosts: &BTreeSet<HostId>,
        change: impl Fn(&mut Fleet, HostId) -> Answer,
    ) -> Answer {
        hosts.iter().try_fold(Change::Nothing, |sum, id| Ok(either(sum, change(self, *id)?)))
    }

    fn label_host(
        &mut self,
        at: ApplyContext,
        id: HostId,
        labels: &BTreeMap<String, Option<String>>,
    ) -> Answer {
        let before = self.host(id).ok_or(Rejection::NoSuchHost)?;
        let mut host = before.clone();
        for (name, value) in labels {
            let current = host.facts.labels.get(name);
            if current == value.as_ref() {
                continue;
            }
            if current.is_some() && !host.meta.labels.contains_key(name) {
                let rule = format!(
                    "the configuration of host {} sets it; change it there",
                    host.facts.name
                );
                return Err(invalid("host label to change", name, &rule));
            }
            for all in [&mut host.meta.labels, &mut Arc::make_mut(&mut host.facts).labels] {
                all.remove(name);
                all.extend(value.clone().map(|value| (name.clone(), value)));
            }
        }
        if host == *before {
            return Ok(Change::Nothing);
        }
        if host.meta.labels.len() > LABELS_MAX as usize {
            let rule = format!("at most {LABELS_MAX} can be set on a host; remove some first");
            return Err(invalid(
                "number of host labels",
                &host.meta.labels.len().to_string(),
                &rule,
            ));
        }
        host.meta.modified = at.index;
        self.put_host(host);
        self.topology_changed();
        self.note_opportunity(at.index);
        self.emit_cell_change(at, Subject::Host(id), ChangedPart::Labels);
        Ok(Change::HostChanged { host: id })
    }
}

fn either(first: Change, second: Change) -> Change {
    if first == Change::Nothing { second } else { first }
}
