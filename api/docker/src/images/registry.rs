//! `docker login`, `docker search`, manifest lookups, and the headers with registry credentials.

use crate::answer::{self, Answer};
use crate::call::Call;
use crate::error::DockerError;
use base64::Engine as _;
use base64::alphabet::{STANDARD, URL_SAFE};
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use berth_api_operations::images::registry;
use berth_docker_notation::image::search;
use berth_model::image::registry::{Credentials, SearchOrder};
use hyper::StatusCode;
use hyper::header::{HeaderName, HeaderValue};
use serde_json::{Map, Value, json};

const BODY_MAX: usize = 64 << 10;
pub const HEADER: HeaderName = HeaderName::from_static("x-registry-auth");

/// Registry credentials as clients send them in a header or a body.
#[derive(Default)]
struct AuthConfig {
    username: String,
    password: String,
    server_address: String,
    identity_token: String,
    registry_token: String,
}

impl AuthConfig {
    /// Parses credentials as Go's JSON decoder does: field names are case-insensitive, and `null`
    /// values are ignored. Returns `None` for malformed input.
    fn read(text: &[u8]) -> Option<AuthConfig> {
        let members: Option<Map<String, Value>> = serde_json::from_slice(text).ok()?;
        let mut config = AuthConfig::default();
        for (name, value) in members.unwrap_or_default() {
            let field = match name.to_ascii_lowercase().as_str() {
                "username" => &mut config.username,
                "password" => &mut config.password,
                "serveraddress" => &mut config.server_address,
                "identitytoken" => &mut config.identity_token,
                "registrytoken" => &mut config.registry_token,
                _ => continue,
            };
            match value {
                Value::String(text) => *field = text,
                Value::Null => {}
                Value::Bool(_) | Value::Number(_) | Value::Array(_) | Value::Object(_) => {
                    return None;
                }
            }
        }
        Some(config)
    }

    fn credentials(self) -> Credentials {
        Credentials {
            username: self.username,
            password: self.password,
            identity_token: self.identity_token,
            registry_token: self.registry_token,
        }
    }
}

/// Returns the registry credentials in the request's `X-Registry-Auth` header. Errors never quote
/// the header's contents.
pub fn credentials(call: &Call) -> Result<Credentials, DockerError> {
    let Some(header) = call.request.headers().get(HEADER) else {
        return Ok(Credentials::default());
    };
    read(header.as_bytes()).map(AuthConfig::credentials)
}

/// Extracts the credentials for one registry from a build's `X-Registry-Config` header.
pub fn credentials_for(all: &HeaderValue, registry: &str) -> Option<Credentials> {
    let all: Map<String, Value> = serde_json::from_slice(&decode(all.as_bytes())?).ok()?;
    let (_, found) = all.iter().find(|(address, _)| server(address) == registry)?;
    AuthConfig::read(found.to_string().as_bytes()).map(AuthConfig::credentials)
}

/// Decodes base64 in the standard or URL-safe alphabet, with or without padding. Clients use all of
/// these variants.
fn decode(header: &[u8]) -> Option<Vec<u8>> {
    let config =
        GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent);
    let decode = |alphabet| GeneralPurpose::new(alphabet, config).decode(header);
    decode(&URL_SAFE).or_else(|_| decode(&STANDARD)).ok()
}

fn read(header: &[u8]) -> Result<AuthConfig, DockerError> {
    let invalid_header =
        || DockerError::bad("invalid X-Registry-Auth header: not base64-encoded JSON");
    let text = decode(header).ok_or_else(invalid_header)?;
    if text.is_empty() {
        return Ok(AuthConfig::default());
    }
    AuthConfig::read(&text).ok_or_else(invalid_header)
}

pub async fn login(mut call: Call) -> Result<Answer, DockerError> {
    let body = call.body(BODY_MAX).await?;
    let auth = AuthConfig::read(&body)
        .ok_or_else(|| DockerError::bad("the request body is not a JSON authentication object"))?;
    registry::login(&call, &server(&auth.server_address), auth.credentials()).await?;
    let response = json!({"Status": "Login Succeeded", "IdentityToken": ""});
    Ok(answer::json(StatusCode::OK, &response))
}

