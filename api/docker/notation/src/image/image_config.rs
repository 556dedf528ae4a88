//! Builds the config documents of images for `docker import` and `docker commit`. The digest of the
//! new layer is not known yet, so the node that receives the layer adds it.

use crate::container::change;
use crate::{Invalid, time};
use berth_model::{ContainerId, Image, Timestamp};
use serde_json::{Map, Value, json};

/// Keys of a container config that an image config may contain.
const CONFIG_KEYS: [&str; 12] = [
    "User",
    "ExposedPorts",
    "Env",
    "Cmd",
    "Healthcheck",
    "Volumes",
    "WorkingDir",
    "Entrypoint",
    "OnBuild",
    "Labels",
    "StopSignal",
    "Shell",
];

/// The metadata that the client specifies for the new image.
pub struct ImageMetadata<'a> {
    pub changes: &'a [String],
    pub author: &'a str,
    pub comment: &'a str,
    pub now: Timestamp,
}

/// Builds the config document for `docker import`: one layer and no parent image.
pub fn imported(metadata: &ImageMetadata<'_>) -> Result<String, Invalid> {
    document(&Value::Null, Map::new(), "", metadata).map(|new_document| new_document.to_string())
}

/// Builds the config document for `docker commit`. `config` is the container's config as `docker
/// inspect` shows it. `overrides` is the config in the request, and takes precedence.
pub fn committed(
    image: &Image,
    (container, config): (ContainerId, &Value),
    overrides: &Value,
    metadata: &ImageMetadata<'_>,
) -> Result<String, Invalid> {
    let parent = serde_json::from_str(&image.document).unwrap_or(Value::Null);
    let defaults = image_keys(config);
    let created_by = defaults.get("Cmd").and_then(Value::as_array).into_iter().flatten();
    let created_by = created_by.filter_map(Value::as_str).collect::<Vec<_>>().join(" ");
    let mut new_document =
        document(&parent, merged(image_keys(overrides), defaults), &created_by, metadata)?;
    // Record the image's origin in the same fields as Docker Engine.
    new_document["parent"] = json!(format!("sha256:{}", image.id));
    new_document["container"] = json!(container.to_string());
    new_document["container_config"] = config.clone();
    remove_placement_labels(&mut new_document["container_config"]["Labels"]);
    Ok(new_document.to_string())
}

/// Removes the `berth.*` labels, which describe a container VM's placement and do not belong in an
/// image.
fn remove_placement_labels(labels: &mut Value) {
    if let Value::Object(labels) = labels {
        labels.retain(|name, _| !name.starts_with("berth."));
    }
}

fn image_keys(config: &Value) -> Map<String, Value> {
    let members = config.as_object().into_iter().flatten();
    let is_set = |value: &Value| match value {
        Value::Null => false,
        Value::String(text) => !text.is_empty(),
        Value::Array(items) => !items.is_empty(),
        Value::Object(members) => !members.is_empty(),
        Value::Bool(_) | Value::Number(_) => true,
    };
    let mut image_config: Map<String, Value> = members
        .filter(|(name, value)| CONFIG_KEYS.contains(&name.as_str()) && is_set(value))
        .map(|(name, value)| (name.clone(), value.clone()))
        .collect();
    for name in ["Cmd", "Entrypoint"] {
        // A client may send `Cmd` or `Entrypoint` as a single string, so wrap such a string in a
        // list.
        if let Some(word @ Value::String(_)) = image_config.get_mut(name) {
            *word = json!([&*word]);
        }
    }
    if let Some(labels) = image_config.get_mut("Labels") {
        remove_placement_labels(labels);
    }
    image_config
}

