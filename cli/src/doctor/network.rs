//! Checks of the network: ports, connectivity to the schedulers, and the MTU.

use super::{DoctorFinding, Machine, Stage, failure, interfaces, ok, warning};
use berth_cli_base::config::Role;
use std::io::{self, ErrorKind};
use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::time::Duration;

/// Default MTU of Docker networks.
const NETWORK_MTU: u32 = 1400;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

pub fn check(machine: &Machine, stage: Stage) -> Vec<DoctorFinding> {
    let mut listeners = Vec::new();
    if let Some(it) = &machine.scheduler {
        let all = [it.api.listen, it.docker.listen, it.raft.listen, it.nodes.listen];
        listeners.extend(all.map(|address| (Role::Scheduler, address)));
    }
    if let Some(it) = &machine.node {
        listeners
            .extend([it.stream_listen, it.metrics_listen].map(|address| (Role::Node, address)));
    }
    let tunnel = machine.switch.as_ref().and_then(|switch| switch.tunnel);
    listeners.extend(tunnel.map(|address| (Role::Switch, address)));
    let mut findings: Vec<DoctorFinding> =
        listeners.iter().filter_map(|(role, address)| port(*role, *address, stage)).collect();
    if findings.is_empty() {
        let state = if stage == Stage::Planned { "free" } else { "served" };
        findings.push(ok("ports", format!("all {} are {state}", listeners.len())));
    }
    if let Some(node) = machine.node.as_ref().filter(|_| stage == Stage::Installed) {
        let responds = |at: &&SocketAddr| TcpStream::connect_timeout(at, CONNECT_TIMEOUT).is_ok();
        let known = berth_node::session::SCHEDULERS.load(&node.state_directory).ok().flatten();
        let mut all =
            known.iter().flat_map(|it| it.addresses.values()).chain(node.schedulers.values());
        findings.push(match all.find(responds) {
            Some(address) => ok("schedulers", format!("{address} responds")),
            None => failure(
                "schedulers",
                "no known scheduler responds",
                "start the schedulers, and open the ports listed in docs/hosts.md",
            ),
        });
    }
    findings.extend(tunnel.map(|tunnel| match interfaces::with(tunnel.ip()) {
        Some(interface) => mtu(&interface.ifname, interface.mtu, tunnel.is_ipv6()),
        None => warning(
            "mtu",
            format!("`ip` lists no interface with {}", tunnel.ip()),
            "install iproute2",
        ),
    }));
    findings
}

fn port(role: Role, address: SocketAddr, stage: Stage) -> Option<DoctorFinding> {
    let bound: io::Result<()> = match role {
        Role::Switch => UdpSocket::bind(address).map(drop),
        Role::Scheduler | Role::Node | Role::Keeper => TcpListener::bind(address).map(drop),
    };
    let is_taken = bound.as_ref().is_err_and(|error| error.kind() == ErrorKind::AddrInUse);
    Some(match (bound, stage) {
        (Ok(()), Stage::Planned) => return None,
        (Err(_), Stage::Installed) if is_taken => return None,
        (Ok(()), Stage::Installed) => failure(
            "ports",
            format!("the {role} does not listen on {address}"),
            format!("run `systemctl start berth-{role}`, and read `journalctl -u berth-{role}`"),
        ),
        (Err(_), _) if is_taken => failure(
            "ports",
            format!("{address} is in use"),
            "stop the program that `ss -lntup` shows, or choose another --port-base",
        ),
        (Err(error), _) => failure(
            "ports",
            format!("the {role} cannot listen on {address}: {error}"),
            "give this machine a static address; if it has a new one, run `berth readdress`",
        ),
    })
}

fn mtu(interface: &str, mtu: u32, is_ipv6: bool) -> DoctorFinding {
    let inner_mtu = mtu.saturating_sub(if is_ipv6 { 120 } else { 100 });
    if inner_mtu >= NETWORK_MTU {
        return ok("mtu", format!("{interface} has MTU {mtu}"));
    }
    let fix =
        format!("raise it, or create networks with -o com.docker.network.driver.mtu={inner_mtu}");
    warning(
        "mtu",
        format!("{interface} has MTU {mtu}, so full frames between hosts are fragmented"),
        fix,
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn port_check_expects_free_port_before_setup_and_listener_after_setup() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let (taken, free) = (listener.local_addr().unwrap(), "127.0.0.1:0".parse().unwrap());
        let fails = |stage| [taken, free].map(|address| port(Role::Node, address, stage).is_some());
        assert_eq!(
            [fails(Stage::Planned), fails(Stage::Installed)],
            [[true, false], [false, true]]
        );
    }

    #[test]
    fn small_mtu_warning_suggests_matching_network_mtu() {
        assert_eq!(mtu("eth0", 1500, false).fix, "");
        assert!(mtu("eth0", 1450, false).fix.ends_with("mtu=1350"));
        assert!(mtu("eth0", 1500, true).fix.ends_with("mtu=1380"));
    }
}
