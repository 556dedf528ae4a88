//! An endpoint's data by the names that users give it: its coverage, its backups, and jobs on it.

use super::jobs::check_feasible;
use crate::call::Call;
use crate::endpoints::NAME as ENDPOINT;
use crate::errors::{OPERATION_PROBLEMS, Problem, ProblemKind};
use crate::operation::{Body, Content, HttpMethod, Operation, ResponseSpec, handler, schema_of};
use crate::parameter::{WRITE, named};
use crate::request::{WriteRequest, reading};
use crate::revision::revision;
use crate::{lookup, show};
use actix_web::HttpResponse;
use berth_api_operations::access::RequiredAccess;
use berth_api_operations::controllers::volume_schedules::name_at;
use berth_api_operations::inventory::{Disk, Inventory, capture_group};
use berth_api_operations::{Context, OperationError, View, clock};
use berth_api_operations::{files, restore, volumes};
use berth_model::files::FILES_VOLUME;
use berth_model::view::{
    BackupDetailsView, CoverageView, DataJob, DataJobRequest, DataJobView, DataJobsView, ListView,
};
use berth_model::volume::MANUAL;
use berth_model::volume_data::{CatalogEntry, DataCommand, DataName};
use berth_model::{Access, Bytes, CommandBody, VolumeId, VolumeWork};
use berth_scheduler::{Fleet, SubmitError};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// A list does not wait longer for the hosts to measure the disks.
const USAGE_TIMEOUT: Duration = Duration::from_secs(2);

pub const OPERATIONS: &[Operation] = &[
    Operation {
        verb: HttpMethod::Get,
        path: "/v1/endpoints/{endpoint}/data",
        id: "listCoverage",
        needs: RequiredAccess::Endpoint(Access::Viewer),
        tag: "volumes",
        summary: "List the disks that hold an endpoint's data, with their schedules and newest backups.",
        parameters: &[&[ENDPOINT]],
        body: None,
        answers: &[ResponseSpec {
            status: 200,
            summary: "The disks.",
            content: &[Content::Json(schema_of::<ListView<CoverageView>>)],
            etag: false,
        }],
        problems: &[],
        links: &[],
        handler: handler!(coverage),
    },
    Operation {
        verb: HttpMethod::Get,
        path: "/v1/endpoints/{endpoint}/data/backups",
        id: "listBackupDetails",
        needs: RequiredAccess::Endpoint(Access::Viewer),
        tag: "volumes",
        summary: "List the backups that an endpoint can restore, with their projects, paths and sizes.",
        parameters: &[&[
            ENDPOINT,
            named("store", "Name of the backup store. Required.", "vault"),
            named(
                "source",
                "Name or id of the endpoint that took the backups, in any cell.",
                "default",
            ),
        ]],
        body: None,
        answers: &[ResponseSpec {
            status: 200,
            summary: "The backups.",
            content: &[Content::Json(schema_of::<ListView<BackupDetailsView>>)],
            etag: false,
        }],
        problems: &[ProblemKind::Conflict, ProblemKind::Contradiction],
        links: &[],
        handler: handler!(backups),
    },
    Operation {
        verb: HttpMethod::Post,
        path: "/v1/endpoints/{endpoint}/data/jobs",
        id: "startDataJobs",
        needs: RequiredAccess::Endpoint(Access::Operator),
        tag: "volumes",
        summary: "Snapshot, back up, restore or grow a volume, directory, project or endpoint.",
        parameters: &[&[ENDPOINT], WRITE],
        body: Some(Body {
            schema: schema_of::<DataJobRequest>,
            required: true,
            example: r#"{"data": "data", "job": {"kind": "resize", "size_bytes": 2147483648}}"#,
        }),
        answers: &[ResponseSpec {
            status: 200,
            summary: "The job or the error of each disk.",
            content: &[Content::Json(schema_of::<DataJobsView>)],
            etag: false,
        }],
        problems: OPERATION_PROBLEMS,
        links: &[],
        handler: handler!(start),
    },
];

async fn scope(call: &Call) -> Result<(Context, View), Problem> {
    let fleet = reading(call).await?.fleet;
    let owner = lookup::own_endpoint(&call.caller, &fleet, call.path("endpoint"))?.id;
    Ok(WriteRequest::read(call).scope(call, &fleet, owner))
}

fn list<T: serde::Serialize>(fleet: &Fleet, items: Vec<T>) -> HttpResponse {
    let (cell, revision) = (show::cell_name(fleet), revision(fleet, fleet.index()));
    HttpResponse::Ok().json(&ListView { cell, revision, items, next: None })
}

