//! Handlers of the image routes: list, inspect, create, tag and remove.
//!
//! ```text
//!  load, pull, import, commit ──► a node does the work ──► RecordImage
//!                                 └─► `progress`: progress lines to the client
//!  tag, remove, prune ──────────► commands
//!  list, inspect, history ◄────── the fleet's records
//! ```
//!
//! `controllers::image_gc` has a node delete the images that no endpoint uses.
//!
//! Guarantees: an endpoint sees only its own images, although their data is shared. An image is
//! recorded only after a node has reported it complete.

pub mod import_commit;
pub mod load;
mod progress;
pub mod pull;
pub mod push;
pub mod registry;
pub mod remove;
pub mod save;

use super::answer::{self, Answer};
use super::call::{Call, View};
use super::error::DockerError;
use crate::access::Caller;
use crate::clock;
use crate::controllers::{host_matching, is_in_service};
use crate::translate::filter::Filters;
use crate::translate::image::{self, platform};
use berth_model::command::{CommandBody, NewImage};
use berth_model::stream::LoadedImage;
use berth_model::{
    DatastoreId, DockerAction, DockerEventBody, DockerEventSubject, EndpointId, Host, ImageId,
};
use berth_scheduler::Fleet;
use hyper::StatusCode;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::sync::Arc;

pub async fn list(call: &Call) -> Result<Answer, DockerError> {
    let mut filters = Filters::parse(call.query.text("filters"), image::FILTERS)?;
    let reference = call.query.text("filter");
    if call.version.is_before(41) && !reference.is_empty() {
        filters.add("reference", reference);
    }
    let view = call.view().await?;
    let named = |name: &str| view.image(name).ok();
    let images = view.fleet.images_of(view.endpoint);
    let selected = image::select(images, &filters, clock::now(), named)?;
    let counts = call
        .query
        .truth("shared-size")
        .then(|| image::layer_counts(view.fleet.images_of(view.endpoint)));
    // Count the containers per image if the client sets `manifests`, as Docker CLI 29 does. That
    // CLI needs the count to mark an image as in use, but Docker's API otherwise reports it only
    // from version 1.51. As with Docker's classic image store, no manifests are listed.
    let users = call.query.truth("manifests").then(|| {
        let mut users: BTreeMap<ImageId, usize> = BTreeMap::new();
        for vm in view.containers() {
            *users.entry(vm.spec.image).or_default() += 1;
        }
        users
    });
    let lines = selected.iter().map(|found| {
        let shared = counts.as_ref().map(|counts| image::shared(found, counts));
        let containers = users.as_ref().map(|users| users.get(&found.id).copied().unwrap_or(0));
        let mut line = image::summary(found, containers, shared);
        image::keep_named(&mut line, &filters);
        image::to_older(&mut line, call.version);
        line
    });
    Ok(answer::json(StatusCode::OK, &Value::Array(lines.collect())))
}

pub async fn inspect(call: &Call) -> Result<Answer, DockerError> {
    if call.query.truth("manifests") && !call.query.text("platform").is_empty() {
        return Err(DockerError::bad("manifests and platform cannot both be set; leave one out"));
    }
    let view = call.view().await?;
    let found = view.image(&call.name)?;
    platform::check_stored(call.query.all("platform"), &call.name)?;
    let mut body = image::inspect(found);
    // Report the parent image only while the endpoint still has that image.
    if let Some(parent) = image::parent(found)
        && view.fleet.image(view.endpoint, parent).is_some_and(|parent| !parent.removed)
    {
        body["Parent"] = json!(format_id(parent));
    }
    if call.version.is_before(50) && body["Config"].get("OnBuild").is_none() {
        body["Config"]["OnBuild"] = Value::Null;
    }
    // Compose 1 requests the newest API version, but cannot recreate a service without `Container`
    // and `ContainerConfig`, which API 1.45 removed.
    let client = call.request.headers().get(hyper::header::USER_AGENT);
    let is_old_compose =
        client.is_some_and(|name| name.as_bytes().starts_with(b"docker-compose/1."));
    if call.version.is_before(45) || is_old_compose {
        image::add_container(&mut body, found);
    }
    image::add_virtual_size(&mut body, call.version);
    Ok(answer::json(StatusCode::OK, &body))
}

