//! Tests container networking on three hosts with real connections and data, including while
//! switches, links, nodes and schedulers fail. The scenario runs once for each network driver.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, UdpSocket};
use std::time::Duration;

use berth_tests::cell::Cell;
use berth_tests::claims::{Claims, claim, independently};
use berth_tests::docker::{Docker, finish, spawn};
use berth_tests::exposition::Targets;
use berth_tests::namespaces::{ip, ran_as_root};
use berth_tests::outside::{Outside, protected_addresses, reachable_addresses};
use berth_tests::{by_length, command_line, leftovers, shell, wait};

/// The name, network and host of each guest.
const GUESTS: [(&str, &str, &str); 6] = [
    ("one", "front", "h1"),
    ("near", "front", "h1"),
    ("far", "front", "h2"),
    ("other", "back", "h3"),
    ("safe", INTERNAL, "h1"),
    ("deep", INTERNAL, "h2"),
];
const INTERNAL: &str = "vault";

/// Addresses of cloud metadata services. `ELSEWHERE` is an ordinary external address, for
/// comparison.
const METADATA: [&str; 4] = ["169.254.169.254", "168.63.129.16", "100.100.100.200", "192.0.0.192"];
const ELSEWHERE: &str = "203.0.113.9";

/// Connection timeouts in seconds. The short timeout is for checks that are retried.
const LONG_TIMEOUT: u32 = 10;
const SHORT_TIMEOUT: u32 = 2;

/// The port on which a guest receives UDP. Busybox has no UDP server, but its `tftp` client accepts
/// a file from the first peer that responds. That client listens on an ephemeral port, so the test
/// narrows the guest's ephemeral range to this port.
const UDP_PORT: u16 = 40_000;
const FETCH: &str = "until tftp -g -r any -l /heard 127.0.0.1 9; do sleep 1; done";

/// Sends blocks until the file `/stop` exists, then writes the block count to `/count`.
const SEND: &str =
    "n=0; while [ ! -e /stop ]; do cat /block; n=$((n+1)); sleep 0.1; done; echo $n > /count";

/// A script that concurrently asks each of its arguments for its host name, and prints the
/// responses.
fn ask_all(seconds: u32) -> String {
    format!("for who; do echo hostname | nc -w {seconds} $who 7 2>/dev/null & done; wait")
}

/// The state shared by all steps of the scenario.
struct Scenario {
    outside: Outside,
    cell: Cell,
    docker: Docker,
    /// The published port of the guest `one`. The guest `near` gets the next port. `moving` is the
    /// TCP and UDP port of the guest that changes hosts.
    port: u16,
    moving: u16,
}

#[test]
fn networks_span_hosts_and_are_isolated_with_switch_driver() {
    let _claims = Claims::begin();
    if !ran_as_root() {
        run_scenario("nw", 26300, &["switch"]);
    }
}

#[test]
fn networks_span_hosts_and_are_isolated_with_kernel_driver() {
    let _claims = Claims::begin();
    if !ran_as_root() {
        run_scenario("nk", 26500, &[]);
    }
}

#[test]
fn hosts_with_different_drivers_share_networks() {
    let _claims = Claims::begin();
    if !ran_as_root() {
        run_scenario("nm", 26600, &["kernel", "switch"]);
    }
}

