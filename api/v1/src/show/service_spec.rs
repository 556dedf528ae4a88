//! The settings of a service, as a request that would create an equal service.
//!
//! Default values are omitted, so that equal settings have one form, whichever API made them.

use super::spec::protocol;
use berth_api_operations::translate::network::default_network;
use berth_api_operations::translate::service::request::{ContainerSpec, ServiceRequest};
use berth_api_operations::translate::service::{DRAIN_LABEL, MIN_READY_LABEL};
use berth_model::network::Protocol;
use berth_model::secret::{Secret, SecretKind, SecretMount};
use berth_model::service::{
    FailureAction, RestartCondition, ServiceSpec, TaskRestart, UpdateOrder, UpdatePolicy,
};
use berth_model::view::{
    FileReference, HealthCheckRequest, MountKind, MountRequest, RolloutFailureAction, RolloutOrder,
    RolloutPolicy, ServiceNetworkRequest, ServicePortRequest, ServiceSettings,
    TaskRestartCondition, TaskRestartPolicy,
};
use berth_model::{EndpointId, NetworkId};
use berth_scheduler::Fleet;
use serde_json::{Value, json};

pub fn service_spec(fleet: &Fleet, owner: EndpointId, spec: &ServiceSpec) -> ServiceSettings {
    let task = ServiceRequest::stored(&spec.document).task_template;
    let mut settings = container(task.container_spec);
    settings.image.clone_from(&spec.template.image_reference);
    settings.replicas = Some(spec.replicas);
    settings.labels = spec.labels.clone();
    settings.labels.retain(|name, _| name != MIN_READY_LABEL && name != DRAIN_LABEL);
    settings.min_ready = spec.min_ready;
    settings.drain_ms = unless(spec.drain_ms, ServiceSpec::DRAIN_MS);
    let limits = task.resources.and_then(|it| it.limits).unwrap_or_default();
    let positive = |amount: Option<i64>| unless(u64::try_from(amount?).ok()?, 0);
    settings.cpu_millis = positive(limits.nano_cpus).map(|nano| nano.div_ceil(1_000_000));
    settings.memory_bytes = positive(limits.memory_bytes);
    for stored in task.networks {
        let mut network = ServiceNetworkRequest::default();
        network.network = network_name(fleet, owner, &stored.target).unwrap_or(stored.target);
        network.aliases = stored.aliases;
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
    let placement = task.placement.unwrap_or_default();
    settings.constraints = placement.constraints;
    settings.spread =
        placement.preferences.into_iter().map(|it| it.spread.spread_descriptor).collect();
    settings.max_per_host = spec.template.placement.max_per_host;
    (settings.update, settings.rollback) = (policy(&spec.update), policy(&spec.rollback));
    settings.restart = restart(&spec.template.restart);
    settings
}

fn container(stored: ContainerSpec) -> ServiceSettings {
    let mut settings = ServiceSettings::default();
    settings.health_check = health_check(&json!(stored.healthcheck));
    settings.mounts = stored.mounts.into_iter().map(|it| mount(&Value::Object(it))).collect();
    (settings.entrypoint, settings.command) = (stored.command, stored.args);
    (settings.environment, settings.task_labels) = (stored.env, stored.labels);
    settings.user = unless(stored.user, String::new());
    let seconds = |ns: i64| u32::try_from(u64::try_from(ns).ok()?.div_ceil(1_000_000_000)).ok();
    settings.stop_timeout_seconds = stored.stop_grace_period.and_then(seconds);
    settings
}

/// `target` is a network's id. The network `bridge` exists only after its first use.
fn network_name(fleet: &Fleet, owner: EndpointId, target: &str) -> Option<String> {
    let (id, bridge) = (target.parse::<NetworkId>().ok()?, default_network(owner));
    fleet.network(id).map(|it| it.name.clone()).or((id == bridge.id).then_some(bridge.name))
}

fn mount(stored: &Value) -> MountRequest {
    let text = |value: &Value| value.as_str().map(str::to_owned);
    let (volume, tmpfs) = (&stored["VolumeOptions"], &stored["TmpfsOptions"]);
    let mut mount = MountRequest::default();
    mount.kind = match stored["Type"].as_str() {
        Some("volume") => None,
        Some("tmpfs") => Some(MountKind::Tmpfs),
        Some(_) | None => Some(MountKind::Files),
    };
    mount.path = text(&stored["Target"]).unwrap_or_default();
    (mount.source, mount.subpath) = (text(&stored["Source"]), text(&volume["Subpath"]));
    mount.read_only = stored["ReadOnly"].as_bool() == Some(true);
    mount.no_copy = volume["NoCopy"].as_bool() == Some(true);
    mount.size_bytes = number(&tmpfs["SizeBytes"]);
    let options = tmpfs["Options"].as_array().into_iter().flatten();
    mount.options = options.map(|option| words(option).join("=")).collect();
    mount.options.extend(number(&tmpfs["Mode"]).map(|mode| format!("mode={mode:o}")));
    mount
}

fn health_check(stored: &Value) -> Option<HealthCheckRequest> {
    let (mut check, test) = (HealthCheckRequest::default(), words(&stored["Test"]));
    match test.split_first().map(|(kind, command)| (kind.as_str(), command)) {
        Some(("NONE", _)) => check.disabled = true,
        Some(("CMD-SHELL", command)) => {
            check.command = vec!["/bin/sh".to_owned(), "-c".to_owned(), command.join(" ")];
        }
        Some((_, command)) => check.command = command.to_vec(),
        None => {}
    }
    let ms = |field: &str| number(&stored[field]).map(|ns| ns.div_ceil(1_000_000));
    (check.interval_ms, check.timeout_ms) = (ms("Interval"), ms("Timeout"));
    (check.start_period_ms, check.start_interval_ms) = (ms("StartPeriod"), ms("StartInterval"));
    check.retries = number(&stored["Retries"]).and_then(|count| u32::try_from(count).ok());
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

/// In Docker's notation, zero selects the default.
fn number(value: &Value) -> Option<u64> {
    unless(value.as_u64()?, 0)
}

fn words(list: &Value) -> Vec<String> {
    let items = list.as_array().into_iter().flatten();
    items.filter_map(Value::as_str).map(str::to_owned).collect()
}
