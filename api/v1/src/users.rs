//! Lists credentials with their holders, and removes a user.

use super::call::Call;
use super::errors::{Problem, ProblemKind};
use super::operation::{Content, HttpMethod, Operation, ResponseSpec, handler, schema_of};
use super::parameter::{Parameter, ParameterType, WRITE};
use super::request::{WriteRequest, reading};
use super::show;
use actix_web::HttpResponse;
use berth_api_operations::access::RequiredAccess;
use berth_api_operations::clock;
use berth_model::auth::credentials::{CREATOR_LABEL, CredentialCommand};
use berth_model::self_check::{EXPIRY_WARNING_MS, is_expiring};
use berth_model::view::{
    CredentialView, CredentialsView, RemovedUserView, SYSTEM_ENDPOINT, bounds,
};
use berth_model::{Access, CommandBody, EndpointId, Grant};
use berth_scheduler::Fleet;
use std::collections::{BTreeMap, BTreeSet};

pub const HOLDER: Parameter = Parameter::query(
    "holder",
    ParameterType::Text { least: 1, most: bounds::CERTIFIED_MAX as _, pattern: bounds::CERTIFIED },
    "The person or program that gets the credential.",
);
pub const SHARED_ADVICE: &str = "A Docker context from an earlier release names no user. To end it, run \
    `berth ca revoke --role endpoint --id ENDPOINT`, which revokes all certificates of its endpoint, and then \
    `berth context create` for each remaining user";
const STEP: &str = "remove user";

pub const OPERATIONS: &[Operation] = &[
    Operation {
        verb: HttpMethod::Get,
        path: "/v1/credentials",
        id: "listCredentials",
        needs: RequiredAccess::Endpoint(Access::Admin),
        tag: "tokens",
        summary: "List the valid certificates and tokens, with their holders.",
        parameters: &[],
        body: None,
        answers: &[ResponseSpec {
            status: 200,
            summary: "The credentials, by holder.",
            content: &[Content::Json(schema_of::<CredentialsView>)],
            etag: false,
        }],
        problems: &[],
        links: &[],
        handler: handler!(list),
    },
    Operation {
        verb: HttpMethod::Delete,
        path: "/v1/users/{user}",
        id: "removeUser",
        needs: RequiredAccess::Cell(Access::Admin),
        tag: "tokens",
        summary: "Revoke all certificates and tokens of one holder, and refuse the holder's sign-ins.",
        parameters: &[
            &[Parameter::path("user", bounds::HOLDER, "Name of a holder.", "leaver")],
            WRITE,
        ],
        body: None,
        answers: &[ResponseSpec {
            status: 200,
            summary: "The credentials are revoked.",
            content: &[Content::Json(schema_of::<RemovedUserView>)],
            etag: false,
        }],
        problems: &[ProblemKind::Contradiction, ProblemKind::Conflict, ProblemKind::Unconfirmed],
        links: &[],
        handler: handler!(remove),
    },
    Operation {
        verb: HttpMethod::Post,
        path: "/v1/users/{user}/allow",
        id: "allowUser",
        needs: RequiredAccess::Cell(Access::Admin),
        tag: "tokens",
        summary: "Let a removed user sign in again.",
        parameters: &[
            &[Parameter::path("user", bounds::HOLDER, "Name of a holder.", "leaver")],
            WRITE,
        ],
        body: None,
        answers: &[ResponseSpec {
            status: 204,
            summary: "The user may sign in.",
            content: &[],
            etag: false,
        }],
        problems: &[ProblemKind::Conflict, ProblemKind::Unconfirmed],
        links: &[],
        handler: handler!(allow),
    },
];

async fn list(call: Call) -> Result<HttpResponse, Problem> {
    let mut view = CredentialsView::default();
    let fleet = reading(&call).await?.fleet;
    fleet.check_level(berth_model::FeatureLevel::SAFEGUARDS)?;
    view.items = credentials(&fleet, call.caller.endpoint);
    for name in fleet.accounts().removed.iter().filter(|_| call.caller.endpoint.is_none()) {
        let mut removed = CredentialView::default();
        (removed.kind, removed.holder) = ("removed".to_owned(), Some(name.clone()));
        view.items.push(removed);
    }
    Ok(HttpResponse::Ok().json(view))
}

