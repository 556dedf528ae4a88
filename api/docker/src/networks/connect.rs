//! `docker network connect` and `disconnect`.

use super::BODY_MAX;
use crate::answer::{self, Answer};
use crate::call::Call;
use crate::error::DockerError;
use berth_api_operations::networks::connect;
use berth_docker_notation::fields;
use berth_docker_notation::network::nic::EndpointRequest;
use hyper::StatusCode;
use serde::Deserialize;
use serde_json::{Map, Value};

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Connection {
    container: Option<String>,
    endpoint_config: Option<EndpointRequest>,
}

pub async fn connect(mut call: Call) -> Result<Answer, DockerError> {
    let request = read(&mut call, fields::check_network_connect).await?;
    let options = request.endpoint_config.unwrap_or_default().validate()?;
    let view = call.view().await?;
    connect::connect(&call, &view, &call.name, &request.container.unwrap_or_default(), options)
        .await?;
    Ok(answer::empty(StatusCode::OK))
}

pub async fn disconnect(mut call: Call) -> Result<Answer, DockerError> {
    let request = read(&mut call, fields::check_network_disconnect).await?;
    let view = call.view().await?;
    connect::disconnect(&call, &view, &call.name, &request.container.unwrap_or_default()).await?;
    Ok(answer::empty(StatusCode::OK))
}

async fn read(
    call: &mut Call,
    check: fn(Value) -> Result<Value, fields::Refused>,
) -> Result<Connection, DockerError> {
    let body = call.body(BODY_MAX).await?;
    let body: Map<String, Value> = serde_json::from_slice(&body)
        .map_err(|error| DockerError::bad(format!("invalid JSON: {error}")))?;
    serde_json::from_value(check(Value::Object(body))?)
        .map_err(|error| DockerError::bad(format!("invalid request body: {error}")))
}
