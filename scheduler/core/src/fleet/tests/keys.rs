//! Tests of idempotency keys, command deadlines and time-based expiry.

use super::super::keys;
use super::super::testing::*;
use crate::fleet::container::departed;
use berth_model::change::Change;
use berth_model::command::CommandBody;
use berth_model::{FeatureLevel, IdempotencyKey, Rejection, Timestamp};

#[test]
fn repeated_command_applies_once_and_returns_first_result() {
    let mut cell = Cell::shared(1);
    let create = || new_container(1, spec(demand()));
    let first = cell.apply_with_key(7, create());
    assert_eq!(first, Ok(Change::ContainerCreated { container: vm_id(1) }));
    let before = cell.fleet.container(vm_id(1)).cloned();
    assert_eq!(cell.apply_with_key(7, create()), first);
    assert_eq!(cell.fleet.container(vm_id(1)).cloned(), before);
    // Without the idempotency key, the command is a new request and fails on the duplicate name.
    assert!(matches!(cell.apply(create()), Err(Rejection::NameTaken { .. })));
}

#[test]
fn key_reuse_for_different_command_is_refused() {
    let mut cell = Cell::shared(1);
    cell.apply_with_key(7, new_container(1, spec(demand()))).unwrap();
    let other = cell.apply_with_key(7, new_container(2, spec(demand())));
    assert_eq!(other, Err(Rejection::KeyReused));
    assert!(cell.fleet.container(vm_id(2)).is_none());
}

#[test]
fn rejected_command_can_be_retried_with_same_key() {
    let mut cell = Cell::shared(1);
    let start = || CommandBody::StartContainer { id: vm_id(1) };
    assert!(cell.apply_with_key(7, start()).is_err());
    cell.create(1, 100, demand());
    assert!(cell.apply_with_key(7, start()).is_ok());
}

#[test]
fn key_expires_after_ten_minutes_of_leader_time() {
    let mut cell = Cell::shared(1);
    cell.apply_with_key(7, new_container(1, spec(demand()))).unwrap();
    cell.time += keys::RETENTION_MS - 2;
    assert!(cell.apply_with_key(7, new_container(1, spec(demand()))).is_ok());
    cell.time += 10;
    let late = cell.apply_with_key(7, new_container(1, spec(demand())));
    assert!(matches!(late, Err(Rejection::NameTaken { .. })));
}

fn numbered_key(n: u32) -> IdempotencyKey {
    let mut bytes = [0; 16];
    bytes[..4].copy_from_slice(&n.to_le_bytes());
    IdempotencyKey::from_bytes(bytes)
}

fn is_retained(keys: &keys::IdempotencyKeys, key: &IdempotencyKey) -> bool {
    keys.answer(FeatureLevel::FIRST, key, &[0; 32]) == Some(Ok(Change::Nothing))
}

#[test]
fn keys_are_capped_and_oldest_are_evicted_first() {
    // The cap on idempotency keys at the first feature level. A later level raises it.
    let initial_cap = 65_536;
    for (level, first_retained) in [(FeatureLevel::FIRST, 1), (FeatureLevel::NEWEST, 0)] {
        let mut keys = keys::IdempotencyKeys::default();
        for n in 0..=initial_cap {
            keys.keep(level, numbered_key(n), ([0; 32], Change::Nothing), Timestamp(u64::from(n)));
        }
        assert_eq!(keys.iter().count(), (initial_cap + 1 - first_retained) as usize);
        assert_eq!(is_retained(&keys, &numbered_key(0)), first_retained == 0);
        assert!(is_retained(&keys, &numbered_key(1)));
    }
}

#[test]
fn internally_generated_key_is_retained_only_for_retry_window() {
    let transient = IdempotencyKey::from_bytes([0xff; 16]);
    assert!(transient.is_fleeting() && !numbered_key(7).is_fleeting());
    let transient_ms = keys::TRANSIENT.as_millis() as u64;
    for (level, retention_ms) in
        [(FeatureLevel::FIRST, keys::RETENTION_MS), (FeatureLevel::NEWEST, transient_ms)]
    {
        let mut keys = keys::IdempotencyKeys::default();
        let now = 1_000_000_000;
        keys.keep(level, transient, ([0; 32], Change::Nothing), Timestamp(now));
        keys.expire(Timestamp(now + retention_ms - 1));
        assert!(is_retained(&keys, &transient), "{level}");
        keys.expire(Timestamp(now + retention_ms));
        assert!(!is_retained(&keys, &transient), "{level}");
    }
}

/// The leader raises the feature level while a scheduler is retrying a client's command.
#[test]
fn internally_generated_key_still_deduplicates_after_feature_level_rises() {
    let mut cell = Cell::shared(1);
    let mut create = command(ENDPOINT, new_container(1, spec(demand())));
    create.key = Some(IdempotencyKey::from_bytes([0xff; 16]));
    let first = cell.apply_command(create.clone());
    assert!(first.is_ok());
    cell.raise_level(FeatureLevel::NEWEST);
    assert_eq!(cell.apply_command(create), first);
}

#[test]
fn command_past_deadline_is_rejected_without_effect() {
    let mut cell = Cell::shared(1);
    let mut late = command(ENDPOINT, new_container(1, spec(demand())));
    late.deadline = Some(Timestamp(cell.time));
    assert_eq!(cell.apply_command(late.clone()), Err(Rejection::DeadlinePassed));
    assert!(cell.fleet.container(vm_id(1)).is_none());
    late.deadline = Some(Timestamp(cell.time + 1));
    assert!(cell.apply_command(late).is_ok());
}

#[test]
fn fleet_time_never_decreases() {
    let mut cell = Cell::shared(1);
    let before = cell.fleet.time();
    cell.time = 5;
    cell.apply(CommandBody::SetMaintenance { host: host_id(1), maintenance: true }).unwrap();
    assert_eq!(cell.fleet.time(), before);
}

#[test]
fn removed_container_is_remembered_for_five_minutes() {
    let mut cell = Cell::shared(1);
    let epoch = cell.run(1, 1);
    cell.exited(1, 1, epoch, 7);
    cell.apply(CommandBody::RemoveContainer { id: vm_id(1), force: false }).unwrap();
    cell.discarded(1, 1);
    let touch = |cell: &mut Cell, maintenance| {
        cell.apply(CommandBody::SetMaintenance { host: host_id(1), maintenance }).unwrap();
    };
    cell.time += departed::RETENTION_MS - 10;
    touch(&mut cell, true);
    assert_eq!(cell.fleet.departed(vm_id(1)).unwrap().exit, Some(exit(7)));
    cell.time += 20;
    touch(&mut cell, false);
    assert!(cell.fleet.departed(vm_id(1)).is_none());
}
