//! A private cell for one test: `berth up` with its own name, ports and state directory. The cell
//! is taken down when the test ends. The test fails if a process of the cell has panicked.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use serde_json::Value;

use crate::docker::Docker;
use crate::exposition::Targets;
use crate::templates::Templates;
use crate::{abandoned, claims, from_environment, is_long, wait};

/// Number of warning and error lines to print from each log when a test fails.
const LOG_LINES_SHOWN: usize = 8;

/// Default `berth up` arguments for tests without `--long`. Creating the normal eight spare VMs per
/// host costs a cell half a minute of CPU time, and most are never used.
const FEW_SPARES: [&str; 2] = ["--spares", "1"];

/// Arguments for `berth up` in a test that starts few containers. Without `--long`, they disable
/// spare VMs, because building the VM template for spares saves time only after about five
/// container starts.
pub fn few_starts() -> &'static [&'static str] {
    if is_long() { &[] } else { &["--spares", "0"] }
}

pub struct Cell {
    pub state: tempfile::TempDir,
    name: String,
    port_base: u16,
    arguments: Vec<String>,
    templates: Option<Templates>,
    up: Option<Child>,
    /// Holds the lock that shows other tests that this cell is in use.
    _mark: std::fs::File,
}

impl Cell {
    /// Brings up three schedulers and three hosts and waits until all are connected.
    ///
    /// `port_base` must differ between tests that may run at once.
    pub fn up(name: &str, port_base: u16) -> Cell {
        Cell::up_prepared(name, port_base, |_| ())
    }

    /// Like [`Cell::up`], with extra arguments for `berth up`.
    pub fn up_with(name: &str, port_base: u16, arguments: &[&str]) -> Cell {
        Cell::up_prepared_with(name, port_base, arguments, |_| ())
    }

    /// Like `up_with`, but with production defaults: the default number of spare VMs, and no shared
    /// templates.
    pub fn up_with_defaults(name: &str, port_base: u16, arguments: &[&str]) -> Cell {
        let arguments = arguments.iter().map(|argument| (*argument).to_owned()).collect();
        Cell::launch(name, port_base, arguments, None, |_| ())
    }

    /// Like [`Cell::up`], but first calls `prepare` to populate the cell's state directory.
    pub fn up_prepared(name: &str, port_base: u16, prepare: impl FnOnce(&Path)) -> Cell {
        Cell::begin(name, port_base, Vec::new(), prepare)
    }

    /// Brings up a cell with extra arguments for `berth up`, after `prepare` has populated its
    /// state directory.
    pub fn up_prepared_with(
        name: &str,
        port_base: u16,
        arguments: &[&str],
        prepare: impl FnOnce(&Path),
    ) -> Cell {
        let arguments = arguments.iter().map(|argument| (*argument).to_owned()).collect();
        Cell::begin(name, port_base, arguments, prepare)
    }

    fn begin(
        name: &str,
        port_base: u16,
        mut arguments: Vec<String>,
        prepare: impl FnOnce(&Path),
    ) -> Cell {
        let mut templates = None;
        if !is_long() && !arguments.iter().any(|argument| argument == "--spares") {
            arguments.extend(FEW_SPARES.map(str::to_owned));
            templates = Templates::shared(&arguments).filter(|_| !is_simulated(&arguments));
        }
        Cell::launch(name, port_base, arguments, templates, prepare)
    }

    fn launch(
        name: &str,
        port_base: u16,
        arguments: Vec<String>,
        templates: Option<Templates>,
        prepare: impl FnOnce(&Path),
    ) -> Cell {
        abandoned::take_down(&std::env::temp_dir());
        let state = tempfile::Builder::new().prefix("berth-").tempdir().expect("a state directory");
        prepare(state.path());
        let (name, mark) = (name.to_owned(), abandoned::mark(state.path()));
        let copies = templates.as_ref().map(|templates| templates.copy_into(state.path()));
        let mut cell = Cell { state, name, port_base, arguments, templates, up: None, _mark: mark };
        cell.start();
        // The first node to start deletes the templates that were made for other virtual hardware.
        cell.await_spares(copies.iter().flatten().filter(|copy| copy.exists()).count());
        cell
    }

    /// Waits until each node has created `count` spare VMs. A node starts containers from a
    /// template only after it has created a spare from that template.
    fn await_spares(&self, count: usize) {
        if count == 0 {
            return;
        }
        const SPARES_METRIC: &str = "berth_node_made_ahead_seconds_count{what=\"spare\"}";
        let targets = Targets::of(self);
        for node in &targets.nodes {
            wait::until(Duration::from_secs(180), "the node has prepared its spare VMs", || {
                let metrics = targets.fetch(node)?;
                let spares = metrics.lines().find_map(|line| line.strip_prefix(SPARES_METRIC));
                let spares = spares.and_then(|spares| spares.trim().parse::<usize>().ok());
                if spares >= Some(count) {
                    Ok(())
                } else {
                    Err(format!("{node}: {spares:?} spares"))
                }
            });
        }
    }

