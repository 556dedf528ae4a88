//! Builds the spec of a container VM. The client's options override the image's config, which
//! overrides the endpoint's defaults. Both the Docker endpoint and `/v1` use it.

use super::health::{self, HealthcheckRequest};
use super::log::{self, LogConfigRequest};
use super::request::NO_SWAP;
use super::{confinement, signal};
use crate::translate::Invalid;
use crate::translate::volume::mounts;
use berth_model::container::disk_limits::DiskLimits;
use berth_model::container::{BOOT_LABEL, COLD_BOOT, NetworkMode, label_warnings};
use berth_model::endpoint::EndpointDefaults;
use berth_model::image::ImageConfig;
use berth_model::placement::demand::Demand;
use berth_model::secret::SecretKind;
use berth_model::volume::{DEFAULT_STORE, Mount};
use berth_model::{
    Bytes, ClusterId, Confinement, ContainerId, ContainerSpec, DatastoreId, HostId, Image,
    MilliCpus, RestartPolicy, Shares,
};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// A client's options for a container. Empty values and `None` mean unset.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ContainerOptions {
    /// An empty list, or a list of one empty string, clears the image's entrypoint.
    pub entrypoint: Option<Vec<String>>,
    pub command: Vec<String>,
    pub environment: Vec<String>,
    pub working_directory: String,
    pub user: String,
    pub hostname: String,
    pub domain_name: String,
    pub tty: bool,
    pub open_stdin: bool,
    pub stdin_once: bool,
    pub stop_signal: Option<u8>,
    /// Grace period of a container stop, in seconds. With [`FOR_EVER`], a stop waits indefinitely
    /// and never kills the process.
    pub stop_timeout: Option<u32>,
    pub cpu: Option<MilliCpus>,
    pub memory: Option<Bytes>,
    /// Whether the client requested swap in addition to the memory limit.
    pub swap: bool,
    pub disk: Option<DiskSize>,
    /// The network mode. Defaults to egress-only networking.
    pub network: Option<NetworkMode>,
    pub auto_remove: bool,
    /// Mounts, encoded as in `ContainerSpec::volumes`.
    pub volumes: Vec<String>,
    pub exposed_ports: Vec<String>,
    pub extra_hosts: Vec<(String, String)>,
    pub dns: Vec<String>,
    pub dns_search: Vec<String>,
    pub shm_size: Option<Bytes>,
    pub labels: BTreeMap<String, String>,
    pub confinement: Confinement,
    pub memory_reservation: Option<Bytes>,
    /// Relative CPU weight; see `Shares::cpu`.
    pub cpu_shares: Option<u16>,
    /// Warning for the client if the requested CPU shares were rounded.
    pub shares_warning: Option<String>,
    pub restart: RestartPolicy,
    pub health: HealthcheckRequest,
    /// Shell command that runs a `CMD-SHELL` health check.
    pub shell: Vec<String>,
    pub log: LogConfigRequest,
}

/// Size of a delta disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskSize(pub Bytes);

/// Where the container may be placed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PlacementScope {
    pub cluster: Option<ClusterId>,
    pub host: Option<HostId>,
    pub datastore: Option<DatastoreId>,
}

/// A container spec, and warnings for the client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Merged {
    pub spec: ContainerSpec,
    pub warnings: Vec<String>,
}

/// A stop grace period that is effectively infinite (136 years).
pub const FOR_EVER: u32 = u32::MAX;

pub const STOP_TIMEOUT_SECONDS: u32 = 10;
const SHM_SIZE: Bytes = Bytes::mib(64);

