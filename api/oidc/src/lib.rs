//! The client of an OpenID Connect provider: the authorization code flow with PKCE, and the device flow.
//!
//! berth is a public client, and the scheduler talks to the provider. A browser or the CLI keeps the one secret
//! of a flow, so any scheduler can finish a sign-in that another has started.
//!
//! Guarantees: an ID token comes only from the provider's token endpoint. Its signature, issuer, audience and
//! expiry are checked, and in the code flow its nonce.
//!
//! Does not: cache the provider's metadata or keys, so a rotation of keys takes effect at once.

mod claims;
mod http;

pub use claims::Person;

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use berth_model::auth::sign_in::SignIn;
use http::{Http, unavailable};
use openidconnect::core as oidc;
use openidconnect::{
    AdditionalClaims, AdditionalProviderMetadata, AuthorizationCode, ClientId, CsrfToken,
    DeviceAuthorizationUrl, EndpointMaybeSet, EndpointNotSet, EndpointSet, IssuerUrl, Nonce,
    OAuth2TokenResponse as _, PkceCodeChallenge, PkceCodeVerifier, ProviderMetadata, RedirectUrl,
    Scope, TokenResponse as _, UserInfoClaims,
};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use sha2::{Digest as _, Sha256};
use std::time::Duration;

const USUAL_SCOPES: [&str; 3] = ["profile", "email", "groups"];

#[derive(Clone, Debug, thiserror::Error)]
pub enum SignInError {
    #[error("{field}: {reason}")]
    Setting { field: &'static str, reason: String },
    #[error("cannot use the identity provider: {0}")]
    Unavailable(String),
    #[error("{0}")]
    Refused(String),
}

/// A sign-in that waits for the user. See [`berth_model::view::SignInStartView`].
pub type Started = berth_model::view::SignInStartView;

/// The outcome of one request in the device flow.
#[derive(Debug)]
pub enum Poll {
    Pending { slow_down: bool },
    Done(Person),
}

pub struct Provider {
    settings: SignIn,
    http: Http,
    client: Client,
    scopes: Vec<Scope>,
    device_url: Option<DeviceAuthorizationUrl>,
}

type Client = oidc::CoreClient<
    EndpointSet,
    EndpointNotSet,
    EndpointNotSet,
    EndpointNotSet,
    EndpointMaybeSet,
    EndpointMaybeSet,
>;

type Metadata = ProviderMetadata<
    DeviceMetadata,
    oidc::CoreAuthDisplay,
    oidc::CoreClientAuthMethod,
    oidc::CoreClaimName,
    oidc::CoreClaimType,
    oidc::CoreGrantType,
    oidc::CoreJweContentEncryptionAlgorithm,
    oidc::CoreJweKeyManagementAlgorithm,
    oidc::CoreJsonWebKey,
    oidc::CoreResponseMode,
    oidc::CoreResponseType,
    oidc::CoreSubjectIdentifierType,
>;

#[derive(Clone, Debug, Serialize, Deserialize)]
struct DeviceMetadata {
    device_authorization_endpoint: Option<DeviceAuthorizationUrl>,
}

impl AdditionalProviderMetadata for DeviceMetadata {}

#[derive(Debug, Serialize, Deserialize)]
struct OtherClaims(Map<String, Value>);

impl AdditionalClaims for OtherClaims {}

/// Checks the settings without a request to the provider.
pub fn check(settings: &SignIn) -> Result<(), SignInError> {
    Http::new(settings).map(drop)
}

impl Provider {
    /// Fetches the provider's metadata and keys.
    pub async fn discover(settings: &SignIn) -> Result<Provider, SignInError> {
        let http = Http::new(settings)?;
        let issuer = IssuerUrl::new(settings.issuer.clone()).map_err(|it| unavailable(&it))?;
        let metadata =
            Metadata::discover_async(issuer, &http).await.map_err(|it| unavailable(&it))?;
        let supported = metadata.scopes_supported().into_iter().flatten();
        let scopes = match &settings.scopes {
            Some(own) => own.iter().filter(|it| *it != "openid").cloned().map(Scope::new).collect(),
            None => supported.filter(|it| USUAL_SCOPES.contains(&it.as_str())).cloned().collect(),
        };
        let device_url = metadata.additional_metadata().device_authorization_endpoint.clone();
        let client = Client::from_provider_metadata(
            metadata,
            ClientId::new(settings.client_id.clone()),
            None,
        );
        Ok(Provider { settings: settings.clone(), http, client, scopes, device_url })
    }

