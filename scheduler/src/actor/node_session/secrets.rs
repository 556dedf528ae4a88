//! Decrypts the secrets and configs that a node's assignment needs, in batches.
//!
//! Guarantees: a node gets only the data that the VMs of its assignment mount and that their
//! endpoints own. A failure is sent in place of the data, and is retried with the next assignment.

use crate::secret_keys::{KeyError, KeyFile, KeyRing};
use berth_model::secret::{Content, Plaintext, Secret, SecretMount, SecretsUpdate};
use berth_model::{Assignment, EndpointId, SecretId, Want};
use berth_scheduler_core::fleet::Fleet;
use std::collections::{BTreeMap, BTreeSet};

/// A batch ends once it has this many bytes of data.
const BATCH_BYTES: usize = 1 << 20;
const REMOVED: &str = "one of its secrets or configs no longer exists; create the container again";

/// The state of one session.
#[derive(Default)]
pub(super) struct SentSecrets {
    /// `None` before the first update, which also clears the data of earlier sessions.
    needed: Option<BTreeSet<SecretId>>,
    delivered: BTreeSet<SecretId>,
}

impl SentSecrets {
    /// The state of a session whose node has `assignment` from an earlier session, and therefore its data.
    pub fn resumed(assignment: &Assignment) -> SentSecrets {
        let delivered: BTreeSet<SecretId> = mounted(assignment).into_keys().collect();
        SentSecrets { needed: Some(delivered.clone()), delivered }
    }

    /// Returns the next update for `assignment` and whether it is the last, and records it as sent.
    pub fn next_batch(
        &mut self,
        fleet: &Fleet,
        assignment: &Assignment,
        key_file: &KeyFile,
    ) -> Option<(SecretsUpdate, bool)> {
        let owners = mounted(assignment);
        let needed: BTreeSet<SecretId> = owners.keys().copied().collect();
        self.delivered.retain(|id| needed.contains(id));
        if self.needed.as_ref() == Some(&needed) && self.delivered == needed {
            return None;
        }
        self.needed = Some(needed.clone());
        let mut update = SecretsUpdate { needed, added: BTreeMap::new() };
        let (mut keys, mut bytes) = (None, 0);
        for (id, owner) in owners {
            if self.delivered.contains(&id) {
                continue;
            }
            if bytes >= BATCH_BYTES {
                return Some((update, false));
            }
            let delivery = match fleet.secret(id).filter(|it| it.meta.endpoint == owner) {
                Some(secret) => open(secret, keys.get_or_insert_with(|| key_file.read())),
                None => Err(REMOVED.to_owned()),
            };
            if let Ok(data) = &delivery {
                bytes += data.as_bytes().len();
                self.delivered.insert(id);
            }
            update.added.insert(id, delivery);
        }
        Some((update, true))
    }
}

/// Returns the secrets and configs of the VMs that the node may have to set up, each with the VM's
/// endpoint. A migrating VM has the data in its memory.
fn mounted(assignment: &Assignment) -> BTreeMap<SecretId, EndpointId> {
    let mut owners = BTreeMap::new();
    for order in assignment.vms.values() {
        match &order.want {
            Want::Run(run) | Want::Pause(run) | Want::Stop { run, .. } => {
                let mounts = SecretMount::among(&run.spec.volumes);
                owners.extend(mounts.map(|mount| (mount.secret, run.endpoint)));
            }
            Want::Send { .. } | Want::Receive { .. } | Want::Discard => {}
        }
    }
    owners
}

fn open(secret: &Secret, keys: &Result<KeyRing, KeyError>) -> Result<Plaintext, String> {
    match &secret.content {
        Content::Config(data) => Ok(Plaintext::new(data)),
        Content::Secret(sealed) => {
            let keys = keys.as_ref().map_err(KeyError::clone);
            let data = keys.and_then(|keys| keys.open(secret.id, secret.meta.endpoint, sealed));
            data.map_err(|error| {
                format!("the leader cannot decrypt secret {}: {error}", secret.name)
            })
        }
    }
}
