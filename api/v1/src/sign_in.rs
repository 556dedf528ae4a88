//! Sign-in through the cell's OpenID Connect provider. It yields an ordinary token, so no other request depends
//! on the provider.

use super::api::{acquire_permit, newest};
use super::call::Call;
use super::errors::{Problem, ProblemKind};
use super::operation::{Body, Content, HttpMethod, Operation, ResponseSpec, handler, schema_of};
use super::request::{WriteRequest, reading};
use super::{sessions, show};
use actix_web::{HttpMessage as _, HttpResponse};
use berth_api_oidc::{Person, Poll, Provider, SignInError};
use berth_api_operations::access::RequiredAccess;
use berth_model::auth::credentials::CredentialCommand;
use berth_model::auth::sign_in::{GroupGrant, SignIn, holder_for};
use berth_model::command::Principal;
use berth_model::view::{
    SignInRequest, SignInStartRequest, SignInStartView, SignInView, SignedInView,
};
use berth_model::{Access, EndpointId, TokenId};
use berth_scheduler::Fleet;
use tokio::sync::OwnedSemaphorePermit;

const PROBLEMS: &[ProblemKind] = &[
    ProblemKind::Unauthenticated,
    ProblemKind::Forbidden,
    ProblemKind::Contradiction,
    ProblemKind::NotSupported,
    ProblemKind::ProviderUnavailable,
    ProblemKind::Unconfirmed,
];

pub const OPERATIONS: &[Operation] = &[
    Operation {
        verb: HttpMethod::Get,
        path: "/v1/sign-in",
        id: "getSignIn",
        needs: RequiredAccess::Nothing,
        tag: "tokens",
        summary: "Get the name of the identity provider, and the port of the Docker API.",
        parameters: &[],
        body: None,
        answers: &[ResponseSpec {
            status: 200,
            summary: "The facts.",
            content: &[Content::Json(schema_of::<SignInView>)],
            etag: false,
        }],
        problems: &[],
        links: &[],
        handler: handler!(get),
    },
    Operation {
        verb: HttpMethod::Post,
        path: "/v1/sign-in/start",
        id: "startSignIn",
        needs: RequiredAccess::Nothing,
        tag: "tokens",
        summary: "Start a sign-in at the identity provider.",
        parameters: &[],
        body: Some(Body { schema: schema_of::<SignInStartRequest>, required: true, example: "{}" }),
        answers: &[ResponseSpec {
            status: 200,
            summary: "The page for the user, and the secret for the client.",
            content: &[Content::Json(schema_of::<SignInStartView>)],
            etag: false,
        }],
        problems: PROBLEMS,
        links: &[],
        handler: handler!(start),
    },
    Operation {
        verb: HttpMethod::Post,
        path: "/v1/sign-in",
        id: "finishSignIn",
        needs: RequiredAccess::Nothing,
        tag: "tokens",
        summary: "Exchange a sign-in for a token.",
        parameters: &[],
        body: Some(Body {
            schema: schema_of::<SignInRequest>,
            required: true,
            example: r#"{"secret": "c2VjcmV0"}"#,
        }),
        answers: &[ResponseSpec {
            status: 200,
            summary: "The token, unless the user has yet to approve.",
            content: &[Content::Json(schema_of::<SignedInView>)],
            etag: false,
        }],
        problems: PROBLEMS,
        links: &[],
        handler: handler!(finish),
    },
];

async fn get(call: Call) -> Result<HttpResponse, Problem> {
    let (fleet, docker, mut view) =
        (newest(&call.api), call.api.shared.docker.get(), SignInView::default());
    (view.cell, view.provider) =
        (call.api.tls.identity().cell.clone(), fleet.sign_in().map(|it| it.name.clone()));
    (view.docker_port, view.docker_tls) =
        (docker.map(|it| it.address.port()), docker.is_some_and(|it| it.tls));
    Ok(HttpResponse::Ok().json(view))
}

async fn start(call: Call) -> Result<HttpResponse, Problem> {
    let SignInStartRequest { redirect_uri, .. } = call.body()?;
    let (provider, _permit) = provider(&call).await?;
    let started = match redirect_uri {
        Some(uri) => provider.start_code_flow(&uri)?,
        None => provider.start_device_flow().await?,
    };
    Ok(HttpResponse::Ok().json(started))
}

