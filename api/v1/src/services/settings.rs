//! Converts the settings of a service to its definition. `show::service_spec` is the way back.

use crate::container_vms::definition;
use crate::errors::Problem;
use crate::{images, show};
use berth_api_operations::services::{self, ResolvedService};
use berth_api_operations::{Context, OperationError, View, secrets};
use berth_docker_notation::service::{DRAIN_LABEL, MIN_READY_LABEL, stored};
use berth_model::container::definition::{ContainerDefinition, MountDefinition, VolumeDefinition};
use berth_model::secret::{Secret, SecretKind, SecretMount};
use berth_model::service::{
    FailureAction, RestartCondition, Service, ServiceDefinition, TaskRestart, UpdateOrder,
    UpdatePolicy, WrittenTmpfs,
};
use berth_model::view::{
    FileReference, MountKind, MountRequest, RolloutFailureAction, RolloutOrder, RolloutPolicy,
    ServicePortRequest, ServiceSettings, TaskRestartCondition, TaskRestartPolicy,
};
use berth_model::{Bytes, MilliCpus, Permille, PublishedPort, ServiceId};
use std::collections::BTreeMap;
use std::net::Ipv4Addr;

/// An update keeps the settings of `current` that only the Docker API can express.
pub fn define(
    view: &View,
    name: &str,
    settings: &ServiceSettings,
    current: Option<&Service>,
) -> Result<ServiceDefinition, Problem> {
    let (mut old, shown, kept) = match current.map(|it| &it.spec) {
        Some(spec) => (
            stored::decode(spec)?,
            show::service_spec(&view.fleet, view.endpoint, spec)?,
            secrets::kept_for(&view.fleet, spec),
        ),
        None => Default::default(),
    };
    check_volumes(view, settings, &shown.mounts)?;
    if settings.secrets != shown.secrets {
        old.secrets = files(view, SecretKind::Secret, &settings.secrets, &kept)?;
    }
    if settings.configs != shown.configs {
        old.configs = files(view, SecretKind::Config, &settings.configs, &kept)?;
    }
    let id =
        |name: &String| view.network(name).map_or_else(|_| name.clone(), |it| it.id.to_string());
    let tmpfs = settings.mounts.iter().filter(|it| it.kind == Some(MountKind::Tmpfs));
    let written = |it: &MountRequest| WrittenTmpfs {
        read_only: it.read_only,
        size: it.size_bytes.map(Bytes),
        options: it.options.clone(),
    };
    Ok(ServiceDefinition {
        name: name.to_owned(),
        labels: labels(old.labels, &shown, settings)?,
        replicas: settings.replicas.unwrap_or(1),
        container: container(old.container, &shown, settings)?,
        tmpfs_options: tmpfs.map(|it| (it.path.clone(), written(it))).collect(),
        networks: settings
            .networks
            .iter()
            .map(|it| (id(&it.network), it.aliases.clone()))
            .collect(),
        secrets: old.secrets,
        configs: old.configs,
        constraints: settings.constraints.clone(),
        spread: settings.spread.clone(),
        max_per_host: settings.max_per_host,
        restart: settings.restart.as_ref().map(restart).unwrap_or_default(),
        update: settings.update.as_ref().map(policy).unwrap_or_default(),
        rollback: settings.rollback.as_ref().map(policy).unwrap_or_default(),
        ports: settings.ports.iter().map(port).collect(),
        dns_round_robin: settings.dns_round_robin,
        forced_updates: old.forced_updates,
    })
}

/// Creates a service, or updates `current` unless `version` is stale.
pub async fn store(
    (context, view): (&Context, &View),
    current: Option<&Service>,
    version: Option<u64>,
    spec: ServiceDefinition,
) -> Result<(ServiceId, Vec<String>), OperationError> {
    let definition = ResolvedService::new(context, view, current, spec)?;
    services::store(context, view, definition, version, images::credentials(None)).await
}

/// Applies `settings` to a container that reads as `shown`.
fn container(
    mut own: ContainerDefinition,
    shown: &ServiceSettings,
    settings: &ServiceSettings,
) -> Result<ContainerDefinition, Problem> {
    (own.image, own.labels) = (settings.image.clone(), settings.task_labels.clone());
    own.process.entrypoint = Some(settings.entrypoint.clone()).filter(|it| !it.is_empty());
    own.process.command.clone_from(&settings.command);
    own.process.environment.clone_from(&settings.environment);
    own.process.user = settings.user.clone().unwrap_or_default();
    own.process.stop_timeout_seconds = settings.stop_timeout_seconds;
    own.resources.cpu = settings.cpu_millis.map(MilliCpus);
    own.resources.memory = settings.memory_bytes.map(Bytes);
    if settings.mounts != shown.mounts {
        let mounts =
            settings.mounts.iter().enumerate().map(|(at, it)| mount(at, it, &own.storage.mounts));
        own.storage.mounts = mounts.collect::<Result<_, _>>()?;
    }
    let health = |it: &ServiceSettings| {
        definition::health_check(&it.health_check.clone().unwrap_or_default())
    };
    let (before, mut wanted) = (health(shown)?, health(settings)?);
    if wanted != before {
        // A shell command is shown with /bin/sh, but runs in the image's shell.
        if wanted.test == before.test {
            wanted.test = own.health.test;
        }
        own.health = wanted;
    }
    Ok(own)
}

