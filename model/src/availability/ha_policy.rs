//! The HA policy of a container VM, parsed from its labels: the response to a failure of the VM or
//! of its host.
//!
//! | label | values |
//! |---|---|
//! | `berth.ha` | `exactly-one`, `at-least-one`, `off` |
//! | `berth.ha.delta` | `expendable`, `kept` |
//! | `berth.ha.isolation` | `leave`, `shut-down`, `power-off` |
//! | `berth.ha.after` | list of containers, each with optional `:started`, `:healthy` or `:30s` |
//! | `berth.ha.unhealthy` | `restart`, `leave` |
//! | `berth.ha.restarts`, `berth.ha.relocations` | 0 to 100 |
//! | `berth.ha.move` | `live`, `cold`, `never` |
//! | `berth.ha.failback` | `true`, `false` |

use super::IsolationResponse;
use crate::container::ContainerSpec;
use crate::notation;
use crate::rejection::Rejection;
use serde::{Deserialize, Serialize};
use std::ops::Bound;
use std::time::Duration;

const LABEL: &str = "berth.ha";
const DEPENDENCIES_MAX: usize = 16;
const DELAY_SECONDS_MAX: u32 = 300;
const TRIES_MAX: u32 = 100;

/// The high availability (HA) policy of one container VM, parsed from its `berth.ha` labels.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HaPolicy {
    /// The HA guarantee: whether a failover must leave exactly one running instance of the
    /// container, or at least one.
    pub promise: Promise,
    /// Whether the VM fails over. An auto-removed container does not: it ends when its host fails.
    pub fails_over: bool,
    /// Whether a delta disk that is lost with its host may be replaced by an empty disk.
    pub delta_is_expendable: bool,
    /// The action to take if the VM's host is isolated. `None` uses the cluster's policy.
    pub isolation: Option<IsolationResponse>,
    /// Containers that must restart before this one, if the failure affected them too.
    pub after: Vec<Dependency>,
    pub restarts_unhealthy: bool,
    /// Number of times that the restart policy restarts the container on the same host before it
    /// tries another host. `None` means 0. If both this field and `relocations` are `None`, the
    /// scheduler chooses a host for each restart.
    pub restarts: Option<u32>,
    /// Number of other hosts on which the restart policy tries to restart the container before
    /// leaving it stopped. `None` means no limit.
    pub relocations: Option<u32>,
    pub mobility: Mobility,
    /// Whether the VM migrates back to a host that its placement rules prefer, once that host is
    /// available again.
    pub fails_back: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Promise {
    /// Fail over only with proof that the old run has stopped.
    ExactlyOne,
    /// Fail over even without proof that the old run has stopped.
    AtLeastOne,
}

/// How a container VM leaves a drained or overloaded host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mobility {
    /// By live migration.
    Live,
    /// By cold migration: a stop, then a start on another host.
    Cold,
    /// The VM moves only when an operator explicitly requests it.
    Never,
}

/// Another container of the same endpoint that must be ready first (`berth.ha.after`).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Dependency {
    pub name: String,
    pub readiness: Readiness,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Readiness {
    /// The dependency is ready this many seconds after its process has started.
    Started { seconds: u32 },
    /// Ready once the container's health check passes. Without a health check, this acts like
    /// `Started`.
    Healthy,
}

impl HaPolicy {
    /// Returns the container's HA policy, or the defaults if a `berth.ha` label is invalid. A
    /// container can have invalid labels if it was created by a berth release that did not
    /// interpret them.
    pub fn of(spec: &ContainerSpec) -> HaPolicy {
        HaPolicy::read(spec).unwrap_or_else(|_| HaPolicy::with_defaults(default_guarantee(spec)))
    }

    /// Parses the policy from the labels. Fails on the first unknown label or invalid value.
    pub fn read(spec: &ContainerSpec) -> Result<HaPolicy, Rejection> {
        let promise = match (spec.labels.get(LABEL).map(String::as_str), default_guarantee(spec)) {
            (Some("exactly-one"), _) => Promise::ExactlyOne,
            (Some(value @ "at-least-one"), Promise::ExactlyOne) => {
                let rule =
                    "use exactly-one or off, because the container has a volume or its own address";
                return Err(invalid(LABEL, value, rule));
            }
            (Some("at-least-one" | "off") | None, default) => default,
            (Some(value), _) => {
                return Err(invalid(LABEL, value, "exactly-one, at-least-one or off"));
            }
        };
        let mut policy = HaPolicy::with_defaults(promise);
        policy.fails_over = spec.labels.get(LABEL).is_none_or(|value| value != "off");
        let from = (Bound::Excluded(LABEL), Bound::Unbounded);
        let labels = spec.labels.range::<str, _>(from);
        for (label, value) in labels.take_while(|(label, _)| label.starts_with(LABEL)) {
            if let Some(name) = label[LABEL.len()..].strip_prefix('.') {
                policy.apply_label(name, value).map_err(|rule| invalid(label, value, rule))?;
            }
        }
        Ok(policy)
    }

