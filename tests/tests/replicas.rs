//! Replaces a scheduler that is lost together with its disk, in one command or in two. The tests
//! use real processes: three initial replicas, of which one is killed permanently, and a new
//! replica that joins. Nodes must follow without being reconfigured.

use std::process::{Child, Command, Stdio};
use std::time::Duration;

use berth_tests::cell::fetch;
use berth_tests::install::{berth, refused};
use berth_tests::{from_environment, wait};
use serde_json::Value;

/// The highest replica number.
const REPLICAS: u16 = 5;
const HOST: &str = "host-00000000000000000000000000000001";

struct Schedulers {
    /// Replica N serves its API at `port_base + N`. Its other listeners follow in steps of ten.
    port_base: u16,
    directory: tempfile::TempDir,
    running: Vec<(u16, Child)>,
    node: Option<Child>,
}

impl Schedulers {
    fn bootstrap(port_base: u16) -> Schedulers {
        let directory = tempfile::tempdir().expect("a directory");
        let mut schedulers = Schedulers { port_base, directory, running: Vec::new(), node: None };
        schedulers.berth(&["ca", "init", "--directory", &schedulers.path("pki")]);
        let founders: Vec<String> = (1..=3)
            .map(|replica| format!("{replica} = \"{}\"", schedulers.raft(replica)))
            .collect();
        let peers = format!("peers = {{ {} }}", founders.join(", "));
        for replica in 1..=3 {
            schedulers.start(replica, &peers);
        }
        schedulers
    }

    fn api(&self, replica: u16) -> String {
        format!("http://127.0.0.1:{}", self.port_base + replica)
    }

    fn raft(&self, replica: u16) -> String {
        format!("127.0.0.1:{}", self.port_base + 20 + replica)
    }

    fn nodes(&self, replica: u16) -> String {
        format!("127.0.0.1:{}", self.port_base + 30 + replica)
    }

    fn path(&self, name: &str) -> String {
        self.directory.path().join(name).to_str().expect("a text path").to_owned()
    }

    /// Starts a replica with an empty disk.
    fn start(&mut self, replica: u16, peers: &str) {
        let pki = self.path("pki");
        let id = replica.to_string();
        self.berth(&["ca", "issue", "--directory", &pki, "--role", "scheduler", "--id", &id]);
        let at = |tens: u16| format!("\"127.0.0.1:{}\"", self.port_base + tens * 10 + replica);
        let config = format!(
            "replica = {replica}\ndata = \"{}\"\n\
             [tls]\nca = \"{pki}/ca.pem\"\ncertificate = \"{pki}/scheduler-{replica}.pem\"\n\
             key = \"{pki}/scheduler-{replica}.key\"\n\
             [raft]\nlisten = {}\n{peers}\n[nodes]\nlisten = {}\n[api]\nlisten = {}\n\
             [docker]\nlisten = {}\n[[clusters]]\nname = \"default\"\n",
            self.path(&format!("data-{replica}")),
            at(2),
            at(3),
            at(0),
            at(1),
        );
        let file = self.path(&format!("scheduler-{replica}.toml"));
        std::fs::write(&file, config).expect("a configuration file");
        let child = self.spawn("scheduler", &file, &format!("{replica}.log"));
        self.running.push((replica, child));
    }

    fn spawn(&self, kind: &str, config: &str, log: &str) -> Child {
        let log = std::fs::File::create(self.path(log)).expect("a log file");
        Command::new(from_environment("BERTH_BIN"))
            .args([kind, "--config", config])
            .stdin(Stdio::null())
            .stdout(log.try_clone().expect("a second handle"))
            .stderr(log)
            .spawn()
            .expect("BERTH_BIN names the berth binary")
    }

