//! Renders a container VM and its state for `docker inspect`.
//!
//! Requested settings come from the client's stored request. Resolved settings (limits, image,
//! command line) come from the spec.

pub mod archive;
pub mod change;
pub mod confinement;
pub mod detach;
pub mod devices;
pub mod document;
pub mod exec;
pub mod expansion;
pub mod frame;
pub mod health;
pub mod host_config;
pub mod listing;
pub mod log;
pub mod removal;
pub mod request;
pub mod restart;
pub mod secret_labels;
pub mod signal;
pub mod spec;
pub mod stats;
pub mod tmpfs;
pub mod top;
pub mod update;

use super::network::nic;
use super::time;
use super::volume::{self, mounts};
use berth_model::container::FinishedRun;
use berth_model::container::definition::ContainerDefinition;

use berth_model::network::DEFAULT_NETWORK;
use berth_model::volume::Mount;
use berth_model::{
    ContainerId, ContainerVm, Exit, Host, Image, Network, Timestamp, VmState, Volume,
};
use bollard_stubs::models::{
    ContainerConfig, ContainerInspectResponse, ContainerState, ContainerStateStatusEnum, DriverData,
};
use health::HealthcheckRequest;
use request::CreateRequest;
use serde_json::{Value, json};
use spec::{FOR_EVER, STOP_TIMEOUT_SECONDS};
use std::collections::{BTreeMap, BTreeSet};

/// The storage driver name reported to Docker clients.
pub const DRIVER: &str = "berth";

/// The objects related to a container VM, such as its host and image, that `docker inspect` shows
/// along with the VM.
#[derive(Clone, Debug, Default)]
pub struct InspectContext<'a> {
    pub host: Option<&'a Host>,
    pub cluster: Option<&'a str>,
    pub datastore: Option<&'a str>,
    pub image: Option<&'a Image>,
    /// The mounted volumes, each with its `Mountpoint` text.
    pub volumes: Vec<(&'a Volume, String)>,
    /// The networks that the container is attached to.
    pub networks: Vec<&'a Network>,
    /// Names of the containers that this container links to by ID.
    pub linked: BTreeMap<ContainerId, &'a str>,
    /// Whether the endpoint has disabled the `berth.*` labels that show a container's placement.
    pub hides_placement_labels: bool,
}

/// Returns Docker's status name for a container VM's state. Docker has no status for a start in
/// progress, so a container stays `created` or `exited` until its process runs.
pub fn status(vm: &ContainerVm) -> &'static str {
    match &vm.state {
        VmState::Running { .. } if vm.is_paused() => "paused",
        VmState::Exited { .. } | VmState::Waiting { .. } | VmState::Starting { .. }
            if vm.is_returning() =>
        {
            "restarting"
        }
        VmState::Pending { .. }
        | VmState::Created
        | VmState::Waiting { .. }
        | VmState::Starting { .. }
        | VmState::Exited { .. } => {
            if has_run(vm) {
                "exited"
            } else {
                "created"
            }
        }
        VmState::Running { .. } => "running",
        VmState::Removing { .. } => "removing",
    }
}

/// Returns the last run's exit status, start time and finish time, if the current state records
/// them.
pub fn last_end(state: &VmState) -> Option<(&Exit, Option<Timestamp>, Timestamp)> {
    match state {
        VmState::Exited { exit, started_at, finished_at }
        | VmState::Waiting { ended: Some(FinishedRun { exit, started_at, finished_at }), .. } => {
            Some((exit, *started_at, *finished_at))
        }
        VmState::Pending { .. }
        | VmState::Created
        | VmState::Waiting { ended: None, .. }
        | VmState::Starting { .. }
        | VmState::Running { .. }
        | VmState::Removing { .. } => None,
    }
}

/// Whether the container's process has ever run, according to the VM's recorded state. Docker
/// clients see a container whose starts all failed with the status `created`, but with an exit
/// code.
pub fn has_run(vm: &ContainerVm) -> bool {
    vm.ended_before.is_some()
        || last_end(&vm.state).is_some_and(|(_, started, _)| started.is_some())
}

