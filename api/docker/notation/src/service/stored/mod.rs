//! Converts between a [`ServiceDefinition`] and the document that a service stores.
//!
//! Guarantees: an unchanged setting keeps its text, so it reads back as its client wrote it, and
//! replaces no task.

mod merge;
mod write;

use super::container::create_body;
use super::request::{ServiceRequest, TaskTemplate};
use crate::container::request::CreateRequest;
use crate::container::tmpfs;
use crate::volume::mounts::{self, Mount};
use crate::{Invalid, fields};
use berth_model::container::definition::{ContainerDefinition, MountDefinition};
use berth_model::guest::TmpfsMount;
use berth_model::service::{ServiceDefinition, ServiceSpec, WrittenTmpfs};
use berth_model::{Bytes, MilliCpus};
use std::collections::BTreeMap;

type TmpfsOptions = BTreeMap<String, WrittenTmpfs>;

pub fn decode(spec: &ServiceSpec) -> Result<ServiceDefinition, Invalid> {
    let (task, template) = (ServiceRequest::decode(&spec.document)?.task_template, &spec.template);
    let (container, tmpfs_options) = container(task.clone())?;
    let (secrets, configs) = template.secrets.iter().cloned().partition(|mount| {
        task.container_spec.secrets.iter().any(|it| it.secret_id.parse().ok() == Some(mount.secret))
    });
    let placement = task.placement.unwrap_or_default();
    Ok(ServiceDefinition {
        name: spec.name.clone(),
        labels: spec.labels.clone(),
        replicas: spec.replicas,
        container: ContainerDefinition { image: template.image_reference.clone(), ..container },
        tmpfs_options,
        networks: task.networks.into_iter().map(|it| (it.target, it.aliases)).collect(),
        secrets,
        configs,
        constraints: placement.constraints,
        spread: placement.preferences.into_iter().map(|it| it.spread.spread_descriptor).collect(),
        max_per_host: template.placement.max_per_host,
        restart: template.restart,
        update: spec.update,
        rollback: spec.rollback,
        ports: spec.ports.clone(),
        dns_round_robin: !spec.has_virtual_ip,
        forced_updates: task.force_update,
    })
}

/// Returns the document of a new service, or the document that replaces `current`.
pub fn encode(
    wanted: ServiceDefinition,
    current: Option<&ServiceSpec>,
) -> Result<ServiceRequest, Invalid> {
    let Some(current) = current else { return Ok(write::service(wanted).completed()) };
    let (mut stored, before) = (ServiceRequest::decode(&current.document)?, decode(current)?);
    if wanted.networks != before.networks {
        stored.networks.clear();
    }
    let [before, wanted] = [before, wanted].map(|it| write::service(it).document());
    ServiceRequest::read(merge::merge(&stored.document(), &before, &wanted))
}

pub fn tmpfs_as_written(mount: &TmpfsMount, written: &TmpfsOptions) -> WrittenTmpfs {
    let plain = || WrittenTmpfs {
        read_only: mount.read_only,
        size: mount.size,
        options: tmpfs::options(mount),
    };
    written.get(&mount.path).cloned().unwrap_or_else(plain)
}

fn container(mut task: TaskTemplate) -> Result<(ContainerDefinition, TmpfsOptions), Invalid> {
    let listed = std::mem::take(&mut task.container_spec.mounts);
    let body = fields::check_container_create(create_body(&task, &mut Vec::new())?)?;
    let (mut container, _) = CreateRequest::read(body)?.decode()?;
    // The request of a task has sorted lists, and defaults in place of missing values.
    container.process.environment = task.container_spec.env;
    container
        .process
        .stop_timeout_seconds
        .take_if(|_| task.container_spec.stop_grace_period.is_none());
    let limit = task.resources.and_then(|it| it.limits?.nano_cpus).filter(|it| *it > 0);
    container.resources.cpu = limit.map(|it| MilliCpus(it.unsigned_abs().div_ceil(1_000_000)));
    let mut written = TmpfsOptions::new();
    for entry in listed {
        let entry = serde_json::from_value(entry.into()).map_err(|error| {
            Invalid::Conflict(format!("a stored mount cannot be read: {error}"))
        })?;
        container.storage.mounts.push(mount(entry, &mut written)?);
    }
    Ok((container, written))
}

fn mount(mut entry: Mount, written: &mut TmpfsOptions) -> Result<MountDefinition, Invalid> {
    if entry.kind.get_or_insert_with(|| "bind".to_owned()) != "tmpfs" {
        return mounts::parse_mount(&entry);
    }
    // A path that begins with a placeholder is not absolute yet.
    let path = std::mem::replace(&mut entry.target, "/tmp".to_owned());
    let (mount, stored) = (tmpfs::of_mount(&entry)?, entry.tmpfs_options.unwrap_or_default());
    let mode = stored.mode.filter(|it| *it != 0).map(|mode| format!("mode={mode:o}"));
    let options = stored.options.iter().flatten().map(|option| option.join("="));
    let size = stored.size_bytes.filter(|it| *it > 0).map(|it| Bytes(it.unsigned_abs()));
    let (read_only, options) = (entry.read_only == Some(true), options.chain(mode).collect());
    written.insert(path.clone(), WrittenTmpfs { read_only, size, options });
    Ok(MountDefinition::Tmpfs(TmpfsMount { path, ..mount }))
}
