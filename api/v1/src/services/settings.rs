//! Converts the settings of a service to the spec that it stores. `show::service_spec` is the way back.

use super::merge::merge;
use crate::container_vms::definition::{self, word};
use crate::errors::Problem;
use crate::{images, show};
use berth_api_operations::services;
use berth_api_operations::services::ServiceDefinition;
use berth_api_operations::{Context, OperationError, View, secrets};
use berth_docker_notation::container::document;
use berth_docker_notation::service::request::{
    Amounts, ConfigReference, ContainerSpec, EndpointSpec, FileTarget, Mode, NetworkAttachment,
    Placement, Port, Preference, Replicated, Resources, RestartPolicy, SecretReference,
    ServiceRequest, Spread, TaskTemplate, UpdateConfig,
};
use berth_docker_notation::service::{DRAIN_LABEL, MIN_READY_LABEL};
use berth_model::ServiceId;
use berth_model::secret::{Secret, SecretKind};
use berth_model::service::Service;
use berth_model::view::{FileReference, MountKind, MountRequest, RolloutPolicy, ServiceSettings};
use serde_json::{Map, Value};
use std::collections::BTreeMap;

/// An update keeps the settings of `current` that only the Docker API can express.
pub fn spec(
    view: &View,
    name: &str,
    settings: &ServiceSettings,
    current: Option<&Service>,
) -> Result<ServiceRequest, Problem> {
    let shown = current.map(|it| show::service_spec(&view.fleet, view.endpoint, &it.spec));
    check_volumes(view, settings, shown.as_ref().map_or(&[], |it| &it.mounts))?;
    let kept = &current.map(|it| secrets::kept_for(&view.fleet, &it.spec)).unwrap_or_default();
    let wanted = request(view, name, settings, kept)?;
    let Some((current, shown)) = current.zip(shown) else { return Ok(wanted.completed()) };
    let mut stored = ServiceRequest::decode(&current.spec.document)?;
    if settings.networks != shown.networks {
        stored.networks.clear();
    }
    let base = request(view, name, &shown, kept)?;
    Ok(ServiceRequest::read(merge(&stored.document(), &base.document(), &wanted.document()))?)
}

/// Creates a service, or updates `current` unless `version` is stale.
pub async fn store(
    (context, view): (&Context, &View),
    current: Option<&Service>,
    version: Option<u64>,
    spec: ServiceRequest,
) -> Result<(ServiceId, Vec<String>), OperationError> {
    let definition = ServiceDefinition::new(context, view, current, spec)?;
    services::store(context, view, definition, version, images::credentials(None)).await
}

fn request(
    view: &View,
    name: &str,
    settings: &ServiceSettings,
    kept: &[Secret],
) -> Result<ServiceRequest, Problem> {
    let networks = settings.networks.iter().map(|it| NetworkAttachment {
        target: view
            .network(&it.network)
            .map_or_else(|_| it.network.clone(), |found| found.id.to_string()),
        aliases: it.aliases.clone(),
        driver_opts: BTreeMap::new(),
    });
    let ports = settings.ports.iter().map(|it| Port {
        protocol: word(&it.protocol.unwrap_or_default()),
        target_port: it.port.into(),
        published_port: it.host_port.map(u32::from),
        ..Port::default()
    });
    let spread = settings
        .spread
        .iter()
        .map(|it| Preference { spread: Spread { spread_descriptor: it.clone() } });
    let limits = Amounts {
        nano_cpus: nanos(settings.cpu_millis),
        memory_bytes: settings.memory_bytes.map(u64::cast_signed),
        pids: None,
    };
    let mode = if settings.dns_round_robin { "dnsrr" } else { "vip" };
    Ok(ServiceRequest {
        name: name.to_owned(),
        labels: labels(settings)?,
        task_template: TaskTemplate {
            container_spec: container(view, settings, kept)?,
            resources: Some(Resources { limits: Some(limits), reservations: None }),
            restart_policy: settings.restart.as_ref().map(|it| RestartPolicy {
                condition: word(&it.condition.unwrap_or_default()),
                delay: nanos(it.delay_ms),
                max_attempts: it.max_attempts.map(u64::from),
                window: nanos(it.window_ms),
            }),
            placement: Some(Placement {
                constraints: settings.constraints.clone(),
                preferences: spread.collect(),
                max_replicas: settings.max_per_host.map(u64::from),
                platforms: Vec::new(),
            }),
            networks: networks.collect(),
            ..TaskTemplate::default()
        },
        mode: Mode { replicated: Replicated { replicas: settings.replicas.unwrap_or(1).into() } },
        update_config: settings.update.as_ref().map(policy),
        rollback_config: settings.rollback.as_ref().map(policy),
        networks: Vec::new(),
        endpoint_spec: Some(EndpointSpec { mode: mode.to_owned(), ports: ports.collect() }),
    })
}