/// Returns the spec's labels, plus the `berth.*` labels that show the container VM's placement.
pub fn labels(vm: &ContainerVm, context: &InspectContext<'_>) -> BTreeMap<String, String> {
    let mut labels = vm.spec.labels.clone();
    if context.hides_placement_labels {
        return labels;
    }
    let mut add = |name: &str, value: Option<&str>| {
        if let Some(value) = value {
            labels.insert(name.to_owned(), value.to_owned());
        }
    };
    add("berth.host", context.host.map(|host| host.facts.name.as_str()));
    add("berth.cluster", context.cluster);
    add("berth.datastore", context.datastore);
    labels
}

/// Renders the `Berth` field of inspect and list: the container VM's placement and effective
/// limits. `HostConfig` shows limits only if the client set them.
pub fn placement(vm: &ContainerVm, context: &InspectContext<'_>) -> Value {
    let demand = &vm.spec.demand;
    json!({
        "Host": context.host.map(|host| &host.facts.name),
        "Cluster": context.cluster,
        "Datastore": context.datastore,
        "NanoCpus": demand.cpu.0.saturating_mul(1_000_000),
        "Memory": demand.memory.0,
        "Disk": demand.disk.0,
    })
}

/// Returns the full command line: the entrypoint followed by the command.
pub fn command_line(vm: &ContainerVm) -> Vec<String> {
    vm.spec.entrypoint.iter().chain(&vm.spec.command).cloned().collect()
}

/// Renders the response to `GET /containers/{id}/json`.
pub fn inspect(vm: &ContainerVm, context: &InspectContext<'_>) -> Value {
    let stored_request = checked_request(vm);
    let request = CreateRequest::read(stored_request.clone()).unwrap_or_default();
    let line = command_line(vm);
    let response = ContainerInspectResponse {
        id: Some(vm.id.to_string()),
        path: Some(line.first().cloned().unwrap_or_default()),
        args: Some(line.into_iter().skip(1).collect()),
        state: Some(state(vm)),
        image: Some(format!("sha256:{}", vm.spec.image)),
        resolv_conf_path: Some(String::new()),
        hostname_path: Some(String::new()),
        hosts_path: Some(String::new()),
        log_path: Some(String::new()),
        name: Some(format!("/{}", vm.name)),
        restart_count: Some(vm.restarts.count.into()),
        driver: Some(DRIVER.to_owned()),
        platform: Some("linux".to_owned()),
        mount_label: Some(String::new()),
        process_label: Some(String::new()),
        app_armor_profile: Some(String::new()),
        graph_driver: Some(DriverData { name: DRIVER.to_owned(), ..DriverData::default() }),
        config: Some(config(vm, &request, context)),
        network_settings: Some(nic::network_settings(vm, context)),
        ..ContainerInspectResponse::default()
    };
    let mut value = json!(response);
    show_default_network(&mut value["NetworkSettings"]);
    nic::complete(&mut value["NetworkSettings"]["Networks"], &request);
    value["HostConfig"] = host_config::show(vm, &stored_request, context);
    value["Berth"] = placement(vm, context);
    let mut mounts = tmpfs_mounts(vm, &request);
    mounts.extend(volumes(vm, context));
    value["Mounts"] = Value::Array(mounts);
    let config = &mut value["Config"];
    config["OnBuild"] = stored_request["OnBuild"].clone();
    for name in ["Cmd", "Entrypoint", "Volumes"] {
        if config.get(name).is_none() {
            config[name] = Value::Null;
        }
    }
    // The `Config` fields below are omitted from the inspect output when empty.
    if let Some(check) = health_check(&request, context) {
        config["Healthcheck"] = json!(check);
    }
    if let Some(shell) = request.shell.as_ref().filter(|shell| !shell.is_empty()) {
        config["Shell"] = json!(shell);
    }
    for name in ["ArgsEscaped", "MacAddress", "NetworkDisabled"] {
        if stored_request[name] == true
            || stored_request[name].as_str().is_some_and(|text| !text.is_empty())
        {
            config[name] = stored_request[name].clone();
        }
    }
    value["Created"] = json!(time::show(vm.meta.created_at));
    value["ExecIDs"] = Value::Null;
    value
}