/// `drivers` are assigned to the hosts in turn. If it is empty, hosts use `kernel`, the default for
/// root.
fn run_scenario(name: &str, port_base: u16, drivers: &[&str]) {
    let mut arguments: Vec<&str> =
        drivers.iter().flat_map(|driver| ["--network-driver", *driver]).collect();
    arguments.extend(["--replicas", by_length("1", "3")]);
    let cell = Cell::up_with(name, port_base, &arguments);
    let outside = Outside::create(&cell);
    outside.serve();
    let docker = cell.docker(1);
    docker.ok(&["load", "-i", Cell::image_archive("busybox").to_str().expect("a text path")]);
    for network in ["front", "back"] {
        docker.ok(&["network", "create", network]);
    }
    docker.ok(&["network", "create", "--internal", INTERNAL]);
    let (port, moving) = (port_base + 80, port_base + 82);
    let mut scenario = Scenario { outside, cell, docker, port, moving };
    let publish = format!("{port}:{}", shell::PORT);
    let port_range = format!("{port}-{}:{}", port + 1, shell::PORT);
    let exposed = shell::PORT.to_string();
    for (name, network, host) in GUESTS {
        let more = match name {
            "one" => vec!["-p", publish.as_str()],
            "near" => vec!["-p", port_range.as_str()],
            "far" => vec!["-P", "--expose", exposed.as_str()],
            _ => Vec::new(),
        };
        scenario.run(name, &[&["--network", network][..], more.as_slice()].concat(), Some(host));
    }

    independently(|| scenario.check_kernel_forwarding(drivers != ["switch"]));
    independently(|| scenario.check_reachability());
    independently(|| scenario.check_published_port());
    independently(|| scenario.check_allocated_ports());
    independently(|| scenario.check_large_transfers());
    independently(|| scenario.check_protected_addresses());
    independently(|| scenario.check_spoofing());
    scenario.check_transfer_under_faults(name);
    independently(|| scenario.check_port_after_move());
    independently(|| scenario.check_udp_port());
    scenario.check_without_control_plane();
    scenario.check_isolation_after_faults();
    independently(|| scenario.check_ipv6());

    claim("all containers and networks are removed without leftovers");
    let names = GUESTS.map(|(name, ..)| name);
    scenario.docker.ok(&[&["rm", "-f", "mover"][..], &names].concat());
    leftovers::await_none(&scenario.cell);
    scenario.docker.ok(&["network", "rm", "front", "back", INTERNAL]);
}

impl Scenario {
    /// Starts a guest that serves a shell, and waits until it listens.
    fn run(&self, name: &str, options: &[&str], host: Option<&str>) {
        let select = format!("who={name}");
        let pin = format!("pin-{name}");
        if let Some(host) = host {
            let rule = ["rule", "create", &pin, "--select", &select, "hosts", host];
            command_line::ok(&self.cell, 1, &rule);
        }
        let run = ["run", "-d", "--name", name, "--hostname", name, "-l", &select, "-m", "64m"];
        self.docker.ok(&[&run[..], options, &["busybox"], &shell::COMMAND].concat());
        let ask = ask_all(LONG_TIMEOUT);
        wait::until(Duration::from_secs(60), "the container's shell server is listening", || {
            let answer = self.docker.run(&["exec", name, "sh", "-c", &ask, "sh", "127.0.0.1"]);
            if answer.stdout.trim() == name { Ok(()) } else { Err(format!("{answer:?}")) }
        });
    }

    fn exec(&self, name: &str, script: &str) -> String {
        self.docker.ok(&["exec", name, "sh", "-c", script])
    }

    fn address(&self, name: &str) -> String {
        let format = "{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}";
        self.docker.ok(&["inspect", "-f", format, name])
    }

    fn check_kernel_forwarding(&self, expect_kernel: bool) {
        claim("networks are forwarded in the kernel only with the kernel driver");
        let targets = Targets::of(&self.cell);
        wait::until(
            Duration::from_secs(30),
            "the nodes report the expected number of kernel networks",
            || {
                let carried = targets.sum_over_nodes("berth_node_switch_kernel_networks")?;
                if (carried > 0.0) == expect_kernel {
                    Ok(())
                } else {
                    Err(format!("{carried} networks"))
                }
            },
        );
    }

    fn check_large_transfers(&self) {
        claim("large transfers arrive intact, in frames that are longer than the MTU");
        let host = &self.cell.description()["hosts"][0]["address"];
        let published = format!("{} {}", host.as_str().expect("an address"), self.port);
        let count = "cat /sys/class/net/eth0/statistics/rx_packets";
        for (client, server) in [("one", "far 7"), ("far", "one 7"), ("other", &published)] {
            let script = format!(
                "before=$({count}); echo cat /bin/sh | nc {server} >/copy && cmp /copy /bin/sh && \
                 echo $(($(stat -c %s /copy) / ($({count}) - before)))"
            );
            let per_frame: u32 = self.exec(client, &script).parse().expect("a number");
            assert!(per_frame > 1500, "{client} received {per_frame} bytes per frame");
        }
        let count = count.replace("rx_", "tx_");
        for (client, server) in [("one", "far 7"), ("other", &published)] {
            // Wait for an empty line from the server before sending the data, so that the server's
            // shell does not read the data as commands.
            let script = format!(
                "size=$(stat -c %s /bin/sh); before=$({count}); \
                 nc {server} -e sh -c \"echo 'echo; head -c $size | md5sum'; read prompt; \
                 dd if=/bin/sh bs=1M status=none; head -1 >/sum\" && md5sum </bin/sh | cmp - /sum && \
                 echo $((size / ($({count}) - before)))"
            );
            let per_frame: u32 = self.exec(client, &script).parse().expect("a number");
            assert!(per_frame > 1500, "{client} sent {per_frame} bytes per frame");
        }
    }

