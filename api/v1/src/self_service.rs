//! Self-service operations: a node or scheduler may use its own certificate only for requests about
//! itself.
//!
//! | caller | operation | condition |
//! |---|---|---|
//! | both | `issueCertificate` | it renews its own certificate |
//! | a node | `shutDownHost`, `getHostDrain`, `getHost` | the host is its own |
//! | both | `checkJoin` | |
//! | a scheduler | `getSigning` | it gets the CA's key only while it is a voter |
//! | a scheduler | `addReplica`, `replaceReplica` | it adds itself; a removed replica's number is never reused |
//!
//! Every other operation treats such a certificate as unauthenticated.

use super::api::Api;
use super::call::Call;
use super::errors::Problem;
use super::lookup;
use actix_web::HttpRequest;
use berth_api_operations::access::{self, Caller, Claim, Denied};
use berth_model::Timestamp;
use berth_model::auth::certificate::{Certificate, CertificateSubject};
use berth_model::command::Principal;
use berth_scheduler::Consistency;
use berth_wire::tls::{Peer, Role};

pub const ROLES: [Role; 2] = [Role::Node, Role::Scheduler];

/// Admits a node or scheduler to a self-service operation. If the operation's subject is in the
/// body, the handler must also call [`require`].
pub async fn admit(
    operation: &str,
    peer: &Peer,
    request: &HttpRequest,
    api: &Api,
) -> Result<Caller, Problem> {
    let (role, id) = (peer.identity.role, peer.identity.id.as_str());
    let is_allowed = match (role, operation) {
        (_, "issueCertificate" | "checkJoin")
        | (Role::Scheduler, "addReplica" | "replaceReplica" | "getSigning") => true,
        (Role::Node, "shutDownHost" | "getHostDrain" | "getHost") => {
            let fleet = super::api::newest(api);
            let host = lookup::host(&fleet, request.match_info().get("host").unwrap_or_default());
            host.is_ok_and(|host| host.id.to_string() == id)
        }
        _ => false,
    };
    if !is_allowed {
        return Err(Denied::Nobody.into());
    }
    let holder = CertificateSubject::new(role.as_str(), id);
    let claim = Claim::Admin(Certificate { holder, issued_at: Timestamp(peer.issued_at_ms) });
    Ok(access::identify(&api.scheduler, claim, Consistency::Linearizable).await?)
}

/// Returns true if the caller's certificate has this role and id. Refuses a node or scheduler with
/// a different identity.
pub fn require(call: &Call, role: Role, id: &str) -> Result<bool, Denied> {
    let Principal::Certificate(Certificate { holder, .. }) = &call.caller.principal else {
        return Ok(false);
    };
    let is_own = *holder == CertificateSubject::new(role.as_str(), id);
    if !is_own && ROLES.iter().any(|role| role.as_str() == holder.role) {
        return Err(Denied::TooLittle { need: "an admin", held: "one of its processes" });
    }
    Ok(is_own)
}
