//! The stack in `examples/stack` under constant HTTP load, through updates and failures.
//!
//! | host | cluster | network driver | role |
//! |---|---|---|---|
//! | h1 | east | switch | stays up, and has clients |
//! | h2 | west | kernel | stays up, and has clients |
//! | h3 | east | kernel | may be drained or killed |
//! | h4 | west | switch | may be drained or killed |

mod clients;
mod keepalived;
mod stack;
mod traefik;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::process::Command;
use std::time::{Duration, Instant};

use berth_tests::cell::{Cell, fetch};
use berth_tests::claims::{Claims, claim, independently};
use berth_tests::hosts::Host;
use berth_tests::install::text;
use berth_tests::namespaces::ran_as_root;
use berth_tests::{command_line, leftovers, wait};

use clients::Clients;
use keepalived::FloatingAddress;
use stack::{SERVICE, Stack};

const PORT_BASE: u16 = 19100;
const PORT: u16 = PORT_BASE + 80;
const TIMEOUT: Duration = Duration::from_secs(240);
/// Longer than a host's lease, and than the timeout of its heartbeats.
const OUTAGE: Duration = Duration::from_secs(15);
/// The number of hosts that stay up.
const STABLE_HOSTS: usize = 2;

struct Scenario {
    stack: Stack,
    clients: Clients,
    hosts: Vec<Host>,
    cell: Cell,
}

#[test]
fn stack_serves_every_request_through_updates_and_failures() {
    if ran_as_root() {
        return;
    }
    let _claims = Claims::begin();
    claim("a cell with two clusters and both network drivers starts");
    let options = "--hosts 4 --cluster east --cluster west --ports-at-hosts \
                   --network-driver switch --network-driver kernel \
                   --network-driver kernel --network-driver switch";
    let cell = Cell::up_with("stk", PORT_BASE, &words(options));
    let hosts = Host::all(&cell);

    claim("the example stack deploys");
    let stack = Stack { docker: cell.docker(1) };
    stack.docker.load(&["busybox"]);
    stack.ok("swarm init");
    let tasks_on_failure = stack.tasks_on_failure();
    stack.deploy(&[("VERSION", "1")]);
    stack.await_replicas(3);

    claim("the published port, the name and the virtual IP lead to the replicas");
    let mut clients = Clients::start(&cell, &stack, &hosts[..STABLE_HOSTS]);
    clients.await_replicas(3, "version 1,");
    drop(tasks_on_failure);

    let mut scenario = Scenario { stack, clients, hosts, cell };
    scenario.check(Scenario::check_spread);
    scenario.check(Scenario::check_listings);
    scenario.check(Scenario::check_secret);
    scenario.under_load("an unchanged deploy, which restarts nothing", Scenario::deploy_unchanged);
    scenario.under_load("an update", Scenario::update);
    scenario.under_load("a bad update and its rollback", Scenario::update_badly);
    scenario.under_load("a scale-down and a scale-up", Scenario::scale);
    scenario.under_load("a host drain", Scenario::drain_host);
    scenario.under_load("a leader change in an update", Scenario::change_leader);
    scenario.under_load("an outage of all schedulers", Scenario::stop_schedulers);
    scenario.check(Scenario::check_spread);
    scenario.check(Scenario::check_host_death);
    scenario.check(Scenario::check_removal);
}

impl Scenario {
    /// Runs claims whose failure does not end the test.
    fn check(&mut self, claims: impl FnOnce(&mut Scenario)) {
        independently(|| {
            let _tasks = self.stack.tasks_on_failure();
            claims(self);
        });
    }

    /// Runs one phase, and checks the requests that ended during it.
    fn under_load(&mut self, phase: &str, run: fn(&mut Scenario)) {
        self.check(|it| {
            claim(&format!("no request fails during {phase}"));
            it.clients.begin_phase(phase);
            run(it);
            let failures = it.clients.end_phase();
            assert!(failures.is_empty(), "{} requests failed during {phase}", failures.len());
        });
    }

    fn check_spread(&mut self) {
        claim("the replicas are on three hosts, and so in both clusters");
        let tasks = self.stack.await_replicas(3);
        let hosts: BTreeSet<&String> = tasks.values().collect();
        assert_eq!(hosts.len(), 3, "{tasks:?}");
    }

