//! Starts and cancels volume jobs, which nodes execute, and lists backups.
//!
//! A job that no host can execute is refused with the reason. The fleet validates everything else
//! against its records.

use super::adoption::{ask, is_connected};
use super::{NAME, ONE};
use crate::api::newest;
use crate::call::Call;
use crate::errors::{Problem, ProblemKind, gone};
use crate::operation::{Body, Content, HttpMethod, Operation, ResponseSpec, handler, schema_of};
use crate::parameter::{Parameter, WRITE, named};
use crate::request::{WriteRequest, reading, write_response};
use crate::revision::revision;
use crate::{lookup, show};
use actix_web::HttpResponse;
use actix_web::http::StatusCode;
use berth_api_operations::access::RequiredAccess;
use berth_api_operations::clock;
use berth_api_operations::controllers::volume_schedules::name_at;
use berth_api_operations::{inventory::Inventory, restore};
use berth_model::command::CommandBody;
use berth_model::stream::StreamRequest;
use berth_model::view::{BackupView, ListView, RestoreOptions, VolumeJobRequest, bounds};
use berth_model::volume::{MANUAL, is_manual_backup};
use berth_model::volume_data::DataName;
use berth_model::{
    Access, ContainerVm, Datastore, EndpointId, Host, JobReport, JobState, Volume, VolumeId,
    VolumeJob, VolumeWork,
};
use berth_scheduler::Fleet;

const ENDPOINT: Parameter =
    Parameter::path("endpoint", bounds::NAME, "Name or id of an endpoint.", "default");

/// Names of the steps of a request. The step name goes into each command's idempotency key, so that
/// the commands of one request get distinct keys.
const START: &str = "start volume job";
const CANCEL: &str = "cancel volume job";

pub const OPERATIONS: &[Operation] = &[
    Operation {
        verb: HttpMethod::Post,
        path: "/v1/volumes/{volume}/jobs",
        id: "startVolumeJob",
        needs: RequiredAccess::Endpoint(Access::Operator),
        tag: "volumes",
        summary: "Start a snapshot, backup, restore or move. A volume runs one job at a time.",
        parameters: &[&[NAME], WRITE],
        body: Some(Body {
            schema: schema_of::<VolumeJobRequest>,
            required: true,
            example: r#"{"kind": "snapshot"}"#,
        }),
        answers: &[ResponseSpec { summary: "The volume, with its job.", ..ONE }],
        problems: &[
            ProblemKind::Ambiguous,
            ProblemKind::Conflict,
            ProblemKind::Contradiction,
            ProblemKind::InUse,
            ProblemKind::NameTaken,
            ProblemKind::NoRoom,
            ProblemKind::QuotaExceeded,
            ProblemKind::LowSpace,
        ],
        links: &[],
        handler: handler!(start),
    },
    Operation {
        verb: HttpMethod::Delete,
        path: "/v1/volumes/{volume}/jobs",
        id: "cancelVolumeJob",
        needs: RequiredAccess::Endpoint(Access::Operator),
        tag: "volumes",
        summary: "Cancel a volume's job. The job's state shows whether it was cancelled in time.",
        parameters: &[&[NAME], WRITE],
        body: None,
        answers: &[ResponseSpec { summary: "The volume, with its job.", ..ONE }],
        problems: &[ProblemKind::Ambiguous, ProblemKind::Conflict],
        links: &[],
        handler: handler!(cancel),
    },
    Operation {
        verb: HttpMethod::Get,
        path: "/v1/endpoints/{endpoint}/backups",
        id: "listBackups",
        needs: RequiredAccess::Endpoint(Access::Viewer),
        tag: "volumes",
        summary: "List all backups of an endpoint's volumes in one backup store.",
        parameters: &[&[ENDPOINT, named("store", "Name of the backup store. Required.", "vault")]],
        body: None,
        answers: &[ResponseSpec {
            status: 200,
            summary: "The backups.",
            content: &[Content::Json(schema_of::<ListView<BackupView>>)],
            etag: false,
        }],
        problems: &[ProblemKind::Conflict, ProblemKind::Contradiction],
        links: &[],
        handler: handler!(backups),
    },
];

