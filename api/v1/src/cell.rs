//! The `/v1/cell` operation: status of the cell and of the responding replica.

use super::call::Call;
use super::errors::Problem;
use super::operation::{Content, HttpMethod, Operation, ResponseSpec, handler, schema_of};
use super::parameter::{CONSISTENCY, fields};
use super::request::{read_response, reading};
use super::revision::revision;
use actix_web::HttpResponse;
use berth_api_operations::access::RequiredAccess;
use berth_model::view::{CellView, ReplicaView, RollCallView};
use berth_model::{Access, EndpointId};
use berth_scheduler::Fleet;

pub const OPERATIONS: &[Operation] = &[Operation {
    verb: HttpMethod::Get,
    path: "/v1/cell",
    id: "getCell",
    needs: RequiredAccess::Cell(Access::Viewer),
    tag: "cell",
    summary: "Get the cell and the status of the responding replica.",
    parameters: &[&[CONSISTENCY, fields(schema_of::<CellView>)]],
    body: None,
    answers: &[ResponseSpec {
        status: 200,
        summary: "The cell.",
        content: &[Content::Json(schema_of::<CellView>)],
        etag: true,
    }],
    problems: &[],
    links: &[],
    handler: handler!(get),
}];

async fn get(call: Call) -> Result<HttpResponse, Problem> {
    let reading = reading(&call).await?;
    let fleet = &reading.fleet;
    let scheduler = &call.api.scheduler;
    let status = scheduler.replica();

    let view = CellView {
        cell: scheduler.cell().to_string(),
        revision: revision(fleet, fleet.index()),
        incarnation: fleet.incarnation().0,
        replica: ReplicaView {
            id: status.id,
            role: format!("{:?}", status.role).to_lowercase(),
            term: status.term,
            leader: status.leader,
            commit: status.commit,
            applied: status.applied,
        },
        container_vms: super::show::container_vm_counts(fleet, EndpointId::SYSTEM),
        placements: (fleet.reservations().len() - fleet.migrations().len()) as u64,
        build: env!("CARGO_PKG_VERSION").to_owned(),
        feature_level: fleet.feature_level().0,
        roll_call: roll_call(fleet),
    };
    Ok(read_response(&call, &reading, &view.revision.0, &view))
}

fn roll_call(fleet: &Fleet) -> Option<RollCallView> {
    /// Maximum number of host names that the cell's status lists as not yet having reported their
    /// VMs after a restore or recovery.
    const NAMES_MAX: usize = 100;
    let call = fleet.roll_call()?;
    let host_name = |id| fleet.host(id).map_or_else(String::new, |host| host.facts.name.clone());
    Some(RollCallView {
        since_ms: call.since.0,
        awaited: call.awaited.len() as u64,
        hosts: call.awaited.iter().take(NAMES_MAX).map(|id| host_name(*id)).collect(),
    })
}
