//! `docker network create`.

use super::{BODY_MAX, attaching, check_supported};
use crate::docker::answer::Answer;
use crate::docker::call::{Call, created};
use crate::docker::error::DockerError;
use crate::translate::fields;
use crate::translate::network::{self, NetworkRequest};
use berth_model::command::CommandBody;
use berth_model::{NetworkId, Rejection};
use berth_scheduler::SubmitError;

use serde_json::{Map, Value, json};

pub async fn create(mut call: Call) -> Result<Answer, DockerError> {
    let body = call.body(BODY_MAX).await?;
    let body: Map<String, Value> = serde_json::from_slice(&body)
        .map_err(|error| DockerError::bad(format!("invalid JSON: {error}")))?;
    let request = NetworkRequest::read(fields::check_network_create(Value::Object(body))?)?;
    let name = request.name.clone().unwrap_or_default();
    if network::is_predefined(&name) {
        return Err(DockerError::forbidden(format!(
            "operation is not permitted on predefined {name} network"
        )));
    }
    let id = NetworkId::random(&mut rand::rng());
    let new = request.new_network(id)?;
    let view = call.view().await?;
    check_supported(&view)?;
    if new.subnet.is_some() {
        // Create `bridge` first, or the new subnet could take the address range intended for
        // `bridge`.
        attaching::create_default(&call, &view).await?;
    }
    let unknown: Vec<&String> = new.labels.keys().filter(|it| it.starts_with("berth.")).collect();
    let warning = if unknown.is_empty() {
        String::new()
    } else {
        format!(
            "labels {unknown:?} have no effect on a network; berth's settings are options (--opt)"
        )
    };
    match call.submit(view.endpoint, CommandBody::CreateNetwork(Box::new(new))).await {
        Ok(_) => {
            let response = json!({"Id": id.to_string(), "Warning": warning});
            Ok(created(response["Id"].as_str().unwrap_or_default().to_owned(), &response))
        }
        Err(SubmitError::Rejected(Rejection::NameTaken { .. })) => {
            Err(DockerError::conflict(format!("network with name {name} already exists")))
        }
        Err(error) => Err(error.into()),
    }
}