async fn coverage(call: Call) -> Result<HttpResponse, Problem> {
    let (context, View { fleet, endpoint, .. }) = scope(&call).await?;
    let inventory = Inventory::of(&fleet, endpoint);
    let sizes = volumes::sizes(&context, &fleet, inventory.with_data().map(|it| it.volume));
    let sizes = tokio::time::timeout(USAGE_TIMEOUT, sizes).await.unwrap_or_default();
    let show = |disk: &Disk| {
        let mut view = CoverageView::default();
        view.volume.clone_from(&disk.volume.name);
        view.paths.extend(disk.paths.clone());
        view.projects.extend(disk.projects.clone());
        view.size_bytes = disk.volume.size.0;
        view.used_bytes = sizes.get(&disk.volume.id).map(|it| it.0);
        view.schedules.extend(inventory.schedules_of(disk).into_iter().map(|it| it.0.to_owned()));
        view.backed_up_at_ms = fleet.newest_backup(disk.volume).map(|it| it.0);
        view
    };
    Ok(list(&fleet, inventory.with_data().map(show).collect()))
}

async fn backups(call: Call) -> Result<HttpResponse, Problem> {
    let (context, view) = scope(&call).await?;
    let unnamed = || Problem::new(ProblemKind::Contradiction, "store: specify a backup store");
    let catalog = restore::catalog(
        &context,
        &view,
        call.text("store").ok_or_else(unnamed)?,
        call.text("source"),
    );
    let show = |entry: CatalogEntry| {
        let mut view = BackupDetailsView::default();
        (view.backup, view.source) =
            (format!("{}/{}", entry.volume, entry.name), entry.endpoint.to_string());
        match entry.details {
            Err(why) => view.error = Some(why),
            Ok(it) => {
                view.paths.extend(it.volume.paths(&it.origin.uses));
                view.projects.extend(it.volume.projects(&it.origin.uses));
                (view.size_bytes, view.data_bytes, view.encrypted) =
                    (it.volume.size.0, it.data.0, it.is_encrypted);
            }
        }
        view
    };
    Ok(list(
        &view.fleet,
        catalog.await.map_err(|error| call.problem(error))?.into_iter().map(show).collect(),
    ))
}

async fn start(call: Call) -> Result<HttpResponse, Problem> {
    let DataJobRequest { data, job } = call.body()?;
    let (context, view) = scope(&call).await?;
    let inventory = Inventory::of(&view.fleet, view.endpoint);
    let name = inventory.parse(&data).map_err(|error| call.problem(error))?;
    let (jobs, manual) =
        (Jobs { context: &context, view: &view, inventory, name }, name_at(MANUAL, clock::now()));
    let started = match job {
        DataJob::Snapshot { name } => {
            jobs.capture(VolumeWork::Snapshot { name: name.unwrap_or(manual), keep: 0 }).await
        }
        DataJob::BackUp { store } => {
            jobs.capture(VolumeWork::BackUp { store, name: manual, keep: 0 }).await
        }
        DataJob::DropSnapshot { name } => jobs.drop_snapshot(name).await,
        DataJob::Revert { snapshot } => jobs.revert(snapshot).await,
        DataJob::Resize { size_bytes } => jobs.resize(Bytes(size_bytes)).await,
        DataJob::Restore { store, options } => {
            let mut datastore = None;
            if let Some(name) = &options.datastore {
                call.caller.may(RequiredAccess::Cell(Access::Operator))?;
                datastore = Some(lookup::datastore(&view.fleet, name)?.id);
            }
            restore::start(&context, &view, &jobs.name, (&store, datastore), &options).await.map(
                |it| {
                    let mut all = DataJobsView::default();
                    all.jobs.extend(
                        it.jobs
                            .into_iter()
                            .map(|(data, backup, id)| jobs.show(data, Some(backup), Ok(id))),
                    );
                    all.warnings = it.warnings;
                    all
                },
            )
        }
    };
    Ok(HttpResponse::Ok().json(started.map_err(|error| call.problem(error))?))
}

struct Jobs<'a> {
    context: &'a Context,
    view: &'a View,
    inventory: Inventory<'a>,
    name: DataName,
}

impl<'a> Jobs<'a> {
    /// Starts every job that can start. The volumes of one container start together.
    async fn capture(&self, work: VolumeWork) -> Result<DataJobsView, OperationError> {
        let (fleet, disks) = (&self.view.fleet, self.disks(|it| self.inventory.has_data(it))?);
        let refusal =
            |it: &&Disk| Some((it.volume.id, check_feasible(fleet, it.volume, &work).err()?));
        let mut errors = BTreeMap::from_iter(disks.iter().filter_map(refusal));
        let mut open = BTreeSet::from_iter(
            disks.iter().map(|it| it.volume.id).filter(|id| !errors.contains_key(id)),
        );
        while let Some(id) = open.pop_first() {
            let group = capture_group(fleet, id, |it| open.contains(&it.id));
            let together = DataCommand::StartJobs { volumes: group.clone(), work: work.clone() };
            if group.len() > 1
                && self.submit(&format!("group of {id}"), together.into()).await.is_ok()
            {
                open = &open - &group;
            } else {
                errors.extend(
                    self.try_on(
                        id,
                        CommandBody::StartVolumeJob { id, work: Box::new(work.clone()) },
                    )
                    .await?,
                );
            }
        }
        Ok(self.report(&disks, errors))
    }