    fn check_reachability(&self) {
        let names = GUESTS.map(|(name, ..)| name.to_owned());
        let addresses = GUESTS.map(|(name, ..)| self.address(name));
        for (kind, peers) in [("names", names), ("addresses", addresses)] {
            claim(&format!("guests reach their own network and external hosts by {kind}"));
            assert_eq!(self.ask_each_other(&peers, LONG_TIMEOUT), Ok(()));
        }
    }

    /// Makes each guest connect to all `peers` and to the external machine. Returns an error for a
    /// missing response, and panics on an unexpected response.
    fn ask_each_other(&self, peers: &[String], seconds: u32) -> Result<(), String> {
        let (script, external_address) = (ask_all(seconds), self.outside.address.to_string());
        let peers: Vec<&str> =
            peers.iter().map(String::as_str).chain([&*external_address]).collect();
        let clients = GUESTS.map(|(client, network, _)| {
            let ask = ["exec", client, "sh", "-c", script.as_str(), "sh"];
            (client, network, spawn(self.docker.command(&[&ask[..], &peers].concat())))
        });
        let mut missed = Vec::new();
        for (client, network, child) in clients {
            let outcome = finish(child, "docker exec");
            let known = GUESTS.iter().map(|(name, ..)| *name).chain(["outside"]);
            let known: BTreeSet<&str> = known.collect();
            let answers: BTreeSet<&str> =
                outcome.stdout.lines().filter(|line| known.contains(line)).collect();
            let others = GUESTS.iter().filter(|(_, other, _)| *other == network);
            let mut wanted: BTreeSet<&str> = others.map(|(name, ..)| *name).collect();
            wanted.extend(Some("outside").filter(|_| network != INTERNAL));
            assert!(
                answers.is_subset(&wanted),
                "{client} reaches more than {wanted:?}: {outcome:?}"
            );
            if answers != wanted {
                missed.push(format!("{client} reaches less than {wanted:?}: {outcome:?}"));
            }
        }
        if missed.is_empty() { Ok(()) } else { Err(missed.join("\n")) }
    }

    fn check_published_port(&self) {
        claim("a published port is reachable from the test machine and at each host's gateway");
        assert_eq!(shell::ask(self.port, "hostname"), "one");
        for client in ["near", "far", "other"] {
            assert_eq!(self.ask_gateway(client, self.port), "one", "{client} asks");
        }
    }

    fn check_allocated_ports(&self) {
        claim("a port range uses its first free port, and -P allocates an ephemeral port");
        assert_eq!(self.published("near"), self.port + 1);
        assert_eq!(shell::ask(self.port + 1, "hostname"), "near");
        // Reach the allocated port through a guest's gateway and not through localhost, because
        // another test's cell may hold the same port on the test machine.
        let allocated = self.published("far");
        assert!((30_000..32_768).contains(&allocated), "{allocated}");
        assert_eq!(self.ask_gateway("other", allocated), "far");
    }

    /// The host port that is published for the guest's shell.
    fn published(&self, name: &str) -> u16 {
        let output = self.docker.ok(&["port", name, &format!("{}/tcp", shell::PORT)]);
        let port = output.rsplit(':').next().and_then(|port| port.parse().ok());
        port.unwrap_or_else(|| panic!("no port: {output}"))
    }

    /// Connects from a guest to `port` on its gateway, and returns the responder's host name.
    fn ask_gateway(&self, client: &str, port: u16) -> String {
        let ask = format!(
            "gateway=$(ip route | awk '/default/ {{print $3}}'); \
             echo hostname | nc -w 10 $gateway {port}"
        );
        self.exec(client, &ask)
    }

    fn check_protected_addresses(&self) {
        claim("a guest can reach neither berth's processes nor cloud metadata services");
        self.run("thief", &["--network", "front"], Some("h1"));
        let mut addresses = Vec::new();
        for address in METADATA.into_iter().chain([ELSEWHERE]) {
            self.outside.add_routed_address(&self.cell, address);
            addresses.push(format!("{address}:{}", shell::PORT));
        }
        addresses.push(format!("{}:{}", self.outside.address, shell::PORT));
        addresses.extend(protected_addresses(&self.cell));
        let reachable = reachable_addresses(&self.docker, "thief", &addresses);
        assert_eq!(reachable, addresses[METADATA.len()..METADATA.len() + 2]);
    }

