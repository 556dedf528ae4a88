//! `docker container prune`: removes containers that are not running.

use crate::answer::{self, Answer};
use crate::call::Call;
use crate::disk_use;
use crate::error::DockerError;
use berth_api_operations::clock;
use berth_api_operations::event_publisher;
use berth_api_operations::translate::filter::Filters;
use berth_model::command::CommandBody;
use berth_model::{Bytes, ContainerVm, VmState};
use berth_scheduler::SubmitError;
use hyper::StatusCode;
use serde_json::json;

const FILTERS: &[&str] = &["label", "label!", "until"];

pub async fn prune(call: &Call) -> Result<Answer, DockerError> {
    let filters = Filters::parse(call.query.text("filters"), FILTERS)?;
    let until = filters.until(clock::now())?;
    let view = call.view().await?;
    let vms: Vec<&ContainerVm> = view
        .containers()
        .filter(|vm| is_down(vm))
        .filter(|vm| until.is_none_or(|until| vm.meta.created_at.0 * 1_000_000 < until))
        .filter(|vm| filters.pass_labels(&vm.spec.labels))
        .collect();
    let sizes = disk_use::sizes(call, &view, vms.iter().copied()).await;
    let (mut removed, mut reclaimed) = (Vec::new(), 0);
    for vm in vms {
        let remove = CommandBody::RemoveContainer { id: vm.id, force: false };
        match call.submit(view.endpoint, remove).await {
            Ok(_) => {
                removed.push(vm.id.to_string());
                reclaimed += sizes.get(&vm.id).map_or(0, |size| size.0);
            }
            // Skip this container: another request started or removed it during the prune.
            Err(SubmitError::Rejected(_)) => {}
            Err(error) => return Err(error.into()),
        }
    }
    let events = event_publisher::of_prune(Bytes(reclaimed));
    call.operations.event_publisher.publish_and_wait(&call.caller, view.endpoint, events).await;
    let body = json!({"ContainersDeleted": removed, "SpaceReclaimed": reclaimed});
    Ok(answer::json(StatusCode::OK, &body))
}

fn is_down(vm: &ContainerVm) -> bool {
    match &vm.state {
        VmState::Created | VmState::Exited { .. } => !vm.is_restarting(),
        VmState::Pending { .. }
        | VmState::Waiting { .. }
        | VmState::Starting { .. }
        | VmState::Running { .. }
        | VmState::Removing { .. } => false,
    }
}
