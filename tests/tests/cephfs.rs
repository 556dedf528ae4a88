//! Migration, failover and backups on a real CephFS, with one client for each of three hosts. Redis
//! runs under load on one host, and each other host has a container that syncs a volume.
//!
//! Recovery times are printed. Only the long run, which has the machine to itself, asserts one.

use std::net::SocketAddr;
use std::process::Command;
use std::time::Duration;

use berth_tests::cell::Cell;
use berth_tests::ceph::Ceph;
use berth_tests::claims::{Claims, claim};
use berth_tests::command_line::{self, host_of};
use berth_tests::hosts::Host;
use berth_tests::namespaces::ran_as_root;
use berth_tests::redis::{self, Counter};
use berth_tests::{by_length, is_long, wait};
use rustix::process::Signal;
use serde_json::Value;

const PORT_BASE: u16 = 32_300;
const PORT: u16 = PORT_BASE + 80;
const TIMEOUT: Duration = Duration::from_secs(180);
const LEASE: Duration = Duration::from_secs(10);
const NEIGHBOURS: [&str; 2] = ["one", "two"];

/// The fields are dropped in this order.
struct Scenario {
    cell: Cell,
    ceph: Ceph,
    hosts: Vec<Host>,
}

#[test]
fn database_on_cephfs_keeps_every_acknowledged_write() {
    if ran_as_root() {
        return;
    }
    let _claims = Claims::begin();
    let scenario = Scenario::start();
    let addresses = scenario.hosts.iter().map(|host| SocketAddr::new(host.address, PORT));
    let client = Counter::start("n", addresses.collect(), Duration::from_secs(2));
    scenario.await_healthy(&client);

    scenario.check_migrations(&client);
    for _ in 0..by_length(1, 5) {
        scenario.check_host_death(&client);
    }
    scenario.check_suspended_client(&client);
    scenario.check_mds_failover(&client);
    scenario.check_full_cluster(&client);
    scenario.check_backup(client);
}

impl Scenario {
    fn start() -> Scenario {
        let ceph = Ceph::start();
        let options = ["--replicas", "1", "--ports-at-hosts"];
        let cell = Cell::up_with("cf", PORT_BASE, &options);
        let scenario = Scenario { hosts: Host::all(&cell), cell, ceph };
        scenario.move_datastore();
        let docker = scenario.cell.docker(1);
        docker.load(&["busybox"]);
        redis::create(&scenario.cell, "db", PORT);
        docker.ok(&["start", "db"]);
        for name in NEIGHBOURS {
            let (volume, script) =
                (format!("{name}:/d"), "while sleep 1; do date >/d/f; sync; done");
            let run = ["run", "-d", "--name", name, "-m", "96m", "-v", &volume, "busybox"];
            docker.ok(&[&run[..], &["sh", "-c", script]].concat());
        }
        for name in ["db", NEIGHBOURS[0], NEIGHBOURS[1]] {
            assert_eq!(scenario.ask(&["get", "volume", name])["datastore"], "shared");
        }
        scenario
    }

    /// Moves the cell's shared datastore to CephFS, and points each host at its own mount.
    fn move_datastore(&self) {
        let shared = self.cell.datastore("shared");
        let mounts: Vec<_> = self.hosts.iter().map(|host| self.ceph.mount(&host.name)).collect();
        self.hosts.iter().for_each(|host| self.power("kill", host));
        let copied = Command::new("cp").arg("-aT").arg(&shared).arg(&mounts[0]).status();
        assert!(copied.expect("`cp` is on PATH").success());
        std::fs::remove_dir_all(&shared).expect("the local datastore");
        for (host, mount) in self.hosts.iter().zip(&mounts) {
            for kind in ["node", "keeper"] {
                let process = host.process(&self.cell, kind);
                let path = process["config"].as_str().expect("a path");
                let config = std::fs::read_to_string(path).expect("a configuration");
                let (old, new) = (format!("{shared:?}"), format!("{mount:?}"));
                assert!(config.contains(&old), "{config}");
                std::fs::write(path, config.replace(&old, &new)).expect("a configuration");
            }
            self.power("revive", host);
        }
        self.await_answer(&["get", "datastore", "shared"], "locks hold across clients", |view| {
            view["hosts"][2].is_string() && view["locks"] == "hold"
        });
    }

