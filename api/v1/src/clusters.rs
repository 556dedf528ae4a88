//! Cluster operations: create, get, list, replace and remove.

use super::api::newest;
use super::call::Call;
use super::errors::{Problem, ProblemKind, gone};
use super::operation::{
    Body, Content, HttpMethod, Link, Operation, ResponseSpec, handler, schema_of,
};
use super::page::Page;
use super::parameter::{BY_NAME, CHANGE, LIST, Parameter, READ, WRITE, fields};
use super::policies::set_failover;
use super::request::{
    WriteRequest, condition, read_response, reading, with_location, write_response,
};
use super::revision::revision;
use super::settings::bodies::{ClusterBody, Put};
use super::settings::objects;
use super::settings::plan::{Plan, check_unconditional};
use super::{lookup, policies, show};
use actix_web::HttpResponse;
use actix_web::http::StatusCode;
use berth_api_operations::access::RequiredAccess;
use berth_model::command::CommandBody;
use berth_model::event::Subject;
use berth_model::view::{ClusterRequest, ClusterView, FailoverRequest, ListView, bounds};
use berth_model::{Access, ClusterId, EndpointId};

const NAME: Parameter =
    Parameter::path("cluster", bounds::NAME, "Name or id of a cluster.", "main");
/// The cluster path parameter, with an empty cluster as its OpenAPI example so that the example
/// `DELETE` succeeds.
const EMPTY: Parameter =
    Parameter::path("cluster", bounds::NAME, "Name or id of a cluster.", "spare");

/// The cluster path parameter, with a cluster that no other example uses.
const NEW: Parameter = Parameter::path("cluster", bounds::NAME, "Name or id of a cluster.", "lab");

pub type PutBody = Put<ClusterBody, ClusterView>;

pub const ONE: ResponseSpec = ResponseSpec {
    status: 200,
    summary: "The cluster.",
    content: &[Content::Json(schema_of::<ClusterView>)],
    etag: true,
};

