//! An endpoint's volume stores, which map a label to the location of new volumes.

use super::{check_path_component, check_size};
use crate::fleet::admit::invalid;
use crate::fleet::{ApplyContext, Fleet, hash};
use berth_model::change::{Answer, Change};
use berth_model::event::Subject;
use berth_model::volume::{DEFAULT_STORE, StorePlace, default_store_of};
use berth_model::{Bytes, ChangedPart, Cluster, EndpointId, Record, Rejection, VolumeStore};
use std::sync::Arc;

impl Fleet {
    /// Returns the endpoint's volume store with this label.
    pub fn volume_store(&self, endpoint: EndpointId, label: &str) -> Option<&VolumeStore> {
        self.volume_stores.get(&(endpoint, label.to_owned())).map(AsRef::as_ref)
    }

    /// Returns the label and store for volumes in `cluster` that specify no store: the cluster's
    /// default store, or else the endpoint's.
    pub fn default_volume_store(
        &self,
        endpoint: EndpointId,
        cluster: &Cluster,
    ) -> Option<(String, &VolumeStore)> {
        let labels = [default_store_of(&cluster.name), DEFAULT_STORE.to_owned()];
        labels
            .into_iter()
            .find_map(|label| self.volume_store(endpoint, &label).map(|store| (label, store)))
    }

    /// Returns whether `label` names the default store of the endpoint or of a cluster.
    pub fn is_default_store(&self, label: &str) -> bool {
        let cluster = label.strip_prefix(DEFAULT_STORE).and_then(|rest| rest.strip_prefix('.'));
        label == DEFAULT_STORE || cluster.is_some_and(|name| self.cluster_named(name).is_some())
    }

    /// Returns all volume stores of the endpoint, ordered by label.
    pub fn volume_stores(
        &self,
        endpoint: EndpointId,
    ) -> impl Iterator<Item = (&str, &VolumeStore)> {
        self.volume_stores
            .range((endpoint, String::new())..)
            .take_while(move |((owner, _), _)| *owner == endpoint)
            .map(|((_, label), store)| (label.as_str(), &**store))
    }

    /// Returns the space charged for the volumes in one of the endpoint's stores, including
    /// snapshots.
    pub fn volume_store_usage(&self, endpoint: EndpointId, label: &str) -> Bytes {
        let usage = self.indexes.store_usage.get(&(endpoint, label.to_owned()));
        usage.copied().unwrap_or_default()
    }

    /// Sets a volume store, or removes it if `store` is `None`. Only cell operators may do this.
    /// Existing volumes are not moved.
    pub(in crate::fleet) fn set_volume_store(
        &mut self,
        at: ApplyContext,
        endpoint: EndpointId,
        label: String,
        store: Option<VolumeStore>,
    ) -> Answer {
        if at.endpoint != EndpointId::SYSTEM || !self.endpoints.contains_key(&endpoint) {
            return Err(Rejection::NoSuchEndpoint);
        }
        if self.volume_store(endpoint, &label) == store.as_ref() {
            return Ok(Change::Nothing);
        }
        if let Some(store) = &store {
            check_path_component("volume store label", &label)?;
            self.check_store(store)?;
        }
        self.put_volume_store((endpoint, label), store);
        // A store has no version of its own, so conditions use its endpoint's.
        if let Some(mut owner) = self.endpoint(endpoint).filter(|_| self.has_safeguards()).cloned()
        {
            owner.meta.modified = at.index;
            self.put_endpoint(owner);
        }
        self.emit_change(at, endpoint, Subject::Endpoint(endpoint), ChangedPart::VolumeStores);
        Ok(Change::EndpointConfigured { endpoint })
    }

    /// Removes all volume stores of a deleted endpoint.
    pub(in crate::fleet) fn forget_volume_stores(&mut self, endpoint: EndpointId) {
        let labels: Vec<String> =
            self.volume_stores(endpoint).map(|(label, _)| label.to_owned()).collect();
        labels.into_iter().for_each(|label| self.put_volume_store((endpoint, label), None));
    }

    fn put_volume_store(&mut self, key: (EndpointId, String), store: Option<VolumeStore>) {
        let before = match store {
            Some(store) => {
                self.hash.add(hash::volume_store(&key, &store));
                self.volume_stores.insert(key.clone(), Arc::new(store))
            }
            None => {
                self.forget_extension(&Record::VolumeStore(key.0, key.1.clone()));
                self.volume_stores.remove(&key)
            }
        };
        if let Some(before) = before {
            self.hash.take(hash::volume_store(&key, &before));
        }
    }

    fn check_store(&self, store: &VolumeStore) -> Result<(), Rejection> {
        let folder = match &store.place {
            StorePlace::Datastore { datastore, folder } => {
                if !self.datastores.contains_key(datastore) {
                    return Err(Rejection::NoSuchDatastore(*datastore));
                }
                folder
            }
            StorePlace::Class { class, folder } => {
                if class.is_empty() {
                    return Err(invalid("datastore class", class, "must not be empty"));
                }
                folder
            }
            StorePlace::Nfs(export) => {
                if !export.path.starts_with('/') {
                    return Err(invalid("NFS export", &export.path, "must be an absolute path"));
                }
                if export.minor > 2 {
                    let minor = export.minor.to_string();
                    return Err(invalid("NFS 4 minor version", &minor, "0, 1 or 2"));
                }
                if let Some(quota) = store.quota {
                    let rule = "an NFS store cannot have a quota; set quotas on the NFS server";
                    return Err(invalid("volume store quota", &quota.to_string(), rule));
                }
                return Ok(());
            }
        };
        check_path_component("volume folder", folder)?;
        check_size(store.capacity)
    }
}
