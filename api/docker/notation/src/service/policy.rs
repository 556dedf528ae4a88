//! The replica count of a service, its update and restart policies, and berth's labels on it.

use super::request::{Mode, RestartPolicy, UpdateConfig};
use crate::{Invalid, time};
use berth_model::Permille;
use berth_model::service::{
    DEADLINE_LABEL, FailureAction, RestartCondition, ServiceSpec, TaskRestart, UpdateOrder,
    UpdatePolicy,
};
use std::collections::BTreeMap;

/// Label of a service, with the number of replicas that planned moves and updates must leave ready.
pub const MIN_READY_LABEL: &str = "berth.min-ready";
/// Label of a service, with the time between the withdrawal of a task and its stop signal.
pub const DRAIN_LABEL: &str = "berth.drain";

type Labels = BTreeMap<String, String>;

pub fn replicas(mode: &Mode) -> Result<u32, Invalid> {
    let (replicas, max) = (mode.replicated.replicas, ServiceSpec::REPLICAS_MAX);
    u32::try_from(replicas).ok().filter(|replicas| *replicas <= max).ok_or_else(|| {
        Invalid::bad(format!("a service has at most {max} replicas, not {replicas}"))
    })
}

pub fn min_ready(labels: &Labels) -> Result<Option<u32>, Invalid> {
    let Some(text) = labels.get(MIN_READY_LABEL) else { return Ok(None) };
    text.parse().map(Some).map_err(|_| {
        Invalid::bad(format!("invalid {MIN_READY_LABEL}: {text:?}; write a number of replicas"))
    })
}

pub fn drain_ms(labels: &Labels) -> Result<u64, Invalid> {
    let Some(text) = labels.get(DRAIN_LABEL) else { return Ok(ServiceSpec::DRAIN_MS) };
    let ns = if text == "0" { Some(0) } else { time::duration_ns(text) };
    ns.map(|ns| ns / 1_000_000).filter(|ms| *ms <= ServiceSpec::DRAIN_MS_MAX).ok_or_else(|| {
        Invalid::bad(format!(
            "invalid {DRAIN_LABEL}: {text:?}; write a duration of up to {}s, such as 30s",
            ServiceSpec::DRAIN_MS_MAX / 1000
        ))
    })
}

pub fn warn_of_labels(labels: &Labels, warnings: &mut Vec<String>) {
    for label in labels.keys().filter(|label| label.starts_with("berth.")) {
        if ![MIN_READY_LABEL, DRAIN_LABEL, DEADLINE_LABEL].contains(&label.as_str()) {
            warnings.push(format!(
                "label {label:?} has no effect on a service, which reads {MIN_READY_LABEL}, \
                 {DRAIN_LABEL} and {DEADLINE_LABEL}; set a label of its tasks with --container-label"
            ));
        }
    }
}

/// Converts `UpdateConfig` or `RollbackConfig`, as `field` says.
pub fn update(field: &str, config: Option<&UpdateConfig>) -> Result<UpdatePolicy, Invalid> {
    let default = UpdatePolicy::default();
    let Some(config) = config else { return Ok(default) };
    let invalid = |member: &str, value: &str, allowed: &str| {
        Invalid::bad(format!("invalid {field}.{member}: {value:?}; use {allowed}"))
    };
    let on_failure = match config.failure_action.as_str() {
        "pause" => FailureAction::Pause,
        "continue" => FailureAction::Continue,
        "rollback" => FailureAction::RollBack,
        other => return Err(invalid("FailureAction", other, "pause, continue or rollback")),
    };
    let order = match config.order.as_str() {
        "stop-first" => UpdateOrder::StopFirst,
        "start-first" => UpdateOrder::StartFirst,
        other => return Err(invalid("Order", other, "stop-first or start-first")),
    };
    let ratio = config.max_failure_ratio;
    if !(0.0..=1.0).contains(&ratio) {
        return Err(invalid("MaxFailureRatio", &ratio.to_string(), "a number from 0 to 1"));
    }
    // As in Docker Engine, a monitor time of 0 selects the default.
    let monitor = config.monitor.filter(|ns| *ns != 0);
    Ok(UpdatePolicy {
        parallelism: u32::try_from(config.parallelism).unwrap_or(u32::MAX),
        delay_ms: millis(field, "Delay", config.delay)?.unwrap_or(default.delay_ms),
        monitor_ms: millis(field, "Monitor", monitor)?.unwrap_or(default.monitor_ms),
        max_failure_ratio: Permille((ratio * 1000.0).round() as u32),
        on_failure,
        order,
    })
}

pub fn restart(policy: Option<&RestartPolicy>) -> Result<TaskRestart, Invalid> {
    const FIELD: &str = "RestartPolicy";
    let default = TaskRestart::default();
    let Some(policy) = policy else { return Ok(default) };
    let condition = match policy.condition.as_str() {
        "" | "any" => RestartCondition::Always,
        "on-failure" => RestartCondition::OnFailure,
        "none" => RestartCondition::Never,
        other => {
            return Err(Invalid::bad(format!(
                "invalid {FIELD}.Condition: {other:?}; use none, on-failure or any"
            )));
        }
    };
    let max_attempts = policy.max_attempts.filter(|max| *max > 0);
    Ok(TaskRestart {
        condition,
        delay_ms: millis(FIELD, "Delay", policy.delay)?.unwrap_or(default.delay_ms),
        max_attempts: max_attempts.map(|max| u32::try_from(max).unwrap_or(u32::MAX)),
        window_ms: millis(FIELD, "Window", policy.window.filter(|ns| *ns != 0))?,
    })
}

fn millis(field: &str, member: &str, ns: Option<i64>) -> Result<Option<u64>, Invalid> {
    let Some(ns) = ns else { return Ok(None) };
    let ns = u64::try_from(ns)
        .map_err(|_| Invalid::bad(format!("{field}.{member} must not be negative")))?;
    Ok(Some(ns / 1_000_000))
}
