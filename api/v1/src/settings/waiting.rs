//! Takes the settings that need missing hosts or datastores out of an input.
//!
//! A host cannot join before its cluster exists, so refusing such an input would never end. Where
//! no host is expected, an unknown name is a mistake, and stays in the input to be refused.

use super::bodies::Settings;
use super::export::{Key, Kind};
use crate::{lookup, show};
use berth_model::view::{AdmissionView, RuleKindView, SYSTEM_ENDPOINT};
use berth_scheduler::Fleet;
use std::collections::BTreeMap;

/// The objects that must be applied again, each with the reason.
#[derive(Default)]
pub struct Waiting(pub BTreeMap<Key, String>);

impl Waiting {
    /// Leaves the services in `settings`.
    pub fn take(fleet: &Fleet, settings: &mut Settings) -> Waiting {
        let mut waiting = Waiting::default();
        let host = |name: &String| {
            lookup::host(fleet, name).is_err().then(|| format!("host {name} has not joined"))
        };
        let datastore = |name: &str| {
            lookup::datastore(fleet, name).is_err().then(|| format!("no host has datastore {name}"))
        };
        settings.hosts.retain(|it| !waiting.add(Key::named(Kind::Host, &it.name), host(&it.name)));
        let is_empty = |name: &str| {
            fleet.cluster_named(name).is_none_or(|it| fleet.hosts_of(it.id).next().is_none())
        };
        let has_hosts = fleet.hosts().next().is_some();
        if has_hosts
            && waiting.0.is_empty()
            && !settings.clusters.iter().any(|it| is_empty(&it.name))
        {
            return waiting;
        }
        for it in &mut settings.clusters {
            let admission = &mut it.body.policy.0.policy.admission;
            if let Some(AdmissionView::FailoverHosts { hosts }) = admission
                && waiting.add(Key::named(Kind::Cluster, &it.name), hosts.iter().find_map(host))
            {
                *admission = fleet
                    .cluster_named(&it.name)
                    .map(|it| show::cluster(fleet, it).policy.admission);
            }
        }
        for it in &mut settings.endpoints {
            if waiting.add(
                Key::named(Kind::Endpoint, &it.name),
                it.body.image_store.as_deref().and_then(datastore),
            ) {
                it.body.image_store =
                    fleet.endpoint_named(&it.name).and_then(|it| Some(it.image_store?.to_string()));
            }
        }
        settings.volume_stores.retain(|it| {
            !waiting.add(
                Key::owned(Kind::VolumeStore, &it.endpoint, &it.name),
                it.body.0.datastore.as_deref().and_then(datastore),
            )
        });
        settings.rules.retain(|it| {
            let RuleKindView::Datastores { names, .. } = &it.rule else { return true };
            // A rule shows a forgotten datastore by its id.
            let mut names =
                names.iter().filter(|it| it.parse::<berth_model::DatastoreId>().is_err());
            let owner = it.endpoint.as_deref().unwrap_or(SYSTEM_ENDPOINT);
            !waiting
                .add(Key::owned(Kind::Rule, owner, &it.name), names.find_map(|it| datastore(it)))
        });
        // A service must not put new data anywhere before the stores and rules exist.
        let first = waiting.first().map(|it| format!("{it} is waiting"));
        let reason = (!has_hosts).then(|| "no host has joined".to_owned()).or(first);
        for it in settings.services.iter().filter(|_| reason.is_some()) {
            let current = fleet
                .endpoint_named(&it.endpoint)
                .and_then(|owner| fleet.service_named(owner.id, &it.name));
            if current.is_none_or(|now| {
                !show::service_spec(fleet, now.meta.endpoint, &now.spec)
                    .is_ok_and(|now| now == it.body)
            }) {
                waiting.add(Key::owned(Kind::Service, &it.endpoint, &it.name), reason.clone());
            }
        }
        waiting
    }

    /// Returns the first object that waits, apart from the missing hosts themselves.
    pub fn first(&self) -> Option<&Key> {
        self.0.keys().find(|it| it.kind != Kind::Host)
    }

    fn add(&mut self, key: Key, reason: Option<String>) -> bool {
        reason.map(|reason| self.0.insert(key, reason)).is_some()
    }
}