/// Copies the default network's settings to the top level of `NetworkSettings`, where scripts look
/// for them.
fn show_default_network(settings: &mut Value) {
    for (member, default) in [
        ("EndpointID", json!("")),
        ("Gateway", json!("")),
        ("GlobalIPv6Address", json!("")),
        ("GlobalIPv6PrefixLen", json!(0)),
        ("IPAddress", json!("")),
        ("IPPrefixLen", json!(0)),
        ("IPv6Gateway", json!("")),
        ("MacAddress", json!("")),
    ] {
        let value = settings["Networks"][DEFAULT_NETWORK].get(member).cloned();
        settings[member] = value.filter(|value| !value.is_null()).unwrap_or(default);
    }
}

/// Returns the parsed create request, or the default if the container VM was not created through
/// the Docker API.
pub fn read_request(vm: &ContainerVm) -> CreateRequest {
    CreateRequest::read(checked_request(vm)).unwrap_or_default()
}

/// Decodes the parts of the stored request whose requested form the spec does not keep.
pub fn stored_definition(vm: &ContainerVm) -> Result<ContainerDefinition, crate::Invalid> {
    if vm.spec.docker_request.is_empty() {
        return Ok(ContainerDefinition::default());
    }
    let request = CreateRequest::read(checked_request(vm))?;
    let (storage, host) = (mounts::decode(&request)?, request.host_config.unwrap_or_default());
    Ok(ContainerDefinition {
        storage,
        confinement: confinement::decode(&host)?,
        health: request.healthcheck.unwrap_or_default().decode()?,
        log: host.log_config.unwrap_or_default().into(),
        ..ContainerDefinition::default()
    })
}

/// Returns the container's stored Docker create request as JSON, after
/// `fields::check_container_create`. Returns null if the container has no valid stored request.
pub fn checked_request(vm: &ContainerVm) -> Value {
    serde_json::from_str(&vm.spec.docker_request)
        .ok()
        .and_then(|body| crate::fields::check_container_create(body).ok())
        .unwrap_or_default()
}

/// Returns the effective health check: the client's settings override the image's.
fn health_check(
    request: &CreateRequest,
    context: &InspectContext<'_>,
) -> Option<HealthcheckRequest> {
    let image = context.image.and_then(|image| health::of_image(&image.document).0);
    let merged = request.healthcheck.clone().unwrap_or_default().over(image);
    (merged != HealthcheckRequest::default()).then_some(merged)
}

/// Renders the tmpfs entries of `Mounts`. Docker Engine lists tmpfs mounts from `--mount`, but not
/// from `--tmpfs`.
fn tmpfs_mounts(vm: &ContainerVm, request: &CreateRequest) -> Vec<Value> {
    let by_flag = request.host_config.iter().flat_map(|host| host.tmpfs.iter().flatten());
    let by_flag: Vec<String> = by_flag.map(|(path, _)| mounts::clean(path)).collect();
    let all = vm.spec.confinement().tmpfs.iter();
    let mounts = all.filter(|mount| !by_flag.contains(&mounts::clean(&mount.path))).map(|mount| {
        json!({
            "Type": "tmpfs", "Source": "", "Destination": mount.path, "Mode": "",
            "RW": !mount.read_only, "Propagation": "",
        })
    });
    mounts.collect()
}

fn bind(source: &str, path: &str, read_only: bool) -> Value {
    json!({
        "Type": "bind", "Source": source, "Destination": path,
        "Mode": if read_only { "ro" } else { "" }, "RW": !read_only, "Propagation": "rprivate",
    })
}

