//! `_ping`, `version` and `info`.

use super::answer::{self, Answer};
use super::call::Call;
use super::error::DockerError;
use berth_api_operations::access::Denied;
use berth_api_operations::{View, clock};
use berth_docker_notation::container::DRIVER;
use berth_docker_notation::version::{API_VERSION, API_VERSION_MIN, ApiVersion, ENGINE_VERSION};
use berth_docker_notation::{network, time, volume};
use berth_model::rejection::QuotaKind;
use berth_model::{ClusterId, Endpoint, Host, HostFacts, HostState, VmState};
use berth_scheduler::Fleet;
use bollard_stubs::models::{
    SystemInfo, SystemVersion, SystemVersionComponents, SystemVersionPlatform,
};
use hyper::StatusCode;
use hyper::header::{CACHE_CONTROL, HeaderName, HeaderValue, PRAGMA};
use serde_json::{Value, json};
use std::collections::BTreeSet;

const BUILD: &str = env!("CARGO_PKG_VERSION");
const ARCHITECTURE: &str = if cfg!(target_arch = "x86_64") { "amd64" } else { "arm64" };
/// The key under which clients store their credentials for the default registry.
const INDEX_SERVER: &str = "https://index.docker.io/v1/";

pub(super) fn ping(call: &Call) -> Answer {
    let mut answer = answer::text(StatusCode::OK, if call.is_head() { "" } else { "OK" });
    let headers = answer.headers_mut();
    // `Builder-Version: 2` makes Docker clients use BuildKit for builds.
    headers.insert(HeaderName::from_static("builder-version"), HeaderValue::from_static("2"));
    // A ping needs no leader, so it reads this replica's own state.
    let fleet = call.newest();
    let swarm = fleet.endpoint_named(&call.endpoint).and_then(|endpoint| fleet.swarm(endpoint.id));
    let swarm = if swarm.is_some() { "active/manager" } else { "inactive" };
    headers.insert(HeaderName::from_static("swarm"), HeaderValue::from_static(swarm));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-cache, no-store, must-revalidate"));
    headers.insert(PRAGMA, HeaderValue::from_static("no-cache"));
    answer
}

pub(super) async fn version(call: &Call) -> Result<Answer, DockerError> {
    let view = call.view().await?;
    let hypervisors = distinct_facts(&view, |facts| &facts.hypervisor);
    let component = |name: &str, version: String, details: &[(&str, &str)]| {
        let details = details.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())).collect();
        SystemVersionComponents { name: name.to_owned(), version, details: Some(details) }
    };
    let engine = component(
        "Engine",
        ENGINE_VERSION.to_owned(),
        &[
            ("ApiVersion", API_VERSION),
            ("MinAPIVersion", API_VERSION_MIN),
            ("Os", "linux"),
            ("Arch", ARCHITECTURE),
            ("Experimental", "false"),
        ],
    );
    let mut components = vec![engine, component("berth", BUILD.to_owned(), &[])];
    components
        .extend(hypervisors.iter().map(|name| component("Hypervisor", (*name).to_owned(), &[])));
    let version = SystemVersion {
        platform: Some(SystemVersionPlatform { name: format!("berth {BUILD}") }),
        components: Some(components),
        version: Some(ENGINE_VERSION.to_owned()),
        api_version: Some(API_VERSION.to_owned()),
        min_api_version: Some(API_VERSION_MIN.to_owned()),
        git_commit: Some(String::new()),
        go_version: Some(String::new()),
        os: Some("linux".to_owned()),
        arch: Some(ARCHITECTURE.to_owned()),
        kernel_version: Some(kernels(&view)),
        experimental: Some(false),
        build_time: Some(String::new()),
    };
    Ok(answer::json(StatusCode::OK, &json!(version)))
}

/// Returns the distinct non-empty values that the endpoint's hosts report for one field of
/// `HostFacts`, such as the kernel version.
fn distinct_facts(view: &View, field: fn(&HostFacts) -> &str) -> BTreeSet<&str> {
    let hosts = view.fleet.hosts_allowed(view.endpoint);
    hosts.map(|host| field(&host.facts)).filter(|field| !field.is_empty()).collect()
}

