//! Registry authentication: a bearer token from the registry's token service, or basic credentials.

use super::RegistryError;
use super::destinations::DestinationAccess;
use super::transport::Transport;
use berth_model::image::registry::Credentials;
use http_auth::ChallengeRef;
use reqwest::header::{AUTHORIZATION, HeaderMap, HeaderValue, WWW_AUTHENTICATE};
use reqwest::{Client, RequestBuilder, Url};
use serde::Deserialize;

/// The credentials and scope of a token request.
pub struct TokenClient<'a> {
    /// The user's registry credentials. `None` for a mirror, because a third party must not receive
    /// them.
    pub credentials: Option<&'a Credentials>,
    /// Scopes such as `repository:library/busybox:pull`.
    pub scopes: &'a [String],
    /// URL of the registry request whose response contained the authentication challenge.
    pub registry: &'a Url,
}

/// Returns the `Authorization` header value for the challenge in `headers`.
pub async fn authorize(
    transport: &Transport,
    headers: &HeaderMap,
    token_client: &TokenClient<'_>,
) -> Result<HeaderValue, RegistryError> {
    let request = match parse_challenge(&transport.https, headers, token_client)? {
        AuthChallenge::Password(header) => return Ok(header),
        AuthChallenge::Token(request) => request.build().map_err(RegistryError::unreachable)?,
    };
    transport.check(token_client.registry, request.url(), DestinationAccess::Submit).await?;
    let build = || Ok(request.try_clone().expect("a token request streams no body"));
    let response = transport.execute(build, None).await?;
    if !response.status().is_success() {
        return Err(RegistryError::of(response).await);
    }
    token_of(&super::session::read(response, 1 << 20).await?)
}

/// The authentication that a registry requires.
enum AuthChallenge {
    /// A basic authentication header with user name and password.
    Password(HeaderValue),
    /// A request to the token service, whose response contains the token.
    Token(Box<RequestBuilder>),
}

fn parse_challenge(
    client: &Client,
    headers: &HeaderMap,
    token_client: &TokenClient<'_>,
) -> Result<AuthChallenge, RegistryError> {
    let texts: Vec<&str> =
        headers.get_all(WWW_AUTHENTICATE).iter().filter_map(|value| value.to_str().ok()).collect();
    let challenges: Vec<ChallengeRef<'_>> =
        texts.iter().filter_map(|text| http_auth::parse_challenges(text).ok()).flatten().collect();
    let of = |scheme: &str| challenges.iter().find(|one| one.scheme.eq_ignore_ascii_case(scheme));
    if let Some(bearer) = of("bearer") {
        let request = token_request(client, bearer, token_client)?;
        return Ok(AuthChallenge::Token(Box::new(request)));
    }
    if of("basic").is_none() {
        return Err(RegistryError::Answer("unsupported authentication scheme".into()));
    }
    let named = token_client.credentials.filter(|credentials| !credentials.username.is_empty());
    let credentials = named.ok_or(RegistryError::NoCredentials)?;
    // Build a request that is never sent, only to have the HTTP client encode the Basic
    // `Authorization` header.
    let request = client.get("http://localhost/");
    let request = basic(request, credentials).build().map_err(RegistryError::setup)?;
    let header = request.headers().get(AUTHORIZATION).cloned();
    header.map(AuthChallenge::Password).ok_or(RegistryError::NoCredentials)
}

/// Returns a header value that is hidden from debug output.
pub fn secret(text: String) -> Result<HeaderValue, RegistryError> {
    let mut value = HeaderValue::try_from(text)
        .map_err(|_| RegistryError::Answer("the token is not a valid header value".into()))?;
    value.set_sensitive(true);
    Ok(value)
}

pub fn basic(request: RequestBuilder, credentials: &Credentials) -> RequestBuilder {
    request.basic_auth(&credentials.username, Some(&credentials.password))
}