/// Renders the volume and bind mount entries of `Mounts`.
pub fn volumes(vm: &ContainerVm, context: &InspectContext<'_>) -> Vec<Value> {
    let entries = vm.spec.mounts().filter_map(|mount| {
        let mount = match mount {
            Mount::Volume(mount) => mount,
            Mount::Copy(copy) => return Some(bind(&copy.source, &copy.path, true)),
            Mount::Own(_) | Mount::Unknown(_) | Mount::Device(_) | Mount::Secret(_) => return None,
            Mount::Socket(it) => return Some(bind(&it.source, &it.path, it.read_only)),
        };
        let (found, source) = context.volumes.iter().find(|(found, _)| found.id == mount.volume)?;
        let pushed = mount.pushed_path().filter(|_| found.holds_pushed_files());
        if let Some(source) = pushed.filter(|_| mount.alias.is_none()) {
            return Some(bind(source, &mount.path, mount.read_only));
        }
        let (name, source) =
            (mount.alias.as_ref().unwrap_or(&found.name), pushed.unwrap_or(source));
        Some(json!({
            "Type": "volume", "Name": name, "Source": source, "Destination": mount.path,
            "Driver": volume::DRIVER, "Mode": if mount.read_only { "ro" } else { "z" },
            "RW": !mount.read_only, "Propagation": "",
        }))
    });
    entries.collect()
}

/// Returns the paths for `Config.Volumes` in `docker inspect`: every path that the client or the
/// image declares as a volume, regardless of the mount at that path, plus the paths of mounts
/// backed by the container's delta disk.
fn declared(
    vm: &ContainerVm,
    request: &CreateRequest,
    context: &InspectContext<'_>,
) -> Vec<String> {
    let by_client = request.volumes.iter().flat_map(|paths| paths.keys());
    let by_image = context.image.iter().flat_map(|image| &image.config.volumes);
    let own = vm.spec.mounts().filter_map(|mount| match mount {
        Mount::Own(path) => Some(path),
        Mount::Unknown(_)
        | Mount::Volume(_)
        | Mount::Device(_)
        | Mount::Copy(_)
        | Mount::Secret(_)
        | Mount::Socket(_) => None,
    });
    let mut paths: BTreeSet<String> = by_client.chain(by_image).cloned().collect();
    let clean: BTreeSet<String> = paths.iter().map(|path| mounts::clean(path)).collect();
    paths.extend(own.filter(|path| !clean.contains(path)));
    paths.into_iter().collect()
}

fn state(vm: &ContainerVm) -> ContainerState {
    let state = &vm.state;
    let end = last_end(state);
    let started = match state {
        VmState::Running { started_at, .. } => Some(*started_at),
        VmState::Pending { .. }
        | VmState::Created
        | VmState::Waiting { .. }
        | VmState::Starting { .. }
        | VmState::Exited { .. }
        | VmState::Removing { .. } => end.and_then(|(_, started, _)| started),
    };
    let finished = end.filter(|_| has_run(vm)).map(|(_, _, finished)| finished);
    let finished = finished.or(vm.ended_before);
    let exit = end.map(|(exit, ..)| exit);
    let restarting = vm.is_returning();
    // Docker Engine reports a restarting container as running.
    let running = matches!(state, VmState::Running { .. }) || restarting;
    let refused = match state {
        VmState::Pending { refused } | VmState::Waiting { refused, .. } => refused.as_ref(),
        VmState::Created
        | VmState::Starting { .. }
        | VmState::Running { .. }
        | VmState::Exited { .. }
        | VmState::Removing { .. } => None,
    };
    let error = refused.map(ToString::to_string).or(exit.map(|exit| exit.error.clone()));
    let show = |at: Option<Timestamp>| at.map_or_else(|| time::NEVER.to_owned(), time::show);
    ContainerState {
        status: Some(match status(vm) {
            "paused" => ContainerStateStatusEnum::PAUSED,
            "restarting" => ContainerStateStatusEnum::RESTARTING,
            "running" => ContainerStateStatusEnum::RUNNING,
            "exited" => ContainerStateStatusEnum::EXITED,
            "removing" => ContainerStateStatusEnum::REMOVING,
            _ => ContainerStateStatusEnum::CREATED,
        }),
        running: Some(running),
        paused: Some(vm.is_paused()),
        restarting: Some(restarting),
        oom_killed: Some(exit.is_some_and(|exit| exit.oom_killed)),
        dead: Some(false),
        // Docker Engine reports the container's PID on the host. Report 0, because the container's
        // process has a PID only inside the guest.
        pid: Some(0),
        exit_code: Some(exit.map_or(0, |exit| i64::from(exit.code))),
        error: Some(error.unwrap_or_default()),
        started_at: Some(show(started)),
        finished_at: Some(show(finished)),
        health: None,
    }
}

