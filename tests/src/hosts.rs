//! The hosts of a cell, and faults that affect a whole host. `berth up` must have exited first, or
//! it repairs the fault.

use std::net::IpAddr;
use std::path::PathBuf;

use rustix::io::Errno;
use rustix::process::{Pid, Signal, kill_process};

use crate::cell::{Cell, hypervisors_below};
use crate::namespaces::ip;

#[derive(Clone, Debug)]
pub struct Host {
    pub name: String,
    pub address: IpAddr,
    pub number: u16,
    run: PathBuf,
    /// The bridge-side end of the host's veth pair.
    link: String,
}

impl Host {
    /// Returns all hosts of the cell.
    ///
    /// # Panics
    /// If the hosts do not have their own network namespaces.
    pub fn all(cell: &Cell) -> Vec<Host> {
        let description = cell.description();
        assert_eq!(
            description["isolation"], "namespaces",
            "the hosts need their own network namespaces"
        );
        let text = |value: &serde_json::Value| value.as_str().expect("text").to_owned();
        let hosts = description["hosts"].as_array().expect("a list of hosts").iter();
        let hosts = hosts.map(|host| Host {
            name: text(&host["name"]),
            address: text(&host["address"]).parse().expect("an address"),
            number: host["number"].to_string().parse().expect("a number"),
            run: text(&host["run"]).into(),
            link: format!("{}-v{}", text(&description["name"]), host["number"]),
        });
        hosts.collect()
    }

    /// Sends a signal to every process of the host. `KILL` simulates a host crash, and `STOP`
    /// freezes the host until `CONT`.
    pub fn signal(&self, cell: &Cell, signal: Signal) {
        // Signal the node first, so that it cannot start more hypervisors.
        for kind in ["node", "keeper", "switch"] {
            self.signal_process(cell, kind, signal);
        }
        // Then signal all of the host's hypervisors, including those of spare VMs.
        hypervisors_below(&self.run).into_iter().for_each(|(_, pid)| send(pid, signal));
    }

    /// Sends a signal to only the host's `node`, `keeper` or `switch`.
    pub fn signal_process(&self, cell: &Cell, kind: &str, signal: Signal) {
        cell.pids(kind, Some(self.number)).into_iter().for_each(|pid| send(pid, signal));
    }

    /// Disconnects the host's network. Its datastores stay reachable.
    pub fn cut(&self) {
        ip(&["link", "set", &self.link, "down"]);
    }

    pub fn reconnect(&self) {
        ip(&["link", "set", &self.link, "up"]);
    }

    /// Blocks or unblocks the host's outgoing traffic to a TCP port.
    pub fn block(&self, cell: &Cell, port: u16, is_blocked: bool) {
        let (node, port) = (self.process(cell, "node"), port.to_string());
        let namespace = node["namespace"].as_str().expect("a name");
        let verb = if is_blocked { "add" } else { "del" };
        ip(&["-n", namespace, "rule", verb, "ipproto", "tcp", "dport", &port, "blackhole"]);
    }

    /// The entry in `cell.json` for the host's `node`, `keeper` or `switch`.
    pub fn process(&self, cell: &Cell, kind: &str) -> serde_json::Value {
        let description = cell.description();
        let mut all = description["processes"].as_array().expect("a list of processes").iter();
        all.find(|one| one["kind"] == kind && one["number"] == self.number)
            .expect("the host has this process")
            .clone()
    }
}

pub fn send(pid: u32, signal: Signal) {
    let process = i32::try_from(pid).ok().and_then(Pid::from_raw).expect("a pid");
    match kill_process(process, signal) {
        Ok(()) | Err(Errno::SRCH) => {}
        Err(error) => panic!("{signal:?} to {pid}: {error}"),
    }
}