    /// Runs `berth up` on the cell's state directory. Also used to restart the cell after its
    /// processes were killed.
    pub fn start(&mut self) {
        let log = std::fs::File::create(self.state.path().join("up.out")).expect("a log file");
        let assets = (!is_simulated(&self.arguments)).then(|| from_environment("BERTH_ASSETS"));
        let child = Command::new(from_environment("BERTH_BIN"))
            .arg("up")
            .args(assets.map(|assets| format!("--assets={assets}")))
            .args(["--name", &self.name, "--port-base", &self.port_base.to_string()])
            .args(&self.arguments)
            .arg("--state")
            .arg(self.state.path())
            .stdin(Stdio::null())
            .stdout(log.try_clone().expect("a second handle"))
            .stderr(log)
            .spawn()
            .expect("BERTH_BIN names the berth binary");
        self.up = Some(child);
        wait::until(Duration::from_secs(180), "berth up is ready", || {
            let out = self.up_output();
            if let Some(child) = &mut self.up
                && let Some(status) = child.try_wait().map_err(|e| e.to_string())?
            {
                panic!("berth up ended with {status}:\n{out}");
            }
            if out.contains("DOCKER_HOST=") { Ok(()) } else { Err(out) }
        });
    }

    /// The output of `berth up` so far.
    pub fn up_output(&self) -> String {
        std::fs::read_to_string(self.state.path().join("up.out")).unwrap_or_default()
    }

    /// Kills `berth up` itself with SIGKILL, so that it cannot restart processes that the test
    /// stops.
    pub fn kill_up(&mut self) {
        if let Some(mut child) = self.up.take() {
            child.kill().expect("the child process can be killed");
            child.wait().expect("the killed child process exits");
        }
    }

    /// Replaces the state of the cell's only scheduler with a backup, and waits for the roll call. Calls
    /// `meanwhile` while no scheduler runs.
    pub fn restore<T>(&mut self, backup: &str, meanwhile: impl FnOnce(&Cell) -> T) -> T {
        self.kill_up();
        self.kill_scheduler(1);
        let result = meanwhile(self);
        let (data, raft) =
            (self.state.path().join("scheduler-1"), format!("127.0.0.1:{}", self.port_base + 21));
        std::fs::remove_dir_all(&data).expect("the replica's files");
        crate::command_line::ok(
            self,
            1,
            &["restore", backup, "--data", &data.to_string_lossy(), "--address", &raft],
        );
        self.start();
        wait::until(Duration::from_secs(60), "the roll call ends", || {
            let view = crate::command_line::json(self, 1, &["get", "cell"]);
            if view["roll_call"].is_null() { Ok(()) } else { Err(view.to_string()) }
        });
        result
    }

    /// The parsed `cell.json`, which lists the cell's processes, hosts and datastores.
    pub fn description(&self) -> Value {
        let path = self.state.path().join("cell.json");
        let text =
            std::fs::read_to_string(&path).unwrap_or_else(|e| panic!("{}: {e}", path.display()));
        serde_json::from_str(&text).expect("cell.json is JSON")
    }

    /// A Docker client for the given replica, counted from 1.
    pub fn docker(&self, replica: u16) -> Docker {
        let config = self.state.path().join("docker-config");
        std::fs::create_dir_all(&config).expect("a directory for the client's configuration");
        Docker { host: format!("tcp://127.0.0.1:{}", self.port_base + 10 + replica), config }
    }

    /// The base URL of the given replica's API. Replicas are counted from 1.
    pub fn api(&self, replica: u16) -> String {
        format!("http://127.0.0.1:{}", self.port_base + replica)
    }

    /// Waits for a leader and returns its replica number.
    pub fn leader(&self) -> u16 {
        wait::until(Duration::from_secs(30), "one replica is the leader", || {
            for replica in 1..=3 {
                let metrics = fetch(&format!("{}/metrics", self.api(replica)))?;
                if metrics.lines().any(|line| line == "berth_raft_role{role=\"leader\"} 1") {
                    return Ok(replica);
                }
            }
            Err("no replica says that it leads".to_owned())
        })
    }

    /// Kills one scheduler with SIGKILL. `berth up` restarts it.
    pub fn kill_scheduler(&self, replica: u16) {
        let pid = self.pids("scheduler", Some(replica))[0];
        kill(pid);
        wait::until(Duration::from_secs(10), "the killed scheduler has exited", || {
            if alive(pid) { Err(format!("pid {pid} is there")) } else { Ok(()) }
        });
    }

