//! An endpoint's container networks: external networks on which its container VMs have their own
//! addresses.
//!
//! Only operators create and remove them. A tenant's client can list and join them. An existing
//! network is never changed, because container VMs use its addresses.
//!
//! The host configurations determine which hosts reach a network, see `networks`.

use super::api::newest;
use super::call::Call;
use super::errors::{Problem, ProblemKind, gone};
use super::operation::{Body, Content, HttpMethod, Operation, ResponseSpec, handler, schema_of};
use super::page::Page;
use super::parameter::{LIST, Parameter, READ, WRITE, fields};
use super::request::{WriteRequest, read_response, reading, write_response};
use super::revision::revision;
use super::settings::bodies::Put;
use super::{lookup, show};
use actix_web::HttpResponse;
use actix_web::http::StatusCode;
use berth_api_operations::access::RequiredAccess;
use berth_api_operations::networks::attaching;
use berth_docker_notation::network;
use berth_model::command::{CommandBody, NewNetwork};
use berth_model::network::{EXTERNAL_MTU, ExternalNetwork, KeptAddresses};
use berth_model::view::{ContainerNetworkRequest, ContainerNetworkView, ListView, bounds};
use berth_model::{Access, EndpointId, Network, NetworkId, Subnet, Trust};
use berth_scheduler::Fleet;
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::str::FromStr;

const ENDPOINT: Parameter =
    Parameter::path("endpoint", bounds::NAME, "Name or id of an endpoint.", "default");
const NAME: Parameter =
    Parameter::path("name", bounds::NAME, "Network name that Docker clients use.", "lan");
const SPARE: Parameter =
    Parameter::path("name", bounds::NAME, "Network name that Docker clients use.", "spare-lan");

pub type PutBody = Put<ContainerNetworkRequest, ContainerNetworkView>;

const ONE: ResponseSpec = ResponseSpec {
    status: 200,
    summary: "The network.",
    content: &[Content::Json(schema_of::<ContainerNetworkView>)],
    etag: true,
};

pub const OPERATIONS: &[Operation] = &[
    Operation {
        verb: HttpMethod::Get,
        path: "/v1/endpoints/{endpoint}/container-networks",
        id: "listContainerNetworks",
        needs: RequiredAccess::Endpoint(Access::Viewer),
        tag: "container-networks",
        summary: "List an endpoint's container networks. They have no labels.",
        parameters: &[&[ENDPOINT], LIST, &[fields(schema_of::<ContainerNetworkView>)]],
        body: None,
        answers: &[ResponseSpec {
            status: 200,
            summary: "A page of networks.",
            content: &[Content::Json(schema_of::<ListView<ContainerNetworkView>>)],
            etag: true,
        }],
        problems: &[],
        links: &[],
        handler: handler!(list),
    },
    Operation {
        verb: HttpMethod::Get,
        path: "/v1/endpoints/{endpoint}/container-networks/{name}",
        id: "getContainerNetwork",
        needs: RequiredAccess::Endpoint(Access::Viewer),
        tag: "container-networks",
        summary: "Get a container network.",
        parameters: &[&[ENDPOINT, NAME, fields(schema_of::<ContainerNetworkView>)], READ],
        body: None,
        answers: &[ONE],
        problems: &[],
        links: &[],
        handler: handler!(get),
    },
    Operation {
        verb: HttpMethod::Put,
        path: "/v1/endpoints/{endpoint}/container-networks/{name}",
        id: "putContainerNetwork",
        needs: RequiredAccess::Cell(Access::Admin),
        tag: "container-networks",
        summary: "Create a container network on an external network. To change one, delete it \
                  first.",
        parameters: &[&[ENDPOINT, NAME], WRITE],
        body: Some(Body {
            schema: schema_of::<PutBody>,
            required: true,
            example: r#"{"uplink": "front", "subnet": "10.7.0.0/24", "gateway": "10.7.0.1",
                         "range": "10.7.0.128/25", "dns": ["10.7.0.53"]}"#,
        }),
        answers: &[ONE],
        problems: &[
            ProblemKind::NameTaken,
            ProblemKind::Conflict,
            ProblemKind::Contradiction,
            ProblemKind::InUse,
            ProblemKind::NotSupported,
            ProblemKind::LowSpace,
        ],
        links: &[],
        handler: handler!(put),
    },
    Operation {
        verb: HttpMethod::Delete,
        path: "/v1/endpoints/{endpoint}/container-networks/{name}",
        id: "deleteContainerNetwork",
        needs: RequiredAccess::Cell(Access::Admin),
        tag: "container-networks",
        summary: "Remove a container network that no container VM is attached to.",
        parameters: &[&[ENDPOINT, SPARE], WRITE],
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
];

