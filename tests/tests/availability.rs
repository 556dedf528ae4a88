//! HA tests with a database on a volume, behind a published port and under client load. Its host
//! dies, is partitioned, loses its datastore or freezes. The database must restart elsewhere with
//! all acknowledged writes, and must never run twice at once.
//!
//! Recovery times are printed, but never asserted.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use berth_tests::cell::{Cell, files_below};
use berth_tests::claims::{Claims, claim};
use berth_tests::command_line::{self, host_of};
use berth_tests::hosts::Host;
use berth_tests::namespaces::ran_as_root;
use berth_tests::redis::{self, Counter};
use berth_tests::storage::{Loss, PrivateMounts, Writes, retain_locks};
use berth_tests::{by_length, wait};
use rustix::process::Signal;
use serde_json::Value;

const PORT_BASE: u16 = 27500;
const PORT: u16 = PORT_BASE + 80;
const TIMEOUT: Duration = Duration::from_secs(120);
/// A delay that exceeds the lease duration of the default HA policy.
const LONGER_THAN_LEASE: Duration = Duration::from_secs(13);

/// The port on which the only scheduler accepts node sessions.
const NODES_PORT: u16 = PORT_BASE + 31;

fn rounds() -> usize {
    by_length(1, 5)
}

struct Scenario {
    cell: Cell,
    hosts: Vec<Host>,
    cluster: String,
    client: Counter,
    /// The epochs of database runs that still produced output after a later run had started to. Any
    /// entry means that the database ran twice at once.
    overlaps: Arc<Mutex<Vec<u64>>>,
    /// The disk of the database's volume.
    disk: PathBuf,
    writes: Writes,
}

#[test]
fn vm_of_failed_host_restarts_elsewhere_and_never_runs_twice() {
    if ran_as_root() {
        return;
    }
    let _claims = Claims::begin();
    let mut cell = Cell::up_with("ha", PORT_BASE, &["--replicas", "1", "--ports-at-hosts"]);
    let id = redis::create(&cell, "db", PORT);
    cell.docker(1).ok(&["start", "db"]);
    cell.kill_up();
    let hosts = Host::all(&cell);
    let addresses = hosts.iter().map(|host| SocketAddr::new(host.address, PORT)).collect();
    let client = Counter::start("n", addresses, Duration::from_secs(2));
    let overlaps = watch_runs(cell.datastore("shared").join("containers").join(id));
    let cluster = command_line::json(&cell, 1, &["get", "host", "h1"])["cluster"].clone();
    let cluster = cluster.as_str().expect("a name").to_owned();
    let files = files_below(&cell.datastore("shared").join("volumes"));
    let disk = files.into_iter().find(|file| file.ends_with("volume.qcow2")).expect("a disk");
    let writes = Writes::of(disk.clone());
    let mut scenario = Scenario { cell, hosts, cluster, client, overlaps, disk, writes };
    scenario.await_healthy();
    assert_eq!(scenario.ask(&["get", "container-vm", "db"])["promise"], "exactly-one");

    for _ in 0..rounds() {
        scenario.check_host_death();
        scenario.check_network_isolation();
        scenario.check_frozen_host();
    }
    scenario.check_datastore_loss(Loss::Hangs);
    scenario.check_datastore_loss(Loss::Fails);
    scenario.check_retained_locks(Duration::from_secs(by_length(0, 90)));
    scenario.check_unreachable_leader();
    scenario.check_node_death();
    scenario.check_brake();
    eprintln!("{}", command_line::ok(&scenario.cell, 1, &["incident", "list"]));
}

impl Scenario {
    fn check_host_death(&mut self) {
        claim("a dead host's VM restarts elsewhere after the host's lease expires");
        let (host, started) = (self.host(), wait::now());
        host.signal(&self.cell, Signal::KILL);
        let number = self.await_finding(&host, "dead");
        let casualty = self.await_recovery("host death", &host, &number, started);
        assert_eq!(casualty["proof"], "lease-ended", "{casualty}");
        self.restart_killed_processes();
    }

    fn check_network_isolation(&mut self) {
        claim("an isolated host stops its VM, which then restarts elsewhere");
        let (host, started) = (self.host(), wait::now());
        host.cut();
        let number = self.await_finding(&host, "isolated");
        let casualty = self.await_recovery("network cut", &host, &number, started);
        assert_eq!(casualty["proof"], "obeyed", "{casualty}");
        host.reconnect();
        self.await_healthy();
    }

