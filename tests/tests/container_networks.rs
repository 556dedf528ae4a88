//! Container networks: container VMs with their own addresses on an external network, with either
//! network driver.

use std::io;
use std::net::{Ipv4Addr, TcpStream};
use std::time::Duration;

use berth_tests::cell::{Cell, few_starts};
use berth_tests::claims::{Claims, claim};
use berth_tests::dhcp::DhcpServer;
use berth_tests::docker::Docker;
use berth_tests::namespaces::ran_as_root;
use berth_tests::outside::Outside;
use berth_tests::{command_line, leftovers, shell, wait};

/// The external network's router. The test's external machine has this address.
const ROUTER: &str = "10.7.0.1";

#[test]
fn container_vms_get_external_addresses_with_switch_driver() {
    let _claims = Claims::begin();
    if !ran_as_root() {
        run_scenario("cs", 27000, "switch", &["scheduler", "node", "keeper"]);
    }
}

#[test]
fn external_addresses_work_with_kernel_driver_after_berth_processes_are_killed() {
    let _claims = Claims::begin();
    if !ran_as_root() {
        run_scenario("ck", 27100, "kernel", &["scheduler", "node", "keeper", "switch"]);
    }
}

/// Tests container networks on a cell with the network driver `driver`. `expendable` lists the
/// kinds of process that can be killed without interrupting the containers' traffic.
fn run_scenario(name: &str, port_base: u16, driver: &str, expendable: &[&str]) {
    let arguments =
        ["--hosts", "2", "--replicas", "1", "--uplink", "lan=br-lan", "--network-driver", driver];
    let mut cell = Cell::up_with(name, port_base, &[&arguments, few_starts()].concat());
    // The published port of the shell, on the container's own address.
    let port = port_base + 80;
    let outside = Outside::create(&cell);
    outside.ip(&["addr", "add", &format!("{ROUTER}/24"), "dev", "eth0"]);
    outside.serve();
    let docker = cell.docker(1);
    let run = |name, host, network| run(&docker, name, host, network, port);
    let ask = |address, script: &str| shell::ask_over(|| connect(&outside, address, port), script);
    docker.ok(&["load", "-i", Cell::image_archive("busybox").to_str().expect("a text path")]);
    let set = ["network", "set", "lan", "--endpoint", "default", "--uplink", "lan"];
    let plan = ["--subnet", "10.7.0.0/24", "--gateway", ROUTER];
    let range = ["--range", "10.7.0.128/25"];
    command_line::ok(&cell, 1, &[&set[..], &plan, &range].concat());
    for host in ["h1", "h2"] {
        let select = format!("host={host}");
        command_line::ok(&cell, 1, &["rule", "create", host, "--select", &select, "hosts", host]);
    }

    claim("each container has its own external address for inbound and outbound traffic");
    run("one", "h1", "lan");
    run("two", "h2", "lan");
    let [one, two] = ["one", "two"].map(|name| address(&docker, name));
    for (name, own, other_name, other) in [("one", one, "two", two), ("two", two, "one", one)] {
        assert!(own.octets()[3] > 128, "{name} has {own}");
        assert_eq!(ask(own, "hostname"), name);
        assert_eq!(ask(own, &format!("echo who | nc -w 10 {ROUTER} 7")), own.to_string());
        let across = format!("echo hostname | nc -w 10 {other} {port}");
        assert_eq!(ask(own, &across), other_name);
    }

    claim("unpublished ports are closed, and published ports do not occupy host ports");
    assert!(connect(&outside, one, shell::PORT).is_err());
    run("third", "h1", "bridge");
    assert_eq!(shell::ask(port, "hostname"), "third");

    claim("traffic continues after the hosts' processes are killed");
    let before = cell.hypervisors();
    cell.kill_up();
    cell.kill_processes(expendable);
    for (name, own) in [("one", one), ("two", two)] {
        assert_eq!(ask(own, "hostname"), name);
    }
    let across = format!("echo hostname | nc -w 10 {two} {port}");
    assert_eq!(ask(one, &across), "two");
    cell.start();
    assert_eq!(cell.hypervisors(), before);
    docker.ok(&["rm", "-f", "one", "two", "third"]);
    command_line::ok(&cell, 1, &["network", "delete", "lan", "--endpoint", "default"]);

    claim("containers get and renew addresses from an external DHCP server");
    let server = DhcpServer::start(&outside, "10.7.0");
    command_line::ok(&cell, 1, &[&set[..], &plan, &["--dhcp", "--dns", ROUTER]].concat());
    run("guest", "h1", "lan");
    let guest = address(&docker, "guest");
    assert!((200..=210).contains(&guest.octets()[3]), "{guest}");
    assert_eq!(ask(guest, "hostname"), "guest");
    server.await_lease(&guest.to_string(), 3);
    assert_eq!(ask(guest, "hostname"), "guest");
    docker.ok(&["rm", "-f", "guest"]);
    command_line::ok(&cell, 1, &["network", "delete", "lan", "--endpoint", "default"]);
    leftovers::await_none(&cell);
}

/// Starts a container with a shell published at `port`.
fn run(docker: &Docker, name: &str, host: &str, network: &str, port: u16) {
    let (label, publish) = (format!("host={host}"), format!("{port}:{}", shell::PORT));
    let run = ["run", "-d", "--name", name, "--hostname", name, "-l", &label, "-m", "64m"];
    let place = ["--network", network, "-p", &publish, "busybox"];
    docker.ok(&[&run[..], &place, &shell::COMMAND].concat());
}

/// Waits for the container's address. A DHCP address is known only shortly after the container
/// starts.
fn address(docker: &Docker, name: &str) -> Ipv4Addr {
    let format = "{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}";
    wait::until(Duration::from_secs(30), "the container has an address", || {
        let address = docker.ok(&["inspect", "-f", format, name]);
        let found = address.parse().ok().filter(|found: &Ipv4Addr| !found.is_unspecified());
        found.ok_or_else(|| format!("{name}: `{address}`"))
    })
}

fn connect(outside: &Outside, address: Ipv4Addr, port: u16) -> io::Result<TcpStream> {
    let timeout = Duration::from_secs(5);
    outside.within(|| TcpStream::connect_timeout(&(address, port).into(), timeout))
}
