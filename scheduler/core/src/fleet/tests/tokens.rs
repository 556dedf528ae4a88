//! Tests of tokens: authentication, expiry, revocation and use counts.

use super::super::testing::*;
use berth_model::auth::token::{Digest, Joiner};
use berth_model::change::Change;
use berth_model::command::{Command, CommandBody, NewToken, Principal};
use berth_model::rejection::NameKind;
use berth_model::{
    Access, Credential, EndpointId, Grant, HostState, Rejection, Timestamp, TokenId,
};

pub(super) fn token_id(n: u8) -> TokenId {
    TokenId::from_bytes([n; 16])
}

/// Returns a cell-wide token that never expires.
pub(super) fn new_token(n: u8, grant: Grant) -> NewToken {
    NewToken {
        id: token_id(n),
        name: format!("token-{n}"),
        endpoint: EndpointId::SYSTEM,
        grant,
        digest: Digest::from_bytes([n; 32]),
        lifetime_ms: None,
    }
}

pub(super) fn create(new: NewToken) -> CommandBody {
    CommandBody::CreateToken(Box::new(new))
}

fn operator(n: u8) -> NewToken {
    new_token(n, Grant::Api(Access::Operator))
}

#[test]
fn token_authenticates_until_expiry_or_revocation() {
    let mut cell = Cell::new();
    let credential = |n: u8| -> Credential {
        let digits = format!("{n:02x}");
        format!("berth-{}-{}", digits.repeat(16), digits.repeat(32)).parse().unwrap()
    };
    let (own, other) = (credential(1), credential(2));
    let new = |presented: &Credential, lifetime_ms| NewToken {
        id: presented.id(),
        digest: presented.digest(),
        lifetime_ms,
        ..operator(presented.id().as_bytes()[0])
    };
    cell.apply(create(new(&own, Some(1000)))).unwrap();
    let created_at = cell.time;
    let authenticates = |cell: &Cell, presented, now| {
        cell.fleet.authenticate_token(presented, Timestamp(now)).is_some()
    };
    assert!(authenticates(&cell, &own, 0) && authenticates(&cell, &own, created_at + 999));
    assert!(
        !authenticates(&cell, &own, created_at + 1000),
        "a token expires without any command being applied"
    );
    assert!(!authenticates(&cell, &other, 0));
    cell.apply(CommandBody::RevokeToken { id: own.id() }).unwrap();
    assert!(!authenticates(&cell, &own, 0));
    let again = cell.apply(CommandBody::RevokeToken { id: own.id() });
    assert_eq!(again, Err(Rejection::NoSuchToken(own.id())));
}

#[test]
fn in_flight_command_of_revoked_token_is_rejected() {
    let mut cell = Cell::shared(1);
    cell.apply(create(operator(1))).unwrap();
    let drain = |maintenance| Command {
        principal: Principal::Token(token_id(1)),
        ..command(EndpointId::SYSTEM, CommandBody::SetMaintenance { host: host_id(1), maintenance })
    };
    cell.apply_command(drain(true)).unwrap();
    cell.apply(CommandBody::RevokeToken { id: token_id(1) }).unwrap();
    assert_eq!(cell.apply_command(drain(false)), Err(Rejection::TokenEnded));
    let host = cell.fleet.host(host_id(1)).unwrap();
    assert!(matches!(host.state, HostState::Connected { .. }) && host.maintenance);
}

#[test]
fn token_name_is_unique_and_reusable_after_revocation() {
    let mut cell = Cell::new();
    cell.apply(create(operator(1))).unwrap();
    let same_name = || NewToken { name: "token-1".to_owned(), ..operator(2) };
    let taken = cell.apply(create(same_name()));
    assert!(matches!(taken, Err(Rejection::NameTaken { kind: NameKind::Token, .. })), "{taken:?}");
    cell.apply(CommandBody::RevokeToken { id: token_id(1) }).unwrap();
    assert_eq!(cell.apply(create(same_name())), Ok(Change::TokenCreated { token: token_id(2) }));
}

#[test]
fn endpoint_removal_deletes_endpoint_tokens() {
    let mut cell = Cell::new();
    let owned_by = |endpoint| NewToken { endpoint, ..operator(1) };
    let unknown_endpoint = EndpointId::from_bytes([9; 16]);
    assert_eq!(cell.apply(create(owned_by(unknown_endpoint))), Err(Rejection::NoSuchEndpoint));
    cell.apply(create(owned_by(OTHER_ENDPOINT))).unwrap();
    cell.apply(create(operator(2))).unwrap();
    cell.apply(CommandBody::RemoveEndpoint { id: OTHER_ENDPOINT }).unwrap();
    let left: Vec<TokenId> = cell.fleet.tokens().map(|token| token.id).collect();
    assert_eq!(left, [token_id(2)]);
}

#[test]
fn join_token_has_limited_number_of_uses() {
    let mut cell = Cell::new();
    let join = |left| new_token(1, Grant::Join { process: Joiner::NewHost, left });
    assert!(matches!(cell.apply(create(join(0))), Err(Rejection::Invalid { .. })));
    cell.apply(create(join(2))).unwrap();
    let spend = || CommandBody::SpendToken { id: token_id(1) };
    assert_eq!(cell.apply(spend()), Ok(Change::TokenSpent { left: 1 }));
    assert_eq!(cell.apply(spend()), Ok(Change::TokenSpent { left: 0 }));
    assert_eq!(cell.apply(spend()), Err(Rejection::NoSuchToken(token_id(1))));
    cell.apply(create(operator(2))).unwrap();
    let api_token_spent = cell.apply(CommandBody::SpendToken { id: token_id(2) });
    assert!(matches!(api_token_spent, Err(Rejection::Invalid { .. })));
}
