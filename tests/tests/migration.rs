//! A database migrates back and forth between hosts while clients use it and read its output. No
//! connection breaks and no request or byte is lost, even if the link between the hosts or the
//! leader fails.
//!
//! Downtimes are printed, but never asserted.

pub mod clients;

use std::io::Write as _;
use std::net::SocketAddr;
use std::time::Duration;

use berth_tests::cell::Cell;
use berth_tests::claims::{Claims, claim};
use berth_tests::command_line::{self, host_of};
use berth_tests::docker::Docker;
use berth_tests::hosts::Host;
use berth_tests::islands::ran_as_root;
use berth_tests::redis::{self, Counter};
use berth_tests::{by_length, wait};
use clients::{Echo, Reader, Terminal};
use serde_json::Value;

const PORT_BASE: u16 = 27600;
const PORT: u16 = PORT_BASE + 80;
const LIMIT: Duration = Duration::from_secs(60);

fn rounds(long: usize) -> usize {
    by_length(3, long)
}

struct Story {
    cell: Cell,
    /// The replica that Docker clients use, which is never killed, and the initial leader.
    replicas: (u16, u16),
    docker: Docker,
    hosts: Vec<Host>,
    /// One Redis client for each host's published port.
    clients: Vec<Counter>,
    attached: Reader,
    echo: Echo,
    /// The lines written to the container's standard input.
    said: Vec<String>,
}

#[test]
fn a_container_vm_moves_and_its_clients_lose_nothing() {
    if ran_as_root() {
        return;
    }
    let _claims = Claims::begin();
    let cell = Cell::up_with("mg", PORT_BASE, &["--ports-at-hosts"]);
    redis::create(&cell, "db", PORT);
    let leader = cell.leader();
    let replicas = (leader % 3 + 1, leader);
    let (docker, hosts) = (cell.docker(replicas.0), Host::all(&cell));
    one_that_is_idle_goes_back_and_forth(&cell, &hosts);

    let attached = Reader::start(&cell, &docker, &["start", "-a", "-i", "db"]);
    attached.await_line("tick 0");
    let following = Reader::start(&cell, &docker, &["logs", "-f", "db"]);
    let (echo, terminal) = (Echo::start(&cell, &docker, "db"), Terminal::start(&docker, "db"));
    let client =
        |host: &Host| Counter::start(&host.name, vec![SocketAddr::new(host.address, PORT)], LIMIT);
    let clients = hosts.iter().map(client).collect();
    let mut story =
        Story { cell, replicas, docker, hosts, clients, attached, echo, said: Vec::new() };
    story.goes_on();
    let epoch = story.ask(&["get", "container-vm", "db"])["epoch"].clone();

    story.it_goes_back_and_forth();
    claim("an exec that nobody is attached to is found, resized, and known to have ended");
    terminal.resize_and_await_its_end();
    story.a_migration_that_is_cancelled_leaves_it_where_it_is();
    story.so_does_one_whose_link_is_down();
    story.one_that_loses_the_leader_goes_on();
    story.a_copy_that_is_under_way_fails_and_says_why();
    clients::while_execs_come_and_go(&story.docker.clone(), "db", || {
        story.a_drain_empties_its_host();
        story.hosts_are_upgraded_one_after_the_other();
    });

    claim("an exec that was attached throughout has given back every line, and its exit code");
    let last_epoch = story.ask(&["get", "container-vm", "db"])["epoch"].clone();
    story.echo.finish();

    claim("it is the same run, and each client has had one connection and every answer");
    assert_eq!(last_epoch, epoch);
    for (host, client) in story.hosts.iter().zip(story.clients.drain(..)) {
        let tally = client.tally();
        assert_eq!(
            (tally.connections, tally.answers),
            (1, tally.count),
            "{}: {tally:?}",
            host.name
        );
        let (answers, longest) = (tally.answers, tally.longest_wait.as_millis());
        eprintln!("through {}: {answers} answers, at most {longest} ms apart", host.name);
    }

    claim("who was attached and who followed its log have all of its output");
    let docker = story.docker;
    docker.ok(&["stop", "db"]);
    let log = docker.run(&["logs", "db"]).stdout;
    let (ticks, heard): (Vec<&str>, Vec<&str>) =
        log.lines().partition(|line| line.starts_with("tick"));
    for (number, tick) in ticks.iter().enumerate() {
        assert_eq!(*tick, format!("tick {number}"));
    }
    assert_eq!(heard, story.said);
    assert_eq!(story.attached.finish(), log, "attach");
    assert_eq!(following.finish(), log, "logs -f");
}

fn one_that_is_idle_goes_back_and_forth(cell: &Cell, hosts: &[Host]) {
    claim("one of 256 MiB that is idle goes back and forth");
    let docker = cell.docker(1);
    docker.ok(&["run", "-d", "--name", "idle", "-m", "128m", "redis", "sleep", "infinity"]);
    // A second network appears as a VLAN in the guest.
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
    let (began, own) = (wait::now(), host_of(cell, name));
    let ends = [&other_than(hosts, &own).name, &own];
    let mut downtimes = Vec::new();
    for to in ends.into_iter().cycle().take(rounds) {
        let moved = command_line::json(cell, 1, &["migrate", name, "--to", to]);
        assert_eq!(&host_of(cell, name), to, "{moved}");
        downtimes.push(moved[0]["downtime_ms"].as_u64().expect("a live one has a downtime"));
        after_each();
    }
    eprintln!("{name}, in {} s: {}", began.elapsed().as_secs(), histogram(downtimes));
}