    fn check_migrations(&self, client: &Counter) {
        claim("the database migrates live, and its volume moves off CephFS and back");
        let (before, home) = (self.started_at(), host_of(&self.cell, "db"));
        self.berth(&["migrate", "db"]);
        let host = host_of(&self.cell, "db");
        assert_ne!(host, home);
        for datastore in [&format!("{host}-local"), "shared"] {
            client.await_more();
            self.berth(&["volume", "move", "db", "--to", datastore]);
            assert_eq!(self.ask(&["get", "volume", "db"])["datastore"], datastore);
        }
        self.await_healthy(client);
        assert_eq!(self.started_at(), before);
    }

    fn check_host_death(&self, client: &Counter) {
        claim("a host dies with its client: the database returns, and no other host freezes a VM");
        let host = self.spread();
        let (freezes, started) = (self.freezes_beside(&host), wait::now());
        // Stop the host first, so that it releases no lock and does not see its client die.
        host.signal(&self.cell, Signal::STOP);
        self.ceph.ok(&["signal", "KILL", &format!("client.{}", host.name)]);
        self.power("kill", &host);
        self.await_restart(&host);
        client.await_more();
        let took = started.elapsed();
        eprintln!("host death: Redis answers after {:.1} s", took.as_secs_f64());
        assert!(!is_long() || took < Duration::from_secs(30), "{took:?}");
        assert_eq!(self.freezes_beside(&host), freezes);

        claim("the time for which the dead client blocked others is measured");
        self.await_answer(&["get", "datastore", "shared"], "the retention is known", |view| {
            view["lock_retention_seconds"].as_u64() >= Some(8)
        });
        self.ceph.mount(&host.name);
        self.power("revive", &host);
        self.await_healthy(client);
    }

    fn check_suspended_client(&self, client: &Counter) {
        claim("a suspended client that returns after a failover overwrites nothing");
        let host = self.spread();
        let (freezes, name) = (self.freezes_beside(&host), format!("client.{}", host.name));
        self.ceph.ok(&["signal", "STOP", &name]);
        self.await_restart(&host);
        client.await_more();
        self.ceph.ok(&["signal", "CONT", &name]);
        self.await_three_vms();
        assert_eq!(self.freezes_beside(&host), freezes);
        self.ceph.mount(&host.name);
        self.await_healthy(client);
        self.check_disk(client);
    }

    fn check_mds_failover(&self, client: &Counter) {
        claim("the database continues after the active MDS dies");
        let active = || {
            let status = self.ceph.ok(&["ceph", "status", "-f", "json"]);
            let status: Value = serde_json::from_str(&status).expect("JSON");
            let rank = &status["fsmap"]["by_rank"][0];
            rank["name"].as_str().filter(|_| rank["status"] == "up:active").map(str::to_owned)
        };
        let (first, before) = (active().expect("an active MDS"), self.started_at());
        self.ceph.ok(&["signal", "KILL", &format!("mds.{first}")]);
        wait::until(TIMEOUT, "the standby is active", || {
            active().filter(|name| *name != first).ok_or(first.clone())
        });
        self.await_healthy(client);
        assert_eq!(self.started_at(), before);
    }

    fn check_full_cluster(&self, client: &Counter) {
        claim("a full cluster shows in the status, and the database continues once there is space");
        // An OSD is full only above all three ratios.
        let set_ratios = |ratio| {
            for command in ["set-nearfull-ratio", "set-backfillfull-ratio", "set-full-ratio"] {
                self.ceph.ok(&["ceph", "osd", command, ratio]);
            }
        };
        set_ratios("0.0001");
        self.await_answer(
            &["status"],
            "the status names the datastore and the database",
            |status| {
                let items = || status["attention"].as_array().into_iter().flatten();
                ["shared", "default/db"]
                    .iter()
                    .all(|name| items().any(|item| item["name"] == *name))
            },
        );
        let (mut answers, mut since) = (client.tally().answers, wait::now());
        wait::until(TIMEOUT, "no write is acknowledged for three lease periods", || {
            let now = client.tally().answers;
            if std::mem::replace(&mut answers, now) != now {
                since = wait::now();
            }
            if since.elapsed() > 3 * LEASE { Ok(()) } else { Err(format!("{now} answers")) }
        });
        eprintln!("{}", self.berth(&["status"]));
        set_ratios("0.95");
        self.await_healthy(client);
        self.check_disk(client);
    }

