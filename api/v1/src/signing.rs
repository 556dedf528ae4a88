//! The CA on this scheduler: signs certificates, and passes its key to the other schedulers.
//!
//! The key is not kept in memory. It is read for each request, so a rotation takes effect immediately.

use super::api::newest;
use super::call::Call;
use super::errors::{Problem, ProblemKind};
use super::operation::{Body, Content, HttpMethod, Operation, ResponseSpec, handler, schema_of};
use super::parameter::WRITE;
use super::request::{WriteRequest, reading};
use actix_web::HttpResponse;
use berth_api_operations::access::RequiredAccess;
use berth_api_operations::{access, clock};
use berth_model::auth::certificate::CertificateSubject;
use berth_model::auth::credentials::{CredentialCommand, Signing};
use berth_model::auth::token::Joiner;
use berth_model::command::Principal;
use berth_model::view::{CertificateView, SigningRequest, SigningView};
use berth_model::{Access, CommandBody, EndpointId, Grant};
use berth_scheduler::Fleet;
use berth_wire::pki::{self, Authority, ISSUED_DAYS, PkiError};
use berth_wire::tls::{Identity, Peer, Role};

pub const OPERATIONS: &[Operation] = &[
    Operation {
        verb: HttpMethod::Get,
        path: "/v1/signing",
        id: "getSigning",
        needs: RequiredAccess::Cell(Access::Admin),
        tag: "join",
        summary: "Get the settings for the CA's key and the schedulers' names.",
        parameters: &[],
        body: None,
        answers: &[ResponseSpec {
            status: 200,
            summary: "The settings.",
            content: &[Content::Json(schema_of::<SigningResponse>)],
            etag: false,
        }],
        problems: &[],
        links: &[],
        handler: handler!(get),
    },
    Operation {
        verb: HttpMethod::Put,
        path: "/v1/signing",
        id: "setSigning",
        needs: RequiredAccess::Cell(Access::Admin),
        tag: "join",
        summary: "Let every scheduler sign certificates, or stop that.",
        parameters: &[WRITE],
        body: Some(Body {
            schema: schema_of::<SigningRequest>,
            required: true,
            example: r#"{"shares_key": true}"#,
        }),
        answers: &[ResponseSpec {
            status: 200,
            summary: "The schedulers follow within seconds.",
            content: &[Content::Json(schema_of::<SigningResponse>)],
            etag: false,
        }],
        problems: &[ProblemKind::Conflict, ProblemKind::Unconfirmed],
        links: &[],
        handler: handler!(set),
    },
];

#[derive(serde::Serialize, schemars::JsonSchema)]
#[schemars(rename = "SigningView")]
struct SigningResponse {
    #[serde(flatten)]
    view: SigningView,
    /// The CA's key, in PEM. Only a voting scheduler gets it.
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<String>,
}

async fn get(call: Call) -> Result<HttpResponse, Problem> {
    let fleet = reading(&call).await?.fleet;
    let (members, mut view) =
        (call.api.scheduler.members().borrow().clone(), SigningView::default());
    let promised = fleet.tokens().filter_map(|it| {
        if let Grant::Join { process: Joiner::Replica(id), .. } = it.grant {
            id.checked_add(1)
        } else {
            None
        }
    });
    view.next_replica = promised.fold(members.free_id().max(fleet.lowest_new_replica()), u64::max);
    view.shares_key = fleet.signing().map(|it| it.shares_key);
    view.dns_name = fleet.signing().and_then(|it| it.dns_name.clone());
    view.is_dns_name_public =
        view.dns_name.as_ref().is_some_and(|it| call.api.tls.has_public_certificate_for(it));
    (view.api, view.names) = (urls(&fleet), pki::names_in(&call.api.tls.certificate()));
    let authority = load(&call).await.ok().filter(|it| check_current(&call, it).is_ok());
    view.has_key = authority.is_some();
    let is_voter = matches!(&call.caller.principal, Principal::Certificate(it)
        if it.holder.role == Role::Scheduler.as_str() && it.holder.id.parse().is_ok_and(|id| members.voters.contains(&id)));
    let key = authority.filter(|_| is_voter && view.shares_key == Some(true)).map(|it| it.export());
    if key.is_some() {
        WriteRequest::read(&call).names("ca.key");
        tracing::info!(to = %call.caller.principal, "the CA's key was passed on");
    }
    Ok(HttpResponse::Ok().json(SigningResponse { view, key }))
}

async fn set(call: Call) -> Result<HttpResponse, Problem> {
    let SigningRequest { shares_key, dns_name, .. } = call.body()?;
    let fleet = reading(&call).await?.fleet;
    let signing =
        Signing { shares_key, dns_name: dns_name.or_else(|| fleet.signing()?.dns_name.clone()) };
    let command = CommandBody::Credential(Box::new(CredentialCommand::SetSigning(signing)));
    WriteRequest::read(&call).submit(&call.api, EndpointId::SYSTEM, "set signing", command).await?;
    get(call).await
}

pub fn urls(fleet: &Fleet) -> Vec<String> {
    fleet.api_urls().map(|(_, url)| url).collect()
}

