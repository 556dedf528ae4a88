//! A typed client of the HTTP API `/v1`.
//!
//! Any scheduler can serve any request. The client tries the next one if a scheduler is
//! unreachable, does not respond, or returns 429, 503 or 504. A write carries an idempotency key,
//! so a retry takes effect once. A request that cannot carry a key is retried only if it certainly
//! had no effect. An API error is returned as its problem document, including the explanation of a
//! refused placement.
//!
//! [`Client::follow`] streams changes across replicas without gaps.
//!
//! A token is sent with every request, but only over TLS or to this machine. It never appears in
//! `Debug` output.
//!
//! The client does not retry on the same scheduler and does not cache responses.

mod access;
mod archives;
mod availability;
mod backup;
mod calls;
mod cell_plan;
mod clusters;
mod compat;
mod containers;
mod credentials;
mod error;
mod events;
mod exec;
mod host_groups;
mod images;
mod lists;
mod logs;
mod migrations;
mod monitoring;
mod networks;
mod options;
mod placing;
mod protection;
mod recovery;
mod replicas;
mod response;
mod server;
mod services;
mod settings;
mod tenants;
#[cfg(test)]
mod tests;
mod volumes;

pub use access::Security;
pub use berth_model::view;
pub use credentials::CertificateOptions;
pub use error::ClientError;
pub use events::{EventsOptions, EventsQuery};
pub use exec::{TerminalOutput, TerminalReceiver, TerminalSender};
pub use host_groups::CapacityOptions;
pub use lists::{ListOptions, Listed};
pub use logs::{LogStream, LogsQuery};
pub use options::{ListQuery, WriteOptions};
pub use tenants::AuditQuery;

use berth_model::IdempotencyKey;
use berth_wire::tls::Tls;
use reqwest::header::{AUTHORIZATION, HeaderValue};
use reqwest::{Method, RequestBuilder, Response};
use response::read;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::sync::Arc;
use std::time::Duration;

/// Timeout for connecting to a scheduler, after which the client tries the next scheduler.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long idle connections are pooled. Shorter than the schedulers' 5 s idle timeout, because a
/// request is lost if it is sent just as the scheduler closes the connection.
const IDLE_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for a whole request. Allows for writes with `wait`, which take as long as a VM start.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(330);
/// Timeout for the response headers of a `GET`. Long enough for a backup download, which the
/// scheduler first queues and then delays until the cell has a leader.
const READ_TIMEOUT: Duration = Duration::from_secs(30);

const SCHEDULERS_HEADER: &str = "berth-schedulers";

/// A client of the `/v1` API. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Client {
    http: reqwest::Client,
    servers: Vec<Arc<server::Server>>,
    /// Value of the `Authorization` header, marked as sensitive.
    authorization: Option<HeaderValue>,
    /// Whether reads accept possibly stale state from the queried scheduler.
    stale: bool,
    /// Timeout for a scheduler to start responding to a read.
    read_timeout: Duration,
    on_schedulers: Option<fn(&str, &[&str])>,
}

/// The kind of a request, which determines when the request may be retried on another scheduler.
#[derive(Clone, Debug, PartialEq, Eq)]
enum RequestKind {
    /// A `GET`. Also retried on the next scheduler if the response times out.
    Read,
    /// Safe to repeat, because the request carries an idempotency key or changes nothing.
    Idempotent(Method),
    /// A `POST` that takes effect each time. Retried only if it certainly had no effect.
    NonIdempotent,
    /// Has effects outside the cell's log, so even a 503 or 504 may follow an effect. Retried only
    /// if the connection failed or the response is 429.
    Unrepeatable(Method),
}

impl Client {
    /// Creates a client of the schedulers at `servers` (`http://127.0.0.1:7000`, `https://…`). With
    /// `tls`, the client presents a certificate.
    pub fn new(servers: &[String], tls: Option<&Tls>) -> Result<Self, ClientError> {
        Self::with(servers, tls.map_or(Security::Plain, Security::Certificate))
    }

    /// Like [`Client::new`], but also supports TLS without a client certificate.
    pub fn with(servers: &[String], security: Security<'_>) -> Result<Self, ClientError> {
        let servers: Vec<_> = servers.iter().map(|url| server::Server::new(url)).collect();
        if servers.is_empty() {
            return Err(ClientError::NoServer);
        }
        for server in servers.iter().map(|it| &it.url) {
            let secure = server.starts_with("https://");
            if !secure && !server.starts_with("http://") {
                return Err(ClientError::Address(server.clone()));
            }
            if secure && security.is_plain() {
                return Err(ClientError::AuthorityNeeded(server.clone()));
            }
        }
        let mut builder = reqwest::Client::builder()
            .connect_timeout(CONNECT_TIMEOUT)
            .timeout(REQUEST_TIMEOUT)
            .pool_idle_timeout(IDLE_TIMEOUT)
            .no_proxy()
            .user_agent(concat!("berth-client/", env!("CARGO_PKG_VERSION")));
        builder = builder.use_preconfigured_tls(security.config().map_err(ClientError::Tls)?);
        let http = builder.build().map_err(ClientError::Setup)?;
        Ok(Self {
            http,
            servers,
            authorization: None,
            stale: false,
            read_timeout: READ_TIMEOUT,
            on_schedulers: None,
        })
    }

    /// Makes reads of the cell and of single objects accept the queried scheduler's possibly stale
    /// state, which works even without a leader. Lists use [`ListQuery::stale`] instead.
    pub fn reading_stale(self) -> Self {
        Self { stale: true, ..self }
    }