/// Fills the keys missing from `overrides` from `defaults`. Maps and `Env` are merged by key.
fn merged(mut overrides: Map<String, Value>, defaults: Map<String, Value>) -> Map<String, Value> {
    let has_entrypoint = overrides.contains_key("Entrypoint");
    for (name, value) in defaults {
        if name == "Cmd" && has_entrypoint {
            continue;
        }
        match (overrides.get_mut(&name), value) {
            (None, value) => {
                overrides.insert(name, value);
            }
            (Some(Value::Object(target)), Value::Object(more)) => {
                for (key, value) in more {
                    target.entry(key).or_insert(value);
                }
            }
            (Some(Value::Array(target)), Value::Array(more)) if name == "Env" => {
                let key = |one: &Value| {
                    let text = one.as_str().unwrap_or_default();
                    text.split('=').next().unwrap_or_default().to_owned()
                };
                let known: Vec<String> = target.iter().map(key).collect();
                target.extend(more.into_iter().filter(|one| !known.contains(&key(one))));
            }
            (Some(_), _) => {}
        }
    }
    overrides
}

fn document(
    parent: &Value,
    mut config: Map<String, Value>,
    created_by: &str,
    metadata: &ImageMetadata<'_>,
) -> Result<Value, Invalid> {
    change::apply(&mut config, metadata.changes)?;
    let created = time::show(metadata.now);
    let mut entry = json!({"created": created});
    for (name, text) in
        [("created_by", created_by), ("author", metadata.author), ("comment", metadata.comment)]
    {
        if !text.is_empty() {
            entry[name] = json!(text);
        }
    }
    let list = |value: &Value| value.as_array().cloned().unwrap_or_default();
    let mut history = list(&parent["history"]);
    history.push(entry);
    let layers = list(&parent["rootfs"]["diff_ids"]);
    let mut document = json!({
        "architecture": "amd64",
        "os": "linux",
        "created": created,
        "config": config,
        "history": history,
        "rootfs": {"type": "layers", "diff_ids": layers},
    });
    for (name, text) in [("author", metadata.author), ("comment", metadata.comment)] {
        if !text.is_empty() {
            document[name] = json!(text);
        }
    }
    Ok(document)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::container::spec::tests::image;
    use berth_model::image::ImageConfig;

    fn metadata(changes: &[String]) -> ImageMetadata<'_> {
        ImageMetadata { changes, author: "me", comment: "", now: Timestamp(0) }
    }

    #[test]
    fn commit_extends_parent_image_and_merges_config() {
        let mut image = image(ImageConfig::default());
        image.document =
            json!({"history": [{"created_by": "a"}], "rootfs": {"diff_ids": ["x"]}}).to_string();
        let config = json!({
            "Cmd": ["sh"], "Env": ["A=1", "B=1"], "Hostname": "h", "User": "",
            "Labels": {"berth.host": "h1", "mine": "1"},
        });
        let overrides = json!({"Env": ["A=2"], "Cmd": "ls"});
        let changes = ["USER nobody".to_owned()];
        let container = ContainerId::from_bytes([7; 32]);
        let new_document =
            committed(&image, (container, &config), &overrides, &metadata(&changes)).unwrap();
        let new_document: Value = serde_json::from_str(&new_document).unwrap();
        assert_eq!(new_document["config"]["Env"], json!(["A=2", "B=1"]));
        assert_eq!(new_document["config"]["Cmd"], json!(["ls"]));
        assert_eq!(new_document["config"]["Labels"], json!({"mine": "1"}));
        assert_eq!(new_document["config"]["User"], "nobody");
        assert_eq!(new_document["config"]["Hostname"], Value::Null);
        assert_eq!(new_document["rootfs"]["diff_ids"], json!(["x"]));
        assert_eq!(new_document["history"][1]["created_by"], "sh");
        assert_eq!(new_document["author"], "me");
        assert_eq!(new_document["container"], container.to_string());
        assert_eq!(new_document["container_config"]["Hostname"], "h");
        assert_eq!(new_document["container_config"]["Labels"], json!({"mine": "1"}));
        assert_eq!(new_document["parent"], format!("sha256:{}", image.id));
    }

    #[test]
    fn import_has_no_parent_layers() {
        let changes = ["CMD [\"/hello\"]".to_owned()];
        let new_document: Value =
            serde_json::from_str(&imported(&metadata(&changes)).unwrap()).unwrap();
        assert_eq!(new_document["config"], json!({"Cmd": ["/hello"]}));
        assert_eq!(new_document["rootfs"]["diff_ids"], json!([]));
        assert!(imported(&metadata(&["RUN x".to_owned()])).is_err());
    }
}
