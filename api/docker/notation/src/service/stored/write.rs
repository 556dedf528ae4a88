//! Writes a definition as Docker's `ServiceSpec`. The fields that are bound to `_` are the options
//! that a service cannot have, in either API.

use super::{TmpfsOptions, tmpfs_as_written};
use crate::container::{document, signal};
use crate::network::host_gateway;
use crate::service::request::{
    Amounts, ConfigReference, ContainerSpec, DnsConfig, EndpointSpec, FileTarget, LogDriver, Mode,
    NetworkAttachment, Placement, Port, Preference, Replicated, Resources, RestartPolicy,
    SecretReference, ServiceRequest, Spread, TaskTemplate, UpdateConfig,
};
use berth_model::container::definition::{
    ConfinementDefinition, ContainerDefinition, MountDefinition, NetworkDefinition,
    ProcessDefinition, ResourceDefinition, StorageDefinition,
};
use berth_model::secret::SecretMount;
use berth_model::service::{
    FailureAction, RestartCondition, ServiceDefinition, TaskRestart, UpdateOrder, UpdatePolicy,
    WrittenTmpfs,
};
use serde_json::Map;

pub(super) fn service(definition: ServiceDefinition) -> ServiceRequest {
    let ServiceDefinition {
        name,
        labels,
        replicas,
        container,
        tmpfs_options,
        networks,
        secrets,
        configs,
        constraints,
        spread,
        max_per_host,
        restart,
        update,
        rollback,
        ports,
        dns_round_robin,
        forced_updates,
    } = definition;
    let mut task = task(container, &tmpfs_options);
    let secret = |(secret_id, file)| SecretReference { secret_id, file, ..Default::default() };
    let config = |(config_id, file)| ConfigReference { config_id, file, ..Default::default() };
    let network = |(target, aliases)| NetworkAttachment { target, aliases, ..Default::default() };
    let preference = |spread_descriptor| Preference { spread: Spread { spread_descriptor } };
    task.container_spec.secrets = secrets.into_iter().map(file).map(secret).collect();
    task.container_spec.configs = configs.into_iter().map(file).map(config).collect();
    task.networks = networks.into_iter().map(network).collect();
    task.restart_policy = if_set(restart).map(restart_policy);
    task.force_update = forced_updates;
    task.placement = Some(Placement {
        constraints,
        preferences: spread.into_iter().map(preference).collect(),
        max_replicas: max_per_host.map(u64::from),
        platforms: Vec::new(),
    });
    let ports = ports.iter().map(|it| Port {
        protocol: it.protocol.to_string(),
        target_port: it.port.into(),
        published_port: if_set(it.among.0.into()),
        ..Port::default()
    });
    let mode = if dns_round_robin { "dnsrr" } else { "vip" };
    ServiceRequest {
        name,
        labels,
        task_template: task,
        mode: Mode { replicated: Replicated { replicas: replicas.into() } },
        update_config: if_set(update).map(update_config),
        rollback_config: if_set(rollback).map(update_config),
        networks: Vec::new(),
        endpoint_spec: Some(EndpointSpec { mode: mode.to_owned(), ports: ports.collect() }),
    }
}

fn task(container: ContainerDefinition, written: &TmpfsOptions) -> TaskTemplate {
    let ContainerDefinition {
        image,
        labels,
        process,
        resources,
        storage,
        network,
        confinement,
        health,
        log,
        restart: _,
        auto_remove: _,
    } = container;
    let ResourceDefinition { cpu, memory, memory_reservation, cpu_shares: _, disk: _, shm_size: _ } =
        resources;
    let StorageDefinition { mounts, volumes_from: _, declared: _, driver: _ } = storage;
    let mounts = mounts.iter().map(|mount| {
        let MountDefinition::Tmpfs(tmpfs) = mount else { return document::mount(mount) };
        let WrittenTmpfs { read_only, size, options } = tmpfs_as_written(tmpfs, written);
        document::tmpfs_mount(&tmpfs.path, read_only, size.map(|it| it.0), &options)
    });
    let [memory_bytes, reserved] = [memory, memory_reservation].map(|it| Some(it?.0.cast_signed()));
    let pids = confinement.pids_limit.map(u64::cast_signed);
    TaskTemplate {
        container_spec: ContainerSpec {
            image,
            labels,
            mounts: mounts.collect(),
            healthcheck: if_set(health).map(Into::into),
            ..with_process(process, guest_settings(confinement, network))
        },
        resources: Some(Resources {
            limits: Some(Amounts { nano_cpus: cpu.map(|it| nanos(it.0)), memory_bytes, pids }),
            reservations: if_set(Amounts { memory_bytes: reserved, ..Amounts::default() }),
        }),
        log_driver: if_set(LogDriver { name: log.driver, options: log.options }),
        ..TaskTemplate::default()
    }
}