fn token_request(
    client: &Client,
    challenge: &ChallengeRef<'_>,
    token_client: &TokenClient<'_>,
) -> Result<RequestBuilder, RegistryError> {
    let parameter = |name: &str| {
        let found = challenge.params.iter().find(|(key, _)| key.eq_ignore_ascii_case(name));
        found.map(|(_, value)| value.to_unescaped()).unwrap_or_default()
    };
    let realm = parameter("realm");
    let realm = Url::parse(&realm).map_err(|_| {
        RegistryError::Answer(format!("the token realm `{realm}` is not a valid URL"))
    })?;
    let service = parameter("service");
    let scopes = token_client.scopes;
    Ok(match token_client.credentials {
        Some(credentials) if !credentials.identity_token.is_empty() => {
            let scope = scopes.join(" ");
            client.post(realm).form(&[
                ("grant_type", "refresh_token"),
                ("refresh_token", &credentials.identity_token),
                ("client_id", "berth"),
                ("service", &service),
                ("scope", &scope),
            ])
        }
        credentials => {
            let mut query = vec![("service", service.as_str())];
            query.extend(scopes.iter().map(|scope| ("scope", scope.as_str())));
            let named = credentials.filter(|credentials| !credentials.username.is_empty());
            let account = named.map(|credentials| ("account", credentials.username.as_str()));
            query.extend(account);
            let request = client.get(realm).query(&query);
            match named {
                Some(credentials) => basic(request, credentials),
                None => request,
            }
        }
    })
}

/// Parses the response of a token service.
fn token_of(response: &[u8]) -> Result<HeaderValue, RegistryError> {
    #[derive(Deserialize)]
    struct TokenResponse {
        token: Option<String>,
        access_token: Option<String>,
    }
    let response: TokenResponse = serde_json::from_slice(response)
        .map_err(|error| RegistryError::Answer(format!("token service: {error}")))?;
    let token = response.token.filter(|token| !token.is_empty()).or(response.access_token);
    let token =
        token.ok_or_else(|| RegistryError::Answer("the token service returned no token".into()))?;
    secret(format!("Bearer {token}"))
}

#[cfg(test)]
mod parsers {
    use super::super::{Registries, RegistryOptions};
    use super::*;
    use berth_fuzz::Fuzz;

    #[test]
    fn arbitrary_authentication_challenges_do_not_panic() {
        let registries = Registries::new(RegistryOptions::default());
        let client = registries.transport("registry.example", true).unwrap().https;
        let scopes = ["repository:library/busybox:pull".to_owned()];
        let (username, password) = ("ann".to_owned(), "secret".to_owned());
        let named = Credentials { username, password, ..Credentials::default() };
        let renewed = Credentials { identity_token: "token".to_owned(), ..named.clone() };
        let seeds = [
            "Bearer realm=\"https://auth.example/token?a=b\",service=\"registry.example\"",
            "Basic realm=\"a \\\"registry\\\"\"",
            "Negotiate, bearer Realm=\"http://registry.example:5000/a\", error=insufficient_scope",
        ];
        let words = ["realm=", "\"", "\\", ",", " ", "basic ", "://", "https://", "[::", "@"];
        let seeds = seeds.map(|seed| seed.as_bytes().to_vec());
        let registry = Url::parse("http://registry.example:5000/v2/").unwrap();
        Fuzz::new(seeds).with_words(&words).run(|input| -> Result<(), RegistryError> {
            let value = HeaderValue::from_bytes(input)
                .map_err(|_| RegistryError::Answer("no text for a header".into()))?;
            let headers = HeaderMap::from_iter([(WWW_AUTHENTICATE, value)]);
            for credentials in [&named, &renewed] {
                let credentials = Some(credentials);
                let token_client =
                    TokenClient { credentials, scopes: &scopes, registry: &registry };
                if let AuthChallenge::Token(request) =
                    parse_challenge(&client, &headers, &token_client)?
                {
                    request.build().map_err(RegistryError::unreachable)?;
                }
            }
            Ok(())
        });
    }

    #[test]
    fn arbitrary_token_service_responses_do_not_panic() {
        let seeds = [r#"{"token": "a.b.c", "expires_in": 300}"#, r#"{"access_token": "a"}"#];
        Fuzz::new(seeds.map(|seed| seed.as_bytes().to_vec()))
            .with_words(&["null", "\\n", "\\u0000", "[[[[", "{\"\":"])
            .run(token_of);
    }
}
