//! Secrets and configs. No response and no audit entry has the data of a secret.

use super::call::Call;
use super::container_vms::PATTERN;
use super::errors::{OPERATION_PROBLEMS, Problem, ProblemKind, gone};
use super::operation::{
    Body, Content, HttpMethod, Operation, REMOVED, ResponseSpec, handler, schema_of,
};
use super::page::Page;
use super::parameter::{BY_NAME, LIST, Parameter, READ, WRITE, fields, named};
use super::request::{WriteRequest, read_response, reading, with_location, write_response};
use super::revision::revision;
use super::{lookup, show};
use actix_web::HttpResponse;
use actix_web::http::StatusCode;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use berth_api_operations::access::RequiredAccess;
use berth_api_operations::secrets;
use berth_model::secret::{self, Secret, SecretKind};
use berth_model::view::{ListView, SecretRequest, SecretRotationView, SecretView};
use berth_model::{Access, EndpointId};
use berth_scheduler::Fleet;

const SUMMARY: &str = "Id, name, or `endpoint/name` where the name is not unique.";
const FIELDS: Parameter = fields(schema_of::<SecretView>);
const LIST_PARAMETERS: &[&[Parameter]] =
    &[LIST, BY_NAME, &[named("endpoint", "Filter by owning endpoint.", "shop"), FIELDS]];
const PAGE: ResponseSpec = ResponseSpec {
    status: 200,
    summary: "A page of objects, without their data.",
    content: &[Content::Json(schema_of::<ListView<SecretView>>)],
    etag: true,
};
const ONE: ResponseSpec = ResponseSpec {
    status: 200,
    summary: "The object.",
    content: &[Content::Json(schema_of::<SecretView>)],
    etag: true,
};
const CREATED: ResponseSpec = ResponseSpec { status: 201, ..ONE };
const NEW: Body = Body {
    schema: schema_of::<SecretRequest>,
    required: true,
    example: r#"{"name": "greeting", "endpoint": "shop", "data_base64": "aGVsbG8="}"#,
};

pub const OPERATIONS: &[Operation] = &[
    Operation {
        verb: HttpMethod::Get,
        path: "/v1/secrets",
        id: "listSecrets",
        needs: RequiredAccess::Endpoint(Access::Viewer),
        tag: "secrets",
        summary: "List secrets.",
        parameters: LIST_PARAMETERS,
        body: None,
        answers: &[PAGE],
        problems: &[ProblemKind::NotFound],
        links: &[],
        handler: |call| Box::pin(list(call, SecretKind::Secret)),
    },
    Operation {
        verb: HttpMethod::Post,
        path: "/v1/secrets",
        id: "createSecret",
        needs: RequiredAccess::Endpoint(Access::Operator),
        tag: "secrets",
        summary: "Create a secret. Its data is stored encrypted, and is never returned.",
        parameters: &[WRITE],
        body: Some(NEW),
        answers: &[CREATED],
        problems: OPERATION_PROBLEMS,
        links: &[],
        handler: |call| Box::pin(create(call, SecretKind::Secret)),
    },
    Operation {
        verb: HttpMethod::Get,
        path: "/v1/secrets/{secret}",
        id: "getSecret",
        needs: RequiredAccess::Endpoint(Access::Viewer),
        tag: "secrets",
        summary: "Get a secret, without its data.",
        parameters: &[&[Parameter::path("secret", PATTERN, SUMMARY, "password"), FIELDS], READ],
        body: None,
        answers: &[ONE],
        problems: &[ProblemKind::Ambiguous],
        links: &[],
        handler: |call| Box::pin(get(call, SecretKind::Secret)),
    },
    Operation {
        verb: HttpMethod::Delete,
        path: "/v1/secrets/{secret}",
        id: "deleteSecret",
        needs: RequiredAccess::Endpoint(Access::Operator),
        tag: "secrets",
        summary: "Remove a secret that no service or container VM uses.",
        parameters: &[&[Parameter::path("secret", PATTERN, SUMMARY, "spare")], WRITE],
        body: None,
        answers: &[REMOVED],
        problems: OPERATION_PROBLEMS,
        links: &[],
        handler: |call| Box::pin(delete(call, SecretKind::Secret)),
    },
    Operation {
        verb: HttpMethod::Post,
        path: "/v1/secret-key/rotate",
        id: "rotateSecrets",
        needs: RequiredAccess::Cell(Access::Admin),
        tag: "secrets",
        summary: "Encrypt all secrets of the cell with this scheduler's current key.",
        parameters: &[WRITE],
        body: None,
        answers: &[ResponseSpec {
            status: 200,
            summary: "All secrets have the current key.",
            content: &[Content::Json(schema_of::<SecretRotationView>)],
            etag: false,
        }],
        problems: OPERATION_PROBLEMS,
        links: &[],
        handler: handler!(rotate),
    },
    Operation {
        verb: HttpMethod::Get,
        path: "/v1/configs",
        id: "listConfigs",
        needs: RequiredAccess::Endpoint(Access::Viewer),
        tag: "configs",
        summary: "List configs.",
        parameters: LIST_PARAMETERS,
        body: None,
        answers: &[PAGE],
        problems: &[ProblemKind::NotFound],
        links: &[],
        handler: |call| Box::pin(list(call, SecretKind::Config)),
    },
    Operation {
        verb: HttpMethod::Post,
        path: "/v1/configs",
        id: "createConfig",
        needs: RequiredAccess::Endpoint(Access::Operator),
        tag: "configs",
        summary: "Create a config. Its data is not encrypted.",
        parameters: &[WRITE],
        body: Some(NEW),
        answers: &[CREATED],
        problems: OPERATION_PROBLEMS,
        links: &[],
        handler: |call| Box::pin(create(call, SecretKind::Config)),
    },
    Operation {
        verb: HttpMethod::Get,
        path: "/v1/configs/{config}",
        id: "getConfig",
        needs: RequiredAccess::Endpoint(Access::Viewer),
        tag: "configs",
        summary: "Get a config with its data.",
        parameters: &[&[Parameter::path("config", PATTERN, SUMMARY, "banner"), FIELDS], READ],
        body: None,
        answers: &[ONE],
        problems: &[ProblemKind::Ambiguous],
        links: &[],
        handler: |call| Box::pin(get(call, SecretKind::Config)),
    },
    Operation {
        verb: HttpMethod::Delete,
        path: "/v1/configs/{config}",
        id: "deleteConfig",
        needs: RequiredAccess::Endpoint(Access::Operator),
        tag: "configs",
        summary: "Remove a config that no service or container VM uses.",
        parameters: &[&[Parameter::path("config", PATTERN, SUMMARY, "spare")], WRITE],
        body: None,
        answers: &[REMOVED],
        problems: OPERATION_PROBLEMS,
        links: &[],
        handler: |call| Box::pin(delete(call, SecretKind::Config)),
    },
];

