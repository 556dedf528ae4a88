//! Lists of any kind of object, with search and sorting.

use crate::view::{
    ClusterPolicyView, ClusterView, ContainerVmView, DatastoreView, EndpointView, HostView,
    ImageView, ListView, MigrationView, NetworkView, PodView, ReservationView, RuleView,
    ServiceView, VolumeView,
};
use crate::{Client, ClientError, ListQuery};
use serde::de::DeserializeOwned;

/// Options of a list in addition to [`ListQuery`]. The API refuses an option that the list lacks.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ListOptions {
    /// Filters by datastore. Applies to hosts, container VMs, pods and volumes.
    pub datastore: Option<String>,
    /// Filters by condition. Applies to hosts.
    pub condition: Option<String>,
    /// Filters by a part of the name, ignoring case. Applies to clusters, hosts, datastores,
    /// endpoints, container VMs, pods, services, secrets, volumes and an endpoint's networks.
    pub search: Option<String>,
    /// Sorts by name in natural order, instead of by id. Applies to the lists that have `search`.
    pub by_name: bool,
    /// Filters by host selectors, such as `h1` or `rack=r1`. Applies to hosts.
    pub hosts: Vec<String>,
}

impl ListOptions {
    pub(crate) fn query(&self, base: &ListQuery) -> Vec<(&'static str, String)> {
        let mut query = base.query();
        let named = [
            ("datastore", &self.datastore),
            ("condition", &self.condition),
            ("search", &self.search),
        ];
        for (name, value) in named {
            query.extend(value.iter().map(|value| (name, value.clone())));
        }
        query.extend(self.hosts.iter().map(|selector| ("host", selector.clone())));
        query.extend(self.by_name.then(|| ("sort", "name".to_owned())));
        query
    }
}

/// A kind of object that [`Client::list`] can list.
pub trait Listed: DeserializeOwned {
    const PATH: &'static str;
}

macro_rules! listed {
    ($($view:ty => $path:literal,)*) => {
        $(impl Listed for $view {
            const PATH: &'static str = $path;
        })*
    };
}

listed! {
    ClusterView => "/v1/clusters",
    ClusterPolicyView => "/v1/policies",
    HostView => "/v1/hosts",
    DatastoreView => "/v1/datastores",
    NetworkView => "/v1/networks",
    EndpointView => "/v1/endpoints",
    ImageView => "/v1/images",
    ContainerVmView => "/v1/container-vms",
    PodView => "/v1/pods",
    MigrationView => "/v1/migrations",
    ReservationView => "/v1/placements",
    RuleView => "/v1/rules",
    ServiceView => "/v1/services",
    VolumeView => "/v1/volumes",
}

impl Client {
    /// Fetches one page of the objects of type `T`.
    pub async fn list<T: Listed>(
        &self,
        query: &ListQuery,
        options: &ListOptions,
    ) -> Result<ListView<T>, ClientError> {
        self.get(T::PATH, &options.query(query)).await
    }
}
