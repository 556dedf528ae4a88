//! The mounts of a container VM.

use super::bounds;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
#[non_exhaustive]
pub struct MountRequest {
    /// The mount point in the container.
    #[schemars(length(min = 1, max = bounds::PATH_MAX), regex(pattern = bounds::PATH))]
    pub path: String,
    /// Defaults to `volume`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kind: Option<MountKind>,
    /// The name of an existing volume, or the path of pushed files. A volume mount without a source
    /// gets a new anonymous volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = bounds::PATH_MAX), regex(pattern = bounds::WORD))]
    pub source: Option<String>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub read_only: bool,
    /// For a named volume, the file or directory to mount, relative to the volume's root.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = bounds::PATH_MAX), regex(pattern = bounds::WORD))]
    pub subpath: Option<String>,
    /// Do not fill an empty volume with the image's files at `path`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub no_copy: bool,
    /// The size of a tmpfs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = bounds::MEMORY_MAX))]
    pub size_bytes: Option<u64>,
    /// Mount options of a tmpfs, such as `exec`, `mode=750` or `uid=1000`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 16), inner(length(min = 1, max = 64), regex(pattern = bounds::TEXT)))]
    pub options: Vec<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum MountKind {
    Volume,
    /// Files that were uploaded with `berth files push`.
    Files,
    Tmpfs,
}
