//! Parses the version, route and query of a Docker request, and passes the request to its handler.

use super::admission::Docker;
use super::answer::Answer;
use super::call::Call;
use super::error::DockerError;
use super::peer::Peer;
use super::query::Query;
use super::routes::{Endpoint, Served};
use super::upload::Upload;
use super::{
    admission, answer, build, containers, disk_use, events, files, images, networks, routes,
    secrets, services, system, volumes,
};
use berth_api_operations::Context;
use berth_api_operations::audit::AuditRecord;
use berth_docker_notation::version::ApiVersion;
use berth_metrics::api::{DOCKER, NO_ROUTE};
use berth_model::RequestId;
use berth_model::secret::SecretKind;
use hyper::header::HeaderValue;
use hyper::{Request, StatusCode};
use std::sync::Arc;
use tokio::time::Instant;

/// Serves one request, adds Docker Engine's response headers, and records metrics.
pub async fn serve_request(
    docker: Arc<Docker>,
    peer: Arc<Peer>,
    request: Request<Upload>,
) -> Answer {
    let started = Instant::now();
    let metrics = docker.operations.metrics.clone();
    let method = request.method().clone();
    metrics.in_flight.inc();
    let (route, mut answer) = respond(docker, peer, request).await;
    metrics.in_flight.dec();
    let (verb, route) = route.unwrap_or((NO_ROUTE, NO_ROUTE));
    let status = answer.status();
    metrics.answered(DOCKER, verb, route, status.as_u16(), started.elapsed().as_secs_f64());
    if status.is_server_error() && status != StatusCode::NOT_IMPLEMENTED {
        tracing::warn!(%method, route, status = status.as_u16(), "Docker request failed");
    } else {
        tracing::debug!(%method, route, status = status.as_u16(), "Docker request completed");
    }
    answer::add_engine_headers(answer.headers_mut());
    answer
}

type Route = Option<(&'static str, &'static str)>;

async fn respond(
    docker: Arc<Docker>,
    peer: Arc<Peer>,
    request: Request<Upload>,
) -> (Route, Answer) {
    let path = request.uri().path();
    let (version, path) = match ApiVersion::split(path) {
        Ok(split) => split,
        Err(refused) if refused.plain => {
            return (None, answer::text(StatusCode::BAD_REQUEST, refused.message));
        }
        Err(refused) => {
            // After a refused ping, a client uses its own version. The credential is then the cause.
            let denied = admission::check_credential(&docker, &peer, &request).await.err();
            return (
                None,
                answer::error(
                    &denied.map_or_else(|| DockerError::bad(refused.message), Into::into),
                ),
            );
        }
    };
    let Some(matched) = routes::find(request.method().as_str(), path) else {
        return (None, answer::error(&DockerError::not_found("page not found")));
    };
    let route = Some((matched.method, matched.template));
    let id = RequestId::random(&mut rand::rng());
    let action = (matched.method, matched.template);
    let mut record =
        AuditRecord::begin(&docker.operations.shared, DOCKER, action, id, peer.address);
    admission::note_objects(&mut record, &matched.name, &request);
    let served = serve(docker, peer, request, (version, matched), &mut record).await;
    let mut answer = served.unwrap_or_else(|error| answer::error(&error));
    admission::finish(record, &answer);
    if let Ok(id) = HeaderValue::from_str(&id.to_string()) {
        answer.headers_mut().insert("x-request-id", id);
    }
    (route, answer)
}

