//! Sends the HTTP requests for one registry and follows their redirects.
//!
//! Guarantees: [`destinations`] approves each redirect before it is followed. `Authorization` is dropped
//! for good when a redirect leaves the origin of the first request.

use super::destinations::{self, DestinationAccess};
use super::timeouts::{self, UnsentBytes};
use super::{RegistryError, RegistryOptions};
use reqwest::header::{AUTHORIZATION, CONTENT_LENGTH, CONTENT_TYPE, LOCATION};
use reqwest::{Client, Method, Request, Response, StatusCode, Url};
use std::sync::Arc;

const REDIRECTS_MAX: usize = 10;

#[derive(Clone)]
pub struct Transport {
    pub https: Client,
    /// Client for plain HTTP. It connects only to the hosts and networks that the registry options
    /// allow, whatever addresses DNS returns.
    pub http: Client,
    pub options: Arc<RegistryOptions>,
}

impl Transport {
    /// Sends a request and follows redirects. `build` is called once per hop, because a streamed
    /// body cannot be cloned.
    pub async fn execute(
        &self,
        build: impl Fn() -> reqwest::Result<Request>,
        sending: Option<&UnsentBytes>,
    ) -> Result<Response, RegistryError> {
        let mut request = build().map_err(RegistryError::unreachable)?;
        let (mut same_origin, mut as_get) = (true, false);
        for _ in 0..=REDIRECTS_MAX {
            let from = request.url().clone();
            let client = if from.scheme() == "https" { &self.https } else { &self.http };
            let response = timeouts::answer(client.execute(request), sending).await?;
            let Some(to) = redirect_target(&response) else { return Ok(response) };
            same_origin &= from.origin() == to.origin();
            as_get |= response.status() == StatusCode::SEE_OTHER;
            request = build().map_err(RegistryError::unreachable)?;
            if !same_origin {
                request.headers_mut().remove(AUTHORIZATION);
            }
            if as_get && request.method() != Method::HEAD {
                *request.method_mut() = Method::GET;
                *request.body_mut() = None;
                request.headers_mut().remove(CONTENT_LENGTH);
                request.headers_mut().remove(CONTENT_TYPE);
            }
            let access = if request.method().is_safe() {
                DestinationAccess::Download
            } else {
                DestinationAccess::Submit
            };
            self.check(&from, &to, access).await?;
            *request.url_mut() = to;
        }
        Err(RegistryError::Astray(format!(
            "the registry redirects more than {REDIRECTS_MAX} times"
        )))
    }

    /// Checks whether a response from `from` may direct a request to `to`.
    pub async fn check(
        &self,
        from: &Url,
        to: &Url,
        access: DestinationAccess,
    ) -> Result<(), RegistryError> {
        let needs_addresses = to.scheme() == "http"
            && from.origin() != to.origin()
            && !self.options.insecure.is_empty();
        let resolved = if needs_addresses { destinations::resolve(to).await } else { Vec::new() };
        destinations::check(&self.options, from, to, access, &resolved)
    }
}

fn redirect_target(response: &Response) -> Option<Url> {
    if ![301, 302, 303, 307, 308].contains(&response.status().as_u16()) {
        return None;
    }
    let location = response.headers().get(LOCATION)?;
    response.url().join(std::str::from_utf8(location.as_bytes()).ok()?).ok()
}
