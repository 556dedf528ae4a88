//! The scrape targets of a cell. A process of a release that does not report its metrics address
//! is omitted.

use crate::show;
use berth_model::monitoring::{ListenAddress, METRICS_LABEL};
use berth_model::view::TargetGroupView;
use berth_scheduler::Fleet;
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

struct Process {
    listen: ListenAddress,
    /// IP address at which the rest of the cell reaches the process's machine.
    machine: IpAddr,
    labels: Vec<(&'static str, String)>,
}

pub fn all(fleet: &Fleet) -> Vec<TargetGroupView> {
    let schedulers = fleet.published_replicas().filter_map(|replica| {
        let labels = vec![("component", "scheduler".to_owned()), ("replica", replica.to_string())];
        let machine = fleet.replica_info(replica)?.nodes.ip();
        Some(Process { listen: fleet.api_address(replica)?, machine, labels })
    });
    let nodes = fleet.hosts().filter_map(|host| {
        let address: SocketAddr = host.facts.labels.get(METRICS_LABEL)?.parse().ok()?;
        let streams: SocketAddr = host.facts.stream_address.parse().ok()?;
        let labels = vec![
            ("component", "node".to_owned()),
            ("cluster", show::cluster_name(fleet, host.cluster)),
            ("host", host.facts.name.clone()),
        ];
        let listen = ListenAddress { address, tls: !address.ip().is_loopback() };
        Some(Process { listen, machine: streams.ip(), labels })
    });
    groups(&show::cell_name(fleet), schedulers.chain(nodes).collect())
}

/// Builds one Prometheus target group per process. If several processes serve metrics on the same
/// loopback address and port, each target gets its own machine's IP instead. Prometheus then
/// reports those targets as down; otherwise it would scrape its own loopback address and attribute
/// the metrics to every machine.
fn groups(cell: &str, processes: Vec<Process>) -> Vec<TargetGroupView> {
    let mut users: BTreeMap<SocketAddr, u32> = BTreeMap::new();
    for process in &processes {
        *users.entry(process.listen.address).or_default() += 1;
    }
    let group = |Process { listen: ListenAddress { address, tls }, machine, mut labels }| {
        let ip: IpAddr = address.ip();
        let is_ambiguous = ip.is_unspecified() || (ip.is_loopback() && users[&address] > 1);
        let target = SocketAddr::new(if is_ambiguous { machine } else { ip }, address.port());
        labels.extend([
            ("cell", cell.to_owned()),
            ("__scheme__", if tls { "https" } else { "http" }.to_owned()),
            ("__meta_berth_loopback", ip.is_loopback().to_string()),
        ]);
        let labels = labels.into_iter().map(|(name, value)| (name.to_owned(), value)).collect();
        TargetGroupView { targets: vec![target.to_string()], labels }
    };
    processes.into_iter().map(group).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wildcard_or_duplicate_loopback_target_is_replaced_by_machine_ip() {
        let cases = [
            ("0.0.0.0:7101", "192.0.2.1", "192.0.2.1:7101"),
            ("[::]:7101", "2001:db8::2", "[2001:db8::2]:7101"),
            ("198.51.100.3:7101", "192.0.2.3", "198.51.100.3:7101"),
            ("127.0.0.1:7102", "192.0.2.4", "127.0.0.1:7102"),
            ("127.0.0.1:7161", "192.0.2.5", "192.0.2.5:7161"),
            ("127.0.0.1:7161", "192.0.2.6", "192.0.2.6:7161"),
        ];
        let processes = cases.map(|(listen, machine, _)| Process {
            listen: ListenAddress { address: listen.parse().unwrap(), tls: true },
            machine: machine.parse().unwrap(),
            labels: Vec::new(),
        });
        let found = groups("cell", processes.into()).into_iter().flat_map(|group| group.targets);
        assert_eq!(found.collect::<Vec<_>>(), cases.map(|case| case.2));
    }
}
