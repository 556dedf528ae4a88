//! Requests to one registry repository. A session remembers which route (base URL of the registry
//! or a mirror) works, and the `Authorization` header for it.

use super::destinations::DestinationAccess;
use super::timeouts::{self, UnsentBytes};
use super::token::{self, TokenClient};
use super::{DOCUMENT_MAX, RegistryError, RegistryRoute, retry};
use berth_model::image::registry::{Credentials, FoundRepository, Repository};
use reqwest::header::{AUTHORIZATION, CONTENT_TYPE, HeaderValue, LINK};
use reqwest::{Client, Method, RequestBuilder, Response, StatusCode, Url};
use serde::Deserialize;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, PoisonError};

/// Maximum number of tags accepted from one repository.
const TAGS_MAX: usize = 10_000;

/// Builds a request from a route's HTTP client and base URL.
type RequestFactory<'a> = &'a (dyn Fn(&Client, &str) -> RequestBuilder + Send + Sync);

/// The operations that a session may perform.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SessionPurpose {
    Pull,
    /// Push, with pull access to the `related` repositories of the same registry.
    Push {
        related: Vec<String>,
    },
    /// Only verify the credentials.
    Login,
    /// Search the whole registry.
    Search,
}

impl SessionPurpose {
    pub fn reads(&self) -> bool {
        *self == SessionPurpose::Pull
    }

    fn scopes(&self, path: &str) -> Vec<String> {
        match self {
            SessionPurpose::Pull => vec![format!("repository:{path}:pull")],
            SessionPurpose::Push { related } => {
                let read = related.iter().map(|other| format!("repository:{other}:pull"));
                std::iter::once(format!("repository:{path}:pull,push")).chain(read).collect()
            }
            SessionPurpose::Login => Vec::new(),
            SessionPurpose::Search => vec!["registry:catalog:search".to_owned()],
        }
    }
}

/// An authorised connection to one repository.
pub struct RegistrySession {
    routes: Vec<RegistryRoute>,
    /// Index of the first entry of `routes` that is still usable. Requests start with that route.
    route_index: AtomicUsize,
    repository: Repository,
    credentials: Credentials,
    scopes: Vec<String>,
    /// The last `Authorization` header sent on each route, keyed by base URL.
    authorizations: Mutex<BTreeMap<String, HeaderValue>>,
}

impl RegistrySession {
    pub(super) fn new(
        routes: Vec<RegistryRoute>,
        repository: Repository,
        credentials: Credentials,
        purpose: SessionPurpose,
    ) -> RegistrySession {
        let scopes = purpose.scopes(&repository.path);
        let (route_index, authorizations) = (AtomicUsize::new(0), Mutex::default());
        RegistrySession { routes, route_index, repository, credentials, scopes, authorizations }
    }

    /// Checks that the registry is reachable and accepts the credentials.
    pub async fn check_access(&self) -> Result<(), RegistryError> {
        self.send_with_retries(&|client, base| client.get(format!("{base}/v2/"))).await.map(drop)
    }

    /// Returns all tags of the repository, in the registry's order.
    pub async fn tags(&self) -> Result<Vec<String>, RegistryError> {
        let (mut tags, mut pages) = (Vec::new(), 0);
        let mut next = Some(format!("/v2/{}/tags/list", self.repository.path));
        while let Some(path) = next.take() {
            let response =
                self.send_with_retries(&|client, base| client.get(format!("{base}{path}"))).await?;
            next = next_page(&response);
            tags.extend(tags_of(&read(response, 4 << 20).await?)?);
            pages += 1;
            // Limit the page count too, because a registry could send empty pages forever.
            if tags.len().max(pages) > TAGS_MAX {
                let reason = format!("the repository has more than {TAGS_MAX} tags; specify a tag");
                return Err(RegistryError::Answer(reason));
            }
        }
        Ok(tags)
    }

    /// Searches for repositories that match `term`. Only the v1 registry API has a search endpoint,
    /// which Docker Hub and some other registries still serve.
    pub async fn search(
        &self,
        term: &str,
        limit: u32,
    ) -> Result<Vec<FoundRepository>, RegistryError> {
        let (count, credentials) = (limit.to_string(), &self.credentials);
        // Send credentials up front, because they may yield more results and a registry that allows
        // anonymous search never sends an authentication challenge.
        let has_username =
            !credentials.username.is_empty() && credentials.identity_token.is_empty();
        let make = |client: &Client, base: &str| {
            let query = [("q", term), ("n", count.as_str())];
            let request = client.get(format!("{base}/v1/search")).query(&query);
            if has_username { token::basic(request, credentials) } else { request }
        };
        let response = self.send_with_retries(&make).await.map_err(|error| {
            let RegistryError::Refused { status, .. } = error else { return error };
            let code = format!("{} cannot be searched", self.repository.registry);
            let message = format!("Unexpected status code {status}");
            RegistryError::Refused { status, code, message }
        })?;
        let mut found = parse_search_results(&read(response, 1 << 20).await?)?;
        // Some registries ignore the limit.
        found.truncate(limit as usize);
        Ok(found)
    }

