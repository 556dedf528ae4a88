//! Network namespaces for the hosts of `berth up`, connected by a bridge in the machine's
//! namespace.
//!
//! ```text
//!   machine: schedulers ── <name>-br 10.83.x.1 ──┬── <name>-v1 ═ eth0 10.83.x.11 in <name>-h1
//!            masquerade to the outside           └── <name>-v2 ═ eth0 10.83.x.12 in <name>-h2
//! ```
//! Guarantees: guests reach the outside through the machine. On the machine itself they reach only
//! the schedulers' node listeners and the name servers. Hosts are unreachable from outside. Setup
//! is idempotent, and teardown also removes a partial setup left by a killed `up`.
//!
//! Other firewall rules are not changed.

use super::resolver::Resolver;
use super::shell::run;
use super::subnet::{self, Subnet};
use super::{firewall, uplinks};
use anyhow::{Context, Result, bail};
use berth_cli_base::tools;
use std::fs::File;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};

/// Runtime directory shared by all local cells on this machine.
const MACHINE_FOLDER: &str = "/run/berth";
const FORWARDING: &str = "/proc/sys/net/ipv4/ip_forward";

/// Describes one cell's network, which need not exist yet.
#[derive(Clone, Debug)]
pub struct Network {
    pub name: String,
    pub subnet: Subnet,
    /// Number of hosts. Host numbers start at 1.
    pub hosts: u16,
}

/// Maximum length of a cell name. The derived bridge and veth names must fit in 15 bytes.
pub const NAME_MAX: usize = 11;

pub fn bridge(name: &str) -> String {
    format!("{name}-br")
}

pub fn namespace(name: &str, host: u16) -> String {
    format!("{name}-h{host}")
}

/// Returns the path of a host's network namespace file, which processes open to enter the
/// namespace.
pub fn namespace_path(name: &str, host: u16) -> PathBuf {
    Path::new("/run/netns").join(namespace(name, host))
}

/// Returns the name under which the machine's root network namespace is registered in `/run/netns`,
/// so that the hosts' switches can enter that namespace to serve published ports.
fn machine_namespace(name: &str) -> String {
    format!("{name}-up")
}

pub fn machine_namespace_path(name: &str) -> PathBuf {
    Path::new("/run/netns").join(machine_namespace(name))
}

/// Checks that this process can create network namespaces and bridges. The error is the reason why
/// not.
pub fn available() -> Result<(), String> {
    if !rustix::process::geteuid().is_root() {
        return Err("not root".to_owned());
    }
    if tools::find(tools::IP.0).is_none() {
        return Err(format!("{} is missing (package {})", tools::IP.0, tools::IP.1));
    }
    let probe = format!("bp-{}", std::process::id());
    run("ip", &["netns", "add", &probe])
        .and_then(|_| run("ip", &["netns", "del", &probe]))
        .and_then(|_| run("ip", &["link", "add", &probe, "type", "bridge"]))
        .and_then(|_| run("ip", &["link", "del", &probe]))
        .map(drop)
        .map_err(|error| format!("{error:#}"))
}

/// Returns true if the bridge of the cell `name` exists.
pub fn exists(name: &str) -> bool {
    has_link(&bridge(name))
}

/// Reads `/proc`, because after `unshare -n`, `/sys` still shows the links of the outer namespace.
pub fn has_link(link: &str) -> bool {
    let table = std::fs::read_to_string("/proc/thread-self/net/dev").unwrap_or_default();
    table.lines().filter_map(|line| line.split_once(':')).any(|(name, _)| name.trim() == link)
}

/// Chooses a subnet for the cell `name` that does not overlap the machine's current routes.
pub fn choose_subnet(name: &str) -> Result<Subnet> {
    let routes = run("ip", &["-json", "-4", "route", "show", "table", "all"])?;
    let taken = subnet::networks_in_use(&routes, &bridge(name))?;
    subnet::choose(name, &taken)
        .context("every subnet of 10.83.0.0/16 is in use; use --isolation processes")
}

/// Machine-wide lock, held while a cell chooses its subnet or changes network state that all cells
/// share.
#[derive(Debug)]
pub struct MachineLock {
    _file: File,
}

