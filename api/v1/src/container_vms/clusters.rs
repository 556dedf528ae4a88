//! Explains a container VM's cluster, and compares the clusters of its endpoint.

use crate::call::Call;
use crate::errors::{Problem, ProblemKind};
use crate::operation::{Content, HttpMethod, Operation, ResponseSpec, handler, schema_of};
use crate::request::reading;
use crate::{lookup, show};
use actix_web::HttpResponse;
use berth_api_operations::access::RequiredAccess;
use berth_api_operations::cluster_reason::cluster_reason;
use berth_model::Access;
use berth_model::view::{ClusterChoiceView, ClusterFitView};
use berth_scheduler_core::placement::relocation;

pub const OPERATIONS: &[Operation] = &[Operation {
    verb: HttpMethod::Get,
    path: "/v1/container-vms/{container}/clusters",
    id: "explainCluster",
    needs: RequiredAccess::Endpoint(Access::Viewer),
    tag: "container-vms",
    summary: "Explain why a container VM is in its cluster, and which clusters have room for it.",
    parameters: &[&[super::container("mobile")]],
    body: None,
    answers: &[ResponseSpec {
        status: 200,
        summary: "The reason, and each cluster of its endpoint.",
        content: &[Content::Json(schema_of::<ClusterChoiceView>)],
        etag: false,
    }],
    problems: &[ProblemKind::Ambiguous],
    links: &[],
    handler: handler!(explain),
}];

async fn explain(call: Call) -> Result<HttpResponse, Problem> {
    let fleet = &reading(&call).await?.fleet;
    let vm = lookup::container_vm(&call.caller, fleet, call.path("container"))?;
    let fits = relocation::room_by_cluster(fleet, vm).into_iter().map(|(cluster, refusal)| {
        let why = refusal.map(|explanation| show::explanation(fleet, &explanation).summary);
        ClusterFitView { name: show::cluster_name(fleet, cluster), fits: why.is_none(), why }
    });
    let mut clusters: Vec<ClusterFitView> = fits.collect();
    clusters.sort_by(|one, other| one.name.cmp(&other.name));
    Ok(HttpResponse::Ok().json(ClusterChoiceView {
        cell: show::cell_name(fleet),
        cluster: fleet.cluster_of(vm).map(|cluster| cluster.name.clone()),
        reason: cluster_reason(fleet, vm),
        clusters,
    }))
}
