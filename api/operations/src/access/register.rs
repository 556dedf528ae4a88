//! Enters certificates in the cell's list: when it issues them, or else at their first use.

use super::{Connection, certificate};
use berth_model::auth::credentials::{CERTIFICATES_MAX, CertificateRecord, CredentialCommand};
use berth_model::command::Principal;
use berth_model::{CommandBody, EndpointId, FeatureLevel, RequestId, Timestamp};
use berth_scheduler::{Fleet, Request, Scheduler};
use berth_wire::pki::UNREVOKED_MS;
use berth_wire::tls::{Peer, Role};
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the command that lists the certificate, unless it is listed or is not to be listed.
pub fn recording(fleet: &Fleet, peer: &Peer, creator: Option<String>) -> Option<CommandBody> {
    let (certificate, expires_at) = (certificate(peer), Timestamp(peer.expires_at_ms));
    let known = fleet.certificates().get(&(certificate.holder.clone(), certificate.issued_at));
    let is_wanted = known.is_none_or(|it| it.expires_at < expires_at)
        && fleet.feature_level() >= FeatureLevel::SAFEGUARDS
        && [Role::Client, Role::Endpoint, Role::Monitor].contains(&peer.identity.role)
        && peer.issued_at_ms != UNREVOKED_MS
        && certificate.holder.token().is_none();
    let record = CertificateRecord { creator, expires_at };
    is_wanted.then(|| {
        CommandBody::Credential(Box::new(CredentialCommand::RecordCertificate {
            certificate,
            record,
        }))
    })
}

/// Call this for an authenticated request. After a failure, the next request tries again.
pub async fn note_use(scheduler: &Scheduler, connection: &Connection) {
    let Connection::Certified(peer) = connection else { return };
    let (fleet, status) = (scheduler.watch().borrow().clone(), scheduler.replica());
    let is_possible = status.leader.is_some() && fleet.certificates().len() < CERTIFICATES_MAX;
    let Some(body) = recording(&fleet, peer, None).filter(|_| is_possible) else { return };
    let request = Request {
        principal: Principal::Scheduler(status.id),
        endpoint: EndpointId::SYSTEM,
        key: None,
        request_id: RequestId::random(&mut rand::rng()),
        traceparent: None,
        deadline: TIMEOUT,
        condition: None,
        body,
    };
    if let Err(error) = scheduler.submit(request).await {
        tracing::debug!(%error, "cannot list a certificate");
    }
}
