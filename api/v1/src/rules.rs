//! Placement rule operations: create, get with violations, list, replace and remove.

use super::api::newest;
use super::call::Call;
use super::errors::{Problem, ProblemKind, gone};
use super::operation::{
    Body, Content, HttpMethod, Link, Operation, ResponseSpec, handler, schema_of,
};
use super::page::Page;
use super::parameter::{CHANGE, LIST, Parameter, ParameterType, READ, WRITE, fields, named};
use super::request::{
    WriteRequest, condition, read_response, reading, with_location, write_response,
};
use super::revision::revision;
use super::settings::bodies::{Put, RuleBody};
use super::settings::plan::check_unconditional;
use super::{lookup, show};
use actix_web::HttpResponse;
use actix_web::http::StatusCode;
use berth_api_operations::access::RequiredAccess;
use berth_model::command::{CommandBody, NewRule};
use berth_model::event::Subject;
use berth_model::view::{ListView, RulePut, RuleRequest, RuleView};
use berth_model::{Access, DatastoreId, EndpointId, Rule, RuleId};
use berth_scheduler::Fleet;
use std::collections::BTreeMap;
use std::sync::Arc;

const PATTERN: &str = "^([A-Za-z0-9][A-Za-z0-9_.-]*/)?[A-Za-z0-9][A-Za-z0-9_.-]*$";
const SUMMARY: &str = "Id, name, or `endpoint/name` where the name is not unique.";

const NAME: Parameter = Parameter::path("rule", PATTERN, SUMMARY, "apart");
const SPARE: Parameter = Parameter::path("rule", PATTERN, SUMMARY, "spare");

pub type PutBody = Put<RuleBody, RuleView>;

const ONE: ResponseSpec = ResponseSpec {
    status: 200,
    summary: "The rule.",
    content: &[Content::Json(schema_of::<RuleView>)],
    etag: true,
};

/// A tenant cannot create a rule once its endpoint has this many rules.
const TENANT_RULES_MAX: usize = 256;
/// Label that marks a placement rule as editable by its tenant. A tenant cannot edit a rule without
/// this label, because an operator may have set that rule to restrict the tenant.
const TENANT_MANAGED: &str = "berth.tenant-managed";
const KINDS: &[&str] =
    &["together", "apart", "at-most", "spread", "near", "away", "hosts", "datastores"];

pub const OPERATIONS: &[Operation] = &[
    Operation {
        verb: HttpMethod::Get,
        path: "/v1/rules",
        id: "listRules",
        needs: RequiredAccess::Endpoint(Access::Viewer),
        tag: "rules",
        summary: "List rules.",
        parameters: &[
            LIST,
            &[
                named("endpoint", "Filter by endpoint.", "default"),
                Parameter::query("kind", ParameterType::Word(KINDS), "Filter by rule kind."),
                Parameter::query(
                    "status",
                    ParameterType::Truth,
                    "Include each rule's subject count and violations.",
                ),
                fields(schema_of::<RuleView>),
            ],
        ],
        body: None,
        answers: &[ResponseSpec {
            status: 200,
            summary: "A page of rules.",
            content: &[Content::Json(schema_of::<ListView<RuleView>>)],
            etag: true,
        }],
        problems: &[ProblemKind::NotFound],
        links: &[],
        handler: handler!(list),
    },
    Operation {
        verb: HttpMethod::Post,
        path: "/v1/rules",
        id: "createRule",
        needs: RequiredAccess::Endpoint(Access::Operator),
        tag: "rules",
        summary: "Create a rule. Existing placements that violate it are reported.",
        parameters: &[WRITE],
        body: Some(Body {
            schema: schema_of::<RuleRequest>,
            required: true,
            example: r#"{"name": "web-apart", "rule": {"kind": "apart", "scope": "host"},
                         "select": [{"op": "in", "label": "app", "values": ["web"]}]}"#,
        }),
        answers: &[ResponseSpec { status: 201, summary: "The new rule.", ..ONE }],
        problems: &[
            ProblemKind::NotFound,
            ProblemKind::NameTaken,
            ProblemKind::Conflict,
            ProblemKind::Contradiction,
            ProblemKind::LowSpace,
        ],
        links: &[
            Link { status: 201, to: "getRule", parameter: "rule", from: "$response.body#/id" },
            Link { status: 201, to: "putRule", parameter: "rule", from: "$response.body#/id" },
            Link { status: 201, to: "deleteRule", parameter: "rule", from: "$response.body#/id" },
        ],
        handler: handler!(create),
    },
    Operation {
        verb: HttpMethod::Get,
        path: "/v1/rules/{rule}",
        id: "getRule",
        needs: RequiredAccess::Endpoint(Access::Viewer),
        tag: "rules",
        summary: "Get a rule with its subject count and violations.",
        parameters: &[&[NAME, fields(schema_of::<RuleView>)], READ],
        body: None,
        answers: &[ONE],
        problems: &[ProblemKind::Ambiguous],
        links: &[],
        handler: handler!(get),
    },
    Operation {
        verb: HttpMethod::Put,
        path: "/v1/rules/{rule}",
        id: "putRule",
        needs: RequiredAccess::Endpoint(Access::Operator),
        tag: "rules",
        summary: "Create a rule, or replace its selector and constraint.",
        parameters: &[&[NAME], CHANGE],
        body: Some(Body {
            schema: schema_of::<PutBody>,
            required: true,
            example: r#"{"rule": {"kind": "at-most", "scope": "host", "count": 2},
                         "select": [{"op": "exists", "label": "app"}], "weight": 10}"#,
        }),
        answers: &[ONE, ResponseSpec { status: 201, summary: "The new rule.", ..ONE }],
        problems: &[
            ProblemKind::Ambiguous,
            ProblemKind::NameTaken,
            ProblemKind::Conflict,
            ProblemKind::Contradiction,
            ProblemKind::LowSpace,
        ],
        links: &[],
        handler: handler!(put),
    },
    Operation {
        verb: HttpMethod::Delete,
        path: "/v1/rules/{rule}",
        id: "deleteRule",
        needs: RequiredAccess::Endpoint(Access::Operator),
        tag: "rules",
        summary: "Remove a rule.",
        parameters: &[&[SPARE], CHANGE],
        body: None,
        answers: &[ResponseSpec {
            status: 204,
            summary: "The object was \
            removed.",
            content: &[],
            etag: false,
        }],
        problems: &[ProblemKind::Ambiguous],
        links: &[],
        handler: handler!(delete),
    },
];

