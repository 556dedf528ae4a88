//! Authentication and authorization, shared by `/v1` and the Docker endpoint.
//!
//! ```text
//! connection, headers ─► claim (pure) ─► fleet lookup ─► Caller ─► may(RequiredAccess) ─► handler
//! ```
//!
//! Access is denied by default. A token or certificate is checked against the fleet at a read
//! index, so every replica rejects a revoked one immediately. Without a leader the replica uses its
//! local state. It cannot show more than that state, and it cannot change anything.
//!
//! | credential | identity |
//! |---|---|
//! | a token | the token's role and scope |
//! | a certificate `berth://<cell>/client/<id>` | an admin of the cell |
//! | a certificate `berth://<cell>/endpoint/<name>` | an operator of that endpoint |
//! | a certificate `berth://<cell>/endpoint/<token's ID>` | that token's |
//! | a certificate `berth://<cell>/monitor/<id>` | may only read metrics and service discovery |
//! | none, from a program on this machine | an admin of the cell |

mod claim;
mod limits;
mod register;

pub use claim::{Claim, Connection, certificate, may_serve_page};
pub use limits::{Slot, TenantLimits};
pub use register::{note_use, recording};

use crate::clock;
use berth_model::command::Principal;
use berth_model::{Access, EndpointId, Grant, Token};
use berth_scheduler::{Consistency, Fleet, ReadError, Scheduler};
use berth_wire::tls::Role;
use std::sync::Arc;
use std::time::Duration;

/// Certificate roles that the APIs accept.
pub const ROLES: [Role; 2] = [Role::Client, Role::Endpoint];

/// Interval at which the credential of an open stream is checked again, and so the longest time
/// that a stream stays open after its token has expired.
const RECHECK_INTERVAL: Duration = Duration::from_secs(10);

/// An authenticated caller.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Caller {
    pub principal: Principal,
    pub access: Access,
    /// The endpoint that the caller is limited to, or `None` for access to the whole cell.
    pub endpoint: Option<EndpointId>,
}

/// The access that an operation requires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequiredAccess {
    /// The operation requires no authentication. An example is a load balancer's health probe.
    Nothing,
    /// Requires this role with cell-wide scope.
    Cell(Access),
    /// Requires this role on at least one endpoint. The operation shows and changes only the
    /// objects that the caller may access.
    Endpoint(Access),
}

/// Why a request is denied.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Denied {
    #[error(
        "authentication required: send a token (Authorization: Bearer …) or a client certificate"
    )]
    Nobody,
    #[error(
        "unknown token: it was revoked or used up, has expired, or was never issued; see `berth login`"
    )]
    UnknownToken,
    #[error("the certificate was revoked; ask an admin for a new one, or for a token")]
    Revoked,
    #[error("the certificate belongs to an endpoint that does not exist")]
    UnknownEndpoint,
    #[error(
        "this operation requires {need} of the cell, and you are {held}; ask an admin for a token"
    )]
    TooLittle { need: &'static str, held: &'static str },
    #[error("your access is limited to the objects of your own endpoint")]
    OtherEndpoint,
    #[error(
        "the endpoint's limit of {per_second} requests per second is exceeded; try again later"
    )]
    Throttled { per_second: u32 },
    #[error("the endpoint may have {most} open {what} on one scheduler; wait, or use another")]
    TooManyOpen { what: &'static str, most: usize },
    #[error(transparent)]
    Unread(#[from] ReadError),
}

impl Caller {
    /// Returns a cell-wide admin. Used for the local user, client certificates and the scheduler's
    /// own requests.
    pub fn admin(principal: Principal) -> Self {
        Self { principal, access: Access::Admin, endpoint: None }
    }

    /// Returns an unprivileged caller for operations that need no authentication.
    pub fn anonymous() -> Self {
        let endpoint = Some(EndpointId::SYSTEM);
        Self { principal: Principal::Local, access: Access::Viewer, endpoint }
    }

    pub fn may(&self, need: RequiredAccess) -> Result<(), Denied> {
        let (access, cell_wide) = match need {
            RequiredAccess::Nothing => return Ok(()),
            RequiredAccess::Cell(access) => (access, true),
            RequiredAccess::Endpoint(access) => (access, false),
        };
        if self.access < access {
            return Err(Denied::TooLittle { need: title(access), held: title(self.access) });
        }
        match self.endpoint {
            Some(_) if cell_wide => Err(Denied::OtherEndpoint),
            Some(_) | None => Ok(()),
        }
    }

    /// Whether the caller's credential is still valid. An open stream must end once its token
    /// expires or is revoked, or its certificate is revoked.
    pub fn is_still_valid(&self, fleet: &Fleet) -> bool {
        match &self.principal {
            Principal::Token(id) => {
                let now = clock::now();
                let token = fleet.token(*id);
                token.is_some_and(|token| token.expires_at.is_none_or(|end| now < end))
            }
            Principal::Certificate(certificate) => !fleet.revokes(certificate),
            Principal::Local | Principal::Node(_) | Principal::Scheduler(_) => true,
        }
    }

    /// Resolves when the caller's credential becomes invalid, so that its open streams must end.
    /// Never resolves for the local user.
    pub async fn credential_invalidated(&self, scheduler: &Scheduler) {
        if self.principal == Principal::Local {
            return std::future::pending().await;
        }
        let mut fleets = scheduler.watch();
        loop {
            let fleet = fleets.borrow_and_update().clone();
            if !self.is_still_valid(&fleet) {
                return;
            }
            // A token can expire without any change to the fleet, so also recheck on a timer.
            if let Ok(Err(_)) = tokio::time::timeout(RECHECK_INTERVAL, fleets.changed()).await {
                // The channel of fleet updates has closed, so the scheduler is shutting down. Never
                // resolve, because the shutdown ends the caller's streams anyway.
                return std::future::pending().await;
            }
        }
    }

    /// Whether the caller may access objects of the endpoint `owner`.
    pub fn reaches(&self, owner: EndpointId) -> bool {
        self.endpoint.is_none_or(|own| own == owner)
    }
}

fn title(access: Access) -> &'static str {
    match access {
        Access::Viewer => "a viewer",
        Access::Operator => "an operator",
        Access::Admin => "an admin",
    }
}