async fn start(call: Call) -> Result<HttpResponse, Problem> {
    let write = WriteRequest::read(&call);
    let request: VolumeJobRequest = call.body()?;
    if matches!(request, VolumeJobRequest::Move { .. }) {
        // Only cell operators may move volumes.
        call.caller.may(RequiredAccess::Cell(Access::Operator))?;
    }
    if let VolumeJobRequest::DropBackup { backup, .. } = &request
        && !is_manual_backup(backup)
    {
        // Only cell operators may delete scheduled backups, so that an attacker with a tenant's
        // token cannot destroy them.
        call.caller.may(RequiredAccess::Cell(Access::Operator))?;
    }
    let is_unnamed = matches!(
        request,
        VolumeJobRequest::Snapshot { name: None } | VolumeJobRequest::BackUp { .. }
    );
    let reading = reading(&call).await?;
    let fleet = &reading.fleet;
    let volume = lookup::volume(&call.caller, fleet, call.path("volume"))?;
    let (id, owner) = (volume.id, volume.endpoint());
    let has_started = write.has_done(fleet, START);
    let work = work(fleet, request)?;
    if let VolumeWork::Snapshot { .. } | VolumeWork::BackUp { .. } | VolumeWork::Restore { .. } =
        work
        && let Ok(DataName::Directory(path)) = Inventory::of(fleet, owner).parse(&volume.name)
    {
        let detail =
            format!("volume {} is a name for the directory {path}; use that path", volume.name);
        return Err(Problem::new(ProblemKind::Conflict, detail));
    }
    if !has_started {
        check_feasible(fleet, volume, &work)
            .map_err(|reason| Problem::new(ProblemKind::Conflict, reason))?;
    }
    if let VolumeWork::Restore { store, backup } = &work
        && restore::is_supported(fleet)
        && fleet.volume_named(owner, &volume.name) == Some(volume)
    {
        let ((context, view), mut options) =
            (write.scope(&call, fleet, owner), RestoreOptions::default());
        options.backup = Some(backup.clone());
        let name = DataName::Volume(volume.name.clone());
        if volume.holds_pushed_files() && !has_started {
            let mut trial = options.clone();
            trial.dry_run = true;
            let plan = restore::start(&context, &view, &name, (store, None), &trial).await;
            if let Some((hidden, ..)) = plan.map_err(|error| call.problem(error))?.jobs.get(1) {
                let detail = format!(
                    "the disk of {hidden} would hide restored files; `berth volume restore` and startDataJobs restore both"
                );
                return Err(Problem::new(ProblemKind::Conflict, detail));
            }
        }
        let started = restore::start(&context, &view, &name, (store, None), &options).await;
        return started
            .map_err(|error| call.problem(error))
            .and_then(|_| volume_response(&call, id));
    }
    // Do not resubmit on a retry if the snapshot's or backup's name was generated. That name
    // contains the current time, so the command would differ from the first attempt's and be
    // rejected for reusing the idempotency key.
    if !(has_started && is_unnamed) {
        let start = CommandBody::StartVolumeJob { id, work: Box::new(work) };
        write.submit(&call.api, owner, START, start).await?;
    }
    volume_response(&call, id)
}

fn work(fleet: &Fleet, request: VolumeJobRequest) -> Result<VolumeWork, Problem> {
    let generated_name = || name_at(MANUAL, clock::now());
    Ok(match request {
        VolumeJobRequest::Snapshot { name } => {
            VolumeWork::Snapshot { name: name.unwrap_or_else(generated_name), keep: 0 }
        }
        VolumeJobRequest::DropSnapshot { name } => VolumeWork::DropSnapshot { name },
        VolumeJobRequest::BackUp { store } => {
            VolumeWork::BackUp { store, name: generated_name(), keep: 0 }
        }
        VolumeJobRequest::Revert { snapshot } => VolumeWork::Revert { snapshot },
        VolumeJobRequest::Restore { store, backup } => VolumeWork::Restore { store, backup },
        VolumeJobRequest::Verify { store, backup } => VolumeWork::Verify { store, backup },
        VolumeJobRequest::DropBackup { store, backup } => VolumeWork::DropBackup { store, backup },
        VolumeJobRequest::Move { datastore } => {
            VolumeWork::Move { to: lookup::datastore(fleet, &datastore)?.id }
        }
    })
}

