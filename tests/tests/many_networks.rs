//! Tests a thousand networks, with containers attached to the maximum number of networks. All
//! attachments must work, and removal must leave no kernel state.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use berth_tests::cell::{Cell, few_starts};
use berth_tests::claims::{Claims, claim};
use berth_tests::docker::{Docker, finish, spawn};
use berth_tests::namespaces::ran_as_root;
use berth_tests::{by_length, command_line, leftovers, shell, wait};

const NETWORKS: usize = 1000;
/// Number of concurrent clients.
const CLIENTS: usize = 20;
/// Maximum number of networks per container.
const NETWORKS_PER_CONTAINER: usize = 16;
/// The interfaces that a host has before any network exists.
const BASE_INTERFACES: [&str; 2] = ["eth0", "lo"];

#[test]
fn thousand_networks_are_created_and_removed_with_switch_driver() {
    let _claims = Claims::begin();
    if !ran_as_root() {
        run_scenario("mn", 27200, "switch");
    }
}

#[test]
fn thousand_networks_leave_no_state_with_kernel_driver() {
    let _claims = Claims::begin();
    if !ran_as_root() {
        run_scenario("mk", 27300, "kernel");
    }
}

fn run_scenario(name: &str, port_base: u16, driver: &str) {
    let small = ["--hosts", "2", "--replicas", by_length("1", "3"), "--network-driver", driver];
    let cell = Cell::up_with(name, port_base, &[&small, few_starts()].concat());
    let docker = cell.docker(1);
    docker.ok(&["load", "-i", Cell::image_archive("busybox").to_str().expect("a text path")]);

    claim("a thousand networks are created");
    let networks: Vec<String> = (1..=NETWORKS).map(|number| format!("net{number}")).collect();
    let shares = networks.chunks(NETWORKS / CLIENTS);
    let creators: Vec<_> = shares.map(|share| spawn(create(&docker, share))).collect();
    for child in creators {
        finish(child, "curl").expect_success("networks are made");
    }
    assert_eq!(custom_network_count(&docker), NETWORKS);

    claim("containers attached to sixteen networks reach each other on every network");
    for (name, host) in [("one", "h1"), ("near", "h1"), ("far", "h2")] {
        let select = format!("who={name}");
        let pin = format!("pin-{name}");
        command_line::ok(&cell, 1, &["rule", "create", &pin, "--select", &select, "hosts", host]);
        let run = ["run", "-d", "--name", name, "--hostname", name, "-l", &select, "-m", "64m"];
        let first = ["--network", &networks[0], "busybox"];
        docker.ok(&[&run[..], &first, &shell::COMMAND].concat());
        for network in &networks[1..NETWORKS_PER_CONTAINER] {
            docker.ok(&["network", "connect", network, name]);
        }
    }
    let script = "for who; do echo hostname | nc -w 20 $who 7; done";
    for other in ["near", "far"] {
        let format = "{{range .NetworkSettings.Networks}}{{.IPAddress}} {{end}}";
        let addresses = docker.ok(&["inspect", "-f", format, other]);
        let addresses: Vec<&str> = addresses.split_whitespace().collect();
        assert_eq!(addresses.len(), NETWORKS_PER_CONTAINER);
        let output =
            docker.ok(&[&["exec", "one", "sh", "-c", script, "sh"], &addresses[..]].concat());
        assert_eq!(output.lines().collect::<Vec<&str>>(), [other; NETWORKS_PER_CONTAINER]);
    }
    let used = kernel_state(&cell);
    assert_eq!(used.is_empty(), driver == "switch", "{used:?}");

    claim("removing the networks leaves no interface or filter state");
    docker.ok(&["rm", "-f", "one", "near", "far"]);
    leftovers::await_none(&cell);
    docker.ok(&["network", "prune", "-f"]);
    assert_eq!(custom_network_count(&docker), 0);
    // Allow two minutes, because the nftables filter keeps its record of UDP peers for one minute.
    wait::until(
        Duration::from_secs(120),
        "the hosts' kernels have no state for the removed networks",
        || {
            let left = kernel_state(&cell);
            if left.is_empty() { Ok(()) } else { Err(format!("{left:?}")) }
        },
    );
    leftovers::await_none(&cell);
}

/// Returns one curl command that creates the networks sequentially. Spawning `docker network
/// create` for each network would take more time than the cell needs to create it.
fn create(docker: &Docker, names: &[String]) -> Command {
    let url = format!("{}/networks/create", docker.host.replace("tcp:", "http:"));
    let mut curl = Command::new("curl");
    curl.args(["--fail-early", "--silent", "--show-error"]);
    for (number, name) in names.iter().enumerate() {
        curl.args((number > 0).then_some("--next"));
        curl.args(["--fail-with-body", "--json", &format!(r#"{{"Name": "{name}"}}"#), &url]);
    }
    curl
}

/// The number of user-defined networks.
fn custom_network_count(docker: &Docker) -> usize {
    docker.ok(&["network", "ls", "-q", "--filter", "type=custom"]).lines().count()
}

/// Lists the per-network and per-VM state in the hosts' kernels: interfaces, and elements of the
/// nftables sets.
fn kernel_state(cell: &Cell) -> Vec<String> {
    let description = cell.description();
    let mut found = Vec::new();
    for host in description["hosts"].as_array().expect("a list of hosts") {
        let namespace = host["namespace"].as_str().expect("hosts have namespaces");
        let run_in_host = |arguments: &[&str]| {
            let output =
                Command::new("ip").args(["netns", "exec", namespace]).args(arguments).output();
            let output = output.expect("`ip` is on PATH");
            assert!(output.status.success(), "{arguments:?}: {output:?}");
            String::from_utf8_lossy(&output.stdout).into_owned()
        };
        let links = run_in_host(&["ls", "/sys/class/net"]);
        let spare = spare_taps(Path::new(host["run"].as_str().expect("a path")));
        let links =
            links.lines().filter(|link| !BASE_INTERFACES.contains(link) && !spare.contains(*link));
        found.extend(links.map(|link| format!("{namespace}: {link}")));
        let filter = run_in_host(&["nft", "list", "ruleset"]);
        let sets = filter.lines().filter(|line| line.contains("elements = "));
        found.extend(sets.map(|line| format!("{namespace}: {}", line.trim())));
    }
    found
}

/// The taps of spare VMs. Each spare has a tap before it joins any network, and spares stay for
/// minutes after the last start.
fn spare_taps(run: &Path) -> BTreeSet<String> {
    let spares = std::fs::read_dir(run.join("spares")).into_iter().flatten().flatten();
    let socket_ids = spares.filter_map(|it| std::fs::read_to_string(it.path().join("cable")).ok());
    socket_ids.filter_map(|socket_id| Some(format!("b0{}", socket_id.get(..12)?))).collect()
}
