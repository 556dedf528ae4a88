//! `POST /grpc`: BuildKit's API, which buildx and Compose use. Calls are proxied to the builder.
//!
//! Two calls get extra handling. Before a frontend runs, the proxy asks BuildKit for the
//! Dockerfile, which BuildKit fetches from the client, and provides the images that the Dockerfile
//! references to the builder. After a build, the proxy loads the resulting image on the endpoint.
//!
//! The upgrade is accepted before the builder starts. buildx interprets a refused upgrade as an
//! engine without BuildKit, and would hide the reason.

use super::engine::{Engine, RESPONSE_MAX, connection_error};
use super::images::{self, Sourcing, start_engine};
use super::messages::{self, ControlSolve, ControlSolved, FrontendSolve, FrontendSolved, Options};
use super::{expect_upgrade, has_cache};
use crate::answer::{self, Answer, Body};
use crate::call::Call;
use crate::error::DockerError;
use crate::takeover;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use berth_docker_notation::dockerfile::{self, BuildOptions};
use berth_docker_notation::image::platform;
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::body::Incoming;
use hyper::client::conn::http2::{self, SendRequest};
use hyper::header::{CONTENT_LENGTH, CONTENT_TYPE, HeaderName, HeaderValue};
use hyper::http::{request, response};
use hyper::{HeaderMap, Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo};
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use tokio::sync::OnceCell;

/// The gRPC status of calls that the proxy fails: `FAILED_PRECONDITION`. Clients would retry on
/// `UNAVAILABLE`, and would take `UNIMPLEMENTED` to mean an older BuildKit.
const REFUSED: &str = "9";
const OK: &str = "0";
const GRPC_STATUS: HeaderName = HeaderName::from_static("grpc-status");
const STREAMS_MAX: u32 = 128;
/// Maximum size of a gRPC call's headers in bytes. Large, because BuildKit's error details quote
/// the Dockerfile.
const HEADERS_MAX: u32 = 1 << 20;
const ESCAPED: &AsciiSet = &CONTROLS.add(b'%');

const SOLVE: &str = "/moby.buildkit.v1.Control/Solve";
const PRUNE: &str = "/moby.buildkit.v1.Control/Prune";
const DISK_USAGE: &str = "/moby.buildkit.v1.Control/DiskUsage";
const FRONTEND_SOLVE: &str = "/moby.buildkit.v1.frontend.LLBBridge/Solve";
const RESOLVE_MODE: &str = "image-resolve-mode";

pub fn connect(call: Call) -> Result<Answer, DockerError> {
    expect_upgrade(&call)?;
    let takeover = takeover::request_takeover(&call.request);
    let proxy = Arc::new(Proxy { call, upstream: OnceCell::new() });
    tokio::spawn(async move {
        let Some(client) = takeover.done().await else { return };
        let (reader, writer) = client.split();
        let service = hyper::service::service_fn(|request| {
            let proxy = proxy.clone();
            async move {
                let answer = proxy.serve(request).await;
                Ok::<_, Infallible>(answer.unwrap_or_else(|error| status(REFUSED, &error.message)))
            }
        });
        let served = hyper::server::conn::http2::Builder::new(TokioExecutor::new())
            .max_concurrent_streams(STREAMS_MAX)
            .max_header_list_size(HEADERS_MAX)
            .serve_connection(TokioIo::new(tokio::io::join(reader, writer)), service);
        tokio::select! {
            _ = proxy.call.cut_off() => {}
            ended = served => tracing::debug!(?ended, "a BuildKit client's connection ended"),
        }
    });
    Ok(answer::switching("h2c", None))
}

struct Proxy {
    call: Call,
    upstream: OnceCell<Upstream>,
}

struct Upstream {
    engine: Engine,
    sender: SendRequest<Body>,
}