    /// Sends a request for an object of this repository. `kind` is `manifests` or `blobs`.
    pub(super) async fn object(
        &self,
        method: Method,
        kind: &str,
        name: &str,
        finish: impl Fn(RequestBuilder) -> RequestBuilder + Send + Sync,
    ) -> Result<Response, RegistryError> {
        let path = self.path(kind, name);
        self.send_with_retries(&|client, base| {
            finish(client.request(method.clone(), format!("{base}{path}")))
        })
        .await
    }

    pub(super) fn has_mirror(&self) -> bool {
        self.routes.iter().any(|route| route.mirror)
    }

    pub(super) fn path(&self, kind: &str, name: &str) -> String {
        format!("/v2/{}/{kind}/{name}", self.repository.path)
    }

    /// Checks that the registry is allowed to direct an upload to `to`.
    pub(super) async fn check_upload(&self, from: &Url, to: &Url) -> Result<(), RegistryError> {
        let route = &self.routes[self.route_index.load(Ordering::Relaxed)];
        route.transport.check(from, to, DestinationAccess::Submit).await
    }

    /// Like [`Self::send`], but retries while the registry or its token service is busy.
    pub(super) async fn send_with_retries(
        &self,
        make: RequestFactory<'_>,
    ) -> Result<Response, RegistryError> {
        let mut retries = 0;
        loop {
            let error = match self.send(make, None).await {
                Ok(response) => return Ok(response),
                Err(error) => error,
            };
            let Some(delay) = retry::delay(&error, retries) else { return Err(error) };
            tracing::info!(registry = self.repository.registry, %error, ?delay,
                "registry is busy; retrying");
            tokio::time::sleep(delay).await;
            retries += 1;
        }
    }

    /// Tries each route (mirror or registry URL) in turn until a request succeeds. `sending` tracks
    /// the progress of a large request body.
    pub(super) async fn send(
        &self,
        make: RequestFactory<'_>,
        sending: Option<&UnsentBytes>,
    ) -> Result<Response, RegistryError> {
        let first = self.route_index.load(Ordering::Relaxed);
        let mut last_error = RegistryError::Answer("no address to try".into());
        for (number, route) in self.routes.iter().enumerate().skip(first) {
            if number != first && !route.is_allowed().await {
                continue;
            }
            match self.send_to(route, make, sending).await {
                Ok(response) if response.status().is_success() => {
                    self.route_index.store(number, Ordering::Relaxed);
                    return Ok(response);
                }
                Ok(response) => last_error = RegistryError::of(response).await,
                Err(error) => last_error = error,
            }
            // A response from the registry itself is final. After a mirror's error, try the next
            // route.
            if !route.mirror && !matches!(last_error, RegistryError::Unreachable(_)) {
                break;
            }
        }
        Err(last_error)
    }

    async fn send_to(
        &self,
        route: &RegistryRoute,
        make: RequestFactory<'_>,
        sending: Option<&UnsentBytes>,
    ) -> Result<Response, RegistryError> {
        let authorization = self
            .authorizations
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .get(&route.base)
            .cloned();
        let execute = async |authorization: Option<HeaderValue>| {
            let build = || {
                let mut request = make(&route.transport.https, &route.base).build()?;
                // Send credentials only to the registry's own origin. A URL on external blob
                // storage carries its own authorisation.
                if let Some(authorization) =
                    authorization.as_ref().filter(|_| route.is_at(request.url()))
                {
                    request.headers_mut().insert(AUTHORIZATION, authorization.clone());
                }
                Ok(request)
            };
            route.transport.execute(build, sending).await
        };
        let response = execute(authorization.clone()).await?;
        if response.status() != StatusCode::UNAUTHORIZED || !route.is_at(response.url()) {
            return Ok(response);
        }
        let new_authorization = self.authorize(route, &response).await?;
        if authorization.as_ref() == Some(&new_authorization) {
            return Ok(response);
        }
        self.authorizations
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .insert(route.base.clone(), new_authorization.clone());
        execute(Some(new_authorization)).await
    }

    async fn authorize(
        &self,
        route: &RegistryRoute,
        response: &Response,
    ) -> Result<HeaderValue, RegistryError> {
        if !self.credentials.registry_token.is_empty() && !route.mirror {
            return token::secret(format!("Bearer {}", self.credentials.registry_token));
        }
        let token_client = TokenClient {
            credentials: Some(&self.credentials).filter(|_| !route.mirror),
            scopes: &self.scopes,
            registry: response.url(),
        };
        match token::authorize(&route.transport, response.headers(), &token_client).await {
            // Retry with only the first token scope, because some token services refuse all scopes
            // if one is denied. The other scopes are needed only for cross-repository blob mounts.
            Err(error) if error.is_rejection() && self.scopes.len() > 1 => {
                let token_client = TokenClient { scopes: &self.scopes[..1], ..token_client };
                token::authorize(&route.transport, response.headers(), &token_client).await
            }
            outcome => outcome,
        }
    }
}