fn config(
    vm: &ContainerVm,
    request: &CreateRequest,
    context: &InspectContext<'_>,
) -> ContainerConfig {
    let spec = &vm.spec;
    let some = |list: &[String]| (!list.is_empty()).then(|| list.to_vec());
    ContainerConfig {
        hostname: Some(spec.hostname.clone()),
        domainname: Some(spec.domain_name.clone()),
        user: Some(spec.user.clone()),
        attach_stdin: Some(request.attach_stdin.unwrap_or(false)),
        attach_stdout: Some(request.attach_stdout.unwrap_or(false)),
        attach_stderr: Some(request.attach_stderr.unwrap_or(false)),
        exposed_ports: some(&spec.exposed_ports),
        tty: Some(spec.tty),
        open_stdin: Some(spec.open_stdin),
        stdin_once: Some(spec.stdin_once),
        env: Some(environment(vm, request)),
        cmd: some(&spec.command),
        image: Some(spec.image_reference.clone()),
        volumes: some(&declared(vm, request, context)),
        working_dir: Some(spec.working_directory.clone()),
        // If the client requested an empty entrypoint, show `[]` instead of null: in a create
        // request, `[]` clears the image's entrypoint, whereas null inherits it.
        entrypoint: some(&spec.entrypoint).or(request
            .entrypoint
            .clone()
            .map(|words| words.0)
            .filter(Vec::is_empty)),
        labels: Some(labels(vm, context).into_iter().collect()),
        stop_signal: stop_signal(vm, request, context),
        stop_timeout: request.stop_timeout.or_else(|| stop_timeout(vm)),
        ..ContainerConfig::default()
    }
}

/// Returns the stop signal as the client spelled it, or else as the image did. `None` if neither
/// sets a signal and the default applies.
fn stop_signal(
    vm: &ContainerVm,
    request: &CreateRequest,
    context: &InspectContext<'_>,
) -> Option<String> {
    let own = vm.spec.stop_signal;
    let image = context.image.and_then(|image| image.config.stop_signal.as_ref());
    let spellings = [request.stop_signal.as_ref(), image].into_iter().flatten();
    let spellings =
        spellings.filter(|text| !text.is_empty()).find(|text| signal::parse(text) == Ok(own));
    spellings.cloned().or_else(|| (own != signal::SIGTERM).then(|| signal::show(own)))
}

/// Returns the stop timeout of a container VM that was not created through the Docker API. `None`
/// for the default grace period.
fn stop_timeout(vm: &ContainerVm) -> Option<i64> {
    let seconds = vm.spec.stop_timeout_seconds.filter(|s| *s != STOP_TIMEOUT_SECONDS)?;
    Some(if seconds == FOR_EVER { -1 } else { i64::from(seconds) })
}

/// Returns the container's environment in Docker Engine's order: the client's variables first, then
/// the image's variables that the client did not override.
fn environment(vm: &ContainerVm, request: &CreateRequest) -> Vec<String> {
    fn name(entry: &str) -> &str {
        entry.split_once('=').map_or(entry, |(name, _)| name)
    }
    let requested = request.env.as_deref().unwrap_or_default();
    let names: BTreeSet<&str> = requested.iter().map(|entry| name(entry)).collect();
    let others = vm.spec.environment.iter().filter(|entry| !names.contains(name(entry)));
    requested.iter().chain(others).cloned().collect()
}

