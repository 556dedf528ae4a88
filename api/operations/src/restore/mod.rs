//! Restores a volume, directory, project or endpoint from a backup store alone.
//!
//! Guarantees: one command creates the missing volumes and starts all jobs, so either every part is
//! being restored or none is. The jobs need no further request.

mod aliases;
mod choice;
mod plan;
#[cfg(test)]
mod tests;

use crate::access::RequiredAccess;
use crate::volumes::create::{self, PlannedVolume};
use crate::{Context, OperationError, View, cluster, files};
use berth_docker_notation::volume::{ANONYMOUS, VolumeRequest};
use berth_model::command::NewVolume;
use berth_model::file_disk::DIRECTORY_OPTION;
use berth_model::files::FILES_VOLUME;
use berth_model::recovery::KEEPS_DISKS_LABEL;
use berth_model::shared_volume::SHARED_OPTION;
use berth_model::stream::StreamRequest;
use berth_model::view::RestoreOptions;
use berth_model::volume_data::{
    CatalogEntry, DataCommand, DataName, RestoreSource, RestoreTarget, VolumeRestore, moved_path,
};
use berth_model::{Access, DatastoreId, Host, Volume, VolumeId, VolumePlace};
use berth_scheduler::Fleet;
use plan::{Part, Plan, Request, Target};
use std::collections::BTreeMap;
use std::path::Path;

const STEP: &str = "restore data";
/// Number of hosts that are asked for a catalog before the request fails.
const HOSTS_MAX: usize = 3;

#[derive(Default)]
pub struct Restores {
    /// The name or path of each target, its backup, and its volume unless this is a dry run.
    pub jobs: Vec<(String, String, Option<VolumeId>)>,
    pub warnings: Vec<String>,
}

/// Lists the backups of `source`, or else the endpoint's own. For an operator of the cell, those
/// include the backups of other endpoints with its name: a tenant may only have inherited the name.
pub async fn catalog(
    context: &Context,
    view: &View,
    store: &str,
    source: Option<&str>,
) -> Result<Vec<CatalogEntry>, OperationError> {
    let may_read_all = context.caller.may(RequiredAccess::Cell(Access::Operator));
    let own = view
        .fleet
        .endpoint(view.endpoint)
        .map(|it| it.name.as_str())
        .filter(|_| may_read_all.is_ok());
    if source.is_some() && may_read_all.is_err() {
        return Err(OperationError::forbidden(
            "only an operator of the cell can read the backups of another endpoint",
        ));
    }
    let (endpoint, other) = (view.endpoint, source.or(own).map(str::to_owned));
    let request = StreamRequest::BackupCatalog { store: store.to_owned(), endpoint, other };
    let mut why = format!(
        "no connected host of this release has a backup store {store}; add it to the node configuration"
    );
    for host in view.fleet.hosts().filter(|it| can_restore(it, store)).take(HOSTS_MAX) {
        match context.operations.streams.fetch::<Vec<CatalogEntry>>(host, request.clone()).await {
            Ok(mut all) => {
                let has_own = source.is_none_or(|it| Some(it) == own || it == endpoint.to_string());
                all.retain(|it| has_own || it.endpoint != endpoint);
                return Ok(all);
            }
            Err(error) => why = error.to_string(),
        }
    }
    Err(OperationError::conflict(why))
}

/// Whether the schedulers and all connected hosts are upgraded.
pub fn is_supported(fleet: &Fleet) -> bool {
    files::check_movable(fleet).is_ok()
}

fn can_restore(host: &Host, store: &str) -> bool {
    host.is_connected()
        && host.facts.has_backup_store(store)
        && host.facts.labels.contains_key(KEEPS_DISKS_LABEL)
}

