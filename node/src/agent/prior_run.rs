//! Checks whether a run that is to be started was started before.
//!
//! Guarantees:
//! - A run that left any file behind is never treated as new.
//! - A run whose files cannot be checked is not started.
//! - The container VM's directory exists afterwards, so readers can wait for output.

use super::Agent;
use crate::vm_settings::VmSettings;
use crate::{output, volumes};
use actix::{ActorFutureExt as _, AsyncContext as _, Context, WrapFuture as _};
use berth_model::{ContainerId, DatastoreId, Epoch, RunOrder};
use berth_node_datastore::Reached;
use std::io;
use std::path::Path;

/// Identifies the run to check.
pub struct RunQuery {
    pub container: ContainerId,
    pub epoch: Epoch,
    pub datastore: DatastoreId,
    pub order: RunOrder,
}

/// The state in which the run was found.
pub enum PriorRun {
    /// Nothing: it never was.
    Fresh(Box<VmSettings>),
    /// Something, or its end: it is not started again.
    Traces(Box<VmSettings>),
    /// It cannot be started here, and why.
    Impossible(String),
}

/// Looks off the actors' threads; `run_directory` is that of the host.
pub async fn check_prior_run(
    reached: &Reached,
    run_directory: &Path,
    wanted: RunQuery,
) -> PriorRun {
    let (epoch, name) = (wanted.epoch, reached.get(&wanted.datastore).map(|own| own.name.clone()));
    let settings = match settings_of(reached, run_directory, wanted) {
        Ok(settings) => Box::new(settings),
        Err(reason) => return PriorRun::Impossible(reason),
    };
    let directory = settings.directory.clone();
    match tokio::task::spawn_blocking(move || has_traces(&directory, epoch)).await {
        Ok(Ok(true)) => PriorRun::Traces(settings),
        Ok(Ok(false)) if settings.order.ran => PriorRun::Impossible(
            "the container VM was started, but the host has no record of that run".to_owned(),
        ),
        Ok(Ok(false)) => PriorRun::Fresh(settings),
        Ok(Err(error)) => PriorRun::Impossible(format!(
            "datastore `{}` failed: {error}",
            name.unwrap_or_default()
        )),
        Err(panic) => PriorRun::Impossible(panic.to_string()),
    }
}

/// Where all of it lies on this host, or why it cannot run here.
pub fn settings_of(
    reached: &Reached,
    run_directory: &Path,
    wanted: RunQuery,
) -> Result<VmSettings, String> {
    let RunQuery { container, epoch, datastore, order } = wanted;
    let reach =
        |id| reached.get(&id).ok_or_else(|| format!("this host cannot reach datastore {id}"));
    let run_directory = run_directory.join(format!("{container}/{}", epoch.0));
    let base = match order.spec.is_file_server() {
        true => run_directory.join(crate::vm_settings::EMPTY_BASE),
        false => reach(order.image_datastore)?.base(order.spec.image),
    };
    Ok(VmSettings {
        container,
        epoch,
        directory: reach(datastore)?.container(container),
        visits: None,
        base,
        run_directory,
        volumes: volumes::disks(reached, &order.spec)?,
        order,
    })
}

/// Its end, or output, which begins before its process does.
fn has_traces(directory: &Path, epoch: Epoch) -> io::Result<bool> {
    std::fs::create_dir_all(directory)?;
    // What is not there is no trace; what cannot be looked at is no proof of that.
    Ok(crate::output::exit_path(directory, epoch).try_exists()?
        || output::log_path(directory, epoch).try_exists()?)
}

impl Agent {
    pub(super) fn check_prior_run(&mut self, wanted: RunQuery, context: &mut Context<Self>) {
        let reached = self.around.datastores.borrow().clone();
        let run_directory = self.around.run_directory.clone();
        let (container, epoch) = (wanted.container, wanted.epoch);
        let visit = self.visits.get(&container).cloned();
        let looking = async move {
            if let Some(visit) = visit {
                visit.close().await;
            }
            check_prior_run(&reached, &run_directory, wanted).await
        };
        context.spawn(looking.into_actor(self).map(move |look, actor, context| {
            actor.prior_run_checked(container, epoch, look, context);
        }));
    }
}
