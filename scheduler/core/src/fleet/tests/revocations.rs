//! Tests of certificate revocation: rejected commands, protection of replicas, and expiry of
//! revocations.

use super::super::testing::*;
use super::super::{Fleet, ReplicaInfo};
use crate::fleet::auth::revocations::REVOCATIONS_MAX;
use berth_model::auth::certificate::{Certificate, CertificateSubject};
use berth_model::change::Change;
use berth_model::command::{Command, CommandBody, Principal};
use berth_model::{EndpointId, FeatureLevel, Rejection, Timestamp};

const LONGEST_MS: u64 = 1000;

pub(super) fn revoke(role: &str, id: &str) -> CommandBody {
    let holder = CertificateSubject::new(role, id);
    CommandBody::RevokeCertificates { holder, until: None, longest_ms: LONGEST_MS }
}

fn revoke_until(role: &str, id: &str, until: u64) -> CommandBody {
    let (holder, until) = (CertificateSubject::new(role, id), Some(Timestamp(until)));
    CommandBody::RevokeCertificates { holder, until, longest_ms: LONGEST_MS }
}

fn alice(issued_at: u64) -> Certificate {
    Certificate {
        holder: CertificateSubject::new("client", "alice"),
        issued_at: Timestamp(issued_at),
    }
}

#[test]
fn revocation_rejects_earlier_certificates_and_accepts_later_ones() {
    let mut cell = Cell::shared(1);
    let drain = |issued_at| Command {
        principal: Principal::Certificate(alice(issued_at)),
        ..command(
            EndpointId::SYSTEM,
            CommandBody::SetMaintenance { host: host_id(1), maintenance: true },
        )
    };
    cell.apply_command(drain(cell.time)).unwrap();
    let revoked = cell.apply(revoke("client", "alice"));
    let at = cell.time;
    assert_eq!(revoked, Ok(Change::CertificatesRevoked { at: Timestamp(at) }));
    assert_eq!(cell.apply_command(drain(at)), Err(Rejection::CertificateRevoked));
    cell.apply_command(drain(at + 1)).unwrap();
    assert!(cell.fleet.revokes(&alice(at)) && !cell.fleet.revokes(&alice(at + 1)));
    let bob = Certificate { holder: CertificateSubject::new("client", "bob"), ..alice(at) };
    assert!(!cell.fleet.revokes(&bob));
    let decoded = Fleet::decode(&cell.fleet.encode()).unwrap();
    assert!(decoded.revokes(&alice(at)));
    assert_eq!(decoded.state_hash(), cell.fleet.state_hash());
}

#[test]
fn revocation_is_dropped_after_longest_certificate_lifetime() {
    let mut cell = Cell::new();
    let empty = cell.fleet.revoked.clone();
    cell.apply(revoke("client", "alice")).unwrap();
    let at = cell.time;
    cell.time = at + LONGEST_MS - 2;
    cell.apply(CommandBody::Release { ids: Vec::new() }).unwrap();
    assert!(cell.fleet.revokes(&alice(at)));
    cell.apply(CommandBody::Release { ids: Vec::new() }).unwrap();
    assert_eq!(cell.fleet.revoked, empty);
}

#[test]
fn current_certificate_of_replica_cannot_be_revoked() {
    let mut cell = Cell::new();
    cell.apply(speaks(2, FeatureLevel::FIRST)).unwrap();
    let refused = cell.apply(revoke("scheduler", "2"));
    assert_eq!(refused, Err(Rejection::ReplicaShows { replica: 2 }));
    assert!(cell.fleet.revocations().is_empty());
    // After the replica has published a new certificate, its old certificate can be revoked, but
    // the new one cannot. The certificate of a scheduler outside the Raft group can always be
    // revoked.
    let ReplicaInfo { newest, nodes, certified_at: old } = cell.fleet.replica_info(2).unwrap();
    let certified_at = Timestamp(cell.time);
    cell.apply(CommandBody::ReplicaSpeaks { replica: 2, newest, nodes, certified_at }).unwrap();
    assert_eq!(cell.apply(revoke("scheduler", "2")), Err(Rejection::ReplicaShows { replica: 2 }));
    cell.apply(revoke_until("scheduler", "2", certified_at.0 - 1)).unwrap();
    let certificate =
        |issued_at| Certificate { holder: CertificateSubject::new("scheduler", "2"), issued_at };
    assert!(
        cell.fleet.revokes(&certificate(old)) && !cell.fleet.revokes(&certificate(certified_at))
    );
    cell.apply(revoke("scheduler", "3")).unwrap();
}