/// Starts the restore. The volumes on a lost datastore move to `datastore`.
pub async fn start(
    context: &Context,
    view: &View,
    name: &DataName,
    (store, datastore): (&str, Option<DatastoreId>),
    options: &RestoreOptions,
) -> Result<Restores, OperationError> {
    if let DataName::Datastore(lost) = name {
        check_lost(&view.fleet, lost, datastore)?;
        check_reachable(&view.fleet, datastore, store)?;
    }
    let catalog = catalog(context, view, store, options.source.as_deref()).await?;
    let name = &aliases::resolve(view, name, &catalog);
    let Plan { parts, mut warnings } = Request { view, name, options }.plan(&catalog)?;
    if !options.dry_run && !context.has_done(&view.fleet, STEP) {
        if parts.values().any(|it| it.directory.is_some()) {
            files::check_movable(&view.fleet)?;
            if !parts.contains_key(&Target::Volume(FILES_VOLUME.to_owned())) {
                files::ensure_volume(context, view).await?;
            }
        }
        let mut all: Vec<VolumeRestore> = Vec::new();
        for (target, part) in &parts {
            let existing = target.find(view);
            let (volume, on) = match existing {
                Some(volume) => existing_target(&view.fleet, volume, datastore),
                None => new_target(context, view, (target, part), &all, &mut warnings)
                    .map_err(|error| error.prefixed(target.title()))?,
            };
            check_reachable(&view.fleet, on, store)
                .map_err(|error| error.prefixed(target.title()))?;
            let (source, size) =
                (source_of(target, part, existing, options), part.backup.details.volume.size);
            all.push(VolumeRestore {
                target: volume,
                store: store.to_owned(),
                backup: part.backup.path(),
                size,
                source,
            });
        }
        crate::volumes::await_idle_servers(
            context,
            &Vec::from_iter(all.iter().map(|it| it.target.id())),
        )
        .await;
        context
            .submit_step(view.endpoint, STEP, None, DataCommand::Restore(all).into())
            .await
            .map_err(|error| with_advice(context, error))?;
        let now = context.newest();
        let holders = parts
            .keys()
            .filter_map(|it| it.find(view))
            .flat_map(|it| view.fleet.volume_users(it.id));
        for vm in holders.filter(|it| {
            datastore.is_some() && now.container(it.id).is_some_and(|new| new.state != it.state)
        }) {
            warnings.push(format!(
                "container {} waited for its volume, and must be started again",
                vm.name
            ));
        }
        warnings.extend(aliases::recreate(context, view, &parts).await);
    }
    let now = View { fleet: context.newest(), endpoint: view.endpoint, shows_builder: false };
    let job = |(target, part): (&Target, &Part)| {
        let id = target.find(&now).filter(|_| !options.dry_run).map(|it| it.id);
        (target.title().to_owned(), part.backup.entry.name.clone(), id)
    };
    Ok(Restores { jobs: parts.iter().map(job).collect(), warnings })
}

fn check_lost(fleet: &Fleet, name: &str, to: Option<DatastoreId>) -> Result<(), OperationError> {
    let lost = fleet.datastores().find(|it| it.name == name && to.is_some());
    match lost.and_then(|it| fleet.hosts_at(it.id).find(|host| host.is_connected())) {
        Some(host) => Err(OperationError::conflict(format!(
            "host {} reaches {name}, so it is not lost; use `berth datastore drain`",
            host.facts.name
        ))),
        None => Ok(()),
    }
}

fn with_advice(context: &Context, error: berth_scheduler::SubmitError) -> OperationError {
    use berth_model::Rejection::{InUse, VolumeHeld};
    let berth_scheduler::SubmitError::Rejected(why @ (InUse { .. } | VolumeHeld { .. })) = &error
    else {
        return error.into();
    };
    let why = if let VolumeHeld { volume, holder } = why {
        format!("container {holder} mounts volume {volume}")
    } else {
        crate::outcome::rejection_message(&context.newest(), why)
    };
    let message = format!(
        "{why}; nothing was restored, so run `berth compose down` or stop the containers, and try again"
    );
    OperationError { message, ..error.into() }
}

fn existing_target(
    fleet: &Fleet,
    volume: &Volume,
    to: Option<DatastoreId>,
) -> (RestoreTarget, Option<DatastoreId>) {
    let is_lost = volume.datastore().is_some_and(|id| !fleet.hosts_at(id).any(Host::is_connected));
    match to.filter(|_| is_lost) {
        Some(to) => (RestoreTarget::Relocated(volume.id, to), Some(to)),
        None => (RestoreTarget::Existing(volume.id), volume.datastore()),
    }
}

