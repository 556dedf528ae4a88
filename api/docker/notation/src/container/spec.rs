//! Builds the spec of a container VM. The client's options override the image's config, which
//! overrides the endpoint's defaults. Both the Docker endpoint and `/v1` use it.

use super::health::{self, HealthcheckRequest};
use super::log;
use super::{confinement, signal};
use crate::Invalid;
use crate::volume::mounts;
use berth_model::container::definition::{
    ContainerDefinition, HealthDefinition, NetworkDefinition, ProcessDefinition, ResourceDefinition,
};
use berth_model::container::disk_limits::DiskLimits;
use berth_model::container::health::HealthCheck;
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

/// The parts of a spec that the create operation has resolved from the definition.
pub struct Resolved {
    pub id: ContainerId,
    pub confinement: Confinement,
    pub network: NetworkMode,
    pub mounts: Vec<Mount>,
    pub within: PlacementScope,
    /// The text for `docker inspect`.
    pub document: String,
}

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

/// Makes the checks that need no image, and returns the confinement.
pub fn check(definition: &ContainerDefinition) -> Result<Confinement, Invalid> {
    DiskLimits::check(&definition.labels).map_err(Invalid::bad)?;
    if definition.auto_remove && definition.restart != RestartPolicy::No {
        return Err(Invalid::bad("can't create 'AutoRemove' container with restart policy"));
    }
    confinement::resolve(
        definition.confinement.clone(),
        definition.storage.tmpfs().cloned().collect(),
    )
}

/// Merges the definition, the image's config and the endpoint's defaults as Docker Engine does.
pub fn build(
    definition: ContainerDefinition,
    resolved: Resolved,
    image: &Image,
    defaults: &EndpointDefaults,
) -> Result<Merged, Invalid> {
    let ContainerDefinition {
        image: image_reference,
        labels,
        process,
        resources,
        storage: _,
        network,
        confinement: _,
        health,
        log,
        restart,
        auto_remove,
    } = definition;
    let (id, config) = (resolved.id, &image.config);
    let (entrypoint, command) = command_line(&process, config);
    if entrypoint.is_empty() && command.is_empty() {
        return Err(Invalid::bad("no command specified"));
    }
    let working_directory = working_directory(&process, config)?;
    check_texts(&process, &network)?;
    let ProcessDefinition {
        entrypoint: _,
        command: _,
        working_directory: _,
        environment: variables,
        user,
        tty,
        open_stdin,
        stdin_once,
        stop_signal,
        stop_timeout_seconds,
        shell,
    } = process;
    let NetworkDefinition {
        nics: _,
        ports: _,
        publish_all: _,
        exposed_ports,
        hostname,
        domain_name,
        extra_hosts,
        dns,
        dns_search,
    } = network;
    let stop_signal = match (stop_signal, config.stop_signal.as_deref()) {
        (Some(signal), _) => signal,
        (None, Some(text)) if !text.is_empty() => signal::parse(text)?,
        (None, Some(_) | None) => signal::SIGTERM,
    };
    let (volumes, labels) = (volumes(&resolved, config), merged_labels(labels, config)?);
    let mut warnings = warnings(&volumes);
    warnings.extend(label_warnings(&labels));
    let spec = ContainerSpec {
        image: image.id,
        image_reference,
        entrypoint,
        command,
        environment: environment(&config.environment, &variables),
        working_directory,
        user: first_of(&user, &config.user),
        hostname: first_of(&hostname, &id.short()),
        domain_name,
        tty,
        open_stdin,
        stdin_once,
        stop_signal,
        stop_timeout_seconds: Some(stop_timeout_seconds.unwrap_or(STOP_TIMEOUT_SECONDS)),
        demand: demand(resources, &resolved, defaults)?,
        network: resolved.network,
        auto_remove,
        volumes,
        exposed_ports: union(&config.exposed_ports, &exposed_ports),
        extra_hosts,
        dns,
        dns_search,
        shm_size: resources.shm_size.unwrap_or(SHM_SIZE),
        labels,
        confinement: resolved.confinement.boxed(),
        restart,
        health: health_check(health, shell, image, &mut warnings)?.map(Box::new),
        log: log::resolve(log, id)?,
        docker_request: resolved.document,
    };
    Ok(Merged { spec, warnings })
}

