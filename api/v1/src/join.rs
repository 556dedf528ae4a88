//! Joining the cell. A new machine fetches the CA certificate, which its token pins, and sends a
//! signing request for a key that it generated.
//!
//! A certificate is for exactly one process, whose id comes from the token or is generated here. It
//! is returned only after the use of the token is in the log. The private key never leaves the
//! machine. An admin can also request a certificate for any subject, and a process can renew its
//! own. A joining scheduler also gets the keys that encrypt secrets; a host never does.
//!
//! The CA key is not kept in memory. It is read for each request, so a rotation takes effect
//! immediately.

use super::call::Call;
use super::errors::{Problem, ProblemKind};
use super::middleware::PresentedCertificate;
use super::operation::{Body, Content, HttpMethod, Operation, ResponseSpec, handler, schema_of};
use super::request::{WriteRequest, reading};
use super::{revocations, self_service};
use actix_web::{HttpResponse, web};
use berth_api_operations::access::{Denied, RequiredAccess};
use berth_api_operations::clock;
use berth_model::auth::token::Joiner;
use berth_model::command::{CommandBody, Principal};
use berth_model::migration::MIGRATES_LABEL;
use berth_model::view::{CertificateRequest, CertificateView, JoinRequest, JoinedView};
use berth_model::{Access, Credential, EndpointId, Grant, HostId, Token};
use berth_scheduler::Fleet;
use berth_wire::pki::{Authority, PkiError};
use berth_wire::tls::{Identity, Role};
use schemars::JsonSchema;
use serde::Serialize;
use std::path::PathBuf;

pub const OPERATIONS: &[Operation] = &[
    Operation {
        verb: HttpMethod::Get,
        path: "/v1/authority",
        id: "getAuthority",
        needs: RequiredAccess::Nothing,
        tag: "join",
        summary: "Get the cell's CA certificates in PEM. A new host verifies them against the \
                  digest in its join token.",
        parameters: &[],
        body: None,
        answers: &[ResponseSpec {
            status: 200,
            summary: "One certificate, or two during a CA rotation.",
            content: &[Content::Text("text/plain")],
            etag: false,
        }],
        problems: &[],
        links: &[],
        handler: handler!(authority),
    },
    Operation {
        verb: HttpMethod::Post,
        path: "/v1/join",
        id: "join",
        // The join token in the body authenticates the request.
        needs: RequiredAccess::Nothing,
        tag: "join",
        summary: "Exchange a join token and a signing request for a certificate.",
        parameters: &[],
        body: Some(Body {
            schema: schema_of::<JoinRequest>,
            required: true,
            example: include_str!("join_example.json"),
        }),
        answers: &[ResponseSpec {
            status: 200,
            summary: "The new identity and its certificate.",
            content: &[Content::Json(schema_of::<JoinResponse>)],
            etag: false,
        }],
        problems: &[
            ProblemKind::Unauthenticated,
            ProblemKind::NotFound,
            ProblemKind::Contradiction,
            ProblemKind::NotSupported,
            ProblemKind::Unconfirmed,
        ],
        links: &[],
        handler: handler!(join),
    },
    Operation {
        verb: HttpMethod::Post,
        path: "/v1/certificates",
        id: "issueCertificate",
        needs: RequiredAccess::Cell(Access::Admin),
        tag: "join",
        summary: "Issue a certificate. A caller that names its own subject gets a renewal with the \
                  same names and lifetime. Nodes and schedulers can only request renewals.",
        parameters: &[],
        body: Some(Body {
            schema: schema_of::<CertificateRequest>,
            required: true,
            example: include_str!("certificate_example.json"),
        }),
        answers: &[ResponseSpec {
            status: 200,
            summary: "The certificate.",
            content: &[Content::Json(schema_of::<CertificateView>)],
            etag: false,
        }],
        problems: &[ProblemKind::NotFound, ProblemKind::Contradiction, ProblemKind::NotSupported],
        links: &[],
        handler: handler!(issue),
    },
];