fn new_target(
    context: &Context,
    view: &View,
    (target, part): (&Target, &Part),
    earlier: &[VolumeRestore],
    warnings: &mut Vec<String>,
) -> Result<(RestoreTarget, Option<DatastoreId>), OperationError> {
    let (fleet, old) = (&view.fleet, &part.backup.details.volume);
    let shared = (SHARED_OPTION.to_owned(), true.to_string());
    let (name, options, mut labels) = match target {
        Target::Directory(path) => {
            let options = [shared, (DIRECTORY_OPTION.to_owned(), path.clone())].into();
            (files::disk_name(view, path), options, old.meta.labels.clone())
        }
        Target::Volume(name) if *name == old.name => {
            (name.clone(), old.options.clone(), old.meta.labels.clone())
        }
        // A copy must not join the project of the original.
        Target::Volume(name) => {
            (name.clone(), BTreeMap::from_iter(old.is_shared().then_some(shared)), BTreeMap::new())
        }
    };
    if labels.remove(ANONYMOUS).is_some() {
        warnings.push(format!(
            "volume {name} was anonymous, so a new container uses it only if it mounts that name"
        ));
    }
    let mut store = Some(&old.store).filter(|it| !fleet.is_default_store(it));
    if let Some(missing) = store.take_if(|it| fleet.volume_store(view.endpoint, it).is_none()) {
        warnings.push(format!(
            "there is no volume store {missing}, so {} is in the default one",
            target.title()
        ));
    }
    let driver_opts = store.map(|it| [("VolumeStore".to_owned(), it.clone())].into());
    let placing = cluster::of_labels(fleet, view.endpoint, &labels).is_ok().then(|| labels.clone());
    let mut settings =
        VolumeRequest { name: Some(name.clone()), driver: None, driver_opts, labels: placing }
            .validate()?;
    settings.capacity = Some(old.size);
    let mut planned = PlannedVolume::plan(context, view, settings, Some(target.title()))?;
    let mut place = create::place_standalone(context, view, &mut planned)?;
    // A container needs one host that reaches all its volumes, so they stay together while they fit.
    let created = earlier
        .iter()
        .filter_map(|it| if let RestoreTarget::New(new) = &it.target { Some(new) } else { None });
    if let Some(last) =
        created.clone().rfind(|it| it.store == planned.label && planned.cluster.is_none())
    {
        let taken: u64 = created.filter(|it| it.place == last.place).map(|it| it.size.0).sum();
        let datastore = datastore_of(&last.place).and_then(|id| fleet.datastore(id));
        if datastore.is_some_and(|it| fleet.free_on_datastore(it).0 >= taken + old.size.0) {
            place = last.place.clone();
        }
    }
    let (on, PlannedVolume { id, label: store, size, .. }) = (datastore_of(&place), planned);
    let new = NewVolume {
        id,
        name,
        store,
        place,
        size,
        options,
        labels,
        anonymous: false,
        epoch: None,
        snapshots: Vec::new(),
    };
    Ok((RestoreTarget::New(Box::new(new)), on))
}

const fn datastore_of(place: &VolumePlace) -> Option<DatastoreId> {
    if let VolumePlace::Disk { datastore, .. } = place { Some(*datastore) } else { None }
}

/// Checks that a connected host has both the datastore and the backup store.
pub fn check_reachable(
    fleet: &Fleet,
    on: Option<DatastoreId>,
    store: &str,
) -> Result<(), OperationError> {
    let Some(datastore) = on.and_then(|id| fleet.datastore(id)) else { return Ok(()) };
    let (name, mut hosts) =
        (&datastore.name, fleet.hosts_at(datastore.id).filter(|it| it.is_connected()).peekable());
    if hosts.peek().is_none() {
        return Err(OperationError::conflict(format!(
            "no connected host reaches datastore {name}; if it is lost, see `berth datastore recover`"
        )));
    }
    match hosts.any(|it| it.facts.has_backup_store(store)) {
        true => Ok(()),
        false => Err(OperationError::conflict(format!(
            "no connected host with backup store {store} reaches {name}; add the store to the \
             configuration of a node that does"
        ))),
    }
}

fn source_of(
    target: &Target,
    part: &Part,
    existing: Option<&Volume>,
    options: &RestoreOptions,
) -> RestoreSource {
    let (old, mut uses) = (&part.backup.details.volume, part.backup.details.origin.uses.clone());
    let (is_same, mut directories) = (target.title() == old.name, Vec::new());
    if let Some(from) = &part.directory {
        // The disk may have been backed up before a mount moved its files.
        if let Some(own) = old.file_disk_directory() {
            directories.extend(old.former_directories().iter().map(|it| moved_path(from, own, it)));
        }
        directories.push(from.clone());
        uses.retain(|it| it.is_within(from));
        let (from, to) = without_common_end(from, target.title());
        uses = uses.iter().map(|it| it.moved(from, to)).collect();
    } else if !is_same {
        uses.clear();
    }
    // A directory that has left its project's directory has left the project.
    for used in &mut uses {
        let has_left =
            part.directory.as_deref() != Some(target.title()) && part.directory.is_some();
        if has_left && part.backup.details.origin.uses.iter().any(|it| it.checkout == used.checkout)
        {
            (used.project, used.checkout) = (None, None);
        }
    }
    let takes_labels = is_same && existing.is_some_and(|it| it.id != old.id);
    let mut labels = if takes_labels { old.meta.labels.clone() } else { BTreeMap::new() };
    labels.remove(ANONYMOUS);
    RestoreSource {
        endpoint: part.backup.entry.endpoint,
        skips_damaged: options.partial,
        directories,
        uses,
        labels,
    }
}

/// Returns the directories whose renaming turns `from` into `to`.
fn without_common_end<'a>(mut from: &'a str, mut to: &'a str) -> (&'a str, &'a str) {
    while Path::new(from).file_name() == Path::new(to).file_name()
        && let Some(((old, _), (new, _))) = from.rsplit_once('/').zip(to.rsplit_once('/'))
    {
        (from, to) = (old, new);
    }
    (from, to)
}
