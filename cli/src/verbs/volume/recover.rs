//! `berth datastore recover`: replaces a lost datastore with the newest backups of its volumes.
//!
//! Guarantees: it deletes no file on the lost datastore, and can be repeated.

use super::data;
use crate::verbs::connection::Connection;
use crate::verbs::rejection::with_host_reasons;
use anyhow::{Context, Result, ensure};
use berth_cli_base::{clock, pages, progress};
use berth_client::view::{
    DataJob, DataJobRequest, DataJobView, DataJobsView, DatastoreChange, DrainedVolumeView,
    EndpointPolicyPatch, RestoreOptions, SYSTEM_ENDPOINT, StateView, StopRequest,
    VolumeStoreRequest, VolumeView,
};
use berth_client::{Client, WriteOptions};
use berth_model::files::FILES_VOLUME;
use std::collections::BTreeSet;
use std::time::Duration;

const STOP_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Replace a lost datastore, and restore its volumes from their newest backups.
///
/// Points its volume stores to another datastore, removes the containers whose own disk was on it, and stops the users of its volumes.
/// Without --yes, only shows the plan.
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "Examples:\n  berth datastore recover ssd-1 --to ssd-2 --from vault --yes")]
pub struct Arguments {
    /// Name or ID of the lost datastore.
    datastore: String,
    /// Name or ID of the datastore that replaces it.
    #[arg(long, value_name = "DATASTORE")]
    to: String,
    /// Backup store that contains the backups.
    #[arg(long, value_name = "STORE")]
    from: String,
    /// Confirm that the datastore is lost, with all data that is newer than the backups.
    #[arg(long)]
    yes: bool,
    /// Accept backups that are damaged, or not from one instant.
    #[arg(long)]
    partial: bool,
    #[command(flatten)]
    connection: Connection,
}

pub async fn run(
    Arguments { datastore, to, from, yes, partial, connection }: Arguments,
) -> Result<()> {
    let client = connection.client()?;
    let (lost, to) = (client.datastore(&datastore).await?.name, client.datastore(&to).await?.name);
    let contents = client.datastore_drain(&lost).await?;
    let endpoints = pages::all(async |query| client.endpoints(&query).await).await?;
    let endpoints =
        Vec::from_iter(endpoints.into_iter().map(|it| it.name).filter(|it| it != SYSTEM_ENDPOINT));
    let restore = async |endpoint: &str, dry_run| {
        let mut options = RestoreOptions::default();
        (options.datastore, options.dry_run, options.partial) =
            (Some(to.clone()), dry_run, partial);
        let request = DataJobRequest {
            data: format!("datastore:{lost}"),
            job: DataJob::Restore { store: from.clone(), options },
        };
        let started = with_host_reasons(
            client.start_data_jobs(endpoint, &request, &WriteOptions::NONE).await,
        );
        started.with_context(|| format!("cannot restore the volumes of endpoint {endpoint}"))
    };
    let restore_all = async |dry_run: bool| {
        let mut all = DataJobsView::default();
        for endpoint in &endpoints {
            let DataJobsView { mut jobs, warnings, .. } = match restore(endpoint, dry_run).await {
                Err(error) if !dry_run => {
                    let mut failed = DataJobView::default();
                    (failed.data, failed.error) = (endpoint.clone(), Some(format!("{error:#}")));
                    all.jobs.push(failed);
                    continue;
                }
                started => started?,
            };
            jobs.iter_mut().for_each(|it| it.data = format!("{endpoint}: {}", it.data));
            all.jobs.extend(jobs);
            all.warnings.extend(warnings.iter().map(|it| format!("{endpoint}: {it}")));
        }
        anyhow::Ok(all)
    };
    // The dry run also fails if the datastore is not lost.
    let plan = restore_all(true).await?;
    let mut unsaved = Vec::new();
    for endpoint in &endpoints {
        let files = format!("{endpoint}/{FILES_VOLUME}");
        let has_backup =
            plan.jobs.iter().any(|it| it.data == format!("{endpoint}: {FILES_VOLUME}"));
        let is_lost = !has_backup && contents.volumes.iter().any(|it| it.volume == files);
        if is_lost && has_only_pushed_files(&client, endpoint).await? {
            unsaved.push(endpoint);
        }
    }
    if !yes {
        contents
            .container_vms
            .iter()
            .for_each(|it| progress::line(&format!("would remove container {it}")));
        for name in users_of(&client, &contents.volumes).await {
            progress::line(&format!("would kill container {name}"));
        }
        for endpoint in &unsaved {
            progress::line(&format!(
                "would give up the pushed files of endpoint {endpoint}, which have no backup"
            ));
        }
        data::finish(&client, plan, false, connection.output).await?;
        anyhow::bail!(
            "nothing was changed; if {lost} is lost for good, repeat the command with --yes, after `berth host fence` for each host that was lost with it"
        );
    }
    client
        .patch_datastore(&lost, &DatastoreChange { maintenance: true }, &WriteOptions::NONE)
        .await?;
    for endpoint in &endpoints {
        redirect_stores(&client, endpoint, &lost, &to).await?;
    }
    for name in BTreeSet::from_iter(&contents.container_vms) {
        match client
            .delete_container_vm(name, &WriteOptions { force: true, ..WriteOptions::NONE })
            .await
        {
            Ok(()) => progress::line(&format!("removed container {name}")),
            Err(error) if error.problem().is_some_and(|it| it.status == 404) => {}
            Err(error) => {
                progress::line(&format!("warning: container {name} was not removed: {error}"))
            }
        }
    }
    stop_holders(&client, &contents.volumes).await?;
    for endpoint in unsaved {
        let volume = format!("{endpoint}/{FILES_VOLUME}");
        progress::line(&match client.forget_volume(&volume, &WriteOptions::NONE).await {
            Ok(()) => format!(
                "warning: the pushed files of endpoint {endpoint} have no backup, and are lost; `berth compose up` pushes your local ones"
            ),
            Err(error) => format!(
                "warning: the pushed files of endpoint {endpoint} cannot be replaced: {error}"
            ),
        });
    }
    contents
        .images
        .iter()
        .for_each(|it| progress::line(&format!("warning: pull, build or load image {it} again")));
    data::finish(&client, restore_all(false).await?, true, connection.output).await?;
    let left = Vec::from_iter(
        client.datastore_drain(&lost).await?.volumes.into_iter().map(|it| it.volume),
    );
    ensure!(
        left.is_empty(),
        "these volumes have no backup in {from}; use another store, or `berth volume forget`: {}",
        left.join(", ")
    );
    Ok(())
}

