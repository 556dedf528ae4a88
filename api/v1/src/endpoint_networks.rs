//! The networks to which an endpoint's container VMs can attach. Its operators create and remove
//! the overlay networks. `container_networks` has the external networks.

use super::api::newest;
use super::errors::gone;
use super::revision::revision;
use crate::call::Call;
use crate::endpoints::NAME as ENDPOINT;
use crate::errors::{OPERATION_PROBLEMS, Problem};
use crate::operation::{
    Body, Content, HttpMethod, Operation, REMOVED, ResponseSpec, handler, schema_of,
};
use crate::page::Page;
use crate::parameter::{BY_NAME, LIST, Parameter, READ, WRITE, fields};
use crate::request::{WriteRequest, read_response, reading, with_location, write_response};
use crate::{lookup, show};
use actix_web::HttpResponse;
use actix_web::http::StatusCode;
use berth_api_operations::access::RequiredAccess;
use berth_api_operations::networks::{self, REMOVE_STEP};
use berth_docker_notation::network::{ICC_OPTION, Ipam, IpamConfig, MTU_OPTION, NetworkRequest};
use berth_model::Access;
use berth_model::network::KeptAddresses;
use berth_model::view::{EndpointNetworkView, ListView, NewNetworkRequest, bounds};
use berth_model::{EndpointId, Network};
use berth_scheduler::Fleet;

const ONE: ResponseSpec = ResponseSpec {
    status: 200,
    summary: "The network.",
    content: &[Content::Json(schema_of::<EndpointNetworkView>)],
    etag: true,
};

pub const OPERATIONS: &[Operation] = &[
    Operation {
        verb: HttpMethod::Get,
        path: "/v1/endpoints/{endpoint}/networks",
        id: "listEndpointNetworks",
        needs: RequiredAccess::Endpoint(Access::Viewer),
        tag: "networks",
        summary: "List an endpoint's networks. `bridge` is listed once it has been used.",
        parameters: &[&[ENDPOINT], LIST, BY_NAME, &[fields(schema_of::<EndpointNetworkView>)]],
        body: None,
        answers: &[ResponseSpec {
            status: 200,
            summary: "A page of networks.",
            content: &[Content::Json(schema_of::<ListView<EndpointNetworkView>>)],
            etag: true,
        }],
        problems: &[],
        links: &[],
        handler: handler!(list),
    },
    Operation {
        verb: HttpMethod::Post,
        path: "/v1/endpoints/{endpoint}/networks",
        id: "createEndpointNetwork",
        needs: RequiredAccess::Endpoint(Access::Operator),
        tag: "networks",
        summary: "Create a network that spans all hosts.",
        parameters: &[&[ENDPOINT], WRITE],
        body: Some(Body {
            schema: schema_of::<NewNetworkRequest>,
            required: true,
            example: r#"{"name": "backend"}"#,
        }),
        answers: &[ResponseSpec { status: 201, summary: "The new network.", ..ONE }],
        problems: OPERATION_PROBLEMS,
        links: &[],
        handler: handler!(create),
    },
    Operation {
        verb: HttpMethod::Get,
        path: "/v1/endpoints/{endpoint}/networks/{network}",
        id: "getEndpointNetwork",
        needs: RequiredAccess::Endpoint(Access::Viewer),
        tag: "networks",
        summary: "Get a network of an endpoint.",
        parameters: &[
            &[
                ENDPOINT,
                Parameter::path("network", bounds::NAME, "Name or id of a network.", "front"),
                fields(schema_of::<EndpointNetworkView>),
            ],
            READ,
        ],
        body: None,
        answers: &[ONE],
        problems: &[],
        links: &[],
        handler: handler!(get),
    },
    Operation {
        verb: HttpMethod::Delete,
        path: "/v1/endpoints/{endpoint}/networks/{network}",
        id: "deleteEndpointNetwork",
        needs: RequiredAccess::Endpoint(Access::Operator),
        tag: "networks",
        summary: "Remove a network on which no container VM is running.",
        parameters: &[
            &[
                ENDPOINT,
                Parameter::path("network", bounds::NAME, "Name or id of a network.", "spare"),
            ],
            WRITE,
        ],
        body: None,
        answers: &[REMOVED],
        problems: OPERATION_PROBLEMS,
        links: &[],
        handler: handler!(delete),
    },
];

async fn list(call: Call) -> Result<HttpResponse, Problem> {
    let reading = reading(&call).await?;
    let fleet = &reading.fleet;
    let owner = lookup::own_endpoint(&call.caller, fleet, call.path("endpoint"))?.id;
    let list = Page::read(&call, fleet)?.of_named(
        fleet,
        fleet.networks_of(owner),
        |network| network.id.to_string(),
        |network| &network.name,
        |network| &network.meta.labels,
        |network| view(fleet, network),
    );
    Ok(read_response(&call, &reading, &list.revision.0, &list))
}