async fn list(call: Call) -> Result<HttpResponse, Problem> {
    let reading = reading(&call).await?;
    let fleet = &reading.fleet;
    let owner = lookup::owner_filter(&call, fleet)?;
    let kind = call.text("kind");
    let matches = |rule: &&Arc<Rule>| {
        owner.is_none_or(|owner| owner == rule.meta.endpoint)
            && kind.is_none_or(|kind| kind == rule.spec.kind.name())
    };
    let with_status = call.flag("status");
    let list = Page::read(&call, fleet)?.of(
        fleet,
        fleet.rules().filter(matches),
        |rule| rule.id.to_string(),
        |rule| &rule.meta.labels,
        |rule| show::rule(fleet, rule, with_status),
    );
    Ok(read_response(&call, &reading, &list.revision.0, &list))
}

async fn get(call: Call) -> Result<HttpResponse, Problem> {
    let reading = reading(&call).await?;
    let fleet = &reading.fleet;
    let rule = lookup::rule(&call.caller, fleet, call.path("rule"))?;
    // Use the whole fleet's revision as the ETag, because the response includes the rule's
    // violations, which change whenever VMs are placed.
    let etag = revision(fleet, fleet.index());
    Ok(read_response(&call, &reading, &etag.0, &show::rule(fleet, rule, true)))
}

fn check_manager(call: &Call, rule: &Rule) -> Result<(), Problem> {
    if call.caller.endpoint.is_none()
        || rule.meta.labels.get(TENANT_MANAGED).is_some_and(|it| it == "true")
    {
        return Ok(());
    }
    let detail = format!("an operator of the cell set rule {}; ask one to change it", rule.name);
    Err(Problem::new(ProblemKind::Forbidden, detail))
}

fn datastore(fleet: &Fleet, owner: EndpointId, name: &str) -> Result<DatastoreId, Problem> {
    lookup::own_datastore(fleet, owner, name).map(|datastore| datastore.id)
}

async fn create(call: Call) -> Result<HttpResponse, Problem> {
    let body: RuleRequest = call.body()?;
    let fleet = reading(&call).await?.fleet;
    create_rule(&call, &fleet, body).await
}