/// The credentials and addresses that a machine needs to join the cell.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "JoinedView")]
struct JoinResponse {
    #[serde(flatten)]
    joined: JoinedView,
    /// The content of the file with the keys that encrypt secrets. Only a scheduler gets it.
    #[serde(skip_serializing_if = "Option::is_none")]
    secret_keys: Option<String>,
}

async fn authority(call: Call) -> Result<HttpResponse, Problem> {
    let pem = call.api.tls.authorities_pem().to_owned();
    Ok(HttpResponse::Ok().content_type("text/plain; charset=utf-8").body(pem))
}

async fn join(call: Call) -> Result<HttpResponse, Problem> {
    let body: JoinRequest = call.body()?;
    let reading = reading(&call).await?;
    let (token, process) = join_token(&reading.fleet, &body.token)?;
    let (id, is_scheduler) = (token.id, matches!(process, Joiner::Replica(_)));
    let directory = authority_directory(&call)?;
    let identity = identity(call.api.tls.identity().cell.clone(), process);
    // Put the IP address from which the joining machine connected into its certificate, because
    // curl and Prometheus check the server's address against the certificate. Never include a name
    // that the client chooses.
    let address = call.request.peer_addr().map(|peer| peer.ip().to_string());
    let names: Vec<String> = address.into_iter().collect();
    let request = body.signing_request;
    let signed =
        web::block(move || issue_join_certificate(directory, identity, &names, &request)).await;
    let mut view = signed.map_err(shutting_down)??;
    let schedulers = reading.fleet.schedulers().map(|known| known.addresses).unwrap_or_default();
    view.schedulers = schedulers.iter().map(|(id, at)| (id.to_string(), at.to_string())).collect();
    view.clusters = reading.fleet.clusters().map(|cluster| cluster.name.clone()).collect();
    let suitable = reading.fleet.clusters().filter(|cluster| {
        let labels = reading
            .fleet
            .hosts_of(cluster.id)
            .filter_map(|host| host.facts.labels.get(MIGRATES_LABEL));
        let (switch, others): (Vec<_>, Vec<_>) = labels.partition(|it| it.contains(".switch"));
        switch.len() <= others.len()
    });
    view.kernel_driver_clusters = suitable.map(|cluster| cluster.name.clone()).collect();
    let mut write = WriteRequest::read(&call);
    write.principal = Principal::Token(id);
    let spend = CommandBody::SpendToken { id };
    write.submit(&call.api, EndpointId::SYSTEM, "spend token", spend).await?;
    tracing::info!(token = %id, identity = view.identity, "a machine joined the cell");
    let keys = if is_scheduler { call.api.scheduler.key_file().read().ok() } else { None };
    let secret_keys = keys.map(|keys| keys.export());
    Ok(HttpResponse::Ok().json(JoinResponse { joined: view, secret_keys }))
}

async fn issue(call: Call) -> Result<HttpResponse, Problem> {
    let CertificateRequest { role, id, signing_request } = call.body()?;
    let cell = call.api.tls.identity().cell.clone();
    let identity = Identity::new(cell, revocations::tls_role(role), id);
    let is_renewal_request = self_service::require(&call, identity.role, &identity.id)?;
    let earlier =
        call.request.conn_data::<PresentedCertificate>().filter(|_| is_renewal_request).cloned();
    // Use an up-to-date read of the fleet: a stale state might not show that the caller's
    // credential has been revoked.
    let fleet = reading(&call).await?.fleet;
    if !call.caller.is_still_valid(&fleet) {
        return Err(Denied::Revoked.into());
    }
    revocations::check(role, &identity.id, &fleet)?;
    sign(&call, identity, earlier, signing_request).await
}