    pub fn start_code_flow(&self, redirect_uri: &str) -> Result<Started, SignInError> {
        let (challenge, verifier) = PkceCodeChallenge::new_random_sha256();
        let (client, nonce) = (self.returning_to(redirect_uri)?, nonce_of(verifier.secret()));
        let flow = oidc::CoreAuthenticationFlow::AuthorizationCode;
        let request = client.authorize_url(flow, CsrfToken::new_random, || nonce);
        let (url, state, _) =
            request.add_scopes(self.scopes.clone()).set_pkce_challenge(challenge).url();
        self.http.check(&url)?;
        let mut started = Started::default();
        (started.url, started.secret, started.check) =
            (url.into(), verifier.into_secret(), state.into_secret());
        Ok(started)
    }

    pub async fn finish_code_flow(
        &self,
        code: &str,
        verifier: &str,
        redirect_uri: &str,
    ) -> Result<Person, SignInError> {
        let client = self.returning_to(redirect_uri)?;
        let request = client.exchange_code(AuthorizationCode::new(code.to_owned()));
        let request = request.map_err(|it| unavailable(&it))?;
        let request = request.set_pkce_verifier(PkceCodeVerifier::new(verifier.to_owned()));
        let tokens = request.request_async(&self.http).await.map_err(|it| refused(&it))?;
        self.person(&tokens, Some(nonce_of(verifier))).await
    }

    pub async fn start_device_flow(&self) -> Result<Started, SignInError> {
        let lacks = || {
            SignInError::Unavailable(
                "it has no device flow; enable that for berth's client".to_owned(),
            )
        };
        let client = self
            .client
            .clone()
            .set_device_authorization_url(self.device_url.clone().ok_or_else(lacks)?);
        // Keycloak requires PKCE here too, if the client has it. Other providers ignore the parameters.
        let (challenge, verifier) = PkceCodeChallenge::new_random_sha256();
        let request = client.exchange_device_code().add_scopes(self.scopes.clone());
        let request = request.add_extra_param("code_challenge", challenge.as_str());
        let request = request.add_extra_param("code_challenge_method", "S256");
        let device: oidc::CoreDeviceAuthorizationResponse =
            request.request_async(&self.http).await.map_err(|it| unavailable(&it))?;
        let (complete, mut started) = (device.verification_uri_complete(), Started::default());
        started.url = complete
            .map_or_else(|| device.verification_uri().to_string(), |it| it.secret().clone());
        self.http.check(&started.url.parse().map_err(|it| unavailable(&it))?)?;
        started.secret = format!("{}.{}", verifier.secret(), device.device_code().secret());
        started.check.clone_from(device.user_code().secret());
        started.interval_seconds = device.interval().as_secs();
        started.expires_in_seconds = device.expires_in().as_secs();
        Ok(started)
    }