/// Merges the client's options, the image's config and the endpoint's defaults as Docker Engine
/// does. `reference` is the image name as the client wrote it. `body` is the verbatim request,
/// stored for inspect.
pub fn merge(
    id: ContainerId,
    options: ContainerOptions,
    image: &Image,
    reference: &str,
    defaults: &EndpointDefaults,
    within: PlacementScope,
    body: String,
) -> Result<Merged, Invalid> {
    let config = &image.config;
    let (entrypoint, command) = command_line(&options, config);
    if entrypoint.is_empty() && command.is_empty() {
        return Err(Invalid::bad("no command specified"));
    }
    let working_directory = working_directory(&options, config)?;
    check_texts(&options)?;
    options.health.validate()?;
    check_sizes(&options)?;
    let volumes = volumes(&options, config);
    let stop_signal = match (options.stop_signal, config.stop_signal.as_deref()) {
        (Some(signal), _) => signal,
        (None, Some(text)) if !text.is_empty() => signal::parse(text)?,
        (None, Some(_) | None) => signal::SIGTERM,
    };
    let mut labels = config.labels.clone();
    // Only the client chooses secrets. An image's label must not appear in `docker inspect` either,
    // from where a client would copy it to a new container.
    for kind in [SecretKind::Secret, SecretKind::Config] {
        labels.remove(kind.mount_label());
    }
    labels.extend(options.labels);
    DiskLimits::check(&labels).map_err(Invalid::bad)?;
    if let Some(value) = labels.get(BOOT_LABEL).filter(|value| *value != COLD_BOOT) {
        return Err(Invalid::bad(format!(
            "unknown label value {BOOT_LABEL}={value}; use {COLD_BOOT} to boot the VM from \
             scratch, or leave the label out to start it from a template"
        )));
    }
    let (health, shell) = health::of_image(&image.document);
    let shell = [options.shell, shell.unwrap_or_default(), default_shell()];
    let shell = shell.into_iter().find(|words| !words.is_empty()).unwrap_or_default();
    let health = options.health.over(health);
    let mut warnings = warnings(&volumes);
    warnings.extend(options.swap.then(|| NO_SWAP.to_owned()));
    warnings.extend(options.shares_warning);
    warnings.extend(label_warnings(&labels));
    warnings.extend(health.unknown_kind().map(|kind| {
        format!(
            "Unknown healthcheck type '{kind}' (expected 'CMD'): the container has no health check"
        )
    }));
    let health = health.check(&shell)?.map(Box::new);
    let hostname = if options.hostname.is_empty() { id.short() } else { options.hostname };
    // With a cpuset but no CPU limit, allocate enough vCPUs to include the highest CPU in the set.
    let cpuset_size = confinement::highest_cpu(&options.confinement.cpus)?.map_or(0, |cpu| cpu + 1);
    let demand = Demand {
        cpu: options.cpu.unwrap_or_else(|| defaults.cpu.max(MilliCpus::whole(cpuset_size))),
        memory: options.memory.unwrap_or(defaults.memory),
        memory_reservation: options.memory_reservation.unwrap_or_default(),
        shares: Shares { cpu: options.cpu_shares, memory: None },
        disk: options.disk.map_or(defaults.disk, |size| size.0),
        cluster: within.cluster,
        host: within.host,
        datastore: within.datastore,
        ..Demand::default()
    };
    check_demand(&demand, &options.confinement.cpus)?;
    let spec = ContainerSpec {
        image: image.id,
        image_reference: reference.to_owned(),
        entrypoint,
        command,
        environment: environment(&config.environment, &options.environment),
        working_directory,
        user: first_of(&options.user, &config.user),
        hostname,
        domain_name: options.domain_name,
        tty: options.tty,
        open_stdin: options.open_stdin,
        stdin_once: options.stdin_once,
        stop_signal,
        stop_timeout_seconds: Some(options.stop_timeout.unwrap_or(STOP_TIMEOUT_SECONDS)),
        demand,
        network: options.network.unwrap_or(NetworkMode::Egress),
        auto_remove: options.auto_remove,
        volumes,
        exposed_ports: union(&config.exposed_ports, &options.exposed_ports),
        extra_hosts: options.extra_hosts,
        dns: options.dns,
        dns_search: options.dns_search,
        shm_size: options.shm_size.unwrap_or(SHM_SIZE),
        labels,
        confinement: options.confinement.boxed(),
        restart: options.restart,
        health,
        log: log::read(&options.log, id)?,
        docker_request: body,
    };
    Ok(Merged { spec, warnings })
}