pub async fn history(call: &Call) -> Result<Answer, DockerError> {
    let view = call.view().await?;
    let found = view.image(&call.name)?;
    platform::check_stored(call.query.all("platform"), &call.name)?;
    Ok(answer::json(StatusCode::OK, &image::history(found)))
}

/// Returns a connected host that reaches all `datastores`. The choice is deterministic for a given
/// `purpose` and set of hosts, so operations on the same object run on the same host.
fn host_on<'a>(
    fleet: &'a Fleet,
    datastores: &[DatastoreId],
    purpose: &str,
) -> Result<&'a Host, DockerError> {
    let reaches = |host: &Host| datastores.iter().all(|id| host.facts.datastores.contains_key(id));
    host_matching(fleet, purpose, reaches).ok_or_else(|| {
        DockerError::unavailable(
            "no connected host can access the image store; check that a node \
             is running",
        )
    })
}

/// Returns the datastore for an endpoint's new images: the configured image store, or else the
/// datastore that the most connected hosts reach and do not report as slow.
fn image_store(view: &View) -> Result<DatastoreId, DockerError> {
    let fleet: &Fleet = &view.fleet;
    let store = fleet.endpoint(view.endpoint).and_then(|endpoint| endpoint.image_store);
    let reach = |id: DatastoreId| {
        let hosts = fleet.datastore(id).into_iter().flat_map(|found| found.hosts.iter());
        let hosts = hosts.filter_map(|id| fleet.host(*id));
        let is_own = |host: &&Host| fleet.allows_cluster(view.endpoint, host.cluster);
        hosts
            .filter(is_own)
            .filter(|host| is_in_service(host) && fleet.makes_disks(host, id))
            .count()
    };
    let most = || fleet.datastores().max_by_key(|d| (reach(d.id), std::cmp::Reverse(d.id)));
    store.or_else(|| most().map(|datastore| datastore.id)).ok_or_else(|| {
        DockerError::unavailable(
            "no host has connected a datastore yet, so images cannot be \
             stored",
        )
    })
}

/// Returns a datastore that holds the image and that a connected host reaches.
fn datastore_of(fleet: &Fleet, image: &berth_model::Image) -> Result<DatastoreId, DockerError> {
    let reached = |id: &&DatastoreId| {
        fleet.hosts().any(|host| is_in_service(host) && host.facts.datastores.contains_key(*id))
    };
    image.datastores.iter().find(reached).copied().ok_or_else(|| {
        DockerError::unavailable(format!("no connected host can access image {}", image.id.short()))
    })
}

/// The caller and endpoint of an image request, kept while a node works on the image so that the
/// result can be recorded in the fleet.
pub(super) struct Committer {
    pub docker: Arc<super::Docker>,
    pub caller: Caller,
    pub traceparent: Option<String>,
    pub endpoint: EndpointId,
}

impl Committer {
    fn new(call: &Call, endpoint: EndpointId) -> Committer {
        Committer {
            docker: call.docker.clone(),
            caller: call.caller.clone(),
            traceparent: call.traceparent.clone(),
            endpoint,
        }
    }

    async fn submit(&self, body: CommandBody) -> Result<(), DockerError> {
        let traceparent = self.traceparent.clone();
        super::call::submit(&self.docker, &self.caller, traceparent, self.endpoint, body).await?;
        Ok(())
    }

    /// Publishes a Docker event about an image. `id` is the image ID, or the image reference if the
    /// action concerns a reference.
    async fn publish_event(&self, id: String, name: String, action: DockerAction) {
        let subject = DockerEventSubject::Image { id, name, labels: BTreeMap::new() };
        self.docker
            .event_publisher
            .publish_and_wait(
                &self.caller,
                self.endpoint,
                DockerEventBody { subject, deed: action },
            )
            .await;
    }

    async fn record(&self, datastore: DatastoreId, loaded: LoadedImage) -> Result<(), DockerError> {
        let LoadedImage { id, references, config, document, size, layers } = loaded;
        let new = NewImage { id, references, config, document, size, layers, datastore };
        self.submit(CommandBody::RecordImage(Box::new(new))).await
    }
}

/// Formats an image ID as Docker does, with the `sha256:` prefix.
pub fn format_id(id: ImageId) -> String {
    format!("sha256:{id}")
}

/// Returns the response body for `docker commit`.
fn commit_response(id: ImageId) -> Value {
    json!({"Id": format_id(id)})
}