/// Authenticates the identity that a request claims. `consistency` is the read consistency with
/// which the request itself will be answered.
pub async fn identify(
    scheduler: &Scheduler,
    claim: Claim,
    consistency: Consistency,
) -> Result<Caller, Denied> {
    if let Claim::Local = claim {
        return Ok(Caller::admin(Principal::Local));
    }
    let fleet = read_newest_fleet(scheduler, consistency).await?;
    resolve_claim(&claim, &fleet)
}

/// Applies the request rate limit of the endpoint to which the request's credential belongs. Looks
/// the credential up in this replica's local state, so a flood of requests causes no Raft
/// read-index traffic. Also returns the caller that this lookup found, if any.
pub async fn throttle(
    scheduler: &Scheduler,
    limits: &TenantLimits,
    claim: &Claim,
) -> (Option<Caller>, Result<(), Denied>) {
    let fleet = scheduler.watch().borrow().clone();
    let caller = resolve_claim(claim, &fleet).ok();
    let endpoint = caller.as_ref().and_then(|caller| fleet.endpoint(caller.endpoint?));
    let rate = endpoint.and_then(|it| Some((it.id, it.policy.requests_per_second?)));
    drop(fleet);
    let now = tokio::time::Instant::now();
    let delay = rate.map_or(Ok(Duration::ZERO), |(id, rate)| {
        limits.delay((id, limits::Requests::All), rate, now)
    });
    if let Ok(delay) = delay
        && !delay.is_zero()
    {
        tokio::time::sleep(delay).await;
    }
    (caller, delay.map(drop))
}

/// Looks up the claimed identity in the fleet and returns the authenticated caller.
fn resolve_claim(claim: &Claim, fleet: &Fleet) -> Result<Caller, Denied> {
    match claim {
        Claim::Local => Ok(Caller::admin(Principal::Local)),
        Claim::Admin(credential) | Claim::Tenant(credential) if fleet.revokes(credential) => {
            Err(Denied::Revoked)
        }
        Claim::Admin(credential) => Ok(Caller::admin(Principal::Certificate(credential.clone()))),
        Claim::Tenant(credential) => {
            if let Some(id) = credential.holder.token()
                && fleet.endpoint_named(credential.holder.name()).is_none()
            {
                let is_valid = |it: &&Token| it.expires_at.is_none_or(|end| clock::now() < end);
                return token_caller(fleet.token(id).filter(is_valid));
            }
            let endpoint =
                fleet.endpoint_named(credential.holder.name()).ok_or(Denied::UnknownEndpoint)?;
            let principal = Principal::Certificate(credential.clone());
            Ok(Caller { principal, access: Access::Operator, endpoint: Some(endpoint.id) })
        }
        Claim::Token(credential) => {
            token_caller(fleet.authenticate_token(credential, clock::now()))
        }
    }
}

