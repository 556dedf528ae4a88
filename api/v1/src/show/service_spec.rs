//! The settings of a service, as a request that would create an equal service.
//!
//! Default values are omitted, so that equal settings have one form, whichever API made them.

use super::spec::protocol;
use berth_docker_notation::Invalid;
use berth_docker_notation::network::default_network;
use berth_docker_notation::service::{DRAIN_LABEL, MIN_READY_LABEL, stored};
use berth_model::container::definition::{
    ContainerDefinition, HealthDefinition, HealthTest, MountDefinition,
};
use berth_model::network::Protocol;
use berth_model::secret::{Secret, SecretKind, SecretMount};
use berth_model::service::{
    FailureAction, RestartCondition, ServiceDefinition, ServiceSpec, TaskRestart, UpdateOrder,
    UpdatePolicy, WrittenTmpfs,
};
use berth_model::view::{
    FileReference, HealthCheckRequest, MountKind, MountRequest, RolloutFailureAction, RolloutOrder,
    RolloutPolicy, ServiceNetworkRequest, ServicePortRequest, ServiceSettings,
    TaskRestartCondition, TaskRestartPolicy,
};
use berth_model::{EndpointId, NetworkId};
use berth_scheduler::Fleet;
use std::time::Duration;

pub fn service_spec(
    fleet: &Fleet,
    owner: EndpointId,
    spec: &ServiceSpec,
) -> Result<ServiceSettings, Invalid> {
    let definition = stored::decode(spec)?;
    let mounts = definition.container.storage.mounts.iter().cloned();
    let mounts = mounts.map(|it| mount(it, &definition)).collect();
    let mut settings = container(definition.container);
    settings.mounts = mounts;
    settings.replicas = Some(spec.replicas);
    settings.labels = spec.labels.clone();
    settings.labels.retain(|name, _| name != MIN_READY_LABEL && name != DRAIN_LABEL);
    settings.min_ready = spec.min_ready;
    settings.drain_ms = unless(spec.drain_ms, ServiceSpec::DRAIN_MS);
    for (target, aliases) in definition.networks {
        let mut network = ServiceNetworkRequest::default();
        network.network = network_name(fleet, owner, &target).unwrap_or(target);
        network.aliases = aliases;
        settings.networks.push(network);
    }
    settings.dns_round_robin = !spec.has_virtual_ip;
    for stored in &spec.ports {
        let mut port = ServicePortRequest::default();
        (port.port, port.host_port) = (stored.port, unless(stored.among.0, 0));
        port.protocol = unless(stored.protocol, Protocol::Tcp).map(protocol);
        settings.ports.push(port);
    }
    let kept = berth_api_operations::secrets::kept_for(fleet, spec);
    for mount in &spec.template.secrets {
        let removed = kept.iter().find(|it| it.id == mount.secret);
        let Some(secret) = removed.or(fleet.secret(mount.secret)) else {
            continue;
        };
        match secret.kind() {
            SecretKind::Secret => settings.secrets.push(file(secret, "/run/secrets", mount)),
            SecretKind::Config => settings.configs.push(file(secret, "", mount)),
        }
    }
    (settings.constraints, settings.spread) = (definition.constraints, definition.spread);
    settings.max_per_host = spec.template.placement.max_per_host;
    (settings.update, settings.rollback) = (policy(&spec.update), policy(&spec.rollback));
    settings.restart = restart(&spec.template.restart);
    Ok(settings)
}

fn container(container: ContainerDefinition) -> ServiceSettings {
    let ContainerDefinition { image, labels, process, resources, health, .. } = container;
    let mut settings = ServiceSettings::default();
    (settings.image, settings.task_labels) = (image, labels);
    settings.health_check = health_check(health);
    settings.entrypoint = process.entrypoint.unwrap_or_default();
    (settings.command, settings.environment) = (process.command, process.environment);
    settings.user = unless(process.user, String::new());
    settings.stop_timeout_seconds = process.stop_timeout_seconds;
    settings.cpu_millis = resources.cpu.map(|it| it.0);
    settings.memory_bytes = resources.memory.map(|it| it.0);
    settings
}