async fn list(call: Call) -> Result<HttpResponse, Problem> {
    let reading = reading(&call).await?;
    let fleet = &reading.fleet;
    let endpoint = lookup::own_endpoint(&call.caller, fleet, call.path("endpoint"))?;
    let list = Page::read(&call, fleet)?.of(
        fleet,
        fleet.networks_of(endpoint.id).filter(|network| network.outer.is_some()),
        |network| network.id.to_string(),
        |network| &network.meta.labels,
        |network| view(fleet, network),
    );
    Ok(read_response(&call, &reading, &list.revision.0, &list))
}

async fn get(call: Call) -> Result<HttpResponse, Problem> {
    let reading = reading(&call).await?;
    let fleet = &reading.fleet;
    let endpoint = lookup::own_endpoint(&call.caller, fleet, call.path("endpoint"))?;
    let network = find(fleet, endpoint.id, call.path("name"))?;
    // Use the whole fleet's revision as the ETag, because the response lists hosts and counts
    // container VMs, which change independently of the network's record.
    let etag = revision(fleet, fleet.index());
    Ok(read_response(&call, &reading, &etag.0, &view(fleet, network)))
}

async fn put(call: Call) -> Result<HttpResponse, Problem> {
    let write = WriteRequest::read(&call);
    let body = call.body::<PutBody>()?.body;
    let reading = reading(&call).await?;
    let fleet = &reading.fleet;
    let (endpoint, name) =
        (lookup::own_endpoint(&call.caller, fleet, call.path("endpoint"))?.id, call.path("name"));
    let new = new_network(NetworkId::from_bytes(write.derive("network id")), name, body)?;
    check_supported(fleet)?;
    match fleet.network_named(endpoint, name) {
        Some(existing) => check_same(existing, &new)?,
        None => {
            // Create the default network `bridge` first, or the new network could take the subnet
            // intended for `bridge`.
            let (context, view) = write.scope(&call, fleet, endpoint);
            attaching::create_default(&context, &view)
                .await
                .map_err(|error| call.problem(error))?;
            let create = CommandBody::CreateNetwork(Box::new(new));
            write.submit(&call.api, endpoint, "create container network", create).await?;
        }
    }
    let fleet = newest(&call.api);
    let network = find(&fleet, endpoint, name).map_err(|_| gone("network"))?;
    let etag = revision(&fleet, fleet.index());
    Ok(write_response(StatusCode::OK, &etag.0, &view(&fleet, network)))
}

async fn delete(call: Call) -> Result<HttpResponse, Problem> {
    let write = WriteRequest::read(&call);
    let reading = reading(&call).await?;
    let endpoint = lookup::endpoint(&reading.fleet, call.path("endpoint"))?;
    let found = find(&reading.fleet, endpoint.id, call.path("name"));
    let step = "remove container network";
    let Some(network) = write.unless_already_removed(&reading.fleet, step, found)? else {
        return Ok(HttpResponse::NoContent().finish());
    };
    let remove = CommandBody::RemoveNetwork { id: network.id };
    write.submit(&call.api, EndpointId::SYSTEM, step, remove).await?;
    Ok(HttpResponse::NoContent().finish())
}

