//! Tests of the planner of services, together with apply, placement and the mover.

mod admission;
mod directory;
mod driver;
mod failures;
mod frontends;
mod laws;
mod minimum;
mod rejections;
mod rollouts;
mod scaling;
mod spread;
mod unhealthy;

use crate::fleet::Fleet;
use crate::fleet::testing::services::*;
use crate::fleet::testing::*;
use berth_model::service::{
    RolloutState, ServiceCommand, ServiceSpec, TaskPhase, TaskPlacement, Template, UpdateOrder,
    UpdatePolicy,
};
use berth_model::{CommandBody, Rejection, Timestamp};
use driver::Driver;

/// A service whose tasks work.
fn web(replicas: u32) -> ServiceSpec {
    service_spec(replicas, template(1, ""))
}

fn start_first(spec: ServiceSpec) -> ServiceSpec {
    ServiceSpec { update: UpdatePolicy { order: UpdateOrder::StartFirst, ..spec.update }, ..spec }
}

fn placed(id: u64, placement: TaskPlacement) -> Template {
    Template { placement, ..template(id, "") }
}