    fn check_listings(&mut self) {
        claim("docker service ls and logs, and docker stack ls and ps, show the replicas");
        let listed = self.stack.ok("service ls --format {{.Name}},{{.Replicas}},{{.Ports}}");
        assert_eq!(listed, format!("{SERVICE},3/3,*:{PORT}->80/tcp"));
        assert_eq!(self.stack.ok("stack ls --format {{.Name}},{{.Services}}"), "demo,1");
        let tasks = self.stack.ok("stack ps demo --format {{.Name}}");
        let logs = self.stack.ok(&format!("service logs {SERVICE}"));
        for name in (1..=3).map(|slot| format!("{SERVICE}.{slot}")) {
            assert!(tasks.contains(&name), "{tasks}");
            let is_start = |line: &str| line.contains(&name) && line.ends_with("serving version 1");
            assert!(logs.lines().any(is_start), "{logs}");
        }
    }

    fn check_secret(&mut self) {
        claim("the secret is on tmpfs in the guest, with its mode");
        let container = self.stack.ok("ps -q -f label=com.docker.swarm.service.id");
        let container = container.lines().next().expect("a replica");
        let run = |line: &str| self.stack.ok(&format!("exec {container} {line}"));
        let file = stack::example().join("logins.txt");
        let secret = std::fs::read_to_string(&file).expect("the example's secret");
        assert_eq!(run("cat /run/secrets/logins"), secret.trim());
        assert_eq!(run("stat -c %a /run/secrets/logins"), "400");
        assert_eq!(run("stat -f -c %T /run/secrets/logins"), "tmpfs");

        claim("no file of the schedulers, nodes, datastores or a backup has the secret");
        let state = self.cell.state.path();
        self.berth(&format!("backup {}", state.join("cell.backup").display()));
        let files_with = |needle: &str| {
            // The size limit skips the memory of VM templates.
            let mut find = Command::new("find");
            find.arg(state).args(words("-type f -size -64M -exec grep -lF -e"));
            let found = find.args([needle, "{}", "+"]).output().expect("`find` is on PATH");
            String::from_utf8_lossy(&found.stdout).into_owned()
        };
        assert_ne!(files_with("Hello from berth"), "", "the search must find the config");
        assert_eq!(files_with(secret.trim()), "");
        // Docker clients send a secret in Base64.
        let encoded = Command::new("base64").arg(&file).output().expect("`base64` is on PATH");
        assert_eq!(files_with(String::from_utf8_lossy(&encoded.stdout).trim()), "");
    }

    fn deploy_unchanged(&mut self) {
        let before = (self.stack.await_replicas(3), self.cell.hypervisors());
        self.stack.deploy(&[("VERSION", "1")]);
        assert_ne!(self.stack.update_state().as_deref(), Ok("updating"));
        self.clients.await_replicas(3, "version 1,");
        assert_eq!((self.stack.await_replicas(3), self.cell.hypervisors()), before);
    }

    fn update(&mut self) {
        self.stack.deploy(&[("VERSION", "2")]);
        self.stack.await_update("completed");
        self.stack.await_replicas(3);
        self.clients.await_replicas(3, "version 2,");
    }

    fn update_badly(&mut self) {
        let before = self.stack.await_replicas(3);
        self.stack.deploy(&[("VERSION", "bad"), ("BROKEN", "1")]);
        self.stack.await_update("rollback_completed");
        assert_eq!(self.stack.await_replicas(3), before, "the old replicas must stay");
        self.clients.await_replicas(3, "version 2,");
    }

    fn scale(&mut self) {
        for replicas in [1, 3] {
            self.stack.ok(&format!("service scale {SERVICE}={replicas}"));
            self.stack.await_replicas(replicas);
        }
        self.clients.await_replicas(3, "version 2,");
    }

    fn drain_host(&mut self) {
        let host = self.expendable_host().name;
        self.berth(&format!("host drain {host}"));
        let tasks = self.stack.await_replicas(3);
        self.berth(&format!("host undrain {host}"));
        assert!(tasks.values().all(|it| *it != host), "{host} is not empty: {tasks:?}");
        self.clients.await_replicas(3, "version 2,");
    }