/// Issues a certificate for `identity`, or renews `earlier`, and lists it in the cell.
pub async fn sign(
    call: &Call,
    identity: Identity,
    earlier: Option<Vec<u8>>,
    request: String,
) -> Result<HttpResponse, Problem> {
    tracing::info!(%identity, is_renewal = earlier.is_some(), "certificate requested");
    let holder = call.text(super::users::HOLDER.name).unwrap_or_default();
    WriteRequest::read(call)
        .names(format!("{}/{} {holder}", identity.role, identity.id).trim_end());
    let days = call.number("days").and_then(|it| it.try_into().ok()).unwrap_or(ISSUED_DAYS);
    let authority = authority_for(call, &identity).await?.issuing_for(days);
    check_current(call, &authority)?;
    let signed = match earlier {
        Some(earlier) => {
            let moved_to = Vec::from_iter(source_address(call).filter(|_| {
                call.flag("moved") && super::self_service::ROLES.contains(&identity.role)
            }));
            authority.renew_with_names(&earlier.into(), &request, &moved_to)
        }
        None => authority.sign(&identity, &[], &request),
    };
    let (certificate, fleet) = (signed.map_err(signing_error)?, newest(&call.api));
    if let Some(command) = access::recording(
        &fleet,
        &subject_of(&certificate)?,
        Some(super::users::creator(call, &fleet)),
    ) {
        WriteRequest::read(call)
            .without_key()
            .submit(&call.api, EndpointId::SYSTEM, "list certificate", command)
            .await?;
    }
    Ok(HttpResponse::Ok().json(CertificateView { certificate }))
}

/// Loads the CA. It dates a certificate by the cell's time, and in any case after each revocation of the subject.
pub async fn authority_for(call: &Call, identity: &Identity) -> Result<Authority, Problem> {
    let holder = call.text(super::users::HOLDER.name).filter(|_| identity.role == Role::Endpoint);
    let subject = CertificateSubject::new(identity.role.as_str(), &identity.id).held_by(holder);
    let (now, revoked) = (clock::now().0, newest(&call.api).revoked_until(&subject));
    Ok(load(call)
        .await?
        .for_holder(holder)
        .as_of(now, revoked.map_or(now, |at| now.max(at.0.saturating_add(1)))))
}

/// curl and Prometheus check a server's address against its certificate. A client never chooses such a name.
pub fn source_address(call: &Call) -> Option<String> {
    call.request.peer_addr().map(|peer| peer.ip().to_string())
}

pub fn subject_of(certificate: &str) -> Result<Peer, Problem> {
    Peer::from_pem(certificate)
        .map_err(|error| Problem::new(ProblemKind::Internal, error.to_string()))
}

async fn load(call: &Call) -> Result<Authority, Problem> {
    let (directory, tls) = (call.api.authority.clone(), call.api.tls.clone());
    let loaded = actix_web::web::block(move || {
        directory
            .filter(|it| Authority::exists(it))
            .map(|it| Authority::load_current(&it, tls.authorities_pem()))
    });
    let loaded = loaded
        .await
        .map_err(|_| Problem::new(ProblemKind::Ending, "this scheduler is shutting down"))?;
    let detail = "this scheduler has no CA key; run `berth ca share`, or use a scheduler that has it in `join.authority`";
    loaded.ok_or_else(|| Problem::new(ProblemKind::NotSupported, detail))?.map_err(ca_unusable)
}

/// Fails during a CA rotation. The holder of a leaked key could otherwise obtain a certificate that outlasts the old CA.
pub fn check_current(call: &Call, authority: &Authority) -> Result<(), Problem> {
    let detail = "the CA is being rotated; until that is finished, use `berth ca issue` or `berth context create` on the machine that began it";
    match is_rotating(call.api.tls.authorities_pem(), authority.certificate_pem()) {
        true => Err(Problem::new(ProblemKind::NotSupported, detail)),
        false => Ok(()),
    }
}

/// Returns true during a CA rotation, when this scheduler trusts a CA other than the signing CA.
fn is_rotating(trusted_pem: &str, stored_pem: &str) -> bool {
    trusted_pem.trim() != stored_pem.trim() || stored_pem.matches("BEGIN CERTIFICATE").count() > 1
}

/// Maps a signing error to a problem. An invalid signing request is a client error.
pub fn signing_error(error: PkiError) -> Problem {
    if !matches!(error, PkiError::Certificate(_)) {
        return ca_unusable(error);
    }
    let detail = "signing_request: not a valid request signed by its own key";
    Problem::new(ProblemKind::Contradiction, detail).at("signing_request")
}

/// Logs the cause for the operator. The client gets only an internal error.
fn ca_unusable(error: PkiError) -> Problem {
    if matches!(error, PkiError::Superseded(_)) {
        return Problem::new(
            ProblemKind::NotSupported,
            "the CA is being rotated, and this scheduler has an old key",
        );
    }
    tracing::error!(error = &error as &dyn std::error::Error, "cannot use the CA");
    Problem::new(ProblemKind::Internal, "this scheduler cannot use its CA; see its log")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ca_rotation_lasts_until_only_new_ca_is_trusted() {
        let [old, new] = ["old", "new"].map(|it| format!("-----BEGIN CERTIFICATE-----\n{it}\n"));
        let both = format!("{new}{old}");
        let steps = [(&old, &old), (&old, &both), (&both, &both), (&both, &new), (&new, &new)];
        let rotating = steps.map(|(trusted, stored)| is_rotating(trusted, stored));
        assert_eq!(rotating, [false, true, true, true, false]);
    }
}
