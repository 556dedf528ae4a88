//! Translates a scenario's hosts, services, rules and policy into their berth equivalents.
//!
//! Guarantees: each rule is translated separately, without inferring constraints from combinations
//! of rules. Does not: apply anything.

use super::host::{DATASTORE, Misbehaviour};
use super::scenario::{Affinity, PASS, Rule, RuleKind, Scenario, Service, Size};
use crate::{cell, synthetic};
use berth_model::availability::{
    AvailabilityPolicy, BalancingGoal, BalancingMode, FENCES_LABEL, FENCES_WEAK, ShutdownPolicy,
};
use berth_model::cluster::host::DatastoreFacts;
use berth_model::migration::MIGRATES_LABEL;
use berth_model::placement::rule::{HostSelector, Term};
use berth_model::{
    Bytes, ClusterPolicy, ContainerSpec, Demand, HostFacts, MilliCpus, Permille, Resources,
    RestartPolicy, RuleSpec, Scope, Selector, Strength,
};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};

/// The label by which placement rules select a service.
const SERVICE: &str = "service";
const DEFAULT_HOST: Resources = Resources { cpu: MilliCpus(24_000), memory: Bytes::gib(128) };
const DEFAULT_SERVICE: Resources = Resources { cpu: MilliCpus(1000), memory: Bytes::gib(1) };
const PREFERRED: Strength = Strength::Preferred { weight: 100 };

/// Returns a policy with enough overcommit for any one host to hold all services, up to the maximum
/// ratios, because the reference HA manager never refuses a service for its size.
pub fn cluster_policy(scenario: &Scenario) -> ClusterPolicy {
    let sizes = scenario.static_usage.values().map(|size| resources(*size, DEFAULT_SERVICE));
    let all = sizes.fold(Resources::default(), |sum, size| sum + size);
    let overcommit = |all: u64, own: u64, max: u32| {
        Permille(
            u32::try_from(all.saturating_mul(1000).div_ceil(own))
                .map_or(max, |overcommit| overcommit.min(max)),
        )
    };
    let mut policy = ClusterPolicy::default();
    for own in scenario.hosts.values().map(|host| resources(host.size, DEFAULT_HOST)) {
        policy.cpu_overcommit = policy.cpu_overcommit.max(overcommit(all.cpu.0, own.cpu.0, 16_000));
        policy.memory_overcommit =
            policy.memory_overcommit.max(overcommit(all.memory.0, own.memory.0, 4000));
    }
    policy
}

/// Returns the availability policy, with default timers and limits. `move_back` is set because the
/// reference HA manager always returns services to their original host after that host's
/// maintenance.
pub fn availability(scenario: &Scenario) -> AvailabilityPolicy {
    let mut policy = AvailabilityPolicy { move_back: true, ..AvailabilityPolicy::DEFAULT };
    let shutdown = scenario.setting("ha", "shutdown_policy").cloned();
    let shutdown = shutdown.and_then(|name| serde_json::from_value(name).ok());
    policy.shutdown = shutdown.unwrap_or(ShutdownPolicy::Conditional);
    let balancing = &mut policy.balancing;
    balancing.mode = if is_on(scenario, "ha-auto-rebalance") {
        BalancingMode::Automatic
    } else {
        BalancingMode::Off
    };
    if scenario.setting("crs", "ha").is_some_and(|mode| mode == "dynamic") {
        balancing.goal = BalancingGoal::Use;
    }
    // Map the reference HA manager's rebalancing threshold, a percentage, to berth's balancing
    // threshold of 1 to 5. The manager's default of 30 % maps to berth's default.
    if let Some(percent) =
        scenario.setting("crs", "ha-auto-rebalance-threshold").and_then(Value::as_f64)
    {
        balancing.threshold =
            1 + [60.0, 40.0, 25.0, 15.0].iter().map(|least| u8::from(percent < *least)).sum::<u8>();
    }
    if let Some(passes) =
        scenario.setting("crs", "ha-auto-rebalance-hold-duration").and_then(Value::as_u64)
    {
        balancing.hold_seconds = u32::try_from(passes.saturating_mul(PASS)).unwrap_or(u32::MAX);
    }
    policy
}

/// Returns whether the host is chosen again each time a service starts.
pub fn chooses_at_start(scenario: &Scenario) -> bool {
    is_on(scenario, "ha-rebalance-on-start")
}

fn is_on(scenario: &Scenario, name: &str) -> bool {
    scenario.setting("crs", name).is_some_and(|value| value == 1)
}