fn find<'a>(fleet: &'a Fleet, endpoint: EndpointId, name: &str) -> Result<&'a Network, Problem> {
    let found = fleet.network_named(endpoint, name).filter(|network| network.outer.is_some());
    found.ok_or_else(|| {
        let owner = show::endpoint_name(fleet, endpoint);
        Problem::not_found(format!("{owner} has no container network {name}"))
    })
}

pub fn check_supported(fleet: &Fleet) -> Result<(), Problem> {
    if fleet.knows_networks() {
        return Ok(());
    }
    let detail = "some hosts run an older release without container networks; upgrade them first";
    Err(Problem::new(ProblemKind::NotSupported, detail))
}

pub fn view(fleet: &Fleet, network: &Network) -> ContainerNetworkView {
    let outer = network.outer.as_ref();
    let uplink = outer.map(|outer| outer.uplink.clone()).unwrap_or_default();
    let reaching_hosts = fleet.hosts().filter(|host| host.facts.supply.networks.contains(&uplink));
    let users = fleet.network_users(network.id).count();
    let dhcp = outer.is_some_and(|outer| outer.dhcp);
    ContainerNetworkView {
        name: network.name.clone(),
        subnet: network.subnet.to_string(),
        gateway: network.gateway.to_string(),
        range: (!dhcp).then(|| network.range.to_string()),
        dhcp,
        dns: outer.into_iter().flat_map(|outer| &outer.dns).map(ToString::to_string).collect(),
        trust: network.trust,
        keep_addresses: (!dhcp).then(|| network.kept_addresses()),
        hosts: reaching_hosts.map(|host| host.facts.name.clone()).collect(),
        container_vms: u32::try_from(users).unwrap_or(u32::MAX),
        uplink,
    }
}

/// Converts a request into a network definition. The fleet checks that the gateway and range are
/// inside the subnet.
pub fn new_network(
    id: NetworkId,
    name: &str,
    body: ContainerNetworkRequest,
) -> Result<NewNetwork, Problem> {
    if network::is_predefined(name) {
        let detail =
            format!("the network name {name} is predefined in every endpoint; choose another name");
        return Err(Problem::new(ProblemKind::Contradiction, detail).at("name"));
    }
    if body.dhcp && body.range.is_some() {
        let detail = "range: cannot be combined with dhcp; omit one of them";
        return Err(Problem::new(ProblemKind::Contradiction, detail).at("range"));
    }
    if body.dhcp && body.dns.is_empty() {
        let detail =
            "dns: required with dhcp, because only addresses are taken from the DHCP server";
        return Err(Problem::new(ProblemKind::Contradiction, detail).at("dns"));
    }
    if body.dhcp && body.keep_addresses.is_some() {
        let detail = "keep_addresses: cannot be combined with dhcp; omit one of them";
        return Err(Problem::new(ProblemKind::Contradiction, detail).at("keep_addresses"));
    }
    let retention = (!body.dhcp).then(|| body.keep_addresses.unwrap_or_default());
    let option =
        retention.map(|retention| (KeptAddresses::OPTION.to_owned(), retention.name().to_owned()));
    let range = body.range.map(|text| read::<Subnet>("range", &text)).transpose()?;
    let subnet: Subnet = read("subnet", &body.subnet)?;
    let dns = body.dns.iter().map(|text| read::<IpAddr>("dns", text));
    let dns = dns.collect::<Result<Vec<_>, Problem>>()?;
    Ok(NewNetwork {
        id,
        name: name.to_owned(),
        subnet: Some(subnet),
        gateway: Some(read("gateway", &body.gateway)?),
        range,
        reserved: name_servers(&subnet, &dns),
        internal: false,
        mtu: EXTERNAL_MTU,
        options: option.into_iter().collect(),
        labels: BTreeMap::new(),
        trust: body.trust.unwrap_or(Trust::Published),
        subnet6: None,
        outer: Some(ExternalNetwork { uplink: body.uplink, dhcp: body.dhcp, dns }),
    })
}

