//! Certificates that were revoked before their expiry.
//!
//! Guarantees: from the revoking command on, no command authenticated with a revoked certificate is
//! applied. An entry may be dropped once all its certificates have expired, and there are at most
//! [`REVOCATIONS_MAX`]. Certificates of a removed endpoint are not valid for a new endpoint of the
//! same name, unless a thousand revocations have happened since. No replica is disconnected: a
//! replica that uses such a certificate needs a new one first.
//!
//! Does not: see certificates. Each listener checks the presented certificate against this list.

use crate::fleet::{ApplyContext, Fleet, hash};
use berth_model::auth::certificate::{Certificate, CertificateSubject, Revocation, Revocations};
use berth_model::change::{Answer, Change};
use berth_model::{FeatureLevel, Rejection, Timestamp};
use std::sync::Arc;

/// Maximum number of certificate revocations. The limit exists because every node receives the
/// whole list.
pub(in crate::fleet) const REVOCATIONS_MAX: usize = 1000;
/// Role names in the certificates of replicas and of tenants.
const SCHEDULER: &str = "scheduler";
const ENDPOINT: &str = "endpoint";
/// Maximum lifetime of an endpoint certificate. All replicas must use the same value, so changing
/// it requires a new feature level.
pub const ENDPOINT_CERTIFIED_MS: u64 = 826 * 24 * 60 * 60 * 1000;

/// The cell's certificate revocations. They are read far more often than changed, so one `Arc`
/// holds the whole list and a change copies it.
#[derive(Clone, Debug, Default, PartialEq)]
pub(in crate::fleet) struct RevocationList {
    entries: Arc<Revocations>,
    /// The earliest time at which a revocation expires and can be dropped.
    next_expiry: Option<Timestamp>,
    /// Hash of the entries, or 0 if there are none.
    hash: u64,
}

impl RevocationList {
    pub fn new(entries: Revocations) -> Self {
        let next_expiry = entries.values().map(|revocation| revocation.ends).min();
        let hash = if entries.is_empty() { 0 } else { hash::auxiliary_entry(&entries) };
        Self { entries: Arc::new(entries), next_expiry, hash }
    }

    pub fn expire(&mut self, now: Timestamp) {
        if self.next_expiry.is_some_and(|end| end <= now) {
            let mut left = (*self.entries).clone();
            left.retain(|_, revocation| revocation.ends > now);
            *self = Self::new(left);
        }
    }

    pub fn hash(&self) -> u64 {
        self.hash
    }
}

impl Fleet {
    /// Returns the active revocations, keyed by certificate subject.
    pub fn revocations(&self) -> &Arc<Revocations> {
        &self.revoked.entries
    }

    /// Returns whether the certificate is revoked.
    pub fn revokes(&self, certificate: &Certificate) -> bool {
        self.revoked_until(&certificate.holder) >= Some(certificate.issued_at)
    }

    /// The subject's certificates up to this time of issue are revoked.
    pub fn revoked_until(&self, subject: &CertificateSubject) -> Option<Timestamp> {
        subject.revocable_as().filter_map(|it| Some(self.revoked.entries.get(&it)?.at)).max()
    }

    /// A time of issue that covers all known certificates of the subject, whichever clock has dated them.
    fn last_issue(&self, subject: &CertificateSubject) -> Timestamp {
        // The certificates of nodes are not listed. After a revocation, the next is dated just after it.
        let unlisted = (subject.role == "node" && self.has_safeguards()).then(|| {
            let after = self.revoked_until(subject).map_or(0, |at| at.0.saturating_add(1));
            self.extension(&berth_model::Record::Cell).clock_jump().reached.max(Timestamp(after))
        });
        self.certificates_of(subject)
            .map(|(it, _)| it.issued_at)
            .chain(unlisted)
            .fold(self.time, Timestamp::max)
    }

