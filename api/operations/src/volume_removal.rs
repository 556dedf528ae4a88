//! Removes a volume on request. The volume of pushed files needs checks beyond those of the fleet.

use crate::containers::files;
use crate::volumes::owners::VolumeOwners;
use crate::{Context, OperationError, View};
use berth_model::command::CommandBody;

use berth_model::{Rejection, Volume};
use berth_scheduler::SubmitError;

/// The step of a request that removes a volume; see [`Context::submit_step`].
pub const REMOVE_STEP: &str = "remove volume";

/// Removes a volume with its data, unless it is in use. Returns false if it is already gone.
pub async fn delete(
    context: &Context,
    view: &View,
    volume: &Volume,
) -> Result<bool, OperationError> {
    if let Some(owner) = VolumeOwners::of(&view.fleet, volume.endpoint()).blocker(volume) {
        let (name, by) = (&volume.name, owner.to_string());
        let message = format!("remove {name}: volume is in use {by}");
        let rejection = Rejection::InUse { what: format!("volume {name}"), by };
        return Err(OperationError { message, ..SubmitError::Rejected(rejection).into() });
    }
    if volume.holds_pushed_files() {
        files::check_empty(context, view, volume).await?;
    }
    let command = CommandBody::RemoveVolume { id: volume.id, keep: false };
    let removed = context.submit_step(view.endpoint, REMOVE_STEP, None, command).await;
    context.operations.controllers.removals.notify_one();
    match removed.map(drop) {
        Ok(()) => Ok(true),
        Err(SubmitError::Rejected(Rejection::NoSuchVolume(_))) => Ok(false),
        Err(in_use @ SubmitError::Rejected(Rejection::InUse { .. })) => {
            let fleet = context.newest();
            let users = fleet.volume_users(volume.id).map(|vm| vm.id.to_string());
            let users = users.collect::<Vec<_>>().join(", ");
            let name = &volume.name;
            let message = format!("remove {name}: volume is in use - [{users}]");
            Err(OperationError { message, ..in_use.into() })
        }
        Err(error) => Err(error.into()),
    }
}