async fn finish(call: Call) -> Result<HttpResponse, Problem> {
    let SignInRequest { secret, code, redirect_uri, endpoint, .. } = call.body()?;
    let ((provider, permit), mut view) = (provider(&call).await?, SignedInView::default());
    let person = match (code, redirect_uri) {
        (Some(code), Some(uri)) => provider.finish_code_flow(&code, &secret, &uri).await?,
        (None, None) => match provider.poll_device_flow(&secret).await? {
            Poll::Done(person) => person,
            Poll::Pending { slow_down } => {
                view.slow_down = slow_down;
                return Ok(HttpResponse::Ok().json(view));
            }
        },
        _ => return Err(Problem::contradiction("redirect_uri", "pass it together with `code`")),
    };
    drop(permit);
    let fleet = reading(&call).await?.fleet;
    let (settings, accounts) = (settings(&fleet)?, fleet.accounts());
    let name = accounts.names.get(&person.subject).cloned();
    let name = name.unwrap_or_else(|| holder_for(&person.name, &person.subject));
    let mut write = WriteRequest::read(&call);
    write.names(&name);
    if accounts.removed.contains(&name) {
        let detail = format!(
            "{name} was removed from this cell; an admin can run `berth user allow {name}`"
        );
        return Err(Problem::new(ProblemKind::Forbidden, detail));
    }
    let grants =
        Vec::from_iter(grants(&fleet, settings).filter(|it| person.groups.contains(&it.group)));
    view.endpoints = grants.iter().map(|it| show::endpoint_name(&fleet, it.endpoint)).collect();
    view.endpoints.sort();
    view.endpoints.dedup();
    let scope = choose(&fleet, &grants, endpoint.as_deref());
    let scope = scope.ok_or_else(|| no_access(&name, &person, settings, &view.endpoints))?;
    write.principal = Principal::Scheduler(call.api.scheduler.replica().id);
    let lifetime_ms = u64::from(settings.lifetime_seconds) * 1000;
    let prefix = name.replace('@', "_");
    let command = |new| CredentialCommand::SignIn { new, subject: person.subject, name };
    let token = sessions::open(&call, &write, (&prefix, lifetime_ms), scope, command).await?;
    if let Ok(id) = token.token.id.parse::<TokenId>() {
        call.request
            .extensions_mut()
            .insert(super::audit::BodyToken(Principal::Token(id), newest(&call.api)));
    }
    view.token = Some(token);
    Ok(HttpResponse::Ok().json(view))
}

/// Returns the grants whose scope exists.
pub fn grants<'a>(fleet: &Fleet, settings: &'a SignIn) -> impl Iterator<Item = &'a GroupGrant> {
    let exists = |id| id == EndpointId::SYSTEM || fleet.endpoint(id).is_some_and(|it| !it.deleting);
    settings.groups.iter().filter(move |it| exists(it.endpoint))
}

/// Returns the highest role in the requested scope. Without a request, a tie goes to the whole cell, and then to
/// the first grant.
fn choose(
    fleet: &Fleet,
    grants: &[&GroupGrant],
    requested: Option<&str>,
) -> Option<(Access, EndpointId)> {
    let is_cell = |it: &GroupGrant| it.endpoint == EndpointId::SYSTEM;
    let scope = match requested {
        Some(berth_model::view::SYSTEM_ENDPOINT) => EndpointId::SYSTEM,
        Some(name) => fleet.endpoint_named(name)?.id,
        None => grants.iter().rev().max_by_key(|it| (it.role, is_cell(it)))?.endpoint,
    };
    let roles = grants.iter().filter(|it| it.endpoint == scope || is_cell(it)).map(|it| it.role);
    Some((roles.max()?, scope))
}

fn no_access(name: &str, person: &Person, settings: &SignIn, endpoints: &[String]) -> Problem {
    let detail = if !endpoints.is_empty() {
        format!("{name} has no role in that endpoint; choose one of: {}", endpoints.join(", "))
    } else if person.groups.is_empty() {
        let claim = &settings.groups_claim;
        format!(
            "{name} is in no group, according to the claim `{claim}`; ask an admin for a group with a role"
        )
    } else {
        let groups = Vec::from_iter(person.groups.iter().take(10).map(String::as_str)).join(", ");
        format!("no group of {name} has a role in this cell; ask an admin to map one of: {groups}")
    };
    Problem::new(ProblemKind::Forbidden, detail)
}

/// The permit limits the requests to the provider, which anyone can cause.
async fn provider(call: &Call) -> Result<(Provider, OwnedSemaphorePermit), Problem> {
    let settings = settings(&newest(&call.api))?.clone();
    let permit =
        acquire_permit(&call.api.sign_ins, "too many sign-ins are running; try again later")
            .await?;
    Ok((Provider::discover(&settings).await?, permit))
}

fn settings(fleet: &Fleet) -> Result<&SignIn, Problem> {
    let detail =
        "this cell has no identity provider; use a token, or apply settings of the kind `sign-in`";
    fleet.sign_in().ok_or_else(|| Problem::new(ProblemKind::NotSupported, detail))
}

impl From<SignInError> for Problem {
    fn from(error: SignInError) -> Self {
        match &error {
            SignInError::Setting { field, reason } => Problem::contradiction(*field, reason),
            SignInError::Unavailable(_) => {
                Problem::new(ProblemKind::ProviderUnavailable, error.to_string())
            }
            SignInError::Refused(_) => {
                Problem::new(ProblemKind::Unauthenticated, error.to_string())
            }
        }
    }
}
