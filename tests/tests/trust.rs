//! Tests which connections each trust level allows, over TCP and UDP and with both network drivers.
//! Also tests that no container can connect to the cell's hosts or schedulers.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, TcpListener};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use berth_tests::cell::{Cell, few_starts};
use berth_tests::claims::{Claims, claim};
use berth_tests::docker::{Docker, finish, spawn};
use berth_tests::namespaces::{NamespaceHandle, ip, ran_as_root};
use berth_tests::outside::{Outside, protected_addresses, reachable_addresses};
use berth_tests::{by_length, command_line, leftovers, shell, wait};

/// Each trust level, and whether it allows these connections: container to outside, peer to an
/// unpublished port, peer to a published port, outside to a published port, and outside to an
/// unpublished port.
const LEVELS: [(&str, [bool; 5]); 5] = [
    ("closed", [false, false, false, false, false]),
    ("outbound", [true, false, false, false, false]),
    ("peers", [false, true, true, false, false]),
    ("published", [true, false, true, true, false]),
    ("open", [true, true, true, true, true]),
];
/// An external address that is reached through the gateway of every network.
const REMOTE_ADDRESS: &str = "203.0.113.9";
const PUBLISHED: u16 = 8;
const OTHER: u16 = 9;

/// A Perl server that responds with `yes` on each address in its arguments, over TCP and UDP.
const SERVE: &str = r#"
use IO::Socket::INET; use IO::Select;
my $all = IO::Select->new;
for my $at (@ARGV) {
    $all->add(IO::Socket::INET->new(LocalAddr => $at, Listen => 9, ReuseAddr => 1) or die $@);
    $all->add(IO::Socket::INET->new(LocalAddr => $at, Proto => "udp") or die $@);
}
while (1) {
    for my $one ($all->can_read) {
        if ($one->socktype == SOCK_STREAM) { my $who = $one->accept; print $who "yes" if $who }
        elsif (my $who = $one->recv(my $said, 9)) { $one->send("yes", 0, $who) }
    }
}"#;

/// A Perl client that probes all `protocol,address:port` arguments concurrently, and prints the
/// arguments that respond.
const PROBE: &str = r#"
use IO::Socket::INET; use IO::Select;
for my $at (@ARGV) {
    next if fork;
    my ($kind, $whom) = split /,/, $at;
    for (1 .. 5) {
        my $one = IO::Socket::INET->new(PeerAddr => $whom, Proto => $kind, Timeout => 2) or next;
        $one->send("?") if $kind eq "udp";
        next unless IO::Select->new($one)->can_read(2);
        $one->recv(my $said, 9);
        if ($said eq "yes") { print "$at\n"; last }
    }
    exit;
}
1 while wait > 0;"#;

#[test]
fn trust_levels_are_enforced_with_switch_driver() {
    let _claims = Claims::begin();
    if !ran_as_root() {
        levels("ts", 26700, "switch");
    }
}

#[test]
fn trust_levels_are_enforced_with_kernel_driver() {
    let _claims = Claims::begin();
    if !ran_as_root() {
        levels("tk", 26800, "kernel");
    }
}