/// Docker's minimum memory limit for a container.
pub const MEMORY_MIN: Bytes = Bytes::mib(6);
/// Minimum size of a delta disk. A smaller disk cannot hold a journaling file system.
const DISK_MIN: Bytes = Bytes::mib(16);

/// Rejects memory and disk sizes that the scheduler would accept but that are too small for a
/// container to run.
fn check_sizes(options: &ContainerOptions) -> Result<(), Invalid> {
    if options.memory.is_some_and(|memory| memory < MEMORY_MIN) {
        return Err(Invalid::bad("Minimum memory limit allowed is 6MB"));
    }
    if options.disk.is_some_and(|size| size.0 < DISK_MIN) {
        return Err(Invalid::bad("the disk of a container VM must be at least 16 MiB"));
    }
    Ok(())
}

fn default_shell() -> Vec<String> {
    vec!["/bin/sh".to_owned(), "-c".to_owned()]
}

/// Checks a container's requested resources for consistency: the memory reservation must not exceed
/// the limit, and the cpuset `cpus` may name only virtual CPUs that the VM has.
pub fn check_demand(demand: &Demand, cpus: &str) -> Result<(), Invalid> {
    if demand.memory_reservation > demand.memory {
        return Err(Invalid::bad(
            "Minimum memory limit can not be less than memory reservation limit, see usage",
        ));
    }
    let vcpus = demand.vcpus();
    match confinement::highest_cpu(cpus)? {
        Some(highest) if highest >= vcpus => Err(Invalid::bad(format!(
            "Requested CPUs are not available - requested {cpus}, available: 0-{}: the container \
             VM has {vcpus} of its own; request more with --cpus",
            vcpus - 1
        ))),
        Some(_) | None => Ok(()),
    }
}

/// Returns the entrypoint and the command. A client entrypoint replaces the image's entrypoint and
/// discards the image's command. A single empty string clears the entrypoint.
fn command_line(options: &ContainerOptions, image: &ImageConfig) -> (Vec<String>, Vec<String>) {
    let client_entrypoint = options.entrypoint.as_deref();
    let command =
        if client_entrypoint.is_none_or(<[String]>::is_empty) && options.command.is_empty() {
            image.command.clone()
        } else {
            options.command.clone()
        };
    let entrypoint = match client_entrypoint {
        None => image.entrypoint.clone(),
        Some([word]) if word.is_empty() => Vec::new(),
        Some(words) => words.to_vec(),
    };
    (entrypoint, command)
}

/// Returns the client's working directory in normalized form, or else the image's as it is.
fn working_directory(options: &ContainerOptions, image: &ImageConfig) -> Result<String, Invalid> {
    let path = first_of(&options.working_directory, &image.working_directory);
    if !path.is_empty() && !path.starts_with('/') {
        return Err(Invalid::bad(format!(
            "the working directory '{path}' is invalid, it needs to be an absolute path"
        )));
    }
    Ok(if options.working_directory.is_empty() { path } else { mounts::clean(&path) })
}

/// Merges environments: the client's variables replace the image's in place, and new variables are
/// appended. A client entry without `=` removes the variable.
pub(in crate::translate) fn environment(image: &[String], client: &[String]) -> Vec<String> {
    fn name(entry: &str) -> &str {
        entry.split_once('=').map_or(entry, |(name, _)| name)
    }
    let mut merged: Vec<Option<&String>> = image.iter().map(Some).collect();
    // An image can list a name twice. A client's entry affects the first remaining position.
    let mut positions: BTreeMap<&str, VecDeque<usize>> = BTreeMap::new();
    for (position, entry) in image.iter().enumerate() {
        positions.entry(name(entry)).or_default().push_back(position);
    }
    for entry in client {
        let known = positions.entry(name(entry)).or_default();
        match (known.front().copied(), entry.contains('=')) {
            (Some(position), true) => merged[position] = Some(entry),
            (Some(position), false) => {
                merged[position] = None;
                known.pop_front();
            }
            (None, true) => {
                known.push_back(merged.len());
                merged.push(Some(entry));
            }
            (None, false) => {}
        }
    }
    merged.into_iter().flatten().cloned().collect()
}

