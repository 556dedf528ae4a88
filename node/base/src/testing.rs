//! Test support: a deadline, reserved ports, and network namespaces.

#![allow(clippy::unwrap_used, reason = "a failure here fails the test")]

use std::net::SocketAddr;
use std::process::Command;
use std::time::Duration;
use tokio::net::TcpSocket;

/// The environment variable that marks a test process in its own network namespace.
const OWN_NETNS_VARIABLE: &str = "BERTH_TEST_ALONE";

/// Returns `true` if the test is in its own network namespace. Otherwise reruns the test in a new
/// namespace and returns `false`. `module` is the test's `module_path!()`.
///
/// # Panics
/// If the test fails in the new namespace.
pub fn is_alone(module: &str, test: &str) -> bool {
    if std::env::var_os(OWN_NETNS_VARIABLE).is_some() {
        return true;
    }
    let (_, module) = module.split_once("::").unwrap();
    let mut command = Command::new("unshare");
    command.arg("--net").env(OWN_NETNS_VARIABLE, "1");
    if !rustix::process::geteuid().is_root() {
        command.arg("--map-root-user");
    }
    command.arg(std::env::current_exe().unwrap());
    let output = command.args(["--exact", &format!("{module}::{test}")]).output();
    let output = output.expect("`unshare` is on PATH");
    let test_output =
        String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(output.status.success() && test_output.contains("1 passed"), "{test_output}");
    false
}

pub const DEADLINE: Duration = Duration::from_secs(20);

/// Reserves a loopback port, which no other test gets while the socket is open. The port refuses
/// connections until a listener is started on it.
pub fn reserved_port() -> (TcpSocket, SocketAddr) {
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_reuseaddr(true).unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let address = socket.local_addr().unwrap();
    (socket, address)
}
