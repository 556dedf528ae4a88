//! Checks the media type and syntax of JSON request bodies, with Docker Engine's rules and texts.
//!
//! Does not: check fields; `fields` and the handlers do.

use super::error::DockerError;
use super::routes::Endpoint;
use bytes::Bytes;
use hyper::header::HeaderValue;
use serde::de::IgnoredAny;

/// Operations whose body must be declared as JSON. Docker Engine makes an exception for a login.
pub const OPERATIONS: [Endpoint; 16] = [
    Endpoint::Commit,
    Endpoint::ConfigCreate,
    Endpoint::ConfigUpdate,
    Endpoint::ContainerCreate,
    Endpoint::ContainerUpdate,
    Endpoint::ExecCreate,
    Endpoint::ExecStart,
    Endpoint::NetworkConnect,
    Endpoint::NetworkCreate,
    Endpoint::NetworkDisconnect,
    Endpoint::SecretCreate,
    Endpoint::SecretUpdate,
    Endpoint::ServiceCreate,
    Endpoint::ServiceUpdate,
    Endpoint::SwarmInit,
    Endpoint::VolumeCreate,
];

const MEDIA_TYPE: &str = "application/json";
const NO_FIELDS: &[u8] = b"{}";

/// Returns the JSON value in `body`. An empty body and `null` yield an object without fields.
pub fn check(content_type: Option<&HeaderValue>, body: &Bytes) -> Result<Bytes, DockerError> {
    let declared = String::from_utf8_lossy(content_type.map_or(&[][..], HeaderValue::as_bytes));
    if !declared.is_empty() || !body.is_empty() {
        check_media_type(&declared)?;
    }
    let mut values = serde_json::Deserializer::from_slice(body).into_iter::<IgnoredAny>();
    let Some(first) = values.next() else { return Ok(Bytes::from_static(NO_FIELDS)) };
    first.map_err(|error| DockerError::bad(format!("invalid JSON: {}", describe(&error, body))))?;
    let end = values.byte_offset();
    // Docker Engine overlooks a surplus closing bracket, so working scripts may send it.
    if !matches!(body[end..].trim_ascii_start().first(), None | Some(b'}' | b']')) {
        return Err(DockerError::bad("unexpected content after JSON"));
    }
    let is_null = body[..end].trim_ascii_start() == b"null";
    Ok(if is_null { Bytes::from_static(NO_FIELDS) } else { body.slice(..end) })
}

fn check_media_type(declared: &str) -> Result<(), DockerError> {
    let media_type = declared.split(';').next().unwrap_or_default().trim();
    if media_type.eq_ignore_ascii_case(MEDIA_TYPE) {
        return Ok(());
    }
    let fault = if media_type.is_empty() { "malformed" } else { "unsupported" };
    Err(DockerError::bad(format!(
        "{fault} Content-Type header ({declared}): must be '{MEDIA_TYPE}'"
    )))
}

/// Words the most common syntax errors as Go's decoder does.
fn describe(error: &serde_json::Error, body: &[u8]) -> String {
    let text = error.to_string();
    let expected = if error.is_eof() {
        return "unexpected EOF".to_owned();
    } else if text.starts_with("key must be a string") {
        "object key string"
    } else if text.starts_with("expected value") {
        "value"
    } else {
        return text;
    };
    let line = body.split(|byte| *byte == b'\n').nth(error.line().saturating_sub(1));
    match line.and_then(|line| line.get(error.column().saturating_sub(1))) {
        Some(byte) => {
            let found = byte.escape_ascii();
            format!("invalid character '{found}' looking for beginning of {expected}")
        }
        None => text,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn outcome(content_type: Option<&'static str>, body: &'static str) -> String {
        let content_type = content_type.map(HeaderValue::from_static);
        match check(content_type.as_ref(), &Bytes::from_static(body.as_bytes())) {
            Ok(value) => String::from_utf8_lossy(&value).into_owned(),
            Err(error) => error.message,
        }
    }

    #[test]
    fn only_an_empty_body_may_omit_the_media_type() {
        assert_eq!(outcome(None, ""), "{}");
        assert_eq!(outcome(Some("Application/JSON ; charset=utf-8"), "[]"), "[]");
        assert!(outcome(None, "{}").starts_with("malformed Content-Type header ()"));
        for body in ["", "{}"] {
            let refused = outcome(Some("text/plain"), body);
            assert!(refused.starts_with("unsupported Content-Type header (text/plain)"));
        }
    }

    #[test]
    fn body_holds_exactly_one_value() {
        for (body, expected) in [
            (" null\n", "{}"),
            ("{\"a\":1}\n", "{\"a\":1}"),
            ("{\"a\":1}}", "{\"a\":1}"),
            ("{} {}", "unexpected content after JSON"),
            ("{\"a\":", "invalid JSON: unexpected EOF"),
            ("{\"a\":\n x}", "invalid JSON: invalid character 'x' looking for beginning of value"),
        ] {
            assert_eq!(outcome(Some(MEDIA_TYPE), body), expected, "{body}");
        }
    }
}

#[cfg(test)]
mod parsers {
    use super::*;

    #[test]
    fn arbitrary_json_bodies_do_not_panic() {
        let content_type = HeaderValue::from_static(MEDIA_TYPE);
        berth_fuzz::Fuzz::new([br#"{"Name": "data", "Labels": {"a": null}}"#.to_vec()])
            .with_words(&["\n", "}", "]", "null"])
            .run(|input| check(Some(&content_type), &Bytes::copy_from_slice(input)));
    }
}