pub fn lock_machine() -> Result<MachineLock> {
    std::fs::create_dir_all(MACHINE_FOLDER)
        .with_context(|| format!("cannot create {MACHINE_FOLDER}"))?;
    let path = Path::new(MACHINE_FOLDER).join("network.lock");
    let file = File::create(&path).with_context(|| format!("cannot open {}", path.display()))?;
    rustix::fs::flock(file.as_fd(), rustix::fs::FlockOperation::LockExclusive)
        .with_context(|| format!("cannot lock {}", path.display()))?;
    Ok(MachineLock { _file: file })
}

impl Network {
    /// Creates the missing parts of the network, and returns notes for the user. `listeners` are
    /// the ports on the bridge's address that hosts may reach.
    pub fn set_up(
        &self,
        _lock: &MachineLock,
        listeners: &[u16],
        resolver: &Resolver,
    ) -> Result<Vec<String>> {
        self.set_up_bridge()?;
        self.name_machine()?;
        for host in 1..=self.hosts {
            self.set_up_host(host)
                .with_context(|| format!("cannot connect host {host} to the network"))?;
        }
        let mut notes = vec![format!(
            "bridge {} ({}) connects the namespaces {} to {}",
            bridge(&self.name),
            self.subnet,
            namespace(&self.name, 1),
            namespace(&self.name, self.hosts),
        )];
        match self.open_to_the_outside(listeners, resolver) {
            Ok(firewall_notes) => notes.extend(firewall_notes),
            Err(error) => notes.push(format!(
                "no firewall rules ({error:#}): guests have no outside access, but can reach \
                 services on this machine's addresses; install nftables to fix both"
            )),
        }
        if *resolver == Resolver::Unknown {
            notes.push(
                "this machine's name server is on loopback, which hosts cannot reach; guests need \
                 --dns to resolve names"
                    .to_owned(),
            );
        }
        Ok(notes)
    }

    fn open_to_the_outside(&self, listeners: &[u16], resolver: &Resolver) -> Result<Vec<String>> {
        firewall::set_up(&self.name, self.subnet, listeners, resolver.servers())?;
        let mut notes = vec![format!(
            "nft table {}: outbound traffic is masqueraded, inbound is blocked",
            firewall::table(&self.name)
        )];
        notes.extend(self.hold_forwarding()?);
        if firewall::is_forwarding_blocked() {
            let bridge = bridge(&self.name);
            notes.push(format!(
                "other firewall rules, such as Docker Engine's, block forwarding, so guests and \
                 hosts cannot reach each other or the outside; allow it with `iptables -I FORWARD \
                 -i {bridge} -j ACCEPT` and the same with `-o {bridge}`"
            ));
        }
        Ok(notes)
    }

    fn set_up_bridge(&self) -> Result<()> {
        let bridge = bridge(&self.name);
        if !has_link(&bridge) {
            // Give the bridge a fixed MAC address. Otherwise Linux uses the lowest MAC address
            // among the bridge's ports, which changes when ports are added or removed, and hosts
            // would keep sending to the old address.
            let mac = self.subnet.bridge_mac();
            run("ip", &["link", "add", &bridge, "address", &mac, "type", "bridge"])?;
        }
        // Disable IPv6 on the cell's bridge, so that hosts and guests cannot reach the machine
        // through the bridge's link-local address.
        let ipv6 = format!("/proc/sys/net/ipv6/conf/{bridge}/disable_ipv6");
        if Path::new(&ipv6).exists() {
            std::fs::write(&ipv6, "1").with_context(|| format!("cannot write {ipv6}"))?;
        }
        run("ip", &["addr", "replace", &format!("{}/24", self.subnet.bridge()), "dev", &bridge])?;
        run("ip", &["link", "set", &bridge, "up"])?;
        Ok(())
    }

    fn name_machine(&self) -> Result<()> {
        if !machine_namespace_path(&self.name).exists() {
            let own = std::process::id().to_string();
            run("ip", &["netns", "attach", &machine_namespace(&self.name), &own])?;
        }
        Ok(())
    }