/// `target` is a network's id. The network `bridge` exists only after its first use.
fn network_name(fleet: &Fleet, owner: EndpointId, target: &str) -> Option<String> {
    let (id, bridge) = (target.parse::<NetworkId>().ok()?, default_network(owner));
    fleet.network(id).map(|it| it.name.clone()).or((id == bridge.id).then_some(bridge.name))
}

fn mount(defined: MountDefinition, service: &ServiceDefinition) -> MountRequest {
    let mut mount = MountRequest::default();
    (mount.kind, mount.path, mount.source, mount.read_only) = match defined {
        MountDefinition::Volume { path, volume, read_only, copy, subpath } => {
            (mount.no_copy, mount.subpath) = (!copy, unless(subpath, String::new()));
            (None, path, volume.name, read_only)
        }
        MountDefinition::Files { path, source, read_only, create: _ } => {
            (Some(MountKind::Files), path, Some(source), read_only)
        }
        MountDefinition::Tmpfs(tmpfs) => {
            let WrittenTmpfs { read_only, size, options } =
                stored::tmpfs_as_written(&tmpfs, &service.tmpfs_options);
            (mount.size_bytes, mount.options) = (size.map(|it| it.0), options);
            (Some(MountKind::Tmpfs), tmpfs.path, None, read_only)
        }
    };
    mount
}

fn health_check(stored: HealthDefinition) -> Option<HealthCheckRequest> {
    let HealthDefinition { test, interval, timeout, start_period, start_interval, retries } =
        stored;
    let mut check = HealthCheckRequest::default();
    match test {
        HealthTest::Disabled => check.disabled = true,
        HealthTest::Shell(command) => {
            check.command = vec!["/bin/sh".to_owned(), "-c".to_owned(), command.join(" ")];
        }
        HealthTest::Command(command) => check.command = command,
        HealthTest::Inherited => {}
    }
    let ms = |time: Duration| unless(u64::try_from(time.as_nanos().div_ceil(1_000_000)).ok()?, 0);
    (check.interval_ms, check.timeout_ms) = (ms(interval), ms(timeout));
    (check.start_period_ms, check.start_interval_ms) = (ms(start_period), ms(start_interval));
    check.retries = unless(retries, 0);
    unless(check, HealthCheckRequest::default())
}

/// `directory` is the default directory for the secret's kind.
fn file(secret: &Secret, directory: &str, mount: &SecretMount) -> FileReference {
    let mut file = FileReference::default();
    file.name.clone_from(&secret.name);
    file.path = unless(mount.path.clone(), format!("{directory}/{}", secret.name));
    (file.uid, file.gid) = (unless(mount.uid, 0), unless(mount.gid, 0));
    file.mode = unless(mount.mode & 0o777, 0o444).map(|mode| format!("{mode:04o}"));
    file
}

fn policy(stored: &UpdatePolicy) -> Option<RolloutPolicy> {
    let (mut policy, default) = (RolloutPolicy::default(), UpdatePolicy::default());
    policy.parallelism = unless(stored.parallelism, default.parallelism);
    policy.delay_ms = unless(stored.delay_ms, default.delay_ms);
    policy.monitor_ms = unless(stored.monitor_ms, default.monitor_ms);
    policy.max_failure_permille = unless(stored.max_failure_ratio.0, 0);
    policy.on_failure = match stored.on_failure {
        FailureAction::Pause => None,
        FailureAction::Continue => Some(RolloutFailureAction::Continue),
        FailureAction::RollBack => Some(RolloutFailureAction::Rollback),
    };
    policy.order = (stored.order == UpdateOrder::StartFirst).then_some(RolloutOrder::StartFirst);
    unless(policy, RolloutPolicy::default())
}

fn restart(stored: &TaskRestart) -> Option<TaskRestartPolicy> {
    let mut restart = TaskRestartPolicy::default();
    restart.condition = match stored.condition {
        RestartCondition::Never => Some(TaskRestartCondition::None),
        RestartCondition::OnFailure => Some(TaskRestartCondition::OnFailure),
        RestartCondition::Always => None,
    };
    restart.delay_ms = unless(stored.delay_ms, TaskRestart::default().delay_ms);
    (restart.max_attempts, restart.window_ms) = (stored.max_attempts, stored.window_ms);
    unless(restart, TaskRestartPolicy::default())
}

fn unless<T: PartialEq>(value: T, default: T) -> Option<T> {
    (value != default).then_some(value)
}
