//! A plain HTTP/1.1 client for one replica.

use super::super::PlaceError;
use berth_model::view::{CellView, ListView, ReservationView};
use reqwest::{Method, RequestBuilder};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use std::net::SocketAddr;
use std::time::Duration;

/// Request timeout, far longer than any request that succeeds.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Well below the five seconds after which a scheduler closes an idle connection. A request that is
/// sent just then would fail.
const IDLE_TIMEOUT: Duration = Duration::from_secs(1);
/// The largest page size that the API allows.
const PAGE_SIZE: u32 = 1000;
/// Maximum number of bytes of an error response to include in a message.
const ERROR_TEXT_MAX: usize = 600;

pub struct Client {
    http: reqwest::Client,
    server: String,
}

/// A request, with the parser for its response and the expected number of items.
#[derive(Clone, Copy)]
pub struct BenchRequest {
    pub path: &'static str,
    pub read: fn(&[u8], u64) -> Result<BenchResponse, String>,
}

pub const PLACEMENTS: BenchRequest = BenchRequest {
    path: "/v1/placements",
    read: |bytes, _| serde_json::from_slice(bytes).map_err(|error| error.to_string()),
};

/// The counts of placed and refused items, parsed from a response.
#[derive(Deserialize)]
pub struct BenchResponse {
    pub placed: u64,
    pub refused: u64,
}

impl Client {
    pub fn new(server: SocketAddr) -> Result<Client, PlaceError> {
        let http = reqwest::Client::builder()
            .no_proxy()
            .http1_only()
            .tcp_nodelay(true)
            .timeout(TIMEOUT)
            .pool_idle_timeout(IDLE_TIMEOUT)
            .build()
            .map_err(|error| PlaceError::Http(error.to_string()))?;
        Ok(Client { http, server: format!("http://{server}") })
    }

    /// Posts `body` and returns the JSON response without checking the status.
    pub async fn post(&self, path: &'static str, body: &Value) -> Result<Value, PlaceError> {
        let http_error = |why: String| PlaceError::Http(format!("POST {path}: {why}"));
        let request = self.http.post(format!("{}{path}", self.server)).json(body);
        let response = request.send().await.map_err(|error| http_error(format!("{error:?}")))?;
        response.json().await.map_err(|error| http_error(error.to_string()))
    }

    pub fn request(&self, method: Method, path: &str) -> RequestBuilder {
        self.http.request(method, format!("{}{path}", self.server))
    }

    pub async fn cell(&self) -> Result<CellView, PlaceError> {
        self.get("/v1/cell").await
    }

    pub async fn is_ready(&self) -> bool {
        let response = self.http.get(format!("{}/readyz", self.server)).send().await;
        response.is_ok_and(|response| response.status().is_success())
    }

    /// Returns all reservations, fetching every page.
    pub async fn placements(&self) -> Result<Vec<ReservationView>, PlaceError> {
        let mut all = Vec::new();
        let mut query = format!("limit={PAGE_SIZE}");
        loop {
            let path = format!("/v1/placements?{query}");
            let page: ListView<ReservationView> = self.get(&path).await?;
            all.extend(page.items);
            // Page tokens are URL-safe and need no escaping.
            let Some(next) = page.next else { return Ok(all) };
            query = format!("limit={PAGE_SIZE}&page={next}");
        }
    }

    async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, PlaceError> {
        parse(&send(self.request(Method::GET, path)).await?)
    }
}

/// Sends a request and returns the body of a successful response.
pub async fn send(request: RequestBuilder) -> Result<bytes::Bytes, PlaceError> {
    let (http, request) = request.build_split();
    let request = request.map_err(|error| PlaceError::Http(error.to_string()))?;
    let (method, url) = (request.method().clone(), request.url().clone());
    let http_error = |why: String| PlaceError::Http(format!("{method} {}: {why}", url.path()));
    let response = http.execute(request).await.map_err(|error| http_error(format!("{error:?}")))?;
    let status = response.status();
    let bytes = response.bytes().await.map_err(|error| http_error(error.to_string()))?;
    if !status.is_success() {
        return Err(http_error(format!("{status}: {}", text(&bytes))));
    }
    Ok(bytes)
}

pub fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T, PlaceError> {
    serde_json::from_slice(body)
        .map_err(|error| PlaceError::Http(format!("{error}: {}", text(body))))
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(&bytes[..bytes.len().min(ERROR_TEXT_MAX)]).into_owned()
}
