//! Declarative settings: exports a cell's settings, and makes a cell match a list of objects.
//!
//! | file | contents |
//! |---|---|
//! | `bodies` | request bodies, composed from the bodies of the single resources |
//! | `export` | the settings of a fleet, and the difference between two fleets |
//! | `plan` | commands that are checked on a copy of the fleet before any is submitted |
//! | `objects` | the commands for one object |
//! | `apply` | the order of the commands for a whole input, and pruning |
//! | `sets` | the objects that an input may prune |
//! | `sign_in` | the identity provider |
//! | `waiting` | the objects that need hosts which have not joined |
//! | `services` | the changes to services, which follow the commands |

mod apply;
pub mod bodies;
mod export;
pub mod objects;
pub mod plan;
mod services;
mod sets;
mod sign_in;
mod waiting;

use super::api::in_background;
use super::call::Call;
use super::errors::{Problem, ProblemKind};
use super::operation::{Body, Content, HttpMethod, Operation, ResponseSpec, handler, schema_of};
use super::parameter::{Parameter, ParameterType, READ, named};
use super::request::{WriteRequest, read_response, reading};
use super::revision::revision;
use actix_web::HttpResponse;
use berth_api_operations::access::RequiredAccess;
use berth_model::Access;
use berth_model::view::ApplyView;
use bodies::Settings;
use std::sync::Arc;

pub const OPERATIONS: &[Operation] = &[
    Operation {
        verb: HttpMethod::Get,
        path: "/v1/settings",
        id: "exportSettings",
        needs: RequiredAccess::Cell(Access::Viewer),
        tag: "settings",
        summary: "Export the cell's settings. They contain no secrets.",
        parameters: &[READ],
        body: None,
        answers: &[ResponseSpec {
            status: 200,
            summary: "The settings, as a body for `POST /v1/settings/apply`.",
            content: &[Content::Json(schema_of::<Settings>)],
            etag: true,
        }],
        problems: &[],
        links: &[],
        handler: handler!(get),
    },
    Operation {
        verb: HttpMethod::Post,
        path: "/v1/settings/apply",
        id: "applySettings",
        needs: RequiredAccess::Cell(Access::Admin),
        tag: "settings",
        summary: "Create or replace the listed objects. All are checked before any is changed.",
        parameters: &[&[
            Parameter::query("dry_run", ParameterType::Truth, "Only report the changes."),
            Parameter::query(
                "prune",
                ParameterType::Truth,
                "Remove the set's objects that an apply created and that are not listed.",
            ),
            named("set", "Name of the set to which the listed objects belong.", "research"),
        ]],
        body: Some(Body {
            schema: schema_of::<Settings>,
            required: true,
            example: r#"{"endpoints": [{"name": "research", "quota": {"container_vms": 20}}]}"#,
        }),
        answers: &[ResponseSpec {
            status: 200,
            summary: "The changes.",
            content: &[Content::Json(schema_of::<Applied>)],
            etag: false,
        }],
        problems: &[
            ProblemKind::NotFound,
            ProblemKind::NameTaken,
            ProblemKind::Conflict,
            ProblemKind::Contradiction,
            ProblemKind::InUse,
            ProblemKind::ConditionFailed,
            ProblemKind::NotSupported,
            ProblemKind::Unconfirmed,
            ProblemKind::RollCall,
            ProblemKind::LowSpace,
        ],
        links: &[],
        handler: handler!(post),
    },
];

async fn get(call: Call) -> Result<HttpResponse, Problem> {
    let reading = reading(&call).await?;
    let (fleet, permit) = (reading.fleet.clone(), call.api.query_permit().await?);
    let settings = in_background(move || {
        let _permit = permit;
        export::objects(&fleet).map(export::document)
    })
    .await??;
    let etag = revision(&reading.fleet, reading.fleet.index());
    Ok(read_response(&call, &reading, &etag.0, &settings))
}

/// The changes that `POST /v1/settings/apply` made, or would make in a dry run.
#[derive(serde::Serialize, schemars::JsonSchema)]
#[schemars(rename = "ApplyView")]
struct Applied {
    #[serde(flatten)]
    view: ApplyView,
    /// The clusters that stay disarmed, although the input has `armed: true`.
    still_disarmed: Vec<String>,
}

async fn post(call: Call) -> Result<HttpResponse, Problem> {
    let write = WriteRequest::read(&call);
    let mut settings: Settings = call.body()?;
    let (dry_run, prune) = (call.flag("dry_run"), call.flag("prune"));
    let scope = sets::Scope { set: call.text("set").map(str::to_owned), prune };
    let permit = call.api.query_permit().await?;
    let fleet = reading(&call).await?.fleet;
    let is_disarmed = |name: &String| {
        fleet.cluster_named(name).is_some_and(|it| !fleet.availability_policy(it.id).armed)
    };
    let armed = settings
        .clusters
        .iter()
        .filter(|it| it.body.availability.as_ref().is_some_and(|it| it.armed == Some(true)));
    let still_disarmed = armed.map(|it| it.name.clone()).filter(is_disarmed).collect();
    let (plan, mut report, listed, scope) = in_background(move || {
        let _permit = permit;
        let planned = apply::plan(&fleet, &write, &mut settings, &scope);
        planned.map(|(plan, report)| (plan, report, settings.services, scope))
    })
    .await??;
    let changed =
        services::plan(&call, Arc::new(plan.fleet.clone()), listed, &scope, &mut report).await?;
    let planned = plan.fleet.clone();
    if !dry_run {
        plan.submit(&call.api, None).await?;
        services::submit(&call, changed, &scope, &mut report).await?;
    }
    let view = report.view(&planned, dry_run);
    Ok(HttpResponse::Ok().json(Applied { view, still_disarmed }))
}