    fn check_spoofing(&self) {
        claim("frames with a spoofed VLAN tag, IP or MAC are dropped, even if privileged");
        let [own, near, far] = ["thief", "near", "far"].map(|name| self.address(name));
        let spoofs = [
            (
                "tag",
                format!(
                    "ip link add link eth0 name x type vlan id 5; ip addr add {own}/16 dev x; \
                     ip link set x up; ping -c 3 -W 1 -I x {near}; ip link del x"
                ),
            ),
            (
                "address",
                format!(
                    "ip addr add {far}/16 dev eth0; ping -c 3 -W 1 -I {far} {near}; \
                     ip addr del {far}/16 dev eth0"
                ),
            ),
            (
                "mac",
                format!(
                    "ip link set eth0 down; ip link set eth0 address 02:42:00:00:00:01; \
                     ip link set eth0 up; ping -c 3 -W 1 {near}"
                ),
            ),
        ];
        let targets = Targets::of(&self.cell);
        for (reason, script) in spoofs {
            let metric = format!("berth_node_switch_dropped_total{{reason=\"{reason}\"}}");
            let dropped = || targets.sum_over_nodes(&metric);
            let before = dropped().expect("nodes report dropped frames");
            let outcome = self.docker.run(&["exec", "--privileged", "thief", "sh", "-c", &script]);
            assert!(outcome.stdout.contains(" 0 packets received"), "{reason}: {outcome:?}");
            // Check the switch's drop counter, which proves that the guest really sent the spoofed
            // frames.
            wait::until(Duration::from_secs(30), "the dropped frame is counted", || {
                let now = dropped()?;
                if now > before { Ok(()) } else { Err(format!("{metric} is {now}")) }
            });
        }
        self.docker.ok(&["rm", "-f", "thief"]);
    }

    /// Checks that a transfer between two hosts survives failures. `name` is the name of the cell.
    fn check_transfer_under_faults(&self, name: &str) {
        claim("a transfer between two hosts continues while every switch is killed");
        self.exec("far", "head -c 262144 /dev/urandom > /block");
        let receive = format!("echo '{SEND}' | nc far 7 | md5sum > /sum");
        self.docker.ok(&["exec", "-d", "one", "sh", "-c", &receive]);
        self.await_more();
        self.cell.kill_processes(&["switch"]);
        self.await_more();
        assert_eq!(shell::ask(self.port, "hostname"), "one");

        claim("the transfer resumes after a cut link is restored");
        // Disarm HA, so that `far` does not fail over while its link is down.
        command_line::ok(&self.cell, 1, &["ha", "disarm", "default"]);
        let link = format!("{name}-v2");
        ip(&["link", "set", &link, "down"]);
        wait::until(Duration::from_secs(30), "traffic to the remote container is blocked", || {
            let answer = self.exec("near", "echo hostname | nc -w 3 far 7 2>/dev/null || true");
            if answer.is_empty() { Ok(()) } else { Err(answer) }
        });
        ip(&["link", "set", &link, "up"]);
        self.await_more();

        claim("during the transfer, a guest joins and leaves a second network");
        let ask = "echo hostname | nc -w 10 other 7 2>/dev/null || true";
        self.docker.ok(&["network", "connect", "back", "one"]);
        assert_eq!(self.exec("one", ask), "other");
        self.docker.ok(&["network", "disconnect", "back", "one"]);
        assert_eq!(self.exec("one", ask), "");
        self.await_more();

        claim("the received data matches the sent data");
        wait::until(Duration::from_secs(60), "the container's host is reachable again", || {
            let stop = self.docker.run(&["exec", "far", "touch", "/stop"]);
            if stop.code == Some(0) { Ok(()) } else { Err(format!("{stop:?}")) }
        });
        let received = wait::until(Duration::from_secs(60), "the transfer ends", || {
            let sum = self.exec("one", "cat /sum");
            if sum.is_empty() { Err("no sum yet".to_owned()) } else { Ok(sum) }
        });
        let again = "n=$(cat /count); while [ $n -gt 0 ]; do cat /block; n=$((n-1)); done | md5sum";
        assert_eq!(self.exec("far", again), received);
    }