/// Returns the name servers inside `subnet`, whose addresses must not be allocated to container
/// VMs.
fn name_servers(subnet: &Subnet, dns: &[IpAddr]) -> BTreeMap<String, Ipv4Addr> {
    let numbered = (1..).zip(dns).filter_map(|(number, address)| match address {
        IpAddr::V4(address) => Some((number, *address)),
        IpAddr::V6(_) => None,
    });
    let inside = numbered.filter(|(_, address)| subnet.contains(*address));
    inside.map(|(number, address): (u32, _)| (format!("name-server-{number}"), address)).collect()
}

fn read<T: FromStr<Err: std::fmt::Display>>(field: &str, text: &str) -> Result<T, Problem> {
    let invalid =
        |error| Problem::new(ProblemKind::Contradiction, format!("{field}: {error}")).at(field);
    text.parse::<T>().map_err(invalid)
}

/// Checks that the existing network has the requested settings.
pub fn check_same(existing: &Network, new: &NewNetwork) -> Result<(), Problem> {
    if existing.outer.is_none() {
        let detail = format!("the endpoint already has a Docker network named {}", existing.name);
        return Err(Problem::new(ProblemKind::NameTaken, detail));
    }
    let is_same = existing.outer == new.outer
        && existing.trust == new.trust
        && new
            .options
            .get(KeptAddresses::OPTION)
            .is_none_or(|it| it == existing.kept_addresses().name())
        && Some(existing.subnet) == new.subnet
        && Some(existing.gateway) == new.gateway
        && existing.range == new.range.unwrap_or(existing.subnet);
    if is_same {
        return Ok(());
    }
    let detail = format!(
        "container network {} already exists with different settings, and its addresses may be in \
         use; delete it first",
        existing.name
    );
    Err(Problem::new(ProblemKind::Conflict, detail))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request() -> ContainerNetworkRequest {
        ContainerNetworkRequest {
            uplink: "lan".to_owned(),
            subnet: "10.7.0.0/24".to_owned(),
            gateway: "10.7.0.1".to_owned(),
            ..ContainerNetworkRequest::default()
        }
    }

    fn convert(body: ContainerNetworkRequest) -> Result<NewNetwork, Problem> {
        new_network(NetworkId::from_bytes([1; 32]), "lan", body)
    }

    #[test]
    fn container_network_defaults_to_whole_subnet_and_inbound_on_published_ports_only() {
        let new = convert(request()).unwrap();
        assert_eq!((new.range, new.trust, new.mtu), (None, Trust::Published, 1500));
        let outer = ExternalNetwork { uplink: "lan".to_owned(), dhcp: false, dns: Vec::new() };
        assert_eq!(new.outer, Some(outer));
    }

    #[test]
    fn name_server_addresses_in_subnet_are_reserved() {
        let dns = ["192.0.2.53", "10.7.0.53"].map(str::to_owned).into();
        let new = convert(ContainerNetworkRequest { dns, ..request() }).unwrap();
        let reserved = [("name-server-2".to_owned(), Ipv4Addr::new(10, 7, 0, 53))];
        assert_eq!(new.reserved, BTreeMap::from(reserved));
    }

    #[test]
    fn invalid_settings_and_predefined_names_are_refused() {
        let range = || Some("10.7.0.128/25".to_owned());
        assert!(convert(ContainerNetworkRequest { range: range(), ..request() }).is_ok());
        let host_bits = ContainerNetworkRequest { subnet: "10.7.0.1/24".to_owned(), ..request() };
        let range_with_dhcp = ContainerNetworkRequest { range: range(), dhcp: true, ..request() };
        let without_dns = ContainerNetworkRequest { dhcp: true, ..request() };
        for (body, at) in [(host_bits, "subnet"), (range_with_dhcp, "range"), (without_dns, "dns")]
        {
            let problem = convert(body).unwrap_err();
            assert_eq!(
                (problem.kind, problem.at.as_deref()),
                (ProblemKind::Contradiction, Some(at))
            );
        }
        for name in ["bridge", "none", "host"] {
            let refused = new_network(NetworkId::from_bytes([1; 32]), name, request());
            assert_eq!(refused.unwrap_err().kind, ProblemKind::Contradiction);
        }
    }
}
