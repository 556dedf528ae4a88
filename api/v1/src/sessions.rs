//! Gives a caller the other kind of credential: a browser needs a token, and a Docker context a certificate.
//!
//! Guarantees: the new credential has the rights of the old one, and ends with it. No further exchange extends it.

use super::api::newest;
use super::call::Call;
use super::errors::{Problem, ProblemKind, gone};
use super::operation::{Body, Content, HttpMethod, Operation, ResponseSpec, handler, schema_of};
use super::request::{WriteRequest, reading};
use super::{show, signing};
use actix_web::HttpResponse;
use berth_api_operations::access::{Connection, Denied, RequiredAccess};
use berth_api_operations::clock;
use berth_model::auth::credentials::CredentialCommand;
use berth_model::command::{NewToken, Principal};
use berth_model::view::{CallerCertificateRequest, CertificateView, NewTokenView};
use berth_model::{Access, CommandBody, Credential, EndpointId, FeatureLevel, Grant};
use berth_wire::pki::ISSUED_DAYS;
use berth_wire::tls::{Identity, Role};

const LIFETIME_MS: u64 = 12 * 3_600_000;
const DAY_MS: u64 = 86_400_000;

pub const OPERATIONS: &[Operation] = &[
    Operation {
        verb: HttpMethod::Post,
        path: "/v1/caller/token",
        id: "createCallerToken",
        needs: RequiredAccess::Endpoint(Access::Viewer),
        tag: "tokens",
        summary: "Get a token with the rights of the caller's certificate, for at most 12 hours.",
        parameters: &[],
        body: None,
        answers: &[ResponseSpec {
            status: 200,
            summary: "The new token and its secret.",
            content: &[Content::Json(schema_of::<NewTokenView>)],
            etag: false,
        }],
        problems: &[ProblemKind::Contradiction, ProblemKind::Conflict, ProblemKind::Unconfirmed],
        links: &[],
        handler: handler!(token),
    },
    Operation {
        verb: HttpMethod::Post,
        path: "/v1/caller/certificate",
        id: "createCallerCertificate",
        needs: RequiredAccess::Endpoint(Access::Viewer),
        tag: "tokens",
        summary: "Get a client certificate that stands for the caller's token.",
        parameters: &[],
        body: Some(Body {
            schema: schema_of::<CallerCertificateRequest>,
            required: true,
            example: include_str!("caller_certificate_example.json"),
        }),
        answers: &[ResponseSpec {
            status: 200,
            summary: "The certificate. It works as long as the token does.",
            content: &[Content::Json(schema_of::<CertificateView>)],
            etag: false,
        }],
        problems: &[ProblemKind::Contradiction, ProblemKind::Conflict, ProblemKind::NotSupported],
        links: &[],
        handler: handler!(certificate),
    },
];

async fn token(call: Call) -> Result<HttpResponse, Problem> {
    let (Principal::Certificate(own), Some(Connection::Certified(peer))) =
        (&call.caller.principal, call.request.conn_data())
    else {
        let detail = "this needs the certificate of a user or an endpoint; otherwise sign in, or use your token";
        return Err(Problem::new(ProblemKind::Contradiction, detail));
    };
    let lifetime_ms = peer.expires_at_ms.saturating_sub(clock::now().0).min(LIFETIME_MS);
    let scope = (call.caller.access, call.caller.endpoint.unwrap_or(EndpointId::SYSTEM));
    let command = |new| CredentialCommand::OpenSession { new, subject: own.holder.clone() };
    let token =
        open(&call, &WriteRequest::read(&call), ("console", lifetime_ms), scope, command).await?;
    Ok(HttpResponse::Ok().json(token))
}

/// Creates a token through `command`. Its name starts with `prefix`.
pub async fn open(
    call: &Call,
    write: &WriteRequest,
    (prefix, lifetime_ms): (&str, u64),
    (role, endpoint): (Access, EndpointId),
    command: impl FnOnce(NewToken) -> CredentialCommand,
) -> Result<NewTokenView, Problem> {
    let credential = Credential::random(&mut rand::rng());
    let (id, digest, grant) = (credential.id(), credential.digest(), Grant::Api(role));
    let name = format!("{prefix}-{:012x}", rand::random::<u64>() >> 16);
    let new = NewToken { id, name, endpoint, grant, digest, lifetime_ms: Some(lifetime_ms) };
    write.concerns(endpoint);
    let command = CommandBody::Credential(Box::new(command(new)));
    write.submit(&call.api, EndpointId::SYSTEM, "open session", command).await?;
    let fleet = newest(&call.api);
    let token = show::token(&fleet, fleet.token(id).ok_or_else(|| gone("token"))?);
    Ok(NewTokenView { token, secret: credential.reveal() })
}

async fn certificate(call: Call) -> Result<HttpResponse, Problem> {
    let CallerCertificateRequest { signing_request, .. } = call.body()?;
    let Principal::Token(id) = call.caller.principal else {
        return Err(Problem::new(ProblemKind::Contradiction, "this needs a token; send one"));
    };
    let fleet = reading(&call).await?.fleet;
    // A scheduler of an earlier release would look for an endpoint with the token's ID.
    fleet.check_level(FeatureLevel::SAFEGUARDS)?;
    let end = fleet.token(id).ok_or(Denied::UnknownToken)?.expires_at;
    let days =
        end.and_then(|end| u32::try_from(end.0.saturating_sub(clock::now().0) / DAY_MS + 1).ok());
    let identity =
        Identity::new(call.api.tls.identity().cell.clone(), Role::Endpoint, id.to_string());
    let authority =
        signing::authority_for(&call, &identity).await?.issuing_for(days.unwrap_or(ISSUED_DAYS));
    signing::check_current(&call, &authority)?;
    let certificate =
        authority.sign(&identity, &[], &signing_request).map_err(signing::signing_error)?;
    Ok(HttpResponse::Ok().json(CertificateView { certificate }))
}