fn other_than<'a>(hosts: &'a [Host], name: &str) -> &'a Host {
    hosts.iter().find(|host| host.name != name).expect("three hosts")
}

fn await_hypervisors(cell: &Cell, count: usize) {
    wait::until(LIMIT, &format!("there are {count} hypervisors"), || match cell.hypervisors() {
        all if all.len() == count => Ok(()),
        all => Err(format!("{all:?}")),
    });
}

impl Story {
    fn it_goes_back_and_forth(&mut self) {
        claim("it goes back and forth under load");
        let Story { cell, hosts, clients, attached, echo, said, .. } = self;
        let goes_on = || check_that_it_goes_on(cell, clients, (attached, said), echo);
        back_and_forth(cell, hosts, ("db", rounds(100)), goes_on);
    }

    fn a_migration_that_is_cancelled_leaves_it_where_it_is(&mut self) {
        claim("a migration that is cancelled leaves it where it is");
        let (host, before) = (host_of(&self.cell, "db"), self.cell.hypervisors());
        self.begin_slowly("1m");
        assert_eq!(self.ask(&["migrate", "db", "--cancel"])[0]["state"], "cancelled");
        self.goes_on();
        assert_eq!((host_of(&self.cell, "db"), self.cell.hypervisors()), (host, before));
    }

    fn so_does_one_whose_link_is_down(&mut self) {
        claim("so does one whose link is down");
        let (host, before) = (host_of(&self.cell, "db"), self.cell.hypervisors());
        let begun = self.begin_slowly("1m");
        let target = self.ask(&["get", "host", begun["to"].as_str().expect("a name")]);
        let address = target["stream_address"].as_str().expect("text").parse::<SocketAddr>();
        let port = address.expect("an address").port();
        let source = self.hosts.iter().find(|one| one.name == host).expect("one of them").clone();
        source.block(&self.cell, port, true);
        let ended = self.await_end(&begun);
        assert_eq!(ended["state"], "failed", "{ended}");
        self.goes_on();
        assert_eq!((host_of(&self.cell, "db"), self.cell.hypervisors()), (host, before));
        source.block(&self.cell, port, false);
    }

    fn one_that_loses_the_leader_goes_on(&mut self) {
        claim("one that loses the leader goes on");
        let (spared, first) = self.replicas;
        let leader = Some(self.cell.leader()).filter(|now| *now != spared).unwrap_or(first);
        let begun = self.begin_slowly("16m");
        self.cell.kill_scheduler(leader);
        self.cell.await_scheduler(leader);
        let ended = self.await_end(&begun);
        assert_eq!(ended["state"], "moved", "{ended}");
        assert_eq!(host_of(&self.cell, "db"), begun["to"]);
        self.goes_on();
    }

    fn a_copy_that_is_under_way_fails_and_says_why(&mut self) {
        claim("a copy into it that is under way fails, and says why");
        self.ask(&["ha", "set", "default", "--migration-bandwidth", "unlimited"]);
        let mut copy = clients::begin_to_copy(&self.docker, "db");
        self.ask(&["migrate", "db"]);
        drop(copy.stdin.take());
        let outcome = berth_tests::docker::finish(copy, "docker cp");
        assert!(outcome.code != Some(0) && outcome.stderr.contains("has moved"), "{outcome:?}");
        self.goes_on();
    }

    /// Starts a bandwidth-limited migration and waits until the target's hypervisor exists. Returns
    /// the migration.
    fn begin_slowly(&self, bandwidth: &str) -> Value {
        self.ask(&["ha", "set", "default", "--migration-bandwidth", bandwidth]);
        let begun = self.ask(&["migrate", "db", "--no-wait"])[0].clone();
        await_hypervisors(&self.cell, 2);
        begun
    }

    fn await_end(&self, migration: &Value) -> Value {
        wait::until(2 * LIMIT, "the migration ends", || {
            let shown = self.ask(&["get", "migration", &migration["number"].to_string()]);
            if shown["ended_at_ms"].is_null() { Err(shown.to_string()) } else { Ok(shown) }
        })
    }

    fn a_drain_empties_its_host(&mut self) {
        claim("a drain empties its host");
        let host = host_of(&self.cell, "db");
        let drained = self.ask(&["host", "drain", &host]);
        assert!(drained["left"][0].is_null(), "{drained}");
        assert_ne!(host_of(&self.cell, "db"), host);
        assert_eq!(self.ask(&["host", "undrain", &host])["condition"], "connected");
        self.goes_on();
    }

    fn hosts_are_upgraded_one_after_the_other(&mut self) {
        claim("an upgrade ends at the first failure, and goes on from there");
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
        self.goes_on();
    }

    fn ask(&self, arguments: &[&str]) -> Value {
        command_line::json(&self.cell, 1, arguments)
    }

    fn goes_on(&mut self) {
        let input = (&mut self.attached, &mut self.said);
        check_that_it_goes_on(&self.cell, &self.clients, input, &self.echo);
    }
}

/// Asserts that the container accepts input, serves every client, and has exactly one hypervisor.
fn check_that_it_goes_on(
    cell: &Cell,
    clients: &[Counter],
    (attached, said): (&mut Reader, &mut Vec<String>),
    echo: &Echo,
) {
    let line = format!("heard {}", said.len());
    let input = attached.client.stdin.as_mut().expect("stdin is piped");
    input.write_all(format!("{line}\n").as_bytes()).expect("the client is attached");
    attached.await_line(&line);
    said.push(line);
    echo.await_more();
    clients.iter().for_each(Counter::await_more);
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
