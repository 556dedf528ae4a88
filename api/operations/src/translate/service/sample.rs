//! Decodes a service's stored template for one task, which need not exist.

use super::placeholders::{self, TaskNames};
use crate::OperationError;
use crate::translate::container::request::CreateRequest;
use crate::translate::fields;
use crate::translate::volume::mounts;
use berth_model::container::definition::ContainerDefinition;
use berth_model::service::{NewTask, ServiceSpec, Template};
use berth_model::{ContainerId, ServiceId};
use serde_json::Value;

/// Returns the names of an imaginary task. Each `number` gives another task ID.
pub(crate) fn sample_task(service: ServiceId, name: &str, slot: u32, number: u8) -> TaskNames<'_> {
    let task = NewTask { id: ContainerId::from_bytes([number; 32]), slot, attempt: 0 };
    TaskNames { service, service_name: name, task }
}

/// The container of one task.
pub(crate) struct TaskDefinition {
    pub definition: ContainerDefinition,
    pub warnings: Vec<String>,
    /// The text for `docker inspect`.
    pub document: String,
    /// Whether other tasks have another definition.
    pub is_specific: bool,
}

pub(crate) fn decode(
    template: &Template,
    names: TaskNames<'_>,
) -> Result<TaskDefinition, OperationError> {
    let unreadable = |_| OperationError::internal("the service's template is not JSON");
    let mut body: Value = serde_json::from_str(&template.request).map_err(unreadable)?;
    let is_specific = placeholders::expand(&mut body, names)?;
    let document = body.to_string();
    let (definition, warnings) =
        CreateRequest::read(fields::check_container_create(body)?)?.decode()?;
    Ok(TaskDefinition { definition, warnings, document, is_specific })
}

/// Returns the mounts of a task in this slot.
pub(crate) fn mounts_of(
    id: ServiceId,
    spec: &ServiceSpec,
    slot: u32,
) -> Result<mounts::MountRequests, OperationError> {
    let task = decode(&spec.template, sample_task(id, &spec.name, slot, 0))?;
    Ok(mounts::resolve(task.definition.storage)?)
}