    /// Waits until the given replica is running again and knows the leader.
    pub fn await_scheduler(&self, replica: u16) {
        wait::until(Duration::from_secs(60), "the restarted scheduler is ready", || {
            fetch(&format!("{}/readyz", self.api(replica))).map(|_| ())
        });
    }

    /// Kills all of the cell's processes except hypervisors with SIGKILL. `berth up` must have
    /// exited first.
    pub fn kill_all_processes(&self) {
        self.kill_processes(&["scheduler", "node", "keeper", "switch"]);
    }

    /// Kills all processes of the given kinds with SIGKILL. `berth up` restarts them if it is
    /// running.
    pub fn kill_processes(&self, kinds: &[&str]) {
        for kind in kinds {
            for pid in self.pids(kind, None) {
                kill(pid);
                wait::until(Duration::from_secs(10), "the killed process has exited", || {
                    if alive(pid) { Err(format!("pid {pid} is there")) } else { Ok(()) }
                });
            }
        }
    }

    /// PIDs of the cell's processes of one kind, optionally limited to one replica or host number.
    pub fn pids(&self, kind: &str, number: Option<u16>) -> Vec<u32> {
        let description = self.description();
        let processes = description["processes"].as_array().expect("a list of processes");
        let pids: Vec<u32> = processes
            .iter()
            .filter(|p| p["kind"] == kind && number.is_none_or(|n| p["number"] == n))
            .map(|p| p["pid"].as_u64().expect("a started process has a pid"))
            .map(|pid| u32::try_from(pid).expect("a pid"))
            .collect();
        assert!(!pids.is_empty(), "no {kind} {number:?} in {description}");
        pids
    }

    /// PIDs of the hypervisors of running container VMs, read from the hosts' run directories.
    /// Spare VMs are excluded.
    pub fn hypervisors(&self) -> BTreeSet<u32> {
        self.hypervisor_pids(false)
    }

    /// Kills the hypervisor of every running container VM, which is a power cut for the guest.
    pub fn kill_hypervisors(&self) {
        self.hypervisors().into_iter().for_each(kill);
    }

    /// PIDs of the hypervisors of spare VMs.
    pub fn spare_hypervisors(&self) -> BTreeSet<u32> {
        self.hypervisor_pids(true)
    }

    fn hypervisor_pids(&self, spare: bool) -> BTreeSet<u32> {
        let description = self.description();
        let mut found = BTreeSet::new();
        for host in description["hosts"].as_array().expect("a list of hosts") {
            let run = PathBuf::from(host["run"].as_str().expect("a path"));
            let spares = run.join("spares");
            let all = hypervisors_below(&run).into_iter();
            found.extend(
                all.filter(|(file, _)| file.starts_with(&spares) == spare).map(|(_, pid)| pid),
            );
        }
        found
    }

    /// Total size in bytes of the container VMs' output logs, over all datastores.
    pub fn output_bytes(&self) -> u64 {
        let description = self.description();
        let mut bytes = 0;
        for datastore in description["datastores"].as_array().expect("a list of datastores") {
            let path = PathBuf::from(datastore["path"].as_str().expect("a path"));
            for file in files_below(&path.join("containers")) {
                let name = file.file_name().and_then(|n| n.to_str()).unwrap_or_default();
                if name.starts_with("log.") {
                    bytes += std::fs::metadata(&file).map_or(0, |m| m.len());
                }
            }
        }
        bytes
    }

    /// The path of the named datastore.
    pub fn datastore(&self, name: &str) -> PathBuf {
        let description = self.description();
        let datastores = description["datastores"].as_array().expect("a list of datastores");
        let datastore = datastores.iter().find(|datastore| datastore["name"] == name);
        let path = datastore.and_then(|datastore| datastore["path"].as_str());
        PathBuf::from(path.unwrap_or_else(|| panic!("no datastore {name} in {description}")))
    }

    /// The path of an image archive built by `cargo xtask images`.
    pub fn image_archive(name: &str) -> PathBuf {
        PathBuf::from(from_environment("BERTH_IMAGES")).join(format!("{name}.tar"))
    }

    /// The lines of the cell's logs that report a panic. A process survives a panic in a background
    /// task, so only the log shows it.
    fn panics(&self) -> Vec<String> {
        let logs = files_below(&self.state.path().join("log"));
        let bytes: Vec<u8> =
            logs.iter().filter_map(|log| std::fs::read(log).ok()).flatten().collect();
        let text = String::from_utf8_lossy(&bytes);
        text.lines().filter(|line| line.contains("panicked at")).map(str::to_owned).collect()
    }