async fn list(call: Call, kind: SecretKind) -> Result<HttpResponse, Problem> {
    let reading = reading(&call).await?;
    let owner = lookup::owner_filter(&call, &reading.fleet)?;
    let list = Page::in_background(&call, &reading.fleet, move |page, fleet| {
        let of_kind = fleet.secrets().filter(|it| it.kind() == kind && !it.is_removed());
        page.of_named(
            fleet,
            of_kind.filter(|it| owner.is_none_or(|owner| owner == it.meta.endpoint)),
            |secret| secret.id.to_string(),
            |secret| &secret.name,
            |secret| &secret.meta.labels,
            |secret| show::secret(fleet, secret),
        )
    })
    .await?;
    Ok(read_response(&call, &reading, &list.revision.0, &list))
}

async fn get(call: Call, kind: SecretKind) -> Result<HttpResponse, Problem> {
    let reading = reading(&call).await?;
    let (fleet, found) = (&reading.fleet, find(&call, &reading.fleet, kind)?);
    let data_base64 = match &found.content {
        secret::Content::Config(data) => Some(STANDARD.encode(data)),
        secret::Content::Secret(_) => None,
    };
    let view = SecretView { data_base64, ..show::secret(fleet, found) };
    // A key rotation changes the view, but not the secret's revision.
    Ok(read_response(&call, &reading, &revision(fleet, fleet.index()).0, &view))
}

async fn create(call: Call, kind: SecretKind) -> Result<HttpResponse, Problem> {
    let SecretRequest { name, endpoint, labels, data_base64, .. } = call.body::<SecretRequest>()?;
    // The decoder's error quotes a byte of the data.
    let data = STANDARD
        .decode(data_base64)
        .map_err(|_| Problem::contradiction("data_base64", "expected base64 with padding"))?;
    let fleet = reading(&call).await?.fleet;
    let owner = lookup::required_owner(&call.caller, &fleet, endpoint.as_deref())?;
    let (context, view) = WriteRequest::read(&call).scope(&call, &fleet, owner);
    let created = secrets::create(&context, &view, kind, name, labels, data).await;
    let (id, fleet) = (created.map_err(|error| call.problem(error))?, context.newest());
    let shown = show::secret(&fleet, fleet.secret(id).ok_or_else(|| gone(noun(kind)))?);
    let response = write_response(StatusCode::CREATED, &revision(&fleet, fleet.index()).0, &shown);
    Ok(with_location(response, &format!("/v1/{}s/{id}", noun(kind))))
}

async fn delete(call: Call, kind: SecretKind) -> Result<HttpResponse, Problem> {
    let (write, fleet) = (WriteRequest::read(&call), reading(&call).await?.fleet);
    if let Some(found) =
        write.unless_already_removed(&fleet, "remove", find(&call, &fleet, kind))?
    {
        let (context, view) = write.scope(&call, &fleet, found.meta.endpoint);
        secrets::remove(&context, &view, found).await.map_err(|error| call.problem(error))?;
    }
    Ok(HttpResponse::NoContent().finish())
}

async fn rotate(call: Call) -> Result<HttpResponse, Problem> {
    let fleet = reading(&call).await?.fleet;
    let (context, _) = WriteRequest::read(&call).scope(&call, &fleet, EndpointId::SYSTEM);
    let reencrypted = secrets::reseal_all(&context).await.map_err(|error| call.problem(error))?;
    Ok(HttpResponse::Ok().json(SecretRotationView { cell: show::cell_name(&fleet), reencrypted }))
}

fn find<'a>(call: &Call, fleet: &'a Fleet, kind: SecretKind) -> Result<&'a Secret, Problem> {
    let text = call.path(noun(kind));
    let by_id = text
        .parse()
        .ok()
        .and_then(|id| fleet.secret(id))
        .filter(|it| it.kind() == kind && !it.is_removed());
    let by_id = by_id.filter(|it| call.caller.reaches(it.meta.endpoint));
    let named = |owner, name: &str| fleet.secret_named(owner, kind, name);
    by_id.map_or_else(|| lookup::by_name(&call.caller, fleet, noun(kind), text, named), Ok)
}

/// Returns the name of the kind, and of its path parameter.
const fn noun(kind: SecretKind) -> &'static str {
    match kind {
        SecretKind::Secret => "secret",
        SecretKind::Config => "config",
    }
}
