//! Token operations: create, list and revoke. A secret is returned once and never stored.

use super::api::newest;
use super::call::Call;
use super::errors::{Problem, ProblemKind, gone};
use super::operation::{
    Body, Content, HttpMethod, Link, Operation, ResponseSpec, handler, schema_of,
};
use super::page::Page;
use super::parameter::{LIST, Parameter, fields};
use super::request::{WriteRequest, read_response, reading, with_location, write_response};
use super::revision::revision;
use super::{lookup, show, users};
use actix_web::HttpResponse;
use actix_web::http::StatusCode;
use berth_api_operations::access::RequiredAccess;
use berth_api_operations::clock;
use berth_model::auth::credentials::CredentialCommand;
use berth_model::auth::token::{JoinToken, Joiner};
use berth_model::command::{CommandBody, NewToken, Principal};
use berth_model::view::{GrantView, ListView, NewTokenView, TokenRequest, TokenView, bounds};
use berth_model::{Access, Credential, EndpointId, FeatureLevel, Grant, Token};
use berth_scheduler_core::fleet::Fleet;

const NAME: Parameter = Parameter::path("token", bounds::NAME, "Name or id of a token.", "spare");

pub const OPERATIONS: &[Operation] = &[
    Operation {
        verb: HttpMethod::Get,
        path: "/v1/tokens",
        id: "listTokens",
        needs: RequiredAccess::Endpoint(Access::Admin),
        tag: "tokens",
        summary: "List tokens, without their secrets.",
        parameters: &[LIST, &[fields(schema_of::<TokenView>)]],
        body: None,
        answers: &[ResponseSpec {
            status: 200,
            summary: "A page of tokens.",
            content: &[Content::Json(schema_of::<ListView<TokenView>>)],
            etag: true,
        }],
        problems: &[],
        links: &[],
        handler: handler!(list),
    },
    Operation {
        verb: HttpMethod::Post,
        path: "/v1/tokens",
        id: "createToken",
        needs: RequiredAccess::Endpoint(Access::Admin),
        tag: "tokens",
        summary: "Create a token. Its secret is returned only once.",
        // Token creation accepts no idempotency key: the token's secret is not stored, so a retried
        // request could not return it.
        parameters: &[&[users::HOLDER]],
        body: Some(Body {
            schema: schema_of::<TokenRequest>,
            required: true,
            example: r#"{"name": "ci", "grant": {"kind": "api", "role": "operator"},
                         "endpoint": "default", "lifetime_seconds": 86400}"#,
        }),
        answers: &[ResponseSpec {
            status: 201,
            summary: "The new token and its secret.",
            content: &[Content::Json(schema_of::<NewTokenView>)],
            etag: true,
        }],
        problems: &[
            ProblemKind::NotFound,
            ProblemKind::NameTaken,
            ProblemKind::Contradiction,
            ProblemKind::Unconfirmed,
        ],
        links: &[Link {
            status: 201,
            to: "deleteToken",
            parameter: "token",
            from: "$response.body#/id",
        }],
        handler: handler!(create),
    },
    Operation {
        verb: HttpMethod::Delete,
        path: "/v1/tokens/{token}",
        id: "deleteToken",
        needs: RequiredAccess::Endpoint(Access::Admin),
        tag: "tokens",
        summary: "Revoke a token. Every replica rejects it from then on.",
        parameters: &[&[NAME]],
        body: None,
        answers: &[ResponseSpec {
            status: 204,
            summary: "The object was \
            removed.",
            content: &[],
            etag: false,
        }],
        problems: &[ProblemKind::Ambiguous, ProblemKind::Unconfirmed],
        links: &[],
        handler: handler!(revoke),
    },
];

async fn list(call: Call) -> Result<HttpResponse, Problem> {
    let reading = reading(&call).await?;
    let fleet = &reading.fleet;
    let list = Page::read(&call, fleet)?.of(
        fleet,
        fleet.tokens().filter(|token| call.caller.reaches(token.meta.endpoint)),
        |token| token.id.to_string(),
        |token| &token.meta.labels,
        |token| show::token(fleet, token),
    );
    Ok(read_response(&call, &reading, &list.revision.0, &list))
}

