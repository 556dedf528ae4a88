//! Image references, as registries and Docker Engine write them: `busybox`,
//! `localhost:5000/team/app:2`.
//!
//! The grammar is that of the distribution project. All parts of berth accept the same names. A
//! name identifies one registry and one path in it, and the path cannot escape the registry.

use crate::ids::BlobDigest;
use crate::image::registry::Repository;

/// The default registry, for names that specify none.
const HUB: &str = "docker.io";
const OLD_HUB: &str = "index.docker.io";
const PATH_MAX: usize = 255;
const TAG_MAX: usize = 128;

/// A parsed image reference: a name with an optional tag and digest.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ImageName {
    /// The name as Docker Engine shows it, without the default registry or the `library/` prefix.
    pub name: String,
    pub tag: Option<String>,
    pub digest: Option<BlobDigest>,
}

/// Parses an image reference. Returns `None` if it is invalid.
pub fn parse(text: &str) -> Option<ImageName> {
    let (named, digest) = match text.split_once('@') {
        Some((named, digest)) => (named, Some(digest.parse().ok()?)),
        None => (text, None),
    };
    let (full_name, tag) = match named.rsplit_once(':') {
        Some((full_name, tag)) if !tag.contains('/') => (full_name, Some(tag)),
        Some(_) | None => (named, None),
    };
    let (registry, path) = match full_name.split_once('/') {
        Some((first, path)) if is_registry(first) => (first, path),
        Some(_) | None => (HUB, full_name),
    };
    if !is_host(registry) || !is_path(path) || !tag.is_none_or(is_tag) {
        return None;
    }
    let name = if registry == HUB || registry == OLD_HUB {
        let short = path.strip_prefix("library/").filter(|rest| !rest.contains('/'));
        let short = short.unwrap_or(path);
        // Reject a Docker Hub path whose first component looks like a registry host. The stored
        // name omits `docker.io/`, so it would be read as an image in that other registry.
        if short.split_once('/').is_some_and(|(first, _)| is_registry(first)) {
            return None;
        }
        short
    } else {
        full_name
    };
    Some(ImageName { name: name.to_owned(), tag: tag.map(str::to_owned), digest })
}

/// Returns the registry and path for `name`, which is in Docker Engine's short form and has no tag.
pub fn repository(name: &str) -> Repository {
    let (registry, path) = match name.split_once('/') {
        Some((first, path)) if is_registry(first) => (first.to_owned(), path.to_owned()),
        Some(_) => (HUB.to_owned(), name.to_owned()),
        None => (HUB.to_owned(), format!("library/{name}")),
    };
    Repository { registry, path, name: name.to_owned() }
}

/// Whether the first component of a name is a registry host, and not part of the path.
fn is_registry(part: &str) -> bool {
    let has_uppercase = part.bytes().any(|byte| byte.is_ascii_uppercase());
    part == "localhost" || part.contains(['.', ':']) || has_uppercase
}

/// Whether `text` is `host`, `host:port` or `[address]:port`.
fn is_host(text: &str) -> bool {
    let (host, port) = match text.rsplit_once(':') {
        Some((host, port)) if !port.ends_with(']') => (host, Some(port)),
        Some(_) | None => (text, None),
    };
    let is_number = |port: &str| !port.is_empty() && port.bytes().all(|b| b.is_ascii_digit());
    if !port.is_none_or(is_number) {
        return false;
    }
    match host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
        Some(address) => {
            !address.is_empty() && address.bytes().all(|b| b.is_ascii_hexdigit() || b == b':')
        }
        None => host.split('.').all(|label| {
            let known = label.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-');
            !label.is_empty() && known && !label.starts_with('-') && !label.ends_with('-')
        }),
    }
}

fn is_path(path: &str) -> bool {
    path.len() <= PATH_MAX && path.split('/').all(is_component)
}

/// Whether `part` is a valid path component: lowercase letters and digits, separated by one dot,
/// one or two underscores, or any number of dashes.
fn is_component(part: &str) -> bool {
    let is_plain = |byte: &u8| byte.is_ascii_lowercase() || byte.is_ascii_digit();
    let bytes = part.as_bytes();
    bytes.first().is_some_and(is_plain)
        && bytes.last().is_some_and(is_plain)
        && bytes.split(is_plain).all(|between| {
            [&b"."[..], b"_", b"__"].contains(&between) || between.iter().all(|byte| *byte == b'-')
        })
}

fn is_tag(tag: &str) -> bool {
    !tag.is_empty()
        && tag.len() <= TAG_MAX
        && !tag.starts_with(['.', '-'])
        && tag.bytes().all(|b| b.is_ascii_alphanumeric() || b"._-".contains(&b))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(text: &str) -> String {
        match parse(text) {
            Some(ImageName { name, tag, digest }) => {
                let tag = tag.map(|tag| format!(" {tag}")).unwrap_or_default();
                let digest = digest.map(|digest| format!(" {}", digest.short()));
                name + &tag + &digest.unwrap_or_default()
            }
            None => "none".to_owned(),
        }
    }

    #[test]
    fn references_are_normalized_like_docker_engine() {
        assert_eq!(check("busybox"), "busybox");
        assert_eq!(check("docker.io/library/busybox:1"), "busybox 1");
        assert_eq!(check("index.docker.io/team/app"), "team/app");
        assert_eq!(check("library/busybox:1"), "busybox 1");
        assert_eq!(check("localhost:5000/team/app:2"), "localhost:5000/team/app 2");
        assert_eq!(check("Host/a__b--c.d"), "Host/a__b--c.d");
        assert_eq!(check("[fd00::1]:5000/app"), "[fd00::1]:5000/app");
        let digest = format!("sha256:{}", "ab".repeat(32));
        assert_eq!(check(&format!("ghcr.io/a/b:c@{digest}")), "ghcr.io/a/b c abababababab");
    }

    #[test]
    fn references_refused_by_docker_engine_fail_to_parse() {
        for text in [
            "",
            ":",
            "a:",
            "a b",
            "a//b",
            "a/B",
            "Foo:1",
            "a..b",
            "a___b",
            "a._b",
            "-a",
            "a-",
            "host.example/../x",
            "127.0.0.1:7111/../containers/x",
            "host_.example/x",
            "host.example:port/x",
            "docker.io/other.example/x",
            "a:-b",
            "a@sha256:ab",
        ] {
            assert_eq!(parse(text), None, "{text}");
        }
        assert!(parse(&format!("a/{}", "b".repeat(254))).is_none());
        assert!(parse(&format!("a:{}", "b".repeat(129))).is_none());
    }

    #[test]
    fn name_resolves_to_registry_and_path() {
        let check = |name: &str| {
            let found = repository(name);
            format!("{} {}", found.registry, found.path)
        };
        assert_eq!(check("busybox"), "docker.io library/busybox");
        assert_eq!(check("team/app"), "docker.io team/app");
        assert_eq!(check("localhost:5000/a/b"), "localhost:5000 a/b");
    }
}