/// Stops the containers that still mount the volumes. A run on a dead host cannot fail over without
/// them, so it ends only once it has a stop order.
async fn stop_holders(client: &Client, volumes: &[DrainedVolumeView]) -> Result<()> {
    let kill = StopRequest { signal: None, grace_seconds: Some(0) };
    for name in users_of(client, volumes).await {
        progress::line(&match client.stop_container_vm(&name, &kill, &WriteOptions::NONE).await {
            Ok(_) => format!("stopped container {name}; start it again after the recovery"),
            Err(error) => format!("warning: container {name} was not stopped: {error}"),
        });
    }
    let deadline = clock::now() + STOP_TIMEOUT;
    for DrainedVolumeView { volume, .. } in volumes {
        while let Some(holder) = client.volume(volume).await.ok().and_then(|it| it.holder) {
            if clock::now() >= deadline {
                progress::line(&format!(
                    "warning: container {holder} has not stopped; if its host is powered off, run `berth host fence`, and repeat this command"
                ));
                break;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
    Ok(())
}

/// Returns the containers that mount one of the volumes and are not stopped.
async fn users_of(client: &Client, volumes: &[DrainedVolumeView]) -> BTreeSet<String> {
    let mut users = BTreeSet::new();
    for DrainedVolumeView { volume, .. } in volumes {
        let Ok(VolumeView { meta, users: own, .. }) = client.volume(volume).await else { continue };
        for name in own.iter().map(|it| format!("{}/{it}", meta.endpoint)) {
            use StateView::{Created, Exited, Removing};
            let state = client.container_vm(&name).await.map(|it| it.state);
            if state.is_ok_and(|it| !matches!(it, Created | Exited { .. } | Removing)) {
                users.insert(name);
            }
        }
    }
    users
}

/// Whether the volume of pushed files has no known writable mount, and no backup in any store.
async fn has_only_pushed_files(client: &Client, endpoint: &str) -> Result<bool> {
    let mut disks = client.coverage(endpoint).await?.items;
    disks.retain(|it| it.volume == FILES_VOLUME);
    Ok(disks.iter().all(|it| it.paths.is_empty() && it.backed_up_at_ms.is_none()))
}

async fn redirect_stores(client: &Client, endpoint: &str, lost: &str, to: &str) -> Result<()> {
    if client.endpoint(endpoint).await?.image_store.as_deref() == Some(lost) {
        let mut patch = EndpointPolicyPatch::default();
        patch.image_store = Some(Some(to.to_owned()));
        client.patch_endpoint_policy(endpoint, &patch, &WriteOptions::NONE).await?;
    }
    let stores = pages::all(async |query| client.volume_stores(endpoint, &query).await).await?;
    for store in stores.into_iter().filter(|it| it.datastore.as_deref() == Some(lost)) {
        let request = VolumeStoreRequest {
            datastore: Some(to.to_owned()),
            folder: store.folder,
            capacity_bytes: Some(store.capacity_bytes),
            quota_bytes: store.quota_bytes,
            ..VolumeStoreRequest::default()
        };
        client.set_volume_store(endpoint, &store.label, &request, &WriteOptions::NONE).await?;
        progress::line(&format!(
            "volume store {} of endpoint {endpoint} is now on {to}",
            store.label
        ));
    }
    Ok(())
}
