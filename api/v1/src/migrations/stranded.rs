//! The stored objects that become unreachable when a drained host or cluster is powered off.

use crate::api::in_background;
use crate::call::Call;
use crate::errors::{Problem, ProblemKind};
use crate::operation::{Content, HttpMethod, Operation, ResponseSpec, handler, schema_of};
use crate::parameter::Parameter;
use crate::request::reading;
use crate::{host_selector, lookup};
use actix_web::HttpResponse;
use berth_api_operations::access::RequiredAccess;
use berth_model::view::{StrandedItemView, StrandedView, bounds};
use berth_model::{Access, Datastore, DatastoreId, EndpointId, VmState, VolumeState};
use berth_scheduler::Fleet;
use berth_scheduler_core::image_copies::stranded_on;
use std::collections::BTreeSet;

const OF_HOST: Operation = Operation {
    verb: HttpMethod::Get,
    path: "/v1/hosts/{host}/stranded",
    id: "listStrandedOnHost",
    needs: RequiredAccess::Cell(Access::Viewer),
    tag: "hosts",
    summary: "List the volumes, stopped containers and images that only this host can reach.",
    parameters: &[&[Parameter::path("host", bounds::NAME, "Name or id of a host.", "idle")]],
    body: None,
    answers: &[ResponseSpec {
        status: 200,
        summary: "The objects that a drain leaves behind.",
        content: &[Content::Json(schema_of::<StrandedView>)],
        etag: false,
    }],
    problems: &[ProblemKind::Conflict],
    links: &[],
    handler: handler!(of_host),
};

pub const OPERATIONS: &[Operation] = &[
    OF_HOST,
    Operation {
        path: "/v1/stranded",
        id: "listStrandedOnHosts",
        summary: "List the volumes, stopped containers and images that only these hosts can reach.",
        parameters: &[&[host_selector::REQUIRED]],
        problems: &[ProblemKind::NotFound, ProblemKind::Conflict],
        handler: handler!(of_hosts),
        ..OF_HOST
    },
    Operation {
        path: "/v1/clusters/{cluster}/stranded",
        id: "listStrandedInCluster",
        tag: "clusters",
        summary: "List the volumes, stopped containers and images that only this cluster can reach.",
        parameters: &[&[Parameter::path(
            "cluster",
            bounds::NAME,
            "Name or id of a cluster.",
            "spare",
        )]],
        handler: handler!(of_cluster),
        ..OF_HOST
    },
];

async fn of_host(call: Call) -> Result<HttpResponse, Problem> {
    let fleet = reading(&call).await?.fleet;
    let id = lookup::host(&fleet, call.path("host"))?.id;
    let _permit = call.api.query_permit().await?;
    let view = move || stranded(&fleet, |store| store.hosts.iter().eq([&id]));
    Ok(HttpResponse::Ok().json(in_background(view).await?))
}

async fn of_hosts(call: Call) -> Result<HttpResponse, Problem> {
    let fleet = reading(&call).await?.fleet;
    let hosts = host_selector::in_query(&call, &fleet, "host")?.unwrap_or_default();
    let _permit = call.api.query_permit().await?;
    let is_private = move |store: &Datastore| {
        !store.hosts.is_empty() && store.hosts.iter().all(|id| hosts.contains(id))
    };
    Ok(HttpResponse::Ok().json(in_background(move || stranded(&fleet, is_private)).await?))
}

async fn of_cluster(call: Call) -> Result<HttpResponse, Problem> {
    let fleet = reading(&call).await?.fleet;
    let id = lookup::cluster(&fleet, call.path("cluster"))?.id;
    let _permit = call.api.query_permit().await?;
    let view = move || stranded(&fleet, |store| fleet.clusters_at(store.id).eq([id]));
    Ok(HttpResponse::Ok().json(in_background(view).await?))
}

fn stranded(fleet: &Fleet, is_private: impl Fn(&Datastore) -> bool) -> StrandedView {
    let private: BTreeSet<DatastoreId> =
        fleet.datastores().filter(|store| is_private(store)).map(|store| store.id).collect();
    let mut view = StrandedView::default();
    let mut add = |kind: &str, name: &str, owner: EndpointId, store: Option<DatastoreId>| {
        let store = store.filter(|id| private.contains(id)).and_then(|id| fleet.datastore(id));
        let Some(store) = store else { return };
        let mut item = StrandedItemView::default();
        (item.kind, item.name, item.datastore) = (kind.into(), name.into(), store.name.clone());
        item.endpoint = fleet.endpoint(owner).map(|it| it.name.clone()).unwrap_or_default();
        view.items.push(item);
    };
    for volume in fleet.volumes().filter(|volume| volume.state != VolumeState::Removing) {
        add("volume", &volume.name, volume.endpoint(), volume.datastore());
    }
    for vm in fleet.containers().filter(|vm| !fleet.is_relocatable(vm) && !vm.is_system_vm()) {
        if matches!(vm.state, VmState::Created | VmState::Exited { .. } | VmState::Waiting { .. }) {
            add("container-vm", &vm.name, vm.endpoint(), vm.datastore);
        }
    }
    for image in fleet.images_of(EndpointId::SYSTEM) {
        if let Some(store) = stranded_on(fleet, image, |id| private.contains(id)) {
            let name =
                image.references.iter().next().cloned().unwrap_or_else(|| image.id.to_string());
            add("image", &name, image.meta.endpoint, Some(store));
        }
    }
    view
}