fn with_process(process: ProcessDefinition, spec: ContainerSpec) -> ContainerSpec {
    let ProcessDefinition {
        entrypoint,
        command,
        environment,
        working_directory,
        user,
        tty,
        open_stdin,
        stop_signal,
        stop_timeout_seconds,
        stdin_once: _,
        shell: _,
    } = process;
    ContainerSpec {
        command: entrypoint.unwrap_or_default(),
        args: command,
        env: environment,
        dir: working_directory,
        user,
        tty: if_set(tty),
        open_stdin: if_set(open_stdin),
        stop_signal: stop_signal.map(signal::show).unwrap_or_default(),
        stop_grace_period: stop_timeout_seconds.map(|it| nanos(u64::from(it) * 1000)),
        ..spec
    }
}

/// Leaves out the limit on processes, which belongs to the task's resources.
fn guest_settings(confinement: ConfinementDefinition, network: NetworkDefinition) -> ContainerSpec {
    let ConfinementDefinition {
        capabilities_add,
        capabilities_drop,
        no_new_privileges,
        groups,
        ulimits,
        sysctls,
        oom_score_adjustment,
        read_only_root,
        dns_options,
        init,
        pids_limit: _,
        privileged: _,
        cpus: _,
        masked_paths: _,
        read_only_paths: _,
        devices: _,
        device_rules: _,
    } = confinement;
    let NetworkDefinition {
        hostname,
        extra_hosts,
        dns,
        dns_search,
        nics: _,
        ports: _,
        exposed_ports: _,
        publish_all: _,
        domain_name: _,
    } = network;
    let hosts = extra_hosts.iter().map(|(name, it)| format!("{} {name}", host_gateway::show(it)));
    ContainerSpec {
        hostname,
        hosts: hosts.collect(),
        dns_config: if_set(DnsConfig {
            nameservers: dns,
            search: dns_search,
            options: dns_options,
        }),
        capability_add: capabilities_add,
        capability_drop: capabilities_drop,
        privileges: no_new_privileges
            .then(|| Map::from_iter([("NoNewPrivileges".to_owned(), true.into())])),
        groups,
        ulimits: ulimits.iter().map(document::ulimit).collect(),
        sysctls,
        oom_score_adj: if_set(oom_score_adjustment.into()),
        read_only: if_set(read_only_root),
        init: if_set(init),
        ..ContainerSpec::default()
    }
}

fn file(SecretMount { secret, path, uid, gid, mode }: SecretMount) -> (String, Option<FileTarget>) {
    let [uid, gid] = [uid, gid].map(|id| id.to_string());
    (secret.to_string(), Some(FileTarget { name: path, uid, gid, mode: Some(mode) }))
}

fn restart_policy(policy: TaskRestart) -> RestartPolicy {
    let TaskRestart { condition, delay_ms, max_attempts, window_ms } = policy;
    let condition = match condition {
        RestartCondition::Never => "none",
        RestartCondition::OnFailure => "on-failure",
        RestartCondition::Always => "any",
    };
    RestartPolicy {
        condition: condition.to_owned(),
        delay: (delay_ms != TaskRestart::default().delay_ms).then(|| nanos(delay_ms)),
        max_attempts: max_attempts.map(u64::from),
        window: window_ms.map(nanos),
    }
}

fn update_config(policy: UpdatePolicy) -> UpdateConfig {
    let UpdatePolicy { parallelism, delay_ms, monitor_ms, max_failure_ratio, on_failure, order } =
        policy;
    let action = match on_failure {
        FailureAction::Pause => "pause",
        FailureAction::Continue => "continue",
        FailureAction::RollBack => "rollback",
    };
    let order = if order == UpdateOrder::StartFirst { "start-first" } else { "stop-first" };
    UpdateConfig {
        parallelism: parallelism.into(),
        delay: if_set(nanos(delay_ms)),
        monitor: (monitor_ms != UpdatePolicy::default().monitor_ms).then(|| nanos(monitor_ms)),
        max_failure_ratio: f64::from(max_failure_ratio.0) / 1000.0,
        failure_action: action.to_owned(),
        order: order.to_owned(),
    }
}

fn if_set<T: Default + PartialEq>(value: T) -> Option<T> {
    (value != T::default()).then_some(value)
}

fn nanos(millis: u64) -> i64 {
    millis.cast_signed().saturating_mul(1_000_000)
}