pub const OPERATIONS: &[Operation] = &[
    Operation {
        verb: HttpMethod::Get,
        path: "/v1/clusters",
        id: "listClusters",
        needs: RequiredAccess::Cell(Access::Viewer),
        tag: "clusters",
        summary: "List clusters.",
        parameters: &[LIST, BY_NAME, &[fields(schema_of::<ClusterView>)]],
        body: None,
        answers: &[ResponseSpec {
            status: 200,
            summary: "A page of clusters.",
            content: &[Content::Json(schema_of::<ListView<ClusterView>>)],
            etag: true,
        }],
        problems: &[],
        links: &[],
        handler: handler!(list),
    },
    Operation {
        verb: HttpMethod::Post,
        path: "/v1/clusters",
        id: "createCluster",
        needs: RequiredAccess::Cell(Access::Admin),
        tag: "clusters",
        summary: "Create a cluster. Hosts join it through their configuration.",
        parameters: &[WRITE],
        body: Some(Body {
            schema: schema_of::<ClusterRequest>,
            required: true,
            example: r#"{"name": "edge", "policy": {"strategy": "pack"}}"#,
        }),
        answers: &[ResponseSpec { status: 201, summary: "The new cluster.", ..ONE }],
        problems: &[
            ProblemKind::NameTaken,
            ProblemKind::Conflict,
            ProblemKind::Contradiction,
            ProblemKind::NotFound,
            ProblemKind::LowSpace,
        ],
        links: &[
            Link {
                status: 201,
                to: "getCluster",
                parameter: "cluster",
                from: "$response.body#/id",
            },
            Link {
                status: 201,
                to: "deleteCluster",
                parameter: "cluster",
                from: "$response.body#/id",
            },
        ],
        handler: handler!(create),
    },
    Operation {
        verb: HttpMethod::Get,
        path: "/v1/clusters/{cluster}",
        id: "getCluster",
        needs: RequiredAccess::Cell(Access::Viewer),
        tag: "clusters",
        summary: "Get a cluster with its capacity and allocations.",
        parameters: &[&[NAME, fields(schema_of::<ClusterView>)], READ],
        body: None,
        answers: &[ONE],
        problems: &[],
        links: &[],
        handler: handler!(get),
    },
    Operation {
        verb: HttpMethod::Put,
        path: "/v1/clusters/{cluster}",
        id: "putCluster",
        needs: RequiredAccess::Cell(Access::Admin),
        tag: "clusters",
        summary: "Create a cluster, or replace its policy and failover clusters.",
        parameters: &[&[NEW], CHANGE],
        body: Some(Body {
            schema: schema_of::<PutBody>,
            required: true,
            example: r#"{"policy": {"strategy": "pack"}, "failover_clusters": []}"#,
        }),
        answers: &[ONE, ResponseSpec { status: 201, summary: "The new cluster.", ..ONE }],
        problems: &[
            ProblemKind::NameTaken,
            ProblemKind::Conflict,
            ProblemKind::Contradiction,
            ProblemKind::NotSupported,
            ProblemKind::LowSpace,
        ],
        links: &[],
        handler: handler!(put),
    },
    Operation {
        verb: HttpMethod::Delete,
        path: "/v1/clusters/{cluster}",
        id: "deleteCluster",
        needs: RequiredAccess::Cell(Access::Admin),
        tag: "clusters",
        summary: "Remove a cluster that has no hosts.",
        parameters: &[&[EMPTY], CHANGE],
        body: None,
        answers: &[ResponseSpec {
            status: 204,
            summary: "The object was \
            removed.",
            content: &[],
            etag: false,
        }],
        problems: &[ProblemKind::InUse],
        links: &[],
        handler: handler!(delete),
    },
    Operation {
        verb: HttpMethod::Get,
        path: "/v1/clusters/{cluster}/failover",
        id: "getFailoverClusters",
        needs: RequiredAccess::Cell(Access::Viewer),
        tag: "clusters",
        summary: "Get the clusters to which the cluster's container VMs may fail over.",
        parameters: &[&[NAME], READ],
        body: None,
        answers: &[ResponseSpec {
            status: 200,
            summary: "The settings, as a body for `PUT`.",
            content: &[Content::Json(schema_of::<FailoverRequest>)],
            etag: true,
        }],
        problems: &[],
        links: &[],
        handler: handler!(get_failover),
    },
    Operation {
        verb: HttpMethod::Put,
        path: "/v1/clusters/{cluster}/failover",
        id: "putFailoverClusters",
        needs: RequiredAccess::Cell(Access::Admin),
        tag: "clusters",
        summary: "Set the other clusters to which the cluster's container VMs may fail over.",
        parameters: &[&[NAME], WRITE],
        body: Some(Body { schema: schema_of::<FailoverRequest>, required: true, example: "{}" }),
        answers: &[ONE],
        problems: &[ProblemKind::Conflict, ProblemKind::LowSpace],
        links: &[],
        handler: handler!(put_failover),
    },
];

async fn list(call: Call) -> Result<HttpResponse, Problem> {
    let reading = reading(&call).await?;
    let fleet = &reading.fleet;
    let list = Page::read(&call, fleet)?.of_named(
        fleet,
        fleet.clusters(),
        |cluster| cluster.id.to_string(),
        |cluster| &cluster.name,
        |cluster| &cluster.meta.labels,
        |cluster| show::cluster(fleet, cluster),
    );
    Ok(read_response(&call, &reading, &list.revision.0, &list))
}

async fn get(call: Call) -> Result<HttpResponse, Problem> {
    let reading = reading(&call).await?;
    let fleet = &reading.fleet;
    let view = show::cluster(fleet, lookup::cluster(fleet, call.path("cluster"))?);
    // Use the whole fleet's revision as the ETag, because the response includes totals over the
    // cluster's hosts, which change independently of the cluster's record.
    Ok(read_response(&call, &reading, &revision(fleet, fleet.index()).0, &view))
}

