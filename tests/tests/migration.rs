//! A database migrates back and forth between hosts while clients use it and read its output. No
//! connection breaks and no request, datagram or byte is lost, even if the link between the hosts
//! or the leader fails.
//!
//! Downtimes and the clients' waits are printed, but never asserted.

pub mod clients;
mod datagrams;

use std::io::Write as _;
use std::net::SocketAddr;
use std::time::Duration;

use berth_tests::cell::Cell;
use berth_tests::claims::{Claims, claim};
use berth_tests::command_line::{self, host_of};
use berth_tests::docker::Docker;
use berth_tests::hosts::Host;
use berth_tests::namespaces::ran_as_root;
use berth_tests::redis::{self, Counter};
use berth_tests::{by_length, wait};
use clients::{Echo, Reader, Terminal};
use datagrams::Datagrams;
use serde_json::Value;

const PORT_BASE: u16 = 27600;
const PORT: u16 = PORT_BASE + 80;
const TIMEOUT: Duration = Duration::from_secs(60);

fn rounds(long: usize) -> usize {
    by_length(3, long)
}

struct Scenario {
    cell: Cell,
    /// Two replica numbers: the replica that Docker clients use, which is never killed, and the
    /// initial leader.
    replicas: (u16, u16),
    docker: Docker,
    hosts: Vec<Host>,
    /// One Redis client for each host's published port.
    clients: Vec<Counter>,
    /// One UDP client for each host's published port.
    datagrams: Vec<Datagrams>,
    attached: Reader,
    echo: Echo,
    /// The lines written to the container's standard input.
    sent_lines: Vec<String>,
}

#[test]
fn live_migration_preserves_connections_requests_and_output() {
    if ran_as_root() {
        return;
    }
    let _claims = Claims::begin();
    let cell = Cell::up_with("mg", PORT_BASE, &["--ports-at-hosts"]);
    redis::create_with(&cell, "db", PORT, &["-p", &format!("{PORT}:{}/udp", datagrams::ECHO_PORT)]);
    let leader = cell.leader();
    let replicas = (leader % 3 + 1, leader);
    let (docker, hosts) = (cell.docker(replicas.0), Host::all(&cell));
    check_idle_vm(&cell, &hosts);

    let attached = Reader::start(&cell, &docker, &["start", "-a", "-i", "db"]);
    attached.await_line("tick 0");
    datagrams::start_echo_server(&docker, "db");
    let following = Reader::start(&cell, &docker, &["logs", "-f", "db"]);
    let (echo, terminal) = (Echo::start(&cell, &docker, "db"), Terminal::start(&docker, "db"));
    let client = |host: &Host| {
        Counter::start(&host.name, vec![SocketAddr::new(host.address, PORT)], TIMEOUT)
    };
    let datagrams = |host: &Host| Datagrams::start(SocketAddr::new(host.address, PORT));
    let datagrams = hosts.iter().map(datagrams).collect();
    let clients = hosts.iter().map(client).collect();
    let mut scenario = Scenario {
        cell,
        replicas,
        docker,
        hosts,
        clients,
        datagrams,
        attached,
        echo,
        sent_lines: Vec::new(),
    };
    scenario.assert_serving();
    let epoch = scenario.ask(&["get", "container-vm", "db"])["epoch"].clone();

    scenario.check_under_load();
    claim("a detached exec can be inspected and resized, and reports its exit code");
    terminal.resize_and_await_exit();
    scenario.check_cancellation();
    scenario.check_link_failure();
    scenario.check_leader_loss();
    scenario.check_interrupted_copy();
    claim("each client kept one connection and got every response");
    for (host, client) in scenario.hosts.iter().zip(&scenario.clients) {
        let tally = client.tally();
        assert_eq!(
            (tally.connections, tally.answers),
            (1, tally.count),
            "{}: {tally:?}",
            host.name
        );
    }
    // A drained host closes its published ports, so it loses datagrams.
    scenario.datagrams.clear();
    clients::with_concurrent_execs(&scenario.docker.clone(), "db", || {
        scenario.check_drain();
        scenario.check_rolling_host_upgrade();
    });

    claim("an exec that stayed attached returns every line and its exit code");
    let last_epoch = scenario.ask(&["get", "container-vm", "db"])["epoch"].clone();
    scenario.echo.finish();

    claim("the run is unchanged");
    assert_eq!(last_epoch, epoch);
    scenario.clients.clear();

    claim("the attach and logs -f clients received all of the output");
    let docker = scenario.docker;
    docker.ok(&["stop", "db"]);
    let log = docker.run(&["logs", "db"]).stdout;
    let (ticks, echoed_lines): (Vec<&str>, Vec<&str>) =
        log.lines().partition(|line| line.starts_with("tick"));
    for (number, tick) in ticks.iter().enumerate() {
        assert_eq!(*tick, format!("tick {number}"));
    }
    assert_eq!(echoed_lines, scenario.sent_lines);
    assert_eq!(scenario.attached.finish(), log, "attach");
    assert_eq!(following.finish(), log, "logs -f");
}