    /// Writes the configuration of a node that lists only one scheduler, and returns the file's
    /// path.
    fn configure_node(&self, replica: u16) -> String {
        let pki = self.path("pki");
        self.berth(&["ca", "issue", "--directory", &pki, "--role", "node", "--id", HOST]);
        let folder = self.path("node");
        std::fs::create_dir_all(format!("{folder}/store")).expect("a directory for the node");
        let at = |tens: u16| format!("\"127.0.0.1:{}\"", self.port_base + tens * 10);
        let config = format!(
            "host_id = \"{HOST}\"\nhost_name = \"h1\"\ncluster = \"default\"\n\
             hypervisor = \"simulated\"\nstream_listen = {}\nmetrics_listen = {}\n\
             run_directory = \"{folder}/run\"\nstate_directory = \"{folder}/state\"\n\
             assets_directory = \"{folder}\"\nschedulers = {{ {replica} = \"{}\" }}\n\
             [tls]\nca = \"{pki}/ca.pem\"\ncertificate = \"{pki}/node-{HOST}.pem\"\n\
             key = \"{pki}/node-{HOST}.key\"\n\
             [[datastores]]\nname = \"h1\"\npath = \"{folder}/store\"\n",
            at(4),
            at(5),
            self.nodes(replica),
        );
        let file = self.path("node.toml");
        std::fs::write(&file, config).expect("a configuration file");
        file
    }

    fn start_node(&mut self, config: &str) {
        self.node = Some(self.spawn("node", config, "node.log"));
    }

    /// Kills the node with SIGKILL.
    fn kill_node(&mut self) {
        let mut node = self.node.take().expect("the node is running");
        node.kill().expect("the child process can be killed");
        node.wait().expect("the killed child process exits");
    }

    /// Waits until one of `replicas` has `count` node sessions.
    fn await_sessions(&self, replicas: &[u16], count: usize) {
        let line = format!("berth_scheduler_node_sessions {count}");
        wait::until(Duration::from_secs(60), &line, || {
            let has = |replica: &u16| {
                let metrics = fetch(&format!("{}/metrics", self.api(*replica))).unwrap_or_default();
                metrics.lines().any(|found| found == line)
            };
            let found = replicas.iter().any(has);
            found.then_some(()).ok_or_else(|| format!("{replicas:?} have not\n{}", self.logs()))
        });
    }

    /// Kills a replica with SIGKILL and deletes its data directory.
    fn lose(&mut self, replica: u16) {
        let position = self.running.iter().position(|(running, _)| *running == replica);
        let (_, mut child) = self.running.remove(position.expect("the replica is running"));
        child.kill().expect("the child process can be killed");
        child.wait().expect("the killed child process exits");
        std::fs::remove_dir_all(self.path(&format!("data-{replica}")))
            .expect("the replica's data directory");
    }

    /// Runs `berth`, asserts that it succeeds, and returns its output.
    fn berth(&self, arguments: &[&str]) -> String {
        let output = Command::new(from_environment("BERTH_BIN"))
            .args(arguments)
            .env(
                "BERTH_API",
                (1..=REPLICAS).map(|replica| self.api(replica)).collect::<Vec<_>>().join(","),
            )
            .stdin(Stdio::null())
            .output()
            .expect("BERTH_BIN names the berth binary");
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "berth {arguments:?}: {stderr}\n{}", self.logs());
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    fn ids(&self) -> Vec<u64> {
        self.replicas().into_iter().map(|(id, _)| id).collect()
    }

    fn replicas(&self) -> Vec<(u64, String)> {
        let listed = self.berth(&["replica", "list", "-o", "json"]);
        let listed: Value = serde_json::from_str(&listed).expect("JSON");
        let items = listed["items"].as_array().expect("replicas");
        let of = |item: &Value| {
            let role = item["role"].as_str().expect("a role").to_owned();
            (item["id"].as_u64().expect("a number"), role)
        };
        items.iter().map(of).collect()
    }

    fn await_ready(&self, replica: u16) {
        wait::until(Duration::from_secs(60), "the scheduler is ready", || {
            let ready = fetch(&format!("{}/readyz", self.api(replica)));
            ready.map(drop).map_err(|error| format!("{error}\n{}", self.logs()))
        });
    }

