//! The audit entry of one request, which is completed while the request is served and written when
//! it is dropped.

use super::AuditLog;
use crate::access::{self, Caller, Connection};
use crate::{SharedState, clock};
use berth_model::command::Principal;
use berth_model::view::{AuditEntry, NamedAuditEntry, SYSTEM_ENDPOINT};
use berth_model::{EndpointId, RequestId};
use berth_scheduler_core::fleet::Fleet;
use std::net::IpAddr;
use std::sync::Arc;

const DENIED: &str = "denied";
const FAILED: &str = "failed";
const THROTTLED: &str = "throttled";
/// Maximum length in characters of an entry's client-supplied object name.
const OBJECT_MAX: usize = 512;

/// Reports the success or failure of an operation that streams its progress, and whose status is
/// therefore sent before the result is known.
#[derive(Clone)]
pub struct LateOutcome(pub tokio::sync::watch::Receiver<Option<bool>>);

pub struct AuditRecord {
    log: Option<Arc<AuditLog>>,
    entry: AuditEntry,
    user: Option<String>,
    /// Whether the request is always written to the audit log. If false, it is written only if it
    /// is denied.
    is_audited: bool,
    is_tenant: bool,
}

impl AuditRecord {
    pub fn begin(
        shared: &SharedState,
        api: &str,
        (method, route): (&str, &str),
        request: RequestId,
        address: Option<IpAddr>,
    ) -> AuditRecord {
        let entry = AuditEntry {
            request_id: request.to_string(),
            principal: "anonymous".to_owned(),
            address: address.map(|address| address.to_string()),
            endpoint: SYSTEM_ENDPOINT.to_owned(),
            endpoint_id: EndpointId::SYSTEM.to_string(),
            api: api.to_owned(),
            action: format!("{method} {route}"),
            result: "interrupted".to_owned(),
            ..AuditEntry::default()
        };
        AuditRecord {
            log: shared.audit.clone(),
            entry,
            user: None,
            is_audited: false,
            is_tenant: false,
        }
    }

    pub fn audit(&mut self, is_audited: bool) {
        self.is_audited = is_audited;
    }

    /// Names the connection's certificate, so that the entry has it even if it is revoked.
    pub fn set_connection(&mut self, fleet: &Fleet, connection: &Connection) {
        if let Connection::Certified(peer) = connection {
            self.set_principal(fleet, &Principal::Certificate(access::certificate(peer)));
        }
    }

    pub fn set_principal(&mut self, fleet: &Fleet, principal: &Principal) {
        self.entry.principal = principal.to_string();
        self.user = fleet.user_of(principal).map(str::to_owned);
        if let Principal::Certificate(it) = principal {
            self.entry.principal = format!("{}/{}", it.holder.role, it.holder.name());
        }
        if let Principal::Token(id) = principal {
            self.entry.token = fleet.token(*id).map(|token| token.name.clone());
        }
    }

    pub fn set_caller(&mut self, fleet: &Fleet, caller: &Caller) {
        self.set_principal(fleet, &caller.principal);
        if let Some(own) = caller.endpoint {
            self.set_endpoint(fleet, own);
            self.is_tenant = true;
        }
    }

    /// Sets the endpoint under which the audit entry is recorded, unless the caller is a tenant. A
    /// tenant's entry stays under the tenant's own endpoint, so that no other tenant can read it.
    pub fn set_endpoint(&mut self, fleet: &Fleet, id: EndpointId) {
        if let Some(endpoint) = fleet.endpoint(id).filter(|_| !self.is_tenant) {
            self.entry.endpoint.clone_from(&endpoint.name);
            self.entry.endpoint_id = id.to_string();
        }
    }

    /// Adds the name of an object that the request refers to, such as an image, to the audit entry.
    /// Skips a name that may contain a URL's credentials.
    pub fn add_object(&mut self, name: &str) {
        let is_credential = name.matches('@').count() > name.matches("@sha256:").count();
        if name.is_empty() || is_credential {
            return;
        }
        let object = self.entry.object.get_or_insert_default();
        let separator = if object.is_empty() { "" } else { " " };
        let remaining = OBJECT_MAX.saturating_sub(object.chars().count());
        object.extend(separator.chars().chain(name.chars()).take(remaining));
    }

    /// Writes the entry once the result of a request is known, whose `status` was already sent.
    pub fn finish_later(mut self, status: u16, LateOutcome(mut outcome): LateOutcome) {
        tokio::spawn(async move {
            match outcome.wait_for(Option::is_some).await.map(|succeeded| *succeeded) {
                Ok(Some(true)) => self.finish(status),
                Ok(_) => {
                    (self.entry.result, self.entry.status) = (FAILED.to_owned(), Some(status));
                    drop(self);
                }
                // The client disconnected before the operation had a result, which cancels the
                // operation.
                Err(_) => drop(self),
            }
        });
    }

    pub fn finish(mut self, status: u16) {
        let result = match status {
            ..=399 => "ok",
            401 | 403 => DENIED,
            429 => THROTTLED,
            _ => FAILED,
        };
        self.is_audited |= [DENIED, THROTTLED].contains(&result);
        (self.entry.result, self.entry.status) = (result.to_owned(), Some(status));
    }
}

impl Drop for AuditRecord {
    fn drop(&mut self) {
        if let Some(log) = self.log.as_ref().filter(|_| self.is_audited) {
            (self.entry.at_ms, self.entry.replica) = (clock::now().0, log.replica);
            log.append(&NamedAuditEntry {
                entry: std::mem::take(&mut self.entry),
                user: self.user.take(),
            });
        }
    }
}