async fn create(call: Call) -> Result<HttpResponse, Problem> {
    let write = WriteRequest::read(&call);
    let body: TokenRequest = call.body()?;
    let reading = reading(&call).await?;
    let endpoint = lookup::owner_for(&call.caller, &reading.fleet, body.endpoint.as_deref())?;
    let grant = resolve_grant(&body.grant, endpoint)?;
    let credential = Credential::random(&mut rand::rng());
    let secret = match &grant {
        Grant::Api(_) => credential.reveal(),
        Grant::Join { .. } => {
            JoinToken { authority: call.api.tls.pin().0, credential: credential.clone() }.reveal()
        }
    };
    let id = credential.id();
    let lifetime_ms = lifetime_ms(&call, &reading.fleet, &grant, body.lifetime_seconds)?;
    let new =
        NewToken { id, name: body.name, endpoint, grant, digest: credential.digest(), lifetime_ms };
    let api = &call.api;
    let create = if reading.fleet.feature_level() >= FeatureLevel::SAFEGUARDS
        || call.text(users::HOLDER.name).is_some()
    {
        let (holder, creator) = (
            users::token_holder(&call, &reading.fleet, &new.name),
            users::creator(&call, &reading.fleet),
        );
        CommandBody::Credential(Box::new(CredentialCommand::CreateToken { new, holder, creator }))
    } else {
        CommandBody::CreateToken(Box::new(new))
    };
    write.concerns(endpoint);
    let issuer = call.caller.endpoint.unwrap_or(EndpointId::SYSTEM);
    write.submit(api, issuer, "create token", create).await?;
    tracing::info!(token = %id, by = %write.principal, "a token was created");
    let fleet = newest(api);
    let token = fleet.token(id).ok_or_else(|| gone("token"))?;
    let view = NewTokenView { token: show::token(&fleet, token), secret };
    let etag = revision(&fleet, token.meta.modified);
    Ok(with_location(
        write_response(StatusCode::CREATED, &etag.0, &view),
        &format!("/v1/tokens/{id}"),
    ))
}

/// Validates the requested lifetime. A token must not outlive the token that authenticates the request, if a
/// tenant creates it, or a signed-in admin for their own use.
fn lifetime_ms(
    call: &Call,
    fleet: &Fleet,
    grant: &Grant,
    seconds: Option<u64>,
) -> Result<Option<u64>, Problem> {
    let requested = seconds.map(|seconds| seconds * 1000);
    let Principal::Token(caller_token) = &call.caller.principal else { return Ok(requested) };
    let is_own_session = fleet.token(*caller_token).is_some_and(Token::is_session)
        && call.text(users::HOLDER.name).is_none()
        && matches!(grant, Grant::Api(_));
    if call.caller.endpoint.is_none() && !is_own_session {
        return Ok(requested);
    }
    // Tenants may create tokens only from this feature level on. Below it, token names and limits
    // apply to the whole cell instead of per tenant.
    fleet.check_level(FeatureLevel::TENANTS)?;
    let Some(end) = fleet.token(*caller_token).and_then(|token| token.expires_at) else {
        return Ok(requested);
    };
    let left = end.0.saturating_sub(clock::now().0);
    if requested.is_some_and(|requested| requested <= left) {
        return Ok(requested);
    }
    let detail = format!(
        "lifetime_seconds: your own token expires in {} seconds; ask for at most that{}",
        left / 1000,
        if call.caller.endpoint.is_none() { ", or name a program as the holder" } else { "" }
    );
    Err(Problem::new(ProblemKind::Forbidden, detail).at("lifetime_seconds"))
}

fn resolve_grant(requested: &GrantView, endpoint: EndpointId) -> Result<Grant, Problem> {
    let contradiction = |at: &str, detail: &str| {
        Err(Problem::new(ProblemKind::Contradiction, detail).at(at.to_owned()))
    };
    let (process, left) = match requested {
        GrantView::Api { role } => return Ok(Grant::Api(*role)),
        GrantView::JoinNode { host: None, uses } => (Joiner::NewHost, *uses),
        GrantView::JoinNode { host: Some(host), uses: 1 } => match host.parse() {
            Ok(host) => (Joiner::Host(host), 1),
            Err(_) => return contradiction("grant.host", "grant.host: not a host id"),
        },
        GrantView::JoinNode { host: Some(_), .. } => {
            return contradiction(
                "grant.uses",
                "grant.uses: must be 1 for a token that names a host",
            );
        }
        GrantView::JoinScheduler { replica } => (Joiner::Replica(*replica), 1),
    };
    if endpoint != EndpointId::SYSTEM {
        return contradiction(
            "endpoint",
            "endpoint: a join token cannot be limited to an endpoint",
        );
    }
    Ok(Grant::Join { process, left })
}

async fn revoke(call: Call) -> Result<HttpResponse, Problem> {
    let write = WriteRequest::read(&call);
    let reading = reading(&call).await?;
    let token = lookup::token(&call.caller, &reading.fleet, call.path("token"))?;
    let id = token.id;
    write.concerns(token.meta.endpoint);
    let revoke = CommandBody::RevokeToken { id };
    write.submit(&call.api, EndpointId::SYSTEM, "revoke token", revoke).await?;
    tracing::info!(token = %id, by = %write.principal, "a token was revoked");
    Ok(HttpResponse::NoContent().finish())
}
