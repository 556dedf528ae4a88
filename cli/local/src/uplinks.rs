//! External networks for `berth up`: a bridge on each host, connected to the cell's bridge.
//!
//! ```text
//!   <name>-br ── <name>-a1 ═ up-a ── br-lan in <name>-h1 ── container VMs that ask for `lan`
//! ```
//! Guarantees: setup is idempotent, and nothing remains once the hosts' namespaces are removed.
//! Hosts get no address on these networks.

use super::network::{bridge, has_link, namespace};
use super::shell::run;
use anyhow::{Context, Result, bail};
use std::collections::BTreeSet;

/// An external network: its name in the host configuration, and each host's bridge to it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Uplink {
    pub name: String,
    pub bridge: String,
}

/// Letters that distinguish the uplinks in interface names, one letter per uplink.
const LETTERS: [char; 4] = ['a', 'b', 'c', 'd'];
/// The kernel's limit on the length of an interface name.
const INTERFACE_NAME_MAX: usize = 15;

/// Parses `NAME=BRIDGE`, such as `lan=br-lan`.
pub fn read(text: &str) -> Result<Uplink, String> {
    let is_word = |word: &str| {
        !word.is_empty()
            && word.len() <= INTERFACE_NAME_MAX
            && word.chars().all(|c| c.is_ascii_alphanumeric() || c == '-')
    };
    match text.split_once('=') {
        Some((name, bridge)) if is_word(name) && is_word(bridge) => {
            Ok(Uplink { name: name.to_owned(), bridge: bridge.to_owned() })
        }
        Some(_) | None => Err(format!(
            "`{text}` is not NAME=BRIDGE, such as lan=br-lan; each part has at most \
             {INTERFACE_NAME_MAX} letters, digits and dashes"
        )),
    }
}

pub fn check(uplinks: &[Uplink]) -> Result<()> {
    if uplinks.len() > LETTERS.len() {
        bail!("--uplink can be given at most {} times", LETTERS.len());
    }
    let mut seen = BTreeSet::from(["lo", "eth0"]);
    for Uplink { name, bridge } in uplinks {
        let is_new = seen.insert(bridge);
        if !is_new || uplinks.iter().filter(|other| other.name == *name).count() > 1 {
            bail!("--uplink {name}={bridge}: each network needs its own name and bridge");
        }
    }
    Ok(())
}

/// Connects every host to every uplink. The hosts' namespaces must already exist.
pub fn set_up(name: &str, hosts: u16, uplinks: &[Uplink]) -> Result<()> {
    for host in 1..=hosts {
        for (uplink, letter) in uplinks.iter().zip(LETTERS) {
            join(name, host, letter, &uplink.bridge)
                .with_context(|| format!("cannot connect host {host} to {}", uplink.name))?;
        }
    }
    Ok(())
}

/// Returns every name that the veth interfaces of a host's uplinks can have in the machine's root
/// namespace.
pub fn machine_ends(name: &str, host: u16) -> impl Iterator<Item = String> {
    LETTERS.into_iter().map(move |letter| machine_end(name, letter, host))
}

fn machine_end(name: &str, letter: char, host: u16) -> String {
    format!("{name}-{letter}{host}")
}

fn join(name: &str, host: u16, letter: char, uplink: &str) -> Result<()> {
    /// Shell script that disables ARP replies and IPv6 on a host's uplink bridge. The host has no
    /// IP address on the external network, and must not answer ARP requests there for the addresses
    /// of its other interfaces.
    const DISABLE_ARP_AND_IPV6: &str = "cd /proc/sys/net && echo 8 > ipv4/conf/$0/arp_ignore && \
                           if [ -d ipv6 ]; then echo 1 > ipv6/conf/$0/disable_ipv6; fi";
    let namespace = namespace(name, host);
    let inside = |arguments: &[&str]| run("ip", &[&["-n", &namespace], arguments].concat());
    if inside(&["link", "show", uplink]).is_err() {
        inside(&["link", "add", uplink, "type", "bridge"])?;
    }
    run("ip", &["netns", "exec", &namespace, "sh", "-c", DISABLE_ARP_AND_IPV6, uplink])?;
    let (end, port) = (machine_end(name, letter, host), format!("up-{letter}"));
    if !has_link(&end) {
        let pair = ["link", "add", &end, "type", "veth", "peer", "name", &port];
        run("ip", &[&pair[..], &["netns", &namespace]].concat())?;
    }
    run("ip", &["link", "set", &end, "master", &bridge(name), "up"])?;
    inside(&["link", "set", &port, "master", uplink, "up"])?;
    inside(&["link", "set", uplink, "up"])?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uplink_argument_parses_name_and_bridge() {
        let lan = read("lan=br-lan").unwrap();
        assert_eq!((lan.name.as_str(), lan.bridge.as_str()), ("lan", "br-lan"));
        for invalid in ["", "lan", "lan=", "=br", "lan=br/1", "lan=a-bridge-with-a-long-name"] {
            assert!(read(invalid).unwrap_err().contains("lan=br-lan"), "{invalid}");
        }
    }

    #[test]
    fn duplicate_reserved_or_excess_uplinks_are_refused() {
        let check = |words: &str| {
            let uplinks: Vec<Uplink> = words.split(' ').map(|word| read(word).unwrap()).collect();
            super::check(&uplinks).is_ok()
        };
        assert!(check("a=x b=y"));
        for invalid in ["a=x a=y", "a=x b=x", "a=eth0", "a=1 b=2 c=3 d=4 e=5"] {
            assert!(!check(invalid), "{invalid}");
        }
    }
}