fn container(
    view: &View,
    settings: &ServiceSettings,
    kept: &[Secret],
) -> Result<ContainerSpec, Problem> {
    let mounts = settings.mounts.iter().enumerate().map(|(position, it)| mount(position, it));
    let health = settings.health_check.as_ref().map(definition::health_check).transpose()?;
    let secret = |(secret_id, file)| SecretReference {
        secret_id,
        file: Some(file),
        secret_name: String::new(),
    };
    let config = |(config_id, file)| ConfigReference {
        config_id,
        file: Some(file),
        config_name: String::new(),
    };
    Ok(ContainerSpec {
        image: settings.image.clone(),
        labels: settings.task_labels.clone(),
        command: settings.entrypoint.clone(),
        args: settings.command.clone(),
        env: settings.environment.clone(),
        user: settings.user.clone().unwrap_or_default(),
        stop_grace_period: nanos(settings.stop_timeout_seconds.map(|it| u64::from(it) * 1000)),
        mounts: mounts.collect::<Result<_, _>>()?,
        healthcheck: health.map(Into::into),
        secrets: files(view, SecretKind::Secret, &settings.secrets, kept)?
            .into_iter()
            .map(secret)
            .collect(),
        configs: files(view, SecretKind::Config, &settings.configs, kept)?
            .into_iter()
            .map(config)
            .collect(),
        ..ContainerSpec::default()
    })
}

fn mount(position: usize, it: &MountRequest) -> Result<Map<String, Value>, Problem> {
    let mount = definition::mount(position, it)?;
    // The options keep their spelling, because the template's ID depends on it.
    Ok(match it.kind == Some(MountKind::Tmpfs) {
        true => document::tmpfs_mount(&it.path, it.read_only, it.size_bytes, &it.options),
        false => document::mount(&mount),
    })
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

/// Returns the ID and the target of each reference.
fn files(
    view: &View,
    kind: SecretKind,
    references: &[FileReference],
    kept: &[Secret],
) -> Result<Vec<(String, FileTarget)>, Problem> {
    let list = if kind == SecretKind::Secret { "secrets" } else { "configs" };
    let file = |(position, it): (usize, &FileReference)| {
        let removed = kept.iter().find(|old| old.kind() == kind && old.name == it.name);
        let found =
            secrets::find(view, kind, &it.name).or_else(|error| removed.ok_or(error)).map_err(
                |error| Problem::of(&view.fleet, error).at(format!("{list}[{position}].name")),
            )?;
        let mode = it.mode.as_deref().and_then(|octal| u32::from_str_radix(octal, 8).ok());
        let [uid, gid] = [it.uid, it.gid].map(|id| id.unwrap_or(0).to_string());
        let name = it.path.as_ref().unwrap_or(&found.name).clone();
        Ok((found.id.to_string(), FileTarget { name, uid, gid, mode: mode.or(Some(0o444)) }))
    };
    references.iter().enumerate().map(file).collect()
}

fn policy(policy: &RolloutPolicy) -> UpdateConfig {
    UpdateConfig {
        parallelism: policy.parallelism.unwrap_or(1).into(),
        delay: nanos(policy.delay_ms),
        monitor: nanos(policy.monitor_ms),
        max_failure_ratio: f64::from(policy.max_failure_permille.unwrap_or(0)) / 1000.0,
        failure_action: word(&policy.on_failure.unwrap_or_default()),
        order: word(&policy.order.unwrap_or_default()),
    }
}

/// Refuses a new mount of a volume that does not exist. A task would create it, so a misspelled name
/// would start a database on an empty disk.
fn check_volumes(
    view: &View,
    settings: &ServiceSettings,
    current: &[MountRequest],
) -> Result<(), Problem> {
    for (position, mount) in settings.mounts.iter().enumerate() {
        if let (None | Some(MountKind::Volume), Some(name)) = (mount.kind, &mount.source)
            && !name.contains("{{")
            && current.iter().all(|it| it.source != mount.source)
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

fn nanos(millis: Option<u64>) -> Option<i64> {
    millis.map(|it| it.cast_signed().saturating_mul(1_000_000))
}