pub fn facts(name: &str, size: Size) -> HostFacts {
    let mut facts = cell::facts(name.to_owned(), resources(size, DEFAULT_HOST), Bytes::ZERO);
    let (capacity, class, labels) = (Bytes::gib(1 << 20), String::new(), BTreeMap::new());
    let shared =
        DatastoreFacts { name: "shared".to_owned(), capacity, free: capacity, class, labels };
    facts.datastores.insert(DATASTORE, shared);
    facts.labels.insert(FENCES_LABEL.to_owned(), FENCES_WEAK.to_owned());
    facts.labels.insert(MIGRATES_LABEL.to_owned(), "simulated".to_owned());
    facts
}

/// Returns the container spec of a service. Unless the service sets its own limits, a failed start
/// is retried once on the same host and once on another host, as in the reference HA manager.
pub fn spec(name: &str, service: &Service, size: Size) -> ContainerSpec {
    let Resources { cpu, memory } = resources(size, DEFAULT_SERVICE);
    let demand = Demand {
        cpu,
        memory,
        machine_memory: Some(memory),
        disk: Bytes::gib(8),
        ..Demand::default()
    };
    let labels = [
        (SERVICE, name.to_owned()),
        ("berth.ha", "exactly-one".to_owned()),
        ("berth.ha.move", if name.starts_with("ct-") { "cold" } else { "live" }.to_owned()),
        ("berth.ha.failback", (service.failback != Some(0)).to_string()),
        ("berth.ha.restarts", service.max_restart.unwrap_or(1).to_string()),
        ("berth.ha.relocations", service.max_relocate.unwrap_or(1).to_string()),
    ];
    let labels = labels.into_iter().map(|(label, value)| (label.to_owned(), value)).collect();
    ContainerSpec { labels, restart: RestartPolicy::Always, ..synthetic::spec(demand) }
}

/// Decodes the faults to inject from a service name of the form `fa-abcdef`, where each letter
/// after the dash is a digit. `b` starts and `c` migrations fail before one succeeds. A nonzero `f`
/// limits these failures to the host with that number. A nonzero `d` makes the service ignore stop
/// requests.
pub fn misbehaviour(name: &str) -> Misbehaviour {
    let number = name.strip_prefix("fa-").unwrap_or_default();
    let digit =
        |position| number.chars().nth(position).and_then(|digit| digit.to_digit(10)).unwrap_or(0);
    let only_on = Some(digit(5)).filter(|host| *host > 0).map(|host| format!("node{host}"));
    Misbehaviour::new([digit(1), digit(2)], digit(3) > 0, only_on)
}

/// Converts a size to resources. A value that is missing or zero ("no limit") is taken from
/// `default`.
pub fn resources(size: Size, default: Resources) -> Resources {
    let positive = |amount: Option<f64>| amount.filter(|amount| *amount > 0.0);
    Resources {
        cpu: positive(size.cpu)
            .map_or(default.cpu, |cpus| MilliCpus((cpus * 1000.0).ceil() as u64)),
        memory: positive(size.memory).map_or(default.memory, |bytes| Bytes(bytes.ceil() as u64)),
    }
}

/// Translates a placement rule of the reference HA manager. Each node priority becomes a preferred
/// rule "on a host of at least this priority", so a host with a lower priority violates more rules.
pub fn rules(rule: &Rule) -> Vec<RuleSpec> {
    let selector = Selector {
        terms: vec![Term::In(SERVICE.to_owned(), rule.services.iter().cloned().collect())],
    };
    let spec = |strength, kind| RuleSpec { selector: selector.clone(), each: None, strength, kind };
    let (scope, unless_same) = (Scope::Host, None);
    match &rule.kind {
        RuleKind::ResourceAffinity { affinity: Affinity::Positive } => {
            vec![spec(Strength::Required, berth_model::RuleKind::Together { scope })]
        }
        RuleKind::ResourceAffinity { affinity: Affinity::Negative } => {
            vec![spec(Strength::Required, berth_model::RuleKind::Apart { scope, unless_same })]
        }
        RuleKind::NodeAffinity { nodes, .. } => {
            let priorities: BTreeSet<u32> = nodes.values().copied().collect();
            let at_least = |(position, least): (usize, u32)| {
                let names = nodes.iter().filter(|(_, priority)| **priority >= least);
                let names = names.map(|(name, _)| name.clone()).collect();
                let within = HostSelector { names, ..HostSelector::default() };
                let strength = if position == 0 && rule.is_required() {
                    Strength::Required
                } else {
                    PREFERRED
                };
                spec(strength, berth_model::RuleKind::Hosts { within, not: false })
            };
            priorities.into_iter().enumerate().map(at_least).collect()
        }
    }
}