    /// Revokes the certificates of `holder` that were issued up to `until` (default: now).
    /// `longest_ms` is the maximum lifetime of a certificate. Earlier revocations stay in effect.
    pub(in crate::fleet) fn revoke_certificates(
        &mut self,
        at: ApplyContext,
        holder: CertificateSubject,
        until: Option<Timestamp>,
        longest_ms: u64,
    ) -> Answer {
        if !holder.is_well_formed() {
            return Err(invalid(
                &holder,
                "must be a role and an id, such as client/alice".to_owned(),
            ));
        }
        let last = self.last_issue(&holder);
        let until = until.map_or(last, |until| until.min(last));
        let replica = Some(&holder).filter(|holder| holder.role == SCHEDULER);
        if let Some(replica) = replica.and_then(|holder| holder.id.parse().ok())
            && self.replica_info(replica).is_some_and(|info| info.certified_at <= until)
        {
            return Err(Rejection::ReplicaShows { replica });
        }
        let mut entries = (*self.revoked.entries).clone();
        let until = entries.get(&holder).map_or(until, |before| before.at.max(until));
        let ends = Timestamp(at.time.max(until).0.saturating_add(longest_ms));
        entries.insert(holder.clone(), Revocation { at: until, ends });
        if self.feature_level >= FeatureLevel::ENDPOINTS_REVOKED {
            self.evict_old_revocations(&mut entries);
        }
        if entries.len() > REVOCATIONS_MAX {
            let rule = format!(
                "at most {REVOCATIONS_MAX} revocations can be active; rotating the \
                     certificate authority clears them"
            );
            return Err(invalid(&holder, rule));
        }
        self.revoked = RevocationList::new(entries);
        self.end_certified_sessions(&holder);
        Ok(Change::CertificatesRevoked { at: until })
    }

    /// Revokes all certificates issued so far for a removed endpoint.
    pub(in crate::fleet) fn revoke_endpoint(&mut self, at: ApplyContext, name: &str) {
        let holder = CertificateSubject::new(ENDPOINT, name);
        // Record no revocation if the cell's feature level is too low, or if the endpoint's name is
        // not a valid certificate subject.
        if self.feature_level < FeatureLevel::ENDPOINTS_REVOKED || !holder.is_well_formed() {
            return;
        }
        let mut entries = (*self.revoked.entries).clone();
        let until = self.last_issue(&holder).max(self.revoked_until(&holder).unwrap_or(at.time));
        let ends = Timestamp(until.0.saturating_add(ENDPOINT_CERTIFIED_MS));
        entries.insert(holder, Revocation { at: until, ends });
        self.evict_old_revocations(&mut entries);
        self.revoked = RevocationList::new(entries);
    }

    /// Enforces `REVOCATIONS_MAX` by evicting the oldest revocations of removed endpoints.
    /// Endpoints are removed often, and such a revocation matters only in the rare case that the
    /// name is reused.
    fn evict_old_revocations(&self, entries: &mut Revocations) {
        if entries.len() > REVOCATIONS_MAX {
            entries.retain(|_, it| it.ends > self.time);
        }
        while entries.len() > REVOCATIONS_MAX {
            let removed = entries.iter().filter(|(holder, _)| {
                holder.role == ENDPOINT && !self.names.endpoints.contains_key(&holder.id)
            });
            let oldest = removed.min_by_key(|(_, revocation)| revocation.at);
            let Some(oldest) = oldest.map(|(holder, _)| holder.clone()) else { break };
            entries.remove(&oldest);
        }
    }

    /// Checks that the derived fields match the entries and that no entry has outlived its expiry.
    pub(in crate::fleet) fn check_revocations(&self) -> Result<(), String> {
        if RevocationList::new((*self.revoked.entries).clone()) != self.revoked {
            return Err(format!("revocations contradict themselves: {:?}", self.revoked));
        }
        match self.revoked.next_expiry {
            Some(end) if end <= self.time && !self.has_safeguards() => {
                Err("a revocation outlived its time".to_owned())
            }
            Some(_) | None => Ok(()),
        }
    }
}

fn invalid(holder: &CertificateSubject, rule: String) -> Rejection {
    Rejection::Invalid { what: "certificate".to_owned(), value: holder.to_string(), rule }
}
