//! Creation and configuration of endpoints. See `policy` for their limits, and `removal` for their
//! deletion.

mod policy;
mod removal;

use super::cell::bootstrap::{check_defaults, id_taken};
use super::names::{check_name, taken};
use super::{ApplyContext, Fleet, hash};
use berth_model::change::Answer;
use berth_model::endpoint::EndpointDefaults;
use berth_model::rejection::NameKind;
use berth_model::{
    Change, ChangedPart, Endpoint, EndpointId, EndpointPolicy, Extension, FeatureLevel,
    FleetEventKind, Quota, Rejection, Subject,
};
use std::collections::BTreeMap;
use std::sync::Arc;

impl Fleet {
    pub(super) fn create_endpoint(
        &mut self,
        at: ApplyContext,
        id: EndpointId,
        name: String,
        defaults: EndpointDefaults,
    ) -> Answer {
        check_name(NameKind::Endpoint, &name)?;
        check_defaults(&defaults)?;
        if id == EndpointId::SYSTEM {
            return Err(id_taken("endpoint id", &id));
        }
        if self.names.endpoints.contains_key(&name) {
            return Err(taken(NameKind::Endpoint, &name));
        }
        if self.endpoints.contains_key(&id) {
            return Err(id_taken("endpoint id", &id));
        }
        self.add_endpoint(at, id, name, defaults);
        Ok(Change::EndpointCreated { endpoint: id })
    }

    /// Changes an endpoint's settings. Lowering a quota below the current usage removes nothing,
    /// but blocks new allocations. `cold_boot` applies only to container VMs that are created
    /// later; `None` leaves that setting unchanged.
    pub(super) fn set_up_endpoint(
        &mut self,
        at: ApplyContext,
        id: EndpointId,
        defaults: EndpointDefaults,
        quota: Quota,
        cold_boot: Option<bool>,
    ) -> Answer {
        self.change_endpoint(at, id, |endpoint| {
            endpoint.defaults = defaults;
            endpoint.quota = quota;
            endpoint.boot_cold(cold_boot.unwrap_or(endpoint.boots_cold()));
        })
    }

    pub(super) fn set_endpoint_labels(
        &mut self,
        at: ApplyContext,
        id: EndpointId,
        labels: Vec<(String, Option<String>)>,
    ) -> Answer {
        self.change_endpoint(at, id, |endpoint| {
            for (name, value) in labels {
                endpoint.set_label(&name, value);
            }
        })
    }

    pub(super) fn change_endpoint(
        &mut self,
        at: ApplyContext,
        id: EndpointId,
        change: impl FnOnce(&mut Endpoint),
    ) -> Answer {
        let Some(before) = self.endpoint(id) else { return Err(Rejection::NoSuchEndpoint) };
        let mut endpoint = Endpoint::clone(before);
        change(&mut endpoint);
        if self.feature_level >= FeatureLevel::EXTENSIONS {
            endpoint.convert_labels();
        }
        if endpoint == *before {
            return Ok(Change::Nothing);
        }
        check_defaults(&endpoint.defaults)?;
        endpoint.meta.modified = at.index;
        self.put_endpoint(endpoint);
        self.note_opportunity(at.index);
        self.emit_change(at, id, Subject::Endpoint(id), ChangedPart::Settings);
        Ok(Change::EndpointConfigured { endpoint: id })
    }

    pub(super) fn add_endpoint(
        &mut self,
        at: ApplyContext,
        id: EndpointId,
        name: String,
        defaults: EndpointDefaults,
    ) {
        let meta = at.meta(id, BTreeMap::new());
        self.names.endpoints.insert(name.clone(), id);
        let quota = Quota::default();
        self.put_endpoint(Endpoint {
            id,
            name,
            image_store: None,
            defaults,
            quota,
            policy: EndpointPolicy::default(),
            deleting: false,
            extension: Extension::EMPTY,
            meta,
        });
        self.emit(at, id, Subject::Endpoint(id), FleetEventKind::Created);
    }

    pub(super) fn put_endpoint(&mut self, endpoint: Endpoint) {
        self.hash.add(hash::endpoint(&endpoint));
        if let Some(before) = self.endpoints.insert(endpoint.id, Arc::new(endpoint)) {
            self.hash.take(hash::endpoint(&before));
        }
    }
}
