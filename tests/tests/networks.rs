//! Tests container networking on three hosts with real connections and data, including while
//! switches, links, nodes and schedulers fail. The scenario runs once for each network driver.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, UdpSocket};
use std::time::Duration;

use berth_tests::cell::Cell;
use berth_tests::claims::{Claims, claim, independently};
use berth_tests::docker::{Docker, finish, spawn};
use berth_tests::exposition::Targets;
use berth_tests::islands::{ip, ran_as_root};
use berth_tests::outside::{Outside, doors_that_answer, own_doors};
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
const PATIENT: u32 = 10;
const BRIEF: u32 = 2;

/// Busybox has no UDP server. Its `tftp` client accepts a file from the first peer that responds,
/// on an ephemeral port, so the ephemeral range is narrowed to this port.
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
struct Story {
    outside: Outside,
    cell: Cell,
    docker: Docker,
    /// The published port of `one`; `near` gets the next port. `moving` is the TCP and UDP port of
    /// the guest that changes hosts.
    port: u16,
    moving: u16,
}

#[test]
fn networks_reach_over_hosts_and_no_further() {
    let _claims = Claims::begin();
    if !ran_as_root() {
        story("nw", 26300, &["switch"]);
    }
}

#[test]
fn networks_that_the_kernel_carries_reach_as_far() {
    let _claims = Claims::begin();
    if !ran_as_root() {
        story("nk", 26500, &[]);
    }
}

#[test]
fn hosts_with_different_drivers_share_networks() {
    let _claims = Claims::begin();
    if !ran_as_root() {
        story("nm", 26600, &["kernel", "switch"]);
    }
}

/// `drivers` are assigned to the hosts in turn. If it is empty, hosts use `kernel`, the default for
/// root.
fn story(name: &str, port_base: u16, drivers: &[&str]) {
    let mut arguments: Vec<&str> =
        drivers.iter().flat_map(|driver| ["--network-driver", *driver]).collect();
    arguments.extend(["--replicas", by_length("1", "3")]);
    let cell = Cell::up_with(name, port_base, &arguments);
    let outside = Outside::make(&cell);
    outside.answer();
    let docker = cell.docker(1);
    docker.ok(&["load", "-i", Cell::image_archive("busybox").to_str().expect("a text path")]);
    for network in ["front", "back"] {
        docker.ok(&["network", "create", network]);
    }
    docker.ok(&["network", "create", "--internal", INTERNAL]);
    let (port, moving) = (port_base + 80, port_base + 82);
    let mut story = Story { outside, cell, docker, port, moving };
    let publish = format!("{port}:{}", shell::PORT);
    let among = format!("{port}-{}:{}", port + 1, shell::PORT);
    let exposed = shell::PORT.to_string();
    for (name, network, host) in GUESTS {
        let more = match name {
            "one" => vec!["-p", publish.as_str()],
            "near" => vec!["-p", among.as_str()],
            "far" => vec!["-P", "--expose", exposed.as_str()],
            _ => Vec::new(),
        };
        story.run(name, &[&["--network", network][..], more.as_slice()].concat(), Some(host));
    }

    independently(|| story.the_kernel_carries_what_it_was_given(drivers != ["switch"]));
    independently(|| story.guests_reach_their_own_networks());
    independently(|| story.each_host_serves_a_published_port());
    independently(|| story.ports_that_are_drawn_lead_to_their_guests());
    independently(|| story.large_transfers_arrive_whole_in_large_frames());
    independently(|| story.nothing_else_answers_a_guest());
    independently(|| story.who_is_disguised_is_not_heard());
    story.a_transfer_outlives_what_carries_it(name);
    independently(|| story.a_port_follows_its_container());
    independently(|| story.a_datagram_comes_through_a_port_and_is_answered());
    story.nobody_else_is_needed();
    story.networks_are_apart_as_before();
    independently(|| story.with_ipv6_they_reach_each_other_by_that());

    claim("nothing of them is left");
    let names = GUESTS.map(|(name, ..)| name);
    story.docker.ok(&[&["rm", "-f", "mover"][..], &names].concat());
    leftovers::await_none(&story.cell);
    story.docker.ok(&["network", "rm", "front", "back", INTERNAL]);
}

