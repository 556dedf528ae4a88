//! Tests of the directory that each host receives.

use super::*;
use crate::fleet::testing::*;
use berth_model::network::Directory;
use berth_model::{CommandBody, EndpointPolicy, FeatureLevel};

/// Creates a cell whose endpoint may use only the cluster `main`. `fleet::tests::clusters`
/// covers wider scopes.
fn limited_to_main(hosts: u8) -> Cell {
    let mut cell = Cell::with_networks(hosts);
    cell.raise_level(FeatureLevel::TENANTS);
    let policy = Box::new(EndpointPolicy { clusters: [CLUSTER].into(), ..Default::default() });
    let body = CommandBody::SetEndpointPolicy { endpoint: ENDPOINT, policy, image_store: None };
    cell.apply_as_system(body).unwrap();
    cell
}

#[derive(Default)]
struct Switch {
    sent: Option<SentDirectory>,
    directory: Directory,
    tables: TableSessions,
}

impl Switch {
    /// Applies the next incremental update and checks the result against the full directory.
    /// Returns the counts of networks, neighbours, ports, hosts and host addresses, or `None`
    /// if there was no update.
    fn sync(&mut self, cell: &Cell, host: u8) -> Option<[usize; 5]> {
        let update = directory_for(&cell.fleet, host_id(host), &mut self.sent);
        let was_updated = update.is_some();
        update.into_iter().for_each(|update| self.directory.update(update));
        let mut full = Directory::default();
        full.update(directory_for(&cell.fleet, host_id(host), &mut None).unwrap());
        assert_eq!(self.directory, full);
        self.tables.check(&cell.fleet, host_id(host)).unwrap();
        let Directory { networks, neighbours, ports, hosts, addresses } = full;
        let known = [networks.len(), neighbours.len(), ports.len(), hosts.len()];
        was_updated.then_some([known[0], known[1], known[2], known[3], addresses.len()])
    }
}

#[test]
fn host_receives_own_networks_and_all_cluster_ports_and_hosts() {
    let mut cell = limited_to_main(2);
    cell.host(3, switched(3, facts(3, "side", &[100])));
    let mut switches = [Switch::default(), Switch::default(), Switch::default()];
    let mut sync = |cell: &Cell| [1, 2, 3].map(|n| switches[n - 1].sync(cell, n as u8));
    let alone = Some([0, 0, 0, 1, 0]);
    assert_eq!(sync(&cell), [Some([0, 0, 0, 2, 0]), Some([0, 0, 0, 2, 0]), alone]);
    assert_eq!(sync(&cell), [None; 3]);
    cell.create_spec(1, 100, attached(vec![nic(1)], vec![port(80, 80)]));
    cell.create_spec(2, 100, attached(vec![nic(2)], Vec::new()));
    cell.start(1, 1);
    let epoch = cell.run(2, 2);
    assert_eq!(sync(&cell), [Some([1, 1, 1, 2, 3]), Some([1, 1, 1, 2, 3]), None]);
    let nic = Box::new(nic(1));
    cell.apply(CommandBody::ConnectContainer { id: vm_id(2), nic }).unwrap();
    assert_eq!(sync(&cell), [Some([1, 2, 1, 2, 3]), Some([2, 3, 1, 2, 3]), None]);
    cell.exited(2, 2, epoch, 0);
    assert_eq!(sync(&cell), [Some([1, 1, 1, 2, 3]), Some([0, 0, 1, 2, 0]), None]);
    // A host that moves to another cluster is sent the published ports of its new cluster
    // instead of those of the old cluster.
    cell.host(2, switched(2, facts(2, "side", &[100])));
    let other = Some([0, 0, 0, 2, 0]);
    assert_eq!(sync(&cell), [Some([1, 1, 1, 1, 3]), other, other]);
}

#[test]
fn ports_served_only_by_vm_host_are_still_sent_to_all_cluster_hosts() {
    let mut cell = Cell::with_networks(2);
    cell.create_spec(1, 100, attached(vec![nic(1)], vec![port(80, 80)]));
    cell.run(1, 1);
    let mut switches = [Switch::default(), Switch::default()];
    let mut ports = |cell: &Cell| {
        [1, 2].map(|n| {
            switches[n - 1].sync(cell, n as u8);
            switches[n - 1].directory.ports.values().map(|target| target.alone).collect::<Vec<_>>()
        })
    };
    assert_eq!(ports(&cell), [[false], [false]]);
    let mut seen = cell.fleet.network_locations();
    let policy = cell.fleet.cluster(CLUSTER).unwrap().policy.clone();
    let set_up = |ports_where_it_runs| CommandBody::SetUpCluster {
        cluster: CLUSTER,
        policy: policy.clone(),
        ports_where_it_runs,
    };
    cell.apply(set_up(true)).unwrap();
    assert_eq!(hosts_concerned(&cell.fleet, &mut seen).len(), 2);
    assert_eq!(ports(&cell), [[true], [true]]);
    cell.apply(set_up(false)).unwrap();
    assert_eq!(ports(&cell), [[false], [false]]);
}

#[test]
fn directory_changes_affect_only_hosts_sharing_the_network_or_cluster() {
    let mut cell = limited_to_main(3);
    cell.host(5, switched(5, facts(5, "side", &[100])));
    let mut seen = cell.fleet.network_locations();
    let mut concerned = |cell: &Cell| hosts_concerned(&cell.fleet, &mut seen).len();
    cell.create_spec(1, 100, attached(vec![nic(1)], Vec::new()));
    cell.create_spec(2, 100, attached(vec![nic(1)], vec![port(80, 80)]));
    assert_eq!(concerned(&cell), 0);
    cell.run(1, 1);
    assert_eq!(concerned(&cell), 1);
    cell.apply(CommandBody::StartContainer { id: vm_id(2) }).unwrap();
    assert_eq!(concerned(&cell), 3, "a new port may change the peers of the cluster's hosts");
    let host =
        berth_model::command::Decision::Host { host: host_id(2), epoch: berth_model::Epoch(1) };
    cell.place(2, host).unwrap();
    assert_eq!(concerned(&cell), 3);
    cell.host(4, switched(4, facts(4, "main", &[100])));
    assert_eq!(
        concerned(&cell),
        5,
        "all hosts must block guest access to the new host's addresses"
    );
}
