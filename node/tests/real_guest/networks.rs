//! Tests of VMs on networks, with a real switch.

use super::clones::host_with;
use super::*;
use berth_metrics::node::NodeMetrics;
use berth_model::network::{DirectoryUpdate, MTU, mac_of};
use berth_model::{Attachments, Meta, Network, NetworkId, Nic, Rates, Subnet, Timestamp, Trust};
use berth_node_hypervisor::qemu::clones::NetworkBackend;
use berth_node_switch as switch;
use std::net::Ipv4Addr;

fn network(number: u8) -> Network {
    let subnet = Subnet { address: Ipv4Addr::new(172, number, 0, 0), prefix: 16 };
    Network {
        id: NetworkId::from_bytes([number; 32]),
        name: format!("network-{number}"),
        subnet,
        gateway: Ipv4Addr::new(172, number, 0, 1),
        range: subnet,
        reserved: Default::default(),
        internal: false,
        mtu: MTU,
        planned: false,
        options: Default::default(),
        meta: Meta {
            endpoint: EndpointId::SYSTEM,
            created: 1,
            modified: 1,
            created_at: Timestamp(1),
            labels: Default::default(),
        },
        number: number.into(),
        trust: Trust::Open,
        subnet6: None,
        outer: None,
    }
}

/// Returns attachments with one NIC on each network. Each NIC has the first address after its
/// network's gateway.
fn attached(networks: &[Network]) -> Attachments {
    let nics = (0..).zip(networks).map(|(slot, network)| {
        let address = Ipv4Addr::from_bits(network.gateway.to_bits() + 1);
        Nic {
            network: network.id,
            address,
            fixed: false,
            mac: mac_of(address),
            slot,
            aliases: vec![],
            links: vec![],
            priority: 0,
            found: Some(Arc::new(network.clone())),
            rates: Rates::default(),
            trust: None,
        }
    });
    Attachments { nics: nics.collect(), ..Attachments::default() }
}

#[actix_rt::test]
async fn clone_and_cold_booted_vm_reach_their_networks_immediately() {
    let mut host = host_with(NetworkBackend::Switch, Confiner::without_groups()).await;
    let options = switch::Options {
        run_directory: host.root.path().join("run"),
        state_directory: host.root.path().to_owned(),
        tunnel: Some(([127, 0, 0, 1], 0).into()),
        publish_namespace: None,
        container_connections: None,
        container_buffers_mib: None,
        gateway_threads: 0,
        serve_ports_when_drained: false,
        own_ports: [].into(),
        vxlan: None,
        uplinks: [].into(),
    };
    let switch = actix_rt::spawn(switch::run(options, std::future::pending()));
    let metrics = NodeMetrics::register(&berth_metrics::Registry::new()).unwrap();
    let switch_client = actix_rt::spawn(host.networks.clone().run(metrics));
    let networks = [18, 19].map(network);
    let known = networks.iter().map(|network| (network.id, Some(Box::new(network.clone()))));
    host.networks.update_directory(DirectoryUpdate {
        whole: true,
        networks: known.collect(),
        ..DirectoryUpdate::default()
    });

    let script = "ping -c 1 -W 60 172.18.0.1 >/dev/null && grep nameserver /etc/resolv.conf; \
                  read line; ping -c 1 -W 60 172.19.0.1 >/dev/null && grep guest /etc/hosts; read line";
    for (container, boot) in [(1, "spare"), (2, "cold")] {
        let mut settings = host.settings_of(container, 1, &["sh", "-c", script]);
        let spec = Arc::make_mut(&mut settings.order.spec);
        spec.network = NetworkMode::Attached(Box::new(attached(&networks[..1])));
        spec.labels = [("berth.boot".to_owned(), boot.to_owned())].into();
        let handle = host.start(&settings);
        host.started().await;
        let mut reader =
            Reader::open(&settings.directory, Epoch(1), OutputFrom::Start).await.unwrap();
        read_until(&mut reader, OutputStream::Stdout, "nameserver 172.18.0.1\n").await;
        handle.attach(&attached(&networks));
        let both = networks.iter().map(|network| network.id).collect();
        handle.await_nics(&both).await.unwrap();
        handle.write_stdin("on\n".into()).await.unwrap();
        read_until(&mut reader, OutputStream::Stdout, "172.18.0.2\tguest\n172.19.0.2\tguest\n")
            .await;
        let socket_id = handle.machine().unwrap().cable().unwrap();
        let socket = berth_node_base::nic::nic_socket_directory(&host.root.path().join("run"))
            .join(format!("{socket_id}.vm"));
        assert!(socket.exists());
        handle.write_stdin("over\n".into()).await.unwrap();
        assert_eq!(host.ended(&handle).await.code, 0);
        assert!(!socket.exists());
    }
    assert!(host.has_metric_line("berth_node_vm_boots_total{boot=\"spare\"} 1"));
    host.hypervisor.close().await;
    switch_client.abort();
    switch.abort();
}