/// Parses one page of a tag list.
fn tags_of(page: &[u8]) -> Result<Vec<String>, RegistryError> {
    #[derive(Deserialize)]
    struct Page {
        tags: Option<Vec<String>>,
    }
    let page: Page = serde_json::from_slice(page)
        .map_err(|error| RegistryError::Answer(format!("tag list: {error}")))?;
    Ok(page.tags.unwrap_or_default())
}

/// Parses a search response.
fn parse_search_results(answer: &[u8]) -> Result<Vec<FoundRepository>, RegistryError> {
    #[derive(Deserialize)]
    struct SearchResponse {
        results: Option<Vec<Entry>>,
    }
    #[derive(Deserialize)]
    struct Entry {
        name: String,
        description: Option<String>,
        star_count: Option<u64>,
        is_official: Option<bool>,
    }
    let answer: SearchResponse = serde_json::from_slice(answer)
        .map_err(|error| RegistryError::Answer(format!("search results: {error}")))?;
    let found = answer.results.unwrap_or_default().into_iter().map(|entry| FoundRepository {
        name: entry.name,
        description: entry.description.unwrap_or_default(),
        stars: entry.star_count.unwrap_or_default(),
        official: entry.is_official.unwrap_or_default(),
    });
    Ok(found.collect())
}

/// Returns the path of the next page from the `Link` header, if there is one.
fn next_page(response: &Response) -> Option<String> {
    let link = response.headers().get(LINK)?.to_str().ok()?;
    let (target, rest) = link.split_once('<')?.1.split_once('>')?;
    if !rest.contains("next") {
        return None;
    }
    // Ignore a next-page URL without a host. Its path has no leading slash, so appending it to the
    // base URL would change the registry's host name.
    let url = response.url().join(target).ok().filter(Url::has_host)?;
    let query = url.query().map(|query| format!("?{query}")).unwrap_or_default();
    Some(format!("{}{query}", url.path()))
}

/// Returns the media type and body of a manifest or config. Retries once if the connection breaks
/// during the body.
pub(super) async fn read_document<F>(
    get: impl Fn() -> F,
) -> Result<(String, Vec<u8>), RegistryError>
where
    F: Future<Output = Result<Response, RegistryError>>,
{
    let mut retried = false;
    loop {
        let response = get().await?;
        let content_type =
            response.headers().get(CONTENT_TYPE).and_then(|value| value.to_str().ok());
        let media_type =
            content_type.unwrap_or_default().split(';').next().unwrap_or_default().to_owned();
        match read(response, DOCUMENT_MAX).await {
            Err(RegistryError::Unreachable(_)) if !retried => retried = true,
            body => return Ok((media_type, body?)),
        }
    }
}

/// Reads the whole body, and fails if it exceeds `limit` bytes.
pub(super) async fn read(mut response: Response, limit: usize) -> Result<Vec<u8>, RegistryError> {
    let mut body = Vec::new();
    while let Some(piece) = timeouts::chunk(&mut response).await? {
        if body.len() + piece.len() > limit {
            return Err(RegistryError::Answer(format!("more than {limit} bytes")));
        }
        body.extend_from_slice(&piece);
    }
    Ok(body)
}

#[cfg(test)]
mod parsers {
    use super::*;
    use berth_fuzz::Fuzz;

    #[test]
    fn arbitrary_tag_list_pages_do_not_panic() {
        Fuzz::new([br#"{"name": "library/busybox", "tags": ["latest", "1.36"]}"#.to_vec()])
            .with_words(&["null", "[[[[", "{\"\":", "\"\","])
            .run(tags_of);
    }

    #[test]
    fn arbitrary_search_responses_do_not_panic() {
        let answer = r#"{"num_results": 1, "results": [{"name": "busybox", "description": null,
            "star_count": 3000, "is_official": true, "is_automated": false}]}"#;
        Fuzz::new([answer.into()])
            .with_words(&["null", "-1", "[[[[", "{\"\":", "{\"name\":\"\"},"])
            .run(parse_search_results);
    }

    #[test]
    fn arbitrary_link_headers_cannot_change_registry_host() {
        let seeds = [
            "</v2/busybox/tags/list?last=a&n=100>; rel=\"next\"",
            "<https://registry.example/v2/busybox/tags/list?last=b>; rel=next",
        ];
        let words = ["<", ">", "//", ":", "@", "?", "#", "..", "data:", "\\", "[::1]", "%00"];
        let seeds = seeds.map(|seed| seed.as_bytes().to_vec());
        Fuzz::new(seeds).with_words(&words).run(|input| -> Result<(), String> {
            let link = HeaderValue::from_bytes(input).map_err(|error| error.to_string())?;
            let mut response = hyper::Response::new("");
            response.headers_mut().insert(LINK, link);
            let path = next_page(&response.into()).ok_or("no next page")?;
            let next = Url::parse(&format!("https://registry.example{path}"));
            let host = next.as_ref().ok().and_then(Url::host_str);
            assert_eq!(host, Some("registry.example"), "{path}");
            Ok(())
        });
    }
}