async fn cancel(call: Call) -> Result<HttpResponse, Problem> {
    let write = WriteRequest::read(&call);
    let reading = reading(&call).await?;
    let volume = lookup::volume(&call.caller, &reading.fleet, call.path("volume"))?;
    let (id, owner) = (volume.id, volume.endpoint());
    let is_cancellable =
        |job: &&VolumeJob| job.state.is_in_progress() && !write.has_done(&reading.fleet, CANCEL);
    if let Some(job) = volume.job.as_ref().filter(is_cancellable) {
        let clears = matches!(job.work, VolumeWork::Clear { .. });
        if clears || matches!(job.work, VolumeWork::Move { .. }) {
            // Cancelling a move needs the same access as starting one, or a tenant could block a
            // datastore drain.
            call.caller.may(RequiredAccess::Cell(Access::Operator))?;
        }
        // Submit the cancellation of a move's cleanup job as `SYSTEM`. The fleet rejects that
        // cancellation from a tenant's endpoint, on the assumption that it was meant for the move,
        // which has since finished.
        let by = if clears { EndpointId::SYSTEM } else { owner };
        let report = Box::new(JobReport { state: JobState::Cancelled, snapshots: None });
        let cancel_job = CommandBody::TellVolumeJob { id, since: job.since, report };
        write.submit(&call.api, by, CANCEL, cancel_job).await?;
    } else if reading.fleet.is_unrestored(volume) && !write.has_done(&reading.fleet, CANCEL) {
        let give_up = berth_model::volume_data::DataCommand::GiveUpRestore(id);
        write.submit(&call.api, owner, CANCEL, give_up.into()).await?;
    }
    volume_response(&call, id)
}

fn volume_response(call: &Call, id: VolumeId) -> Result<HttpResponse, Problem> {
    let fleet = newest(&call.api);
    let volume = fleet.volume(id).ok_or_else(|| gone("volume"))?;
    let etag = revision(&fleet, fleet.index());
    Ok(write_response(StatusCode::OK, &etag.0, &show::volume(&fleet, volume)))
}

async fn backups(call: Call) -> Result<HttpResponse, Problem> {
    let reading = reading(&call).await?;
    let fleet = &reading.fleet;
    let endpoint = lookup::asked_owner(&call, fleet)?;
    let unnamed = || Problem::new(ProblemKind::Contradiction, "store: specify a backup store");
    let store = call.text("store").ok_or_else(unnamed)?.to_owned();
    let conflict = |reason: String| Problem::new(ProblemKind::Conflict, reason);
    let host = hosts_with(fleet, &store).next().ok_or_else(|| conflict(no_store(&store)))?;
    let request = StreamRequest::Backups { store, endpoint };
    let found: Result<Vec<String>, _> = ask(&call.api, host, request).await;
    let found = found.map_err(|error| conflict(error.to_string()))?;
    let list = ListView {
        cell: show::cell_name(fleet),
        revision: revision(fleet, fleet.index()),
        items: found.into_iter().map(|backup| BackupView { backup }).collect(),
        next: None,
    };
    Ok(HttpResponse::Ok().json(&list))
}

/// Checks that some host can run the job. The error is the reason why no host can.
pub(super) fn check_feasible(
    fleet: &Fleet,
    volume: &Volume,
    work: &VolumeWork,
) -> Result<(), String> {
    match work {
        VolumeWork::Move { to } => match fleet.datastore(*to) {
            Some(to) => movable(fleet, volume, to),
            None => Ok(()),
        },
        VolumeWork::BackUp { store, .. } | VolumeWork::Restore { store, .. } => {
            storable(fleet, volume, store)
        }
        VolumeWork::DropBackup { store, .. } => reachable(fleet, volume, store),
        VolumeWork::Verify { store, .. } => match hosts_with(fleet, store).next() {
            Some(_) => Ok(()),
            None => Err(no_store(store)),
        },
        VolumeWork::Snapshot { .. }
        | VolumeWork::DropSnapshot { .. }
        | VolumeWork::Revert { .. }
        | VolumeWork::BringBack { .. }
        | VolumeWork::Clear { .. } => Ok(()),
    }
}

