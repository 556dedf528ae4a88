//! Converts the settings of a service to Docker's notation, which the operations take and which
//! `docker service inspect` shows. `show::service_spec` converts them back.

use crate::container_vms::settings::{health_check, mount, without_defaults};
use crate::errors::Problem;
use berth_api_operations::View;
use berth_api_operations::translate::service::{DRAIN_LABEL, MIN_READY_LABEL};
use berth_model::secret::SecretKind;
use berth_model::view::{FileReference, MountKind, RolloutPolicy, ServiceSettings};
use serde_json::{Value, json};
use std::collections::BTreeMap;

pub fn document(view: &View, name: &str, settings: &ServiceSettings) -> Result<Value, Problem> {
    check_volumes(view, settings)?;
    let networks = settings.networks.iter();
    let networks: Value =
        networks.map(|it| json!({"Target": it.network, "Aliases": it.aliases})).collect();
    let port = settings.ports.iter().map(|it| {
        let protocol = it.protocol.unwrap_or_default();
        json!({"TargetPort": it.port, "Protocol": protocol, "PublishedPort": it.host_port})
    });
    let ports: Value = port.collect();
    let spread = settings.spread.iter();
    let spread: Value = spread.map(|it| json!({"Spread": {"SpreadDescriptor": it}})).collect();
    let restart = settings.restart.as_ref().map(|it| {
        json!({
            "Condition": it.condition.unwrap_or_default(),
            "Delay": nanoseconds(it.delay_ms),
            "MaxAttempts": it.max_attempts,
            "Window": nanoseconds(it.window_ms),
        })
    });
    let nano_cpus = settings.cpu_millis.map(|millis| millis * 1_000_000);
    let mode = if settings.dns_round_robin { "dnsrr" } else { "vip" };
    let (labels, container) = (labels(settings)?, container(view, settings)?);
    Ok(json!({
        "Name": name,
        "Labels": labels,
        "Mode": {"Replicated": {"Replicas": settings.replicas.unwrap_or(1)}},
        "TaskTemplate": {
            "ContainerSpec": container,
            "Resources": {"Limits": {"NanoCPUs": nano_cpus, "MemoryBytes": settings.memory_bytes}},
            "RestartPolicy": restart,
            "Placement": {
                "Constraints": settings.constraints,
                "Preferences": spread,
                "MaxReplicas": settings.max_per_host,
            },
            "Networks": networks,
        },
        "UpdateConfig": settings.update.as_ref().map(policy),
        "RollbackConfig": settings.rollback.as_ref().map(policy),
        "EndpointSpec": {"Mode": mode, "Ports": ports},
    }))
}

fn container(view: &View, settings: &ServiceSettings) -> Result<Value, Problem> {
    let mounts = settings.mounts.iter().enumerate().map(|(position, it)| mount(position, it));
    let mounts = mounts.collect::<Result<Vec<_>, _>>()?;
    let health = settings.health_check.as_ref().map(health_check).transpose()?;
    let grace_ms = settings.stop_timeout_seconds.map(|seconds| u64::from(seconds) * 1000);
    let secrets = files(view, SecretKind::Secret, &settings.secrets)?;
    let configs = files(view, SecretKind::Config, &settings.configs)?;
    Ok(without_defaults(json!({
        "Image": settings.image,
        "Labels": settings.task_labels,
        "Command": settings.entrypoint,
        "Args": settings.command,
        "Env": settings.environment,
        "User": settings.user,
        "StopGracePeriod": nanoseconds(grace_ms),
        "Mounts": mounts,
        "Healthcheck": health,
        "Secrets": secrets,
        "Configs": configs,
    })))
}

/// Adds the labels that store settings. Refuses a label that already has another value.
fn labels(settings: &ServiceSettings) -> Result<BTreeMap<String, String>, Problem> {
    let mut labels = settings.labels.clone();
    let values = [
        ("min_ready", MIN_READY_LABEL, settings.min_ready.map(|count| count.to_string())),
        ("drain_ms", DRAIN_LABEL, settings.drain_ms.map(|ms| format!("{ms}ms"))),
    ];
    for (field, label, value) in values {
        let Some(value) = value else { continue };
        if *labels.entry(label.to_owned()).or_insert_with(|| value.clone()) != value {
            return Err(Problem::contradiction(field, format!("differs from the label {label}")));
        }
    }
    Ok(labels)
}

fn files(view: &View, kind: SecretKind, references: &[FileReference]) -> Result<Value, Problem> {
    let (list, id_field) = match kind {
        SecretKind::Secret => ("secrets", "SecretID"),
        SecretKind::Config => ("configs", "ConfigID"),
    };
    let file = |(position, it): (usize, &FileReference)| -> Result<Value, Problem> {
        let found = berth_api_operations::secrets::find(view, kind, &it.name).map_err(|error| {
            Problem::of(&view.fleet, error).at(format!("{list}[{position}].name"))
        })?;
        let mode = it.mode.as_deref().and_then(|octal| u32::from_str_radix(octal, 8).ok());
        let mut reference = json!({"File": {
            "Name": it.path.as_ref().unwrap_or(&found.name),
            "UID": it.uid.unwrap_or(0).to_string(),
            "GID": it.gid.unwrap_or(0).to_string(),
            "Mode": mode.unwrap_or(0o444),
        }});
        reference[id_field] = found.id.to_string().into();
        Ok(reference)
    };
    references.iter().enumerate().map(file).collect()
}

fn policy(policy: &RolloutPolicy) -> Value {
    json!({
        "Parallelism": policy.parallelism.unwrap_or(1),
        "Delay": nanoseconds(policy.delay_ms),
        "Monitor": nanoseconds(policy.monitor_ms),
        "MaxFailureRatio": f64::from(policy.max_failure_permille.unwrap_or(0)) / 1000.0,
        "FailureAction": policy.on_failure.unwrap_or_default(),
        "Order": policy.order.unwrap_or_default(),
    })
}

/// Refuses a mount of a volume that does not exist. A task would create it, so a misspelled name
/// would start a database on an empty disk.
fn check_volumes(view: &View, settings: &ServiceSettings) -> Result<(), Problem> {
    for (position, mount) in settings.mounts.iter().enumerate() {
        if let (None | Some(MountKind::Volume), Some(name)) = (mount.kind, &mount.source)
            && !name.contains("{{")
            && view.fleet.volume_named(view.endpoint, name).is_none()
        {
            let (at, name) = (format!("mounts[{position}].source"), name.escape_debug());
            return Err(
                Problem::not_found(format!("{at}: no volume `{name}`; create it first")).at(at)
            );
        }
    }
    Ok(())
}

fn nanoseconds(ms: Option<u64>) -> Option<u64> {
    ms.map(|ms| ms * 1_000_000)
}
