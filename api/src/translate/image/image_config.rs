//! Builds the config documents of images for `docker import` and `docker commit`. The digest of the
//! new layer is not known yet, so the node that receives the layer adds it.

use crate::translate::container::change;
use crate::translate::{Invalid, time};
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
pub fn imported(words: &ImageMetadata<'_>) -> Result<String, Invalid> {
    document(&Value::Null, Map::new(), "", words).map(|made| made.to_string())
}

/// Builds the config document for `docker commit`. `config` is the container's config as `docker
/// inspect` shows it. `overrides` is the config in the request, and takes precedence.
pub fn committed(
    image: &Image,
    (container, config): (ContainerId, &Value),
    given: &Value,
    words: &ImageMetadata<'_>,
) -> Result<String, Invalid> {
    let below = serde_json::from_str(&image.document).unwrap_or(Value::Null);
    let own = image_keys(config);
    let line = own.get("Cmd").and_then(Value::as_array).into_iter().flatten();
    let line = line.filter_map(Value::as_str).collect::<Vec<_>>().join(" ");
    let mut made = document(&below, merged(image_keys(given), own), &line, words)?;
    // Record the image's origin in the same fields as Docker Engine.
    made["parent"] = json!(format!("sha256:{}", image.id));
    made["container"] = json!(container.to_string());
    made["container_config"] = config.clone();
    remove_placement_labels(&mut made["container_config"]["Labels"]);
    Ok(made.to_string())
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
    let says = |value: &Value| match value {
        Value::Null => false,
        Value::String(text) => !text.is_empty(),
        Value::Array(items) => !items.is_empty(),
        Value::Object(members) => !members.is_empty(),
        Value::Bool(_) | Value::Number(_) => true,
    };
    let mut kept: Map<String, Value> = members
        .filter(|(name, value)| CONFIG_KEYS.contains(&name.as_str()) && says(value))
        .map(|(name, value)| (name.clone(), value.clone()))
        .collect();
    for name in ["Cmd", "Entrypoint"] {
        // A client may send a single string instead of a list.
        if let Some(word @ Value::String(_)) = kept.get_mut(name) {
            *word = json!([&*word]);
        }
    }
    if let Some(labels) = kept.get_mut("Labels") {
        remove_placement_labels(labels);
    }
    kept
}

/// Fills the keys missing from `overrides` from `defaults`. Maps and `Env` are merged by key.
fn merged(mut given: Map<String, Value>, own: Map<String, Value>) -> Map<String, Value> {
    let entered = given.contains_key("Entrypoint");
    for (name, value) in own {
        if name == "Cmd" && entered {
            continue;
        }
        match (given.get_mut(&name), value) {
            (None, value) => {
                given.insert(name, value);
            }
            (Some(Value::Object(both)), Value::Object(more)) => {
                for (key, value) in more {
                    both.entry(key).or_insert(value);
                }
            }
            (Some(Value::Array(both)), Value::Array(more)) if name == "Env" => {
                let key = |one: &Value| {
                    let text = one.as_str().unwrap_or_default();
                    text.split('=').next().unwrap_or_default().to_owned()
                };
                let known: Vec<String> = both.iter().map(key).collect();
                both.extend(more.into_iter().filter(|one| !known.contains(&key(one))));
            }
            (Some(_), _) => {}
        }
    }
    given
}

fn document(
    below: &Value,
    mut config: Map<String, Value>,
    line: &str,
    words: &ImageMetadata<'_>,
) -> Result<Value, Invalid> {
    change::apply(&mut config, words.changes)?;
    let created = time::show(words.now);
    let mut entry = json!({"created": created});
    for (name, text) in [("created_by", line), ("author", words.author), ("comment", words.comment)]
    {
        if !text.is_empty() {
            entry[name] = json!(text);
        }
    }
    let list = |value: &Value| value.as_array().cloned().unwrap_or_default();
    let mut history = list(&below["history"]);
    history.push(entry);
    let layers = list(&below["rootfs"]["diff_ids"]);
    let mut document = json!({
        "architecture": "amd64",
        "os": "linux",
        "created": created,
        "config": config,
        "history": history,
        "rootfs": {"type": "layers", "diff_ids": layers},
    });
    for (name, text) in [("author", words.author), ("comment", words.comment)] {
        if !text.is_empty() {
            document[name] = json!(text);
        }
    }
    Ok(document)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::translate::container::spec::tests::image;
    use berth_model::image::ImageConfig;

    fn words(changes: &[String]) -> ImageMetadata<'_> {
        ImageMetadata { changes, author: "me", comment: "", now: Timestamp(0) }
    }

    #[test]
    fn a_commit_goes_on_where_its_image_ends() {
        let mut image = image(ImageConfig::default());
        image.document =
            json!({"history": [{"created_by": "a"}], "rootfs": {"diff_ids": ["x"]}}).to_string();
        let config = json!({
            "Cmd": ["sh"], "Env": ["A=1", "B=1"], "Hostname": "h", "User": "",
            "Labels": {"berth.host": "h1", "mine": "1"},
        });
        let given = json!({"Env": ["A=2"], "Cmd": "ls"});
        let changes = ["USER nobody".to_owned()];
        let container = ContainerId::from_bytes([7; 32]);
        let made = committed(&image, (container, &config), &given, &words(&changes)).unwrap();
        let made: Value = serde_json::from_str(&made).unwrap();
        assert_eq!(made["config"]["Env"], json!(["A=2", "B=1"]));
        assert_eq!(made["config"]["Cmd"], json!(["ls"]));
        assert_eq!(made["config"]["Labels"], json!({"mine": "1"}));
        assert_eq!(made["config"]["User"], "nobody");
        assert_eq!(made["config"]["Hostname"], Value::Null);
        assert_eq!(made["rootfs"]["diff_ids"], json!(["x"]));
        assert_eq!(made["history"][1]["created_by"], "sh");
        assert_eq!(made["author"], "me");
        assert_eq!(made["container"], container.to_string());
        assert_eq!(made["container_config"]["Hostname"], "h");
        assert_eq!(made["container_config"]["Labels"], json!({"mine": "1"}));
        assert_eq!(made["parent"], format!("sha256:{}", image.id));
    }

    #[test]
    fn an_import_has_nothing_below() {
        let changes = ["CMD [\"/hello\"]".to_owned()];
        let made: Value = serde_json::from_str(&imported(&words(&changes)).unwrap()).unwrap();
        assert_eq!(made["config"], json!({"Cmd": ["/hello"]}));
        assert_eq!(made["rootfs"]["diff_ids"], json!([]));
        assert!(imported(&words(&["RUN x".to_owned()])).is_err());
    }
}