fn check_idle_vm(cell: &Cell, hosts: &[Host]) {
    claim("an idle 256 MiB VM migrates back and forth");
    let docker = cell.docker(1);
    docker.ok(&["run", "-d", "--name", "idle", "-m", "128m", "redis", "sleep", "infinity"]);
    // Attach a second network, which appears as a VLAN in the guest, to check that it also works
    // after the migrations.
    docker.ok(&["network", "create", "--subnet", "10.78.0.0/24", "second"]);
    docker.ok(&["network", "connect", "second", "idle"]);
    back_and_forth(cell, hosts, ("idle", rounds(21)), || await_hypervisors(cell, 1));
    docker.ok(&["exec", "idle", "timeout", "60", "bash", "-c", ": < /dev/tcp/10.78.0.1/53"]);
    docker.ok(&["rm", "-f", "-v", "idle"]);
    docker.ok(&["network", "rm", "second"]);
}

/// Migrates a container back and forth `rounds` times, and prints the downtimes.
fn back_and_forth(
    cell: &Cell,
    hosts: &[Host],
    (name, rounds): (&str, usize),
    mut after_each: impl FnMut(),
) {
    let (started, own) = (wait::now(), host_of(cell, name));
    let ends = [&other_than(hosts, &own).name, &own];
    let mut downtimes = Vec::new();
    for to in ends.into_iter().cycle().take(rounds) {
        let moved = command_line::json(cell, 1, &["migrate", name, "--to", to]);
        assert_eq!(&host_of(cell, name), to, "{moved}");
        downtimes
            .push(moved[0]["downtime_ms"].as_u64().expect("a live migration reports its downtime"));
        after_each();
    }
    eprintln!("{name}, in {} s: {}", started.elapsed().as_secs(), histogram(downtimes));
}

fn other_than<'a>(hosts: &'a [Host], name: &str) -> &'a Host {
    hosts.iter().find(|host| host.name != name).expect("three hosts")
}

fn await_hypervisors(cell: &Cell, count: usize) {
    wait::until(TIMEOUT, &format!("there are {count} hypervisors"), || match cell.hypervisors() {
        all if all.len() == count => Ok(()),
        all => Err(format!("{all:?}")),
    });
}

impl Scenario {
    fn check_under_load(&mut self) {
        claim("the database migrates back and forth under load");
        let Scenario { cell, hosts, clients, datagrams, attached, echo, sent_lines, .. } = self;
        let check =
            || assert_container_serves(cell, (clients, datagrams), (attached, sent_lines), echo);
        back_and_forth(cell, hosts, ("db", rounds(100)), check);
    }

    fn check_cancellation(&mut self) {
        claim("a cancelled migration leaves the VM on its source host");
        let (host, before) = (host_of(&self.cell, "db"), self.cell.hypervisors());
        self.start_slow_migration("1m");
        assert_eq!(self.ask(&["migrate", "db", "--cancel"])[0]["state"], "cancelled");
        self.assert_serving();
        assert_eq!((host_of(&self.cell, "db"), self.cell.hypervisors()), (host, before));
    }

    fn check_link_failure(&mut self) {
        claim("a migration over a broken link fails and leaves the VM on its source host");
        let (host, before) = (host_of(&self.cell, "db"), self.cell.hypervisors());
        let migration = self.start_slow_migration("1m");
        let target = self.ask(&["get", "host", migration["to"].as_str().expect("a name")]);
        let address = target["stream_address"].as_str().expect("text").parse::<SocketAddr>();
        let port = address.expect("an address").port();
        let source = self
            .hosts
            .iter()
            .find(|one| one.name == host)
            .expect("the source is a host of the cell")
            .clone();
        source.block(&self.cell, port, true);
        let ended = self.await_end(&migration);
        assert_eq!(ended["state"], "failed", "{ended}");
        self.assert_serving();
        assert_eq!((host_of(&self.cell, "db"), self.cell.hypervisors()), (host, before));
        source.block(&self.cell, port, false);
    }

    fn check_leader_loss(&mut self) {
        claim("a migration completes although the leader is killed");
        let (spared, first) = self.replicas;
        let leader = Some(self.cell.leader()).filter(|now| *now != spared).unwrap_or(first);
        let migration = self.start_slow_migration("16m");
        self.cell.kill_scheduler(leader);
        self.cell.await_scheduler(leader);
        let ended = self.await_end(&migration);
        assert_eq!(ended["state"], "moved", "{ended}");
        assert_eq!(host_of(&self.cell, "db"), migration["to"]);
        self.assert_serving();
    }

    fn check_interrupted_copy(&mut self) {
        claim("a docker cp into the container fails with a clear error when the VM moves");
        self.ask(&["ha", "set", "default", "--migration-bandwidth", "unlimited"]);
        let mut copy = clients::start_upload(&self.docker, "db");
        self.ask(&["migrate", "db"]);
        drop(copy.stdin.take());
        let outcome = berth_tests::docker::finish(copy, "docker cp");
        assert!(outcome.code != Some(0) && outcome.stderr.contains("has moved"), "{outcome:?}");
        self.assert_serving();
    }