    fn check_backup(&self, client: Counter) {
        claim("a backup taken under load restores the removed volume");
        let before = client.tally().count;
        self.berth(&["volume", "backup", "db", "--to", "backups"]);
        drop(client);
        let docker = self.cell.docker(1);
        docker.ok(&["rm", "-f", "db"]);
        docker.ok(&["volume", "rm", "db"]);
        self.berth(&["volume", "restore", "db", "--from", "backups"]);
        redis::create(&self.cell, "db", PORT);
        docker.ok(&["start", "db"]);
        let count: u64 = wait::until(TIMEOUT, "Redis has loaded its data", || {
            let answer = docker.run(&["exec", "db", "redis-cli", "get", "n"]);
            answer.stdout.trim().parse().map_err(|_| format!("{answer:?}"))
        });
        assert!(count >= before, "{count} of {before} writes");
    }

    /// Makes Redis read its counter from the disk again.
    fn check_disk(&self, client: &Counter) {
        self.cell.docker(1).ok(&["restart", "-t", "0", "db"]);
        client.await_more();
    }

    /// Gives each host one container, and returns the database's host.
    fn spread(&self) -> Host {
        let home = host_of(&self.cell, "db");
        let (own, others): (Vec<_>, Vec<_>) = self.hosts.iter().partition(|it| it.name == home);
        for (name, host) in NEIGHBOURS.into_iter().zip(others) {
            if host_of(&self.cell, name) != host.name {
                self.berth(&["migrate", name, "--to", &host.name]);
            }
        }
        own[0].clone()
    }

    /// Counts the freezes in the logs of the other hosts' keepers.
    fn freezes_beside(&self, lost: &Host) -> usize {
        let freezes = |host: &Host| {
            let keeper = host.process(&self.cell, "keeper");
            let log = std::fs::read_to_string(keeper["log"].as_str().expect("a path"));
            log.expect("a log").matches("froze a run").count()
        };
        self.hosts.iter().filter(|host| host.name != lost.name).map(freezes).sum()
    }

    fn await_restart(&self, lost: &Host) {
        let list = ["incident", "list", "--host", &lost.name, "--open"];
        let open = self.await_answer(&list, "an incident is open", |open| open[0].is_object());
        let show = ["incident", "show", &open[0]["number"].to_string()];
        self.await_answer(&show, "the database is restarted", |incident| {
            incident["casualties"][0]["fate"] == "restarted"
        });
        eprintln!("{}", self.berth(&show));
        assert_ne!(host_of(&self.cell, "db"), lost.name);
    }

    fn await_three_vms(&self) {
        wait::until(TIMEOUT, "each container has one VM", || match self.cell.hypervisors() {
            all if all.len() == 3 => Ok(()),
            all => Err(format!("{all:?}")),
        });
    }

    fn await_healthy(&self, client: &Counter) {
        self.await_answer(&["get", "datastore", "shared"], "all hosts reach it", |view| {
            view["hosts"][2].is_string() && view["alarm"].is_null()
        });
        self.await_answer(&["incident", "list", "--open"], "no incident is open", |open| {
            open[0].is_null()
        });
        self.await_three_vms();
        client.await_more();
    }

    fn started_at(&self) -> String {
        self.cell.docker(1).ok(&["inspect", "--type=container", "-f", "{{.State.StartedAt}}", "db"])
    }

    fn power(&self, verb: &str, host: &Host) {
        let state = self.cell.state.path().to_string_lossy();
        self.berth(&["host", verb, &host.name, "--state", &state]);
    }

    fn berth(&self, arguments: &[&str]) -> String {
        command_line::ok(&self.cell, 1, arguments)
    }

    fn ask(&self, arguments: &[&str]) -> Value {
        command_line::json(&self.cell, 1, arguments)
    }

    fn await_answer(
        &self,
        arguments: &[&str],
        what: &str,
        holds: impl Fn(&Value) -> bool,
    ) -> Value {
        wait::until(TIMEOUT, what, || {
            let answer = self.ask(arguments);
            if holds(&answer) { Ok(answer) } else { Err(answer.to_string()) }
        })
    }
}
