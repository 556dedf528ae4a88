//! The scenario file format, described in `scenarios/README.md`.
//!
//! Guarantees: an unknown command is a parse error and is never skipped. Does not: map scenarios to
//! cell commands; `translate` and `operator` do.

use super::expectation::Expectation;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::Value;
use std::collections::BTreeMap;

const FIRST_ROUND: u64 = 20;
const ROUND: u64 = 100;
/// Duration of one iteration of the reference HA manager's control loop, in seconds.
pub const PASS: u64 = 20;
const MIB: f64 = 1_048_576.0;

#[derive(Clone, Debug, Deserialize)]
pub struct Scenario {
    pub name: String,
    pub hosts: BTreeMap<String, Host>,
    #[serde(default)]
    pub services: BTreeMap<String, Service>,
    #[serde(default)]
    pub static_usage: BTreeMap<String, Size>,
    #[serde(default)]
    pub measured_usage: BTreeMap<String, Size>,
    /// The reference HA manager's settings, by section and name.
    #[serde(default)]
    pub policy: BTreeMap<String, BTreeMap<String, Value>>,
    #[serde(default)]
    pub rules: Vec<Rule>,
    pub rounds: Vec<Vec<Order>>,
    /// The recorded behaviour of the reference HA manager. Empty if the scenario has `expect`
    /// instead.
    #[serde(default)]
    pub peer: Peer,
    #[serde(default)]
    pub expect: Option<Expectation>,
}

#[derive(Clone, Debug, Deserialize)]
pub struct Host {
    #[serde(default)]
    pub power: Switch,
    #[serde(default)]
    pub network: Switch,
    #[serde(flatten)]
    pub size: Size,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Switch {
    #[default]
    On,
    Off,
}

/// CPU count and memory in bytes, each optional.
#[derive(Clone, Copy, Debug, Default, PartialEq, Deserialize)]
pub struct Size {
    #[serde(alias = "cpus", alias = "maxcpu")]
    pub cpu: Option<f64>,
    #[serde(alias = "mem", alias = "maxmem")]
    pub memory: Option<f64>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
pub struct Service {
    pub node: String,
    #[serde(default)]
    pub state: State,
    #[serde(default, deserialize_with = "count")]
    pub failback: Option<u32>,
    #[serde(default, deserialize_with = "count")]
    pub max_restart: Option<u32>,
    #[serde(default, deserialize_with = "count")]
    pub max_relocate: Option<u32>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum State {
    #[serde(alias = "enabled")]
    Started,
    #[default]
    #[serde(alias = "disabled")]
    Stopped,
    /// The service keeps its current state and is not managed by HA.
    Ignored,
}

#[derive(Clone, Debug, Deserialize)]
pub struct Rule {
    pub name: String,
    pub services: Vec<String>,
    #[serde(default)]
    disable: u8,
    #[serde(flatten)]
    pub kind: RuleKind,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(tag = "kind", rename_all = "kebab-case")]
pub enum RuleKind {
    NodeAffinity {
        /// Node names with their priorities. A higher priority is preferred.
        nodes: BTreeMap<String, u32>,
        #[serde(default)]
        strict: u8,
    },
    ResourceAffinity {
        affinity: Affinity,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Affinity {
    Positive,
    Negative,
}

/// The recorded behaviour of the reference HA manager (the "peer") in this scenario.
#[derive(Clone, Debug, Default, Deserialize)]
pub struct Peer {
    pub events: Vec<Event>,
    pub final_node: BTreeMap<String, String>,
    pub final_state: BTreeMap<String, String>,
    pub moves: usize,
}

/// A scenario event, serialized as `[second, what, names…]`. For a `fenced` event, `names` holds
/// the host. For any other event, it holds a service followed by the hosts involved.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    pub second: u64,
    pub what: String,
    pub names: Vec<String>,
}

/// One scenario command. A round is a list of commands that run at the same time.
#[derive(Clone, Debug, PartialEq, Deserialize)]
#[serde(try_from = "String")]
pub enum Order {
    Delay(u64),
    Host(String, HostOrder),
    Service(String, ServiceOrder),
    Arm(bool),
    /// The reference HA manager's master daemon stops or starts on a host. This is simulated as a
    /// leader election.
    Election,
    /// A command with no equivalent in berth. The string gives the reason.
    Foreign(String),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HostOrder {
    Power(bool),
    Network(bool),
    Datastore(bool),
    ShutDown { reboot: bool },
    Maintenance(bool),
    RestartNode,
}

#[derive(Clone, Debug, PartialEq)]
pub enum ServiceOrder {
    Add { service: Service, runs: bool },
    Become(State),
    Stop { grace_seconds: u32 },
    Move { to: String, cold: bool },
    Resize(Size),
    Use(Size),
}

/// Maps each running service to its host.
pub type Layout = BTreeMap<String, String>;

impl Scenario {
    /// Returns each round of commands with its start time in seconds, on the reference HA manager's
    /// clock. The seconds of a `Delay` command count from the start of the manager's control loop
    /// iteration that executes the command.
    pub fn timetable(&self) -> Vec<(u64, &[Order])> {
        let mut second = FIRST_ROUND;
        let mut rounds = Vec::new();
        for round in &self.rounds {
            rounds.push((second, round.as_slice()));
            let delay =
                |order: &Order| if let Order::Delay(seconds) = order { *seconds } else { 0 };
            second += ROUND + round.iter().map(delay).max().unwrap_or(0).saturating_sub(PASS);
        }
        rounds
    }