fn merged_labels(
    own: BTreeMap<String, String>,
    config: &ImageConfig,
) -> Result<BTreeMap<String, String>, Invalid> {
    let mut labels = config.labels.clone();
    // Only the client chooses secrets. An image's label must not appear in `docker inspect` either,
    // from where a client would copy it to a new container.
    for kind in [SecretKind::Secret, SecretKind::Config] {
        labels.remove(kind.mount_label());
    }
    labels.extend(own);
    DiskLimits::check(&labels).map_err(Invalid::bad)?;
    if let Some(value) = labels.get(BOOT_LABEL).filter(|value| *value != COLD_BOOT) {
        return Err(Invalid::bad(format!(
            "unknown label value {BOOT_LABEL}={value}; use {COLD_BOOT} to boot the VM from \
             scratch, or leave the label out to start it from a template"
        )));
    }
    Ok(labels)
}

fn health_check(
    own: HealthDefinition,
    own_shell: Vec<String>,
    image: &Image,
    warnings: &mut Vec<String>,
) -> Result<Option<HealthCheck>, Invalid> {
    let (health, shell) = health::of_image(&image.document);
    let shell = [own_shell, shell.unwrap_or_default(), default_shell()];
    let shell = shell.into_iter().find(|words| !words.is_empty()).unwrap_or_default();
    let health = HealthcheckRequest::from(own).over(health);
    warnings.extend(health.warning());
    health.check(&shell)
}

fn demand(
    resources: ResourceDefinition,
    resolved: &Resolved,
    defaults: &EndpointDefaults,
) -> Result<Demand, Invalid> {
    check_sizes(&resources)?;
    let ResourceDefinition { cpu, cpu_shares, memory, memory_reservation, disk, shm_size: _ } =
        resources;
    let (cpus, PlacementScope { cluster, host, datastore }) =
        (&resolved.confinement.cpus, resolved.within);
    // With a cpuset but no CPU limit, allocate enough vCPUs to include the highest CPU in the set.
    let cpuset_size = confinement::highest_cpu(cpus)?.map_or(0, |cpu| cpu + 1);
    let demand = Demand {
        cpu: cpu.unwrap_or_else(|| defaults.cpu.max(MilliCpus::whole(cpuset_size))),
        memory: memory.unwrap_or(defaults.memory),
        memory_reservation: memory_reservation.unwrap_or_default(),
        shares: Shares { cpu: cpu_shares, memory: None },
        disk: disk.unwrap_or(defaults.disk),
        cluster,
        host,
        datastore,
        ..Demand::default()
    };
    check_demand(&demand, cpus).map(|()| demand)
}

/// Docker's minimum memory limit for a container.
pub const MEMORY_MIN: Bytes = Bytes::mib(6);
/// Minimum size of a delta disk. A smaller disk cannot hold a journaling file system.
const DISK_MIN: Bytes = Bytes::mib(16);

/// Rejects memory and disk sizes that the scheduler would accept but that are too small for a
/// container to run.
fn check_sizes(options: &ResourceDefinition) -> Result<(), Invalid> {
    if options.memory.is_some_and(|memory| memory < MEMORY_MIN) {
        return Err(Invalid::bad("Minimum memory limit allowed is 6MB"));
    }
    if options.disk.is_some_and(|size| size < DISK_MIN) {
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
fn command_line(options: &ProcessDefinition, image: &ImageConfig) -> (Vec<String>, Vec<String>) {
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
fn working_directory(options: &ProcessDefinition, image: &ImageConfig) -> Result<String, Invalid> {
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
pub(crate) fn environment(image: &[String], client: &[String]) -> Vec<String> {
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
fn check_texts(options: &ProcessDefinition, network: &NetworkDefinition) -> Result<(), Invalid> {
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
    check_host_name(&network.hostname)?;
    for text in &network.dns {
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
fn volumes(options: &Resolved, image: &ImageConfig) -> Vec<String> {
    let mounted = options.mounts.iter().map(|mount| mount.path().to_owned());
    let tmpfs = options.confinement.tmpfs.iter().map(|mount| mounts::clean(&mount.path));
    let taken: BTreeSet<String> = mounted.chain(tmpfs).collect();
    let of_image = image.volumes.iter().map(|path| mounts::clean(path));
    let of_image = of_image.filter(|path| path != "/" && !taken.contains(path));
    options
        .mounts
        .iter()
        .map(Mount::text)
        .chain(of_image)
        .collect::<BTreeSet<_>>()
        .into_iter()
        .collect()
}

fn warnings(volumes: &[String]) -> Vec<String> {
    let own = volumes.iter().filter_map(|text| match Mount::read(text) {
        Mount::Own(path) => Some(path),
        Mount::Unknown(_)
        | Mount::Volume(_)
        | Mount::Device(_)
        | Mount::Copy(_)
        | Mount::Secret(_)
        | Mount::Socket(_) => None,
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

#[doc(hidden)]
pub use crate::compat::definition::in_spec::*;
