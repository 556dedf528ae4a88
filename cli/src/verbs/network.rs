//! `berth network`: manages the container networks of an endpoint.

use super::connection::Connection;
use super::get;
use super::rejection::with_host_reasons;
use anyhow::{Context, Result};
use berth_client::WriteOptions;
use berth_client::view::ContainerNetworkRequest;
use berth_model::network::KeptAddresses;
use berth_model::{Subnet, Trust};
use std::net::Ipv4Addr;

/// Manage container networks.
///
/// A container network gives container VMs their own addresses on an external network.
#[derive(Clone, Debug, clap::Subcommand)]
pub enum Verb {
    /// Create a container network.
    ///
    /// Docker clients attach containers to it with --network.
    #[command(after_help = "Examples:\n  \
        berth network set lan --endpoint default --uplink lan --subnet 10.7.0.0/24 --gateway \
        10.7.0.1")]
    Set(Box<NetworkArguments>),
    /// Delete container networks that have no container VMs.
    ///
    /// A host's network is removed in the host's configuration.
    #[command(mut_arg("endpoint", |it| it.required(true).help("Endpoint that owns them")))]
    Delete(Box<super::delete::Owned>),
}

#[derive(Clone, Debug, clap::Args)]
pub struct NetworkArguments {
    /// Name of the network, as Docker clients see it.
    name: String,
    /// Endpoint that owns the network.
    #[arg(long)]
    endpoint: String,
    /// Uplink name, from `networks` in the node configuration.
    #[arg(long, value_name = "NETWORK")]
    uplink: String,
    /// Subnet of the external network, such as 10.7.0.0/24.
    #[arg(long)]
    subnet: Subnet,
    /// Address of the external network's gateway.
    #[arg(long, value_name = "ADDRESS")]
    gateway: Ipv4Addr,
    /// Range to allocate addresses from, such as 10.7.0.128/25 [default: the whole subnet].
    #[arg(long, value_name = "SUBNET", conflicts_with = "dhcp")]
    range: Option<Subnet>,
    /// Get addresses from a DHCP server on the external network.
    #[arg(long)]
    dhcp: bool,
    /// DNS server (up to three).
    #[arg(long, value_name = "ADDRESS")]
    dns: Vec<Ipv4Addr>,
    /// Trust level, which selects the allowed connections [default: published].
    #[arg(long, value_enum)]
    trust: Option<TrustName>,
    /// Addresses that stay reserved while a container VM is stopped [default: auto].
    #[arg(long, value_enum, value_name = "WHICH", conflicts_with = "dhcp")]
    keep_addresses: Option<KeptAddressesName>,
    #[command(flatten)]
    connection: Connection,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum TrustName {
    /// Allow no connections to or from container VMs on this network.
    Closed,
    /// Allow only outbound connections to the outside.
    Outbound,
    /// Allow only connections between container VMs on this network.
    Peers,
    /// Allow all outbound connections; allow inbound only to published ports.
    Published,
    /// Allow all connections to and from container VMs on this network.
    Open,
}

impl From<TrustName> for Trust {
    fn from(name: TrustName) -> Self {
        match name {
            TrustName::Closed => Trust::Closed,
            TrustName::Outbound => Trust::Outbound,
            TrustName::Peers => Trust::Peers,
            TrustName::Published => Trust::Published,
            TrustName::Open => Trust::Open,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum KeptAddressesName {
    /// Keep auto-assigned addresses reserved while a container VM is stopped. A static --ip goes to
    /// the first container that starts with it.
    #[value(alias = "drawn")]
    Auto,
    /// Also keep addresses set with --ip and --mac-address reserved while a container VM is
    /// stopped.
    All,
}

impl From<KeptAddressesName> for KeptAddresses {
    fn from(name: KeptAddressesName) -> Self {
        match name {
            KeptAddressesName::Auto => KeptAddresses::Drawn,
            KeptAddressesName::All => KeptAddresses::All,
        }
    }
}

impl NetworkArguments {
    fn request(&self) -> ContainerNetworkRequest {
        ContainerNetworkRequest {
            uplink: self.uplink.clone(),
            subnet: self.subnet.to_string(),
            gateway: self.gateway.to_string(),
            range: self.range.map(|range| range.to_string()),
            dhcp: self.dhcp,
            dns: self.dns.iter().map(ToString::to_string).collect(),
            trust: self.trust.map(Trust::from),
            keep_addresses: self.keep_addresses.map(KeptAddresses::from),
        }
    }
}

const OPTIONS: WriteOptions = WriteOptions::NONE;

pub async fn run(verb: Verb) -> Result<()> {
    match verb {
        Verb::Set(arguments) => {
            let (name, client) = (&arguments.name, arguments.connection.client()?);
            let request = arguments.request();
            let response =
                client.set_container_network(&arguments.endpoint, name, &request, &OPTIONS).await;
            let view = with_host_reasons(response)
                .with_context(|| format!("network `{name}` was not created"))?;
            get::print(&get::CONTAINER_NETWORKS, &view, arguments.connection.output)
        }
        Verb::Delete(owned) => {
            owned
                .delete("container network", async |client, endpoint, name| {
                    client.delete_container_network(endpoint, name, &OPTIONS).await
                })
                .await
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    #[derive(Debug, Parser)]
    struct Line {
        #[command(subcommand)]
        verb: Verb,
    }

    fn set(flags: &str) -> Option<ContainerNetworkRequest> {
        let base_command = "network set lan --endpoint team --uplink lan --gateway 10.7.0.1";
        let words = base_command.split_whitespace().chain(flags.split_whitespace());
        let Verb::Set(arguments) = Line::try_parse_from(words).ok()?.verb else { return None };
        Some(arguments.request())
    }

    #[test]
    fn network_set_flags_are_copied_into_request() {
        let flags = "--subnet 10.7.0.0/24 --dns 10.7.0.53 --dns 10.7.0.54 --trust open";
        let request = set(flags).unwrap();
        assert_eq!((request.subnet.as_str(), request.trust), ("10.7.0.0/24", Some(Trust::Open)));
        assert_eq!(request.dns, ["10.7.0.53", "10.7.0.54"]);
        let range = set("--subnet 10.7.0.0/24 --range 10.7.0.128/25").unwrap().range;
        assert_eq!(range.as_deref(), Some("10.7.0.128/25"));
        assert!(set("--subnet 10.7.0.0/24 --dhcp").unwrap().dhcp);
        let keep_addresses =
            set("--subnet 10.7.0.0/24 --keep-addresses all").unwrap().keep_addresses;
        assert_eq!(keep_addresses, Some(KeptAddresses::All));
    }

    #[test]
    fn invalid_or_conflicting_flags_are_rejected_at_parse_time() {
        for flags in [
            "",
            "--subnet 10.7.0.1/24",
            "--subnet 10.7.0.0/24 --dhcp --range 10.7.0.128/25",
            "--subnet 10.7.0.0/24 --trust some",
            "--subnet 10.7.0.0/24 --keep-addresses some",
            "--subnet 10.7.0.0/24 --dhcp --keep-addresses all",
        ] {
            assert!(set(flags).is_none(), "{flags}");
        }
    }
}
