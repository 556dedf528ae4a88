//! Image prefetch. Before a container VM is created or started on a datastore, its image is copied
//! there if the hosts of that datastore cannot read the image.
//!
//! ```text
//!  create ─► the best datastore, ignoring images ─┐
//!  start ──► the datastore of the delta disk ─────┴► can all hosts there read the image?
//!                                        no: a node copies it ─► recorded ─► normal planning
//! ```
//!
//! Guarantees: placement is not limited to the hosts that first received an image. A failed copy is
//! only logged. The container VM is then placed where the image is, or its placement is refused.
//!
//! Does not: copy anything when every host can access the image, which is the usual case.

use crate::streams::Streams;
use berth_model::command::{CommandBody, Condition, NewImage, Principal};
use berth_model::event::Subject;
use berth_model::stream::{ImageTransferOrder, StreamRequest};
use berth_model::{
    ClusterId, DatastoreId, EndpointId, FeatureLevel, Host, HostState, Image, Rejection, RequestId,
};
use berth_scheduler::{Consistency, Fleet, Request, Scheduler, SubmitError};
use berth_scheduler_core::placement::PlacementQuery;
use rand::seq::IteratorRandom as _;
use std::collections::BTreeSet;
use std::time::Duration;

const SUBMIT_DEADLINE: Duration = Duration::from_secs(10);
/// Maximum number of attempts to update an image record that is being modified concurrently.
/// Each failed attempt means that another datastore was recorded.
const TRIES: usize = 1000;