pub async fn distribution(call: &Call) -> Result<Answer, DockerError> {
    let found = registry::distribution(call, &call.name, credentials(call)?).await?;
    let platforms = found.platforms.iter().map(|platform| {
        let mut entry = json!({"architecture": platform.architecture, "os": platform.os});
        if !platform.variant.is_empty() {
            entry["variant"] = json!(platform.variant);
        }
        entry
    });
    let response = json!({
        "Descriptor": {
            "mediaType": found.media_type,
            "digest": found.digest.to_string(),
            "size": found.size.0,
        },
        "Platforms": platforms.collect::<Vec<_>>(),
    });
    Ok(answer::json(StatusCode::OK, &response))
}

pub async fn search(call: &Call) -> Result<Answer, DockerError> {
    let filters = search::SearchFilters::read(call.query.text("filters"))?;
    let limit = search::limit(call.query.number("limit")?)?;
    let (registry, term) = search::split_term(call.query.text("term"))?;
    // Ignore malformed registry credentials, as `docker pull` does.
    let credentials = credentials(call).unwrap_or_default();
    let found = registry::search(call, SearchOrder { registry, term, limit, credentials }).await?;
    Ok(answer::json(StatusCode::OK, &filters.show(&found)))
}

/// Returns the registry host named by a `docker login` server address.
fn server(address: &str) -> String {
    let bare = address.split_once("://").map_or(address, |(_, rest)| rest);
    match bare.split('/').next().unwrap_or_default() {
        "" | "index.docker.io" | "registry-1.docker.io" => "docker.io".to_owned(),
        host => host.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_are_decoded_from_both_base64_alphabets() {
        // {"username":"a?>","password":"b"} in URL-safe and in standard base64.
        for text in [
            "eyJ1c2VybmFtZSI6ImE_PiIsInBhc3N3b3JkIjoiYiJ9",
            "eyJ1c2VybmFtZSI6ImE/PiIsInBhc3N3b3JkIjoiYiJ9",
        ] {
            let read = read(text.as_bytes()).unwrap();
            assert_eq!((read.username.as_str(), read.password.as_str()), ("a?>", "b"));
        }
        assert!(read(b"e30=").unwrap().username.is_empty());
        assert!(read(b"").unwrap().username.is_empty());
        let refused = read(b"c2VjcmV0").err().unwrap();
        assert!(!refused.message.contains("secret") && refused.status == 400);
    }

    #[test]
    fn credential_fields_are_case_insensitive_and_nullable() {
        let read = |text: &str| AuthConfig::read(text.as_bytes());
        let stored = r#"{"Username": "ann", "Password": "secret", "ServerAddress": "a.example"}"#;
        let stored = read(stored).unwrap();
        assert_eq!((&stored.username[..], &stored.server_address[..]), ("ann", "a.example"));
        let token = read(r#"{"IdentityToken": "t", "username": null, "email": 7}"#).unwrap();
        assert_eq!((&token.username[..], &token.identity_token[..]), ("", "t"));
        assert!(read("null").is_some() && read(r#"{"password": 7}"#).is_none());
    }

    #[test]
    fn login_address_is_normalized_to_registry_host() {
        assert_eq!(server("https://index.docker.io/v1/"), "docker.io");
        assert_eq!(server(""), "docker.io");
        assert_eq!(server("127.0.0.1:5000"), "127.0.0.1:5000");
        assert_eq!(server("http://registry.example/v2/"), "registry.example");
    }
}

#[cfg(test)]
mod parsers {
    use super::*;
    use berth_fuzz::Fuzz;

    const LOGIN: &str = r#"{"username": "ann", "password": "secret", "identitytoken": "",
        "serveraddress": "https://registry.example/v2/"}"#;
    const WORDS: [&str; 5] = ["null", "://", "/", "\\u0000", "{\"\":"];

    #[test]
    fn arbitrary_login_body_yields_registry_host_without_path() {
        Fuzz::new([LOGIN.as_bytes().to_vec()]).with_words(&WORDS).run(|input| {
            let auth = AuthConfig::read(input).ok_or("not a JSON authentication")?;
            let registry = server(&auth.server_address);
            assert!(!registry.is_empty() && !registry.contains('/'), "{registry:?}");
            Ok::<_, &str>(())
        });
    }

    #[test]
    fn arbitrary_registry_auth_headers_do_not_panic() {
        let engine = base64::prelude::BASE64_URL_SAFE;
        Fuzz::new([engine.encode(LOGIN).into_bytes()])
            .with_words(&["=", "-", "+", "bnVsbA"])
            .run(|input| read(input).map(AuthConfig::credentials));
    }
}