    fn change_leader(&mut self) {
        let leader = self.cell.leader();
        self.stack.deploy(&[("VERSION", "3")]);
        let url = format!("http://{}/", SocketAddr::new(self.hosts[0].address, PORT));
        wait::until(TIMEOUT, "the first new replica serves", || {
            fetch(&url).and_then(|page| page.contains("version 3,").then_some(()).ok_or(page))
        });
        assert_eq!(self.stack.update_state().as_deref(), Ok("updating"));
        self.cell.kill_scheduler(leader);
        self.cell.await_scheduler(leader);
        self.stack.await_update("completed");
        self.stack.await_replicas(3);
        self.clients.await_replicas(3, "version 3,");
    }

    fn stop_schedulers(&mut self) {
        let before = self.stack.await_replicas(3);
        self.cell.kill_up();
        self.cell.kill_processes(&["scheduler"]);
        let stopped = wait::now();
        while stopped.elapsed() < OUTAGE {
            self.clients.await_replicas(3, "version 3,");
        }
        self.cell.start();
        assert_eq!(self.stack.await_replicas(3), before);
    }

    fn check_host_death(&mut self) {
        claim("keepalived gives the service one address");
        let host = self.expendable_host();
        let floating = FloatingAddress::start(&self.cell, &self.hosts, &host);
        floating.await_service_at(|holder| holder == host.name);

        claim("that address survives the death of its host");
        self.clients.begin_phase("the death of a host");
        // The host's network namespace outlives its processes, and would still answer for it.
        host.cut();
        let died = wait::now();
        let state = text(self.cell.state.path()).to_owned();
        self.berth(&format!("host kill {} --state {state}", host.name));
        floating.await_service_at(|holder| holder != host.name);
        eprintln!("the address serves again after {:.1} s", died.elapsed().as_secs_f64());
        drop(floating);

        claim("the dead host's replica returns on another host");
        wait::until(TIMEOUT, "three replicas run on other hosts", || {
            let tasks = self.stack.running()?;
            let has_moved = tasks.len() == 3 && tasks.values().all(|it| *it != host.name);
            has_moved.then_some(()).ok_or_else(|| format!("{tasks:?}"))
        });
        self.clients.await_replicas(3, "version 3,");
        let failures = self.clients.end_phase();
        host.reconnect();
        self.berth(&format!("host revive {} --state {state}", host.name));

        claim("only connections that were open to the dead host failed");
        // A client has one connection at a time.
        let clients: BTreeSet<&String> = failures.iter().map(|it| &it.client).collect();
        assert_eq!(clients.len(), failures.len(), "a client had several failures");
        let is_late = |started: Instant| started > died;
        assert!(!failures.iter().filter_map(|it| it.started).any(is_late), "{failures:?}");
    }

    fn check_removal(&mut self) {
        claim("docker stack rm leaves nothing");
        self.clients.stop(&self.stack);
        self.stack.ok("stack rm demo");
        let lists =
            ["service ls", "secret ls", "config ls", "network ls -f name=demo_front", "ps -a"];
        for list in lists {
            wait::until(TIMEOUT, &format!("docker {list} is empty"), || {
                let left = self.stack.try_run(&format!("{list} -q"))?;
                left.is_empty().then_some(()).ok_or(left)
            });
        }
        let rules = self.berth("get rules");
        assert!(!rules.contains(SERVICE), "{rules}");
        wait::until(TIMEOUT, "no VM runs, and the port is closed", || {
            let page = fetch(&format!("http://{}/", SocketAddr::new(self.hosts[0].address, PORT)));
            let left = self.cell.hypervisors();
            (left.is_empty() && page.is_err()).then_some(()).ok_or(format!("{left:?}, {page:?}"))
        });
        leftovers::await_none(&self.cell);
    }

    /// Returns a host that has a replica and no client.
    fn expendable_host(&self) -> Host {
        let tasks = self.stack.await_replicas(3);
        let mut others = self.hosts[STABLE_HOSTS..].iter();
        let host = others.find(|host| tasks.values().any(|name| *name == host.name));
        host.unwrap_or_else(|| panic!("the replicas are not spread: {tasks:?}")).clone()
    }

    fn berth(&self, line: &str) -> String {
        command_line::ok(&self.cell, 1, &words(line))
    }
}

fn words(line: &str) -> Vec<&str> {
    line.split_whitespace().collect()
}