#[test]
fn revocation_cutoff_spares_newer_certificates_and_never_decreases() {
    let mut cell = Cell::new();
    cell.apply(revoke_until("client", "alice", 700)).unwrap();
    assert!(cell.fleet.revokes(&alice(700)) && !cell.fleet.revokes(&alice(701)));
    let again = cell.apply(revoke_until("client", "alice", 500));
    assert_eq!(again, Ok(Change::CertificatesRevoked { at: Timestamp(700) }));
    // A revocation's cutoff time is clamped to the current time if it is in the future, so
    // certificates issued later stay valid.
    cell.apply(revoke_until("client", "alice", u64::MAX)).unwrap();
    assert!(cell.fleet.revokes(&alice(cell.time)) && !cell.fleet.revokes(&alice(cell.time + 1)));
}

#[test]
fn revocations_are_capped_and_need_a_subject() {
    let mut cell = Cell::new();
    for (role, id) in [("client", ""), ("", "a"), ("client", "a/b"), ("client", "a b")] {
        assert!(matches!(cell.apply(revoke(role, id)), Err(Rejection::Invalid { .. })), "{id}");
    }
    let mut held = (**cell.fleet.revocations()).clone();
    let one =
        berth_model::auth::certificate::Revocation { at: Timestamp(0), ends: Timestamp(u64::MAX) };
    held.extend(
        (0..REVOCATIONS_MAX).map(|n| (CertificateSubject::new("client", format!("c{n}")), one)),
    );
    cell.fleet.revoked = crate::fleet::auth::revocations::RevocationList::new(held);
    assert!(matches!(cell.apply(revoke("client", "one-more")), Err(Rejection::Invalid { .. })));
    cell.apply(revoke("client", "c0")).unwrap();
}

#[test]
fn removed_endpoint_certificates_are_invalid_for_new_endpoint_with_same_name() {
    let certificate = |issued_at| Certificate {
        holder: CertificateSubject::new("endpoint", "other"),
        issued_at: Timestamp(issued_at),
    };
    for level in [FeatureLevel::FIRST, FeatureLevel::ENDPOINTS_REVOKED] {
        let mut cell = Cell::new();
        cell.raise_level(level);
        let old = certificate(cell.time);
        cell.apply(CommandBody::RemoveEndpoint { id: OTHER_ENDPOINT }).unwrap();
        let (id, name) = (EndpointId::from_bytes([3; 16]), "other".to_owned());
        let defaults = Default::default();
        cell.apply(CommandBody::CreateEndpoint { id, name, defaults }).unwrap();
        let revoked = level >= FeatureLevel::ENDPOINTS_REVOKED;
        assert_eq!(
            cell.fleet.revokes(&old),
            revoked,
            "revocation depends on the feature level {level}"
        );
        assert!(!cell.fleet.revokes(&certificate(cell.time)));
    }
}

#[test]
fn oldest_endpoint_revocations_are_evicted_when_list_is_full() {
    let mut cell = Cell::new();
    cell.raise_level(FeatureLevel::ENDPOINTS_REVOKED);
    let revoke = |id: &str| {
        let holder = CertificateSubject::new("client", id);
        CommandBody::RevokeCertificates { holder, until: None, longest_ms: 1 << 40 }
    };
    cell.apply(revoke("alice")).unwrap();
    for n in 0..REVOCATIONS_MAX {
        let (id, name) = (EndpointId::from_bytes([3; 16]), format!("e{n}"));
        let defaults = Default::default();
        cell.apply(CommandBody::CreateEndpoint { id, name, defaults }).unwrap();
        cell.apply(CommandBody::RemoveEndpoint { id }).unwrap();
    }
    cell.apply(revoke("bob")).unwrap();
    let held = cell.fleet.revocations();
    let has = |role: &str, id: &str| held.contains_key(&CertificateSubject::new(role, id));
    assert_eq!(held.len(), REVOCATIONS_MAX);
    assert!(has("client", "alice") && has("client", "bob"));
    assert!(!has("endpoint", "e0") && !has("endpoint", "e1") && has("endpoint", "e2"));
}
