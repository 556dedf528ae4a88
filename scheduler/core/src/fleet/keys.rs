//! Idempotency keys: a command takes effect at most once per key.
//!
//! Guarantees: a command that is retried with the same key gets the original answer and changes
//! nothing. A different command with that key is refused. Keys expire ten minutes of leader time
//! after their use. The oldest are evicted earlier if there are more than [`KEYS_MAX`], which is
//! the most that a cell commits in a minute. Transient ("fleeting") keys, which no client knows,
//! expire after [`TRANSIENT`]. Ended reservations are also stored here under their ids, if their
//! request can be retried: see `reservations`.
//!
//! Does not: store rejections. A rejected command changed nothing, so retrying it is harmless.
//!
//! Cells below [`FeatureLevel::LASTING_KEYS`] store fewer keys, and treat transient keys like all
//! others.

use super::hash::{self, HashSum};
use berth_model::change::{Answer, Change};
use berth_model::command::{CommandBody, Principal};
use berth_model::{EndpointId, FeatureLevel, IdempotencyKey, Rejection, Timestamp};
use imbl::{OrdMap, OrdSet};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use std::time::Duration;

pub(super) const KEYS_MAX: usize = 524_288;
/// Maximum number of keys in cells below [`FeatureLevel::LASTING_KEYS`].
const LEGACY_KEYS_MAX: usize = 65_536;
pub(super) const RETENTION_MS: u64 = 10 * 60 * 1000;

/// How long the cell remembers an idempotency key that berth generated itself because the client
/// supplied none. The command may be retried only within this time.
pub const TRANSIENT: Duration = Duration::from_secs(30);
const TRANSIENT_MS: u64 = TRANSIENT.as_millis() as u64;

pub(super) type Fingerprint = [u8; 32];

/// The stored result of a command with an idempotency key.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct KeyRecord {
    pub fingerprint: Fingerprint,
    pub change: Change,
    /// The record expires [`RETENTION_MS`] after this time. The time is backdated for keys that
    /// berth generated itself, so that they expire sooner.
    pub used_at: Timestamp,
}

/// The idempotency keys that the cell remembers.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct IdempotencyKeys {
    records: OrdMap<IdempotencyKey, KeyRecord>,
    /// The keys ordered by age, oldest first.
    by_age: OrdSet<(Timestamp, IdempotencyKey)>,
    hash: HashSum,
}

/// Hashes the fields that identify a request (principal, endpoint and body), to detect an
/// idempotency key that is reused for a different request. Keys that berth generated itself need no
/// fingerprint, because no client can reuse them.
pub(super) fn fingerprint(
    level: FeatureLevel,
    key: &IdempotencyKey,
    principal: &Principal,
    endpoint: EndpointId,
    body: &CommandBody,
) -> Fingerprint {
    if is_transient(level, key) {
        return Fingerprint::default();
    }
    Sha256::digest(berth_wire::codec::encode(&(principal, endpoint, body))).into()
}

fn is_transient(level: FeatureLevel, key: &IdempotencyKey) -> bool {
    level >= FeatureLevel::LASTING_KEYS && key.is_fleeting()
}

impl IdempotencyKeys {
    pub fn has(&self, key: &IdempotencyKey) -> bool {
        self.records.contains_key(key)
    }

    /// Returns the stored result of the earlier command with this idempotency key, if there is one,
    /// or `KeyReused` if that was a different request.
    pub fn answer(
        &self,
        level: FeatureLevel,
        key: &IdempotencyKey,
        fingerprint: &Fingerprint,
    ) -> Option<Answer> {
        let record = self.records.get(key)?;
        // Skip the fingerprint comparison for a key that berth generated itself. Such keys have no
        // fingerprint at the current feature level, but the record may date from an older level
        // that stored one.
        Some(if record.fingerprint == *fingerprint || is_transient(level, key) {
            Ok(record.change.clone())
        } else {
            Err(Rejection::KeyReused)
        })
    }

    pub fn keep(
        &mut self,
        level: FeatureLevel,
        key: IdempotencyKey,
        (fingerprint, change): (Fingerprint, Change),
        now: Timestamp,
    ) {
        let backdate_ms = if is_transient(level, &key) { RETENTION_MS - TRANSIENT_MS } else { 0 };
        let used_at = Timestamp(now.0.saturating_sub(backdate_ms));
        self.put(key, KeyRecord { fingerprint, change, used_at });
        let max = if level < FeatureLevel::LASTING_KEYS { LEGACY_KEYS_MAX } else { KEYS_MAX };
        while self.records.len() > max {
            let Some((used_at, oldest)) = self.by_age.get_min().copied() else { break };
            self.forget(used_at, oldest);
        }
    }

    pub fn put(&mut self, key: IdempotencyKey, record: KeyRecord) {
        let used_at = record.used_at;
        self.hash.add(hash::auxiliary_entry(&(key, &record)));
        if let Some(before) = self.records.insert(key, record) {
            self.hash.take(hash::auxiliary_entry(&(key, &before)));
            self.by_age.remove(&(before.used_at, key));
        }
        self.by_age.insert((used_at, key));
    }

    pub fn expire(&mut self, now: Timestamp) {
        while let Some((used_at, key)) = self.by_age.get_min().copied() {
            if used_at.0.saturating_add(RETENTION_MS) > now.0 {
                break;
            }
            self.forget(used_at, key);
        }
    }

    fn forget(&mut self, used_at: Timestamp, key: IdempotencyKey) {
        self.by_age.remove(&(used_at, key));
        if let Some(record) = self.records.remove(&key) {
            self.hash.take(hash::auxiliary_entry(&(key, &record)));
        }
    }

    pub fn hash(&self) -> HashSum {
        self.hash
    }

    pub fn iter(&self) -> impl Iterator<Item = (&IdempotencyKey, &KeyRecord)> {
        self.records.iter()
    }
}