impl Story {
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
        let ask = ask_all(PATIENT);
        wait::until(Duration::from_secs(60), "its shell listens", || {
            let answer = self.docker.run(&["exec", name, "sh", "-c", &ask, "sh", "127.0.0.1"]);
            if answer.stdout.trim() == name { Ok(()) } else { Err(format!("{answer:?}")) }
        });
    }

    fn within(&self, name: &str, script: &str) -> String {
        self.docker.ok(&["exec", name, "sh", "-c", script])
    }

    fn address(&self, name: &str) -> String {
        let format = "{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}";
        self.docker.ok(&["inspect", "-f", format, name])
    }

    fn the_kernel_carries_what_it_was_given(&self, some: bool) {
        claim("the kernel carries networks where it was told to, and none elsewhere");
        let targets = Targets::of(&self.cell);
        wait::until(Duration::from_secs(30), "nodes tell how many", || {
            let carried = targets.sum_over_nodes("berth_node_switch_kernel_networks")?;
            if (carried > 0.0) == some { Ok(()) } else { Err(format!("{carried} networks")) }
        });
    }

    fn large_transfers_arrive_whole_in_large_frames(&self) {
        claim("large transfers arrive whole, in frames that are longer than the MTU");
        let host = &self.cell.description()["hosts"][0]["address"];
        let published = format!("{} {}", host.as_str().expect("an address"), self.port);
        let count = "cat /sys/class/net/eth0/statistics/rx_packets";
        for (client, server) in [("one", "far 7"), ("far", "one 7"), ("other", &published)] {
            let script = format!(
                "before=$({count}); echo cat /bin/sh | nc {server} >/copy && cmp /copy /bin/sh && \
                 echo $(($(stat -c %s /copy) / ($({count}) - before)))"
            );
            let per_frame: u32 = self.within(client, &script).parse().expect("a number");
            assert!(per_frame > 1500, "{client} received {per_frame} bytes per frame");
        }
        let count = count.replace("rx_", "tx_");
        for (client, server) in [("one", "far 7"), ("other", &published)] {
            // The prompt keeps the server's shell from reading the data as commands.
            let script = format!(
                "size=$(stat -c %s /bin/sh); before=$({count}); \
                 nc {server} -e sh -c \"echo 'echo; head -c $size | md5sum'; read prompt; \
                 dd if=/bin/sh bs=1M status=none; head -1 >/sum\" && md5sum </bin/sh | cmp - /sum && \
                 echo $((size / ($({count}) - before)))"
            );
            let per_frame: u32 = self.within(client, &script).parse().expect("a number");
            assert!(per_frame > 1500, "{client} sent {per_frame} bytes per frame");
        }
    }

    fn guests_reach_their_own_networks(&self) {
        let names = GUESTS.map(|(name, ..)| name.to_owned());
        let addresses = GUESTS.map(|(name, ..)| self.address(name));
        for (kind, whom) in [("names", names), ("addresses", addresses)] {
            claim(&format!("by {kind} guests reach their own network, and the outside"));
            assert_eq!(self.ask_each_other(&whom, PATIENT), Ok(()));
        }
    }

    /// Makes each guest connect to all `peers` and to the external machine. Returns an error for a
    /// missing response, and panics on an unexpected response.
    fn ask_each_other(&self, whom: &[String], seconds: u32) -> Result<(), String> {
        let (script, beyond) = (ask_all(seconds), self.outside.address.to_string());
        let whom: Vec<&str> = whom.iter().map(String::as_str).chain([&*beyond]).collect();
        let asking = GUESTS.map(|(asker, network, _)| {
            let ask = ["exec", asker, "sh", "-c", script.as_str(), "sh"];
            (asker, network, spawn(self.docker.command(&[&ask[..], &whom].concat())))
        });
        let mut missed = Vec::new();
        for (asker, network, child) in asking {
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
                "{asker} reaches more than {wanted:?}: {outcome:?}"
            );
            if answers != wanted {
                missed.push(format!("{asker} reaches less than {wanted:?}: {outcome:?}"));
            }
        }
        if missed.is_empty() { Ok(()) } else { Err(missed.join("\n")) }
    }

    fn each_host_serves_a_published_port(&self) {
        claim("a published port answers this machine, and guests at the gateway of each host");
        assert_eq!(shell::ask(self.port, "hostname"), "one");
        for asker in ["near", "far", "other"] {
            assert_eq!(self.ask_gateway(asker, self.port), "one", "{asker} asks");
        }
    }

    fn ports_that_are_drawn_lead_to_their_guests(&self) {
        claim("of a range of ports the first that is free is taken, and with -P any");
        assert_eq!(self.published("near"), self.port + 1);
        assert_eq!(shell::ask(self.port + 1, "hostname"), "near");
        // Check through the gateway, because another test's cell may hold the same port on the test
        // machine.
        let drawn = self.published("far");
        assert!(drawn >= 32_768, "{drawn}");
        assert_eq!(self.ask_gateway("other", drawn), "far");
    }

    /// The host port that is published for the guest's shell.
    fn published(&self, name: &str) -> u16 {
        let said = self.docker.ok(&["port", name, &format!("{}/tcp", shell::PORT)]);
        let port = said.rsplit(':').next().and_then(|port| port.parse().ok());
        port.unwrap_or_else(|| panic!("no port: {said}"))
    }

    /// Connects from a guest to `port` on its gateway, and returns the responder's host name.
    fn ask_gateway(&self, asker: &str, port: u16) -> String {
        let ask = format!(
            "gateway=$(ip route | awk '/default/ {{print $3}}'); \
             echo hostname | nc -w 10 $gateway {port}"
        );
        self.within(asker, &ask)
    }

    fn nothing_else_answers_a_guest(&self) {
        claim("no process of ours and no metadata service answers a guest");
        self.run("thief", &["--network", "front"], Some("h1"));
        let mut doors = Vec::new();
        for address in METADATA.into_iter().chain([ELSEWHERE]) {
            self.outside.pass_for(&self.cell, address);
            doors.push(format!("{address}:{}", shell::PORT));
        }
        doors.push(format!("{}:{}", self.outside.address, shell::PORT));
        doors.extend(own_doors(&self.cell));
        let answering = doors_that_answer(&self.docker, "thief", &doors);
        assert_eq!(answering, doors[METADATA.len()..METADATA.len() + 2]);
    }

    fn who_is_disguised_is_not_heard(&self) {
        claim("who takes another's tag, address or MAC is not heard, whatever its rights");
        let [own, near, far] = ["thief", "near", "far"].map(|name| self.address(name));
        let disguises = [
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
        for (reason, script) in disguises {
            let metric = format!("berth_node_switch_dropped_total{{reason=\"{reason}\"}}");
            let dropped = || targets.sum_over_nodes(&metric);
            let before = dropped().expect("nodes tell what their switches drop");
            let outcome = self.docker.run(&["exec", "--privileged", "thief", "sh", "-c", &script]);
            assert!(outcome.stdout.contains(" 0 packets received"), "{reason}: {outcome:?}");
            // The drop counter proves that the frames were sent.
            wait::until(Duration::from_secs(30), "it is counted", || {
                let now = dropped()?;
                if now > before { Ok(()) } else { Err(format!("{metric} is {now}")) }
            });
        }
        self.docker.ok(&["rm", "-f", "thief"]);
    }

    /// `name` is the name of the cell.
    fn a_transfer_outlives_what_carries_it(&self, name: &str) {
        claim("a transfer between two hosts goes on while every switch is killed");
        self.within("far", "head -c 262144 /dev/urandom > /block");
        let receive = format!("echo '{SEND}' | nc far 7 | md5sum > /sum");
        self.docker.ok(&["exec", "-d", "one", "sh", "-c", &receive]);
        self.await_more();
        self.cell.kill_processes(&["switch"]);
        self.await_more();
        assert_eq!(shell::ask(self.port, "hostname"), "one");

        claim("it goes on once a link is back that was cut");
        // Disarm HA, so that `far` does not fail over while its link is down.
        command_line::ok(&self.cell, 1, &["ha", "disarm", "default"]);
        let link = format!("{name}-v2");
        ip(&["link", "set", &link, "down"]);
        wait::until(Duration::from_secs(30), "nothing comes through", || {
            let answer = self.within("near", "echo hostname | nc -w 3 far 7 2>/dev/null || true");
            if answer.is_empty() { Ok(()) } else { Err(answer) }
        });
        ip(&["link", "set", &link, "up"]);
        self.await_more();

        claim("meanwhile a guest joins a second network and leaves it");
        let ask = "echo hostname | nc -w 10 other 7 2>/dev/null || true";
        self.docker.ok(&["network", "connect", "back", "one"]);
        assert_eq!(self.within("one", ask), "other");
        self.docker.ok(&["network", "disconnect", "back", "one"]);
        assert_eq!(self.within("one", ask), "");
        self.await_more();

        claim("all that was sent has come");
        wait::until(Duration::from_secs(60), "its host is spoken with again", || {
            let stop = self.docker.run(&["exec", "far", "touch", "/stop"]);
            if stop.code == Some(0) { Ok(()) } else { Err(format!("{stop:?}")) }
        });
        let received = wait::until(Duration::from_secs(60), "the transfer ends", || {
            let sum = self.within("one", "cat /sum");
            if sum.is_empty() { Err("no sum yet".to_owned()) } else { Ok(sum) }
        });
        let again = "n=$(cat /count); while [ $n -gt 0 ]; do cat /block; n=$((n-1)); done | md5sum";
        assert_eq!(self.within("far", again), received);
    }

    /// Waits until another mebibyte of the transfer has arrived.
    fn await_more(&self) {
        let received = || -> u64 {
            let bytes = self.within("one", "awk '$1 == \"eth0:\" {print $2}' /proc/net/dev");
            bytes.parse().unwrap_or_else(|_| panic!("no number of bytes: {bytes}"))
        };
        let before = received();
        wait::until(Duration::from_secs(90), "more data comes", || {
            let now = received();
            if now > before + (1 << 20) { Ok(()) } else { Err(format!("{before} -> {now} bytes")) }
        });
    }

    fn a_port_follows_its_container(&self) {
        claim("a port leads to its container after that moved to another host");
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

    fn a_datagram_comes_through_a_port_and_is_answered(&self) {
        claim("a port of UDP leads to its container, and the answer back");
        self.docker.ok(&["exec", "-d", "mover", "sh", "-c", FETCH]);
        let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).expect("a port of this machine");
        socket.set_read_timeout(Some(Duration::from_millis(500))).expect("a time to wait");
        // A TFTP data packet for block 1. It is short, so it is also the last block.
        let block = b"\x00\x03\x00\x01a datagram";
        let answer = wait::until(Duration::from_secs(60), "the block is answered", || {
            let mut room = [0; 512];
            let sent = socket.send_to(block, (Ipv4Addr::LOCALHOST, self.moving));
            let length = sent.and_then(|_| socket.recv(&mut room));
            length.map(|length| room[..length].to_vec()).map_err(|error| error.to_string())
        });
        assert_eq!(answer, [0_u8, 4, 0, 1], "it says that it has the first block");
        assert_eq!(self.within("mover", "cat /heard"), "a datagram");
    }

    fn nobody_else_is_needed(&mut self) {
        claim("names, frames and ports go on without any scheduler and any node");
        let before = self.cell.hypervisors();
        self.cell.kill_up();
        self.cell.kill_processes(&["scheduler", "node"]);
        for name in ["near", "far"] {
            let ask = format!("echo hostname | nc -w 10 {name} 7");
            assert_eq!(shell::ask(self.port, &ask), name);
        }
        assert_eq!(shell::ask(self.moving, "hostname"), "mover");

        claim("and when they are back");
        self.cell.start();
        assert_eq!(self.cell.hypervisors(), before);
        assert_eq!(shell::ask(self.port, "echo hostname | nc -w 10 far 7"), "far");
    }

    fn networks_are_apart_as_before(&self) {
        claim("after all that failed, guests reach their own network and no other");
        let addresses = GUESTS.map(|(name, ..)| self.address(name));
        wait::until(Duration::from_secs(90), "each reaches its own", || {
            self.ask_each_other(&addresses, BRIEF)
        });
    }

    fn with_ipv6_they_reach_each_other_by_that(&self) {
        claim("on a network with IPv6 guests reach each other by that, too");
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