/// Checks that the volume can move to datastore `to`. Some host must reach both datastores, or the
/// leader must be able to relay the disk. If a container VM is writing to the volume, its host must reach `to`. After the
/// move, each container VM that mounts the volume must still have a host that reaches all of the
/// VM's disks.
pub fn movable(fleet: &Fleet, volume: &Volume, to: &Datastore) -> Result<(), String> {
    // An NFS volume has no datastore. Pass it here, because the fleet rejects its move when
    // applying the command.
    let Some(from) = volume.datastore().and_then(|id| fleet.datastore(id)) else { return Ok(()) };
    let relays = |it: &Datastore| fleet.copying_hosts(it.id).next().is_some();
    let can_relay = fleet.feature_level() >= berth_model::FeatureLevel::HOST_GROUPS
        && relays(from)
        && relays(to);
    if from.hosts.is_disjoint(&to.hosts) && !can_relay {
        return Err(format!(
            "no host reaches both {} and {}; back up volume {} and restore it there",
            from.name, to.name, volume.name
        ));
    }
    if let Some((vm, host)) = writer(fleet, volume)
        && !to.hosts.contains(&host.id)
    {
        return Err(format!(
            "host {}, where container {} uses the volume, cannot reach {}; stop the container, or \
             choose another datastore",
            host.facts.name, vm.name, to.name
        ));
    }
    for vm in fleet.direct_users(volume.id) {
        let mut hosts = (*to.hosts).clone();
        for (disk, at) in other_disks(fleet, vm, volume.id) {
            hosts.retain(|host| at.hosts.contains(host));
            if hosts.is_empty() {
                return Err(format!(
                    "container {} also needs {disk} on {}, and no host reaches both that datastore \
                     and {}; move the container with `berth migrate --datastore`",
                    vm.name, at.name, to.name
                ));
            }
        }
    }
    Ok(())
}

/// Returns the name and datastore of each disk of `vm` other than `volume`.
fn other_disks<'a>(
    fleet: &'a Fleet,
    vm: &ContainerVm,
    volume: VolumeId,
) -> Vec<(&'a str, &'a Datastore)> {
    let delta_disk = vm.datastore.map(|at| ("its own disk", at));
    let others = vm.spec.mounted().into_keys().filter(|id| *id != volume);
    let others = others.filter_map(|id| {
        let other = fleet.volume(id)?;
        Some((other.name.as_str(), other.datastore()?))
    });
    let disks = delta_disk.into_iter().chain(others);
    disks.filter_map(|(disk, at)| Some((disk, fleet.datastore(at)?))).collect()
}

fn storable(fleet: &Fleet, volume: &Volume, store: &str) -> Result<(), String> {
    if let Some((vm, host)) = writer(fleet, volume)
        && !host.facts.has_backup_store(store)
    {
        return Err(format!(
            "host {}, where container {} uses the volume, has no backup store {store}; add it to \
             the node configuration",
            host.facts.name, vm.name
        ));
    }
    reachable(fleet, volume, store)
}

/// Checks that some connected host has both the backup store and the volume's datastore.
fn reachable(fleet: &Fleet, volume: &Volume, store: &str) -> Result<(), String> {
    hosts_with(fleet, store).next().ok_or_else(|| no_store(store))?;
    restore::check_reachable(fleet, volume.datastore(), store).map_err(|error| error.message)
}

/// Returns the container VM that has the volume mounted writable, and its host.
fn writer<'a>(fleet: &'a Fleet, volume: &Volume) -> Option<(&'a ContainerVm, &'a Host)> {
    fleet.direct_users(volume.id).find_map(|vm| {
        let (host, _) = vm.state.charged()?;
        let writes = vm.spec.mounted().get(&volume.id) == Some(&true);
        fleet.host(host).filter(|_| writes).map(|host| (vm, host))
    })
}

fn hosts_with<'a>(fleet: &'a Fleet, store: &str) -> impl Iterator<Item = &'a Host> {
    fleet.hosts().filter(move |host| is_connected(host) && host.facts.has_backup_store(store))
}

fn no_store(store: &str) -> String {
    format!("no connected host has a backup store {store}; add it to the node configuration")
}