    /// Freezes the database's host with SIGSTOP until it is declared dead, then resumes it. The
    /// frozen hypervisor keeps its disk locks, as a file server would for a client that has
    /// disappeared.
    fn check_frozen_host(&mut self) {
        claim("a host frozen past its lease stops the fenced VM when it resumes");
        let (host, started) = (self.host(), wait::now());
        host.signal(&self.cell, Signal::STOP);
        let number = self.await_finding(&host, "dead");
        self.await_incident(&number, "a start is tried elsewhere", |incident| {
            let casualty = &incident["casualties"][0];
            let has_failed = casualty["waits"].as_str().is_some_and(|why| why.contains("failed"));
            has_failed || casualty["fate"] == "restarted"
        });
        eprintln!("the host goes on after {:.2} s", started.elapsed().as_secs_f64());
        host.signal(&self.cell, Signal::CONT);
        self.await_recovery("standstill", &host, &number, started);
        self.await_healthy();
    }

    fn check_datastore_loss(&mut self, loss: Loss) {
        claim("a connected host that loses the datastore stops its VM, which restarts elsewhere");
        let (host, datastore) = (self.host(), self.cell.datastore("shared"));
        let mut mounts = PrivateMounts::isolate(&self.cell, &host);
        self.await_healthy();
        let started = wait::now();
        mounts.lose(&datastore, loss);
        let arguments = ["incident", "list", "--host", &host.name, "--open"];
        let open = self.await_answer(&arguments, "the loss is an incident", |open| {
            open[0]["finding"] == "datastore-lost"
        });
        let (fault, number) = (format!("datastore {loss:?}"), open[0]["number"].to_string());
        let casualty = self.await_recovery(&fault.to_lowercase(), &host, &number, started);
        assert_eq!(casualty["proof"], "lease-ended", "{casualty}");
        assert_ne!(casualty["restarted_on"], host.name.as_str(), "{casualty}");
        assert_eq!(self.ask(&["get", "host", &host.name])["state"], "connected");
        self.await_healthy();
        // The run on the host that lost its datastore must not have written to the disk from one
        // second before the failover decision until it was fenced.
        let time = |key: &str| casualty[key].as_u64().expect("a time");
        let (decided, fenced) = (time("decided_at_ms"), time("fenced_at_ms"));
        assert_eq!(self.writes.within(decided - 1000..=fenced), [0; 0], "{casualty}");
        assert!(
            !self.writes.within(fenced..=u64::MAX).is_empty(),
            "no writes from the next run were observed"
        );
        let log = host.process(&self.cell, "node")["log"].as_str().map(PathBuf::from);
        let expected_text = format!("epoch={} verdict=", casualty["epoch"]);
        wait::until(TIMEOUT, "the node logs the run's exit despite the lost datastore", || {
            let log_text = std::fs::read_to_string(log.as_ref().expect("a path"));
            log_text
                .is_ok_and(|log_text| log_text.contains(&expected_text))
                .then_some(())
                .ok_or(expected_text.clone())
        });
        mounts.regain(&datastore);
        self.await_answer(&["get", "datastore", "shared"], "all reach it again", |view| {
            view["hosts"][2].is_string()
        });
        drop(mounts);
        self.restart_killed_processes();
    }

    /// Kills the database's host while the test retains that host's datastore locks. The locks are
    /// held until a VM start has failed because of them, and for at least `at_least`.
    fn check_retained_locks(&mut self, at_least: Duration) {
        claim("a dead host's retained locks delay the restart, and the retention is measured");
        let (host, shared) = (self.host(), ["get", "datastore", "shared"]);
        for one in &self.hosts {
            self.await_answer(&["get", "host", &one.name], "locks are found to hold", |view| {
                view["labels"]["berth.locks.shared"] == "hold"
            });
        }
        let id = self.ask(&["get", "host", &host.name])["id"].clone();
        let datastore = self.cell.datastore("shared");
        let locks = retain_locks(&datastore, id.as_str().expect("an id"), &self.disk);
        let started = wait::now();
        host.signal(&self.cell, Signal::KILL);
        let number = self.await_finding(&host, "dead");
        let incident = self.await_incident(&number, "a start fails on the lock", |incident| {
            let casualty = &incident["casualties"][0];
            assert_ne!(casualty["fate"], "restarted", "{incident}");
            let why = casualty["waits"].as_str().unwrap_or_default();
            why.contains("locked") && started.elapsed() >= at_least
        });
        let silent_since = incident["began_at_ms"].as_u64().expect("a time");
        assert_eq!(self.writes.within(silent_since..=u64::MAX), [0; 0], "{incident}");
        eprintln!("the locks go after {:.2} s", started.elapsed().as_secs_f64());
        drop(locks);
        self.await_recovery("locks kept", &host, &number, started);
        let view = self.await_answer(&shared, "the retention is known", |view| {
            view["lock_retention_seconds"].as_u64() > Some(10)
        });
        assert_eq!(view["recovery_seconds"], view["lock_retention_seconds"], "{view}");
        eprintln!("{}", command_line::ok(&self.cell, 1, &["get", "datastores"]));
        self.restart_killed_processes();
    }