/// Copies images to the datastores that need them.
pub struct ImagePrefetcher<'a> {
    pub scheduler: &'a Scheduler,
    pub streams: &'a Streams,
    pub principal: &'a Principal,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum PrefetchError {
    #[error("no connected host can access datastore {0}")]
    Unreached(DatastoreId),
    #[error("no connected host can access a datastore that has the image")]
    Unavailable,
    #[error("the copy timed out")]
    TimedOut,
    #[error(transparent)]
    Stream(#[from] crate::streams::StreamError),
    #[error(transparent)]
    Read(#[from] berth_scheduler::ReadError),
    #[error(transparent)]
    Submit(#[from] SubmitError),
}

impl ImagePrefetcher<'_> {
    /// Prefetches the image for a container VM that is about to be created. `query` is the
    /// placement query for the VM's datastore.
    pub async fn before_create(&self, fleet: &Fleet, image: &Image, query: &PlacementQuery<'_>) {
        let is_readable = |cluster| is_readable_in(fleet, image, cluster);
        let is_needless = is_everywhere(fleet, image)
            || match query.demand.cluster {
                Some(cluster) => is_readable(cluster),
                None => fleet.clusters_of(query.endpoint).all(|cluster| is_readable(cluster.id)),
            };
        if !is_needless
            && let Some(datastore) =
                self.scheduler.best_datastore(&PlacementQuery { image: None, ..*query })
        {
            self.prefetch(fleet, image, datastore).await;
        }
    }

    /// Prefetches the image for a container VM that is about to start and whose delta disk is on
    /// `datastore`. Also copies the image to the clusters to which HA may fail the VM over.
    pub async fn before_start(&self, fleet: &Fleet, image: &Image, datastore: DatastoreId) {
        if is_everywhere(fleet, image) {
            return;
        }
        self.prefetch(fleet, image, datastore).await;
        for failover_datastore in failover_datastores(fleet, image, datastore) {
            self.prefetch(fleet, image, failover_datastore).await;
        }
    }

    async fn prefetch(&self, fleet: &Fleet, image: &Image, to: DatastoreId) {
        if is_missing(fleet, image, to) {
            self.copy_to(fleet, image, to).await;
        }
    }

    /// Copies the image to a datastore, even if its hosts can read it elsewhere. Logs a failure.
    pub async fn copy_to(&self, fleet: &Fleet, image: &Image, to: DatastoreId) {
        if let Err(error) = self.copy(fleet, image, to).await {
            let image = image.id.short();
            tracing::warn!(%error, image, datastore = %to, "cannot prefetch the image to the \
                 datastore");
        }
    }

    async fn copy(
        &self,
        fleet: &Fleet,
        image: &Image,
        to: DatastoreId,
    ) -> Result<(), PrefetchError> {
        transfer(self.streams, fleet, image, to).await?;
        self.record(image, to).await
    }

    /// Records in the fleet that the image is also on datastore `to`. Skips an image that was
    /// removed during the copy, because recording it would undo the removal.
    async fn record(&self, image: &Image, to: DatastoreId) -> Result<(), PrefetchError> {
        let (id, owner) = (image.id, image.meta.endpoint);
        for _ in 0..TRIES {
            let fleet = self.scheduler.read(Consistency::Linearizable).await?.fleet;
            let Some(found) = fleet.image(owner, id).filter(|found| !found.removed) else {
                return Ok(());
            };
            if found.datastores.contains(&to) {
                return Ok(());
            }
            let modified = if fleet.feature_level() >= FeatureLevel::EXTENSIONS {
                found.meta.modified
            } else {
                let same = fleet.images_of(EndpointId::SYSTEM).filter(|image| image.id == id);
                same.map(|image| image.meta.modified).max().unwrap_or(0)
            };
            match self.submit(found, to, modified).await {
                Err(SubmitError::Rejected(Rejection::ConditionFailed { .. })) => {}
                submitted => return Ok(submitted?),
            }
        }
        Ok(())
    }

    async fn submit(
        &self,
        image: &Image,
        to: DatastoreId,
        modified: u64,
    ) -> Result<(), SubmitError> {
        let new = NewImage {
            id: image.id,
            references: Vec::new(),
            config: image.config.clone(),
            document: image.document.clone(),
            size: image.size,
            layers: image.layers.clone(),
            datastore: to,
        };
        let condition = Some(Condition { subject: Subject::Image(image.id), modified });
        let record = CommandBody::RecordImage(Box::new(new));
        self.scheduler.submit(self.request(image.meta.endpoint, condition, record)).await.map(drop)
    }

    pub fn request(
        &self,
        endpoint: EndpointId,
        condition: Option<Condition>,
        body: CommandBody,
    ) -> Request {
        Request {
            principal: self.principal.clone(),
            endpoint,
            key: None,
            request_id: RequestId::random(&mut rand::rng()),
            traceparent: None,
            deadline: SUBMIT_DEADLINE,
            condition,
            body,
        }
    }
}

/// Has the nodes copy the image's files to a datastore. Does not record the copy.
pub(crate) async fn transfer(
    streams: &Streams,
    fleet: &Fleet,
    image: &Image,
    to: DatastoreId,
) -> Result<(), PrefetchError> {
    let with_image = |host| Some((host, datastore_with_image(host, image)?));
    // A random source, so that a damaged or stalled copy does not fail every attempt.
    let anywhere = || {
        let sources =
            image.datastores.iter().filter_map(|id| Some((connected(fleet, *id).next()?, *id)));
        sources.choose(&mut rand::rng())
    };
    let reaches = |host: &&Host| host.facts.datastores.contains_key(&to);
    let source = connected(fleet, to).find_map(with_image).or_else(anywhere);
    let (source, from) = source.ok_or(PrefetchError::Unavailable)?;
    // Requests for the same image and datastore choose the same host, which copies the image
    // once.
    let target = if reaches(&source) { Some(source) } else { connected(fleet, to).next() };
    let order = ImageTransferOrder {
        image: image.id,
        endpoint: image.meta.endpoint,
        from,
        to,
        host: source.id,
        address: source.facts.stream_address.clone(),
    };
    let request = StreamRequest::BringImage(Box::new(order));
    let target = target.ok_or(PrefetchError::Unreached(to))?;
    let (_open, mut receiver) = streams.open(target, request).await?.split();
    while receiver.next().await?.is_some() {}
    Ok(())
}

/// Returns the datastores to which the image must be copied for failover. The clusters that reach
/// `datastore` each name their failover clusters. For each failover cluster in which no host can
/// read the image yet, picks the datastore that the most hosts reach.
fn failover_datastores(
    fleet: &Fleet,
    image: &Image,
    datastore: DatastoreId,
) -> BTreeSet<DatastoreId> {
    let homes = fleet.clusters_at(datastore).filter_map(|id| fleet.cluster(id));
    let targets = homes.flat_map(|home| home.failover_clusters.iter().flatten().copied());
    let lacks_image = |id: &ClusterId| {
        fleet.allows_cluster(image.meta.endpoint, *id)
            && fleet.hosts_of(*id).all(|host| datastore_with_image(host, image).is_none())
    };
    let widest = |id| {
        let reached = fleet.hosts_of(id).flat_map(|host| host.facts.datastores.keys().copied());
        reached.max_by_key(|id| fleet.datastore(*id).map_or(0, |it| it.hosts.len()))
    };
    targets.filter(lacks_image).filter_map(widest).collect()
}

/// Whether the image is on a datastore that every host reaches. This is the usual case, and the
/// check does not iterate over hosts.
fn is_everywhere(fleet: &Fleet, image: &Image) -> bool {
    let hosts = fleet.hosts().len();
    let mut stores = image.datastores.iter().filter_map(|id| fleet.datastore(*id));
    stores.any(|store| store.hosts.len() == hosts)
}

/// Whether some host reaches `datastore` but no datastore that holds the image.
fn is_missing(fleet: &Fleet, image: &Image, datastore: DatastoreId) -> bool {
    !image.datastores.contains(&datastore)
        && !fleet.clusters_at(datastore).all(|cluster| is_readable_in(fleet, image, cluster))
        && fleet.hosts_at(datastore).any(|host| datastore_with_image(host, image).is_none())
}

/// Whether the image is on a datastore that every host of the cluster reaches.
fn is_readable_in(fleet: &Fleet, image: &Image, cluster: ClusterId) -> bool {
    fleet.is_any_shared_by(cluster, |id| image.datastores.contains(id))
}

/// Returns a datastore that the host reaches and that holds the image.
fn datastore_with_image(host: &Host, image: &Image) -> Option<DatastoreId> {
    host.facts.datastores.keys().find(|id| image.datastores.contains(*id)).copied()
}

fn connected(fleet: &Fleet, datastore: DatastoreId) -> impl Iterator<Item = &Host> {
    fleet.hosts_at(datastore).filter(|host| matches!(host.state, HostState::Connected { .. }))
}
