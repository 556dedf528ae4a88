//! `docker secret` and `docker config`. They work whether or not the endpoint is in swarm mode.
//!
//! Guarantees: no response and no error has a secret's data.

use crate::answer::{self, Answer};
use crate::call::{Call, created};
use crate::error::DockerError;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use berth_api_operations::secrets;
use berth_docker_notation::filter::Filters;
use berth_docker_notation::{fields, time};
use berth_model::secret::{Content, Secret, SecretKind};
use hyper::StatusCode;
use serde_json::{Map, Value, json};
use std::collections::BTreeMap;

/// Fits the largest config in base64, with its labels.
const BODY_MAX: usize = 2 << 20;

/// The body of a create or an update.
struct Spec {
    name: String,
    labels: BTreeMap<String, String>,
    data: Vec<u8>,
}

pub async fn list(call: &Call, kind: SecretKind) -> Result<Answer, DockerError> {
    let filters = Filters::parse(call.query.text("filters"), &["id", "label", "name", "names"])?;
    let view = call.view().await?;
    let listed = secrets::list(&view, kind).filter(|it| {
        filters.pass("id", |prefix| it.id.to_string().starts_with(prefix))
            && filters.pass("name", |prefix| it.name.starts_with(prefix))
            && filters.pass("names", |name| it.name == name)
            && filters.pass_labels(&it.meta.labels)
    });
    let listed: Vec<Value> = listed.map(show).collect();
    Ok(answer::json(StatusCode::OK, &Value::Array(listed)))
}

pub async fn inspect(call: &Call, kind: SecretKind) -> Result<Answer, DockerError> {
    let view = call.view().await?;
    Ok(answer::json(StatusCode::OK, &show(secrets::find(&view, kind, &call.name)?)))
}

pub async fn create(mut call: Call, kind: SecretKind) -> Result<Answer, DockerError> {
    let Spec { name, labels, data } = read(kind, &call.body(BODY_MAX).await?)?;
    let view = call.view().await?;
    let id = secrets::create(&call, &view, kind, name, labels, data).await?.to_string();
    Ok(created(id.clone(), &json!({"ID": id})))
}

/// Replaces the labels. The name and the data must be absent or unchanged.
pub async fn update(mut call: Call, kind: SecretKind) -> Result<Answer, DockerError> {
    let Spec { name, labels, data } = read(kind, &call.body(BODY_MAX).await?)?;
    let version: Option<u64> = call.query.number("version")?;
    let version = version.ok_or_else(|| {
        DockerError::bad("the parameter version is missing; pass the inspected Version.Index")
    })?;
    let view = call.view().await?;
    let secret = secrets::find(&view, kind, &call.name)?;
    if !name.is_empty() && name != secret.name {
        return Err(DockerError::bad("only updates to Labels are allowed: the name cannot change"));
    }
    if !data.is_empty() {
        secrets::check_unchanged(&call, secret, &data)?;
    }
    secrets::set_labels(&call, &view, secret, Some(version), labels).await?;
    Ok(answer::empty(StatusCode::OK))
}

pub async fn delete(call: &Call, kind: SecretKind) -> Result<Answer, DockerError> {
    let view = call.view().await?;
    secrets::remove(call, &view, secrets::find(&view, kind, &call.name)?).await?;
    Ok(answer::empty(StatusCode::NO_CONTENT))
}

/// Parses a body. The errors of serde and base64 are dropped, because they quote their input.
fn read(kind: SecretKind, body: &[u8]) -> Result<Spec, DockerError> {
    let invalid = |text: &str| DockerError::bad(format!("invalid {}: {text}", kind.name_kind()));
    let body: Map<String, Value> =
        serde_json::from_slice(body).map_err(|_| invalid("the body must be a JSON object"))?;
    let body = match kind {
        SecretKind::Secret => fields::check_secret_spec(Value::Object(body))?,
        SecretKind::Config => fields::check_config_spec(Value::Object(body))?,
    };
    let text = |field: &str| {
        let text = if body[field].is_null() { Some("") } else { body[field].as_str() };
        text.map(str::to_owned).ok_or_else(|| invalid(&format!("{field} must be a string")))
    };
    let labels: Option<BTreeMap<String, String>> =
        serde_json::from_value(body["Labels"].clone())
            .map_err(|_| invalid("Labels must be a map of strings"))?;
    let data = STANDARD.decode(text("Data")?).map_err(|_| invalid("Data must be base64"))?;
    Ok(Spec { name: text("Name")?, labels: labels.unwrap_or_default(), data })
}

fn show(secret: &Secret) -> Value {
    let mut spec = json!({"Name": secret.name, "Labels": secret.meta.labels});
    if let Content::Config(data) = &secret.content {
        spec["Data"] = Value::String(STANDARD.encode(data));
    }
    json!({
        "ID": secret.id.to_string(),
        "Version": {"Index": secret.meta.modified},
        "CreatedAt": time::show(secret.meta.created_at),
        "UpdatedAt": time::show(secret.updated_at),
        "Spec": spec,
    })
}

#[cfg(test)]
mod parsers {
    use super::*;

    #[test]
    fn arbitrary_secret_specs_do_not_panic() {
        let seed =
            br#"{"Name": "a", "Labels": {"b": "c"}, "Data": "eA==", "Driver": {"Name": ""}}"#;
        berth_fuzz::Fuzz::new([seed.to_vec()])
            .with_words(&["null", "=", "[]"])
            .run(|input| read(SecretKind::Secret, input).map(|spec| spec.data));
    }
}
