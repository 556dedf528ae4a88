//! Deploys and observes the example stack with the stock Docker client.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use berth_tests::docker::{Docker, finish, spawn};
use berth_tests::wait;
use serde_json::Value;

use super::{PORT, TIMEOUT, words};

pub const SERVICE: &str = "demo_web";
pub const NETWORK: &str = "demo_front";

/// The host of each running task, by the task's ID.
pub type Tasks = BTreeMap<String, String>;

pub struct Stack {
    pub docker: Docker,
}

pub struct TasksOnFailure(Docker);

pub fn example() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../examples/stack")
}

impl Stack {
    /// Deploys the stack with these environment variables, and does not wait for its tasks.
    pub fn deploy(&self, variables: &[(&str, &str)]) {
        let line = "stack deploy -c stack.yaml --resolve-image never demo";
        let mut command = self.docker.command(&words(line));
        command.current_dir(example()).env("PORT", PORT.to_string()).env_remove("BROKEN");
        command.envs(variables.iter().copied());
        finish(spawn(command), line).expect_success(line);
    }

    /// Waits until exactly `count` tasks are ready and all others have stopped.
    pub fn await_replicas(&self, count: usize) -> Tasks {
        wait::until(TIMEOUT, &format!("{count} replicas run"), || {
            let tasks = self.running()?;
            if tasks.len() != count {
                return Err(format!("{tasks:?}"));
            }
            let containers = self.try_run("ps -q -f label=com.docker.swarm.service.id")?;
            if containers.lines().count() == count { Ok(tasks) } else { Err(containers) }
        })
    }

    pub fn await_update(&self, expected: &str) {
        wait::until(TIMEOUT, &format!("the update's state is {expected}"), || {
            let state = self.update_state()?;
            if state == expected { Ok(()) } else { Err(state) }
        });
    }

    /// Returns the state of the last update, which is empty before the first.
    pub fn update_state(&self) -> Result<String, String> {
        Ok(self.inspect()?["UpdateStatus"]["State"].as_str().unwrap_or_default().to_owned())
    }

    pub fn running(&self) -> Result<Tasks, String> {
        let format = "{{.ID}},{{.Node}},{{.CurrentState}}";
        let line = format!("service ps {SERVICE} -f desired-state=running --format {format}");
        let task = |row: &str| {
            let (id, rest) = row.split_once(',')?;
            let (host, state) = rest.split_once(',')?;
            state.starts_with("Running").then(|| (id.to_owned(), host.to_owned()))
        };
        Ok(self.try_run(&line)?.lines().filter_map(task).collect())
    }

    pub fn virtual_ip(&self) -> String {
        let network = self.ok(&format!("network inspect -f {{{{.Id}}}} {NETWORK}"));
        let service = self.inspect().expect("the service exists");
        let mut all = service["Endpoint"]["VirtualIPs"].as_array().into_iter().flatten();
        let own = all.find(|it| it["NetworkID"] == network.as_str());
        let address = own.and_then(|it| it["Addr"].as_str()?.split('/').next());
        address.unwrap_or_else(|| panic!("no virtual IP in {service}")).to_owned()
    }

    pub fn ok(&self, line: &str) -> String {
        self.docker.ok(&words(line))
    }

    /// Runs a command that may fail, for example during an election.
    pub fn try_run(&self, line: &str) -> Result<String, String> {
        let outcome = self.docker.run(&words(line));
        let is_ok = outcome.code == Some(0);
        if is_ok { Ok(outcome.stdout.trim().to_owned()) } else { Err(outcome.stderr) }
    }

    /// Returns a guard that prints the service's tasks if it is dropped by a panic.
    pub fn tasks_on_failure(&self) -> TasksOnFailure {
        TasksOnFailure(self.docker.clone())
    }

    fn inspect(&self) -> Result<Value, String> {
        let text = self.try_run(&format!("service inspect {SERVICE}"))?;
        let services: Value = serde_json::from_str(&text).map_err(|error| error.to_string())?;
        Ok(services[0].clone())
    }
}

impl Drop for TasksOnFailure {
    fn drop(&mut self) {
        if std::thread::panicking() {
            // `Docker::run` panics after its timeout, which would abort the test program here.
            let mut command = self.0.client("timeout");
            command.args(["20", "docker", "service", "ps", "--no-trunc", SERVICE]);
            if let Err(error) = command.stdout(std::io::stderr()).status() {
                eprintln!("docker service ps: {error}");
            }
        }
    }
}