    pub fn setting(&self, section: &str, name: &str) -> Option<&Value> {
        self.policy.get(section)?.get(name)
    }

    pub fn enabled_rules(&self) -> impl Iterator<Item = &Rule> {
        self.rules.iter().filter(|rule| rule.disable == 0)
    }
}

impl Rule {
    /// Returns whether the hosts on which the rule's services run in `layout` satisfy the rule.
    /// Node priorities are ignored.
    pub fn holds(&self, layout: &Layout) -> bool {
        let hosts: Vec<&String> =
            self.services.iter().filter_map(|name| layout.get(name)).collect();
        let mut pairs =
            hosts.iter().enumerate().flat_map(|(n, a)| hosts[..n].iter().map(move |b| a == b));
        match &self.kind {
            RuleKind::NodeAffinity { nodes, .. } => {
                hosts.iter().all(|host| nodes.contains_key(*host))
            }
            RuleKind::ResourceAffinity { affinity } => {
                pairs.all(|same| same == (*affinity == Affinity::Positive))
            }
        }
    }

    pub fn is_required(&self) -> bool {
        !matches!(self.kind, RuleKind::NodeAffinity { strict: 0, .. })
    }

    pub fn keeps_together(&self) -> bool {
        matches!(self.kind, RuleKind::ResourceAffinity { affinity: Affinity::Positive })
    }
}

impl Size {
    /// Returns this size, with an unset CPU count or memory size taken from `before`.
    pub fn or(self, before: Size) -> Size {
        Size { cpu: self.cpu.or(before.cpu), memory: self.memory.or(before.memory) }
    }
}

impl Event {
    pub fn has_subject(&self, name: &str) -> bool {
        self.names.first().is_some_and(|first| first == name)
    }

    pub fn is_move(&self) -> bool {
        self.what == "migrate" || self.what == "relocate"
    }

    /// Returns the host if this is a `started` event.
    pub fn started_on(&self) -> Option<&String> {
        self.names.get(1).filter(|_| self.what == "started")
    }
}

impl Serialize for Event {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let words =
            std::iter::once(&self.what).chain(&self.names).map(|word| Value::from(word.as_str()));
        serializer.collect_seq(std::iter::once(Value::from(self.second)).chain(words))
    }
}

impl<'de> Deserialize<'de> for Event {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Event, D::Error> {
        let read = |parts: &[Value]| {
            let [second, what, names @ ..] = parts else { return None };
            let names =
                names.iter().map(|name| name.as_str().map(str::to_owned)).collect::<Option<_>>()?;
            Some(Event { second: second.as_u64()?, what: what.as_str()?.to_owned(), names })
        };
        let parts = Vec::<Value>::deserialize(deserializer)?;
        read(&parts)
            .ok_or_else(|| serde::de::Error::custom("an event must be [second, what, names…]"))
    }
}

impl TryFrom<String> for Order {
    type Error = String;

