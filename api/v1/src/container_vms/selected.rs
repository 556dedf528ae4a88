//! The container VM in a request's path, prepared for an operation.

use crate::api::{Api, newest};
use crate::call::Call;
use crate::errors::{Problem, ProblemKind};
use crate::request::{WriteRequest, condition, reading, write_response};
use crate::revision::revision;
use crate::{lookup, show};
use actix_web::HttpResponse;
use actix_web::http::StatusCode;
use berth_api_operations::{Context, Target, View};
use berth_model::command::{CommandBody, Condition};
use berth_model::event::Subject;
use berth_model::{ContainerId, ContainerVm};

pub struct Selected {
    pub write: WriteRequest,
    pub context: Context,
    pub view: View,
    pub id: ContainerId,
    /// The request's `If-Match`.
    pub condition: Option<Condition>,
}

impl Selected {
    /// Finds any container VM that the caller can see, including a system VM.
    pub async fn any(call: &Call) -> Result<Selected, Problem> {
        let fleet = &reading(call).await?.fleet;
        let vm = lookup::container_vm(&call.caller, fleet, call.path("container"))?;
        let write = WriteRequest::read(call);
        let (context, view) = write.scope(call, fleet, vm.endpoint());
        let condition = condition(call, fleet, Subject::ContainerVm(vm.id), vm.meta.modified)?;
        Ok(Selected { write, context, view, id: vm.id, condition })
    }

    /// Finds a client's container VM. File servers and builders are refused: they run with rights
    /// that the endpoint may not have.
    pub async fn own(call: &Call) -> Result<Selected, Problem> {
        let selected = Self::any(call).await?;
        if selected.view.shows(selected.vm()) {
            return Ok(selected);
        }
        let detail = format!("{} is a system VM, which berth manages itself", selected.vm().name);
        Err(Problem::new(ProblemKind::Conflict, detail))
    }

    /// Commits one step of the request under its condition, and returns the Raft log index.
    pub async fn submit(&self, api: &Api, step: &str, body: CommandBody) -> Result<u64, Problem> {
        let accepted = self.write.submit_if(api, self.view.endpoint, step, self.condition, body);
        Ok(accepted.await?.revision.index)
    }

    pub fn vm(&self) -> &ContainerVm {
        self.view.fleet.container(self.id).expect("it was found in this fleet")
    }

    pub fn target(&self) -> Target<'_> {
        Target { view: &self.view, vm: self.vm(), name: &self.vm().name }
    }
}

pub fn respond(api: &Api, id: ContainerId, status: StatusCode) -> Result<HttpResponse, Problem> {
    let fleet = newest(api);
    let vm = fleet.container(id).ok_or_else(|| crate::errors::gone("container VM"))?;
    let etag = revision(&fleet, vm.meta.modified);
    Ok(write_response(status, &etag.0, &show::container_vm_in_full(&fleet, vm)))
}
