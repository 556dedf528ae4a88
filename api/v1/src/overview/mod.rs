//! Summaries for the web console and `berth status`: the caller's identity, the cell's health, and
//! a cluster's map of hosts and their VMs.

mod attention;
mod map;
mod progress;
#[cfg(test)]
mod tests;

use super::api::in_background;
use super::call::Call;
use super::errors::{Problem, ProblemKind};
use super::machines::Schedulers;
use super::operation::{Content, HttpMethod, Operation, ResponseSpec, handler, schema_of};
use super::page::{Page, natural_order};
use super::parameter::{BY_NAME, CONSISTENCY, LIST, Parameter, ParameterType};
use super::request::{read_response, reading, with_freshness};
use super::{lookup, show};
use actix_web::HttpResponse;
use berth_api_operations::access::RequiredAccess;
use berth_model::command::Principal;
use berth_model::view::{
    CallerView, ClusterSummaryView, HeadroomView, ListView, OverviewView, bounds,
};
use berth_model::{Access, Cluster, EndpointId, Host};
use berth_scheduler::Fleet;
use berth_scheduler_core::headroom;
use std::collections::BTreeMap;

pub const OPERATIONS: &[Operation] = &[
    Operation {
        verb: HttpMethod::Get,
        path: "/v1/caller",
        id: "getCaller",
        needs: RequiredAccess::Endpoint(Access::Viewer),
        tag: "cell",
        summary: "Get the name, role and scope of the credential that is presented.",
        parameters: &[&[CONSISTENCY]],
        body: None,
        answers: &[ResponseSpec {
            status: 200,
            summary: "The caller.",
            content: &[Content::Json(schema_of::<CallerView>)],
            etag: false,
        }],
        problems: &[],
        links: &[],
        handler: handler!(caller),
    },
    Operation {
        verb: HttpMethod::Get,
        path: "/v1/overview",
        id: "getOverview",
        needs: RequiredAccess::Endpoint(Access::Viewer),
        tag: "cell",
        summary: "Get the health and capacity of the cell, and the problems that need attention.",
        parameters: &[&[CONSISTENCY]],
        body: None,
        answers: &[ResponseSpec {
            status: 200,
            summary: "The overview.",
            content: &[Content::Json(schema_of::<OverviewView>)],
            etag: false,
        }],
        problems: &[],
        links: &[],
        handler: handler!(overview),
    },
    Operation {
        verb: HttpMethod::Get,
        path: "/v1/clusters/{cluster}/map",
        id: "getClusterMap",
        needs: RequiredAccess::Cell(Access::Viewer),
        tag: "clusters",
        summary: "List a cluster's hosts with the container VMs on each.",
        parameters: &[
            LIST,
            BY_NAME,
            &[
                Parameter::path("cluster", bounds::NAME, "Name or id of a cluster.", "main"),
                Parameter::query(
                    "troubled",
                    ParameterType::Truth,
                    "List only hosts whose condition is not `connected`.",
                ),
            ],
        ],
        body: None,
        answers: &[ResponseSpec {
            status: 200,
            summary: "A page of hosts.",
            content: &[Content::Json(schema_of::<ListView<map::MapHost>>)],
            etag: true,
        }],
        problems: &[ProblemKind::NotFound],
        links: &[],
        handler: handler!(cluster_map),
    },
];

async fn caller(call: Call) -> Result<HttpResponse, Problem> {
    let reading = reading(&call).await?;
    let (fleet, caller) = (&reading.fleet, &call.caller);
    let token = if let Principal::Token(id) = caller.principal { fleet.token(id) } else { None };
    let view = CallerView {
        cell: show::cell_name(fleet),
        name: token.map_or_else(|| caller.principal.to_string(), |token| token.name.clone()),
        role: caller.access,
        endpoint: caller.endpoint.map(|id| show::endpoint_name(fleet, id)),
    };
    Ok(with_freshness(HttpResponse::Ok().json(view), &reading))
}

async fn overview(call: Call) -> Result<HttpResponse, Problem> {
    let reading = reading(&call).await?;
    let fleet = reading.fleet.clone();
    let view = if let Some(tenant) = call.caller.endpoint {
        in_background(move || of_tenant(&fleet, tenant)).await?
    } else {
        let (api, group) = (call.api.clone(), crate::replicas::status(&call.api).await);
        in_background(move || {
            of_cell(&fleet, &Schedulers { group, reports: api.scheduler.reports(&fleet) })
        })
        .await?
    };
    Ok(with_freshness(HttpResponse::Ok().json(view), &reading))
}

fn of_cell(fleet: &Fleet, schedulers: &Schedulers) -> OverviewView {
    let mut clusters: Vec<_> = fleet.clusters().map(|cluster| summary(fleet, cluster)).collect();
    clusters.sort_by(|one, other| natural_order(&one.name, &other.name));
    let mut hosts = BTreeMap::new();
    for (condition, count) in clusters.iter().flat_map(|cluster| &cluster.hosts) {
        *hosts.entry(condition.clone()).or_default() += count;
    }
    let (attention, attention_omitted) = attention::of_cell(fleet, schedulers);

    OverviewView {
        cell: show::cell_name(fleet),
        hosts,
        container_vms: show::container_vm_counts(fleet, EndpointId::SYSTEM),
        migrations: fleet.migrations().len() as u64,
        clusters,
        attention,
        attention_omitted,
    }
}

fn of_tenant(fleet: &Fleet, tenant: EndpointId) -> OverviewView {
    let (attention, attention_omitted) = attention::of_tenant(fleet, tenant);
    OverviewView {
        cell: show::cell_name(fleet),
        hosts: BTreeMap::new(),
        container_vms: show::container_vm_counts(fleet, tenant),
        migrations: fleet.migrations().filter(|one| one.endpoint == tenant).count() as u64,
        clusters: Vec::new(),
        attention,
        attention_omitted,
    }
}

fn summary(fleet: &Fleet, cluster: &Cluster) -> ClusterSummaryView {
    let sums = headroom::of_cluster(fleet, cluster);
    ClusterSummaryView {
        name: cluster.name.clone(),
        hosts: show::host_conditions(fleet, cluster),
        placed: sums.placed,
        allocatable: show::resources(sums.allocatable),
        allocated: show::resources(sums.allocated),
        headroom: sums.headroom.map(|left| HeadroomView {
            cpu_millis: left.cpu_millis,
            memory_bytes: left.memory_bytes,
        }),
    }
}

async fn cluster_map(call: Call) -> Result<HttpResponse, Problem> {
    let reading = reading(&call).await?;
    let fleet = &reading.fleet;
    let cluster = lookup::cluster(fleet, call.path("cluster"))?;
    let only_unhealthy = call.flag("troubled");
    let matches = |host: &&Host| !only_unhealthy || show::condition(fleet, host).0 != "connected";
    let list = Page::read(&call, fleet)?.of_named(
        fleet,
        fleet.hosts_of(cluster.id).filter(matches),
        |host| host.id.to_string(),
        |host| &host.facts.name,
        |host| &host.facts.labels,
        |host| map::host(fleet, host),
    );
    Ok(read_response(&call, &reading, &list.revision.0, &list))
}
