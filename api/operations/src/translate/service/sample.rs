//! Expands a service's template for a task that does not exist.

use super::placeholders::{self, TaskNames};
use crate::OperationError;
use crate::translate::container::request::CreateRequest;
use crate::translate::fields;
use crate::translate::volume::mounts;
use berth_model::service::{NewTask, ServiceSpec, Template};
use berth_model::{ContainerId, ServiceId};
use serde_json::Value;

/// Returns the names of an imaginary task. Each `number` gives another task ID.
pub(crate) fn sample_task(service: ServiceId, name: &str, slot: u32, number: u8) -> TaskNames<'_> {
    let task = NewTask { id: ContainerId::from_bytes([number; 32]), slot, attempt: 0 };
    TaskNames { service, service_name: name, task }
}

/// Returns the settings of one task's container.
pub(crate) fn settings(
    template: &Template,
    names: TaskNames<'_>,
) -> Result<CreateRequest, OperationError> {
    let unreadable = |_| OperationError::internal("the service's template is not JSON");
    let mut body: Value = serde_json::from_str(&template.request).map_err(unreadable)?;
    placeholders::expand(&mut body, names)?;
    Ok(CreateRequest::read(fields::check_container_create(body)?)?)
}

/// Returns the mounts of a task in this slot. A stored spec has been validated, and no task could be
/// created from an unreadable spec.
pub(crate) fn mounts_of(id: ServiceId, spec: &ServiceSpec, slot: u32) -> mounts::MountRequests {
    let request = settings(&spec.template, sample_task(id, &spec.name, slot, 0)).ok();
    request.and_then(|request| mounts::read(&request).ok()).unwrap_or_default()
}
