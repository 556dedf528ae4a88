//! Handlers of the routes of swarm mode. This file has `docker service`.

pub(super) mod logs;
pub(super) mod swarm;
pub(super) mod tasks;

use super::call::read_json;
use crate::answer::{self, Answer};
use crate::call::{Call, created};
use crate::error::DockerError;
use crate::images::registry;
use berth_api_operations::services::{self, ResolvedService};
use berth_docker_notation::filter::Filters;
use berth_docker_notation::service;
use berth_docker_notation::service::request::ServiceRequest;
use hyper::StatusCode;
use serde_json::{Value, json};

pub(super) async fn list(call: &Call) -> Result<Answer, DockerError> {
    let view = swarm::view(call).await?;
    let filters = Filters::parse(call.query.text("filters"), service::FILTERS)?;
    let mut response = Vec::new();
    for found in view.fleet.services_of(view.endpoint).filter(|it| service::passes(it, &filters)) {
        let mut shown = service::show(&view.fleet, found, false);
        if call.query.truth("status") {
            shown["ServiceStatus"] = service::show_status(&view.fleet, found);
        }
        response.push(shown);
    }
    Ok(answer::json(StatusCode::OK, &Value::Array(response)))
}

pub(super) async fn inspect(call: &Call) -> Result<Answer, DockerError> {
    let view = swarm::view(call).await?;
    let (found, with_defaults) = (view.service(&call.name)?, call.query.truth("insertDefaults"));
    // A client would write an empty spec back.
    ServiceRequest::decode(&found.spec.document)?;
    Ok(answer::json(StatusCode::OK, &service::show(&view.fleet, found, with_defaults)))
}

pub(super) async fn create(mut call: Call) -> Result<Answer, DockerError> {
    let view = swarm::view(&call).await?;
    let spec = read_json(&mut call).await?;
    // Ignore malformed registry credentials, as `docker pull` does.
    let credentials = registry::credentials(&call).unwrap_or_default();
    let definition = ResolvedService::from_docker(&call, &view, None, ServiceRequest::read(spec)?)?;
    let (id, warnings) = services::store(&call, &view, definition, None, credentials).await?;
    Ok(created(id.to_string(), &json!({"ID": id, "Warnings": warnings})))
}

pub(super) async fn update(mut call: Call) -> Result<Answer, DockerError> {
    let view = swarm::view(&call).await?;
    let spec = read_json(&mut call).await?;
    let Some(version) = call.query.number::<u64>("version")? else {
        return Err(DockerError::bad(
            "version is required; take it from the service's Version.Index",
        ));
    };
    let service = view.service(&call.name)?;
    let warnings = match call.query.text("rollback") {
        "" | "none" => {
            let credentials = registry::credentials(&call).unwrap_or_default();
            let definition = ResolvedService::from_docker(
                &call,
                &view,
                Some(service),
                ServiceRequest::read(spec)?,
            )?;
            services::store(&call, &view, definition, Some(version), credentials).await?.1
        }
        "previous" => {
            services::roll_back(&call, &view, service.id, Some(version)).await?;
            Vec::new()
        }
        other => {
            let text = format!("unrecognized rollback option {other}; use previous or none");
            return Err(DockerError::bad(text));
        }
    };
    Ok(answer::json(StatusCode::OK, &json!({"Warnings": warnings})))
}

pub(super) async fn delete(call: &Call) -> Result<Answer, DockerError> {
    let view = swarm::view(call).await?;
    let id = view.service(&call.name)?.id;
    services::remove(call, &view, id).await?;
    Ok(answer::empty(StatusCode::OK))
}