    /// Calls `observer` after a response, with the URL that has responded and the URLs of all schedulers.
    #[must_use]
    pub fn on_schedulers(self, observer: fn(&str, &[&str])) -> Self {
        Self { on_schedulers: Some(observer), ..self }
    }

    /// Sends the request to each scheduler in turn until a scheduler can serve it.
    async fn send(
        &self,
        kind: RequestKind,
        path: &str,
        customize: impl Fn(RequestBuilder) -> RequestBuilder,
    ) -> Result<Response, ClientError> {
        let mut best_error = ClientError::NoServer;
        let mut servers = self.servers.clone();
        servers.sort_by_cached_key(|it| it.is_suspect());
        for (position, server) in servers.iter().enumerate() {
            let (url, others) = (&server.url, &servers[position + 1..]);
            let may_repeat = matches!(kind, RequestKind::Read | RequestKind::Idempotent(_));
            if !may_repeat && server.is_stuck(&self.http, others).await {
                continue;
            }
            let method = match &kind {
                RequestKind::Read => Method::GET,
                RequestKind::Idempotent(method) | RequestKind::Unrepeatable(method) => {
                    method.clone()
                }
                RequestKind::NonIdempotent => Method::POST,
            };
            let mut request = self.http.request(method, format!("{url}{path}"));
            if let Some(authorization) = &self.authorization {
                request = request.header(AUTHORIZATION, authorization.clone());
            }
            if self.on_schedulers.is_some() {
                request = request.header(SCHEDULERS_HEADER, "list");
            }
            let result = tokio::select! {
                biased;
                result = server.send(customize(request)) => result,
                () = tokio::time::sleep(self.read_timeout), if kind == RequestKind::Read => {
                    Err(ClientError::Silent(url.clone()))
                }
                () = Box::pin(server.until_stuck(&self.http, others)), if may_repeat => {
                    Err(ClientError::Silent(url.clone()))
                }
            };
            let listed = result
                .as_ref()
                .ok()
                .and_then(|it| it.headers().get(SCHEDULERS_HEADER)?.to_str().ok());
            if let Some((observer, listed)) = self.on_schedulers.zip(listed) {
                observer(url, &Vec::from_iter(listed.split_terminator(',')));
            }
            match result {
                Err(error) if error.is_server_unavailable() => {
                    let is_final = match kind {
                        RequestKind::Read | RequestKind::Idempotent(_) => false,
                        RequestKind::NonIdempotent => error.may_have_taken_effect(),
                        RequestKind::Unrepeatable(_) => {
                            error.may_have_taken_effect()
                                || matches!(error.status(), Some(503 | 504))
                        }
                    };
                    if is_final {
                        return Err(error);
                    }
                    if error.report_priority() >= best_error.report_priority() {
                        best_error = error;
                    }
                }
                result => return result,
            }
        }
        Err(best_error)
    }

    async fn get<T: DeserializeOwned>(
        &self,
        path: &str,
        query: &[(&str, String)],
    ) -> Result<T, ClientError> {
        read(self.send(RequestKind::Read, path, |request| request.query(query)).await?).await
    }

    /// Fetches the cell or a single object, honouring [`Client::reading_stale`].
    async fn object<T: DeserializeOwned>(&self, path: &str) -> Result<T, ClientError> {
        let stale = self.stale.then(|| ("consistency", "stale".to_owned()));
        self.get(path, stale.as_slice()).await
    }

    async fn write<B: Serialize + ?Sized, T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        options: &WriteOptions,
        body: Option<&B>,
    ) -> Result<T, ClientError> {
        self.write_within(REQUEST_TIMEOUT, method, path, options, body).await
    }

    async fn write_within<B: Serialize + ?Sized, T: DeserializeOwned>(
        &self,
        timeout: Duration,
        method: Method,
        path: &str,
        options: &WriteOptions,
        body: Option<&B>,
    ) -> Result<T, ClientError> {
        let fresh = || IdempotencyKey::random(&mut rand::rng());
        let key = options.key.unwrap_or_else(fresh).to_string();
        let if_match = options.if_match.as_ref().map(|revision| format!("\"{}\"", revision.0));
        let response = self
            .send(RequestKind::Idempotent(method), path, |request| {
                let request = request
                    .timeout(timeout)
                    .query(&options.query())
                    .header("idempotency-key", &key);
                let request = match &if_match {
                    Some(revision) => request.header("if-match", revision),
                    None => request,
                };
                match body {
                    Some(body) => request.json(body),
                    None => request,
                }
            })
            .await?;
        read(response).await
    }
}

impl Client {
    /// Sends a `POST` that changes no state and is therefore safe to retry.
    async fn post_idempotent<B: Serialize + ?Sized, T: DeserializeOwned>(
        &self,
        path: &str,
        body: &B,
    ) -> Result<T, ClientError> {
        let kind = RequestKind::Idempotent(Method::POST);
        read(self.send(kind, path, |request| request.json(body)).await?).await
    }

    /// Sends a `POST` whose response the scheduler cannot replay on a retry, such as a response
    /// with a new token's secret. The request is retried only if it certainly had no effect.
    async fn post_once<B: Serialize + ?Sized, T: DeserializeOwned>(
        &self,
        path: &str,
        body: &B,
    ) -> Result<T, ClientError> {
        read(self.send(RequestKind::NonIdempotent, path, |request| request.json(body)).await?).await
    }

    async fn delete(&self, path: &str, options: &WriteOptions) -> Result<(), ClientError> {
        self.write(Method::DELETE, path, options, None::<&()>).await
    }
}