async fn serve(
    docker: Arc<Docker>,
    peer: Arc<Peer>,
    mut request: Request<Upload>,
    (version, matched): (ApiVersion, routes::Matched),
    record: &mut AuditRecord,
) -> Result<Answer, DockerError> {
    let served = match matched.served {
        Served::By(endpoint) => Ok(endpoint),
        Served::NotYet(reason) | Served::Never(reason) => Err(DockerError::not_implemented(reason)),
        Served::Absent(reason) => Err(DockerError::unavailable(reason)),
    };
    let caller = admission::identify(&docker, &peer, &request, record).await;
    if caller.is_ok() {
        request.body_mut().authenticate();
    }
    let (route, caller) = (served?, caller?);
    let endpoint =
        admission::admit(&docker, &peer, &caller, (route, matched.template, &request), record)?;
    peer.mark_authorized();
    let key = format!("{} {}", matched.method, matched.template);
    let query = Query::read(&key, request.uri().query().unwrap_or_default())?;
    let traceparent = request
        .headers()
        .get("traceparent")
        .and_then(|value| value.to_str().ok())
        .filter(|text| text.len() <= 128)
        .map(str::to_owned);
    let is_default_endpoint = endpoint == docker.endpoint;
    let context = Context::new(docker.operations.clone(), caller, endpoint);
    let context = Context { is_default_endpoint, traceparent, ..context };
    dispatch(route, Call { context, peer, version, query, name: matched.name, request, route })
        .await
}

