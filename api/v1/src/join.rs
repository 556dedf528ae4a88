//! Joining the cell. A new machine fetches the CA certificate, which its token pins, and sends a
//! signing request for a key that it generated.
//!
//! A certificate is for exactly one process, whose id comes from the token or is generated here. It
//! is returned only after the use of the token is in the log. The private key never leaves the
//! machine. An admin can also request a certificate for any subject, and a process can renew its
//! own. A joining scheduler also gets the keys that encrypt secrets; a host never does.

use super::call::Call;
use super::errors::{Problem, ProblemKind};
use super::middleware::PresentedCertificate;
use super::operation::{Body, Content, HttpMethod, Operation, ResponseSpec, handler, schema_of};
use super::parameter::{Parameter, ParameterType};
use super::request::{WriteRequest, reading};
use super::{revocations, self_service, signing};
use actix_web::{HttpMessage as _, HttpResponse};
use berth_api_operations::access::{Denied, RequiredAccess};
use berth_api_operations::clock;
use berth_model::auth::certificate::CertificateSubject;
use berth_model::auth::token::Joiner;
use berth_model::availability::{Finding, Incident};
use berth_model::command::{CommandBody, Principal};
use berth_model::migration::MIGRATES_LABEL;
use berth_model::view::{CertificateRequest, CertificateView, JoinRequest, JoinedView, bounds};
use berth_model::{Access, Credential, EndpointId, Grant, HostId, Token};
use berth_scheduler::Fleet;
use berth_wire::pki::ISSUED_DAYS;
use berth_wire::tls::{Identity, Role};
use schemars::JsonSchema;
use serde::Serialize;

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
        parameters: &[&[Parameter::query(
            "replace",
            ParameterType::Text { least: 1, most: 255, pattern: bounds::NAME },
            "Take the identity of this lost host, and revoke its older certificates.",
        )]],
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
            ProblemKind::Conflict,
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
        parameters: &[&[
            Parameter {
                summary: "For an endpoint's certificate, the person or program that gets it.",
                ..super::users::HOLDER
            },
            Parameter::query(
                "days",
                ParameterType::Number { least: 1, most: ISSUED_DAYS as u64 },
                "The lifetime of a new certificate. A client then never gets a renewal.",
            ),
            Parameter::query(
                "moved",
                ParameterType::Truth,
                "Add the request's source address to the renewal of a node or scheduler.",
            ),
        ]],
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
        problems: &[
            ProblemKind::NotFound,
            ProblemKind::Contradiction,
            ProblemKind::NotSupported,
            ProblemKind::Unconfirmed,
        ],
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
    let identity = identity(call.api.tls.identity().cell.clone(), process);
    let mut write = WriteRequest::read(&call);
    write.principal = Principal::Token(id);
    write.names(&format!("{}/{}", identity.role, identity.id));
    call.request
        .extensions_mut()
        .insert(super::audit::BodyToken(Principal::Token(id), reading.fleet.clone()));
    if let Some(name) = call.text("replace") {
        check_replacement(&reading.fleet, process, name)?;
        // The old installation must never connect beside the new one. It is revoked only if signing works.
        signing::authority_for(&call, &identity)
            .await?
            .sign(&identity, &[], &body.signing_request)
            .map_err(signing::signing_error)?;
        let revoke = revocations::command(
            CertificateSubject::new(identity.role.as_str(), &identity.id),
            None,
        );
        write.submit(&call.api, EndpointId::SYSTEM, "revoke certificates", revoke).await?;
    }
    let (authority, address) =
        (signing::authority_for(&call, &identity).await?, signing::source_address(&call));
    let signed = authority.sign(&identity, address.as_deref().as_slice(), &body.signing_request);
    let mut view = JoinedView {
        identity: identity.to_string(),
        certificate: signed.map_err(signing::signing_error)?,
        authorities: authority.certificate_pem().to_owned(),
        schedulers: Default::default(),
        clusters: Vec::new(),
        kernel_driver_clusters: Vec::new(),
    };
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
    let is_new = call.number("days").is_some() && identity.role == Role::Client;
    let is_renewal_request = self_service::require(&call, identity.role, &identity.id)?;
    let earlier = call
        .request
        .conn_data::<PresentedCertificate>()
        .filter(|_| is_renewal_request && !is_new)
        .map(|it| it.0.clone());
    // Use an up-to-date read of the fleet: a stale state might not show that the caller's
    // credential has been revoked.
    let fleet = reading(&call).await?.fleet;
    if !call.caller.is_still_valid(&fleet) {
        return Err(Denied::Revoked.into());
    }
    revocations::check(role, &identity.id, &fleet)?;
    signing::sign(&call, identity, earlier, signing_request).await
}

/// Checks that a reinstalled machine may take the identity of a host.
fn check_replacement(fleet: &Fleet, process: Joiner, name: &str) -> Result<(), Problem> {
    let host = super::lookup::host(fleet, name)?;
    if process != Joiner::Host(host.id) {
        return Err(Problem::new(
            ProblemKind::Contradiction,
            "replace: the token is not for that host",
        ));
    }
    let may_run = |it: &Incident| {
        matches!(
            it.finding,
            Finding::Suspect | Finding::AgentDown | Finding::Partitioned | Finding::Isolated
        )
    };
    if host.is_connected() || fleet.incident_of(host.id).is_some_and(may_run) {
        let detail = format!(
            "host {name} may still be running; power it off and wait a minute, or choose another --name"
        );
        return Err(Problem::new(ProblemKind::Conflict, detail));
    }
    Ok(())
}

/// Looks up the token `text` and checks that it is a join token.
pub fn join_token<'a>(fleet: &'a Fleet, text: &str) -> Result<(&'a Token, Joiner), Problem> {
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
