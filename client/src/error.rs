//! Errors of the `/v1` client.

use crate::response::MAX_LENGTH;
use berth_model::view::ProblemView;
use rustls::AlertDescription;
use std::error::Error as _;
use std::io;

#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    #[error("no scheduler address is set; specify one")]
    NoServer,
    #[error("`{0}` is not a scheduler address; use the form http://address:port")]
    Address(String),
    #[error("{0} uses TLS; specify the cell's CA certificate")]
    AuthorityNeeded(String),
    #[error("the token would be sent to {0} unencrypted; use an https:// address")]
    TokenInTheClear(String),
    #[error("the HTTP client could not be set up")]
    Setup(#[source] reqwest::Error),
    #[error("TLS could not be set up")]
    Tls(#[source] rustls::Error),
    #[error("{server} cannot be reached; {}", advice(.source))]
    Unreachable {
        server: String,
        #[source]
        source: reqwest::Error,
    },
    #[error("{0} does not respond; is the scheduler stuck?")]
    Silent(String),
    #[error("{server} rejected the client certificate; ask an admin for a new one")]
    CertificateRefused {
        server: String,
        #[source]
        source: rustls::Error,
    },
    #[error("the response was cut off")]
    Answer(#[source] reqwest::Error),
    #[error("the response is larger than {} MiB; is this a scheduler?", MAX_LENGTH >> 20)]
    TooLong,
    #[error(
        "cannot parse the response; check that the client and the scheduler have the same version"
    )]
    Content(#[source] serde_json::Error),
    #[error("the event stream ended; open it again")]
    StreamEnded,
    /// The API rejected the request with a problem document.
    #[error("{}", .0.detail)]
    Problem(Box<ProblemView>),
    #[error("the server responded with status {status}: {body}")]
    Status { status: u16, body: String },
}

impl ClientError {
    /// Converts the error of a request that received no response.
    pub(crate) fn from_request_error(server: &str, source: reqwest::Error) -> Self {
        let server = server.to_owned();
        match refusal(&source) {
            Some(source) => ClientError::CertificateRefused { server, source },
            None => ClientError::Unreachable { server, source },
        }
    }

    /// Returns the problem document, if the API sent one.
    pub fn problem(&self) -> Option<&ProblemView> {
        match self {
            ClientError::Problem(problem) => Some(problem),
            ClientError::NoServer
            | ClientError::Address(_)
            | ClientError::AuthorityNeeded(_)
            | ClientError::TokenInTheClear(_)
            | ClientError::Setup(_)
            | ClientError::Tls(_)
            | ClientError::Unreachable { .. }
            | ClientError::Silent(_)
            | ClientError::CertificateRefused { .. }
            | ClientError::Answer(_)
            | ClientError::TooLong
            | ClientError::Content(_)
            | ClientError::StreamEnded
            | ClientError::Status { .. } => None,
        }
    }

    /// Returns the HTTP status of an error response.
    pub fn status(&self) -> Option<u16> {
        if let ClientError::Status { status, .. } = self {
            return Some(*status);
        }
        self.problem().map(|problem| problem.status)
    }

    /// Returns whether the error is specific to this scheduler, so that another scheduler may
    /// succeed.
    pub fn is_server_unavailable(&self) -> bool {
        let is_transport_error = matches!(
            self,
            ClientError::Unreachable { .. }
                | ClientError::Silent(_)
                | ClientError::CertificateRefused { .. }
                | ClientError::Answer(_)
        );
        is_transport_error || matches!(self.status(), Some(429 | 503 | 504))
    }

    /// Returns whether the request may have taken effect despite the error.
    pub(crate) fn may_have_taken_effect(&self) -> bool {
        if let ClientError::Unreachable { source, .. } = self {
            return !source.is_connect();
        }
        let is_outcome_unknown = matches!(
            self,
            ClientError::Silent(_) | ClientError::Answer(_) | ClientError::Status { .. }
        );
        is_outcome_unknown || self.problem().is_some_and(|problem| problem.code == "unconfirmed")
    }

    /// Returns this error's priority. If several schedulers fail a request, the error with the
    /// highest priority is reported: first an error after which the request may have taken effect,
    /// then an API problem document, then any other error.
    pub(crate) fn report_priority(&self) -> u8 {
        if self.may_have_taken_effect() { 2 } else { u8::from(self.problem().is_some()) }
    }
}

/// Returns the TLS alert in `error`'s source chain if the server rejected the client certificate.
fn refusal(error: &reqwest::Error) -> Option<rustls::Error> {
    let is_refusal = |it: &&rustls::Error| matches!(it, rustls::Error::AlertReceived(alert) if CERTIFICATE_ALERTS.contains(alert));
    tls_error(error).filter(is_refusal).cloned()
}

fn tls_error(error: &reqwest::Error) -> Option<&rustls::Error> {
    let mut cause = error.source()?;
    while !cause.is::<rustls::Error>() {
        // The `source` of an `io::Error` skips the wrapped error itself, so use `get_ref`.
        cause = match cause.downcast_ref::<io::Error>().and_then(io::Error::get_ref) {
            Some(inner) => inner,
            None => cause.source()?,
        };
    }
    cause.downcast_ref()
}

fn advice(error: &reqwest::Error) -> &'static str {
    use rustls::CertificateError::{ExpiredContext, NotValidYetContext};
    let Some(rustls::Error::InvalidCertificate(reason)) = tls_error(error) else {
        return "is the scheduler running?";
    };
    if matches!(reason, ExpiredContext { .. } | NotValidYetContext { .. }) {
        "its certificate is not valid by this machine's clock"
    } else {
        "its certificate is not trusted here"
    }
}

const CERTIFICATE_ALERTS: [AlertDescription; 7] = [
    // A certificate of an earlier CA names the right issuer, but has the wrong signature.
    AlertDescription::DecryptError,
    AlertDescription::BadCertificate,
    AlertDescription::CertificateExpired,
    AlertDescription::CertificateRevoked,
    AlertDescription::CertificateUnknown,
    AlertDescription::UnknownCA,
    AlertDescription::AccessDenied,
];