fn levels(name: &str, port_base: u16, driver: &str) {
    let uplink = ["--uplink", "lan=br-lan", "--network-driver", driver];
    let arguments = [&["--hosts", "2", "--replicas", "1"][..], &uplink, few_starts()].concat();
    let cell = Cell::up_with(name, port_base, &arguments);
    let outside = Outside::create(&cell);
    outside.ip(&["addr", "add", &format!("{REMOTE_ADDRESS}/32"), "dev", "lo"]);
    // Make the simulated external machine send ARP requests from its address on the shared subnet,
    // as a real router does.
    let announce = "echo 2 > /proc/sys/net/ipv4/conf/all/arp_announce";
    let announced = outside.command("sh").args(["-c", announce]).status();
    assert!(announced.is_ok_and(|status| status.success()), "{announce}");
    let docker = cell.docker(1);
    docker.ok(&["load", "-i", Cell::image_archive("debian").to_str().expect("a text path")]);
    for host in ["h1", "h2"] {
        let select = format!("host={host}");
        command_line::ok(&cell, 1, &["rule", "create", host, "--select", &select, "hosts", host]);
    }

    let remote = format!("{REMOTE_ADDRESS}:{OTHER}");
    let _server = Server(
        outside
            .command("perl")
            .args(["-e", SERVE, &remote])
            .stdin(Stdio::null())
            .spawn()
            .expect("`ip` is on PATH"),
    );
    let external_perl = || outside.command("perl");
    let reached = BTreeSet::from(probes(REMOTE_ADDRESS, OTHER));
    wait::until(Duration::from_secs(30), "the external server responds to its own probes", || {
        let found = responding_probes(external_perl(), &probes(REMOTE_ADDRESS, OTHER));
        if found == reached { Ok(()) } else { Err(format!("{found:?}")) }
    });

    let with_new_containers = by_length(2, LEVELS.len());
    let mut before = None;
    for (number, (level, allowed)) in (1..).zip(LEVELS) {
        claim(&format!("{driver}: level {level}"));
        let network = Network { level, subnet: format!("10.7.{number}") };
        network.create(&cell, &outside);
        match before.replace(level) {
            None => network.start(&docker),
            Some(before) if number > with_new_containers => {
                network.move_containers_from(&docker, before)
            }
            Some(_) => {
                remove_containers(&cell, &docker);
                network.start(&docker);
            }
        }
        let target = docker.ok(&["inspect", "-f", ADDRESS, "target"]);
        let target = target.as_str();
        let [out, peer, peer_at_port, outside_at_port, outsider] = allowed;
        let rows = [
            ("target", REMOTE_ADDRESS, OTHER, out),
            ("near", target, OTHER, peer),
            ("far", target, OTHER, peer),
            ("near", target, PUBLISHED, peer_at_port),
            ("far", target, PUBLISHED, peer_at_port),
            ("outside", target, PUBLISHED, outside_at_port),
            ("outside", target, OTHER, outsider),
        ];
        // Retry until all allowed connections succeed. The test fails if a forbidden connection
        // succeeds in any attempt.
        wait::until(
            Duration::from_secs(90),
            &format!("{driver}, {level}: all allowed connections succeed"),
            || {
                // Probe concurrently, because a blocked probe retries for many seconds.
                let clients = ["target", "near", "far", "outside"].map(|source| {
                    let within = || docker.command(&["exec", source, "perl"]);
                    let perl = if source == "outside" { external_perl() } else { within() };
                    let own = rows.iter().filter(|row| row.0 == source);
                    let all: Vec<String> = own.flat_map(|row| probes(row.1, row.2)).collect();
                    (source, spawn_probes(perl, &all))
                });
                let reached = BTreeMap::from(
                    clients.map(|(source, client)| (source, collect_responses(client))),
                );
                let mut missing = Vec::new();
                for (source, destination, port, passes) in rows {
                    let all = BTreeSet::from(probes(destination, port));
                    let found = &reached[source] & &all;
                    assert!(
                        passes || found.is_empty(),
                        "{driver}, {level}: {source} reaches {found:?}"
                    );
                    if passes && found != all {
                        missing.push(format!("{source} asks {all:?} and reaches {found:?}"));
                    }
                }
                if missing.is_empty() { Ok(()) } else { Err(missing.join("; ")) }
            },
        );
    }
    remove_containers(&cell, &docker);
    for (level, _) in LEVELS {
        command_line::ok(&cell, 1, &["network", "delete", level, "--endpoint", "default"]);
    }
}

fn remove_containers(cell: &Cell, docker: &Docker) {
    docker.ok(&["rm", "-f", "target", "near", "far"]);
    // Wait until the containers are really gone: `docker rm` may return before a slow host has
    // removed them, and their network stays in use until then.
    leftovers::await_none(cell);
}

const ADDRESS: &str = "{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}";

/// An external network, with the external machine as its router.
struct Network {
    level: &'static str,
    /// The first three octets of the subnet.
    subnet: String,
}

impl Network {
    fn create(&self, cell: &Cell, outside: &Outside) {
        let Network { level, subnet } = self;
        let (cidr, gateway) = (format!("{subnet}.0/24"), format!("{subnet}.1"));
        outside.ip(&["addr", "add", &format!("{gateway}/24"), "dev", "eth0"]);
        // Make the external machine connect to this network from `REMOTE_ADDRESS`, so that the
        // containers see an address outside their subnet.
        outside.ip(&["route", "replace", &cidr, "dev", "eth0", "src", REMOTE_ADDRESS]);
        let set = ["network", "set", level, "--endpoint", "default", "--uplink", "lan"];
        let plan = ["--subnet", &cidr, "--gateway", &gateway, "--trust", level];
        command_line::ok(cell, 1, &[&set[..], &plan].concat());
    }

    /// Moves the containers from another network to this network, which is much faster than
    /// starting new containers.
    fn move_containers_from(&self, docker: &Docker, other: &str) {
        for name in ["target", "near", "far"] {
            docker.ok(&["network", "disconnect", other, name]);
            docker.ok(&["network", "connect", self.level, name]);
        }
    }

    /// Starts `target` and `near` on one host and `far` on another. All three run the same server.
    fn start(&self, docker: &Docker) {
        let all = format!("0.0.0.0:{PUBLISHED}");
        let other = format!("0.0.0.0:{OTHER}");
        let [tcp, udp] = ["tcp", "udp"].map(|kind| format!("{PUBLISHED}:{PUBLISHED}/{kind}"));
        let starting = [("target", "host=h1"), ("near", "host=h1"), ("far", "host=h2")].map(
            |(name, label)| {
                let run = ["run", "-d", "--name", name, "-l", label, "-m", "128m"];
                let network = ["--network", self.level, "-p", &tcp, "-p", &udp];
                let serve = ["debian", "perl", "-e", SERVE, &all, &other];
                (name, spawn(docker.command(&[&run[..], &network, &serve].concat())))
            },
        );
        for (name, child) in starting {
            finish(child, "docker run").expect_success(name);
            let own = probes("127.0.0.1", OTHER);
            wait::until(Duration::from_secs(60), "the container is listening", || {
                let found = responding_probes(docker.command(&["exec", name, "perl"]), &own);
                if found.len() == own.len() { Ok(()) } else { Err(format!("{name}: {found:?}")) }
            });
        }
    }
}