    fn try_from(text: String) -> Result<Order, String> {
        order(&text).ok_or_else(|| format!("`{text}` is not a scenario command"))
    }
}

/// Deserializes an optional count from a number or a quoted number.
fn count<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<u32>, D::Error> {
    let text = Value::deserialize(deserializer)?.to_string();
    text.trim_matches('"').parse().map(Some).map_err(serde::de::Error::custom)
}

fn order(text: &str) -> Option<Order> {
    let words: Vec<&str> = text.split_whitespace().collect();
    let of_host = |host: &str, order| Order::Host(host.to_owned(), order);
    let unsupported = |why: &str| Order::Foreign(format!("`{text}` {why}"));
    Some(match words[..] {
        ["delay", seconds] => Order::Delay(seconds.parse::<u16>().ok()?.into()),
        ["power", host, to @ ("on" | "off")] => of_host(host, HostOrder::Power(to == "on")),
        ["network", host, to @ ("on" | "off")] => of_host(host, HostOrder::Network(to == "on")),
        ["cfs", host, "rw", to @ ("work" | "fail")] => {
            of_host(host, HostOrder::Datastore(to == "work"))
        }
        ["cfs", _, "update", _] => {
            unsupported("changes the peer's per-host copy of its settings; nodes have no such copy")
        }
        [how @ ("reboot" | "shutdown"), host] => {
            of_host(host, HostOrder::ShutDown { reboot: how == "reboot" })
        }
        ["restart-lrm", host] => of_host(host, HostOrder::RestartNode),
        ["crm", host, "enable-node-maintenance"] => of_host(host, HostOrder::Maintenance(true)),
        ["crm", host, "disable-node-maintenance"] => of_host(host, HostOrder::Maintenance(false)),
        ["crm", _, "stop" | "start"] => Order::Election,
        ["crm", _, "disarm-ha", ..] => Order::Arm(false),
        ["crm", _, "arm-ha"] => Order::Arm(true),
        ["skip-round", ..] => unsupported(
            "skips rounds of the peer's daemons; the leader and nodes do not work in rounds",
        ),
        ["service", _, "lock" | "unlock", ..] => unsupported(
            "uses the peer's lock on a guest's settings; a container VM has no such lock",
        ),
        ["service", name, ref rest @ ..] => Order::Service(name.to_owned(), service_order(rest)?),
        _ => return None,
    })
}

fn service_order(words: &[&str]) -> Option<ServiceOrder> {
    let state = |word: &str| serde_json::from_value(Value::from(word)).ok();
    Some(match *words {
        ["add", node, ref rest @ ..] => {
            let state = state(rest.first().unwrap_or(&"started"))?;
            let service = Service { node: node.to_owned(), state, ..Service::default() };
            ServiceOrder::Add { service, runs: rest.get(1) == Some(&"1") }
        }
        // In the reference HA manager, `delete` only ends HA management of the service, which keeps
        // its current state.
        ["delete"] => ServiceOrder::Become(State::Ignored),
        ["stop", seconds] => ServiceOrder::Stop { grace_seconds: seconds.parse().ok()? },
        ["migrate" | "manual-migrate", to] => ServiceOrder::Move { to: to.to_owned(), cold: false },
        ["relocate", to] => ServiceOrder::Move { to: to.to_owned(), cold: true },
        ["set-static-stats", ref pairs @ ..] => ServiceOrder::Resize(size(pairs)?),
        ["set-dynamic-stats", ref pairs @ ..] => ServiceOrder::Use(size(pairs)?),
        [word] => ServiceOrder::Become(state(word)?),
        _ => return None,
    })
}

/// Parses the size arguments of a command. Memory is given in MiB.
fn size(words: &[&str]) -> Option<Size> {
    words.chunks(2).try_fold(Size::default(), |size, pair| match *pair {
        ["cpu" | "maxcpu", cpus] => Some(Size { cpu: Some(cpus.parse().ok()?), ..size }),
        ["mem" | "maxmem", mib] => {
            Some(Size { memory: Some(mib.parse::<f64>().ok()? * MIB), ..size })
        }
        _ => None,
    })
}
