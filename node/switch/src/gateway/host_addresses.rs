//! Checks whether an address belongs to this host. Each check queries the kernel, in the calling
//! thread's network namespace.
//!
//! A successful `bind` is not taken as proof. Any address can be bound when
//! `net.ipv4.ip_nonlocal_bind` is set, as is common with keepalived and haproxy.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

/// Arbitrary port for the UDP `connect` that tests whether an address is local. No datagram is sent
/// to it.
const DISCARD_PORT: u16 = 9;
/// The kernel's list of IPv6 addresses. Each line starts with an address as 32 hex digits.
const ADDRESSES6: &str = "/proc/thread-self/net/if_inet6";

/// Whether this host owns `address`. Returns `true` on errors such as EMFILE, so that a failed
/// check cannot expose the host to guests.
pub fn is_local(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(address) => is_local4(address),
        IpAddr::V6(address) => is_local6(address),
    }
}

fn is_local4(address: Ipv4Addr) -> bool {
    let socket = UdpSocket::bind((address, 0));
    // Even where `bind` accepts any address, `connect` fails from a non-local source address.
    let result = socket.and_then(|socket| socket.connect((address, DISCARD_PORT)));
    let nonlocal = [io::ErrorKind::AddrNotAvailable, io::ErrorKind::NetworkUnreachable];
    !result.is_err_and(|error| nonlocal.contains(&error.kind()))
}

/// Returns whether this host owns `address`, according to the kernel's address list. The `connect`
/// test used for IPv4 is unreliable here, because IPv6 may allow any source address.
fn is_local6(address: Ipv6Addr) -> bool {
    let digits = hex::encode(address.octets());
    match std::fs::read_to_string(ADDRESSES6) {
        Ok(addresses) => addresses.lines().any(|line| line.starts_with(&digits)),
        // The file is missing if the kernel has no IPv6.
        Err(error) => error.kind() != io::ErrorKind::NotFound,
    }
}

/// Calls `bind` if `address` is the wildcard or belongs to this host. Otherwise fails with
/// `AddrNotAvailable`.
pub fn bind<S>(address: SocketAddr, bind: fn(SocketAddr) -> io::Result<S>) -> io::Result<S> {
    if !address.ip().is_unspecified() && !is_local(address.ip()) {
        return Err(io::ErrorKind::AddrNotAvailable.into());
    }
    bind(address)
}

#[cfg(test)]
mod tests {
    use super::*;
    use berth_node_base::testing::is_alone;
    use std::process::Command;

    #[test]
    fn bindable_nonlocal_address_is_not_treated_as_local() {
        if !is_alone(module_path!(), "bindable_nonlocal_address_is_not_treated_as_local") {
            return;
        }
        let setting = "ip link set lo up; ip -6 route add default dev lo; \
            for it in 4 6; do echo 1 > /proc/sys/net/ipv$it/ip_nonlocal_bind; done";
        let set = Command::new("sh").args(["-ec", setting]).output().expect("there is a shell");
        assert!(set.status.success(), "{set:?}");
        let nonlocal: [IpAddr; 2] = ["192.0.2.9", "2001:db8::9"].map(|it| it.parse().unwrap());
        let own = [Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()];
        let try_bind = |address| bind(SocketAddr::new(address, 0), UdpSocket::bind);
        for address in nonlocal {
            UdpSocket::bind((address, 0)).expect("any address can be bound here");
            assert!(!is_local(address), "{address}");
            assert_eq!(try_bind(address).unwrap_err().kind(), io::ErrorKind::AddrNotAvailable);
        }
        for address in own {
            assert!(is_local(address), "{address}");
            try_bind(address).unwrap();
        }
        try_bind(Ipv4Addr::UNSPECIFIED.into()).unwrap();
    }
}