    /// Asks the provider once whether the user has approved.
    pub async fn poll_device_flow(&self, secret: &str) -> Result<Poll, SignInError> {
        const INTERVAL: Duration = Duration::from_secs(1);
        let (verifier, device_code) = secret.split_once('.').unwrap_or_default();
        let device = json!({
            "device_code": device_code, "user_code": "", "verification_uri": self.settings.issuer,
            "expires_in": 60, "interval": INTERVAL.as_secs(),
        });
        let device: oidc::CoreDeviceAuthorizationResponse =
            serde_json::from_value(device).map_err(|it| unavailable(&it))?;
        // The library polls in a loop, which is abandoned at its first pause.
        let (paused, mut pause) = tokio::sync::mpsc::unbounded_channel();
        let sleep = move |time: Duration| {
            let _abandoned = paused.send(time);
            std::future::pending()
        };
        let request =
            self.client.exchange_device_access_token(&device).map_err(|it| unavailable(&it))?;
        let request = request.add_extra_param("code_verifier", verifier);
        let tokens = tokio::select! {
            tokens = request.request_async(&self.http, sleep, None) => tokens.map_err(|it| refused(&it))?,
            Some(time) = pause.recv() => return Ok(Poll::Pending { slow_down: time > INTERVAL }),
        };
        self.person(&tokens, None).await.map(Poll::Done)
    }

    fn returning_to(&self, uri: &str) -> Result<Client, SignInError> {
        let invalid = |it: openidconnect::url::ParseError| {
            SignInError::Refused(format!("redirect_uri: {it}"))
        };
        Ok(self.client.clone().set_redirect_uri(RedirectUrl::new(uri.to_owned()).map_err(invalid)?))
    }

    async fn person(
        &self,
        tokens: &oidc::CoreTokenResponse,
        nonce: Option<Nonce>,
    ) -> Result<Person, SignInError> {
        let invalid = |reason: String| {
            SignInError::Refused(format!("the provider's ID token is invalid: {reason}"))
        };
        let token = tokens.id_token().ok_or_else(|| invalid("it is missing".to_owned()))?;
        let verifier = self.client.id_token_verifier().set_other_audience_verifier_fn(|_| true);
        let verified = match &nonce {
            Some(nonce) => token.claims(&verifier, nonce),
            None => token.claims(&verifier, |_: Option<&Nonce>| Ok(())),
        };
        let verified = verified.map_err(|it| SignInError::caused_by(&it, invalid))?;
        let party = verified.authorized_party();
        if party.map_or(verified.audiences().len() > 1, |it| **it != self.settings.client_id) {
            return Err(invalid("it was issued to another client".to_owned()));
        }
        let payload = token
            .to_string()
            .split('.')
            .nth(1)
            .and_then(|it| BASE64_URL_SAFE_NO_PAD.decode(it).ok());
        let mut sources = Vec::from_iter(payload.and_then(|it| serde_json::from_slice(&it).ok()));
        if !sources.iter().any(|it| claims::is_complete(&self.settings, it))
            && let Ok(request) = self
                .client
                .user_info(tokens.access_token().clone(), Some(verified.subject().clone()))
        {
            let info: UserInfoClaims<OtherClaims, oidc::CoreGenderClaim> =
                request.request_async(&self.http).await.map_err(|it| unavailable(&it))?;
            sources.push(json!(info));
        }
        claims::person(&self.settings, &sources)
    }
}

impl SignInError {
    /// Returns the failure of the HTTP client, if that is the cause. Otherwise, `kind` gets the text of all causes.
    fn caused_by(
        error: &(dyn std::error::Error + 'static),
        kind: impl Fn(String) -> SignInError,
    ) -> SignInError {
        let causes = || std::iter::successors(Some(error), |it| it.source());
        let own = causes().find_map(|it| it.downcast_ref::<SignInError>()).cloned();
        let text = || Vec::from_iter(causes().map(ToString::to_string)).join(": ");
        own.unwrap_or_else(|| kind(text().chars().take(500).collect()))
    }
}

fn refused(error: &(dyn std::error::Error + 'static)) -> SignInError {
    SignInError::caused_by(error, |it| {
        SignInError::Refused(format!("the provider refused the sign-in: {it}"))
    })
}

/// Binds the ID token to the client that has the verifier.
fn nonce_of(verifier: &str) -> Nonce {
    Nonce::new(BASE64_URL_SAFE_NO_PAD.encode(Sha256::digest(format!("berth nonce {verifier}"))))
}
