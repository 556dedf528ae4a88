//! The part of a datastore drain that copies images, and finds the running container VMs that read them.

use super::deltas::{destination, qualified_name};
use crate::api::{Api, newest};
use crate::call::Call;
use crate::volumes::adoption::ask;
use berth_api_operations::image_prefetch::ImagePrefetcher;
use berth_api_operations::streams::StreamError;
use berth_model::stream::StreamRequest;
use berth_model::view::DrainedDeltaView;
use berth_model::{ContainerId, ContainerVm, DatastoreId, EndpointId, Host, HostState, Image};
use berth_scheduler::Fleet;
use futures_util::StreamExt as _;
use std::collections::BTreeSet;

/// Number of hosts that are asked at once.
const REQUESTS_MAX: usize = 32;

/// Copies each image that some host can read only on `from`. A failure is logged, and an image that no other
/// datastore has is then listed as staying.
pub async fn copy(call: &Call, from: DatastoreId, to: Option<DatastoreId>) {
    let (fleet, operations) = (newest(&call.api), &call.api.operations);
    let (scheduler, streams) = (&operations.scheduler, &operations.streams);
    let prefetcher = ImagePrefetcher { scheduler, streams, principal: &call.caller.principal };
    let is_needed = |image: &&Image| {
        let has_other = |host: &Host| {
            image.datastores.iter().any(|id| *id != from && host.facts.datastores.contains_key(id))
        };
        image.datastores.contains(&from) && !fleet.hosts_at(from).all(has_other)
    };
    for image in fleet.images_of(EndpointId::SYSTEM).filter(is_needed) {
        let to = destination(&fleet, (from, to), image.size).ok();
        if let Some(to) = to.filter(|to| !image.datastores.contains(to)) {
            prefetcher.copy_to(&fleet, image, to).await;
        }
    }
}

/// Returns the running container VMs that read their base disk from `datastore` and have their delta disk
/// elsewhere. Only the nodes know this. If a node does not respond, all its candidates are included.
pub async fn readers(api: &Api, fleet: &Fleet, datastore: DatastoreId) -> BTreeSet<ContainerId> {
    let may_read = |vm: &&ContainerVm| {
        let image = fleet.image(vm.endpoint(), vm.spec.image);
        vm.datastore != Some(datastore)
            && image.is_some_and(|it| it.datastores.contains(&datastore))
    };
    let mut requests = Vec::new();
    for host in
        fleet.hosts_at(datastore).filter(|it| matches!(it.state, HostState::Connected { .. }))
    {
        let candidates: Vec<_> =
            fleet.placed_on(host.id).filter(may_read).map(|vm| vm.id).collect();
        if !candidates.is_empty() {
            requests.push(readers_on(api, host, datastore, candidates));
        }
    }
    let answers = futures_util::stream::iter(requests).buffer_unordered(REQUESTS_MAX);
    answers.concat().await.into_iter().collect()
}

async fn readers_on(
    api: &Api,
    host: &Host,
    datastore: DatastoreId,
    candidates: Vec<ContainerId>,
) -> Vec<ContainerId> {
    let request = StreamRequest::BaseDiskReaders { datastore, containers: candidates.clone() };
    match ask(api, host, request).await {
        Ok(readers) => readers,
        Err(StreamError::Older(_)) => Vec::new(),
        Err(_) => candidates,
    }
}

pub fn states(fleet: &Fleet, readers: &BTreeSet<ContainerId>) -> Vec<DrainedDeltaView> {
    let state = |vm: &ContainerVm| DrainedDeltaView {
        container_vm: qualified_name(fleet, vm),
        migration: fleet.migration_of(vm.id).map(|it| it.number.count),
        stays: None,
    };
    readers.iter().filter_map(|id| fleet.container(*id)).map(state).collect()
}