/// A mount keeps the options with which its predecessor at that path creates a missing source.
fn mount(
    position: usize,
    request: &MountRequest,
    old: &[MountDefinition],
) -> Result<MountDefinition, Problem> {
    use MountDefinition::{Files, Tmpfs, Volume};
    let mut new = definition::mount(position, request)?;
    let old = old
        .iter()
        .find(|it| matches!(it, Volume { path, .. } | Files { path, .. } if *path == request.path));
    match (&mut new, old) {
        (Volume { volume, .. }, Some(Volume { volume: old, .. })) => {
            *volume = VolumeDefinition { name: volume.name.take(), ..old.clone() };
        }
        (Files { create, .. }, Some(Files { create: old, .. })) => *create = *old,
        (Tmpfs(tmpfs), _) => tmpfs.path.clone_from(&request.path),
        _ => {}
    }
    Ok(new)
}

fn port(port: &ServicePortRequest) -> PublishedPort {
    let (protocol, host_port) = (definition::protocol(port.protocol), port.host_port.unwrap_or(0));
    let (address, among) = (Ipv4Addr::UNSPECIFIED, (host_port, host_port));
    PublishedPort { protocol, port: port.port, address, among, taken: 0 }
}

/// Adds the labels that store settings. Refuses a label that already has another value.
fn labels(
    mut old: BTreeMap<String, String>,
    shown: &ServiceSettings,
    settings: &ServiceSettings,
) -> Result<BTreeMap<String, String>, Problem> {
    let mut labels = settings.labels.clone();
    let values = |it: &ServiceSettings| {
        [
            ("min_ready", MIN_READY_LABEL, it.min_ready.map(|count| count.to_string())),
            ("drain_ms", DRAIN_LABEL, it.drain_ms.map(|ms| format!("{ms}ms"))),
        ]
    };
    for ((field, label, value), (.., before)) in values(settings).into_iter().zip(values(shown)) {
        let value =
            if value == before && !labels.contains_key(label) { old.remove(label) } else { value };
        let Some(value) = value else { continue };
        if *labels.entry(label.to_owned()).or_insert_with(|| value.clone()) != value {
            return Err(Problem::contradiction(field, format!("differs from the label {label}")));
        }
    }
    Ok(labels)
}

fn files(
    view: &View,
    kind: SecretKind,
    references: &[FileReference],
    kept: &[Secret],
) -> Result<Vec<SecretMount>, Problem> {
    let list = if kind == SecretKind::Secret { "secrets" } else { "configs" };
    let file = |(position, it): (usize, &FileReference)| {
        let removed = kept.iter().find(|old| old.kind() == kind && old.name == it.name);
        let found =
            secrets::find(view, kind, &it.name).or_else(|error| removed.ok_or(error)).map_err(
                |error| Problem::of(&view.fleet, error).at(format!("{list}[{position}].name")),
            )?;
        let mode = it.mode.as_deref().and_then(|octal| u32::from_str_radix(octal, 8).ok());
        let [uid, gid] = [it.uid, it.gid].map(Option::unwrap_or_default);
        let path = it.path.as_ref().unwrap_or(&found.name).clone();
        Ok(SecretMount { secret: found.id, path, uid, gid, mode: mode.unwrap_or(0o444) })
    };
    references.iter().enumerate().map(file).collect()
}

fn policy(policy: &RolloutPolicy) -> UpdatePolicy {
    let default = UpdatePolicy::default();
    UpdatePolicy {
        parallelism: policy.parallelism.unwrap_or(default.parallelism),
        delay_ms: policy.delay_ms.unwrap_or(default.delay_ms),
        monitor_ms: policy.monitor_ms.unwrap_or(default.monitor_ms),
        max_failure_ratio: Permille(policy.max_failure_permille.unwrap_or(0)),
        on_failure: match policy.on_failure.unwrap_or_default() {
            RolloutFailureAction::Pause => FailureAction::Pause,
            RolloutFailureAction::Continue => FailureAction::Continue,
            RolloutFailureAction::Rollback => FailureAction::RollBack,
        },
        order: match policy.order.unwrap_or_default() {
            RolloutOrder::StopFirst => UpdateOrder::StopFirst,
            RolloutOrder::StartFirst => UpdateOrder::StartFirst,
        },
    }
}

fn restart(policy: &TaskRestartPolicy) -> TaskRestart {
    TaskRestart {
        condition: match policy.condition.unwrap_or_default() {
            TaskRestartCondition::None => RestartCondition::Never,
            TaskRestartCondition::OnFailure => RestartCondition::OnFailure,
            TaskRestartCondition::Any => RestartCondition::Always,
        },
        delay_ms: policy.delay_ms.unwrap_or(TaskRestart::default().delay_ms),
        max_attempts: policy.max_attempts,
        window_ms: policy.window_ms,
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
