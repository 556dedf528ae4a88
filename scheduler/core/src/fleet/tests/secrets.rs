//! Tests of secrets and configs.

use crate::fleet::Fleet;
use crate::fleet::testing::services::*;
use crate::fleet::testing::*;
use berth_model::secret::{Content, SecretCommand, SecretKind, SecretMount};
use berth_model::service::{ServiceCommand, Template};
use berth_model::{CommandBody, Rejection};

/// A cell with secret 1 and config 2, which are both named `a`.
fn with_secrets() -> Cell {
    let mut cell = Cell::mobile(1);
    cell.create_network(new_network(1)).unwrap();
    cell.apply(new_secret(1, "a", Content::Secret(sealed(1)))).unwrap();
    cell.apply(new_secret(2, "a", Content::Config(vec![2]))).unwrap();
    cell
}

fn remove(n: u8) -> CommandBody {
    secret_command(SecretCommand::Remove { id: secret_id(n) })
}

fn service_mounting(n: u8) -> CommandBody {
    let path = "/run/secrets/a".to_owned();
    let secrets = vec![SecretMount { secret: secret_id(n), path, uid: 0, gid: 0, mode: 0o444 }];
    create_web(service_spec(0, Template { secrets, ..template(1, "") }))
}

#[test]
fn names_are_unique_per_endpoint_and_kind() {
    let mut cell = with_secrets();
    let config = |n, name: &str| new_secret(n, name, Content::Config(Vec::new()));
    assert!(matches!(cell.apply(config(3, "a")), Err(Rejection::NameTaken { .. })));
    assert!(cell.apply(config(2, "b")).is_err(), "the ID is taken");
    assert!(cell.apply(config(3, "a b")).is_err(), "the name is invalid");
    cell.apply_command(command(OTHER_ENDPOINT, config(3, "a"))).unwrap();
    let decoded = Fleet::decode(&cell.fleet.encode()).unwrap();
    assert_eq!(decoded.state_hash(), cell.fleet.state_hash());
    let own: Vec<_> = decoded.secrets_of(ENDPOINT).map(|it| it.id).collect();
    assert_eq!(own, [secret_id(1), secret_id(2)]);
    let named = decoded.secret_named(OTHER_ENDPOINT, SecretKind::Config, "a");
    assert_eq!(named.map(|it| it.id), Some(secret_id(3)));
}

#[test]
fn another_endpoint_can_neither_change_nor_mount_a_secret() {
    let mut cell = with_secrets();
    cell.apply_command(command(OTHER_ENDPOINT, new_image(&[], 100))).unwrap();
    let id = secret_id(1);
    for body in [
        secret_command(SecretCommand::Label { id, version: None, labels: labels("a=b") }),
        secret_command(SecretCommand::Reseal { id, sealed: sealed(2) }),
        remove(1),
        service_mounting(1),
    ] {
        let refused = cell.apply_command(command(OTHER_ENDPOINT, body));
        assert!(matches!(refused, Err(Rejection::NoSuchSecret { .. })), "{refused:?}");
    }
}

#[test]
fn labels_raise_the_version_and_a_new_key_does_not() {
    let (mut cell, id) = (with_secrets(), secret_id(1));
    let version = Some(cell.fleet.secret(id).unwrap().meta.modified);
    cell.apply(secret_command(SecretCommand::Reseal { id, sealed: sealed(2) })).unwrap();
    let label = || secret_command(SecretCommand::Label { id, version, labels: labels("a=b") });
    cell.apply(label()).unwrap();
    assert!(matches!(cell.apply(label()), Err(Rejection::ConditionFailed { .. })));
    let secret = cell.fleet.secret(id).unwrap();
    assert_eq!(secret.content, Content::Secret(sealed(2)));
    assert_eq!(secret.meta.labels, labels("a=b"));
    let of_config = SecretCommand::Reseal { id: secret_id(2), sealed: sealed(2) };
    assert!(cell.apply(secret_command(of_config)).is_err());
}

#[test]
fn secret_of_a_service_is_removed_only_after_the_service() {
    let mut cell = with_secrets();
    cell.apply(service_mounting(1)).unwrap();
    let refused = cell.apply(remove(1)).unwrap_err();
    assert!(refused.to_string().contains("in use: service web"), "{refused}");
    cell.apply(service_command(ServiceCommand::Remove { id: WEB })).unwrap();
    cell.apply(remove(1)).unwrap();
    assert_eq!(cell.fleet.secrets().len(), 1);
}

#[test]
fn leaving_the_swarm_removes_services_secrets_and_configs() {
    let mut cell = with_secrets();
    cell.apply(service_mounting(1)).unwrap();
    assert!(cell.fleet.swarm(ENDPOINT).is_some());
    cell.apply(service_command(ServiceCommand::DisableSwarm)).unwrap();
    assert_eq!((cell.fleet.services().len(), cell.fleet.secrets().len()), (0, 0));
    assert_eq!(cell.fleet.swarm(ENDPOINT), None);
}
