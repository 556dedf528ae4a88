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
    /// The run left no files, so it was never started.
    Fresh(Box<VmSettings>),
    /// The run left output or an exit record, so it must not be started again.
    Traces(Box<VmSettings>),
    /// The run cannot be started on this host, for the given reason.
    Impossible(String),
}

/// Checks for a prior run on a blocking thread. `run_directory` is the host's top-level run
/// directory.
pub async fn check_prior_run(reached: &Reached, run_directory: &Path, query: RunQuery) -> PriorRun {
    let (epoch, name) = (query.epoch, reached.get(&query.datastore).map(|own| own.name.clone()));
    let settings = match settings_of(reached, run_directory, query) {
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

/// Returns the run's VM settings with its paths resolved on this host, or the reason why it cannot
/// run here.
pub fn settings_of(
    reached: &Reached,
    run_directory: &Path,
    query: RunQuery,
) -> Result<VmSettings, String> {
    let RunQuery { container, epoch, datastore, order } = query;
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

/// Whether the run has an exit record or a log. The log is created before the process starts.
fn has_traces(directory: &Path, epoch: Epoch) -> io::Result<bool> {
    std::fs::create_dir_all(directory)?;
    // Propagate I/O errors: a file that cannot be checked is not proven absent.
    Ok(crate::output::exit_path(directory, epoch).try_exists()?
        || output::log_path(directory, epoch).try_exists()?)
}

impl Agent {
    pub(super) fn check_prior_run(&mut self, query: RunQuery, context: &mut Context<Self>) {
        let reached = self.services.datastores.borrow().clone();
        let run_directory = self.services.run_directory.clone();
        let (container, epoch) = (query.container, query.epoch);
        let inspection = self.inspections.get(&container).cloned();
        let check = async move {
            if let Some(inspection) = inspection {
                inspection.close().await;
            }
            check_prior_run(&reached, &run_directory, query).await
        };
        context.spawn(check.into_actor(self).map(move |prior_run, actor, context| {
            actor.prior_run_checked(container, epoch, prior_run, context);
        }));
    }
}
