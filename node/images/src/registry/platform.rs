//! The platform of an image in a manifest list, and how well it matches the guests.

use serde::Deserialize;

/// The platform that container VMs run.
pub const PLATFORM: &str = "linux/amd64";

/// A platform, as written in manifest lists of registries and archives.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
pub struct ImagePlatform {
    #[serde(default)]
    pub architecture: String,
    #[serde(default)]
    pub os: String,
    #[serde(default)]
    pub variant: String,
}

/// How well the platform of a manifest list entry matches the guests' platform. Earlier variants
/// are better matches.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum PlatformFit {
    /// Every guest supports this CPU variant.
    Sure,
    /// The image's CPU variant needs a newer CPU than some guests have.
    Newer,
    /// The list entry names no platform, so the image's config determines the platform.
    Unsaid,
}

impl PlatformFit {
    /// Rates how well `platform` matches the guests' platform. Returns `None` if it names another
    /// OS or architecture.
    pub fn of(platform: Option<&ImagePlatform>) -> Option<PlatformFit> {
        let Some(platform) = platform else { return Some(PlatformFit::Unsaid) };
        let is_amd64 = ["amd64", "x86_64", "x86-64"].contains(&platform.architecture.as_str());
        if platform.os.is_empty() && platform.architecture.is_empty() {
            return Some(PlatformFit::Unsaid);
        }
        if platform.os != "linux" || !is_amd64 {
            return None;
        }
        let is_baseline = ["", "v1", "v2"].contains(&platform.variant.as_str());
        Some(if is_baseline { PlatformFit::Sure } else { PlatformFit::Newer })
    }
}
