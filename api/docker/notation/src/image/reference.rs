//! Image references: `busybox`, `team/app:2`, `localhost:5000/app`, `sha256:…` or an id prefix.

use crate::Invalid;
use crate::container::removal::name_of;
use berth_model::image::reference::{self, ImageName};

pub use berth_model::image::reference::repository;

/// A parsed image reference.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reference {
    /// Docker's familiar form with a tag, as stored on images: `busybox:latest`.
    Tag(String),
    /// `name@sha256:…`, as stored on images. A tag before the digest is dropped.
    Digest(String),
    /// The hex digits of an image id or id prefix, without `sha256:`.
    Id(String),
}

/// Parses a reference. Like Docker Engine, strips the default registry and `library/`, and adds the
/// default tag.
pub fn parse(text: &str) -> Result<Reference, Invalid> {
    let invalid = || refusal(text);
    if let Some(digits) = text.strip_prefix("sha256:") {
        let hex = !digits.is_empty() && digits.len() <= 64 && digits.bytes().all(is_hex);
        return if hex { Ok(Reference::Id(digits.to_owned())) } else { Err(invalid()) };
    }
    // 64 hex digits are an image id, although they would also parse as a name.
    if text.len() == 64 && is_id_prefix(text) {
        return Ok(Reference::Id(text.to_owned()));
    }
    let ImageName { name, tag, digest } = reference::parse(text).ok_or_else(invalid)?;
    Ok(match digest {
        Some(digest) => Reference::Digest(format!("{name}@{digest}")),
        None => Reference::Tag(format!("{name}:{}", tag.as_deref().unwrap_or("latest"))),
    })
}

/// Parses a tag that an image is about to get, and returns it in its stored form.
pub fn parse_new_tag(text: &str) -> Result<String, Invalid> {
    let ambiguous =
        || Invalid::bad("refusing to create an ambiguous tag using digest algorithm as name");
    if looks_like_id(text) {
        return Err(ambiguous());
    }
    match parse(text)? {
        Reference::Tag(tag) if !looks_like_id(&tag) => Ok(tag),
        Reference::Tag(_) | Reference::Id(_) => Err(ambiguous()),
        Reference::Digest(_) => {
            Err(Invalid::bad("refusing to create a tag with a digest reference"))
        }
    }
}

/// Whether [`parse`] would take a stored tag for an image id, so that the tag could not be used.
pub fn looks_like_id(tag: &str) -> bool {
    tag.starts_with("sha256:")
}

/// Joins a request's image name and its `tag` parameter, which replaces a tag in the name. A digest
/// in the name takes precedence.
pub fn with_tag(name: &str, tag: &str) -> String {
    if tag.is_empty() || name.contains('@') {
        return name.to_owned();
    }
    format!("{}:{tag}", name_of(name))
}

/// Builds the error for an invalid reference. Clients match on Docker Engine's message about
/// uppercase names.
fn refusal(text: &str) -> Invalid {
    let path = repository(text).path;
    let path = path.split(':').next().unwrap_or_default();
    Invalid::bad(if path.to_lowercase() == path {
        format!("invalid reference format: {text:?}")
    } else {
        format!("invalid reference format: repository name ({path}) must be lowercase")
    })
}

/// Returns true if `text` could be a prefix of an image id.
pub fn is_id_prefix(text: &str) -> bool {
    !text.is_empty() && text.len() <= 64 && text.bytes().all(is_hex)
}

fn is_hex(byte: u8) -> bool {
    byte.is_ascii_digit() || (b'a'..=b'f').contains(&byte)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tag(text: &str) -> String {
        match parse(text) {
            Ok(Reference::Tag(tag)) => tag,
            other => format!("{other:?}"),
        }
    }

    #[test]
    fn reference_is_normalized_to_familiar_form() {
        assert_eq!(tag("busybox"), "busybox:latest");
        assert_eq!(tag("docker.io/library/busybox:1"), "busybox:1");
        assert_eq!(tag("library/busybox"), "busybox:latest");
        assert_eq!(tag("team/app:2"), "team/app:2");
        assert_eq!(tag("localhost:5000/team/app"), "localhost:5000/team/app:latest");
        assert_eq!(tag("ghcr.io/a/b:c"), "ghcr.io/a/b:c");
        assert_eq!(parse("sha256:ab"), Ok(Reference::Id("ab".to_owned())));
    }

    #[test]
    fn digest_reference_is_validated_and_drops_tag() {
        let digest = format!("sha256:{}", "a".repeat(64));
        let read = |text: String| parse(&text);
        let want = Ok(Reference::Digest(format!("busybox@{digest}")));
        assert_eq!(read(format!("busybox@{digest}")), want);
        assert_eq!(read(format!("docker.io/library/busybox:1@{digest}")), want);
        assert!(read("busybox@sha256:ab".to_owned()).is_err());
        assert!(read(format!("a@b@{digest}")).is_err());
    }

    #[test]
    fn full_length_hex_string_parses_as_id() {
        let digits = "a".repeat(64);
        assert_eq!(parse(&digits), Ok(Reference::Id(digits)));
        assert_eq!(tag(&"a".repeat(63)), format!("{}:latest", "a".repeat(63)));
    }

    #[test]
    fn new_tag_cannot_look_like_an_id() {
        for text in ["sha256", "sha256:ab", "sha256:x", "docker.io/library/sha256:x"] {
            assert!(parse_new_tag(text).unwrap_err().to_string().contains("ambiguous"), "{text}");
        }
        assert_eq!(parse_new_tag("team/sha256:x").unwrap(), "team/sha256:x");
    }

    #[test]
    fn tag_parameter_replaces_tag_in_name() {
        assert_eq!(with_tag("localhost:5000/a:1", "2"), "localhost:5000/a:2");
        assert_eq!(with_tag("localhost:5000/a", "2"), "localhost:5000/a:2");
        assert_eq!(with_tag("a:1", ""), "a:1");
    }

    #[test]
    fn malformed_reference_is_refused() {
        for text in ["", ":", "a:", "A", "a b", "a..b", "a/../b", "sha256:", "sha256:xyz", "a:-b"] {
            assert!(parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn uppercase_name_gets_docker_engine_error_message() {
        let refused = |text| parse(text).unwrap_err().to_string();
        for (text, path) in [("fakeImage:1", "library/fakeImage"), ("Host:5000/a/B", "a/B")] {
            let expected =
                format!("invalid reference format: repository name ({path}) must be lowercase");
            assert_eq!(refused(text), expected);
        }
        assert_eq!(refused("a:-B"), r#"invalid reference format: "a:-B""#);
    }
}
