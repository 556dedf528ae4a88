//! The credentials of users, also under a wrong clock.

use crate::fleet::{Fleet, testing::*};
use berth_model::auth::certificate::{Certificate, CertificateSubject};
use berth_model::auth::credentials::{CertificateRecord, CredentialCommand};
use berth_model::auth::token::Digest;
use berth_model::command::NewToken;
use berth_model::{Access, CommandBody, EndpointId, Grant, Timestamp};

const YEAR_MS: u64 = 365 * 86_400_000;

pub(super) fn token_of(holder: &str, n: u8, lifetime_ms: Option<u64>) -> CredentialCommand {
    let (name, grant, digest) =
        (holder.to_owned(), Grant::Api(Access::Admin), Digest::from_bytes([n; 32]));
    let new = NewToken {
        id: berth_model::TokenId::from_bytes([n; 16]),
        name,
        endpoint: EndpointId::SYSTEM,
        grant,
        digest,
        lifetime_ms,
    };
    CredentialCommand::CreateToken { new, holder: holder.to_owned(), creator: "bob".to_owned() }
}

fn apply(cell: &mut Cell, command: CredentialCommand) {
    cell.apply_as_system(CommandBody::Credential(Box::new(command))).unwrap();
}

fn holders(fleet: &Fleet) -> Vec<&str> {
    fleet.tokens().filter_map(|it| it.holder()).collect()
}

#[test]
fn removal_covers_a_certificate_from_a_fast_clock_and_spares_other_users() {
    let mut cell = Cell::mobile(1);
    let all = [Some("bob"), Some("carol"), None].map(|user| Certificate {
        holder: CertificateSubject::new("endpoint", "bob").held_by(user),
        issued_at: Timestamp(cell.time + YEAR_MS),
    });
    for certificate in all.clone() {
        let record = CertificateRecord { creator: None, expires_at: Timestamp(u64::MAX) };
        apply(&mut cell, CredentialCommand::RecordCertificate { certificate, record });
    }
    for command in [
        token_of("bob", 1, None),
        token_of("carol", 2, None),
        CredentialCommand::RemoveUser("bob".to_owned()),
    ] {
        apply(&mut cell, command);
    }
    let fleet = Fleet::decode(&cell.fleet.encode()).unwrap();
    assert_eq!(
        (all.map(|it| fleet.revokes(&it)), holders(&fleet)),
        ([true, false, false], vec!["carol"])
    );
}

#[test]
fn rewind_returns_expired_tokens_shortens_new_ones_and_keeps_revocations() {
    let mut cell = Cell::mobile(1);
    for command in [
        token_of("old", 1, Some(YEAR_MS)),
        token_of("new", 2, Some(YEAR_MS)),
        CredentialCommand::RemoveUser("bob".to_owned()),
    ] {
        apply(&mut cell, command);
    }
    let now = cell.time;
    cell.time += 3 * YEAR_MS;
    apply(&mut cell, token_of("new", 3, Some(5000)));
    assert_eq!(holders(&cell.fleet), ["new"]);
    let mut fleet = Fleet::decode(&cell.fleet.encode()).unwrap();
    fleet.rewind(cell.index + 1, Timestamp(now));
    assert_eq!((holders(&fleet), fleet.revocations().len()), (vec!["old", "new"], 1));
    assert_eq!(
        fleet.token(berth_model::TokenId::from_bytes([3; 16])).unwrap().expires_at,
        Some(Timestamp(now + 5000))
    );
}

#[test]
fn clock_that_is_behind_shortens_no_token_and_ages_no_container() {
    let mut cell = Cell::mobile(1);
    let past = Timestamp(cell.time);
    for n in 1..=9 {
        cell.time += 3_600_000;
        apply(&mut cell, token_of(&format!("user{n}"), n, Some(YEAR_MS)));
    }
    cell.create(9, 100, demand());
    let before = cell.fleet.clone();
    cell.fleet.rewind(cell.index + 1, past);
    assert!(
        cell.fleet.tokens().eq(before.tokens()) && cell.fleet.containers().eq(before.containers())
    );
}
