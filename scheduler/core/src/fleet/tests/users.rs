//! The credentials of users, also under a wrong clock.

use crate::fleet::{Fleet, testing::*};
use berth_model::auth::certificate::{Certificate, CertificateSubject};
use berth_model::auth::credentials::{CertificateRecord, CredentialCommand};
use berth_model::auth::sign_in::{GroupGrant, SignIn};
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

pub(super) fn provider() -> SignIn {
    let text = |text: &str| text.to_owned();
    let groups =
        vec![GroupGrant { group: text("g"), role: Access::Viewer, endpoint: EndpointId::SYSTEM }];
    SignIn {
        name: text("a"),
        issuer: text("b"),
        client_id: text("c"),
        scopes: Some(vec![text("d")]),
        user_claim: None,
        groups_claim: text("e"),
        lifetime_seconds: 9,
        ca: Some(text("f")),
        groups,
    }
}

pub(super) fn session(n: u8) -> NewToken {
    let CredentialCommand::CreateToken { new, .. } = token_of(&format!("t{n}"), n, Some(YEAR_MS))
    else {
        unreachable!()
    };
    new
}

fn sign_in(cell: &mut Cell, n: u8, subject: &str, name: &str) -> bool {
    let command = CredentialCommand::SignIn {
        new: session(n),
        subject: subject.to_owned(),
        name: name.to_owned(),
    };
    cell.apply_as_system(CommandBody::Credential(Box::new(command))).is_ok()
}

#[test]
fn removed_user_cannot_sign_in_under_a_new_name_or_account_until_allowed() {
    let mut cell = Cell::mobile(1);
    apply(&mut cell, CredentialCommand::SetSignIn(Some(provider())));
    assert!(sign_in(&mut cell, 1, "1", "bob") && sign_in(&mut cell, 2, "1", "robert"));
    assert_eq!(holders(&cell.fleet), ["bob"; 2]);
    apply(&mut cell, CredentialCommand::RemoveUser("bob".to_owned()));
    cell.fleet = Fleet::decode(&cell.fleet.encode()).unwrap();
    let attempts = [(3, "1", "robert"), (4, "2", "bob"), (5, "3", "carol")];
    assert_eq!(
        attempts.map(|(n, subject, name)| sign_in(&mut cell, n, subject, name)),
        [false, false, true]
    );
    apply(&mut cell, CredentialCommand::AllowUser("bob".to_owned()));
    assert!(sign_in(&mut cell, 6, "1", "robert"));
    assert_eq!(holders(&cell.fleet), ["carol", "bob"]);
}

#[test]
fn many_sign_ins_replace_only_the_oldest_sessions_of_their_user() {
    let mut cell = Cell::mobile(1);
    apply(&mut cell, token_of("bob", 1, None));
    assert!(
        sign_in(&mut cell, 2, "2", "carol") && (3..60).all(|n| sign_in(&mut cell, n, "1", "bob"))
    );
    let left = Vec::from_iter(cell.fleet.tokens().map(|it| it.id.as_bytes()[0]));
    assert_eq!(left, Vec::from_iter([1, 2].into_iter().chain(10..60)));
}

#[test]
fn session_of_a_certificate_ends_with_its_revocation() {
    let mut cell = Cell::mobile(1);
    for (n, user) in [(1, Some("bob")), (2, Some("carol")), (3, None)] {
        let subject = CertificateSubject::new("endpoint", "team").held_by(user);
        apply(&mut cell, CredentialCommand::OpenSession { new: session(n), subject });
    }
    for (role, id, left) in
        [("client", "bob", &["carol", "console@team"][..]), ("endpoint", "team", &[])]
    {
        let (holder, until, longest_ms) = (CertificateSubject::new(role, id), None, YEAR_MS);
        cell.apply_as_system(CommandBody::RevokeCertificates { holder, until, longest_ms })
            .unwrap();
        assert_eq!(holders(&cell.fleet), left);
    }
}
