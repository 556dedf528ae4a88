//! Addresses of this host, as its kernel lists them.

use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::fd::AsFd as _;
use std::path::Path;

/// Maximum number of IP addresses that a host reports. If it has more, the numerically lowest are
/// reported.
const ADDRESSES_MAX: usize = 256;

/// Returns this host's addresses, except loopback and link-local addresses. `publishing` is the
/// file of another network namespace whose addresses also count as the host's. Addresses that
/// cannot be read are omitted.
pub fn known(publishing: Option<&Path>) -> BTreeSet<IpAddr> {
    let mut all = current_namespace_addresses();
    all.extend(publishing.and_then(namespace_addresses).unwrap_or_default());
    all.into_iter().take(ADDRESSES_MAX).collect()
}

/// Returns the addresses of the calling thread's network namespace.
fn current_namespace_addresses() -> BTreeSet<IpAddr> {
    let read = |name: &str| fs::read_to_string(format!("/proc/thread-self/net/{name}"));
    let [ipv4, ipv6] = ["fib_trie", "if_inet6"].map(|name| read(name).unwrap_or_default());
    local4(&ipv4).map(IpAddr::V4).chain(local6(&ipv6).map(IpAddr::V6)).collect()
}

fn namespace_addresses(namespace: &Path) -> Option<BTreeSet<IpAddr>> {
    let namespace = File::open(namespace).ok()?;
    let enter_and_read = || {
        move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network)).ok()?;
        Some(current_namespace_addresses())
    };
    // Use a throwaway thread, because the thread never leaves the network namespace that it enters.
    std::thread::scope(|scope| scope.spawn(enter_and_read).join().ok().flatten())
}

/// Parses the local IPv4 addresses from `fib_trie`, where each address is followed by lines with
/// its route types.
fn local4(text: &str) -> impl Iterator<Item = Ipv4Addr> {
    let mut named = None;
    let mut found = BTreeSet::new();
    for line in text.lines().map(str::trim) {
        if let Some(address) = line.strip_prefix("|-- ") {
            named = address.parse::<Ipv4Addr>().ok();
        } else if line == "/32 host LOCAL" {
            found.extend(named);
        }
    }
    found.into_iter().filter(|address| !address.is_loopback() && !address.is_link_local())
}

/// Parses the IPv6 addresses from `if_inet6`, where each line starts with 32 hex digits.
fn local6(text: &str) -> impl Iterator<Item = Ipv6Addr> {
    let digits = text.lines().filter_map(|line| line.split_whitespace().next());
    let read = digits.filter_map(|digits| u128::from_str_radix(digits, 16).ok());
    let found: BTreeSet<Ipv6Addr> = read.map(Ipv6Addr::from_bits).collect();
    found.into_iter().filter(|address| !address.is_loopback() && !address.is_unicast_link_local())
}

#[cfg(test)]
mod tests {
    use super::*;
    use berth_node_base::testing::is_alone;
    use std::io::Read as _;
    use std::process::{Command, Stdio};

    #[test]
    fn addresses_of_publishing_namespace_are_included() {
        if !is_alone(module_path!(), "addresses_of_publishing_namespace_are_included") {
            return;
        }
        let give = |last: u8| format!("ip link set lo up; ip address add 192.0.2.{last}/32 dev lo");
        let given = Command::new("sh").args(["-ec", &give(7)]).status().unwrap();
        assert!(given.success());
        // Keep the child shell waiting on stdin, because its network namespace exists only while it
        // runs.
        let stay = format!("{}; echo; read -r _", give(8));
        let mut there = Command::new("unshare")
            .args(["--net", "sh", "-ec", &stay])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        there.stdout.as_mut().unwrap().read_exact(&mut [0_u8]).unwrap();
        let namespace = format!("/proc/{}/ns/net", there.id());
        let address = |last: u8| IpAddr::from([192, 0, 2, last]);
        assert_eq!(known(None), [address(7)].into());
        assert_eq!(known(Some(Path::new(&namespace))), [7, 8].map(address).into());
        assert_eq!(known(Some(Path::new("/none"))), [address(7)].into());
        there.wait().unwrap();
    }

    #[test]
    fn addresses_are_parsed_from_fib_trie_and_if_inet6() {
        let routes = "Main:
  +-- 0.0.0.0/0 3 0 5
     |-- 0.0.0.0
        /0 universe UNICAST
     |-- 192.0.2.0
        /24 link UNICAST
Local:
     +-- 127.0.0.0/8 2 0 2
        |-- 127.0.0.1
           /32 host LOCAL
     |-- 169.254.3.4
        /32 host LOCAL
     |-- 192.0.2.7
        /32 host LOCAL
     |-- 192.0.2.255
        /32 link BROADCAST
";
        let found: Vec<Ipv4Addr> = local4(routes).collect();
        assert_eq!(found, [Ipv4Addr::new(192, 0, 2, 7)]);
        let text = "00000000000000000000000000000001 01 80 10 80       lo
fe800000000000000042acfffe110002 02 40 20 80     eth0
20010db8000000000000000000000007 02 40 00 80     eth0
";
        let found: Vec<String> = local6(text).map(|address| address.to_string()).collect();
        assert_eq!(found, ["2001:db8::7"]);
    }
}
