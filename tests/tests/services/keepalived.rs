//! Runs keepalived in the network namespace of each host, with the configuration from the manual.

use std::fs::File;
use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use berth_tests::cell::{Cell, fetch};
use berth_tests::hosts::Host;
use berth_tests::wait;
use rustix::process::{Pid, Signal, kill_process};

use super::PORT;

const MANUAL: &str = include_str!("../../../docs/services.md");
/// The last octet of the floating address. No host uses it.
const LAST_OCTET: u8 = 200;

pub struct FloatingAddress {
    address: Ipv4Addr,
    daemons: Vec<Daemon>,
}

struct Daemon {
    host: String,
    namespace: String,
    log: PathBuf,
    child: Child,
}

impl FloatingAddress {
    /// Starts the daemons. `first` has the highest priority.
    pub fn start(cell: &Cell, hosts: &[Host], first: &Host) -> FloatingAddress {
        let IpAddr::V4(own) = first.address else { panic!("hosts have IPv4 addresses") };
        let [a, b, c, _] = own.octets();
        let address = Ipv4Addr::new(a, b, c, LAST_OCTET);
        let start = |host: &Host| {
            let priority = if host.name == first.name { 150 } else { 100 + host.number };
            Daemon::start(cell, host, &configuration(address, host, hosts, priority))
        };
        FloatingAddress { address, daemons: hosts.iter().map(start).collect() }
    }

    /// Waits until a host whose name matches has the address, and the service responds there.
    pub fn await_service_at(&self, matches: impl Fn(&str) -> bool) {
        wait::until(Duration::from_secs(60), "the floating address leads to the service", || {
            let holders = self.daemons.iter().filter(|daemon| daemon.holds(self.address));
            let holders: Vec<&str> = holders.map(|daemon| daemon.host.as_str()).collect();
            if !holders.iter().any(|host| matches(host)) {
                return Err(format!("the address is on {holders:?}"));
            }
            fetch(&format!("http://{}:{PORT}/", self.address)).map(drop)
        });
    }
}

impl Daemon {
    fn start(cell: &Cell, host: &Host, configuration: &str) -> Daemon {
        let file = |kind: &str| cell.state.path().join(format!("keepalived-{}.{kind}", host.name));
        std::fs::write(file("conf"), configuration).expect("a configuration file");
        let node = host.process(cell, "node");
        let namespace = node["namespace"].as_str().expect("a name").to_owned();
        let mut command = Command::new("ip");
        command.args(["netns", "exec", &namespace, "keepalived"]);
        command.args(["--vrrp", "--dont-fork", "--log-console", "--no-syslog"]);
        for (option, kind) in [("--use-file", "conf"), ("--pid", "pid"), ("--vrrp_pid", "vrrp")] {
            command.arg(option).arg(file(kind));
        }
        let log = File::create(file("log")).expect("a log file");
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log);
        let child = command.spawn().expect("`ip` is on PATH");
        Daemon { host: host.name.clone(), namespace, log: file("log"), child }
    }

    fn holds(&self, address: Ipv4Addr) -> bool {
        let mut ip = Command::new("ip");
        ip.args(["-n", &self.namespace, "address", "show", "to", &address.to_string()]);
        !ip.output().expect("`ip` is on PATH").stdout.is_empty()
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        // SIGTERM makes keepalived remove the address. An error means that it has exited already.
        let _ = kill_process(Pid::from_child(&self.child), Signal::TERM);
        let _ = self.child.wait();
        if std::thread::panicking() {
            let log = std::fs::read_to_string(&self.log).unwrap_or_default();
            eprintln!("keepalived on {}:\n{log}", self.host);
        }
    }
}

/// Returns the manual's configuration, with the addresses, port and priority of one host.
fn configuration(floating: Ipv4Addr, host: &Host, hosts: &[Host], priority: u16) -> String {
    let block = MANUAL.split("```").find(|block| block.contains("vrrp_instance"));
    let (_language, block) = block.and_then(|it| it.split_once('\n')).expect("a configuration");
    let peers = hosts.iter().filter(|other| other.name != host.name);
    let peers: Vec<String> = peers.map(|other| other.address.to_string()).collect();
    let replacements = [
        ("8083", PORT.to_string()),
        ("192.0.2.100", floating.to_string()),
        ("192.0.2.11", host.address.to_string()),
        ("192.0.2.12\n        192.0.2.13", peers.join("\n")),
        ("priority 103", format!("priority {priority}")),
    ];
    replacements.iter().fold(block.to_owned(), |text, (old, new)| {
        assert!(text.contains(old), "the manual's configuration has no `{old}`");
        text.replace(old, new)
    })
}
