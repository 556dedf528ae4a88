//! Builds the spec for the guest agent from a run's order. Pure.

use super::dhcp_leases::NicLeases;
use crate::vm_settings::VmSettings;
use berth_model::container::{ContainerSpec, NetworkMode};
use berth_model::guest::{
    BASE_SERIAL, DELTA_SERIAL, GuestNetwork, GuestNic, GuestNics, GuestSpec, ProcessSpec, Stdio,
};
use berth_model::network::NameServers;
use berth_model::volume::Mount;
use berth_model::{Attachments, Bytes, Confinement, Network};
use std::net::{IpAddr, Ipv4Addr};

/// Addresses of QEMU's user-mode network, identical in every container VM.
const ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 0, 2, 15);
const GATEWAY: Ipv4Addr = Ipv4Addr::new(10, 0, 2, 2);
const DNS: Ipv4Addr = Ipv4Addr::new(10, 0, 2, 3);

pub fn guest_spec(settings: &VmSettings, log_limit: Bytes) -> GuestSpec {
    let spec = &settings.order.spec;
    GuestSpec {
        container: settings.container,
        visit: settings.visits.is_some(),
        hostname: spec.hostname.clone(),
        domain_name: spec.domain_name.clone(),
        base_serial: BASE_SERIAL.to_owned(),
        delta_serial: DELTA_SERIAL.to_owned(),
        process: process(spec),
        network: match &spec.network {
            // NICs are sent in a separate message, because they can change while the container
            // runs.
            NetworkMode::None | NetworkMode::Attached(_) => None,
            NetworkMode::Egress => Some(network(spec, settings.plan().mac())),
        },
        extra_hosts: spec.extra_hosts.clone(),
        limits: spec.limits(),
        volumes: mounts(settings),
        shm_size: spec.shm_size,
        confinement: confinement(spec),
        health: spec.health.as_deref().cloned(),
        log_credit: log_limit.0,
    }
}

/// Returns the guest's mounts. An inspection of a stopped container gets no secrets, configs or socket.
pub fn mounts(settings: &VmSettings) -> Vec<String> {
    let mut mounts = settings.order.spec.volumes.clone();
    if settings.visits.is_some() {
        mounts.retain(|text| !matches!(Mount::read(text), Mount::Secret(_) | Mount::Socket(_)));
    }
    mounts
}

/// Bounds the write cache of a guest with a write limit. Otherwise the flush at a stop or snapshot
/// could outlast its timeout, and lose writes.
fn confinement(spec: &ContainerSpec) -> Confinement {
    let mut confinement = spec.confinement().clone();
    // By default, Linux caches writes in up to a fifth of the memory.
    let default = spec.demand.memory.0 / 5;
    if let Some(cache) = spec.disk_limits().write_cache().filter(|cache| cache.0 < default) {
        confinement.sysctls.entry("vm.dirty_bytes".to_owned()).or_insert(cache.0.to_string());
    }
    confinement
}

/// Builds the guest's NIC configuration, omitting NICs that still need a DHCP lease.
pub fn guest_nics(
    spec: &ContainerSpec,
    attachments: &Attachments,
    leases: &NicLeases,
) -> GuestNics {
    let default_route = attachments.default_route_nic().map(|nic| nic.network);
    let mut attachments = leases.fill(attachments);
    // Omit the NICs for shared volumes: the guest agent reads their configuration from the mounts.
    attachments.nics.retain(|nic| nic.network.shared_volume().is_none());
    let usable = attachments.nics.iter().filter(|nic| !leases.lacks(nic));
    let nics = usable.filter_map(|nic| {
        let network = nic.found.as_deref()?;
        let is_default_route = default_route == Some(network.id);
        Some(GuestNic {
            slot: nic.slot,
            mac: nic.mac,
            address: nic.address,
            prefix: network.subnet.prefix,
            mtu: network.mtu,
            gateway: is_default_route.then_some(network.gateway),
            address6: network.subnet6.map(|subnet| (subnet.of(nic.address), subnet.prefix)),
            gateway6: network.subnet6.filter(|_| is_default_route).map(|it| it.of(network.gateway)),
            lease: leases.of(nic),
        })
    });
    GuestNics {
        nics: nics.collect(),
        dns: name_servers(spec, &attachments),
        dns_search: spec.dns_search.clone(),
        dns_options: dns_options(spec, &attachments),
    }
}

