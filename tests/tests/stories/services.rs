//! A service with a secret, behind its name and its published port.

use berth_tests::cell::Cell;
use berth_tests::claims::claim;
use berth_tests::{shell, wait};

use super::{TIMEOUT, docker};

const PUBLISHED: u16 = 23095;

/// A failure leaves the service running, so this story must be the last on its cell.
pub fn story(cell: &Cell) {
    claim("a service gets its secret, and responds at its published port and by name");
    docker(cell, "swarm init");
    docker(cell, "network create -d overlay mesh");
    let secret = cell.docker(1).run_with_input(&["secret", "create", "token", "-"], Some(b"abc"));
    secret.expect_success("docker secret create");
    let (port, command) = (shell::PORT, shell::COMMAND.join(" "));
    let options = "--network mesh --secret token --hostname replica --no-resolve-image \
                   --label berth.drain=1s --stop-grace-period 1s --update-monitor 1s";
    let create = format!("service create --name shell -p {PUBLISHED}:{port} {options}");
    docker(cell, &format!("{create} busybox {command}"));
    assert_eq!(shell::ask(PUBLISHED, "cat /run/secrets/token"), "abc");
    assert_eq!(shell::ask(PUBLISHED, &format!("echo hostname | nc -w 5 shell {port}")), "replica");

    claim("removing the service removes its container");
    for line in ["service rm shell", "secret rm token", "network rm mesh"] {
        docker(cell, line);
    }
    wait::until(TIMEOUT, "no container is left", || {
        let left = docker(cell, "ps -aq");
        left.is_empty().then_some(()).ok_or(left)
    });
    docker(cell, "swarm leave --force");
}
