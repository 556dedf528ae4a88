//! An external machine for tests: a network namespace on the hosts' bridge that is not part of the
//! cell. Guests cannot reach the hosts, so tests use this machine as the outside world.

use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, TcpListener};
use std::path::Path;
use std::process::Command;

use serde_json::Value;

use crate::cell::Cell;
use crate::docker::Docker;
use crate::namespaces::{NamespaceHandle, ip};
use crate::shell;

/// The last octet of the external machine's address. No host uses it.
const LAST_OCTET: u8 = 250;

/// A network namespace that acts as a machine outside the cell. It is removed on drop, and the
/// processes inside must have exited by then.
pub struct Outside {
    pub address: Ipv4Addr,
    namespace: String,
    /// The bridge-side end of the veth pair.
    link: String,
}

impl Outside {
    /// Creates the namespace, replacing any that a killed test left behind. Requires root.
    ///
    /// # Panics
    /// If the hosts of `cell` do not have their own network namespaces.
    pub fn create(cell: &Cell) -> Outside {
        let description = cell.description();
        assert_eq!(
            description["isolation"], "namespaces",
            "the hosts need their own network namespaces"
        );
        let name = description["name"].as_str().expect("the cell's name");
        let host = description["hosts"][0]["address"].as_str().expect("the address of a host");
        let [first, second, third, _] = host.parse::<Ipv4Addr>().expect("an address").octets();
        let outside = Outside {
            address: Ipv4Addr::new(first, second, third, LAST_OCTET),
            namespace: format!("{name}-out"),
            link: format!("{name}-vo"),
        };
        outside.remove();
        let (namespace, link) = (outside.namespace.as_str(), outside.link.as_str());
        ip(&["netns", "add", namespace]);
        ip(&["link", "add", link, "type", "veth", "peer", "name", "eth0", "netns", namespace]);
        ip(&["link", "set", link, "master", &format!("{name}-br"), "up"]);
        let address = format!("{}/24", outside.address);
        ip(&["-n", namespace, "addr", "add", &address, "dev", "eth0"]);
        ip(&["-n", namespace, "link", "set", "lo", "up"]);
        ip(&["-n", namespace, "link", "set", "eth0", "up"]);
        // A guest's packets for a container network that it is not attached to leave through its
        // host. Make those subnets unreachable on each host, so that such packets never leave the
        // test machine.
        for host in description["hosts"].as_array().expect("a list of hosts") {
            let namespace = host["namespace"].as_str().expect("hosts have namespaces");
            ip(&["-n", namespace, "route", "replace", "unreachable", "172.16.0.0/12"]);
        }
        outside
    }

    /// A command that runs on the external machine.
    pub fn command(&self, program: impl AsRef<Path>) -> Command {
        let mut command = Command::new("ip");
        command.args(["netns", "exec", &self.namespace]).arg(program.as_ref());
        command
    }

    /// Runs `work` in the external machine's namespace. Sockets stay in the namespace in which they
    /// were created.
    pub fn within<T>(&self, work: impl FnOnce() -> T) -> T {
        NamespaceHandle::open(&self.namespace).within(work)
    }

    /// Runs `ip` on the external machine. `eth0` is the link that it shares with the hosts.
    pub fn ip(&self, arguments: &[&str]) {
        ip(&[&["-n", &self.namespace], arguments].concat());
    }

    /// Listens on [`shell::PORT`] until the test ends. The server responds with `outside`, or with
    /// the client's address if the request is `who`.
    pub fn serve(&self) {
        let bind = || TcpListener::bind((Ipv4Addr::UNSPECIFIED, shell::PORT));
        let listener = self.within(bind).expect("the port is free");
        std::thread::spawn(move || {
            for stream in listener.incoming() {
                // Ignore errors from clients that have disconnected.
                let _ = stream.and_then(|mut stream| {
                    let mut request = String::new();
                    stream.read_to_string(&mut request)?;
                    match request.trim() {
                        "who" => writeln!(stream, "{}", stream.peer_addr()?.ip()),
                        _ => writeln!(stream, "outside"),
                    }
                });
            }
        });
    }

    /// Adds `address` to the external machine, and routes it there from all hosts of `cell`.
    pub fn add_routed_address(&self, cell: &Cell, address: &str) {
        self.ip(&["addr", "add", &format!("{address}/32"), "dev", "lo"]);
        let via = self.address.to_string();
        for host in cell.description()["hosts"].as_array().expect("a list of hosts") {
            let namespace = host["namespace"].as_str().expect("hosts have namespaces");
            ip(&["-n", namespace, "route", "replace", address, "via", &via]);
        }
    }

    fn remove(&self) {
        // Delete the veth explicitly, because it lingers for as long as anything holds its
        // namespace open.
        if Path::new("/sys/class/net").join(&self.link).exists() {
            ip(&["link", "del", &self.link]);
        }
        if Path::new("/run/netns").join(&self.namespace).exists() {
            ip(&["netns", "del", &self.namespace]);
        }
    }
}

impl Drop for Outside {
    fn drop(&mut self) {
        self.remove();
    }
}

/// The `address:port` pairs that no guest may reach: all non-loopback listeners of the cell's
/// processes, and SSH on each host.
pub fn protected_addresses(cell: &Cell) -> Vec<String> {
    let description = cell.description();
    let text = |value: &Value| value.as_str().expect("text in cell.json").to_owned();
    let mut listeners = Vec::new();
    for process in description["processes"].as_array().expect("a list of processes") {
        let addresses = process["addresses"].as_object().expect("a map of addresses");
        listeners.extend(addresses.values().map(text).filter(|at| !at.starts_with("127.")));
    }
    let hosts = description["hosts"].as_array().expect("a list of hosts");
    // Expect two listeners per host, and at least one scheduler listener.
    assert!(
        listeners.len() > 2 * hosts.len(),
        "nodes and schedulers must listen on non-loopback addresses: {listeners:?}"
    );
    for host in hosts {
        listeners.push(format!("{}:22", text(&host["address"])));
    }
    listeners
}

/// Returns the addresses that the container can connect to, in their original order.
pub fn reachable_addresses(docker: &Docker, container: &str, addresses: &[String]) -> Vec<String> {
    let script = "for at; do \
                  nc -w 5 ${at%:*} ${at#*:} </dev/null >/dev/null 2>&1 && echo $at & done; wait";
    let probe = ["exec", container, "sh", "-c", script, "sh"];
    let all: Vec<&str> = addresses.iter().map(String::as_str).collect();
    let output = docker.ok(&[&probe[..], &all].concat());
    addresses
        .iter()
        .filter(|address| output.lines().any(|line| line == *address))
        .cloned()
        .collect()
}