    fn logs(&self) -> String {
        let read = |replica: u16| {
            let path = self.path(&format!("{replica}.log"));
            let text = std::fs::read_to_string(path).unwrap_or_default();
            let last: Vec<&str> = text.lines().rev().take(8).collect();
            format!("replica {replica}, newest first:\n{}\n", last.join("\n"))
        };
        let node = std::fs::read_to_string(self.path("node.log")).unwrap_or_default();
        (1..=REPLICAS).map(read).collect::<String>() + &format!("node:\n{node}")
    }
}

impl Drop for Schedulers {
    fn drop(&mut self) {
        if self.node.is_some() {
            self.kill_node();
        }
        for (replica, child) in &mut self.running {
            if let Err(error) = child.kill().and_then(|()| child.wait().map(drop)) {
                eprintln!("replica {replica} could not be ended: {error}");
            }
        }
    }
}

#[test]
fn node_follows_scheduler_missing_from_its_configuration() {
    let mut schedulers = Schedulers::bootstrap(18500);
    (1..=3).for_each(|replica| schedulers.await_ready(replica));
    let config = schedulers.configure_node(3);
    schedulers.start_node(&config);
    schedulers.await_sessions(&[1, 2, 3], 1);
    // Remove the only scheduler that the node's configuration lists.
    schedulers.lose(3);
    schedulers.start(4, "");
    schedulers.berth(&["replica", "replace", "3", "4", &schedulers.raft(4)]);
    schedulers.await_ready(4);
    schedulers.berth(&["replica", "transfer", "4"]);
    schedulers.await_sessions(&[4], 1);

    schedulers.kill_node();
    schedulers.await_sessions(&[4], 0);
    schedulers.start_node(&config);
    schedulers.await_sessions(&[4], 1);
}

#[test]
fn scheduler_lost_with_disk_is_replaced_in_one_command() {
    let mut schedulers = Schedulers::bootstrap(18700);
    (1..=3).for_each(|replica| schedulers.await_ready(replica));
    schedulers.berth(&["endpoint", "create", "before", "--no-credential"]);
    schedulers.lose(3);
    schedulers.start(4, "");
    schedulers.berth(&["replica", "replace", "3", "4", &schedulers.raft(4)]);
    assert_eq!(schedulers.ids(), [1, 2, 4]);
    schedulers.await_ready(4);

    // The new replica is a voter, so the cell survives the loss of another replica.
    schedulers.berth(&["replica", "transfer", "4"]);
    assert!(schedulers.replicas().contains(&(4, "leader".to_owned())));
    schedulers.lose(1);
    schedulers.berth(&["endpoint", "create", "after", "--no-credential"]);
    let endpoints = schedulers.berth(&["get", "endpoints", "--api", &schedulers.api(4)]);
    assert!(endpoints.contains("before") && endpoints.contains("after"), "{endpoints}");

    // Replica 1 is dead but still a Raft member, so removing the live replica 2 would lose the
    // quorum and must be refused.
    refused(&berth(&["replica", "remove", "2", "--api", &schedulers.api(4)]), "without replica 2");

    // Replace the dead replica in two steps, `remove` and then `add`, and check that the cell
    // survives the loss of another replica.
    schedulers.berth(&["replica", "remove", "1"]);
    assert_eq!(schedulers.ids(), [2, 4]);
    schedulers.start(5, "");
    schedulers.berth(&["replica", "add", "5", &schedulers.raft(5)]);
    assert_eq!(schedulers.ids(), [2, 4, 5]);
    schedulers.await_ready(5);
    schedulers.berth(&["replica", "transfer", "5"]);
    schedulers.lose(2);
    schedulers.berth(&["endpoint", "create", "last", "--no-credential"]);
    let endpoints = schedulers.berth(&["get", "endpoints", "--api", &schedulers.api(5)]);
    assert!(endpoints.contains("before") && endpoints.contains("last"), "{endpoints}");
}