#[cfg(test)]
pub mod tests {
    use super::super::volume::tests::volume;
    use super::spec::ContainerOptions;
    use super::spec::tests::merged;
    use super::*;
    use berth_model::image::ImageConfig;
    use berth_model::{EndpointId, Epoch, Explanation, HostId, Meta, Resources, VolumeMount};

    pub fn vm(state: VmState, options: ContainerOptions) -> ContainerVm {
        let config = ImageConfig { command: vec!["sh".into()], ..ImageConfig::default() };
        ContainerVm {
            numa: berth_model::NumaNodes::NONE,
            reservation: None,
            displaced: false,
            paused: None,
            restarts: berth_model::Restarts::default(),
            visited: false,
            health: None,
            comes_back: false,
            ended_before: None,
            failed_on: Box::default(),
            relocated_from: None,
            extension: berth_model::Extension::EMPTY,
            id: ContainerId::from_bytes([7; 32]),
            name: "web".to_owned(),
            spec: std::sync::Arc::new(merged(options, config).unwrap().spec),
            state,
            epoch: Epoch(1),
            datastore: None,
            last_host: None,
            meta: Meta {
                endpoint: EndpointId::from_bytes([9; 16]),
                created: 4,
                modified: 5,
                created_at: Timestamp(1_700_000_000_000),
                labels: BTreeMap::new(),
            },
        }
    }

    pub fn running() -> VmState {
        VmState::Running {
            host: HostId::from_bytes([1; 16]),
            charge: Resources::default(),
            started_at: Timestamp(1_700_000_001_000),
            stop: None,
        }
    }

    pub fn exited(code: i32) -> VmState {
        VmState::Exited {
            exit: Exit { code, oom_killed: false, error: String::new() },
            started_at: Some(Timestamp(1_700_000_001_000)),
            finished_at: Timestamp(1_700_000_002_000),
        }
    }

    #[test]
    fn vm_states_map_to_docker_status_and_fields() {
        let show =
            |state| inspect(&vm(state, ContainerOptions::default()), &InspectContext::default());
        let waiting = show(VmState::Waiting { refused: Some(Explanation::default()), ended: None });
        assert_eq!(waiting["State"]["Status"], "created");
        assert_eq!(waiting["State"]["Error"], "0 of 0 hosts fit");
        let up = show(running());
        assert_eq!(
            (&up["State"]["Status"], &up["State"]["Running"]),
            (&json!("running"), &json!(true))
        );
        assert_eq!(up["State"]["FinishedAt"], time::NEVER);
        let down = show(exited(3));
        assert_eq!(
            (&down["State"]["Status"], &down["State"]["ExitCode"]),
            (&json!("exited"), &json!(3))
        );
        // Docker Engine keeps showing the previous run's finish time while the container runs
        // again.
        let ended_before = Some(Timestamp(1_700_000_002_000));
        let again = ContainerVm { ended_before, ..vm(running(), ContainerOptions::default()) };
        let again = inspect(&again, &InspectContext::default());
        assert_eq!(again["State"]["FinishedAt"], down["State"]["FinishedAt"]);
        assert_eq!(down["Name"], "/web");
        assert_eq!(down["Created"], "2023-11-14T22:13:20.000000000Z");
    }

    #[test]
    fn container_that_failed_to_start_shows_as_created() {
        let failed = VmState::Exited {
            exit: Exit { code: 127, oom_killed: false, error: "no such file".to_owned() },
            started_at: None,
            finished_at: Timestamp(1_700_000_002_000),
        };
        let mut vm = vm(failed, ContainerOptions::default());
        let state = inspect(&vm, &InspectContext::default())["State"].take();
        assert_eq!((&state["Status"], &state["ExitCode"]), (&json!("created"), &json!(127)));
        assert_eq!(state["FinishedAt"], time::NEVER);
        vm.ended_before = Some(Timestamp(1_700_000_001_000));
        assert_eq!(status(&vm), "exited", "an earlier run started and exited");
    }

