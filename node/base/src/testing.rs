//! Test support: a deadline, reserved ports, and network namespaces.

#![allow(clippy::unwrap_used, reason = "a failure here fails the test")]

use std::net::SocketAddr;
use std::process::Command;
use std::time::Duration;
use tokio::net::TcpSocket;

/// Set there.
const ALONE: &str = "BERTH_TEST_ALONE";

/// Whether this is there; else the test has run there by now. `module` is its `module_path!()`.
///
/// # Panics
/// If it failed there.
pub fn is_alone(module: &str, test: &str) -> bool {
    if std::env::var_os(ALONE).is_some() {
        return true;
    }
    let (_, module) = module.split_once("::").unwrap();
    let mut command = Command::new("unshare");
    command.arg("--net").env(ALONE, "1");
    if !rustix::process::geteuid().is_root() {
        command.arg("--map-root-user");
    }
    command.arg(std::env::current_exe().unwrap());
    let output = command.args(["--exact", &format!("{module}::{test}")]).output();
    let output = output.expect("`unshare` is on PATH");
    let said = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(output.status.success() && said.contains("1 passed"), "{said}");
    false
}

pub const DEADLINE: Duration = Duration::from_secs(20);

/// A port of loopback that no other test is given while the socket lives. It refuses connections until
/// somebody listens there.
pub fn reserved_port() -> (TcpSocket, SocketAddr) {
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_reuseaddr(true).unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let address = socket.local_addr().unwrap();
    (socket, address)
}
