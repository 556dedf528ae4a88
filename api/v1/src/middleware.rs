//! Middleware for every request: request id, metrics, client identity and problem bodies.

use super::api::Api;
use super::departure::ClientSocket;
use super::errors::PROBLEM_JSON;
use actix_tls::accept::rustls_0_23::TlsStream;
use actix_web::body::{BoxBody, MessageBody};
use actix_web::dev::{Extensions, ServiceRequest, ServiceResponse};
use actix_web::http::header::{CONTENT_TYPE, HeaderName, HeaderValue, X_CONTENT_TYPE_OPTIONS};
use actix_web::middleware::Next;
use actix_web::rt::net::TcpStream;
use actix_web::{Error, HttpMessage as _, web};
use berth_api_operations::access::Connection;
use berth_metrics::api::{NO_ROUTE, PLACEMENT};
use berth_model::RequestId;
use berth_model::view::ProblemView;
use berth_wire::identity::Peer;
use std::any::Any;
use tokio::time::Instant;

/// The client's own certificate, in DER.
#[derive(Clone)]
pub struct PresentedCertificate(pub Vec<u8>);

/// Stores the client's identity in the connection's extensions. The TLS handshake has already
/// verified any certificate.
pub fn note_client(connection: &dyn Any, extensions: &mut Extensions) {
    let secure = connection.downcast_ref::<TlsStream<TcpStream>>();
    let tcp = connection.downcast_ref().or(secure.map(|stream| stream.get_ref().0));
    if let Some(socket) = tcp.and_then(ClientSocket::of) {
        extensions.insert(socket);
    }
    if connection.is::<TcpStream>() {
        extensions.insert(Connection::Local);
    }
    let Some(stream) = secure else { return };
    let certificates = stream.get_ref().1.peer_certificates();
    if let Some(first) = certificates.and_then(<[_]>::first) {
        extensions.insert(PresentedCertificate(first.to_vec()));
    }
    extensions.insert(match Peer::of_handshake(certificates) {
        Ok(client) => Connection::Certified(client),
        Err(_) => Connection::Anonymous,
    });
}

/// Assigns a request id, records metrics for the response, and writes the body of a problem
/// response.
pub async fn observe(
    api: web::Data<Api>,
    request: ServiceRequest,
    next: Next<impl MessageBody + 'static>,
) -> Result<ServiceResponse<BoxBody>, Error> {
    let started_at = Instant::now();
    let id = RequestId::random(&mut rand::rng());
    request.extensions_mut().insert(id);
    let method = method_label(request.method().as_str());
    api.metrics.in_flight.inc();
    let result = next.call(request).await;
    api.metrics.in_flight.dec();
    let mut response = result?.map_into_boxed_body();
    let problem = response.response().extensions().get::<ProblemView>().cloned();
    if let Some(mut problem) = problem {
        problem.request_id = id.to_string();
        let body = serde_json::to_string(&problem).unwrap_or_default();
        response = response.map_body(|head, _| {
            head.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(PROBLEM_JSON));
            BoxBody::new(body)
        });
    }
    if let Ok(value) = HeaderValue::from_str(&id.to_string()) {
        response.headers_mut().insert(HeaderName::from_static("x-request-id"), value);
    }
    response.headers_mut().insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    let route = response.request().match_pattern().unwrap_or_else(|| NO_ROUTE.to_owned());
    let status = response.status().as_u16();
    let seconds = started_at.elapsed().as_secs_f64();
    api.metrics.answered(PLACEMENT, method, &route, status, seconds);
    tracing::debug!(request = %id, method, route, status, "API request completed");
    Ok(response)
}

/// Returns the metric label for `method`. Unknown methods map to `other`, so that clients cannot
/// create new series.
fn method_label(method: &str) -> &'static str {
    const METHODS: [&str; 7] = ["GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS"];
    METHODS.into_iter().find(|method_label| *method_label == method).unwrap_or("other")
}