impl Proxy {
    async fn serve(&self, request: Request<Incoming>) -> Result<Answer, DockerError> {
        let (head, body) = request.into_parts();
        let method = head.uri.path();
        if matches!(method, PRUNE | DISK_USAGE) && !has_cache(&self.call).await? {
            // Without a build cache, answer `Prune` with an empty stream and `DiskUsage` with one
            // empty message.
            if method == PRUNE {
                return Ok(status(OK, ""));
            }
            let (mut head, _) = status(OK, "").into_parts();
            let trailers = head.headers.remove(GRPC_STATUS).map(|ok| (GRPC_STATUS, ok));
            let trailers = Some(trailers.into_iter().collect());
            return Ok(Reply { head, body: Bytes::from_static(&[0; 5]), trailers }.into());
        }
        let upstream = self.upstream.get_or_try_init(|| Upstream::open(&self.call)).await?;
        match method {
            FRONTEND_SOLVE => upstream.solve_frontend(&head, &read(body).await?.0).await,
            SOLVE => upstream.solve(&head, &read(body).await?.0).await,
            _ => {
                if method == PRUNE {
                    images::prune(&upstream.engine).await?;
                }
                let body = body.map_err(io::Error::other).boxed_unsync();
                let response = upstream.send(&head, body).await?;
                Ok(response.map(|body| body.map_err(io::Error::other).boxed_unsync()))
            }
        }
    }
}

impl Upstream {
    async fn open(call: &Call) -> Result<Upstream, DockerError> {
        let engine = start_engine(call).await?;
        let io = TokioIo::new(engine.upgrade("/grpc", &HeaderMap::new()).await?);
        let mut client = http2::Builder::new(TokioExecutor::new());
        let handshake = client.max_header_list_size(HEADERS_MAX).handshake(io);
        let (sender, connection) = handshake.await.map_err(connection_error)?;
        tokio::spawn(connection);
        Ok(Upstream { engine, sender })
    }

    async fn send(
        &self,
        head: &request::Parts,
        body: Body,
    ) -> Result<Response<Incoming>, DockerError> {
        let mut request = Request::from_parts(head.clone(), body);
        request.headers_mut().remove(CONTENT_LENGTH);
        self.sender.clone().send_request(request).await.map_err(connection_error)
    }

    async fn unary(&self, head: &request::Parts, body: Vec<u8>) -> Result<Reply, DockerError> {
        let body = Full::new(body.into()).map_err(|never| match never {}).boxed_unsync();
        let (head, body) = self.send(head, body).await?.into_parts();
        let (body, trailers) = read(body).await?;
        Ok(Reply { head, body, trailers })
    }

    async fn solve_frontend(
        &self,
        head: &request::Parts,
        body: &[u8],
    ) -> Result<Answer, DockerError> {
        let request: FrontendSolve = messages::decode(body).ok_or_else(malformed)?;
        self.check(&request.definition, &request.options).await?;
        if request.frontend.is_empty() {
            return Ok(self.unary(head, body.to_vec()).await?.into());
        }
        // Build a probe request that makes BuildKit return the Dockerfile. The `cmdline` option
        // stops BuildKit from fetching a custom frontend that the Dockerfile names.
        let probe = FrontendSolve {
            frontend: "dockerfile.v0".to_owned(),
            options: pairs([("requestid", "frontend.targets"), ("cmdline", "berth")]),
            ..FrontendSolve::default()
        };
        let probed = self.unary(head, messages::amend(body, &probe)).await?;
        let options = build_options(&request.options);
        let needed =
            dockerfile_in(&probed.body).and_then(|it| dockerfile::needed_images(&it, &options));
        if probed.body.is_empty()
            && images::check_unrestricted(self.engine.context()).await.is_err()
        {
            // The probe for the Dockerfile failed. Forward BuildKit's error response to the client,
            // because it explains the problem in the Dockerfile.
            return Ok(probed.into());
        }
        let pinned = images::provide(&self.engine, needed, sourcing(&request.options)).await?;
        let mut changes = pairs([(RESOLVE_MODE, "default")]);
        for (name, tag) in pinned {
            let context = format!("context:{}", dockerfile::context_name(&name));
            changes.insert(context, format!("docker-image://{tag}"));
        }
        let changes = FrontendSolve { options: changes, ..FrontendSolve::default() };
        Ok(self.unary(head, messages::amend(body, &changes)).await?.into())
    }