/// The TCP and UDP probe arguments for an address, in the format of [`PROBE`].
fn probes(address: &str, port: u16) -> [String; 2] {
    ["tcp", "udp"].map(|kind| format!("{kind},{address}:{port}"))
}

/// Returns the entries of `all` that get a response. `perl` is a command that runs Perl in the
/// container or machine from which the connections are made.
fn responding_probes(perl: Command, all: &[String]) -> BTreeSet<String> {
    collect_responses(spawn_probes(perl, all))
}

fn spawn_probes(mut perl: Command, all: &[String]) -> Child {
    perl.args(["-e", PROBE]).args(all);
    spawn(perl)
}

fn collect_responses(client: Child) -> BTreeSet<String> {
    let stdout = finish(client, "perl").expect_success("perl");
    stdout.lines().map(str::to_owned).collect()
}

/// A server process that is killed on drop.
struct Server(Child);

impl Drop for Server {
    fn drop(&mut self) {
        if let Err(error) = self.0.kill().and_then(|()| self.0.wait()) {
            eprintln!("a server could not be ended: {error}");
        }
    }
}

#[test]
fn no_container_reaches_hosts_or_schedulers() {
    if ran_as_root() {
        return;
    }
    let _claims = Claims::begin();
    let cell = Cell::up_with("pr", 26900, &["--cluster", "default", "--cluster", "other"]);
    let outside = Outside::create(&cell);
    outside.serve();
    outside.add_routed_address(&cell, REMOTE_ADDRESS);
    let docker = cell.docker(1);
    docker.ok(&["load", "-i", Cell::image_archive("busybox").to_str().expect("a text path")]);

    let run = ["run", "-d", "--name", "docked", "-m", "64m", "busybox"];
    docker.ok(&[&run[..], &shell::COMMAND].concat());
    let create = ["create", "--endpoint", "default", "--name", "placed", "--start", "busybox"];
    command_line::ok(&cell, 1, &[&create[..], &shell::COMMAND].concat());

    claim("no container, whether created by Docker or /v1, reaches any address of any host");
    let open = format!("{REMOTE_ADDRESS}:{}", shell::PORT);
    let mut addresses = protected_addresses(&cell);
    addresses.extend(add_host_addresses(&cell));
    addresses.push(open.clone());
    // Restart the nodes, because they read their host's addresses at startup.
    cell.kill_processes(&["node"]);
    for container in ["docked", "placed"] {
        wait::until(Duration::from_secs(60), "the container's host is reachable again", || {
            let outcome = docker.run(&["exec", container, "true"]);
            if outcome.code == Some(0) { Ok(()) } else { Err(format!("{outcome:?}")) }
        });
        wait::until(Duration::from_secs(90), "all of the cell's addresses are unreachable", || {
            let reachable = reachable_addresses(&docker, container, &addresses);
            if reachable == [open.as_str()] { Ok(()) } else { Err(format!("{reachable:?}")) }
        });
    }

    claim("a container created through /v1 is isolated from other containers");
    let [docked, placed] = ["docked", "placed"].map(|name| {
        let address = docker.ok(&["inspect", "-f", ADDRESS, name]);
        format!("{address}:{}", shell::PORT)
    });
    for (client, destination, reached) in
        [("docked", &docked, true), ("docked", &placed, false), ("placed", &docked, false)]
    {
        let reachable = reachable_addresses(&docker, client, std::slice::from_ref(destination));
        assert_eq!(!reachable.is_empty(), reached, "{client} asks {destination}");
    }
}

/// Adds a second address with a listener to each host, and returns the listeners' addresses.
fn add_host_addresses(cell: &Cell) -> Vec<String> {
    let description = cell.description();
    let hosts = description["hosts"].as_array().expect("a list of hosts");
    let addresses = hosts.iter().map(|host| {
        let namespace = host["namespace"].as_str().expect("hosts have namespaces");
        let address = host["address"].as_str().expect("the address of a host");
        let [first, second, third, last] =
            address.parse::<Ipv4Addr>().expect("an address").octets();
        let more = Ipv4Addr::new(first, second, third, last + 100);
        ip(&["-n", namespace, "addr", "add", &format!("{more}/24"), "dev", "eth0"]);
        let bind = || TcpListener::bind((more, shell::PORT));
        let listener = NamespaceHandle::open(namespace).within(bind).expect("the port is free");
        std::thread::spawn(move || listener.incoming().for_each(drop));
        format!("{more}:{}", shell::PORT)
    });
    addresses.collect()
}