/// Returns the kernel versions of the hosts, since Docker Engine also reports the host kernel.
/// Usually all hosts run the same version.
fn kernels(view: &View) -> String {
    distinct_facts(view, |facts| &facts.kernel).into_iter().collect::<Vec<_>>().join(", ")
}

pub(super) async fn info(call: &Call) -> Result<Answer, DockerError> {
    let view = call.view().await?;
    let fleet = &view.fleet;
    let (mut running, mut paused, mut all) = (0, 0, 0);
    for vm in view.containers() {
        all += 1;
        paused += i64::from(vm.is_paused());
        running += i64::from(matches!(vm.state, VmState::Running { .. }) && !vm.is_paused());
    }
    let endpoint = fleet.endpoint(view.endpoint).ok_or(Denied::UnknownEndpoint)?;
    let hosts: Vec<&Host> =
        fleet.clusters_of(endpoint.id).flat_map(|it| fleet.hosts_of(it.id)).collect();
    let datastores: BTreeSet<_> = hosts.iter().flat_map(|it| it.facts.datastores.keys()).collect();
    let connected: Vec<_> =
        hosts.iter().filter(|host| matches!(host.state, HostState::Connected { .. })).collect();
    let cpus: u64 = connected.iter().map(|host| host.facts.capacity.cpu.0).sum();
    let memory: u64 = connected.iter().map(|host| host.facts.capacity.memory.0).sum();
    let cpus = endpoint.quota.cpu.map_or(cpus, |quota| cpus.min(quota.0.next_multiple_of(1000)));
    let memory = endpoint.quota.memory.map_or(memory, |quota| memory.min(quota.0));
    let signed = |value: u64| Some(i64::try_from(value).unwrap_or(i64::MAX));
    let pair = |name: &str, value: String| vec![name.to_owned(), value];
    let mut status = vec![
        pair("Cell", fleet.cell().map(|cell| cell.to_string()).unwrap_or_default()),
        pair("Clusters", fleet.clusters_of(endpoint.id).count().to_string()),
        pair("Hosts", format!("{} ({} connected)", hosts.len(), connected.len())),
        pair("Datastores", datastores.len().to_string()),
    ];
    status.extend(limits(fleet, endpoint).into_iter().map(|(name, value)| pair(name, value)));
    let mut warnings = Vec::new();
    let silent = hosts.len() - connected.len();
    if silent > 0 {
        warnings.push(format!("WARNING: {silent} hosts are unresponsive"));
    }
    let images = fleet.images_of(view.endpoint).count();
    let info = SystemInfo {
        id: Some(endpoint.id.to_string()),
        containers: Some(all),
        containers_running: Some(running),
        containers_paused: Some(paused),
        containers_stopped: Some(all - running - paused),
        images: Some(i64::try_from(images).unwrap_or(i64::MAX)),
        driver: Some(DRIVER.to_owned()),
        driver_status: Some(status),
        docker_root_dir: Some(String::new()),
        memory_limit: Some(true),
        swap_limit: Some(false),
        cpu_cfs_period: Some(true),
        cpu_cfs_quota: Some(true),
        cpu_shares: Some(connected.iter().any(|host| host.facts.supply.shares)),
        cpu_set: Some(true),
        pids_limit: Some(true),
        oom_kill_disable: Some(false),
        ipv4_forwarding: Some(true),
        debug: Some(false),
        system_time: Some(time::show(clock::now())),
        logging_driver: Some("json-file".to_owned()),
        kernel_version: Some(kernels(&view)),
        operating_system: Some(format!("berth {BUILD}")),
        os_version: Some(String::new()),
        os_type: Some("linux".to_owned()),
        architecture: Some(std::env::consts::ARCH.to_owned()),
        ncpu: signed(cpus / 1000),
        mem_total: signed(memory),
        name: Some(endpoint.name.clone()),
        labels: Some(Vec::new()),
        experimental_build: Some(false),
        server_version: Some(ENGINE_VERSION.to_owned()),
        default_runtime: Some("vm".to_owned()),
        live_restore_enabled: Some(true),
        init_binary: Some(String::new()),
        // The guest agent gives each container a cgroup namespace.
        security_options: Some(vec!["name=cgroupns".to_owned()]),
        index_server_address: Some(INDEX_SERVER.to_owned()),
        warnings: Some(warnings),
        ..SystemInfo::default()
    };
    let mut value = json!(info);
    value["Swarm"] = super::services::swarm::info(call, &view);
    let overlay = view.is_swarm().then_some(network::OVERLAY);
    let drivers: Vec<&str> = ["bridge", "none"].into_iter().chain(overlay).collect();
    value["Plugins"] = json!({
        "Volume": [volume::DRIVER],
        "Network": drivers,
        "Log": ["json-file", "local", "none", "syslog"],
    });
    value["Runtimes"] = json!({"vm": {"path": "qemu"}, "runc": {"path": "qemu"}});
    value["RegistryConfig"] =
        json!({"InsecureRegistryCIDRs": [], "IndexConfigs": {}, "Mirrors": []});
    // Clients choose by these fields which cgroup files to read in a container, so they describe
    // the guest and not the host.
    value["CgroupDriver"] = json!("cgroupfs");
    value["CgroupVersion"] = json!("2");
    info_to_older(&mut value, call.version);
    Ok(answer::json(StatusCode::OK, &value))
}

