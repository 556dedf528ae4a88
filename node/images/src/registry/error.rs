//! Registry errors, worded as in Docker Engine because clients match the texts.

use super::{retry, timeouts};
use berth_model::image::registry::{RegistryErrorKind, Repository};
use reqwest::header::{RETRY_AFTER, WWW_AUTHENTICATE};
use reqwest::{Response, StatusCode};
use serde::Deserialize;
use std::path::PathBuf;
use std::time::Duration;

/// Maximum number of bytes read from an error response.
const ERROR_BODY_MAX: usize = 64 << 10;

#[derive(Debug, thiserror::Error)]
pub enum RegistryError {
    #[error("cannot set up the HTTP client; check `registries.proxy`")]
    Setup(#[source] reqwest::Error),
    #[error("cannot set up TLS")]
    Tls(#[source] rustls::Error),
    #[error("certificate {} cannot be used: {reason}", path.display())]
    Certificate { path: PathBuf, reason: String },
    #[error("{0}")]
    Unreachable(String),
    /// The registry directed a request to a forbidden destination.
    #[error("{0}")]
    Astray(String),
    /// An error response from the registry, with its code and message.
    #[error("{}: {message}", .code.to_lowercase().replace('_', " "))]
    Refused { status: u16, code: String, message: String },
    /// The registry is busy, and requested a delay with the `Retry-After` header.
    #[error("{refusal}; retry after {} seconds", .retry_after.as_secs())]
    Throttled { refusal: Box<RegistryError>, retry_after: Duration },
    #[error("no basic auth credentials")]
    NoCredentials,
    #[error("{what} does not have the digest {expected}")]
    Digest { what: String, expected: String },
    #[error("invalid response from the registry: {0}")]
    Answer(String),
    #[error("no matching manifest for {0} in the manifest list entries")]
    NoPlatform(&'static str),
}

impl RegistryError {
    /// Converts a connection error. Reports only the URL's origin, because the rest may contain a
    /// user name.
    pub fn unreachable(error: reqwest::Error) -> RegistryError {
        let host = error.url().map(|url| url.origin().ascii_serialization());
        let causes = berth_node_base::error_chain::with_causes(&error.without_url());
        RegistryError::Unreachable(match host {
            Some(host) => format!("{host}: {causes}"),
            None => causes,
        })
    }

    pub fn setup(error: reqwest::Error) -> RegistryError {
        RegistryError::Setup(error.without_url())
    }

    /// Converts an HTTP error response.
    pub async fn of(response: Response) -> RegistryError {
        let header = response.headers().get(RETRY_AFTER).and_then(|value| value.to_str().ok());
        let delay =
            header.and_then(|value| retry::parse_retry_after(value, berth_node_base::clock::now()));
        let refusal = RegistryError::refusal(response).await;
        match delay.filter(|_| refusal.is_busy()) {
            Some(retry_after) => RegistryError::Throttled { refusal: refusal.into(), retry_after },
            None => refusal,
        }
    }

    async fn refusal(mut response: Response) -> RegistryError {
        #[derive(Default, Deserialize)]
        struct ErrorResponse {
            #[serde(default)]
            errors: Vec<ErrorResponseEntry>,
        }
        #[derive(Deserialize)]
        struct ErrorResponseEntry {
            #[serde(default)]
            code: String,
            #[serde(default)]
            message: String,
        }
        let status = response.status();
        let challenges = response.headers().get_all(WWW_AUTHENTICATE).iter();
        if challenges
            .flat_map(|value| value.to_str())
            .any(|text| text.contains("insufficient_scope"))
        {
            return RegistryError::Refused {
                status: status.as_u16(),
                code: "DENIED".to_owned(),
                message: "requested access to the resource is denied".to_owned(),
            };
        }
        let mut body = Vec::new();
        while let Ok(Some(piece)) = timeouts::chunk(&mut response).await {
            body.extend_from_slice(&piece);
            if body.len() > ERROR_BODY_MAX {
                break;
            }
        }
        let refusal: ErrorResponse = serde_json::from_slice(&body).unwrap_or_default();
        let (code, message) = match refusal.errors.into_iter().next() {
            Some(single) => (single.code, single.message),
            // Without an error in the body, as in a response to HEAD, derive the code and message
            // from the HTTP status.
            None if status == StatusCode::NOT_FOUND => {
                ("MANIFEST_UNKNOWN".to_owned(), "manifest unknown".to_owned())
            }
            None if status == StatusCode::UNAUTHORIZED => {
                ("UNAUTHORIZED".to_owned(), "authentication required".to_owned())
            }
            None => ("received unexpected HTTP status".to_owned(), status.to_string()),
        };
        let clean = |text: String| text.chars().filter(|c| !c.is_control()).take(500).collect();
        RegistryError::Refused {
            status: status.as_u16(),
            code: clean(code),
            message: clean(message),
        }
    }

    pub fn is_missing(&self) -> bool {
        matches!(self, RegistryError::Refused { status: 404, .. })
    }

    /// Whether the registry is overloaded, or limits the rate of requests.
    pub(super) fn is_busy(&self) -> bool {
        matches!(self, RegistryError::Throttled { .. })
            || matches!(self, RegistryError::Refused { status, .. } if retry::BUSY.contains(status))
    }

    /// Whether the registry refused the request and would refuse it again.
    pub(super) fn is_rejection(&self) -> bool {
        matches!(self, RegistryError::Refused { .. }) && !self.is_busy()
    }

    /// Returns the delay that the registry requested with `Retry-After`.
    pub fn retry_after(&self) -> Option<Duration> {
        let RegistryError::Throttled { retry_after, .. } = self else { return None };
        Some(*retry_after)
    }

    /// Whether a retry may succeed.
    pub fn is_transient(&self) -> bool {
        match self {
            RegistryError::Unreachable(_) => true,
            RegistryError::Refused { status, .. } => self.is_busy() || *status >= 500,
            RegistryError::Throttled { retry_after, .. } => *retry_after <= retry::RETRY_AFTER_MAX,
            RegistryError::Setup(_)
            | RegistryError::Tls(_)
            | RegistryError::Certificate { .. }
            | RegistryError::Astray(_)
            | RegistryError::NoCredentials
            | RegistryError::Digest { .. }
            | RegistryError::Answer(_)
            | RegistryError::NoPlatform(_) => false,
        }
    }

    /// Like [`Self::for_client`], but the kind also follows the HTTP status, because registries
    /// differ in their error codes. A rate limit counts as `Unauthorized`: it is usually lower for
    /// anonymous pulls.
    pub fn for_pull(&self, repository: &Repository, name: &str) -> (RegistryErrorKind, String) {
        let (kind, text) = self.for_client(repository, name);
        let kind = match self.status().filter(|_| kind == RegistryErrorKind::Other) {
            Some(401 | 403 | 429) => RegistryErrorKind::Unauthorized,
            Some(404) => RegistryErrorKind::Missing,
            Some(_) | None => kind,
        };
        (kind, text)
    }

    fn status(&self) -> Option<u16> {
        if let RegistryError::Throttled { refusal, .. } = self {
            return refusal.status();
        }
        let RegistryError::Refused { status, .. } = self else { return None };
        Some(*status)
    }

    /// Returns the error kind and message to report to a client that requested the image `name`
    /// (with its tag) from `repository`.
    pub fn for_client(&self, repository: &Repository, name: &str) -> (RegistryErrorKind, String) {
        let text = berth_node_base::error_chain::with_causes(self);
        match self {
            RegistryError::Refused { code, .. } => match code.as_str() {
                "DENIED" => {
                    let hidden = format!(
                        "pull access denied for {}, repository does not exist or may require \
                         'docker login': {text}",
                        repository.name
                    );
                    (RegistryErrorKind::Missing, hidden)
                }
                "MANIFEST_UNKNOWN" => {
                    (RegistryErrorKind::Missing, format!("manifest for {name} not found: {text}"))
                }
                "NAME_UNKNOWN" => {
                    let unknown = format!("repository {} not found: {text}", repository.name);
                    (RegistryErrorKind::Missing, unknown)
                }
                "UNAUTHORIZED" => (RegistryErrorKind::Unauthorized, text),
                _ => (RegistryErrorKind::Other, text),
            },
            RegistryError::NoPlatform(_) => (RegistryErrorKind::Missing, text),
            RegistryError::NoCredentials => (RegistryErrorKind::Unauthorized, text),
            RegistryError::Unreachable(_) => (RegistryErrorKind::Unreachable, text),
            RegistryError::Setup(_)
            | RegistryError::Tls(_)
            | RegistryError::Certificate { .. }
            | RegistryError::Astray(_)
            | RegistryError::Throttled { .. }
            | RegistryError::Digest { .. }
            | RegistryError::Answer(_) => (RegistryErrorKind::Other, text),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pull_error_kind_follows_http_status_if_error_code_is_unknown() {
        let repository = berth_model::image::reference::repository("registry.example/app");
        let refused = |status, code: &str| RegistryError::Refused {
            status,
            code: code.to_owned(),
            message: String::new(),
        };
        let retry_after = Duration::from_secs(3600);
        let throttled = RegistryError::Throttled { refusal: refused(429, "").into(), retry_after };
        for (error, kind) in [
            (RegistryError::NoCredentials, RegistryErrorKind::Unauthorized),
            (refused(401, ""), RegistryErrorKind::Unauthorized),
            (refused(403, "FORBIDDEN"), RegistryErrorKind::Unauthorized),
            (throttled, RegistryErrorKind::Unauthorized),
            (refused(403, "DENIED"), RegistryErrorKind::Missing),
            (refused(404, "NOT_FOUND"), RegistryErrorKind::Missing),
            (refused(500, ""), RegistryErrorKind::Other),
        ] {
            assert_eq!(error.for_pull(&repository, "app:1").0, kind, "{error:?}");
        }
    }
}

#[cfg(test)]
mod parsers {
    use super::*;
    use berth_fuzz::Fuzz;
    use futures_util::FutureExt as _;

    #[test]
    fn arbitrary_error_responses_give_short_printable_messages() {
        // Reading a response uses a timeout, which needs a runtime with timers.
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        let _runtime_guard = runtime.enter();
        let repository = Repository {
            registry: "registry.example".to_owned(),
            path: "busybox".to_owned(),
            name: "registry.example/busybox".to_owned(),
        };
        let seeds = ["DENIED", "MANIFEST_UNKNOWN", "NAME_UNKNOWN", "UNAUTHORIZED"].map(|code| {
            let single = serde_json::json!({"code": code, "message": "no", "detail": [{}]});
            serde_json::json!({"errors": [single]}).to_string().into_bytes()
        });
        let words = ["null", "\\u001b", "[[[[", "{\"\":", "{},"];
        Fuzz::new(seeds).with_words(&words).run(|input| {
            let mut response = hyper::Response::new(input.to_vec());
            *response.status_mut() = StatusCode::BAD_REQUEST;
            let refused = RegistryError::of(response.into()).now_or_never();
            let refused = refused.expect("the whole input is in memory");
            let (kind, text) = refused.for_client(&repository, "busybox:latest");
            assert!(!text.contains(char::is_control) && text.chars().count() < 2000, "{text:?}");
            if kind == RegistryErrorKind::Other { Err(text) } else { Ok(()) }
        });
    }
}