async fn create_rule(
    call: &Call,
    fleet: &Fleet,
    body: RuleRequest,
) -> Result<HttpResponse, Problem> {
    let write = WriteRequest::read(call);
    let owner = lookup::owner_for(&call.caller, fleet, body.endpoint.as_deref())?;
    if call.caller.endpoint.is_some() && fleet.rules_of(owner).count() >= TENANT_RULES_MAX {
        let detail =
            format!("an endpoint can have at most {TENANT_RULES_MAX} rules; remove unused rules");
        return Err(Problem::new(ProblemKind::Conflict, detail));
    }
    let RuleRequest { name, mut labels, select, each, weight, rule, endpoint: _ } = body;
    let spec = show::rule_spec(select, each, weight, rule, |name| datastore(fleet, owner, name))?;
    if call.caller.endpoint.is_some() {
        labels.insert(TENANT_MANAGED.to_owned(), "true".to_owned());
    }
    let id = RuleId::from_bytes(write.derive_short("rule id"));
    let create = CommandBody::CreateRule(Box::new(NewRule { id, name, spec, labels }));
    write.submit(&call.api, owner, "create rule", create).await?;
    let rule_response = rule_response(call, id, StatusCode::CREATED)?;
    Ok(with_location(rule_response, &format!("/v1/rules/{id}")))
}

fn rule_response(call: &Call, id: RuleId, status: StatusCode) -> Result<HttpResponse, Problem> {
    let fleet = newest(&call.api);
    let rule = fleet.rule(id).ok_or_else(|| gone("rule"))?;
    let etag = revision(&fleet, rule.meta.modified);
    Ok(write_response(status, &etag.0, &show::rule(&fleet, rule, true)))
}

async fn put(call: Call) -> Result<HttpResponse, Problem> {
    let write = WriteRequest::read(&call);
    let RuleBody { definition, endpoint, labels } = call.body::<PutBody>()?.body;
    let RulePut { select, each, weight, rule: kind } = definition;
    let reading = reading(&call).await?;
    let (fleet, path) = (&reading.fleet, call.path("rule"));
    let is_id = path.parse::<RuleId>().is_ok();
    let (endpoint, name) = match path.split_once('/') {
        Some((endpoint, name)) => (Some(endpoint.to_owned()), name),
        None => (endpoint.filter(|_| !is_id), path),
    };
    let full_name = endpoint.as_ref().map(|endpoint| format!("{endpoint}/{name}"));
    let rule = match lookup::rule(&call.caller, fleet, full_name.as_deref().unwrap_or(path)) {
        Err(problem) if problem.kind == ProblemKind::NotFound && !is_id => {
            check_unconditional(&call)?;
            let (name, labels) = (name.to_owned(), labels.unwrap_or_default());
            let body = RuleRequest { name, endpoint, labels, select, each, weight, rule: kind };
            return create_rule(&call, fleet, body).await;
        }
        found => found?,
    };
    check_manager(&call, rule)?;
    if let Some(labels) = labels {
        check_labels(rule, labels)?;
    }
    let (id, owner) = (rule.id, rule.meta.endpoint);
    let condition = condition(&call, fleet, Subject::Rule(id), rule.meta.modified)?;
    let named = |name: &str| {
        lookup::datastore_of_rule(rule, name).map_or_else(|| datastore(fleet, owner, name), Ok)
    };
    let spec = show::rule_spec(select, each, weight, kind, named)?;
    let replace = CommandBody::ReplaceRule { id, spec };
    write.submit_if(&call.api, owner, "replace rule", condition, replace).await?;
    rule_response(&call, id, StatusCode::OK)
}

/// Refuses labels that differ from the rule's, apart from [`TENANT_MANAGED`] if it is omitted.
fn check_labels(rule: &Rule, mut labels: BTreeMap<String, String>) -> Result<(), Problem> {
    if let Some(value) = rule.meta.labels.get(TENANT_MANAGED) {
        labels.entry(TENANT_MANAGED.to_owned()).or_insert_with(|| value.clone());
    }
    if labels == rule.meta.labels {
        return Ok(());
    }
    let detail = "a rule's labels cannot change; delete the rule and create it again";
    Err(Problem::contradiction("labels", detail))
}

async fn delete(call: Call) -> Result<HttpResponse, Problem> {
    let write = WriteRequest::read(&call);
    let reading = reading(&call).await?;
    let found = lookup::rule(&call.caller, &reading.fleet, call.path("rule"));
    let Some(rule) = write.unless_already_removed(&reading.fleet, "remove rule", found)? else {
        return Ok(HttpResponse::NoContent().finish());
    };
    check_manager(&call, rule)?;
    let (id, owner) = (rule.id, rule.meta.endpoint);
    let condition = condition(&call, &reading.fleet, Subject::Rule(id), rule.meta.modified)?;
    let remove = CommandBody::RemoveRule { id };
    write.submit_if(&call.api, owner, "remove rule", condition, remove).await?;
    Ok(HttpResponse::NoContent().finish())
}
