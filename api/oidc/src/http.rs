//! The HTTP client for a provider.
//!
//! Guarantees: requests use TLS, unless they and the issuer are on loopback. Redirects are not followed.
//! Responses are limited in time and size.

use crate::SignInError;
use berth_model::auth::sign_in::SignIn;
use berth_wire::tls::Trust;
use openidconnect::url::{Host, Url};
use openidconnect::{AsyncHttpClient, HttpRequest, HttpResponse};
use std::pin::Pin;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(8);
const RESPONSE_MAX: usize = 1 << 20;

pub(crate) struct Http {
    client: reqwest::Client,
    is_local: bool,
}

impl Http {
    pub fn new(settings: &SignIn) -> Result<Http, SignInError> {
        let invalid = |field, reason: String| SignInError::Setting { field, reason };
        let issuer =
            Url::parse(&settings.issuer).map_err(|it| invalid("issuer", it.to_string()))?;
        let is_local = is_loopback(&issuer);
        if issuer.scheme() != "https" && !(is_local && issuer.scheme() == "http") {
            return Err(invalid(
                "issuer",
                "must be an https URL, unless it is on loopback".to_owned(),
            ));
        }
        if issuer.query().or(issuer.fragment()).or(issuer.password()).is_some() {
            return Err(invalid("issuer", "must have no query, fragment or password".to_owned()));
        }
        let trust = Trust::by_name(&[settings.ca.as_deref()], None)
            .map_err(|it| invalid("ca", it.to_string()))?;
        let builder = reqwest::Client::builder()
            .use_preconfigured_tls((*trust.client_config()).clone())
            .redirect(reqwest::redirect::Policy::none())
            .timeout(TIMEOUT);
        let builder = if is_local { builder.no_proxy() } else { builder };
        Ok(Http { client: builder.build().map_err(|it| unavailable(&it))?, is_local })
    }

    pub fn check(&self, url: &Url) -> Result<(), SignInError> {
        let is_allowed =
            url.scheme() == "https" || url.scheme() == "http" && self.is_local && is_loopback(url);
        is_allowed
            .then_some(())
            .ok_or_else(|| SignInError::Unavailable(format!("{url} does not use TLS")))
    }

    async fn send(&self, request: HttpRequest) -> Result<HttpResponse, SignInError> {
        let request = reqwest::Request::try_from(request).map_err(|it| unavailable(&it))?;
        self.check(request.url())?;
        let mut response = self.client.execute(request).await.map_err(|it| unavailable(&it))?;
        if response.status().is_server_error() {
            return Err(SignInError::Unavailable(format!(
                "it responded with {}",
                response.status()
            )));
        }
        let mut whole = HttpResponse::new(Vec::new());
        (*whole.status_mut(), *whole.headers_mut()) =
            (response.status(), response.headers().clone());
        while let Some(chunk) = response.chunk().await.map_err(|it| unavailable(&it))? {
            whole.body_mut().extend(chunk);
            if whole.body().len() > RESPONSE_MAX {
                return Err(SignInError::Unavailable("its response exceeds 1 MiB".to_owned()));
            }
        }
        Ok(whole)
    }
}

impl<'c> AsyncHttpClient<'c> for Http {
    type Error = SignInError;
    type Future = Pin<Box<dyn Future<Output = Result<HttpResponse, SignInError>> + 'c>>;

    fn call(&'c self, request: HttpRequest) -> Self::Future {
        Box::pin(self.send(request))
    }
}

fn is_loopback(url: &Url) -> bool {
    match url.host() {
        Some(Host::Domain(name)) => name == "localhost",
        Some(Host::Ipv4(address)) => address.is_loopback(),
        Some(Host::Ipv6(address)) => address.is_loopback(),
        None => false,
    }
}

pub(crate) fn unavailable(error: &(dyn std::error::Error + 'static)) -> SignInError {
    SignInError::caused_by(error, SignInError::Unavailable)
}
