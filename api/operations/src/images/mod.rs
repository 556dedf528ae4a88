//! Operations on images.
//!
//! ```text
//!  load, pull, import, commit ──► a node does the work ──► RecordImage
//!  tag, remove, prune ──────────► commands
//! ```
//!
//! `controllers::image_gc` has a node delete the images that no endpoint uses.
//!
//! Guarantees: an endpoint sees only its own images, although their data is shared. An image is
//! recorded only after a node has reported it complete.

pub mod add_layer;
pub mod commit;
pub mod load;
pub mod pull;
pub mod push;
pub mod registry;
pub mod remove;
pub mod save;

use crate::controllers::{candidates_among, is_in_service};
use crate::streams::NodeStream;
use crate::{Context, OperationError, View};
use berth_model::command::{CommandBody, NewImage};
use berth_model::stream::{LoadedImage, StreamRequest};
use berth_model::{
    DatastoreId, DockerAction, DockerEventBody, DockerEventSubject, EndpointId, Host, ImageId,
};
use berth_scheduler::Fleet;

/// Returns connected hosts that reach the datastore. Their order is deterministic for a given
/// `purpose` and set of hosts, so operations on the same object run on the same host.
fn hosts_on(
    fleet: &Fleet,
    datastore: DatastoreId,
    purpose: &str,
) -> Result<Vec<Host>, OperationError> {
    let hosts = candidates_among(fleet.hosts_at(datastore), purpose);
    if hosts.is_empty() { Err(no_host()) } else { Ok(hosts) }
}

/// Opens a stream to the first of the hosts that is not down.
async fn open_on(
    context: &Context,
    hosts: &[Host],
    request: impl Fn(&Host) -> StreamRequest,
) -> Result<NodeStream, OperationError> {
    let mut failure = no_host();
    for host in hosts {
        match context.operations.streams.open(host, request(host)).await {
            Err(error) if error.is_host_down() => failure = error.into(),
            opened => return Ok(opened?),
        }
    }
    Err(failure)
}

fn no_host() -> OperationError {
    OperationError::unavailable(
        "no connected host can access the image store; check that a node is running",
    )
}

/// Returns the datastore for an endpoint's new images: the configured image store, or else the
/// datastore that the most connected hosts reach and do not report as slow. A datastore in maintenance
/// is the last choice.
pub fn image_store(view: &View) -> Result<DatastoreId, OperationError> {
    let fleet: &Fleet = &view.fleet;
    let store = fleet.endpoint(view.endpoint).and_then(|endpoint| endpoint.image_store);
    let reach = |id: DatastoreId| {
        if !fleet.clusters_at(id).any(|cluster| fleet.allows_cluster(view.endpoint, cluster)) {
            return 0;
        }
        let hosts = fleet.hosts_at(id);
        let is_own = |host: &&Host| fleet.allows_cluster(view.endpoint, host.cluster);
        hosts
            .filter(is_own)
            .filter(|host| is_in_service(host) && fleet.makes_disks(host, id))
            .count()
    };
    let is_closed = |id| fleet.datastore(id).is_some_and(|it| it.maintenance);
    let rank = |id: &DatastoreId| {
        let hosts = reach(*id);
        let is_open = hosts > 0 && !is_closed(*id);
        (is_open, store == Some(*id), hosts, std::cmp::Reverse(*id))
    };
    let best = || fleet.datastores().map(|it| it.id).max_by_key(rank);
    store.filter(|id| !is_closed(*id)).or_else(best).ok_or_else(|| {
        OperationError::unavailable(
            "no host has connected a datastore yet, so images cannot be \
             stored",
        )
    })
}

/// Returns a datastore that holds the image and that a connected host reaches.
pub fn datastore_of(
    fleet: &Fleet,
    image: &berth_model::Image,
) -> Result<DatastoreId, OperationError> {
    let reached = |id: &&DatastoreId| fleet.hosts_at(**id).any(is_in_service);
    image.datastores.iter().find(reached).copied().ok_or_else(|| {
        OperationError::unavailable(format!(
            "no connected host can access image {}",
            image.id.short()
        ))
    })
}

/// The caller and endpoint of an image request, kept while a node works on the image so that the
/// result can be recorded in the fleet.
pub struct Committer {
    pub context: Context,
    pub endpoint: EndpointId,
}

impl Committer {
    pub fn new(context: &Context, endpoint: EndpointId) -> Committer {
        Committer { context: context.clone(), endpoint }
    }

    pub async fn submit(&self, body: CommandBody) -> Result<(), OperationError> {
        self.context.submit(self.endpoint, body).await?;
        Ok(())
    }

    /// Publishes a Docker event about an image. `id` is the image ID, or the image reference if the
    /// action concerns a reference.
    pub async fn publish_event(&self, id: String, name: String, action: DockerAction) {
        let view =
            View { fleet: self.context.newest(), endpoint: self.endpoint, shows_builder: false };
        let labels = view.image(&id).map(|image| image.config.labels.clone()).unwrap_or_default();
        let subject = DockerEventSubject::Image { id, name, labels };
        self.context
            .operations
            .event_publisher
            .publish_and_wait(
                &self.context.caller,
                self.endpoint,
                DockerEventBody { subject, deed: action },
            )
            .await;
    }

    /// Publishes a `tag` event for each reference of a new image.
    async fn publish_tags(&self, id: ImageId, references: Vec<String>) {
        for reference in references {
            self.publish_event(format_id(id), reference, DockerAction::Tagged).await;
        }
    }

    pub async fn record(
        &self,
        datastore: DatastoreId,
        loaded: LoadedImage,
    ) -> Result<(), OperationError> {
        let LoadedImage { id, references, config, document, size, layers } = loaded;
        let new = NewImage { id, references, config, document, size, layers, datastore };
        self.submit(CommandBody::RecordImage(Box::new(new))).await
    }
}

/// Formats an image ID as Docker does, with the `sha256:` prefix.
pub fn format_id(id: ImageId) -> String {
    format!("sha256:{id}")
}

/// Fails unless `registry` is in `allowed`. An empty list allows every registry.
pub fn check_allowed(allowed: &[String], registry: &str) -> Result<(), OperationError> {
    if allowed.is_empty() || allowed.iter().any(|one| one == registry) {
        return Ok(());
    }
    Err(OperationError::forbidden(format!(
        "registry {registry} is not allowed on this endpoint; allowed registries: {}",
        allowed.join(", ")
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disallowed_registry_error_lists_allowed_registries() {
        assert!(check_allowed(&[], "docker.io").is_ok());
        let only = ["registry.example".to_owned()];
        assert!(check_allowed(&only, "registry.example").is_ok());
        let refused = check_allowed(&only, "docker.io").unwrap_err();
        assert_eq!(refused.kind, crate::ErrorKind::Forbidden);
        assert!(
            refused.message.contains("docker.io") && refused.message.contains("registry.example")
        );
    }
}