    fn check_unreachable_leader(&self) {
        claim("blocking the leader's node port for 30 s causes no failover");
        let (started, before) = (wait::now(), self.cell.hypervisors());
        let loss = || self.ask(&["get", "container-vm", "db"])["last_loss"].clone();
        let last_loss = loss();
        assert!(last_loss.is_object(), "{last_loss}");
        self.hosts.iter().for_each(|host| host.block(&self.cell, NODES_PORT, true));
        self.await_answer(&["incident", "list", "--open"], "all are silent", |open| {
            open[2].is_object()
        });
        while started.elapsed() < Duration::from_secs(30) {
            self.client.await_more();
        }
        assert!(self.ask(&["ha", "show", &self.cluster])["braked_since_ms"].is_u64());
        self.hosts.iter().for_each(|host| host.block(&self.cell, NODES_PORT, false));
        self.await_healthy();
        assert_eq!((self.cell.hypervisors(), loss()), (before, last_loss));
        assert!(self.ask(&["ha", "show", &self.cluster])["braked_since_ms"].is_null());
    }

    fn check_node_death(&mut self) {
        claim("a host keeps its VMs when only its node process dies");
        let (host, started, before) = (self.host(), wait::now(), self.cell.hypervisors());
        host.signal_process(&self.cell, "node", Signal::KILL);
        let number = self.await_finding(&host, "agent-down");
        while started.elapsed() < LONGER_THAN_LEASE {
            self.client.await_more();
        }
        let incident = self.ask(&["incident", "show", &number]);
        assert!(incident["casualties"][0].is_null(), "{incident}");
        assert_eq!(incident["left"][0]["reason"], "its host may still be running it", "{incident}");
        self.restart_killed_processes();
        assert_eq!(self.cell.hypervisors(), before);
    }

    fn check_brake(&mut self) {
        claim("losing two of three hosts causes no failover until the brake is released");
        let host = self.host();
        let other = self.hosts.iter().find(|other| other.name != host.name).expect("three hosts");
        for lost in [&host, other] {
            lost.signal(&self.cell, Signal::KILL);
        }
        let number = self.await_finding(&host, "dead");
        self.await_finding(other, "dead");
        assert!(self.ask(&["ha", "show", &self.cluster])["braked_since_ms"].is_u64());
        let incident = self.ask(&["incident", "show", &number]);
        let reason = incident["left"][0]["reason"].as_str().unwrap_or_default();
        assert!(reason.contains("braked") && incident["casualties"][0].is_null(), "{incident}");
        let started = wait::now();
        self.ask(&["ha", "release-brake", &self.cluster]);
        self.await_recovery("brake released", &host, &number, started);
        self.restart_killed_processes();
    }

    fn ask(&self, arguments: &[&str]) -> Value {
        command_line::json(&self.cell, 1, arguments)
    }

    /// The host on which the database runs.
    fn host(&self) -> Host {
        let name = host_of(&self.cell, "db");
        self.hosts.iter().find(|host| host.name == name).expect("a host of the cell").clone()
    }

    /// Waits until the host's condition is `finding`, such as `dead`, and returns the incident's
    /// number.
    fn await_finding(&self, host: &Host, finding: &str) -> String {
        let what = format!("{} is {finding}", host.name);
        let view = self
            .await_answer(&["get", "host", &host.name], &what, |view| view["condition"] == finding);
        assert!(view["evidence"][0].is_object(), "{view}");
        view["incident"].to_string()
    }

