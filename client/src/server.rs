//! One scheduler, and whether it responds.
//!
//! A frozen scheduler accepts connections, and a healthy one can take minutes to answer a request that waits.
//! A probe of `/healthz` distinguishes them.

use crate::ClientError;
use crate::response::error_for_status;
use reqwest::{RequestBuilder, Response};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

/// A scheduler is probed if it has answered no request for this long.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
pub(crate) struct Server {
    /// Such as `http://address:port`, without a trailing slash.
    pub url: String,
    responses: AtomicU64,
    is_suspect: AtomicBool,
}

impl Server {
    pub fn new(url: &str) -> Arc<Server> {
        Arc::new(Server { url: url.trim_end_matches('/').to_owned(), ..Server::default() })
    }

    /// Whether it has failed a probe since its last response.
    pub fn is_suspect(&self) -> bool {
        self.is_suspect.load(Relaxed)
    }

    pub async fn send(&self, request: RequestBuilder) -> Result<Response, ClientError> {
        let response =
            request.send().await.map_err(|it| ClientError::from_request_error(&self.url, it))?;
        self.note_response();
        error_for_status(response).await
    }

    /// Whether it fails a probe that one of `others` passes.
    pub async fn is_stuck(&self, http: &reqwest::Client, others: &[Arc<Server>]) -> bool {
        if others.is_empty() || self.probe(http).await {
            return false;
        }
        for other in others {
            if other.probe(http).await {
                return true;
            }
        }
        false
    }

    pub async fn until_stuck(&self, http: &reqwest::Client, others: &[Arc<Server>]) {
        loop {
            let before = self.responses.load(Relaxed);
            tokio::time::sleep(PROBE_INTERVAL).await;
            if self.responses.load(Relaxed) == before && self.is_stuck(http, others).await {
                return;
            }
        }
    }

    /// Any status passes.
    async fn probe(&self, http: &reqwest::Client) -> bool {
        let passes =
            http.get(format!("{}/healthz", self.url)).timeout(PROBE_TIMEOUT).send().await.is_ok();
        match passes {
            true => self.note_response(),
            false => self.is_suspect.store(true, Relaxed),
        }
        passes
    }

    fn note_response(&self) {
        self.responses.fetch_add(1, Relaxed);
        self.is_suspect.store(false, Relaxed);
    }
}
