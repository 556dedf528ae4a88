//! Parses the parts of an image config that berth needs. Pure.
//!
//! Guarantees:
//! - The image id is the digest of the exact document.
//! - An image for another platform, or without layer digests, is rejected.

use crate::LoadError;
use berth_model::image::ImageConfig;
use berth_model::{ImageId, LayerId};
use serde::Deserialize;
use sha2::{Digest as _, Sha256};
use std::collections::BTreeMap;

/// Maximum size of a config document in bytes. The limit exists because the document is stored in
/// the Raft log.
const DOCUMENT_MAX: usize = 1 << 20;

#[derive(Clone)]
pub struct ParsedImageConfig {
    pub id: ImageId,
    pub config: ImageConfig,
    pub document: String,
    /// Layer ids, lowest first.
    pub layers: Vec<LayerId>,
}

#[derive(Deserialize)]
struct ConfigDocument {
    architecture: Option<String>,
    os: Option<String>,
    config: Option<ConfigSection>,
    rootfs: Option<RootFs>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ConfigSection {
    entrypoint: Option<Vec<String>>,
    cmd: Option<Vec<String>>,
    env: Option<Vec<String>>,
    user: Option<String>,
    working_dir: Option<String>,
    volumes: Option<BTreeMap<String, serde_json::Value>>,
    exposed_ports: Option<BTreeMap<String, serde_json::Value>>,
    labels: Option<BTreeMap<String, String>>,
    stop_signal: Option<String>,
}

#[derive(Deserialize)]
struct RootFs {
    diff_ids: Option<Vec<String>>,
}

pub fn describe(document: Vec<u8>) -> Result<ParsedImageConfig, LoadError> {
    let id = ImageId::from_bytes(Sha256::digest(&document).into());
    let what = format!("the config of image {}", id.short());
    let refuse = |reason: String| LoadError::Document { what: what.clone(), reason };
    if document.len() > DOCUMENT_MAX {
        return Err(refuse(format!("is larger than {} MiB", DOCUMENT_MAX >> 20)));
    }
    let document = String::from_utf8(document).map_err(|_| refuse("is not valid UTF-8".into()))?;
    let parsed: ConfigDocument = serde_json::from_str(&document)
        .map_err(|error| refuse(format!("cannot be parsed: {error}")))?;
    // Like Docker, default a missing OS or architecture to the native value. A document without
    // `rootfs` is not an image, so it gets no default.
    let stated = |field: Option<String>, native: &str| {
        let field = field.filter(|field| !field.is_empty());
        field.or_else(|| parsed.rootfs.as_ref().map(|_| native.to_owned())).unwrap_or_default()
    };
    let (mut architecture, os) = (stated(parsed.architecture, "amd64"), stated(parsed.os, "linux"));
    if ["x86_64", "x86-64"].contains(&architecture.as_str()) {
        architecture = "amd64".to_owned();
    }
    if architecture != "amd64" || os != "linux" {
        return Err(LoadError::Platform {
            image: id.short(),
            platform: format!("{os}/{architecture}"),
        });
    }
    let diff_ids = parsed.rootfs.and_then(|rootfs| rootfs.diff_ids).unwrap_or_default();
    let digest = |text: &String| {
        let hex = text.strip_prefix("sha256:").unwrap_or_default();
        hex.parse()
            .map_err(|_| refuse(format!("lists layer `{text}`, which is not a sha256 digest")))
    };
    let layers = diff_ids.iter().map(digest).collect::<Result<_, _>>()?;
    let section = parsed.config.unwrap_or_default();
    let keys = |map: Option<BTreeMap<String, serde_json::Value>>| {
        map.unwrap_or_default().into_keys().collect::<Vec<_>>()
    };
    let config = ImageConfig {
        architecture,
        os,
        entrypoint: section.entrypoint.unwrap_or_default(),
        command: section.cmd.unwrap_or_default(),
        environment: section.env.unwrap_or_default(),
        user: section.user.unwrap_or_default(),
        working_directory: section.working_dir.unwrap_or_default(),
        volumes: keys(section.volumes),
        exposed_ports: keys(section.exposed_ports),
        labels: section.labels.unwrap_or_default(),
        stop_signal: section.stop_signal.filter(|signal| !signal.is_empty()),
    };
    Ok(ParsedImageConfig { id, config, document, layers })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(json: serde_json::Value) -> Result<ParsedImageConfig, String> {
        describe(serde_json::to_vec(&json).unwrap()).map_err(|error| error.to_string())
    }

    #[test]
    fn image_runtime_settings_are_parsed_and_null_fields_are_empty() {
        let parsed = check(serde_json::json!({
            "architecture": "amd64", "os": "linux", "history": [{}],
            "config": {
                "Cmd": ["redis-server"], "Entrypoint": null, "Env": ["A=b"], "User": "redis",
                "WorkingDir": "/data", "Volumes": {"/data": {}}, "ExposedPorts": {"6379/tcp": {}},
                "StopSignal": "SIGQUIT", "Labels": null, "Healthcheck": {"Test": []},
            },
            "rootfs": { "type": "layers", "diff_ids": [format!("sha256:{}", "ab".repeat(32))] },
        }))
        .unwrap();
        assert_eq!(parsed.config.command, ["redis-server"]);
        assert_eq!(parsed.config.volumes, ["/data"]);
        assert_eq!(parsed.config.exposed_ports, ["6379/tcp"]);
        assert_eq!(parsed.layers, [LayerId::from_bytes([0xab; 32])]);
        let digest = Sha256::digest(parsed.document.as_bytes());
        assert_eq!(parsed.id.as_bytes()[..], digest[..]);
    }

    #[test]
    fn layer_count_is_not_limited() {
        let layers = vec![format!("sha256:{}", "ab".repeat(32)); 5_000];
        let parsed = check(serde_json::json!({
            "architecture": "amd64", "os": "linux", "rootfs": { "diff_ids": layers },
        }));
        assert_eq!(parsed.map(|parsed| parsed.layers.len()), Ok(5_000));
    }

    #[test]
    fn missing_or_x86_64_architecture_is_treated_as_amd64() {
        for architecture in [None, Some(""), Some("x86_64")] {
            let parsed = check(serde_json::json!({ "architecture": architecture, "rootfs": {} }));
            let config = parsed.unwrap().config;
            assert_eq!((&config.os[..], &config.architecture[..]), ("linux", "amd64"));
        }
        assert!(check(serde_json::json!({})).is_err());
    }

    #[test]
    fn foreign_platform_and_invalid_digest_are_refused() {
        let arm = check(serde_json::json!({ "architecture": "arm64", "os": "linux" }));
        assert!(arm.err().unwrap().contains("linux/arm64"));
        let bad = check(serde_json::json!({
            "architecture": "amd64", "os": "linux", "rootfs": { "diff_ids": ["sha256:zz"] },
        }));
        assert!(bad.err().unwrap().contains("not a sha256 digest"));
    }
}