    /// Whether `berth.ha.after` has a delay that is not written in whole seconds. Before feature
    /// level 4, replicas and nodes parse only whole seconds, such as `30s`.
    pub fn has_delay_in_other_units(spec: &ContainerSpec) -> bool {
        let is_old = |condition: &str| {
            matches!(condition, "started" | "healthy")
                || condition.strip_suffix('s').is_some_and(|number| number.parse::<u32>().is_ok())
        };
        let items = spec.labels.get("berth.ha.after").into_iter().flat_map(|text| text.split(','));
        !items.filter_map(|item| item.trim().split_once(':')).all(|(_, it)| is_old(it))
    }

    fn with_defaults(promise: Promise) -> HaPolicy {
        HaPolicy {
            promise,
            fails_over: true,
            delta_is_expendable: promise == Promise::AtLeastOne,
            isolation: None,
            after: Vec::new(),
            restarts_unhealthy: false,
            restarts: None,
            relocations: None,
            mobility: Mobility::Live,
            fails_back: true,
        }
    }

    /// Applies one `berth.ha.*` label. The error describes the accepted values.
    fn apply_label(&mut self, name: &str, value: &str) -> Result<(), &'static str> {
        let tries = || value.parse().ok().filter(|tries| *tries <= TRIES_MAX).ok_or("0 to 100");
        match (name, value) {
            ("delta", "expendable" | "kept") => self.delta_is_expendable = value == "expendable",
            ("delta", _) => return Err("expendable or kept"),
            ("isolation", "leave") => self.isolation = Some(IsolationResponse::Leave),
            ("isolation", "shut-down") => self.isolation = Some(IsolationResponse::ShutDown),
            ("isolation", "power-off") => self.isolation = Some(IsolationResponse::PowerOff),
            ("isolation", _) => return Err("leave, shut-down or power-off"),
            ("after", _) => {
                self.after = dependencies(value).ok_or(
                    "up to 16 comma-separated names, each optionally followed by :started, \
                     :healthy or a delay from :1s to :5m",
                )?;
            }
            ("unhealthy", "restart" | "leave") => self.restarts_unhealthy = value == "restart",
            ("unhealthy", _) => return Err("restart or leave"),
            ("restarts", _) => self.restarts = Some(tries()?),
            ("relocations", _) => self.relocations = Some(tries()?),
            ("move", "live") => self.mobility = Mobility::Live,
            ("move", "cold") => self.mobility = Mobility::Cold,
            ("move", "never") => self.mobility = Mobility::Never,
            ("move", _) => return Err("live, cold or never"),
            ("failback", "true" | "false") => self.fails_back = value == "true",
            ("failback", _) => return Err("true or false"),
            _ => {
                return Err("there is no such label; the labels under berth.ha are after, delta, \
                            failback, isolation, move, relocations, restarts and unhealthy");
            }
        }
        Ok(())
    }
}

/// Returns the HA guarantee for a container whose labels set none. It is exactly-one if the
/// container has a volume or an address that others rely on, because a second instance would then
/// do harm. Otherwise it is at-least-one.
fn default_guarantee(spec: &ContainerSpec) -> Promise {
    let has_address = spec.network.attachments().is_some_and(|attachments| {
        !attachments.uplinks.is_empty() || attachments.nics.iter().any(|nic| nic.fixed)
    });
    if has_address || spec.all_volumes().next().is_some() {
        Promise::ExactlyOne
    } else {
        Promise::AtLeastOne
    }
}

fn dependencies(text: &str) -> Option<Vec<Dependency>> {
    let read = |text: &str| {
        let (name, condition) = text.trim().split_once(':').unwrap_or((text.trim(), "started"));
        let readiness = match condition {
            "started" => Readiness::Started { seconds: 0 },
            "healthy" => Readiness::Healthy,
            delay => {
                let delay = notation::duration(delay, Duration::from_secs(1))?;
                let seconds =
                    u32::try_from(delay.as_secs()).ok().filter(|_| delay.subsec_nanos() == 0)?;
                (seconds <= DELAY_SECONDS_MAX).then_some(Readiness::Started { seconds })?
            }
        };
        (!name.is_empty()).then(|| Dependency { name: name.to_owned(), readiness })
    };
    let all: Vec<Dependency> = text.split(',').map(read).collect::<Option<_>>()?;
    (all.len() <= DEPENDENCIES_MAX).then_some(all)
}

fn invalid(label: &str, value: &str, rule: &str) -> Rejection {
    let what = format!("value of the label {label}");
    Rejection::Invalid { what, value: value.to_owned(), rule: rule.to_owned() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dependencies_parse_names_and_readiness_conditions() {
        let read = dependencies("db:healthy, cache,queue:30s").unwrap();
        let read: Vec<_> = read.iter().map(|one| (one.name.as_str(), one.readiness)).collect();
        let started = |seconds| Readiness::Started { seconds };
        assert_eq!(
            read,
            [("db", Readiness::Healthy), ("cache", started(0)), ("queue", started(30))]
        );
        assert_eq!(dependencies("a:1m30s,b:90"), dependencies("a:90s,b:90s"));
        for invalid_text in
            ["", "db:", ":healthy", "db:301s", "db:6m", "db:1.5s", "db:-1s", "db:soon", "a,,b"]
        {
            assert_eq!(dependencies(invalid_text), None, "{invalid_text}");
        }
    }
}
