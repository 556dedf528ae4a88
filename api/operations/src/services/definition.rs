//! Resolves the names in a service's definition.

use super::check_supported;
use crate::task_template::{TaskTemplate, sample_task};
use crate::{Context, OperationError, View, networks};
use berth_docker_notation::name;
use berth_docker_notation::service::request::ServiceRequest;
use berth_docker_notation::service::{Draft, EndpointObjects, stored};
use berth_model::rejection::NameKind;
use berth_model::service::{Service, ServiceDefinition, ServiceSpec};
use berth_model::{Rejection, ServiceId};
use std::sync::Arc;

/// The networks, secrets and hosts are resolved. The image and the volumes are not.
pub struct ResolvedService<'a> {
    pub(super) id: ServiceId,
    /// The service whose spec is replaced.
    pub(super) current: Option<&'a Service>,
    pub(super) draft: Draft,
    pub(super) template: TaskTemplate,
}

impl<'a> ResolvedService<'a> {
    /// Defines a new service, or an update of `current`. A missing name is generated.
    pub fn new(
        context: &Context,
        view: &View,
        current: Option<&'a Service>,
        definition: ServiceDefinition,
    ) -> Result<Self, OperationError> {
        let document = stored::encode(definition, current.map(|it| &*it.spec))?;
        Self::from_docker(context, view, current, document)
    }

    /// Like [`Self::new`], for a client that sent the document to store.
    pub fn from_docker(
        context: &Context,
        view: &View,
        current: Option<&'a Service>,
        mut request: ServiceRequest,
    ) -> Result<Self, OperationError> {
        check_supported(view)?;
        let id =
            current.map_or_else(|| ServiceId::from_bytes(context.new_id("service id")), |it| it.id);
        if request.name.is_empty() {
            // The name derives from the ID, so that a retry generates it again.
            let random =
                u64::from_be_bytes(std::array::from_fn(|position| id.as_bytes()[position]));
            request.name =
                current.map_or_else(|| name::generate(random, 1), |it| it.name().to_owned());
        }
        if view
            .fleet
            .service_named(view.endpoint, &request.name)
            .is_some_and(|other| other.id != id)
        {
            let (kind, name) = (NameKind::Service, request.name);
            return Err(Rejection::NameTaken { kind, name, holder: None }.into());
        }
        let kept =
            current.map(|it| crate::secrets::kept_for(&view.fleet, &it.spec)).unwrap_or_default();
        let objects = EndpointObjects {
            networks: view.networks(),
            secrets: view
                .fleet
                .secrets_of(view.endpoint)
                .filter(|it| !it.is_removed())
                .chain(&kept)
                .collect(),
            hosts: view.fleet.hosts_allowed(view.endpoint).collect(),
        };
        let draft = Draft::new(request, &objects);
        let mut draft = draft.map_err(|invalid| OperationError::from(invalid).into_dependency())?;
        if !draft.spec.ports.is_empty() {
            networks::check_supported(view)?;
        }
        let template = TaskTemplate::decode(&draft.spec.template)?;
        add_host_name(id, &template, &mut draft.spec)?;
        Ok(Self { id, current, draft, template })
    }
}

/// Makes a host name that all tasks have an alias of the service, so that it leads only to ready
/// tasks. A name for each slot still resolves at once, because clusters form through such names.
fn add_host_name(
    id: ServiceId,
    template: &TaskTemplate,
    spec: &mut ServiceSpec,
) -> Result<(), OperationError> {
    let of_task = |n: u8| {
        template.task(sample_task(id, &spec.name, n.into(), n)).map(|(it, _)| it.network.hostname)
    };
    let name = of_task(1)?;
    if !name.is_empty() && name != spec.name && name == of_task(2)? {
        let networks = Arc::make_mut(&mut spec.template).networks.iter_mut();
        networks
            .filter(|it| !it.aliases.contains(&name))
            .for_each(|it| it.aliases.push(name.clone()));
    }
    Ok(())
}
