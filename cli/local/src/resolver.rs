//! Name servers for processes in a network namespace.
//!
//! If the machine's resolver listens on loopback, as systemd-resolved does, a host in its own
//! namespace cannot reach it. That host's processes then get a different `/etc/resolv.conf`, which
//! lists the resolver's upstream servers.

use anyhow::{Context, Result};
use berth_cli_base::files::replace_file;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

/// How processes in the hosts' namespaces resolve names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Resolver {
    /// The machine's `/etc/resolv.conf` also works in the hosts' network namespaces. Holds the name
    /// servers in that file, which the cell's firewall must allow if they run on this machine.
    AsOnMachine(Vec<Ipv4Addr>),
    /// Namespaces need their own `resolv.conf` with these upstream servers.
    Instead(Vec<Ipv4Addr>),
    /// The machine's resolver is on loopback, and its upstream servers are unknown.
    Unknown,
}

pub fn detect() -> Resolver {
    let read = |path| std::fs::read_to_string(path).unwrap_or_default();
    decide(&read("/etc/resolv.conf"), &read("/run/systemd/resolve/resolv.conf"))
}

fn decide(machine: &str, upstream: &str) -> Resolver {
    let servers = name_servers(machine);
    if !servers.is_empty() {
        return Resolver::AsOnMachine(servers);
    }
    match name_servers(upstream) {
        upstream if upstream.is_empty() => Resolver::Unknown,
        upstream => Resolver::Instead(upstream),
    }
}

fn name_servers(text: &str) -> Vec<Ipv4Addr> {
    text.lines()
        .filter_map(|line| line.trim().strip_prefix("nameserver")?.trim().parse::<Ipv4Addr>().ok())
        .filter(|address| !address.is_loopback())
        .collect()
}

impl Resolver {
    /// Returns the name servers that hosts use.
    pub fn servers(&self) -> &[Ipv4Addr] {
        match self {
            Resolver::AsOnMachine(servers) | Resolver::Instead(servers) => servers,
            Resolver::Unknown => &[],
        }
    }

    /// Returns the path of the `resolv.conf` for the hosts' network namespaces, or `None` if they
    /// use the machine's file.
    pub fn file(&self, state: &Path) -> Option<PathBuf> {
        match self {
            Resolver::Instead(_) => Some(state.join("config/resolv.conf")),
            Resolver::AsOnMachine(_) | Resolver::Unknown => None,
        }
    }

    /// Writes a separate `resolv.conf` for the hosts' network namespaces, if they cannot use the
    /// machine's file.
    pub fn write(&self, state: &Path) -> Result<()> {
        let Some(path) = self.file(state) else { return Ok(()) };
        let text: String =
            self.servers().iter().map(|server| format!("nameserver {server}\n")).collect();
        replace_file(&path, text.as_bytes()).context("cannot write the hosts' resolv.conf")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn servers(texts: &[&str]) -> Vec<Ipv4Addr> {
        texts.iter().map(|text| text.parse().unwrap()).collect()
    }

    #[test]
    fn loopback_resolver_is_replaced_by_upstream_servers() {
        let stub = "# made by hand\nnameserver 127.0.0.53\nsearch x\n";
        let both = "nameserver 127.0.0.53\nnameserver 192.0.2.53\n";
        let upstream = "nameserver 192.0.2.1\nnameserver 2001:db8::1\n";
        assert_eq!(decide(both, upstream), Resolver::AsOnMachine(servers(&["192.0.2.53"])));
        assert_eq!(decide(stub, upstream), Resolver::Instead(servers(&["192.0.2.1"])));
        assert_eq!(decide(stub, ""), Resolver::Unknown);
    }

    #[test]
    fn resolv_conf_is_written_only_when_needed() {
        let state = tempfile::tempdir().unwrap();
        std::fs::create_dir(state.path().join("config")).unwrap();
        let instead = Resolver::Instead(servers(&["192.0.2.1"]));
        instead.write(state.path()).unwrap();
        let file = instead.file(state.path()).unwrap();
        assert_eq!(std::fs::read_to_string(file).unwrap(), "nameserver 192.0.2.1\n");
        assert_eq!(Resolver::AsOnMachine(Vec::new()).file(state.path()), None);
    }
}
