//! `docker create`.

use crate::answer::Answer;
use crate::call::{Call, created};
use crate::error::DockerError;
use berth_api_operations::containers::create::{self, Creation};
use berth_docker_notation::container::request::{CreateRequest, check_namespace_modes};
use berth_docker_notation::fields;
use berth_docker_notation::name;
use berth_model::view::bounds::CREATE_BYTES_MAX as BODY_MAX;
use hyper::StatusCode;
use serde_json::{Value, json};

/// Body size above which the copy of a create request that is kept for `docker inspect` omits the
/// environment and arguments. The container's spec already contains both.
const STORED_BODY_MAX: usize = 384 << 10;

pub async fn create(mut call: Call) -> Result<Answer, DockerError> {
    let requested_name = match call.query.text("name") {
        "" => None,
        text => Some(name::checked(text)?.to_owned()),
    };
    let body = call.body_with_environment(BODY_MAX).await?;
    let body = std::str::from_utf8(&body)
        .map_err(|_| DockerError::bad("the request body is not UTF-8"))?;
    let document: Value = serde_json::from_str(body)
        .map_err(|error| DockerError::bad(format!("invalid JSON: {error}")))?;
    if !document.is_object() {
        return Err(DockerError::bad("config cannot be empty in order to create a container"));
    }
    check_namespace_modes(&document)?;
    let stored = body_to_store(body, &document)?;
    let (definition, warnings) =
        CreateRequest::read(fields::check_container_create(document)?)?.decode()?;
    let request = Creation {
        name: requested_name,
        definition,
        document: stored,
        warnings,
        platforms: call.query.all("platform").to_vec(),
        is_limited_to_one_network: call.version.is_before(44),
        ..Creation::default()
    };
    let (id, warnings) = create::submit(&call, &call.view().await?, request).await?;
    Ok(created(id.to_string(), &json!({"Id": id.to_string(), "Warnings": warnings})))
}

/// Returns the request body to store in the spec for `docker inspect`.
fn body_to_store(body: &str, document: &Value) -> Result<String, DockerError> {
    if body.len() <= STORED_BODY_MAX {
        return Ok(body.to_owned());
    }
    let mut members = document.as_object().cloned().unwrap_or_default();
    members.retain(|name, _| !["env", "cmd", "entrypoint"].contains(&&*name.to_ascii_lowercase()));
    let rest = Value::Object(members).to_string();
    // All fields except the environment and arguments count twice against the size limit: they are
    // stored as JSON text and in parsed form.
    if body.len() + rest.len() > BODY_MAX {
        let limit = BODY_MAX >> 10;
        let text = format!(
            "the container's configuration exceeds the limit of {limit} KiB; everything except \
             environment and arguments counts twice"
        );
        return Err(DockerError::new(StatusCode::PAYLOAD_TOO_LARGE, text));
    }
    Ok(rest)
}