    /// Starts a bandwidth-limited migration and waits until the target's hypervisor exists. Returns
    /// the migration.
    fn start_slow_migration(&self, bandwidth: &str) -> Value {
        self.ask(&["ha", "set", "default", "--migration-bandwidth", bandwidth]);
        let migration = self.ask(&["migrate", "db", "--no-wait"])[0].clone();
        await_hypervisors(&self.cell, 2);
        migration
    }

    fn await_end(&self, migration: &Value) -> Value {
        wait::until(2 * TIMEOUT, "the migration ends", || {
            let view = self.ask(&["get", "migration", &migration["number"].to_string()]);
            if view["ended_at_ms"].is_null() { Err(view.to_string()) } else { Ok(view) }
        })
    }

    fn check_drain(&mut self) {
        claim("a drain moves all VMs off the host");
        let host = host_of(&self.cell, "db");
        let drained = self.ask(&["host", "drain", &host]);
        assert!(drained["left"][0].is_null(), "{drained}");
        assert_ne!(host_of(&self.cell, "db"), host);
        let resets =
            || self.ask(&["get", "host", &host])["labels"]["berth.connections-reset"].clone();
        claim("the drained host resets and counts its outside client, and accepts no other");
        assert_eq!(resets(), "1");
        let address = self.hosts.iter().find(|it| it.name == host).expect("a host").address;
        let refused =
            std::net::TcpStream::connect((address, PORT)).expect_err("the port is closed");
        assert_eq!(refused.kind(), std::io::ErrorKind::ConnectionRefused);
        assert_eq!(self.ask(&["host", "undrain", &host])["condition"], "connected");
        wait::until(TIMEOUT, "the host relays again", || {
            resets().as_str().map_or(Ok(()), |count| Err(count.to_owned()))
        });
        self.assert_serving();
        for (other, client) in self.hosts.iter().zip(&self.clients) {
            let connections = if other.name == host { 2 } else { 1 };
            assert_eq!(client.tally().connections, connections, "{}", other.name);
        }
    }

    fn check_rolling_host_upgrade(&mut self) {
        claim("a host upgrade stops at the first failure and can resume from that host");
        let file = self.cell.state.path().join("upgraded");
        let upgrade = |more: &[&str], check: &str| {
            let script = format!("{check} && echo $BERTH_UPGRADE_HOST >> {}", file.display());
            let verb = ["cluster", "upgrade-hosts", "default", "--settle", "0"];
            command_line::run(&self.cell, 1, &[&verb, more, &["--", "sh", "-c", &script]].concat())
        };
        let failed = upgrade(&[], "test $BERTH_UPGRADE_HOST != h2");
        assert!(failed.code != Some(0) && failed.stderr.contains("--from h2"), "{failed:?}");
        assert_eq!(self.ask(&["get", "host", "h2"])["condition"], "maintenance");
        upgrade(&["--from", "h2"], "true").expect_success("the rest of the upgrade");
        assert_eq!(std::fs::read_to_string(&file).expect("the command ran"), "h1\nh2\nh3\n");
        for host in &self.hosts {
            assert_eq!(self.ask(&["get", "host", &host.name])["condition"], "connected");
        }
        self.assert_serving();
    }

    fn ask(&self, arguments: &[&str]) -> Value {
        command_line::json(&self.cell, 1, arguments)
    }

    fn assert_serving(&mut self) {
        let input = (&mut self.attached, &mut self.sent_lines);
        assert_container_serves(&self.cell, (&self.clients, &self.datagrams), input, &self.echo);
    }
}

/// Asserts that the container accepts input, serves every client without losing a datagram, and has
/// exactly one hypervisor.
fn assert_container_serves(
    cell: &Cell,
    (clients, datagrams): (&[Counter], &[Datagrams]),
    (attached, sent_lines): (&mut Reader, &mut Vec<String>),
    echo: &Echo,
) {
    let line = format!("heard {}", sent_lines.len());
    let input = attached.client.stdin.as_mut().expect("stdin is piped");
    input.write_all(format!("{line}\n").as_bytes()).expect("the client is attached");
    attached.await_line(&line);
    sent_lines.push(line);
    echo.await_more();
    clients.iter().for_each(Counter::await_more);
    let waits: Vec<_> = clients.iter().map(|it| it.take_longest_wait().as_millis()).collect();
    eprintln!("longest gaps between responses, by host: {waits:?} ms");
    datagrams.iter().for_each(Datagrams::assert_none_lost);
    await_hypervisors(cell, 1);
}

fn histogram(mut downtimes: Vec<u64>) -> String {
    downtimes.sort_unstable();
    let (count, median) = (downtimes.len(), downtimes[downtimes.len() / 2]);
    let mut text =
        format!("downtime of {count}: median {median} ms, worst {} ms", downtimes[count - 1]);
    let edges = [0, 10, 25, 50, 100, 250, 500, 1000, u64::MAX];
    for edge in edges.windows(2) {
        let within = downtimes.iter().filter(|ms| (edge[0]..edge[1]).contains(ms)).count();
        text.push_str(&format!("\n  from {:4} ms {within:3} {}", edge[0], "#".repeat(within)));
    }
    text
}
