//! The container definition in a service's stored template, and the definition of each task.

use crate::OperationError;
use berth_docker_notation::container::request::CreateRequest;
use berth_docker_notation::fields;
use berth_docker_notation::service::placeholders::{self, TaskNames};
use berth_docker_notation::volume::mounts;
use berth_model::container::definition::ContainerDefinition;
use berth_model::service::{NewTask, Template};
use berth_model::{ContainerId, ServiceId};
use serde_json::Value;

/// Returns the names of an imaginary task. Each `number` gives another task ID.
pub(crate) fn sample_task(service: ServiceId, name: &str, slot: u32, number: u8) -> TaskNames<'_> {
    let task = NewTask { id: ContainerId::from_bytes([number; 32]), slot, attempt: 0 };
    TaskNames { service, service_name: name, task }
}

/// A definition whose texts may contain placeholders.
pub(crate) struct TaskTemplate {
    definition: ContainerDefinition,
    pub warnings: Vec<String>,
    document: Value,
}

impl TaskTemplate {
    pub fn decode(template: &Template) -> Result<TaskTemplate, OperationError> {
        let unreadable = |_| OperationError::internal("the service's template is not JSON");
        let document: Value = serde_json::from_str(&template.request).map_err(unreadable)?;
        let checked = fields::check_container_create(document.clone())?;
        let (definition, warnings) = CreateRequest::read(checked)?.decode()?;
        Ok(TaskTemplate { definition, warnings, document })
    }

    /// Returns a task's definition, and whether other tasks have another.
    pub fn task(
        &self,
        names: TaskNames<'_>,
    ) -> Result<(ContainerDefinition, bool), OperationError> {
        let mut definition = self.definition.clone();
        let is_specific = placeholders::expand_definition(&mut definition, names)?;
        Ok((definition, is_specific))
    }

    pub fn mounts(&self, names: TaskNames<'_>) -> Result<mounts::MountRequests, OperationError> {
        Ok(mounts::resolve(self.task(names)?.0.storage)?)
    }

    /// Returns a task's text for `docker inspect`.
    pub fn document(&self, names: TaskNames<'_>) -> Result<String, OperationError> {
        let mut document = self.document.clone();
        placeholders::expand(&mut document, names)?;
        Ok(document.to_string())
    }
}
