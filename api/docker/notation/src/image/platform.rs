//! The `platform` parameter of image and create requests. Every stored image is for linux/amd64:
//! nodes refuse to load or pull any other.

use crate::Invalid;
use serde::Deserialize;

const AMD64: [&str; 3] = ["amd64", "x86_64", "x86-64"];
/// Names that may stand alone, because they are clearly an operating system or an architecture.
const SYSTEMS: &str = "aix android darwin dragonfly freebsd illumos ios js linux macos netbsd \
     openbsd plan9 solaris windows zos";
const ARCHITECTURES: &str = "386 aarch64 amd64 arm arm64 armel armhf i386 loong64 mips mips64 \
     mips64le mipsle ppc ppc64 ppc64le riscv64 s390 s390x sparc sparc64 wasm x86-64 x86_64";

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
        Some(platform) => {
            let is_linux = platform.starts_with("linux/");
            let part = if is_linux { "architecture" } else { "operating system" };
            Err(Invalid::bad(format!(
                "platform {platform} is refused: its {part} is not supported; container VMs run \
                 linux/amd64, so leave --platform out"
            )))
        }
    }
}

/// Checks the platforms that a client requested for the stored image `reference`. Any platform
/// other than linux/amd64 gives a "not found" error, as in Docker Engine's classic image store.
pub fn check_stored(requested: &[String], reference: &str) -> Result<(), Invalid> {
    match first_foreign(requested)? {
        None => Ok(()),
        Some(platform) => Err(Invalid::NotFound(format!(
            "image with reference {reference} was found but its platform (linux/amd64) does not \
             match the specified platform ({platform})"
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
    let invalid = |reason: &str| Invalid::bad(format!("invalid platform {text:?}: {reason}"));
    let parts: Vec<&str> = text.split('/').collect();
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"_-.()".contains(&byte);
    if let Some(at) = parts.iter().position(|it| it.is_empty() || !it.bytes().all(is_allowed)) {
        let kind = if at == 0 { "OS component" } else { "component" };
        return Err(invalid(&format!("{:?} is an invalid {kind}", parts[at])));
    }
    let is_among = |names: &str, name: &str| names.split(' ').any(|known| known == name);
    let (os, architecture) = match parts[..] {
        [os] if is_among(SYSTEMS, os) => (os, "amd64"),
        [architecture] if is_among(ARCHITECTURES, architecture) => ("linux", architecture),
        [_] => return Err(invalid("unknown operating system or architecture")),
        [os, architecture] | [os, architecture, _] => (os, architecture),
        _ => return Err(invalid("use OS/ARCHITECTURE[/VARIANT]")),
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
    fn refusal_names_the_faulty_part_of_the_platform() {
        for (text, reason) in [
            (" ", "is an invalid OS component"),
            ("linux/", "is an invalid component"),
            ("toaster", "unknown operating system or architecture"),
            ("linux/amd64/v2/x", "use OS/ARCHITECTURE"),
            ("macos", "operating system is not supported"),
            ("s390x", "architecture is not supported"),
        ] {
            let refused = check_incoming(&[text.to_owned()]).unwrap_err().to_string();
            assert!(refused.contains(reason), "{refused}");
        }
    }

    #[test]
    fn json_without_os_and_architecture_is_invalid() {
        for text in ["{", r#"{"os":"linux"}"#] {
            assert!(matches!(check(&[text]), Err(Invalid::Bad(_))), "{text}");
        }
    }
}
