//! The `platform` parameter of image and create requests. Every stored image is for linux/amd64:
//! nodes refuse to load or pull any other.

use crate::translate::Invalid;
use serde::Deserialize;

const AMD64: [&str; 3] = ["amd64", "x86_64", "x86-64"];

/// An OCI platform without its CPU variant. The variant is ignored, so `linux/amd64/v3` matches a
/// plain amd64 image, as in Docker Engine.
#[derive(Deserialize)]
struct Platform {
    os: String,
    architecture: String,
}

/// Checks the requested platforms for a pull, import or load.
pub fn check_incoming(requested: &[String]) -> Result<(), Invalid> {
    match first_foreign(requested)? {
        None => Ok(()),
        Some(platform) => Err(Invalid::bad(format!(
            "platform {platform} is refused: container VMs run linux/amd64; leave --platform out"
        ))),
    }
}

/// Checks the platforms that a client requested for the stored image `reference`. Any platform
/// other than linux/amd64 gives a "not found" error, as in Docker Engine's classic image store.
pub fn check_stored(requested: &[String], reference: &str) -> Result<(), Invalid> {
    match first_foreign(requested)? {
        None => Ok(()),
        Some(platform) => Err(Invalid::NotFound(format!(
            "image with reference {reference} was found but does not provide the specified \
             platform ({platform}): it is linux/amd64"
        ))),
    }
}

/// Returns the first platform that is not linux/amd64, as `os/architecture`.
fn first_foreign(requested: &[String]) -> Result<Option<String>, Invalid> {
    for text in requested.iter().filter(|text| !text.is_empty()) {
        let Platform { os, architecture } = parse(&text.to_ascii_lowercase())?;
        if os != "linux" || !AMD64.contains(&architecture.as_str()) {
            return Ok(Some(format!("{os}/{architecture}")));
        }
    }
    Ok(None)
}

/// Parses an OCI platform in JSON, `os/architecture[/variant]`, a bare OS or a bare architecture.
fn parse(text: &str) -> Result<Platform, Invalid> {
    if text.starts_with('{') {
        return serde_json::from_str(text)
            .map_err(|error| Invalid::bad(format!("invalid platform {text}: {error}")));
    }
    let mut parts = text.split('/');
    let (os, architecture) = match (parts.next().unwrap_or_default(), parts.next()) {
        (os, Some(architecture)) => (os, architecture),
        (os @ ("linux" | "windows" | "darwin" | "freebsd"), None) => (os, "amd64"),
        (architecture, None) => ("linux", architecture),
    };
    Ok(Platform { os: os.to_owned(), architecture: architecture.to_owned() })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(requested: &[&str]) -> Result<Option<String>, Invalid> {
        first_foreign(&requested.iter().map(|text| (*text).to_owned()).collect::<Vec<_>>())
    }

    #[test]
    fn every_spelling_of_linux_amd64_matches() {
        for text in [
            "",
            "linux",
            "amd64",
            "Linux/AMD64",
            "linux/x86_64",
            "linux/amd64/v2",
            r#"{"architecture":"amd64","os":"linux"}"#,
            r#"{"os": "linux", "architecture": "amd64", "variant": "v3"}"#,
        ] {
            assert_eq!(check(&[text]), Ok(None), "{text}");
        }
    }

    #[test]
    fn foreign_platform_is_reported_as_os_and_architecture() {
        for (text, expected) in [
            ("linux/arm64/v8", "linux/arm64"),
            ("arm64", "linux/arm64"),
            ("windows", "windows/amd64"),
            (r#"{"architecture":"arm64","os":"linux"}"#, "linux/arm64"),
        ] {
            assert_eq!(check(&["linux/amd64", text]), Ok(Some(expected.to_owned())), "{text}");
        }
    }

    #[test]
    fn json_without_os_and_architecture_is_invalid() {
        for text in ["{", r#"{"os":"linux"}"#] {
            assert!(matches!(check(&[text]), Err(Invalid::Bad(_))), "{text}");
        }
    }
}
