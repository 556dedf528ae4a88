//! `docker network create`.

use super::BODY_MAX;
use crate::answer::Answer;
use crate::call::{Call, created};
use crate::error::DockerError;
use berth_api_operations::networks;
use berth_docker_notation::fields;
use berth_docker_notation::network::{NetworkRequest, ignored_options_warning};

use serde_json::{Map, Value, json};

pub async fn create(mut call: Call) -> Result<Answer, DockerError> {
    let body = call.body(BODY_MAX).await?;
    let body: Map<String, Value> = serde_json::from_slice(&body)
        .map_err(|error| DockerError::bad(format!("invalid JSON: {error}")))?;
    let request = NetworkRequest::read(fields::check_network_create(Value::Object(body))?)?;
    let new = networks::plan(&call, request)?;
    let unknown: Vec<&String> = new.labels.keys().filter(|it| it.starts_with("berth.")).collect();
    let labels = (!unknown.is_empty()).then(|| {
        format!(
            "labels {unknown:?} have no effect on a network; berth's settings are options (--opt)"
        )
    });
    let warnings: Vec<String> = labels.into_iter().chain(ignored_options_warning(&new)).collect();
    let warning = warnings.join("; ");
    let id = new.id.to_string();
    networks::create(&call, &call.view().await?, new).await?;
    Ok(created(id.clone(), &json!({"Id": id, "Warning": warning})))
}