    /// Waits until another mebibyte of the running guest-to-guest transfer has arrived.
    fn await_more(&self) {
        let received = || -> u64 {
            let bytes = self.exec("one", "awk '$1 == \"eth0:\" {print $2}' /proc/net/dev");
            bytes.parse().unwrap_or_else(|_| panic!("not a byte count: {bytes}"))
        };
        let before = received();
        wait::until(Duration::from_secs(90), "more data arrives", || {
            let now = received();
            if now > before + (1 << 20) { Ok(()) } else { Err(format!("{before} -> {now} bytes")) }
        });
    }

    fn check_port_after_move(&self) {
        claim("a published port follows its container to another host");
        let tcp = format!("{}:{}", self.moving, shell::PORT);
        let udp = format!("{}:{UDP_PORT}/udp", self.moving);
        let only = format!("net.ipv4.ip_local_port_range={UDP_PORT} {UDP_PORT}");
        self.run("mover", &["-p", &tcp, "-p", &udp, "--sysctl", &only], None);
        assert_eq!(shell::ask(self.moving, "hostname"), "mover");
        let first = command_line::host_of(&self.cell, "mover");
        command_line::ok(&self.cell, 1, &["maintenance", &first]);
        self.docker.ok(&["restart", "-t", "0", "mover"]);
        assert_ne!(command_line::host_of(&self.cell, "mover"), first);
        assert_eq!(shell::ask(self.moving, "hostname"), "mover");
        command_line::ok(&self.cell, 1, &["maintenance", &first, "--off"]);
    }

    fn check_udp_port(&self) {
        claim("a published UDP port forwards a datagram and its reply");
        self.docker.ok(&["exec", "-d", "mover", "sh", "-c", FETCH]);
        let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).expect("a port of this machine");
        socket.set_read_timeout(Some(Duration::from_millis(500))).expect("a read timeout");
        // A TFTP data packet for block 1. It is short, so it is also the last block.
        let block = b"\x00\x03\x00\x01a datagram";
        let answer = wait::until(Duration::from_secs(60), "the data block is acknowledged", || {
            let mut buffer = [0; 512];
            let sent = socket.send_to(block, (Ipv4Addr::LOCALHOST, self.moving));
            let length = sent.and_then(|_| socket.recv(&mut buffer));
            length.map(|length| buffer[..length].to_vec()).map_err(|error| error.to_string())
        });
        assert_eq!(answer, [0_u8, 4, 0, 1], "expected an acknowledgement of block 1");
        assert_eq!(self.exec("mover", "cat /heard"), "a datagram");
    }

    fn check_without_control_plane(&mut self) {
        claim("DNS, forwarding and published ports work without any scheduler or node");
        let before = self.cell.hypervisors();
        self.cell.kill_up();
        self.cell.kill_processes(&["scheduler", "node"]);
        for name in ["near", "far"] {
            let ask = format!("echo hostname | nc -w 10 {name} 7");
            assert_eq!(shell::ask(self.port, &ask), name);
        }
        assert_eq!(shell::ask(self.moving, "hostname"), "mover");

        claim("networking still works after the schedulers and nodes restart");
        self.cell.start();
        assert_eq!(self.cell.hypervisors(), before);
        assert_eq!(shell::ask(self.port, "echo hostname | nc -w 10 far 7"), "far");
    }

    fn check_isolation_after_faults(&self) {
        claim("after all faults, guests still reach only their own network");
        let addresses = GUESTS.map(|(name, ..)| self.address(name));
        wait::until(Duration::from_secs(90), "each guest reaches its own network", || {
            self.ask_each_other(&addresses, SHORT_TIMEOUT)
        });
    }

    fn check_ipv6(&self) {
        claim("guests on an IPv6 network reach each other over IPv6");
        self.docker.ok(&["network", "create", "--ipv6", "six"]);
        for name in ["one", "far"] {
            self.docker.ok(&["network", "connect", "six", name]);
        }
        // Only the network `six` has IPv6, so the format yields a single address.
        let format = "{{range .NetworkSettings.Networks}}{{.GlobalIPv6Address}}{{end}}";
        let address = self.docker.ok(&["inspect", "-f", format, "far"]);
        let ask = format!("echo hostname | nc -w 10 {address} 7");
        assert_eq!(shell::ask(self.port, &ask), "far", "{address}");
        for name in ["one", "far"] {
            self.docker.ok(&["network", "disconnect", "six", name]);
        }
        self.docker.ok(&["network", "rm", "six"]);
    }
}