    async fn drop_snapshot(&self, name: String) -> Result<DataJobsView, OperationError> {
        let disks = self.disks(|it| it.volume.snapshots.iter().any(|it| it.name == name));
        let disks = disks.map_err(|_| {
            OperationError::not_found(format!("{} has no snapshot {name}", self.name))
        })?;
        self.on_all(&disks, VolumeWork::DropSnapshot { name }).await
    }

    async fn revert(&self, snapshot: String) -> Result<DataJobsView, OperationError> {
        let disks = self.disks(|it| self.inventory.has_data(it))?;
        let is_part = matches!(self.name, DataName::Directory(_) | DataName::Project(_));
        for disk in disks.iter().filter(|_| is_part) {
            let mut pushed = Vec::new();
            if disk.volume.name == FILES_VOLUME {
                pushed = files::pushed_paths(self.context, disk.volume.id).await?;
            }
            if let Some(other) = disk.other_data(&self.name, &pushed) {
                return Err(OperationError::conflict(format!(
                    "{} shares a disk with {other}; restore it from a backup, or revert all of volume {}",
                    self.name, disk.volume.name
                )));
            }
        }
        volumes::await_idle_servers(
            self.context,
            &Vec::from_iter(disks.iter().map(|it| it.volume.id)),
        )
        .await;
        self.on_all(&disks, VolumeWork::Revert { snapshot }).await
    }

    async fn resize(&self, size: Bytes) -> Result<DataJobsView, OperationError> {
        let (disks, mut errors) = (self.disks(|_| true)?, BTreeMap::new());
        // If every disk is larger, the fleet's refusal says that none can shrink.
        let smallest = disks.iter().map(|it| it.volume.size).min().unwrap_or(size).max(size);
        for id in disks.iter().filter(|it| it.volume.size <= smallest).map(|it| it.volume.id) {
            errors.extend(self.try_on(id, CommandBody::ResizeVolume { id, size }).await?);
        }
        Ok(self.report(&disks, errors))
    }

    async fn on_all(
        &self,
        disks: &[&Disk<'a>],
        work: VolumeWork,
    ) -> Result<DataJobsView, OperationError> {
        let volumes = disks.iter().map(|it| it.volume.id).collect();
        self.submit("start jobs", DataCommand::StartJobs { volumes, work }.into()).await?;
        Ok(self.report(disks, BTreeMap::new()))
    }

    fn disks(&self, is_wanted: impl Fn(&Disk) -> bool) -> Result<Vec<&Disk<'a>>, OperationError> {
        let mut disks = self.inventory.named(&self.name);
        disks.retain(|it| is_wanted(it));
        if disks.is_empty() { Err(self.inventory.no_data(&self.name)) } else { Ok(disks) }
    }

    /// Returns the reason if the fleet refuses the command for one volume.
    async fn try_on(
        &self,
        id: VolumeId,
        body: CommandBody,
    ) -> Result<Option<(VolumeId, String)>, OperationError> {
        match self.submit(&id.to_string(), body).await {
            Err(SubmitError::Rejected(why)) => Ok(Some((id, why.to_string()))),
            submitted => Ok(submitted.map(|()| None)?),
        }
    }

    /// A retry skips the step, because a generated name would make it another command.
    async fn submit(&self, step: &str, body: CommandBody) -> Result<(), SubmitError> {
        if !self.context.has_done(&self.view.fleet, step) {
            self.context.submit_step(self.view.endpoint, step, None, body).await?;
        }
        Ok(())
    }

    fn report(&self, disks: &[&Disk], mut errors: BTreeMap<VolumeId, String>) -> DataJobsView {
        let (fleet, mut all) = (self.context.newest(), DataJobsView::default());
        for disk in disks {
            let id = disk.volume.id;
            let name = match fleet.volume(id).and_then(|it| it.job.as_ref()).map(|it| &it.work) {
                Some(VolumeWork::Snapshot { name, .. } | VolumeWork::BackUp { name, .. })
                    if !errors.contains_key(&id) =>
                {
                    Some(name.clone())
                }
                _ => None,
            };
            all.jobs.push(self.show(
                disk.title(),
                name,
                errors.remove(&id).map_or(Ok(Some(id)), Err),
            ));
        }
        all.warnings.extend(
            self.inventory
                .on_nfs(&self.name)
                .map(|it| format!("volume {} is on an NFS server, and is left out", it.name)),
        );
        all
    }

    fn show(
        &self,
        data: String,
        name: Option<String>,
        volume: Result<Option<VolumeId>, String>,
    ) -> DataJobView {
        let (fleet, mut view) = (self.context.newest(), DataJobView::default());
        (view.data, view.name) = (data, name);
        match volume {
            Ok(id) => {
                view.volume = id.and_then(|id| fleet.volume(id)).map(|it| show::volume(&fleet, it))
            }
            Err(why) => view.error = Some(why),
        }
        view
    }
}
