//! A simulated user, which chooses actions, sends their requests to random replicas, and checks the
//! responses.

use std::collections::BTreeSet;
use std::process::Command;
use std::time::{Duration, Instant};

use berth_tests::docker::{finish_within, spawn};
use berth_tests::{from_environment, wait};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{Rng, SeedableRng};
use serde_json::Value;

use super::site::Site;
use super::tenant::Tenant;

/// A request that takes longer than this counts as hung.
const HANG_TIMEOUT: Duration = Duration::from_secs(150);
/// Number of polling intervals to sleep between actions, to leave CPU time for concurrent tests.
const PAUSES: u32 = 4;

/// An action that a simulated user chooses with a probability proportional to `weight`. `run`
/// returns whether the action's last request succeeded.
#[derive(Clone, Copy)]
pub struct Action {
    pub name: &'static str,
    pub weight: u32,
    pub run: fn(&mut User<'_>) -> bool,
}

pub const fn action(name: &'static str, weight: u32, run: fn(&mut User<'_>) -> bool) -> Action {
    Action { name, weight, run }
}

pub struct User<'a> {
    pub cell: &'a dyn Site,
    /// The tenant that this user acts for, or `None` for the cell's operator.
    pub tenant: Option<&'a Tenant>,
    /// The names of the actions that have succeeded.
    pub succeeded: BTreeSet<&'static str>,
    /// The hosts that this user has killed and not revived.
    pub dead_hosts: BTreeSet<&'static str>,
    rng: StdRng,
    replica: u16,
    pub replicas: u16,
}

#[derive(Debug)]
pub struct Response {
    /// The HTTP status, or 0 if the connection failed, as it does while a scheduler restarts.
    pub status: u16,
    pub body: Value,
}

impl Response {
    pub fn is_ok(&self) -> bool {
        (200..300).contains(&self.status)
    }

    pub fn ok(self) -> Result<Value, String> {
        if self.is_ok() { Ok(self.body) } else { Err(format!("{self:?}")) }
    }
}

impl<'a> User<'a> {
    pub fn new(cell: &'a dyn Site, tenant: Option<&'a Tenant>, seed: u64) -> Self {
        let replicas = cell.replicas();
        let (succeeded, dead_hosts) = Default::default();
        User {
            cell,
            tenant,
            succeeded,
            dead_hosts,
            rng: StdRng::seed_from_u64(seed),
            replica: 1,
            replicas,
        }
    }

    pub fn act_until(&mut self, actions: &[Action], end: Instant) {
        while wait::now() < end {
            self.replica = self.rng.random_range(1..=self.replicas);
            let action = actions.choose_weighted(&mut self.rng, |it| it.weight).expect("weights");
            if (action.run)(self) {
                self.succeeded.insert(action.name);
            }
            (0..PAUSES).for_each(|_| wait::pause());
        }
    }

    pub fn pick<T: Copy>(&mut self, from: &[T]) -> T {
        *from.choose(&mut self.rng).expect("something to pick")
    }

    pub fn percent(&mut self, percent: u32) -> bool {
        self.rng.random_ratio(percent, 100)
    }

    /// Sends a Docker API request. `request` is a method and a path. A null `body` is not sent.
    pub fn docker(&self, request: &str, body: Value) -> Response {
        self.send(&self.cell.urls(self.replica)[1], request, body)
    }

    pub fn v1(&self, request: &str, body: Value) -> Response {
        self.send(&format!("{}/v1", self.cell.urls(self.replica)[0]), request, body)
    }

    /// Returns the items of a `/v1` list route.
    pub fn list(&self, path: &str) -> Result<Vec<Value>, String> {
        let page = self.v1(&format!("GET {path}?limit=1000"), Value::Null).ok()?;
        page["items"].as_array().cloned().ok_or_else(|| format!("no items in {page}"))
    }

    /// Runs `berth`, and returns its output or its error.
    pub fn cli(&self, line: &str) -> Result<String, String> {
        let mut command = Command::new(from_environment("BERTH_BIN"));
        command.args(line.split_whitespace()).env("BERTH_API", &self.cell.urls(self.replica)[0]);
        command.envs(self.token().map(|it| ("BERTH_TOKEN", it)));
        command.envs(self.cell.login().map(|(ca, _)| ("BERTH_CA", ca)));
        let outcome = finish_within(spawn(command), &format!("berth {line}"), HANG_TIMEOUT);
        // Exit code 2 is a usage error, which would be a bug in this test.
        let is_expected_code = matches!(outcome.code, Some(0 | 1));
        assert!(
            is_expected_code && !outcome.stderr.contains("internal"),
            "berth {line}: {outcome:?}"
        );
        if outcome.code == Some(0) { Ok(outcome.stdout) } else { Err(outcome.stderr) }
    }

    fn token(&self) -> Option<&str> {
        self.tenant.map(|it| it.token.as_str()).or(self.cell.login().map(|(_, token)| token))
    }

    fn send(&self, base: &str, request: &str, body: Value) -> Response {
        let (method, path) = request.split_once(' ').expect("a method and a path");
        let mut curl = Command::new("curl");
        curl.args(["--silent", "--globoff", "--write-out", "\n%{http_code}", "--request", method]);
        curl.args(["--noproxy", "*"]).envs(self.cell.login().map(|(ca, _)| ("CURL_CA_BUNDLE", ca)));
        if let Some(token) = self.token() {
            curl.args(["--header", &format!("Authorization: Bearer {token}")]);
        }
        if !body.is_null() {
            curl.args(["--json", &body.to_string()]);
        }
        curl.arg(format!("{base}{path}"));
        let what = format!("{request} {body}");
        let output = finish_within(spawn(curl), &what, HANG_TIMEOUT).stdout;
        let (text, status) = output.rsplit_once('\n').expect("curl prints the status");
        assert_ne!(status, "500", "{what}: {text}");
        let body = serde_json::from_str(text).unwrap_or_else(|_| text.into());
        Response { status: status.parse().expect("a status"), body }
    }
}