    async fn solve(&self, head: &request::Parts, body: &[u8]) -> Result<Answer, DockerError> {
        let request: ControlSolve = messages::decode(body).ok_or_else(malformed)?;
        self.check(&request.definition, &request.options).await?;
        // If this request names no BuildKit frontend, the client sends a separate `FRONTEND_SOLVE`
        // call, and the images that the build needs are copied to the builder during that call
        // instead.
        if !request.frontend.is_empty() {
            images::provide(&self.engine, None, sourcing(&request.options)).await?;
        }
        let reply = self.unary(head, body.to_vec()).await?;
        let ControlSolved { exported } = messages::decode(&reply.body).unwrap_or_default();
        let id =
            exported.get("containerimage.config.digest").or(exported.get("containerimage.digest"));
        if let Some(id) = id {
            let names = exported.get("image.name").into_iter().flat_map(|names| names.split(','));
            let tags: Vec<String> = names.filter(|it| !it.is_empty()).map(str::to_owned).collect();
            images::publish(&self.engine, id, &tags).await?;
        }
        Ok(reply.into())
    }

    /// Validates the platforms that a build requests, and refuses a `definition` that names images
    /// if the endpoint restricts registries. `definition` is a build graph that the client created
    /// without a Dockerfile.
    async fn check(&self, definition: &[u8], options: &Options) -> Result<(), DockerError> {
        const IMAGE: &[u8] = b"docker-image://";
        let platforms = options.get("platform").into_iter().flat_map(|list| list.split(','));
        platform::check_incoming(&platforms.map(str::to_owned).collect::<Vec<_>>())?;
        if definition.windows(IMAGE.len()).any(|window| window == IMAGE) {
            images::check_unrestricted(self.engine.context()).await?;
        }
        Ok(())
    }
}

/// A complete response to a unary gRPC call. Error responses have no body.
struct Reply {
    head: response::Parts,
    body: Bytes,
    trailers: Option<HeaderMap>,
}

impl From<Reply> for Answer {
    fn from(Reply { head, body, trailers }: Reply) -> Answer {
        let Some(trailers) = trailers else { return Response::from_parts(head, Body::default()) };
        let body = Full::new(body).with_trailers(std::future::ready(Some(Ok(trailers))));
        Response::from_parts(head, body.map_err(|never| match never {}).boxed_unsync())
    }
}

async fn read(body: Incoming) -> Result<(Bytes, Option<HeaderMap>), DockerError> {
    let collected = Limited::new(body, RESPONSE_MAX).collect().await.map_err(connection_error)?;
    let trailers = collected.trailers().cloned();
    Ok((collected.to_bytes(), trailers))
}

/// Builds a gRPC "trailers-only" response, which carries the status in a single HEADERS frame.
fn status(code: &'static str, message: &str) -> Answer {
    let mut response = Response::new(Body::default());
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    headers.insert(GRPC_STATUS, HeaderValue::from_static(code));
    let message = berth_model::notation::escape_lines(message);
    if let Ok(message) = HeaderValue::try_from(utf8_percent_encode(&message, ESCAPED).to_string()) {
        headers.insert("grpc-message", message);
    }
    response
}

fn malformed() -> DockerError {
    DockerError::bad("the BuildKit request is malformed or compressed")
}

fn pairs<const N: usize>(pairs: [(&str, &str); N]) -> Options {
    pairs.into_iter().map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
}

fn sourcing(options: &Options) -> Sourcing<'static> {
    Sourcing { pulls: options.get(RESOLVE_MODE).is_some_and(|it| it == "pull"), credentials: None }
}

fn build_options(options: &Options) -> BuildOptions {
    let with_prefix = |prefix: &str| {
        let strip = |(name, value): (&String, &String)| {
            let name = name.strip_prefix(prefix)?;
            // A named build context may apply to one platform only, written as `NAME::PLATFORM`.
            Some((name.split("::").next()?.to_owned(), value.clone()))
        };
        options.iter().filter_map(strip).collect()
    };
    BuildOptions {
        arguments: with_prefix("build-arg:"),
        target: options.get("target").cloned().unwrap_or_default(),
        contexts: with_prefix("context:"),
        is_buildkit: true,
    }
}

/// Extracts the Dockerfile from BuildKit's response to a `frontend.targets` request.
fn dockerfile_in(body: &[u8]) -> Option<String> {
    let result = messages::decode::<FrontendSolved>(body)?.result?;
    let targets: serde_json::Value =
        serde_json::from_slice(result.metadata.get("result.json")?).ok()?;
    let text = STANDARD.decode(targets["sources"][0].as_str()?).ok()?;
    (text.len() <= dockerfile::LENGTH_MAX).then(|| String::from_utf8_lossy(&text).into_owned())
}