    fn set_up_host(&self, host: u16) -> Result<()> {
        let namespace = namespace(&self.name, host);
        let machine_end = format!("{}-v{host}", self.name);
        if !namespace_path(&self.name, host).exists() {
            run("ip", &["netns", "add", &namespace])?;
        }
        if !has_link(&machine_end) {
            run(
                "ip",
                &[
                    "link",
                    "add",
                    &machine_end,
                    "type",
                    "veth",
                    "peer",
                    "name",
                    "eth0",
                    "netns",
                    &namespace,
                ],
            )?;
        }
        run("ip", &["link", "set", &machine_end, "master", &bridge(&self.name), "up"])?;
        let inside = |arguments: &[&str]| run("ip", &[&["-n", &namespace], arguments].concat());
        let address = format!("{}/24", self.subnet.host(host));
        inside(&["addr", "replace", &address, "dev", "eth0"])?;
        inside(&["link", "set", "lo", "up"])?;
        inside(&["link", "set", "eth0", "up"])?;
        inside(&["route", "replace", "default", "via", &self.subnet.bridge().to_string()])?;
        Ok(())
    }

    /// Removes the whole network. Continues after a failure, and lists all failures in the error.
    pub fn tear_down(&self) -> Result<()> {
        let lock = lock_machine()?;
        let mut failures = Vec::new();
        let mut attempt = |outcome: Result<()>| {
            failures.extend(outcome.err().map(|error| format!("{error:#}")));
        };
        for host in 1..=self.hosts {
            if namespace_path(&self.name, host).exists() {
                attempt(run("ip", &["netns", "del", &namespace(&self.name, host)]).map(drop));
            }
            // Delete any veth interfaces that remain. Deleting a host's namespace normally removes
            // them, but not while a process still holds that namespace open.
            let own = format!("{}-v{host}", self.name);
            for machine_end in std::iter::once(own).chain(uplinks::machine_ends(&self.name, host)) {
                if has_link(&machine_end)
                    && let Err(error) = run("ip", &["link", "del", &machine_end])
                    && has_link(&machine_end)
                {
                    attempt(Err(error));
                }
            }
        }
        if machine_namespace_path(&self.name).exists() {
            // This removes only the cell's name for the machine's root namespace from `/run/netns`.
            // The namespace itself is unaffected.
            attempt(run("ip", &["netns", "del", &machine_namespace(&self.name)]).map(drop));
        }
        if exists(&self.name) {
            attempt(run("ip", &["link", "del", &bridge(&self.name)]).map(drop));
        }
        if tools::find("nft").is_some() {
            attempt(firewall::tear_down(&self.name));
        }
        attempt(self.release_forwarding());
        drop(lock);
        if failures.is_empty() {
            return Ok(());
        }
        bail!("cannot remove all of the network: {}", failures.join("; "))
    }

    /// Enables IPv4 forwarding for as long as any cell on this machine needs it.
    fn hold_forwarding(&self) -> Result<Option<String>> {
        let folder = Path::new(MACHINE_FOLDER).join("forwarding");
        std::fs::create_dir_all(&folder)
            .with_context(|| format!("cannot create {}", folder.display()))?;
        let off = std::fs::read_to_string(FORWARDING)
            .with_context(|| format!("cannot read {FORWARDING}"))?
            .trim()
            == "0";
        if off {
            std::fs::write(folder.join(WAS_OFF), "").context("cannot record ip_forward")?;
            std::fs::write(FORWARDING, "1")
                .with_context(|| format!("cannot write {FORWARDING}"))?;
        }
        std::fs::write(folder.join(&self.name), "").context("cannot record ip_forward")?;
        Ok(off.then(|| "enabled net.ipv4.ip_forward until the last local cell stops".to_owned()))
    }

    fn release_forwarding(&self) -> Result<()> {
        let folder = Path::new(MACHINE_FOLDER).join("forwarding");
        if !folder.exists() {
            return Ok(());
        }
        let own = folder.join(&self.name);
        if own.exists() {
            std::fs::remove_file(&own)
                .with_context(|| format!("cannot remove {}", own.display()))?;
        }
        let others =
            std::fs::read_dir(&folder)?.flatten().any(|entry| entry.file_name() != WAS_OFF);
        if !others && folder.join(WAS_OFF).exists() {
            std::fs::write(FORWARDING, "0")
                .with_context(|| format!("cannot write {FORWARDING}"))?;
            std::fs::remove_file(folder.join(WAS_OFF)).context("cannot remove the marker")?;
        }
        Ok(())
    }
}

/// Name of the marker file that records that IPv4 forwarding was off before the first local cell
/// enabled it. The leading dot avoids a clash with the files that are named after cells.
const WAS_OFF: &str = ".was-off";

#[cfg(test)]
mod tests {
    #[test]
    fn link_is_found_only_by_its_whole_name() {
        assert_eq!(["lo", "l", "face"].map(super::has_link), [true, false, false]);
    }
}