    fn await_incident(
        &self,
        number: &str,
        what: &str,
        predicate: impl Fn(&Value) -> bool,
    ) -> Value {
        self.await_answer(&["incident", "show", number], what, predicate)
    }

    fn await_answer(
        &self,
        arguments: &[&str],
        what: &str,
        predicate: impl Fn(&Value) -> bool,
    ) -> Value {
        wait::until(TIMEOUT, what, || {
            let answer = self.ask(arguments);
            if predicate(&answer) { Ok(answer) } else { Err(answer.to_string()) }
        })
    }

    /// Waits until the database has restarted and serves the client. Returns the database VM's
    /// entry in the HA incident `number`.
    fn await_recovery(&self, fault: &str, lost: &Host, number: &str, started: Instant) -> Value {
        let incident = self.await_incident(number, "the database is restarted", |incident| {
            incident["casualties"][0]["fate"] == "restarted"
        });
        let runs = started.elapsed().as_secs_f64();
        self.client.await_more();
        let serves = started.elapsed().as_secs_f64();
        eprintln!("{fault}: runs again after {runs:.2} s, serves its client after {serves:.2} s");
        eprintln!("{}", command_line::ok(&self.cell, 1, &["incident", "show", number]));
        let casualty = incident["casualties"][0].clone();
        assert_eq!(casualty["fresh_delta"], false, "{casualty}");
        if !self.ask(&["get", "host", &lost.name])["incident"].is_null() {
            assert_ne!(casualty["restarted_on"], lost.name.as_str(), "{casualty}");
        }
        casualty
    }

    /// Restarts all killed processes, and waits until the cell is healthy.
    fn restart_killed_processes(&mut self) {
        self.cell.start();
        self.cell.kill_up();
        self.await_healthy();
    }

    /// Waits until no incident is open and exactly one database VM runs. Asserts that no
    /// acknowledged write was lost and that no runs overlapped.
    fn await_healthy(&self) {
        self.await_answer(&["incident", "list", "--open"], "no incident is open", |open| {
            open[0].is_null()
        });
        wait::until(TIMEOUT, "exactly one hypervisor remains", || match self.cell.hypervisors() {
            all if all.len() == 1 => Ok(()),
            all => Err(format!("{all:?}")),
        });
        self.client.await_more();
        let overlaps = self.overlaps.lock().expect("the watcher thread does not panic");
        assert!(overlaps.is_empty(), "these runs overlapped with later runs: {overlaps:?}");
    }
}

/// Detects overlapping runs. Each run prints `tick` five times a second, and its hypervisor writes
/// that to `log.<epoch>` in `directory`, even without a node. Two runs overlap if an older log
/// gains a tick after a newer log has a tick.
fn watch_runs(directory: PathBuf) -> Arc<Mutex<Vec<u64>>> {
    wait::until(TIMEOUT, "the first run writes output", || {
        let has_ticks = logs(&directory).values().any(|log| ticks(log) > 0);
        has_ticks.then_some(()).ok_or_else(|| format!("{:?}", files_below(&directory)))
    });
    let overlaps = Arc::<Mutex<Vec<u64>>>::default();
    let found = overlaps.clone();
    std::thread::spawn(move || {
        let mut overtaken: BTreeMap<u64, usize> = BTreeMap::new();
        while Arc::strong_count(&found) > 1 {
            let mut is_overtaken = false;
            // Read the newest run's log first, so that a tick found later in an older run's log was
            // really written after the newer run's tick.
            for (epoch, log) in logs(&directory).iter().rev() {
                let now = ticks(log);
                if is_overtaken && overtaken.insert(*epoch, now).is_some_and(|then| now > then) {
                    found
                        .lock()
                        .expect("the test thread does not panic under this lock")
                        .push(*epoch);
                }
                is_overtaken |= now > 0;
            }
            wait::pause();
        }
    });
    overlaps
}

/// The log files in `directory`, by epoch.
fn logs(directory: &Path) -> BTreeMap<u64, PathBuf> {
    let epoch = |file: &Path| file.file_name()?.to_str()?.strip_prefix("log.")?.parse().ok();
    files_below(directory).into_iter().filter_map(|file| Some((epoch(&file)?, file))).collect()
}

fn ticks(log: &Path) -> usize {
    String::from_utf8_lossy(&std::fs::read(log).unwrap_or_default()).matches("tick").count()
}