async fn create(call: Call) -> Result<HttpResponse, Problem> {
    let write = WriteRequest::read(&call);
    let body: ClusterRequest = call.body()?;
    let reading = reading(&call).await?;
    let policy = policies::policy_of_new(&reading.fleet, body.policy)?;
    let id = ClusterId::from_bytes(write.derive_short("cluster id"));
    let create = CommandBody::CreateCluster { id, name: body.name, policy };
    let api = &call.api;
    write.submit(api, EndpointId::SYSTEM, "create cluster", create).await?;
    let fleet = newest(api);
    let cluster = fleet.cluster(id).ok_or_else(|| gone("cluster"))?;
    let etag = revision(&fleet, cluster.meta.modified);
    let response = write_response(StatusCode::CREATED, &etag.0, &show::cluster(&fleet, cluster));
    Ok(with_location(response, &format!("/v1/clusters/{id}")))
}

async fn put(call: Call) -> Result<HttpResponse, Problem> {
    let write = WriteRequest::read(&call);
    let body = call.body::<PutBody>()?.body;
    let (fleet, name) = (reading(&call).await?.fleet, call.path("cluster"));
    let mut plan = Plan::new(&fleet, &write, format!("cluster {name}"));
    let (id, condition) = match lookup::cluster(&fleet, name) {
        Ok(cluster) => {
            let (id, modified) = (cluster.id, cluster.meta.modified);
            let condition = condition(&call, &fleet, Subject::Cluster(id), modified)?;
            (id, condition.map(|condition| (condition, modified)))
        }
        Err(problem) if name.parse::<ClusterId>().is_ok() => return Err(problem),
        Err(_) => {
            check_unconditional(&call)?;
            (objects::create_cluster(&mut plan, name, &body)?, None)
        }
    };
    objects::configure_cluster(&mut plan, id, &body, true)?;
    plan.submit(&call.api, condition).await?;
    let after = newest(&call.api);
    let view = show::cluster(&after, after.cluster(id).ok_or_else(|| gone("cluster"))?);
    let etag = revision(&after, after.index());
    if fleet.cluster(id).is_some() {
        return Ok(write_response(StatusCode::OK, &etag.0, &view));
    }
    let response = write_response(StatusCode::CREATED, &etag.0, &view);
    Ok(with_location(response, &format!("/v1/clusters/{id}")))
}

async fn delete(call: Call) -> Result<HttpResponse, Problem> {
    let write = WriteRequest::read(&call);
    let reading = reading(&call).await?;
    let found = lookup::cluster(&reading.fleet, call.path("cluster"));
    let Some(cluster) = write.unless_already_removed(&reading.fleet, "remove cluster", found)?
    else {
        return Ok(HttpResponse::NoContent().finish());
    };
    let id = cluster.id;
    let subject = Subject::Cluster(id);
    let condition = condition(&call, &reading.fleet, subject, cluster.meta.modified)?;
    let remove = CommandBody::RemoveCluster { cluster: id };
    let api = &call.api;
    write.submit_if(api, EndpointId::SYSTEM, "remove cluster", condition, remove).await?;
    Ok(HttpResponse::NoContent().finish())
}

async fn put_failover(call: Call) -> Result<HttpResponse, Problem> {
    let write = WriteRequest::read(&call);
    let body: FailoverRequest = call.body()?;
    let fleet = reading(&call).await?.fleet;
    let cluster = lookup::cluster(&fleet, call.path("cluster"))?.id;
    let set = set_failover(&fleet, cluster, body.clusters.as_deref())?;
    write.submit(&call.api, EndpointId::SYSTEM, "set failover clusters", set).await?;
    let fleet = newest(&call.api);
    let view = show::cluster(&fleet, fleet.cluster(cluster).ok_or_else(|| gone("cluster"))?);
    Ok(write_response(StatusCode::OK, &revision(&fleet, fleet.index()).0, &view))
}

async fn get_failover(call: Call) -> Result<HttpResponse, Problem> {
    let reading = reading(&call).await?;
    let fleet = &reading.fleet;
    let mut view = FailoverRequest::default();
    view.clusters =
        show::cluster(fleet, lookup::cluster(fleet, call.path("cluster"))?).failover_clusters;
    Ok(read_response(&call, &reading, &revision(fleet, fleet.index()).0, &view))
}