/// Validates the strings in the options. Rejects NUL bytes, at which the guest kernel would
/// silently truncate a string.
fn check_texts(options: &ContainerOptions) -> Result<(), Invalid> {
    let words =
        options.entrypoint.iter().flatten().chain(&options.command).chain(&options.environment);
    for text in words.chain([&options.user, &options.working_directory]) {
        if text.contains('\0') {
            return Err(Invalid::bad(format!("{text:?} contains a zero byte")));
        }
    }
    for entry in &options.environment {
        if entry.is_empty() || entry.starts_with('=') {
            return Err(Invalid::bad(format!("invalid environment variable: {entry}")));
        }
    }
    check_host_name(&options.hostname)?;
    for text in options.dns.iter() {
        if text.parse::<std::net::IpAddr>().is_err() {
            return Err(Invalid::bad(format!("{text} is not an ip address")));
        }
    }
    Ok(())
}

fn check_host_name(name: &str) -> Result<(), Invalid> {
    let fits = name.len() <= 63
        && name.bytes().all(|b| b.is_ascii_alphanumeric() || b"-_.".contains(&b))
        && !name.starts_with(['-', '.']);
    if fits { Ok(()) } else { Err(Invalid::bad(format!("invalid hostname format: {name}"))) }
}

/// Returns the client's mounts, plus the volumes that the image declares at paths that the client
/// left free. An image's volume always becomes a directory on the delta disk: its path is never
/// parsed as berth's text encoding of another mount type.
fn volumes(options: &ContainerOptions, image: &ImageConfig) -> Vec<String> {
    let mounted = options.volumes.iter().map(|text| Mount::read(text).path().to_owned());
    let tmpfs = options.confinement.tmpfs.iter().map(|mount| mounts::clean(&mount.path));
    let taken: BTreeSet<String> = mounted.chain(tmpfs).collect();
    let of_image = image.volumes.iter().map(|path| mounts::clean(path));
    let of_image = of_image.filter(|path| path != "/" && !taken.contains(path));
    options.volumes.iter().cloned().chain(of_image).collect::<BTreeSet<_>>().into_iter().collect()
}

fn warnings(volumes: &[String]) -> Vec<String> {
    let own = volumes.iter().filter_map(|text| match Mount::read(text) {
        Mount::Own(path) => Some(path),
        Mount::Volume(_) | Mount::Device(_) | Mount::Copy(_) | Mount::Secret(_) => None,
    });
    own.map(|path| {
        format!(
            "volume {path} is stored in the container's delta disk, because there is no volume \
             store {DEFAULT_STORE}: its data is removed with the container"
        )
    })
    .collect()
}

fn first_of(client: &str, image: &str) -> String {
    if client.is_empty() { image.to_owned() } else { client.to_owned() }
}

fn union(one: &[String], other: &[String]) -> Vec<String> {
    one.iter().chain(other).collect::<BTreeSet<_>>().into_iter().cloned().collect()
}

/// Rejects a spec with the label that marks an endpoint's builder VM. A client's container must not
/// impersonate the builder, which is hidden from Docker clients and receives the endpoint's builds.
pub fn check_not_builder(spec: &ContainerSpec) -> Result<(), Invalid> {
    let label = berth_model::builder::BUILDER_LABEL;
    match spec.labels.contains_key(label) {
        true => Err(Invalid::bad(format!("the label {label} is reserved; use another name"))),
        false => Ok(()),
    }
}

#[cfg(test)]
pub mod tests;
