//! Reads the body of `POST /swarm/init`, and renders an endpoint's swarm mode.

use crate::Invalid;
use crate::{fields, time};
use berth_model::service::Swarm;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::collections::BTreeMap;

pub struct InitRequest {
    /// See [`Swarm::document`].
    pub document: String,
    /// Whether the endpoint may be in swarm mode already (`--force-new-cluster`).
    pub is_forced: bool,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct SwarmSpec {
    name: Option<String>,
    labels: Option<BTreeMap<String, String>>,
}

impl InitRequest {
    pub fn read(body: Value) -> Result<InitRequest, Invalid> {
        // Docker Engine reads these two fields, although the API document omits them.
        if body["AutoLockManagers"] == true {
            return Err(Invalid::bad(format!("AutoLockManagers is refused: {}", fields::AUTOLOCK)));
        }
        if !matches!(body["Availability"].as_str(), None | Some("" | "active")) {
            return Err(Invalid::bad(
                "Availability is refused: hosts belong to the cell; see `berth host drain`",
            ));
        }
        let mut checked = fields::check_swarm_init(body)?;
        let spec = checked.get_mut("Spec").map(Value::take).unwrap_or_default();
        let spec: Option<SwarmSpec> = serde_json::from_value(spec)
            .map_err(|error| Invalid::bad(format!("invalid swarm spec: {error}")))?;
        let document = json!(spec.unwrap_or_default()).to_string();
        Ok(InitRequest { document, is_forced: checked["ForceNewCluster"] == true })
    }
}

/// Renders the swarm without join tokens, because hosts join the cell and not a swarm.
pub fn show(swarm: &Swarm) -> Value {
    let SwarmSpec { name, labels } = serde_json::from_str(&swarm.document).unwrap_or_default();
    let name = name.filter(|name| !name.is_empty()).unwrap_or_else(|| "default".to_owned());
    let created_at = time::show(swarm.meta.created_at);
    json!({
        "ID": swarm.meta.endpoint,
        "Version": {"Index": swarm.meta.modified},
        "CreatedAt": created_at,
        "UpdatedAt": created_at,
        "Spec": {"Name": name, "Labels": labels.unwrap_or_default()},
    })
}