/// Adds the fields of `GET /info` that later API versions have dropped.
fn info_to_older(info: &mut Value, version: ApiVersion) {
    if version.is_before(50) {
        info["BridgeNfIptables"] = json!(false);
        info["BridgeNfIp6tables"] = json!(false);
    }
    if version.is_before(47) {
        info["RegistryConfig"]["AllowNondistributableArtifactsCIDRs"] = Value::Null;
        info["RegistryConfig"]["AllowNondistributableArtifactsHostnames"] = Value::Null;
    }
    if version.is_before(25) {
        info["ExecutionDriver"] = json!("<not supported>");
        info["SecurityOptions"] = json!(["cgroupns"]);
    }
}

/// Returns the endpoint's quotas with their usage, and its other limits. Limits that are not set
/// are omitted.
fn limits(fleet: &Fleet, endpoint: &Endpoint) -> Vec<(&'static str, String)> {
    let Endpoint { id, quota, policy, .. } = endpoint;
    let (used, (images, image_bytes)) = (fleet.usage(*id), fleet.image_usage(*id));
    let quotas = [
        ("CPU Quota", QuotaKind::Cpu, used.cpu.0, quota.cpu.map(|it| it.0)),
        ("Memory Quota", QuotaKind::Memory, used.memory.0, quota.memory.map(|it| it.0)),
        ("Disk Quota", QuotaKind::Disk, used.disk.0, quota.disk.map(|it| it.0)),
        (
            "Container Quota",
            QuotaKind::Containers,
            used.containers.into(),
            quota.containers.map(u64::from),
        ),
        ("Image Quota", QuotaKind::Images, images, policy.max_images.map(u64::from)),
        (
            "Image Size Quota",
            QuotaKind::ImageBytes,
            image_bytes.0,
            policy.max_image_bytes.map(|it| it.0),
        ),
        (
            "Network Quota",
            QuotaKind::Networks,
            fleet.network_usage(*id),
            policy.max_networks.map(u64::from),
        ),
    ];
    let quotas = quotas.into_iter().filter_map(|(name, kind, used, limit)| {
        Some((name, format!("{} of {}", kind.amount(used), kind.amount(limit?))))
    });
    let name = |id: &ClusterId| fleet.cluster(*id).map(|cluster| cluster.name.clone());
    let lists: [(_, Vec<String>); 5] = [
        ("Allowed Clusters", policy.clusters.iter().filter_map(name).collect()),
        ("Default Cluster", policy.default_cluster.iter().filter_map(name).collect()),
        ("Port Ranges", policy.ports.iter().map(ToString::to_string).collect()),
        ("Allowed Registries", policy.registries.clone()),
        ("Requests per Second", policy.requests_per_second.iter().map(u32::to_string).collect()),
    ];
    let lists = lists.into_iter().filter(|(_, values)| !values.is_empty());
    quotas.chain(lists.map(|(name, values)| (name, values.join(", ")))).collect()
}