async fn get(call: Call) -> Result<HttpResponse, Problem> {
    let reading = reading(&call).await?;
    let fleet = &reading.fleet;
    let owner = lookup::own_endpoint(&call.caller, fleet, call.path("endpoint"))?.id;
    let network = find(fleet, owner, call.path("network"))?;
    // The number of container VMs changes independently of the network's record.
    let etag = revision(fleet, fleet.index());
    Ok(read_response(&call, &reading, &etag.0, &view(fleet, network)))
}

async fn create(call: Call) -> Result<HttpResponse, Problem> {
    let (write, fleet) = (WriteRequest::read(&call), reading(&call).await?.fleet);
    let owner = lookup::own_endpoint(&call.caller, &fleet, call.path("endpoint"))?.id;
    let (context, scope) = write.scope(&call, &fleet, owner);
    let new = networks::plan(&context, request(call.body()?));
    let new = new.map_err(|error| call.problem(error.forbidden_as_conflict()))?;
    let id = new.id;
    networks::create(&context, &scope, new).await.map_err(|error| call.problem(error))?;
    let fleet = newest(&call.api);
    let network = fleet.network(id).ok_or_else(|| gone("network"))?;
    let response = write_response(
        StatusCode::CREATED,
        &revision(&fleet, fleet.index()).0,
        &view(&fleet, network),
    );
    Ok(with_location(response, &format!("/v1/endpoints/{owner}/networks/{id}")))
}

async fn delete(call: Call) -> Result<HttpResponse, Problem> {
    let (write, fleet) = (WriteRequest::read(&call), reading(&call).await?.fleet);
    let owner = lookup::own_endpoint(&call.caller, &fleet, call.path("endpoint"))?.id;
    let (context, scope) = write.scope(&call, &fleet, owner);
    let found = find(&fleet, owner, call.path("network"));
    if let Some(network) = write.unless_already_removed(&fleet, REMOVE_STEP, found)? {
        let removed = networks::remove(&context, &scope, &network.id.to_string()).await;
        removed.map_err(|error| call.problem(error.forbidden_as_conflict()))?;
    }
    Ok(HttpResponse::NoContent().finish())
}

fn find<'a>(fleet: &'a Fleet, owner: EndpointId, name_or_id: &str) -> Result<&'a Network, Problem> {
    let id = name_or_id.parse().ok();
    let found = fleet.networks_of(owner).find(|it| it.name == name_or_id || Some(it.id) == id);
    found.ok_or_else(|| Problem::not_found(format!("no network `{name_or_id}`")))
}

fn request(body: NewNetworkRequest) -> NetworkRequest {
    let options = [
        (MTU_OPTION, body.mtu.map(|mtu| mtu.to_string())),
        (ICC_OPTION, body.isolated.then(|| false.to_string())),
        (KeptAddresses::OPTION, body.keep_addresses.map(|kept| kept.name().to_owned())),
    ];
    let options = options.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?)));
    let reserved = (1..)
        .zip(body.reserved)
        .map(|(number, address): (u32, _)| (format!("reserved-{number}"), address));
    let ipv4 = IpamConfig {
        subnet: body.subnet,
        ip_range: body.range,
        gateway: body.gateway,
        auxiliary_addresses: Some(reserved.collect()),
    };
    let ipv6 =
        body.ipv6_subnet.map(|subnet| IpamConfig { subnet: Some(subnet), ..IpamConfig::default() });
    NetworkRequest {
        name: Some(body.name),
        internal: Some(body.internal),
        ipam: Some(Ipam { config: Some([ipv4].into_iter().chain(ipv6).collect()) }),
        enable_ipv6: Some(body.ipv6),
        options: Some(options.collect()),
        labels: Some(body.labels),
        ..NetworkRequest::default()
    }
}

fn view(fleet: &Fleet, network: &Network) -> EndpointNetworkView {
    EndpointNetworkView {
        id: network.id.to_string(),
        name: network.name.clone(),
        meta: show::meta(fleet, &network.meta),
        subnet: network.subnet.to_string(),
        gateway: network.gateway.to_string(),
        range: network.range.to_string(),
        ipv6_subnet: network.subnet6.map(|subnet| subnet.to_string()),
        internal: network.internal,
        mtu: network.mtu,
        trust: network.trust,
        uplink: network.outer.as_ref().map(|outer| outer.uplink.clone()),
        container_vms: u32::try_from(fleet.network_users(network.id).count()).unwrap_or(u32::MAX),
    }
}