async fn remove(call: Call) -> Result<HttpResponse, Problem> {
    let (write, fleet, name) =
        (WriteRequest::read(&call), reading(&call).await?.fleet, call.path("user"));
    fleet.check_level(berth_model::FeatureLevel::SAFEGUARDS)?;
    let mut view = RemovedUserView::default();
    (view.revoked, view.to_review) =
        credentials(&fleet, None).into_iter().partition(|it| it.holder.as_deref() == Some(name));
    // The user may have created a credential for another name, and further ones with that.
    let (mut names, mut count) = (BTreeSet::from([Some(name.to_owned())]), 0);
    while std::mem::replace(&mut count, names.len()) < names.len() {
        names.extend(Vec::from_iter(
            view.to_review
                .iter()
                .filter(|it| names.contains(&it.creator))
                .filter_map(|it| it.holder.clone().map(Some)),
        ));
    }
    view.to_review
        .retain(|it| names.contains(&it.creator) || it.holder.is_none() && it.role.is_some());
    let has_signed_in = fleet.accounts().names.values().any(|it| it == name);
    view.refuses_sign_in = fleet.sign_in().map(|_| has_signed_in);
    if view.revoked.is_empty() && !has_signed_in && !write.has_done(&fleet, STEP) {
        let at_provider = fleet
            .sign_in()
            .map(|_| " A person who has never signed in is removed at the identity provider.");
        let at_provider = at_provider.unwrap_or_default();
        return Err(Problem::not_found(format!(
            "`{name}` holds no valid credential that the cell knows; see `berth user list`.{at_provider} For a certificate that \
             was never used, run `berth ca revoke --role client --id {name}`. {SHARED_ADVICE}"
        )));
    }
    let command = CommandBody::Credential(Box::new(CredentialCommand::RemoveUser(name.to_owned())));
    write.submit(&call.api, EndpointId::SYSTEM, STEP, command).await?;
    Ok(HttpResponse::Ok().json(view))
}

async fn allow(call: Call) -> Result<HttpResponse, Problem> {
    const STEP: &str = "allow user";
    let (write, fleet, name) =
        (WriteRequest::read(&call), reading(&call).await?.fleet, call.path("user"));
    let removed = &fleet.accounts().removed;
    if !removed.contains(name) && !write.has_done(&fleet, STEP) {
        return Err(Problem::not_found(format!("`{name}` is not a removed user; check the name")));
    }
    let command = CommandBody::Credential(Box::new(CredentialCommand::AllowUser(name.to_owned())));
    write.submit(&call.api, EndpointId::SYSTEM, STEP, command).await?;
    Ok(HttpResponse::NoContent().finish())
}

/// Names the caller as the creator of a credential.
pub fn creator(call: &Call, fleet: &Fleet) -> String {
    let principal = &call.caller.principal;
    fleet.user_of(principal).map_or_else(|| principal.to_string(), str::to_owned)
}

/// Returns the holder of a new token. A tenant cannot name a user outside its endpoint.
pub fn token_holder(call: &Call, fleet: &Fleet, token: &str) -> String {
    let name = match (call.text(HOLDER.name), fleet.user_of(&call.caller.principal)) {
        (None, Some(own)) => return own.to_owned(),
        (name, _) => name.unwrap_or(token),
    };
    call.caller
        .endpoint
        .map_or_else(|| name.to_owned(), |id| format!("{name}@{}", show::endpoint_name(fleet, id)))
}

/// Returns the long-lived credentials that expire soon, and have no successor.
pub fn expiring(fleet: &Fleet, tenant: Option<EndpointId>) -> Vec<CredentialView> {
    let end = |it: &CredentialView| it.expires_at_ms.unwrap_or(u64::MAX);
    let mut all = credentials(fleet, tenant);
    all.retain(|it| end(it).saturating_sub(it.created_at_ms) > 2 * EXPIRY_WARNING_MS);
    all.sort_by_key(end);
    let newest: BTreeMap<_, _> = all
        .into_iter()
        .map(|it| ((it.holder.clone(), it.name.clone(), it.endpoint.clone()), it))
        .collect();
    newest.into_values().filter(|it| is_expiring(end(it), clock::now())).collect()
}

fn credentials(fleet: &Fleet, tenant: Option<EndpointId>) -> Vec<CredentialView> {
    let mut all = Vec::new();
    for token in fleet.tokens() {
        let mut view = CredentialView::default();
        (view.kind, view.role) = match token.grant {
            Grant::Api(role) => ("token".to_owned(), Some(role)),
            Grant::Join { .. } => ("join-token".to_owned(), None),
        };
        (view.name, view.endpoint) =
            (token.name.clone(), show::endpoint_name(fleet, token.meta.endpoint));
        (view.holder, view.creator) =
            (token.holder().map(str::to_owned), token.meta.labels.get(CREATOR_LABEL).cloned());
        (view.created_at_ms, view.expires_at_ms) =
            (token.meta.created_at.0, token.expires_at.map(|it| it.0));
        all.push(view);
    }
    for ((subject, issued_at), record) in fleet.certificates() {
        let mut view = CredentialView::default();
        (view.role, view.endpoint) = match subject.role.as_str() {
            "endpoint" => (Some(Access::Operator), subject.name().to_owned()),
            role => ((role == "client").then_some(Access::Admin), SYSTEM_ENDPOINT.to_owned()),
        };
        (view.kind, view.name) =
            ("certificate".to_owned(), format!("{}/{}", subject.role, subject.name()));
        (view.holder, view.creator) = (subject.user().map(str::to_owned), record.creator.clone());
        (view.created_at_ms, view.expires_at_ms) = (issued_at.0, Some(record.expires_at.0));
        all.extend((fleet.revoked_until(subject) < Some(*issued_at)).then_some(view));
    }
    let (now, tenant) = (clock::now(), tenant.map(|id| show::endpoint_name(fleet, id)));
    all.retain(|it| {
        it.expires_at_ms.is_none_or(|end| now.0 < end)
            && tenant.as_ref().is_none_or(|name| *name == it.endpoint)
    });
    all.sort_by_key(|it| (it.holder.clone(), it.created_at_ms));
    all
}