    /// Prints the last warnings and errors of each log, because the logs are deleted with the state
    /// directory.
    fn print_warnings(&self) {
        let mut logs = files_below(&self.state.path().join("log"));
        logs.sort();
        for log in logs {
            let text = std::fs::read_to_string(&log).unwrap_or_default();
            let is_warning =
                |line: &&str| ["WARN", "ERROR", "panicked"].iter().any(|word| line.contains(word));
            let warnings: Vec<&str> = text.lines().filter(is_warning).collect();
            let name = log.file_name().unwrap_or_default().display();
            for line in &warnings[warnings.len().saturating_sub(LOG_LINES_SHOWN)..] {
                eprintln!("{name}: {line}");
            }
        }
    }
}

impl Drop for Cell {
    fn drop(&mut self) {
        let panics = self.panics();
        if std::thread::panicking() || claims::any_failed() || !panics.is_empty() {
            self.print_warnings();
        }
        if let Some(templates) = &self.templates {
            templates.collect_from(self.state.path());
        }
        // Do not use `from_environment`, which panics if the variable is unset, because this `drop`
        // may run during a panic.
        let berth = std::env::var("BERTH_BIN").unwrap_or_default();
        let down = Command::new(berth)
            .arg("down")
            .arg("--state")
            .arg(self.state.path())
            .stdin(Stdio::null())
            .output();
        if let Some(mut child) = self.up.take() {
            // `berth down` should have stopped `berth up`. If not, kill it, so that the test leaks
            // no process.
            if let Ok(None) = child.try_wait()
                && let Err(error) = child.kill()
            {
                eprintln!("berth up could not be ended: {error}");
            }
            if let Err(error) = child.wait() {
                eprintln!("berth up could not be waited for: {error}");
            }
        }
        match down {
            Ok(output) if output.status.success() => {}
            Ok(output) => eprintln!("berth down: {}", String::from_utf8_lossy(&output.stderr)),
            Err(error) => eprintln!("berth down: {error}"),
        }
        // Skip the check if the test is already panicking, because a second panic would abort the
        // test program.
        assert!(
            panics.is_empty() || std::thread::panicking(),
            "a process of the cell panicked: {panics:#?}"
        );
    }
}

/// Fetches `url` and returns the body, or an error if the response is not successful.
pub fn fetch(url: &str) -> Result<String, String> {
    let output = Command::new("curl")
        .args(["--silent", "--show-error", "--fail", "--max-time", "5", url])
        .output()
        .map_err(|e| format!("curl: {e}"))?;
    if output.status.success() {
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    } else {
        Err(String::from_utf8_lossy(&output.stderr).into_owned())
    }
}

fn is_simulated(arguments: &[String]) -> bool {
    arguments.iter().any(|argument| argument == "simulated")
}

fn kill(pid: u32) {
    let status = Command::new("kill").args(["-9", &pid.to_string()]).status();
    assert!(status.expect("`kill` is on PATH").success(), "kill -9 {pid}");
}

/// Whether a process has a thread that is not a zombie. Its ports and locks stay taken until the
/// last thread exits, which a write to a busy disk can delay.
pub fn alive(pid: u32) -> bool {
    let mut threads =
        std::fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    threads.any(|thread| {
        std::fs::read_to_string(thread.path().join("stat"))
            .is_ok_and(|stat| !stat.rsplit(") ").next().unwrap_or_default().starts_with('Z'))
    })
}

/// The PID file and PID of each running hypervisor under a host's run directory.
pub(crate) fn hypervisors_below(run: &Path) -> Vec<(PathBuf, u32)> {
    let files = files_below(run).into_iter().filter(|file| file.ends_with("hypervisor.pid"));
    let named = files.filter_map(|file| {
        let pid = std::fs::read_to_string(&file).ok()?.lines().nth(1)?.trim().parse().ok()?;
        Some((file, pid))
    });
    // A PID file can be stale, and the PID may have been reused, even by another cell's hypervisor.
    // So check that the process's stderr is a file in this host's run directory. This also excludes
    // zombies, which have no stderr.
    let logs_to_run_directory = |pid: u32| {
        std::fs::read_link(format!("/proc/{pid}/fd/2")).is_ok_and(|log| log.starts_with(run))
    };
    named.filter(|(_, pid)| logs_to_run_directory(*pid)).collect()
}

/// Lists all files below `folder` recursively. Entries that disappear during the scan are skipped.
pub fn files_below(folder: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(folder).into_iter().flatten().flatten() {
        let path = entry.path();
        if path.is_dir() {
            found.extend(files_below(&path));
        } else {
            found.push(path);
        }
    }
    found
}