/// Signs a certificate request. Renews the certificate `earlier` if it is given, and otherwise
/// issues a new certificate for `identity`.
pub(super) async fn sign(
    call: &Call,
    identity: Identity,
    earlier: Option<PresentedCertificate>,
    signing_request: String,
) -> Result<HttpResponse, Problem> {
    let directory = authority_directory(call)?;
    tracing::info!(%identity, is_renewal = earlier.is_some(), "certificate requested");
    let trusted = call.api.tls.authorities_pem().to_owned();
    let sign = move || {
        let authority = Authority::load(&directory).map_err(ca_unusable)?;
        // Refuse to sign during a CA rotation. Otherwise the holder of a leaked key could obtain a
        // certificate that stays valid after the old CA is retired.
        if is_rotating(&trusted, authority.certificate_pem()) {
            let detail =
                "the CA is being rotated; use `berth ca issue` until the rotation is finished";
            return Err(Problem::new(ProblemKind::NotSupported, detail));
        }
        let signed = match earlier {
            Some(earlier) => authority.renew(&earlier.0.into(), &signing_request),
            None => authority.sign(&identity, &[], &signing_request),
        };
        signed.map_err(signing_error)
    };
    let certificate = web::block(sign).await.map_err(shutting_down)??;
    Ok(HttpResponse::Ok().json(CertificateView { certificate }))
}

/// Returns true during a CA rotation, when this scheduler trusts a CA other than the signing CA.
fn is_rotating(trusted_pem: &str, stored_pem: &str) -> bool {
    trusted_pem.trim() != stored_pem.trim() || stored_pem.matches("BEGIN CERTIFICATE").count() > 1
}

fn authority_directory(call: &Call) -> Result<PathBuf, Problem> {
    let detail =
        "this scheduler has no CA key; use one that has `join.authority` in its configuration";
    call.api.authority.clone().ok_or_else(|| Problem::new(ProblemKind::NotSupported, detail))
}

fn shutting_down(_: actix_web::error::BlockingError) -> Problem {
    Problem::new(ProblemKind::Ending, "this scheduler is shutting down")
}

/// Looks up the token `text` and checks that it is a join token.
fn join_token<'a>(fleet: &'a Fleet, text: &str) -> Result<(&'a Token, Joiner), Problem> {
    let credential: Credential = text.parse().map_err(|_| Denied::UnknownToken)?;
    let token = fleet.authenticate_token(&credential, clock::now()).ok_or(Denied::UnknownToken)?;
    match token.grant {
        Grant::Join { process, .. } => Ok((token, process)),
        Grant::Api(_) => Err(Denied::UnknownToken.into()),
    }
}

fn identity(cell: String, process: Joiner) -> Identity {
    match process {
        Joiner::NewHost => {
            Identity::new(cell, Role::Node, HostId::random(&mut rand::rng()).to_string())
        }
        Joiner::Host(host) => Identity::new(cell, Role::Node, host.to_string()),
        Joiner::Replica(number) => Identity::new(cell, Role::Scheduler, number.to_string()),
    }
}

fn issue_join_certificate(
    directory: PathBuf,
    identity: Identity,
    names: &[String],
    request: &str,
) -> Result<JoinedView, Problem> {
    let authority = Authority::load(&directory).map_err(ca_unusable)?;
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    let certificate = authority.sign(&identity, &names, request).map_err(signing_error)?;
    Ok(JoinedView {
        identity: identity.to_string(),
        certificate,
        authorities: authority.certificate_pem().to_owned(),
        schedulers: Default::default(),
        clusters: Vec::new(),
        kernel_driver_clusters: Vec::new(),
    })
}

/// Maps a signing error to a problem. An invalid signing request is a client error.
fn signing_error(error: PkiError) -> Problem {
    if !matches!(error, PkiError::Certificate(_)) {
        return ca_unusable(error);
    }
    let detail = "signing_request: not a valid request signed by its own key";
    Problem::new(ProblemKind::Contradiction, detail).at("signing_request")
}

/// Logs the cause for the operator. The client gets only an internal error.
fn ca_unusable(error: PkiError) -> Problem {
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
