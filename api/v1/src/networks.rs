//! The external networks that the host configurations name.

use super::call::Call;
use super::errors::{Problem, ProblemKind};
use super::operation::{Content, HttpMethod, Operation, ResponseSpec, handler, schema_of};
use super::page::Page;
use super::parameter::{LIST, Parameter, READ, fields};
use super::request::{read_response, reading};
use super::revision::revision;
use super::show;
use crate::host_selector;
use actix_web::HttpResponse;
use berth_api_operations::access::RequiredAccess;
use berth_model::Access;
use berth_model::view::{ListView, NetworkView, bounds};
use std::collections::BTreeMap;

const NAME: Parameter = Parameter::path("network", bounds::NAME, "Name of a network.", "front");

pub const OPERATIONS: &[Operation] = &[
    Operation {
        verb: HttpMethod::Get,
        path: "/v1/networks",
        id: "listNetworks",
        needs: RequiredAccess::Cell(Access::Viewer),
        tag: "networks",
        summary: "List the external networks that hosts reach. They have no labels.",
        parameters: &[
            LIST,
            &[
                host_selector::filter(
                    "Filter by a host that can reach it. Takes a host selector, such as `h1,h2` or `rack=r1`.",
                ),
                fields(schema_of::<NetworkView>),
            ],
        ],
        body: None,
        answers: &[ResponseSpec {
            status: 200,
            summary: "A page of networks.",
            content: &[Content::Json(schema_of::<ListView<NetworkView>>)],
            etag: true,
        }],
        problems: &[ProblemKind::NotFound],
        links: &[],
        handler: handler!(list),
    },
    Operation {
        verb: HttpMethod::Get,
        path: "/v1/networks/{network}",
        id: "getNetwork",
        needs: RequiredAccess::Cell(Access::Viewer),
        tag: "networks",
        summary: "Get an external network and the hosts that reach it.",
        parameters: &[&[NAME, fields(schema_of::<NetworkView>)], READ],
        body: None,
        answers: &[ResponseSpec {
            status: 200,
            summary: "The network.",
            content: &[Content::Json(schema_of::<NetworkView>)],
            etag: true,
        }],
        problems: &[],
        links: &[],
        handler: handler!(get),
    },
];

async fn list(call: Call) -> Result<HttpResponse, Problem> {
    let reading = reading(&call).await?;
    let fleet = &reading.fleet;
    let hosts = host_selector::in_query(&call, fleet, "host")?;
    let is_selected = |name: &String| {
        fleet
            .host_named(name)
            .zip(hosts.as_ref())
            .is_some_and(|(host, hosts)| hosts.contains(&host.id))
    };
    let unlabelled = BTreeMap::new();
    let networks = show::networks(fleet);
    let list = Page::read(&call, fleet)?.of(
        fleet,
        networks
            .values()
            .filter(|network| hosts.is_none() || network.hosts.iter().any(is_selected)),
        |network| network.name.clone(),
        |_| &unlabelled,
        |network| (*network).clone(),
    );
    Ok(read_response(&call, &reading, &list.revision.0, &list))
}

async fn get(call: Call) -> Result<HttpResponse, Problem> {
    let reading = reading(&call).await?;
    let fleet = &reading.fleet;
    let name = call.path("network");
    let network = show::networks(fleet).remove(name);
    let network = network.ok_or_else(|| Problem::not_found(format!("no network `{name}`")))?;
    Ok(read_response(&call, &reading, &revision(fleet, fleet.index()).0, &network))
}