/// Returns the resolver options. On networks with container names, adds `ndots:0` as Docker does,
/// so that a name is tried as is before the search domains. Otherwise the search domains' servers
/// would decide whether a container is found.
fn dns_options(spec: &ContainerSpec, attachments: &Attachments) -> Vec<String> {
    let mut options = spec.confinement().dns_options.clone();
    let mut networks = attachments.nics.iter().filter_map(|nic| nic.found.as_deref());
    let has_names = networks.any(|network| network.outer.is_none() && !network.is_default());
    if has_names && !options.iter().any(|option| option.starts_with("ndots:")) {
        options.push("ndots:0".to_owned());
    }
    options
}

/// Returns the guest's name servers. These are the gateway of a berth network, which resolves
/// container names and forwards other queries, and any configured servers that only the guest can
/// reach. A guest with only external networks has no such gateway.
fn name_servers(spec: &ContainerSpec, attachments: &Attachments) -> Vec<IpAddr> {
    let networks = || attachments.nics.iter().filter_map(|nic| nic.found.as_deref());
    let has_berth_gateway = |network: &&Network| network.outer.is_none();
    let default_route = attachments.default_route_nic().and_then(|nic| nic.found.as_deref());
    let configured = configured_servers(spec);
    if let Some(gateway_network) =
        default_route.filter(has_berth_gateway).or_else(|| networks().find(has_berth_gateway))
    {
        let all: Vec<&Network> = networks().collect();
        let guest_only = NameServers::divide(&configured, &all).by_guest;
        return [IpAddr::V4(gateway_network.gateway)].into_iter().chain(guest_only).collect();
    }
    if !configured.is_empty() {
        return configured;
    }
    networks().filter_map(|network| network.outer.as_ref()).flat_map(|it| it.dns.clone()).collect()
}

/// Returns the configured DNS servers. Skips entries that are not IP addresses, which the API
/// already rejects.
fn configured_servers(spec: &ContainerSpec) -> Vec<IpAddr> {
    spec.dns.iter().filter_map(|dns| dns.parse().ok()).collect()
}

fn process(spec: &ContainerSpec) -> ProcessSpec {
    let stdin = spec.open_stdin;
    let confinement = spec.confinement();
    ProcessSpec {
        arguments: spec.entrypoint.iter().chain(&spec.command).cloned().collect(),
        environment: spec.environment.clone(),
        working_directory: spec.working_directory.clone(),
        user: spec.user.clone(),
        capabilities: confinement.capabilities,
        stdio: if spec.tty {
            Stdio::Terminal { stdin, rows: 0, columns: 0 }
        } else {
            Stdio::Pipes { stdin }
        },
        groups: confinement.groups.clone(),
        no_new_privileges: confinement.no_new_privileges,
        ulimits: confinement.ulimits.clone(),
        oom_score_adjustment: confinement.oom_score_adjustment,
    }
}

fn network(spec: &ContainerSpec, mac: [u8; 6]) -> GuestNetwork {
    let mut dns = configured_servers(spec);
    if dns.is_empty() {
        dns.push(DNS.into());
    }
    GuestNetwork {
        mac,
        address: ADDRESS,
        prefix: 24,
        gateway: Some(GATEWAY),
        mtu: 0,
        dns,
        dns_search: spec.dns_search.clone(),
        dns_options: spec.confinement().dns_options.clone(),
    }
}