    #[test]
    fn container_shows_as_exited_while_its_next_run_starts() {
        let (host, charge) = (HostId::from_bytes([1; 16]), Resources::default());
        let starting = VmState::Starting { host, charge, stop: None };
        let mut vm = vm(starting, ContainerOptions::default());
        assert_eq!(status(&vm), "created");
        vm.ended_before = Some(Timestamp(1_700_000_001_000));
        assert_eq!(status(&vm), "exited");
        vm.restarts.count = 1;
        assert_eq!(status(&vm), "restarting");
    }

    #[test]
    fn privileged_container_shows_null_for_unset_path_lists() {
        let show = |host: Value| {
            let body = json!({"HostConfig": host});
            let options = CreateRequest::read(body.clone()).unwrap().options().unwrap();
            let mut vm = vm(running(), options);
            std::sync::Arc::make_mut(&mut vm.spec).docker_request = body.to_string();
            let host = inspect(&vm, &InspectContext::default())["HostConfig"].take();
            json!([host["MaskedPaths"], host["ReadonlyPaths"]])
        };
        assert_eq!(show(json!({"Privileged": true})), json!([null, null]));
        assert_eq!(show(json!({"Privileged": true, "MaskedPaths": []})), json!([[], null]));
        assert_eq!(show(json!({}))[0][0], "/proc/asound");
    }

    #[test]
    fn unset_config_fields_are_null_or_omitted_like_docker() {
        let show = |body: Value| {
            let mut vm = vm(running(), ContainerOptions::default());
            let spec = std::sync::Arc::make_mut(&mut vm.spec);
            (spec.command, spec.entrypoint) = (vec![], vec!["sh".to_owned()]);
            (spec.stop_signal, spec.docker_request) = (9, body.to_string());
            inspect(&vm, &InspectContext::default())["Config"].take()
        };
        let bare = show(json!({}));
        for name in ["Cmd", "Volumes", "OnBuild"] {
            assert_eq!(bare.get(name), Some(&Value::Null), "{name}");
        }
        for name in ["Healthcheck", "Shell", "StopTimeout"] {
            assert_eq!(bare.get(name), None, "{name}");
        }
        assert_eq!(bare["StopSignal"], "SIGKILL");
        let explicit = show(json!({"StopSignal": "9", "StopTimeout": 10, "Shell": ["sh"]}));
        assert_eq!((&explicit["StopSignal"], &explicit["StopTimeout"]), (&json!("9"), &json!(10)));
        assert_eq!(explicit["Shell"], json!(["sh"]));
    }

    #[test]
    fn inspect_shows_volume_mounts_and_declared_volumes() {
        let mount = VolumeMount {
            alias: None,
            volume: volume("data").id,
            path: "/var/lib".to_owned(),
            read_only: true,
            copy: true,
            keep: false,
            link: None,
            subpath: String::new(),
            found: None,
        };
        let texts = [Mount::Volume(mount).text(), "/own".to_owned()];
        let mut vm = vm(
            running(),
            ContainerOptions { volumes: texts.into(), ..ContainerOptions::default() },
        );
        std::sync::Arc::make_mut(&mut vm.spec).docker_request =
            json!({"Volumes": {"/var/lib/": {}}}).to_string();
        let volumes = [volume("data")];
        let context = InspectContext {
            volumes: volumes.iter().map(|volume| (volume, "ssd:volumes/x".to_owned())).collect(),
            ..InspectContext::default()
        };
        let inspected = inspect(&vm, &context);
        assert_eq!(
            inspected["Mounts"],
            json!([{
                "Type": "volume", "Name": "data", "Source": "ssd:volumes/x", "Destination": "/var/lib",
                "Driver": "local", "Mode": "ro", "RW": false, "Propagation": "",
            }])
        );
        assert_eq!(inspected["Config"]["Volumes"], json!({"/own": {}, "/var/lib/": {}}));
    }
}