fn token_caller(token: Option<&Token>) -> Result<Caller, Denied> {
    let Some(Token { id, grant: Grant::Api(access), meta, .. }) = token else {
        return Err(Denied::UnknownToken);
    };
    let endpoint = (meta.endpoint != EndpointId::SYSTEM).then_some(meta.endpoint);
    Ok(Caller { principal: Principal::Token(*id), access: *access, endpoint })
}

async fn read_newest_fleet(
    scheduler: &Scheduler,
    consistency: Consistency,
) -> Result<Arc<Fleet>, ReadError> {
    // If the cell has no leader and the request allows a stale read, use this replica's local state
    // at once. Otherwise such requests could fill the queue of reads that wait for a leader.
    if consistency == Consistency::Stale && scheduler.replica().leader.is_none() {
        return Ok(scheduler.read(Consistency::Stale).await?.fleet);
    }
    match scheduler.read(Consistency::Linearizable).await {
        Ok(reading) => Ok(reading.fleet),
        Err(ReadError::NoLeader | ReadError::TimedOut) => {
            Ok(scheduler.read(Consistency::Stale).await?.fleet)
        }
        Err(error @ (ReadError::Full | ReadError::Stopped)) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use berth_metrics::Registry;
    use berth_model::auth::certificate::{Certificate, CertificateSubject};
    use berth_model::cluster::ClusterPolicy;
    use berth_model::{CellId, Timestamp};
    use berth_scheduler::{BootstrapOptions, Options};
    use berth_wire::pki::Authority;
    use berth_wire::tls::{Identity, Tls};
    use futures_util::FutureExt as _;
    use std::net::SocketAddr;
    use std::path::Path;

    /// Starts one replica of a three-replica group whose peers are unreachable.
    async fn start_isolated_replica(directory: &Path) -> Scheduler {
        let cell = CellId::random(&mut rand::rng()).to_string();
        let authority = Authority::create(&cell, &directory.join("ca")).unwrap();
        let identity = Identity::new(cell, Role::Scheduler, "1");
        let tls = authority.issue_files(&identity, &[], directory, "own").unwrap();
        let address = |port| SocketAddr::from(([127, 0, 0, 1], port));
        let peers = (1..=3_u16).map(|id| (u64::from(id), address(id))).collect();
        let mut raft = berth_raft::Options::new(1, peers, address(0), directory.join("raft"));
        raft.log_prefill_bytes = 0;
        let clusters = vec![("main".to_owned(), ClusterPolicy::default())];
        let bootstrap = BootstrapOptions { clusters, endpoints: Vec::new() };
        let options = Options::new(raft, address(0), bootstrap);
        berth_scheduler::start(options, Tls::load(&tls).unwrap(), &Registry::new()).await.unwrap()
    }

    #[test]
    fn authentication_for_stale_read_does_not_wait_for_leader() {
        actix_rt::System::new().block_on(async {
            let directory = tempfile::tempdir().unwrap();
            let scheduler = start_isolated_replica(directory.path()).await;
            let certificate = Certificate {
                holder: CertificateSubject::new("client", "a"),
                issued_at: Timestamp(1),
            };
            let caller = identify(&scheduler, Claim::Admin(certificate), Consistency::Stale);
            assert!(caller.now_or_never().expect("ready without waiting").is_ok());
            scheduler.shutdown().await;
        });
    }

    #[test]
    fn authorization_checks_role_and_scope() {
        let of = |access, endpoint| Caller { principal: Principal::Local, access, endpoint };
        let own = EndpointId::from_bytes([1; 16]);
        for held in Access::ALL {
            for needed in Access::ALL {
                let enough = held >= needed;
                let (cell, tenant) = (of(held, None), of(held, Some(own)));
                assert_eq!(cell.may(RequiredAccess::Cell(needed)).is_ok(), enough);
                assert_eq!(cell.may(RequiredAccess::Endpoint(needed)).is_ok(), enough);
                assert_eq!(tenant.may(RequiredAccess::Endpoint(needed)).is_ok(), enough);
                assert!(tenant.may(RequiredAccess::Cell(needed)).is_err());
            }
        }
        assert!(of(Access::Viewer, Some(own)).may(RequiredAccess::Nothing).is_ok());
    }

    #[test]
    fn tenant_accesses_only_own_endpoint() {
        let [own, other] = [1, 2].map(|n| EndpointId::from_bytes([n; 16]));
        let of = |endpoint| Caller { endpoint, ..Caller::admin(Principal::Local) };
        assert!(of(None).reaches(own) && of(Some(own)).reaches(own));
        assert!(!of(Some(own)).reaches(other) && !of(Some(own)).reaches(EndpointId::SYSTEM));
    }
}