async fn dispatch(endpoint: Endpoint, call: Call) -> Result<Answer, DockerError> {
    match endpoint {
        Endpoint::Ping => Ok(system::ping(&call)),
        Endpoint::Version => system::version(&call).await,
        Endpoint::Info => system::info(&call).await,
        Endpoint::Events => events::follow(call).await,
        Endpoint::ImageList => images::list(&call).await,
        Endpoint::ImageInspect => images::inspect(&call).await,
        Endpoint::ImageLoad => images::load::load(call).await,
        Endpoint::ImageHistory => images::history(&call).await,
        Endpoint::ImageCreate => images::pull::create(call).await,
        Endpoint::ImagePush => images::push::push(call).await,
        Endpoint::ImageTag => images::remove::tag(&call).await,
        Endpoint::ImageDelete => images::remove::delete(&call).await,
        Endpoint::ImagePrune => images::remove::prune(&call).await,
        Endpoint::ImageSave => images::save::one(call).await,
        Endpoint::ImagesSave => images::save::many(call).await,
        Endpoint::Login => images::registry::login(call).await,
        Endpoint::Distribution => images::registry::distribution(&call).await,
        Endpoint::ImageSearch => images::registry::search(&call).await,
        Endpoint::Commit => images::import_commit::commit(call).await,
        Endpoint::ContainerExport => containers::guest_operations::export(call).await,
        Endpoint::ContainerList => containers::show::list(&call).await,
        Endpoint::ContainerCreate => containers::create::create(call).await,
        Endpoint::ContainerInspect => containers::show::inspect(&call).await,
        Endpoint::ContainerLogs => containers::logs::logs(call).await,
        Endpoint::ContainerResize => containers::change::resize(&call).await,
        Endpoint::ContainerStart => containers::run::start(call).await,
        Endpoint::ContainerStop => containers::run::stop(&call).await,
        Endpoint::ContainerRestart => containers::run::restart(&call).await,
        Endpoint::ContainerKill => containers::change::kill(&call).await,
        Endpoint::ContainerAttach => containers::attach::attach(call).await,
        Endpoint::ContainerAttachWebsocket => containers::attach::attach_websocket(call).await,
        Endpoint::ContainerWait => containers::wait::wait(call).await,
        Endpoint::ContainerDelete => containers::run::delete(&call).await,
        Endpoint::ContainerTop => containers::guest_operations::top(&call).await,
        Endpoint::ContainerChanges => containers::guest_operations::changes(&call).await,
        Endpoint::ContainerStats => containers::stats::stats(call).await,
        Endpoint::ContainerPause => containers::change::pause(&call, true).await,
        Endpoint::ContainerUnpause => containers::change::pause(&call, false).await,
        Endpoint::ContainerRename => containers::change::rename(&call).await,
        Endpoint::ContainerUpdate => containers::change::update(call).await,
        Endpoint::ContainerPrune => containers::prune::prune(&call).await,
        Endpoint::NetworkPrune => networks::prune::prune(&call).await,
        Endpoint::Build => build::classic::build(call).await,
        Endpoint::BuildCancel => build::cancel(call).await,
        Endpoint::BuildSession => build::session(call).await,
        Endpoint::BuildPrune => build::prune(call).await,
        Endpoint::BuildGrpc => build::buildkit::connect(call),
        Endpoint::VolumeList => volumes::list(&call).await,
        Endpoint::VolumeCreate => volumes::create(call).await,
        Endpoint::VolumeInspect => volumes::inspect(&call).await,
        Endpoint::VolumeDelete => volumes::delete(&call).await,
        Endpoint::VolumePrune => volumes::prune(&call).await,
        Endpoint::DiskUse => disk_use::show(&call).await,
        Endpoint::FileList => files::list(call).await,
        Endpoint::FilePull => files::pull(call).await,
        Endpoint::FilePush => files::push(call).await,
        Endpoint::FileMove => files::rename(call).await,
        Endpoint::FileUses => files::uses(call).await,
        Endpoint::FileDelete => files::remove(call).await,
        Endpoint::PodEngine => crate::pods::engine(call).await,
        Endpoint::NetworkList => networks::show::list(&call).await,
        Endpoint::NetworkInspect => networks::show::inspect(&call).await,
        Endpoint::NetworkCreate => networks::create::create(call).await,
        Endpoint::NetworkDelete => networks::prune::delete(&call).await,
        Endpoint::NetworkConnect => networks::connect::connect(call).await,
        Endpoint::NetworkDisconnect => networks::connect::disconnect(call).await,
        Endpoint::ContainerArchiveInfo | Endpoint::ContainerArchiveRead => {
            containers::guest_operations::read_archive(call).await
        }
        Endpoint::ContainerArchiveWrite => containers::guest_operations::write_archive(call).await,
        Endpoint::ExecCreate => containers::exec::create(call).await,
        Endpoint::ExecStart => containers::exec::start(call).await,
        Endpoint::ExecResize => containers::exec::resize(&call).await,
        Endpoint::ExecInspect => containers::exec::inspect(&call).await,
        Endpoint::NodeList => services::swarm::list_nodes(&call).await,
        Endpoint::NodeInspect => services::swarm::inspect_node(&call).await,
        Endpoint::SwarmInspect => services::swarm::inspect(&call).await,
        Endpoint::SwarmInit => services::swarm::init(call).await,
        Endpoint::SwarmLeave => services::swarm::leave(&call).await,
        Endpoint::ServiceList => services::list(&call).await,
        Endpoint::ServiceCreate => services::create(call).await,
        Endpoint::ServiceInspect => services::inspect(&call).await,
        Endpoint::ServiceDelete => services::delete(&call).await,
        Endpoint::ServiceUpdate => services::update(call).await,
        Endpoint::ServiceLogs => services::logs::of_service(call).await,
        Endpoint::TaskList => services::tasks::list(&call).await,
        Endpoint::TaskInspect => services::tasks::inspect(&call).await,
        Endpoint::TaskLogs => services::logs::of_task(call).await,
        Endpoint::SecretList => secrets::list(&call, SecretKind::Secret).await,
        Endpoint::SecretCreate => secrets::create(call, SecretKind::Secret).await,
        Endpoint::SecretInspect => secrets::inspect(&call, SecretKind::Secret).await,
        Endpoint::SecretDelete => secrets::delete(&call, SecretKind::Secret).await,
        Endpoint::SecretUpdate => secrets::update(call, SecretKind::Secret).await,
        Endpoint::ConfigList => secrets::list(&call, SecretKind::Config).await,
        Endpoint::ConfigCreate => secrets::create(call, SecretKind::Config).await,
        Endpoint::ConfigInspect => secrets::inspect(&call, SecretKind::Config).await,
        Endpoint::ConfigDelete => secrets::delete(&call, SecretKind::Config).await,
        Endpoint::ConfigUpdate => secrets::update(call, SecretKind::Config).await,
    }
}
